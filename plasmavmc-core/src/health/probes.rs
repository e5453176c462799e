//! What only a call to a member shows, and which members to call.
//!
//! Must never: call more members because more heartbeats are late. Each call is a TLS handshake, and those would keep
//! an overloaded cluster overloaded.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::HostId;

use crate::rotation::Rotation;
use crate::view::{ClusterView, HeartbeatAges, HostView};
use crate::vms::visible::{self, HostState};

pub(super) const MAX_CLOCK_SKEW_MS: u64 = 30_000;

/// What is said about a member that answers calls, but does not apply what the others commit.
pub const NOT_FOLLOWING: &str = "its copy of the store has stopped following the leader. Check the disk of its state \
     directory, and that its network passes large packets";

/// The last results of the calls.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Probes {
    /// The members whose server did not answer.
    pub unreachable: BTreeSet<HostId>,
    /// How far the clock of each member is ahead of the caller's.
    pub clock_offsets_ms: BTreeMap<HostId, i64>,
    /// Why a host cannot open its session, or a witness cannot vote.
    pub refusals: BTreeMap<HostId, String>,
    /// The caller's revision when a witness last answered. It must have that by the next call. A host needs no such
    /// check, because it notices that the voters are ahead of its view.
    pub due_revisions: BTreeMap<HostId, u64>,
}

/// What a member has answered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeAnswer {
    pub clock_offset_ms: i64,
    pub refusal: Option<String>,
    pub revision: u64,
}

/// Which members are called next.
#[derive(Debug)]
pub struct ProbeSchedule {
    suspects: Rotation,
    clocks: Rotation,
}

impl ProbeSchedule {
    pub fn new(me: HostId) -> Self {
        Self {
            suspects: Rotation::after(me),
            clocks: Rotation::after(me),
        }
    }

    /// Chooses some of the members that send no heartbeats, or whose clock is unknown or was off. With `reads_clocks`,
    /// also some of all members. Forgets the results that no longer apply.
    pub fn next_round(
        &mut self,
        (view, heartbeat_ages): (&ClusterView, &HeartbeatAges),
        members: &BTreeSet<HostId>,
        probes: &mut Probes,
        reads_clocks: bool,
    ) -> BTreeSet<HostId> {
        let mut suspects = members.clone();
        suspects.retain(|host| visible::host(view, heartbeat_ages, *host).state != HostState::Alive);
        probes.unreachable.retain(|host| suspects.contains(host));
        probes.refusals.retain(|host, _| suspects.contains(host));
        let is_witness = |host: &HostId| view.hosts.get(host).is_some_and(HostView::is_witness);
        probes.due_revisions.retain(|host, _| is_witness(host));
        // One missed call to a host that sends heartbeats must not end the alert about its clock.
        let offsets_ms = &mut probes.clock_offsets_ms;
        offsets_ms.retain(|host, _| members.contains(host) && !probes.unreachable.contains(host));
        let is_right = |offset_ms: &i64| offset_ms.unsigned_abs() <= MAX_CLOCK_SKEW_MS / 2;
        suspects.extend(
            members
                .iter()
                .filter(|host| !offsets_ms.get(host).is_some_and(is_right)),
        );
        let mut round = self.suspects.next_round(&suspects);
        if reads_clocks {
            round.extend(self.clocks.next_round(members));
        }
        round
    }
}

