//! What Raft guarantees, and no more: one sequence of commits, which each member applies in order at its own pace.
//!
//! [`crate::world`] decides who leads, and what happens to proposals on their way. This module contains only the
//! sequence.
//!
//! Must never happen: a commit that changes something although its compares fail.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use plasmavmc_core::quorum::{MemberId, VoterSet};
use plasmavmc_core::stored::{ClusterConfig, Entry};
use plasmavmc_core::transaction::Transaction;
use plasmavmc_core::view::ClusterView;
use plasmavmc_types::{HostId, Timings};

/// What the commit of a migration is called in the log.
pub const MIGRATION_COMMIT_LABEL: &str = "live migration";

/// The author of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TxnAuthor {
    Controller(usize),
    Agent(usize),
    Keeper(usize),
    Operation(usize),
    Session(usize),
    Client,
}

/// One transaction: the result of a step function, or a write by the I/O code of a host.
#[derive(Debug, Clone)]
pub struct SimTxn {
    pub change: Transaction,
    pub author: TxnAuthor,
    /// New timings for the cluster.
    pub timings: Option<Timings>,
    pub label: &'static str,
}

impl SimTxn {
    pub fn new(change: Transaction, author: TxnAuthor, label: &'static str) -> Self {
        Self {
            change,
            author,
            timings: None,
            label,
        }
    }

    /// The host whose heartbeat it contains.
    pub fn heartbeat_host(&self) -> Option<HostId> {
        self.change.puts.iter().find_map(|put| match put {
            Entry::Heartbeat(host, _) => Some(*host),
            _ => None,
        })
    }

    fn apply_to(&self, view: &mut ClusterView, revision: u64) {
        self.change.apply_to(view, revision);
        if let Some(timings) = self.timings {
            let config = ClusterConfig {
                timings,
                ..view.settings()
            };
            view.put(config.into(), revision);
        }
        view.revision = revision;
        trim_history(view);
    }
}

/// Enough decisions and finished operations for the decisions in a simulation. The daemon keeps more, but nothing here
/// needs them.
const MAX_HISTORY: usize = 24;

fn trim_history(view: &mut ClusterView) {
    while view.decisions.len() > MAX_HISTORY {
        view.decisions.pop_first();
    }
    if let Some(mut last) = view.decisions.last_entry() {
        last.get_mut().value.evidence.clear();
    }
    let ended = view
        .operations
        .iter()
        .filter(|(_, operation)| operation.value.is_finished());
    let ended: Vec<_> = ended.map(|(id, _)| *id).collect();
    for id in ended.iter().take(ended.len().saturating_sub(MAX_HISTORY)) {
        view.operations.remove(id);
    }
}

/// One commit, with the complete state after it.
#[derive(Debug, Clone)]
pub struct Commit {
    pub view: Arc<ClusterView>,
    pub voters: Arc<VoterSet>,
    /// The host whose heartbeat it contains.
    pub heartbeat_host: Option<HostId>,
    /// It contains nothing except a heartbeat.
    pub only_heartbeat: bool,
}

/// The state of a proposal.
#[derive(Debug, Clone)]
pub struct Proposal {
    pub txn: SimTxn,
    pub requester: Option<usize>,
    pub reply: ReplyTo,
    /// The member that accepted it, and the term; `None` while it is on its way.
    pub accepted_by: Option<(usize, u64)>,
}

/// Who gets the result of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplyTo {
    Nobody,
    Keeper {
        vm: plasmavmc_types::VmId,
        number: u64,
    },
    Session {
        run: u64,
        number: u64,
    },
    Write {
        run: u64,
        vm: plasmavmc_types::VmId,
        number: u64,
    },
    Control {
        run: u64,
        round: u64,
    },
    Fence {
        run: u64,
        number: u64,
    },
    StopGate {
        run: u64,
        vm: plasmavmc_types::VmId,
        number: u64,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TxnOutcome {
    Done(u64),
    Raced,
    Unknown,
}

#[derive(Debug, Clone)]
pub struct SimStore {
    commits: VecDeque<Commit>,
    /// The initial state of a member that starts without data.
    initial: Commit,
    /// The index of the oldest commit that is kept.
    first: usize,
    pub leader: Option<usize>,
    pub term: u64,
    /// The voters that leaders change to, and the set in the leader's log that is not committed yet.
    pub wanted_voters: BTreeSet<MemberId>,
    pub proposed_voters: Option<VoterSet>,
    pub proposals: BTreeMap<u64, Proposal>,
    pub reads: BTreeMap<u64, PendingRead>,
    pub last_id: u64,
}

/// A linearizable read on its way.
#[derive(Debug, Clone, Copy)]
pub struct PendingRead {
    pub requester: usize,
    pub run: u64,
    pub purpose: ReadPurpose,
    /// The leader that accepted it, its term, and its number of commits at that time.
    pub accepted_by: Option<(usize, u64, usize)>,
    pub issued_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadPurpose {
    CatchUp,
    Session { number: u64 },
    Thaw { vm: plasmavmc_types::VmId, number: u64 },
    Control { round: u64 },
    Fence { number: u64 },
}

impl SimStore {
    pub fn new(view: ClusterView, voters: BTreeSet<MemberId>) -> Self {
        let first = Commit {
            voters: Arc::new(VoterSet {
                groups: vec![voters.clone()],
                ..VoterSet::default()
            }),
            view: Arc::new(view),
            heartbeat_host: None,
            only_heartbeat: false,
        };
        Self {
            initial: first.clone(),
            commits: [first].into(),
            first: 0,
            leader: None,
            term: 0,
            wanted_voters: voters,
            proposed_voters: None,
            proposals: BTreeMap::new(),
            reads: BTreeMap::new(),
            last_id: 0,
        }
    }

    pub fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    /// The index of the newest commit.
    pub fn last_index(&self) -> usize {
        self.first + self.commits.len() - 1
    }

    pub fn latest(&self) -> &Commit {
        &self.commits[self.commits.len() - 1]
    }

    pub fn latest_view(&self) -> &Arc<ClusterView> {
        &self.latest().view
    }

    pub fn push(&mut self, commit: Commit) {
        self.commits.push_back(commit);
    }

    /// The commit at an index. For older ones, returns the oldest that is kept.
    pub fn commit_at(&self, index: usize) -> &Commit {
        if index == 0 {
            return &self.initial;
        }
        let index = index.clamp(self.first, self.last_index()) - self.first;
        &self.commits[index]
    }

    /// Appends the transaction and returns its revision. The caller has checked its compares.
    pub fn append(&mut self, txn: &SimTxn) -> u64 {
        let mut view = (**self.latest_view()).clone();
        let revision = view.revision + 1;
        txn.apply_to(&mut view, revision);
        self.push(Commit {
            view: Arc::new(view),
            voters: Arc::clone(&self.latest().voters),
            heartbeat_host: txn.heartbeat_host(),
            only_heartbeat: matches!(txn.change.puts[..], [Entry::Heartbeat(..)]),
        });
        revision
    }

    /// Cuts the history after this index, including acknowledged commits.
    pub fn truncate_after(&mut self, index: usize) {
        self.commits.truncate(index.saturating_sub(self.first) + 1);
    }

    /// Drops commits that no member needs any more.
    pub fn compact_before(&mut self, index: usize) {
        while self.first < index && self.commits.len() > 1 {
            self.commits.pop_front();
            self.first += 1;
        }
    }
}
