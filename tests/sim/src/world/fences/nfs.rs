//! An NFS server, and the I/O around [`plasmavmc_core::nfs`].
//!
//! The server keeps the locks of a silent host until its lease ends, until it has booted again, or until another host
//! revokes them. A QEMU that has lost its locks cannot write.
//!
//! Must never happen: a VM loses its locks on a host that had its session when the revocation began; a start keeps
//! waiting for the locks of a fenced host, and nobody tries to revoke them.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_core::nfs::{Revocation, revocations};
use plasmavmc_core::view::ClusterView;
use plasmavmc_types::{Epoch, HaPolicy, VmId};

use super::{Answer, FenceEvent};
use crate::breaks::Break;
use crate::setup::DiskSetup;
use crate::world::host::SimQemu;
use crate::world::{SimEvent, World};

const LEASE_MS: u64 = 90_000;
const MAX_REFUSED_STARTS: u32 = 5;

#[derive(Debug, Clone, Default)]
pub(super) struct NfsServer {
    /// The locks of QEMUs that have lost their power, with their hosts.
    orphans: BTreeMap<VmId, usize>,
    /// The number of the last silence of each host.
    silences: BTreeMap<usize, u64>,
    revoked: BTreeSet<(usize, Epoch)>,
}

/// The task of a server that revokes locks.
#[derive(Debug, Clone, Default)]
pub struct Revoker {
    done: BTreeSet<Revocation>,
    attempt: Option<Attempt>,
    /// For the checker: the starts of each VM that have met the lock of a fenced host since the last attempt.
    refused_starts: BTreeMap<VmId, u32>,
}

#[derive(Debug, Clone)]
struct Attempt {
    due: Revocation,
    awaited: u64,
    /// For the checker: the true revision of the store when it began.
    began_revision: u64,
}

impl World {
    /// A host loses its power, or stands still.
    pub fn on_host_silent(&mut self, site: usize) {
        if !self.fences.kinds.contains(&DiskSetup::Nfs) {
            return;
        }
        let number = self.store.next_id();
        self.fences.nfs.silences.insert(site, number);
        self.schedule_in(LEASE_MS, SimEvent::Fence(FenceEvent::LeaseEnds { site, number }));
    }

    pub fn leave_nfs_lock(&mut self, site: usize, vm: VmId) {
        self.fences.nfs.orphans.insert(vm, site);
    }

    /// The host mounts the export again, which ends the locks of its last boot.
    pub fn mount_nfs(&mut self, site: usize) {
        self.fences.nfs.orphans.retain(|_, holder| *holder != site);
    }

    pub fn has_orphaned_nfs_lock(&self, vm: VmId) -> bool {
        self.fences.nfs.orphans.contains_key(&vm)
    }

    pub(super) fn end_nfs_lease(&mut self, site: usize, number: u64) {
        let here = &self.sites[site];
        if self.fences.nfs.silences.get(&site) == Some(&number) && (here.paused || !here.powered) {
            let name = here.name.clone();
            self.log_fact(|| format!("the NFS lease of {name} ends"));
            self.drop_nfs_locks(site);
        }
    }

    /// Returns the VMs whose QEMUs have lost their locks.
    fn drop_nfs_locks(&mut self, site: usize) -> Vec<VmId> {
        self.mount_nfs(site);
        let mut vms = Vec::from_iter(self.sites[site].qemus.keys().copied());
        vms.retain(|vm| self.disk_setup(*vm) == DiskSetup::Nfs);
        vms.retain(|vm| {
            let qemu = self.sites[site].qemus.get_mut(vm).filter(|qemu| qemu.is_alive());
            qemu.is_some_and(|qemu| !std::mem::replace(&mut qemu.is_cut_off, true))
        });
        vms
    }

    fn due_revocations(&self, site: usize, view: &ClusterView) -> BTreeSet<Revocation> {
        let host = self.sites[site].host;
        if self.has_break(Break::NfsNoRevoke) {
            return BTreeSet::new();
        }
        if !self.has_break(Break::NfsRevokeEarly) {
            return revocations(view, host);
        }
        // The break: once one host is fenced, all others count as that.
        let mut view = view.clone();
        let is_any_fenced = view
            .hosts
            .keys()
            .any(|it| plasmavmc_core::vms::visible::is_fenced(&view, *it));
        let others = view.hosts.iter_mut().filter(|(id, _)| **id != host && is_any_fenced);
        for session in others.filter_map(|(_, other)| other.session.as_mut()) {
            session.value = session.value.fenced();
        }
        revocations(&view, host)
    }

