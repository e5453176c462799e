//! Decides who may open the session of a host.
//!
//! ```text
//!   stored session                           what this instance does
//!   none                                     opens epoch 1
//!   fenced, of this machine                  opens the next epoch: what it had may be elsewhere by now
//!   fenced, of anybody else                  opens the next epoch once nothing that one may still run is placed here
//!   open, of this instance                   continues in it: only the server was restarted
//!   open, of an earlier boot of this machine opens the next epoch, once that boot's heartbeats have stood still
//!   open, of anybody else                    waits until it is fenced, and says so
//! ```
//! Reopening after a reboot is safe without a fence: everything under the old session ran in an earlier boot of this
//! machine, and a machine runs one boot at a time, so all of it ended with that boot. Three conditions must hold
//! together. First, the server's own file lists the old session's instance as one of an earlier boot. Second, the
//! hardware ids stored beside it (board and network cards, never anything on the disk) are those of this machine: a
//! copy of the disk in another machine reads the same file, has other hardware ids, and waits. Third, no heartbeat
//! arrives for as long as a running host may take between two: a clone that has even the same hardware ids is noticed,
//! as long as it is in contact. The transaction that opens the session compares all of this, together with the
//! heartbeat.
//!
//! A fence stops only leased VMs. Another machine that took the place of a fenced host would start the other VMs a
//! second time. So it waits until all of them have moved elsewhere, or until an operator declares the old instance dead
//! or removes the host.
//!
//! Must never happen: two instances that both hold an open session; an instance that was replaced by another one and
//! takes its place back.

use plasmavmc_types::{BootId, Epoch, HeartbeatSequence, HostId, InstanceNonce, Session, SessionState, Timings};

use crate::reconcile::OwnSession;
use crate::terms::LeaseTerms;
use crate::view::{ClusterView, Stored, VmView};
use crate::vms::visible::is_confirmed_stopped;

/// The stored state that a host reads before it opens its session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredSessionState {
    pub session: Option<Stored<Session>>,
    /// The session belongs to an earlier boot of this machine, or to an instance that the host's operator declared
    /// dead.
    pub is_holder_dead: bool,
    /// See [`may_have_running_vms`]: as of now, or later.
    pub may_run_vms: bool,
    /// The revision of the last heartbeat; 0: there is none.
    pub heartbeat_revision: u64,
    pub sequence: HeartbeatSequence,
    pub terms: Option<LeaseTerms>,
}

impl StoredSessionState {
    /// How long no heartbeat may arrive before the session is reopened. No host that is in contact is silent for this
    /// long, neither under the current timings nor under those of the last heartbeat.
    pub(super) fn silence_timeout_ms(&self, timings: &Timings) -> u64 {
        let announced_ms = self.terms.map_or(0, |terms| terms.failover_ms);
        announced_ms.max(timings.failover_after_ms)
    }
}

/// A heartbeat, and since when it has been the last one.
#[derive(Debug, Clone, Copy)]
pub(super) struct HeartbeatSilence {
    pub revision: u64,
    pub since_ms: u64,
}

/// What to do about the session that is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OpenDecision {
    /// It is open and belongs to this instance.
    Resume(OwnSession),
    Open(Epoch),
    /// As `Open`, once no more heartbeats arrive.
    Reopen(Epoch),
    Wait(Session),
}

/// The rules, as in the table above.
pub(super) fn decide_open(state: &StoredSessionState, instance: InstanceNonce, boot_id: BootId) -> OpenDecision {
    let Some(Stored {
        value: session,
        revision,
    }) = state.session
    else {
        return OpenDecision::Open(Epoch::FIRST);
    };
    let is_mine = session.instance == instance && session.boot_id == boot_id;
    let epoch = session.epoch;
    match (session.state, epoch.next()) {
        (SessionState::Open, _) if is_mine => OpenDecision::Resume(OwnSession { epoch, revision }),
        (SessionState::Open, Some(next)) if state.is_holder_dead => OpenDecision::Reopen(next),
        (SessionState::Fenced | SessionState::Unconfirmed, Some(next))
            if is_mine || state.is_holder_dead || !state.may_run_vms =>
        {
            OpenDecision::Open(next)
        }
        _ => OpenDecision::Wait(session),
    }
}

/// Whether any VM that was claimed and not reported as ended is placed on a host. While the host's session is fenced,
/// no VM is placed there, and only the controller writes about those that are. So they can only become fewer.
pub fn may_have_running_vms(view: &ClusterView, host: HostId) -> bool {
    let is_on_host = |vm: &&VmView| vm.placement.as_ref().is_some_and(|at| at.value.host == host);
    let mut vms = view.vms.values().filter(is_on_host);
    vms.any(|vm| vm.status.is_some() && !is_confirmed_stopped(vm))
}
