//! Decides who may open the session of a host.
//!
//! ```text
//!   stored session                           what this instance does
//!   none                                     opens epoch 1
//!   fenced, of this machine                  opens the next epoch: what it had may be elsewhere by now
//!   fenced, of anybody else                  opens the next epoch once nothing that one may still run is placed here
//!   open, of this instance                   continues in it: only the server was restarted
//!   open, of an earlier boot of this machine opens the next epoch, after the three steps of `leases::ending`
//!   open, of anybody else                    waits until it is fenced, and says so
//! ```
//! After a reboot the host takes those steps itself, and is not fenced: so its VMs stay here when the whole cluster has
//! lost power. Everything under the old session has ended with the earlier boot, if three conditions hold together.
//! First, the server's own file lists the old session's instance as one of an earlier boot. Second, the hardware ids
//! stored beside it (board and network cards, never anything on the disk) are those of this machine: a copy of the disk
//! in another machine reads the same file, has other hardware ids, and waits. Third, the voters have not heard that
//! session for as long as before a fence: a clone that has even the same hardware ids is noticed while it is in contact,
//! and has frozen its leased VMs if it is not.
//!
//! A fence stops only leased VMs. Another machine that took the place of a fenced host would start the other VMs a
//! second time. So it waits until all of them have moved elsewhere, or until an operator declares the old instance dead
//! or removes the host.
//!
//! Must never happen: two instances that both hold an open session; an instance that was replaced by another one and
//! takes its place back.

use plasmavmc_types::{BootId, Epoch, HostId, InstanceNonce, Session, SessionState};

use crate::reconcile::OwnSession;
use crate::view::{ClusterView, HostView, Stored, VmView, revision_of};
use crate::vms::visible::is_confirmed_stopped;

/// The stored state that a host reads before it opens its session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredSessionState {
    /// The revision at which it was read.
    pub revision: u64,
    pub host: HostView,
    /// The revision of the last heartbeat, also of one that this version cannot read; 0: there is none.
    pub heartbeat_revision: u64,
    /// The session belongs to an earlier boot of this machine, or to an instance that the host's operator declared
    /// dead.
    pub is_holder_dead: bool,
    /// A VM that was claimed and not reported as ended is placed on this host.
    pub may_run_vms: bool,
}

impl StoredSessionState {
    pub fn of(view: &ClusterView, id: HostId, is_dead: impl FnOnce(&Session) -> bool) -> Self {
        let host = view.hosts.get(&id).cloned().unwrap_or_default();
        Self {
            revision: view.revision,
            heartbeat_revision: revision_of(host.heartbeat.as_ref()),
            is_holder_dead: host.session.as_ref().is_some_and(|session| is_dead(&session.value)),
            may_run_vms: may_have_running_vms(view, id),
            host,
        }
    }

    pub(super) fn session_revision(&self) -> u64 {
        revision_of(self.host.session.as_ref())
    }
}

/// What to do about the session that is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OpenDecision {
    /// It is open and belongs to this instance.
    Resume(OwnSession),
    Open(Epoch),
    /// As `Open`, once the session that is open has ended.
    Reopen(Epoch),
    Wait(Session),
}

/// The rules, as in the table above.
pub(super) fn decide_open(state: &StoredSessionState, instance: InstanceNonce, boot_id: BootId) -> OpenDecision {
    let Some(Stored {
        value: session,
        revision,
    }) = state.host.session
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
pub(super) fn may_have_running_vms(view: &ClusterView, host: HostId) -> bool {
    let is_on_host = |vm: &&VmView| vm.placement.as_ref().is_some_and(|at| at.value.host == host);
    let mut vms = view.vms.values().filter(is_on_host);
    vms.any(|vm| vm.status.is_some() && !is_confirmed_stopped(vm))
}
