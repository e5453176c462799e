//! What a host does with its files of a VM: which exports are open, and which files are made, put aside or deleted.
//!
//! Every host with a copy calls this first, the owner too. The owner calls [`super::owner::step`] only when nothing is
//! left to do here.
//!
//! Must never: open an export while an older one of the same files is open; touch the files of a disk that was restored
//! or replaced before the record says that they do not count.

use std::collections::BTreeSet;

use plasmavmc_types::{BootId, Copies, CopiesEpoch, Copy, CopyState, HostId};

use super::Known;
use crate::transaction::Transaction;

/// Whether the disk of a pool is the one that the store knows: see [`plasmavmc_types::PoolStamps`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PoolDisk {
    Known,
    Replaced,
}

impl PoolDisk {
    pub fn of(counter_on_disk: u64, counter_in_store: u64) -> Self {
        if counter_on_disk < counter_in_store {
            Self::Replaced
        } else {
            Self::Known
        }
    }
}

/// Whether the record says something about the content of this copy that a restored disk would not have.
pub fn is_trusted(copy: &Copy) -> bool {
    !(copy.state == CopyState::Copying && copy.full)
}

/// What a host sees.
#[derive(Debug, Clone, Copy)]
pub struct Facts<'a> {
    pub known: &'a Known<'a>,
    pub me: HostId,
    pub boot: BootId,
    pub disk: PoolDisk,
    pub has_qemu: bool,
    /// The numbers of the exports that are open.
    pub exports: &'a BTreeSet<CopiesEpoch>,
    /// The id of the copy whose files are in place.
    pub files: Option<CopiesEpoch>,
    /// The hosts from which heartbeats have arrived since this host last read the record from the store.
    pub heard: &'a BTreeSet<HostId>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    Commit(Box<Transaction>),
    /// A QEMU has the files open: one that the VM loop is about to kill, or the destination of a migration.
    WaitForQemu,
    /// End the export with this number, and wait until nothing writes to the files any more.
    KillExport(CopiesEpoch),
    /// Rename the files that are in place, so that nothing overwrites them.
    PutAside,
    /// Create the files of this copy.
    Create(CopiesEpoch),
    Delete,
    /// Open the export with this number. Its name also has the id of the copy and the boot.
    Export(CopiesEpoch),
}

/// The next action of a host with its files; `None`: all is as it should be.
pub fn step(facts: &Facts<'_>) -> Option<Action> {
    let known = facts.known;
    let mine = known.copy(facts.me);
    if facts.disk == PoolDisk::Replaced {
        return match (mine, facts.files) {
            (Some(_), _) => remove(facts),
            (None, files) => files.map(|_| Action::PutAside),
        };
    }
    if let Some(mine) = mine
        && was_clean_before_reboot(facts, mine)
    {
        return enter_with_this_boot(facts, mine);
    }
    let is_owner = known.owner() == facts.me && !known.is_deleted();
    if !is_owner && facts.has_qemu {
        return Some(Action::WaitForQemu);
    }
    let wanted = mine.filter(|mine| !is_owner && is_exported(facts, mine));
    let wanted = wanted.map(|mine| mine.export);
    if let Some(stale) = facts.exports.iter().find(|number| Some(**number) != wanted) {
        return Some(Action::KillExport(*stale));
    }
    if is_owner {
        return None;
    }
    let mine = mine?;
    if known.is_deleted() || mine.drop {
        return delete(facts, mine);
    }
    match mine.state {
        CopyState::Spared if facts.files == Some(mine.id) => Some(Action::PutAside),
        CopyState::Spared => remove(facts),
        _ => wanted.and_then(|number| serve(facts, mine, number)),
    }
}

fn is_exported(facts: &Facts<'_>, mine: &Copy) -> bool {
    let is_reached = matches!(mine.state, CopyState::In | CopyState::Copying) && mine.boot == Some(facts.boot);
    is_reached && !mine.drop && !facts.known.is_deleted()
}

