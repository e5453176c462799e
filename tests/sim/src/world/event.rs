//! The events of the queue.

use plasmavmc_types::{AttemptId, Epoch, VmId};

use super::fences::{Answer, FenceEvent};
use super::leases::LeaseEvent;
use crate::store::TxnOutcome;
use crate::world::external::ExternalEvent;

/// A request from a server to its guard: let a guest continue, within the lease of that epoch.
#[derive(Debug, Clone, Copy)]
pub struct ThawRequest {
    pub vm: VmId,
    pub run: u64,
    pub number: u64,
    pub epoch: Epoch,
    pub attempt: AttemptId,
}

/// A request from a server to its guard: start or stop enforcing the lease for a guest.
#[derive(Debug, Clone, Copy)]
pub struct LeaseRequest {
    pub vm: VmId,
    pub run: u64,
    pub number: u64,
    pub attempt: AttemptId,
    pub leased: bool,
}

/// An event.
#[derive(Debug, Clone)]
pub enum SimEvent {
    RaftTick,
    ProposalArrive(u64),
    Commit(u64),
    ProposalResult {
        proposal: u64,
        outcome: TxnOutcome,
    },
    Apply {
        site: usize,
        run: u64,
        upto: usize,
    },
    ReadArrive(u64),
    ReadConfirm(u64),
    ReadResult {
        read: u64,
        index: usize,
    },
    StartServer {
        site: usize,
    },
    Ready {
        site: usize,
        run: u64,
        index: usize,
    },
    /// The session's wait has ended, with a result or by a timeout.
    SessionTimer {
        site: usize,
        run: u64,
        number: u64,
    },
    Tick {
        site: usize,
        run: u64,
    },
    Reconcile {
        site: usize,
        run: u64,
    },
    WriteTimeout {
        site: usize,
        run: u64,
        vm: VmId,
        number: u64,
    },
    WorkDone {
        site: usize,
        run: u64,
        vm: VmId,
        number: u64,
    },
    Frozen {
        site: usize,
        vm: VmId,
        run: u64,
        number: u64,
    },
    ThawRequest {
        site: usize,
        request: ThawRequest,
    },
    LeaseRequest {
        site: usize,
        request: LeaseRequest,
    },
    LeaseSet {
        site: usize,
        request: LeaseRequest,
        done: bool,
    },
    ThawTimeout {
        site: usize,
        vm: VmId,
        run: u64,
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
        run: u64,
        term: u64,
    },
    Plan {
        site: usize,
        run: u64,
        round: u64,
        index: usize,
    },
    EndRound {
        site: usize,
        run: u64,
        round: u64,
    },
    /// The linearizable read of the session waits until the server has applied this index.
    SessionRead {
        site: usize,
        run: u64,
        number: u64,
        index: usize,
    },
    Lease {
        site: usize,
        /// `None`: for whichever server runs then.
        run: Option<u64>,
        event: LeaseEvent,
    },
    StartGuard {
        site: usize,
    },
    GuardTick {
        site: usize,
        run: u64,
    },
    GuardKills {
        site: usize,
        vm: VmId,
        attempt: AttemptId,
    },
    Fence(FenceEvent),
    FenceAnswer {
        site: usize,
        run: u64,
        number: u64,
        answer: Answer,
    },
    External(ExternalEvent),
}

impl SimEvent {
    /// The host whose guard must act in this event.
    pub(super) fn guard_site(&self) -> Option<usize> {
        match self {
            SimEvent::GuardTick { site, .. }
            | SimEvent::GuardKills { site, .. }
            | SimEvent::ThawRequest { site, .. } => Some(*site),
            _ => None,
        }
    }

    /// The host of this event, if the event has to wait while that host is paused.
    pub(super) fn site(&self) -> Option<usize> {
        match self {
            SimEvent::Apply { site, .. }
            | SimEvent::Ready { site, .. }
            | SimEvent::SessionTimer { site, .. }
            | SimEvent::Tick { site, .. }
            | SimEvent::Reconcile { site, .. }
            | SimEvent::WriteTimeout { site, .. }
            | SimEvent::WorkDone { site, .. }
            | SimEvent::FenceAnswer { site, .. }
            | SimEvent::Frozen { site, .. }
            | SimEvent::ThawRequest { site, .. }
            | SimEvent::LeaseRequest { site, .. }
            | SimEvent::LeaseSet { site, .. }
            | SimEvent::ThawTimeout { site, .. }
            | SimEvent::PowersOff { site, .. }
            | SimEvent::Control { site, .. }
            | SimEvent::Plan { site, .. }
            | SimEvent::EndRound { site, .. }
            | SimEvent::SessionRead { site, .. }
            | SimEvent::Lease { site, .. }
            | SimEvent::StartGuard { site }
            | SimEvent::StartServer { site }
            | SimEvent::GuardTick { site, .. }
            | SimEvent::GuardKills { site, .. } => Some(*site),
            _ => None,
        }
    }
}
