//! The kinds of faults, and which of them are combined in a phase.

use std::collections::BTreeMap;

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use serde::Serialize;

/// A kind of fault. Every run must include each of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    KillOne,
    KillLeader,
    KillAll,
    PowerCut,
    Pause,
    PartitionLeaderMinority,
    PartitionLeaderMajority,
    PartitionBridge,
    PartitionOneWay,
    /// Removes a member and adds a new one in its place.
    Membership,
    /// Grows and shrinks the cluster: 3 to 5 to 3 voters, or 5 to 3 to 5.
    Resize,
    Snapshot,
    DiskFull,
}

impl Fault {
    pub const ALL: [Self; 13] = [
        Self::KillOne,
        Self::PartitionLeaderMinority,
        Self::Snapshot,
        Self::KillLeader,
        Self::Pause,
        Self::Membership,
        Self::KillAll,
        Self::PartitionOneWay,
        Self::DiskFull,
        Self::PowerCut,
        Self::PartitionBridge,
        Self::Resize,
        Self::PartitionLeaderMajority,
    ];

    const KILLS: [Self; 4] = [Self::KillOne, Self::KillLeader, Self::KillAll, Self::PowerCut];

    /// Faults that may overlap with killed members: they can be repaired without an answer from any member.
    const OVERLAPPING: [Self; 7] = [
        Self::Pause,
        Self::PartitionLeaderMinority,
        Self::PartitionLeaderMajority,
        Self::PartitionBridge,
        Self::PartitionOneWay,
        Self::Snapshot,
        Self::DiskFull,
    ];
}

/// A defect that is built into a member, to check that the checkers find it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum PlantedBug {
    /// The member acknowledges writes before it syncs the log.
    AckBeforeFsync,
    /// The member serves a stale read as linearizable.
    StaleRead,
    /// A watch skips an event.
    WatchSkip,
}

impl PlantedBug {
    /// The environment variables that enable it in a member built with the feature `faults`.
    pub fn env(self) -> Vec<(String, String)> {
        let name = match self {
            Self::AckBeforeFsync => "ack-before-fsync",
            Self::StaleRead => "stale-read",
            Self::WatchSkip => "watch-skip",
        };
        let mut env = vec![("CHAINFIRE_FAULT_BREAK".to_owned(), name.to_owned())];
        if self == Self::AckBeforeFsync {
            // Delays the sync after the acknowledgement, so that a kill can hit the time between.
            env.push(("CHAINFIRE_FAULT_LOG_DELAY_MS".to_owned(), "40".to_owned()));
        }
        env
    }

    fn faults(self) -> Vec<Fault> {
        match self {
            Self::AckBeforeFsync => vec![Fault::KillAll, Fault::PowerCut],
            Self::StaleRead => vec![Fault::PartitionLeaderMinority, Fault::Pause],
            Self::WatchSkip => vec![Fault::KillOne, Fault::PartitionOneWay],
        }
    }
}

/// The faults of one phase.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FaultMix {
    /// One after the other; each is repaired before the next.
    pub in_turn: Vec<Fault>,
    /// At the same time.
    pub meanwhile: Vec<Fault>,
}

/// Chooses the faults of each phase: first every fault once, then at random.
#[derive(Debug)]
pub struct Schedule {
    first: Vec<FaultMix>,
    sabotage: Option<PlantedBug>,
    random: StdRng,
}

impl Schedule {
    pub fn new(sabotage: Option<PlantedBug>, random: StdRng) -> Self {
        let groups = Fault::ALL.chunks(3).rev().map(|faults| FaultMix {
            in_turn: faults.to_vec(),
            meanwhile: Vec::new(),
        });
        let first = if sabotage.is_some() {
            Vec::new()
        } else {
            groups.collect()
        };
        Self {
            first,
            sabotage,
            random,
        }
    }

    pub fn next(&mut self) -> FaultMix {
        if let Some(sabotage) = self.sabotage {
            return FaultMix {
                in_turn: sabotage.faults(),
                meanwhile: Vec::new(),
            };
        }
        if let Some(mix) = self.first.pop() {
            return mix;
        }
        match self.random.random_range(0..4) {
            0 => FaultMix {
                in_turn: self.sample_faults(&Fault::ALL, 3),
                meanwhile: Vec::new(),
            },
            1 => FaultMix {
                in_turn: self.sample_faults(&Fault::OVERLAPPING, 2),
                meanwhile: self.sample_faults(&Fault::KILLS, 1),
            },
            // Kills are short, so one phase fits many, and their effect depends on the moment.
            _ => FaultMix {
                in_turn: self.sample_faults(&Fault::KILLS, 2),
                meanwhile: Vec::new(),
            },
        }
    }

    fn sample_faults(&mut self, faults: &[Fault], count: usize) -> Vec<Fault> {
        let mut chosen: Vec<Fault> = faults.sample(&mut self.random, count).copied().collect();
        chosen.shuffle(&mut self.random);
        chosen
    }
}

/// Counts the injected faults.
#[derive(Debug, Default, Clone)]
pub struct FaultCounts {
    /// Processes that were ended by SIGKILL or a power cut.
    pub kills: u64,
    pub faults: BTreeMap<Fault, u64>,
}

impl FaultCounts {
    pub fn record(&mut self, fault: Fault) {
        *self.faults.entry(fault).or_default() += 1;
    }

    pub fn merge(&mut self, other: &Self) {
        self.kills += other.kills;
        for (fault, count) in &other.faults {
            *self.faults.entry(*fault).or_default() += count;
        }
    }

    pub fn never_injected(&self) -> Vec<Fault> {
        Fault::ALL
            .into_iter()
            .filter(|fault| !self.faults.contains_key(fault))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    #[test]
    fn the_first_phases_of_a_run_meet_every_fault() {
        let mut schedule = Schedule::new(None, StdRng::seed_from_u64(1));
        let mut tally = FaultCounts::default();
        assert_eq!(tally.never_injected().len(), Fault::ALL.len());
        for _ in 0..Fault::ALL.len().div_ceil(3) {
            schedule
                .next()
                .in_turn
                .into_iter()
                .for_each(|fault| tally.record(fault));
        }
        assert_eq!(tally.never_injected(), []);
    }
}