/// After a clean end everything was flushed, so a reboot has lost nothing.
fn was_clean_before_reboot(facts: &Facts<'_>, mine: &Copy) -> bool {
    let copies = &facts.known.copies.value;
    let is_clean = copies.clean && !copies.live && !facts.known.is_deleted();
    is_clean && mine.state == CopyState::In && mine.boot != Some(facts.boot)
}

fn enter_with_this_boot(facts: &Facts<'_>, mine: &Copy) -> Option<Action> {
    let mut next = facts.known.next()?;
    let copy = Copy {
        boot: Some(facts.boot),
        export: next.epoch,
        ..*mine
    };
    next.copies.insert(facts.me, copy);
    Some(commit(facts, next))
}

fn commit(facts: &Facts<'_>, next: Copies) -> Action {
    let write = facts.known.commit(next);
    Action::Commit(Box::new(facts.known.expect_sessions(write, [facts.me])))
}

/// Takes the copy of this host out of the record.
fn remove(facts: &Facts<'_>) -> Option<Action> {
    let mut next = facts.known.next()?;
    next.copies.remove(&facts.me);
    Some(commit(facts, next))
}

/// Deletes a copy that is not needed: files first, so that the record names them as long as they exist. A surplus copy
/// may have become the last one since it was given up, so its host looks again.
fn delete(facts: &Facts<'_>, mine: &Copy) -> Option<Action> {
    let known = facts.known;
    if known.is_deleted() {
        return match mine.state {
            _ if facts.files != Some(mine.id) => remove(facts),
            _ if known.gives_up_disks() => Some(Action::Delete),
            CopyState::In => keep_as_only_copy(facts),
            CopyState::Out if known.in_set_except(facts.me).any(|(host, _)| known.is_open(host)) => None,
            // No other VM may take these over. But an older copy may be the last one that exists.
            CopyState::Out | CopyState::Spared => Some(Action::PutAside),
            CopyState::Copying => Some(Action::Delete),
        };
    }
    let others = known.there_except(facts.me).filter(|host| facts.heard.contains(host));
    if others.count() < known.wanted() {
        None
    } else if facts.files == Some(mine.id) {
        Some(Action::Delete)
    } else {
        remove(facts)
    }
}

/// Of a VM that is deleted without its disks, the best copy stays, and the placement says where. The commit declares the
/// others unusable, so that their hosts delete them.
fn keep_as_only_copy(facts: &Facts<'_>) -> Option<Action> {
    let known = facts.known;
    let rank = |host| (known.is_there(host), known.is_open(host), host == known.owner());
    if known
        .in_set_except(facts.me)
        .any(|(host, _)| rank(host) > rank(facts.me))
    {
        return None;
    }
    let mut next = known.next()?;
    next.copies.remove(&facts.me);
    for copy in next.copies.values_mut().filter(|copy| copy.state != CopyState::Spared) {
        (copy.state, copy.full) = (CopyState::Copying, true);
    }
    let write = known.expect_sessions(known.commit(next), [facts.me]);
    let write = match known.owner() == facts.me {
        true => write,
        false => known.give_to(facts.me, write)?,
    };
    Some(Action::Commit(Box::new(write)))
}

/// Opens the export of the copy.
fn serve(facts: &Facts<'_>, mine: &Copy, number: CopiesEpoch) -> Option<Action> {
    if facts.exports.contains(&number) {
        return None;
    }
    match (facts.files == Some(mine.id), mine.state) {
        (true, _) => Some(Action::Export(number)),
        // The files will come back, or the pool is not mounted.
        (false, CopyState::In) => None,
        // The owner would copy only what the old files lacked.
        (false, _) if !mine.full => remove(facts),
        (false, _) if facts.files.is_some() => Some(Action::PutAside),
        (false, _) => Some(Action::Create(mine.id)),
    }
}
