//! As much of Raft as says which sets of voters the logs of the members can hold at one time.
//!
//! It allows more than Raft does: a set that is not committed can leave a log at any time, and come back.

pub const MEMBERS: usize = 4;

/// A set of voters, as named by its entry in the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum SetId {
    #[default]
    Old,
    /// It needs a majority of the old voters, and one of the new.
    Joint,
    New,
    /// The change is undone after its joint set.
    OldAgain,
}

impl SetId {
    /// The set before it in the log.
    fn parent(self) -> Option<Self> {
        match self {
            Self::Old => None,
            Self::Joint => Some(Self::Old),
            Self::New | Self::OldAgain => Some(Self::Joint),
        }
    }

    /// Whether a log with this set also has the other one.
    pub fn includes(self, other: Self) -> bool {
        self == other || self.parent().is_some_and(|parent| parent.includes(other))
    }
}

/// The voters before and after the change, with one bit for each member.
#[derive(Debug, Clone, Copy)]
pub struct Sets {
    pub old: u8,
    pub new: u8,
}

impl Sets {
    pub const fn fixed(voters: u8) -> Self {
        Self {
            old: voters,
            new: voters,
        }
    }

    pub fn is_changing(self) -> bool {
        self.old != self.new
    }

    pub fn ids(self) -> &'static [SetId] {
        if self.is_changing() {
            &[SetId::Old, SetId::Joint, SetId::New, SetId::OldAgain]
        } else {
            &[SetId::Old]
        }
    }

    fn halves(self, set: SetId) -> [u8; 2] {
        match set {
            SetId::Old | SetId::OldAgain => [self.old, self.old],
            SetId::Joint => [self.old, self.new],
            SetId::New => [self.new, self.new],
        }
    }

    pub fn members(self) -> impl Iterator<Item = usize> {
        (0..MEMBERS).filter(move |member| (self.old | self.new) & 1 << member != 0)
    }

    pub fn is_voter(self, set: SetId, member: usize) -> bool {
        self.halves(set).iter().any(|voters| voters & 1 << member != 0)
    }

    pub fn is_quorum(self, set: SetId, counts: impl Fn(usize) -> bool) -> bool {
        let counted: u8 = self.members().filter(|it| counts(*it)).map(|it| 1 << it).sum();
        let is_majority = |voters: &u8| 2 * (voters & counted).count_ones() > voters.count_ones();
        self.halves(set).iter().all(is_majority)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    Propose(SetId),
    Commit,
    /// The log of a member gets the next set.
    Append(u8, SetId),
    /// It loses its last one.
    Truncate(u8),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct Logs {
    pub committed: SetId,
    /// The last set that any leader has proposed.
    proposed: SetId,
    /// The last set in the log of each member.
    pub held: [SetId; MEMBERS],
    /// A later leader has undone the change. Those that it has not reached can still get [`SetId::New`] from its predecessor.
    hears_old_leader: [bool; MEMBERS],
}

impl Logs {
    pub fn steps(&self, sets: Sets) -> Vec<Step> {
        let mut steps = Vec::new();
        if !sets.is_changing() {
            return steps;
        }
        let is_held = |set| sets.is_quorum(set, |member| self.held[member] == set);
        if self.proposed != self.committed && is_held(self.proposed) {
            steps.push(Step::Commit);
        }
        match (self.committed, self.proposed) {
            (SetId::Old, SetId::Old) => steps.push(Step::Propose(SetId::Joint)),
            (SetId::Joint, SetId::Joint) => steps.push(Step::Propose(SetId::New)),
            // A new leader first commits an entry of its own, so a quorum has lost what its predecessor has proposed.
            (SetId::Joint, SetId::New) if is_held(SetId::Joint) => steps.push(Step::Propose(SetId::OldAgain)),
            _ => {}
        }
        for member in sets.members() {
            let held = self.held[member];
            for next in sets.ids().iter().filter(|next| next.parent() == Some(held)) {
                if self.proposed.includes(*next) || (*next == SetId::New && self.hears_old_leader[member]) {
                    steps.push(Step::Append(member as u8, *next));
                }
            }
            if !self.committed.includes(held) {
                steps.push(Step::Truncate(member as u8));
            }
        }
        steps
    }

    pub fn take(&mut self, step: Step, sets: Sets) {
        match step {
            Step::Commit => self.committed = self.proposed,
            Step::Propose(set) => {
                self.proposed = set;
                if set == SetId::OldAgain {
                    for member in sets.members() {
                        self.hears_old_leader[member] = self.held[member] != SetId::Joint;
                    }
                }
            }
            Step::Append(member, set) => {
                self.held[usize::from(member)] = set;
                if set == SetId::OldAgain {
                    self.hears_old_leader[usize::from(member)] = false;
                }
            }
            Step::Truncate(member) => {
                let held = &mut self.held[usize::from(member)];
                *held = held.parent().unwrap_or_default();
            }
        }
    }
}
