//! The events of the queue.

use plasmavmc_types::{AttemptId, Epoch, VmId};

use super::uptimes::Question;
use crate::store::Outcome;
use crate::world::outside::Outside;

/// An order from a server to its guard: let a guest continue, within the lease of that epoch.
#[derive(Debug, Clone, Copy)]
pub struct ThawOrder {
    pub vm: VmId,
    pub life: u64,
    pub number: u64,
    pub epoch: Epoch,
    pub attempt: AttemptId,
}

/// An order from a server to its guard: control a guest by the lease, or stop doing so.
#[derive(Debug, Clone, Copy)]
pub struct LeaseOrder {
    pub vm: VmId,
    pub life: u64,
    pub number: u64,
    pub attempt: AttemptId,
    pub leased: bool,
}

/// An event.
#[derive(Debug, Clone)]
pub enum Event {
    Raft,
    Arrive(u64),
    Commit(u64),
    Answered {
        proposal: u64,
        outcome: Outcome,
    },
    Apply {
        site: usize,
        life: u64,
        upto: usize,
    },
    ReadArrive(u64),
    ReadConfirm(u64),
    ReadAnswer {
        read: u64,
        index: usize,
    },
    StartServer {
        site: usize,
    },
    Ready {
        site: usize,
        life: u64,
        index: usize,
    },
    /// The session's wait has ended, with a result or by a timeout.
    Contact {
        site: usize,
        life: u64,
        number: u64,
    },
    Tick {
        site: usize,
        life: u64,
    },
    Look {
        site: usize,
        life: u64,
    },
    GiveUpWrite {
        site: usize,
        life: u64,
        vm: VmId,
        number: u64,
    },
    Work {
        site: usize,
        life: u64,
        vm: VmId,
        number: u64,
    },
    Frozen {
        site: usize,
        vm: VmId,
        life: u64,
        number: u64,
    },
    ThawOrder {
        site: usize,
        order: ThawOrder,
    },
    LeaseOrder {
        site: usize,
        order: LeaseOrder,
    },
    LeaseSet {
        site: usize,
        order: LeaseOrder,
        done: bool,
    },
    GiveUpThaw {
        site: usize,
        vm: VmId,
        life: u64,
        number: u64,
    },
    GuestIo {
        site: usize,
        vm: VmId,
        attempt: AttemptId,
    },
    PowersOff {
        site: usize,
        vm: VmId,
        attempt: AttemptId,
    },
    Control {
        site: usize,
        life: u64,
        term: u64,
    },
    Plan {
        site: usize,
        life: u64,
        round: u64,
        index: usize,
    },
    EndRound {
        site: usize,
        life: u64,
        round: u64,
    },
    Listen {
        site: usize,
        life: u64,
    },
    Listens {
        site: usize,
        life: u64,
        index: usize,
        revision: u64,
    },
    AskUptimes {
        site: usize,
        life: u64,
        term: u64,
    },
    UptimeAsked(Question),
    UptimeTold {
        question: Question,
        revision: u64,
    },
    StartGuard {
        site: usize,
    },
    GuardTick {
        site: usize,
        life: u64,
    },
    GuardKills {
        site: usize,
        vm: VmId,
        attempt: AttemptId,
    },
    Outside(Outside),
}

impl Event {
    /// The host whose guard must act in this event.
    pub(super) fn guard_of(&self) -> Option<usize> {
        match self {
            Event::GuardTick { site, .. } | Event::GuardKills { site, .. } | Event::ThawOrder { site, .. } => {
                Some(*site)
            }
            _ => None,
        }
    }

    /// The host of this event, if the event has to wait while that host is paused.
    pub(super) fn site(&self) -> Option<usize> {
        match self {
            Event::Apply { site, .. }
            | Event::Ready { site, .. }
            | Event::Contact { site, .. }
            | Event::Tick { site, .. }
            | Event::Look { site, .. }
            | Event::GiveUpWrite { site, .. }
            | Event::Work { site, .. }
            | Event::Frozen { site, .. }
            | Event::ThawOrder { site, .. }
            | Event::LeaseOrder { site, .. }
            | Event::LeaseSet { site, .. }
            | Event::GiveUpThaw { site, .. }
            | Event::PowersOff { site, .. }
            | Event::Control { site, .. }
            | Event::Plan { site, .. }
            | Event::EndRound { site, .. }
            | Event::Listen { site, .. }
            | Event::Listens { site, .. }
            | Event::AskUptimes { site, .. }
            | Event::UptimeAsked(Question { to: site, .. })
            | Event::UptimeTold {
                question: Question { from: site, .. },
                ..
            }
            | Event::StartGuard { site }
            | Event::StartServer { site }
            | Event::GuardTick { site, .. }
            | Event::GuardKills { site, .. } => Some(*site),
            _ => None,
        }
    }
}