impl Probes {
    /// Records a call that was made at this revision. `None`: the member did not answer.
    pub fn record(&mut self, host: HostId, own_revision: u64, answer: Option<ProbeAnswer>) {
        self.refusals.remove(&host);
        let due_revision = self.due_revisions.remove(&host);
        let Some(answer) = answer else {
            self.unreachable.insert(host);
            return;
        };
        self.unreachable.remove(&host);
        self.clock_offsets_ms.insert(host, answer.clock_offset_ms);
        self.due_revisions.insert(host, own_revision);
        let is_behind = due_revision.is_some_and(|due| answer.revision < due);
        let refusal = answer.refusal.or_else(|| is_behind.then(|| NOT_FOLLOWING.to_owned()));
        self.refusals.extend(refusal.map(|why| (host, why)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rotation::HOSTS_PER_ROUND;
    use crate::samples::{Cluster, host_id};

    fn next_round(schedule: &mut ProbeSchedule, cluster: &Cluster, probes: &mut Probes, clocks: bool) -> Vec<HostId> {
        let members = cluster.view.hosts.keys().copied().collect();
        Vec::from_iter(schedule.next_round((&cluster.view, &cluster.heard), &members, probes, clocks))
    }

    #[test]
    fn few_members_are_called_when_all_heartbeats_are_late_and_their_answers_are_kept() {
        let (mut schedule, mut probes) = (ProbeSchedule::new(host_id(1)), Probes::default());
        let healthy = Cluster::with_hosts(50);
        let late = (1..=50).fold(healthy.clone(), |cluster, host| cluster.with_silent_host(host, 60_000));
        for _ in 0..50 / HOSTS_PER_ROUND {
            let round = next_round(&mut schedule, &late, &mut probes, false);
            assert_eq!(round.len(), HOSTS_PER_ROUND);
            for host in round {
                let answer = ProbeAnswer {
                    clock_offset_ms: 0,
                    refusal: Some("no guard".to_owned()),
                    revision: 0,
                };
                probes.record(host, 0, (host != host_id(7)).then_some(answer));
            }
        }
        assert_eq!((probes.refusals.len(), probes.unreachable.len()), (49, 1));
        assert_eq!(next_round(&mut schedule, &healthy, &mut probes, false), [host_id(7)]);
        assert_eq!((probes.refusals.len(), probes.unreachable.len()), (0, 0));
    }

    #[test]
    fn all_clocks_are_read_in_turn_and_a_wrong_one_until_it_is_right() {
        let (mut schedule, mut probes) = (ProbeSchedule::new(host_id(1)), Probes::default());
        let cluster = Cluster::with_hosts(12);
        let answer = |clock_offset_ms| {
            Some(ProbeAnswer {
                clock_offset_ms,
                refusal: None,
                revision: 0,
            })
        };
        for _ in 0..3 {
            for host in next_round(&mut schedule, &cluster, &mut probes, false) {
                probes.record(host, 0, answer(if host == host_id(3) { -90_000 } else { 0 }));
            }
        }
        assert_eq!(probes.clock_offsets_ms.len(), 12);
        assert_eq!(next_round(&mut schedule, &cluster, &mut probes, false), [host_id(3)]);
        probes.record(host_id(3), 0, None);
        assert_eq!(next_round(&mut schedule, &cluster, &mut probes, false), [host_id(3)]);
        assert_eq!(probes.clock_offsets_ms[&host_id(3)], -90_000);
        probes.record(host_id(3), 0, answer(0));
        assert_eq!(next_round(&mut schedule, &cluster, &mut probes, false), []);
        let again = (0..3).flat_map(|_| next_round(&mut schedule, &cluster, &mut probes, true));
        assert_eq!(again.collect::<BTreeSet<_>>().len(), 12);
    }

    #[test]
    fn a_witness_cannot_vote_while_it_lacks_what_was_committed_before_its_last_answer() {
        let (mut schedule, mut probes) = (ProbeSchedule::new(host_id(1)), Probes::default());
        let cluster = Cluster::with_hosts(2).with_witness(3).with_silent_host(2, 60_000);
        let mut blamed = |own_revision, revision: Option<u64>| {
            for host in next_round(&mut schedule, &cluster, &mut probes, false) {
                let answer = revision.map(|revision| ProbeAnswer {
                    clock_offset_ms: 0,
                    refusal: None,
                    revision,
                });
                probes.record(host, own_revision, answer);
            }
            Vec::from_iter(probes.refusals.keys().copied())
        };
        assert_eq!(blamed(10, Some(9)), []);
        assert_eq!(blamed(20, Some(10)), [], "it is only late");
        assert_eq!(blamed(30, Some(19)), [host_id(3)]);
        assert_eq!(blamed(40, Some(30)), []);
        assert_eq!(blamed(50, None), []);
        assert_eq!(blamed(60, Some(30)), [], "it has just returned");
    }
}