    pub(super) fn begin_revocation(&mut self, site: usize, run: u64) {
        let Some(server) = self.sites[site]
            .server
            .as_ref()
            .filter(|it| it.revoker.attempt.is_none())
        else {
            return;
        };
        let index = server.applied;
        let all = self.due_revocations(site, &self.store.commit_at(index).view);
        let Some(due) = all.difference(&server.revoker.done).next().cloned() else {
            return;
        };
        let awaited = match self.has_break(Break::NfsNoReread) {
            true => self.answer_in(0, (site, run), Answer::Read { index }),
            false => self.read_for_fence(site, run),
        };
        let began_revision = self.store.latest_view().revision;
        if let Some(server) = &mut self.sites[site].server {
            server.revoker.refused_starts.clear();
            server.revoker.attempt = Some(Attempt {
                due,
                awaited,
                began_revision,
            });
        }
    }

    /// An attempt that fails is repeated at the next tick.
    pub(super) fn continue_revocation(&mut self, site: usize, run: u64, number: u64, answer: Answer) {
        let server = self.sites[site].server.as_mut();
        let Some(mut attempt) = server.and_then(|it| it.revoker.attempt.take_if(|it| it.awaited == number)) else {
            return;
        };
        let is_due = |index| {
            self.due_revocations(site, &self.store.commit_at(index).view)
                .contains(&attempt.due)
        };
        match answer {
            Answer::Read { index } if is_due(index) => {
                let (duration_ms, is_done) = self.draw_storage_call();
                attempt.awaited = self.answer_in(duration_ms, (site, run), Answer::Storage { is_done });
                if let Some(server) = &mut self.sites[site].server {
                    server.revoker.attempt = Some(attempt);
                }
            }
            Answer::Storage { is_done: true } => self.revoke_nfs_locks(site, attempt),
            _ => {}
        }
    }

    fn revoke_nfs_locks(&mut self, site: usize, attempt: Attempt) {
        let (due, view) = (attempt.due, self.store.latest_view().clone());
        let holder = self.site_index(due.host);
        self.counts.revocations += 1;
        self.fences.nfs.revoked.insert((holder, due.epoch));
        let name = self.sites[site].name.clone();
        self.log_fact(|| format!("{name} revokes the NFS locks of {}", due.client));
        // A host that returns while the request is on its way loses its locks, and restarts its VMs.
        let session = view.hosts.get(&due.host).and_then(|host| host.session.as_ref());
        let was_back = session.is_some_and(|it| it.value.is_open() && it.revision <= attempt.began_revision);
        for vm in self.drop_nfs_locks(holder) {
            if was_back && view.vms.get(&vm).is_some_and(|vm| vm.host() == Some(due.host)) {
                let text = format!(
                    "{} loses its locks on {}, which has a session",
                    self.vm_name(vm),
                    due.client
                );
                self.report_violation("healthy hosts keep their locks", text);
            }
        }
        if let Some(server) = &mut self.sites[site].server {
            server.revoker.done.insert(due);
        }
    }

    /// A start has met a lock. Checks that it does not wait for the lease of a fenced host without a reason.
    pub fn check_wait_for_lock(&mut self, site: usize, vm: VmId) {
        let view = self.store.latest_view();
        let mut sites = self.sites.iter();
        let live = sites.position(|it| it.live_qemu(vm).is_some_and(SimQemu::holds_disk_lock));
        let holder = live.or(self.fences.nfs.orphans.get(&vm).copied());
        let may_revoke = |holder: usize| {
            let host = self.sites[holder].host;
            let session = view.hosts.get(&host).and_then(|host| host.session.as_ref());
            let fails_over = |id: &VmId, vm: &plasmavmc_core::view::VmView| {
                vm.is_leased() && view.vm_record(*id).is_some_and(|it| it.spec().ha != HaPolicy::Off)
            };
            session
                .is_some_and(|it| !it.value.is_open() && !self.fences.nfs.revoked.contains(&(holder, it.value.epoch)))
                && view
                    .vms
                    .iter()
                    .all(|(id, vm)| vm.host() != Some(host) || fails_over(id, vm))
        };
        let is_needless = self.disk_setup(vm) == DiskSetup::Nfs && holder.is_some_and(may_revoke);
        let Some(server) = &mut self.sites[site].server else {
            return;
        };
        let refused = server.revoker.refused_starts.entry(vm).or_default();
        *refused = if is_needless && server.revoker.attempt.is_none() {
            *refused + 1
        } else {
            0
        };
        if *refused > MAX_REFUSED_STARTS {
            let text = format!("{} waits for the NFS lease of a fenced host", self.vm_name(vm));
            self.report_violation("no wait for the lease", text);
        }
    }
}
