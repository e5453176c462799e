//! An operator goes on with an older copy, because everything newer is out of reach.
//!
//! Must never: use a copy that is a mixture; let a newer copy be overwritten when it comes back.

use plasmavmc_types::{CopiesEpoch, Copy, CopyState, HostId};
use thiserror::Error;

use super::Known;
use crate::transaction::Transaction;

#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum NotAccepted {
    #[error("host {0} is online and has an in-sync replica: the VM can start there without data loss")]
    NothingIsLost(String),
    #[error("host {0} has no replica of the VM's disks")]
    NoCopy(String),
    #[error("the replica on host {0} is incomplete and cannot be used")]
    NotComplete(String),
    #[error("host {0} is offline: power it on and try again")]
    NotInContact(String),
    #[error("a change counter of this VM is exhausted")]
    NoNumber,
}

/// Makes the older copy on a host the valid one. The operator has confirmed that the owner is switched off, and the host
/// has said which copy its `files` are. The record may no longer name them, if their pool was restored from a backup.
/// Copies that have more are kept aside when they come back.
pub fn accept(known: &Known<'_>, host: HostId, files: Option<CopiesEpoch>) -> Result<Transaction, NotAccepted> {
    let name = |host| known.view.host_name(host);
    let copies = &known.copies.value.copies;
    let is_in = |copy: &Copy| copy.state == CopyState::In;
    if let Some((better, _)) = copies.iter().find(|(at, copy)| is_in(copy) && known.is_open(**at)) {
        return Err(NotAccepted::NothingIsLost(name(*better)));
    }
    let boot = known.boot(host).filter(|_| known.is_open(host));
    let boot = boot.ok_or_else(|| NotAccepted::NotInContact(name(host)))?;
    let id = match (known.copy(host), files) {
        (Some(copy), _) if copy.state == CopyState::Copying => return Err(NotAccepted::NotComplete(name(host))),
        (Some(copy), Some(id)) if copy.state == CopyState::Out && copy.id == id => id,
        (None, Some(id)) => id,
        _ => return Err(NotAccepted::NoCopy(name(host))),
    };
    let mut next = known.next().ok_or(NotAccepted::NoNumber)?;
    let mut newer = Vec::new();
    for (at, copy) in &mut next.copies {
        // Against a backup, an older copy may be the newer one.
        if is_in(copy) || copy.state == CopyState::Out && known.copy(host).is_none() {
            copy.state = CopyState::Spared;
            newer.push(*at);
        }
    }
    next.copies.insert(host, Copy::whole(id, boot, next.epoch));
    next.live = false;
    next.clean = false;
    next.moving = None;
    let write = known.expect_sessions(known.commit(next), newer.into_iter().chain([host]));
    known.give_to(host, write).ok_or(NotAccepted::NoNumber)
}
