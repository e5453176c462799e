//! When the disks of a VM may move to another pool of its host, and what the VM is like afterwards.
//! [`crate::disks::moving`] has the steps.
//!
//! Ceph has no layers. A move into or out of it copies the content of the disks, and the VM cannot start meanwhile.
//!
//! Must never: start or relocate a VM whose data is in both pools.

use std::collections::BTreeSet;

use plasmavmc_types::{
    Disk, DiskLocation, DiskMove, DiskMovePhase, DiskTask, HaPolicy, HostId, OperationId, PoolName, Reason, ShortName,
    VmId, VmSpec,
};

use super::{VmDisks, disk_operations, restore_points};
use crate::failover::ha;
use crate::replicas::ReplicaSet;
use crate::transaction::Transaction;
use crate::view::{ClusterView, VmView};
use crate::vms::lifecycle::{Rejection, rejection};

pub const FIRMWARE_IS_OPEN: &str = "its UEFI variables or TPM state are stored beside its first disk, and can be moved only while the VM is stopped. \
     Stop it, or move only its other disks";

/// The disk as it is after the move. Its image goes along, because the lowest layer names it by a relative path.
pub fn moved_disk(disk: &Disk, to: &PoolName) -> Disk {
    let mut moved = Disk {
        kept_from: None,
        ..disk.clone()
    };
    for location in moved
        .backing
        .iter_mut()
        .map(|image| &mut image.location)
        .chain([&mut moved.location])
    {
        if let DiskLocation::Volume { pool, .. } = location {
            pool.clone_from(to);
        }
    }
    moved
}

/// The pools whose UEFI variables and TPM state go along: that of the first disk, and those that the VM leaves.
pub fn firmware_pools(record: &DiskMove, moved: &VmSpec) -> BTreeSet<PoolName> {
    let first = moved
        .disks
        .iter()
        .find(|disk| disk.own_volume().is_some())
        .map(|disk| &disk.name);
    let left = |disk: &Disk| {
        Some(disk.own_volume()?.pool).filter(|pool| first == Some(&disk.name) || !moved.own_pools().contains(pool))
    };
    record.sources.iter().filter_map(left).collect()
}

/// Whether a move copies the content of the disks instead of their layers, which one of its pools does not have.
pub fn copies_content(view: &ClusterView, record: &DiskMove) -> bool {
    let mut sources = record.sources.iter().filter_map(Disk::own_volume);
    !view.pool_capabilities(&record.pool).has_layers
        || sources.any(|volume| !view.pool_capabilities(&volume.pool).has_layers)
}

/// Refuses a move after which the VM needs a new replica. The caller may accept that.
pub fn check_stays_protected(moved: &VmSpec) -> Result<(), Rejection> {
    if !moved.is_replicated() {
        return Ok(());
    }
    let message = format!(
        "after this move, the replica of VM {} is made anew. Until all of its disks have been sent to the other host, \
         they have only one copy, and the VM cannot fail over. Back it up, and confirm that",
        moved.name
    );
    Err(rejection(Reason::WouldBeUnprotected, message).with_detail("vm", &moved.name))
}

/// Whether a VM has such a move.
pub(super) fn is_copying_content(view: &ClusterView, vm: &VmView) -> bool {
    vm.disk_move().is_some_and(|record| copies_content(view, record))
}

/// A move ends with its operation, unless it is committed.
pub(crate) fn end_operation(view: &ClusterView, vm: VmId, operation: OperationId) -> Option<Transaction> {
    super::edit_restore_points(view, vm, |points| {
        drop(
            points
                .disk_move
                .take_if(|record| record.operation == operation && record.phase != DiskMovePhase::Committed),
        )
    })
}

impl VmDisks<'_> {
    pub fn cannot_move(&self, why: impl std::fmt::Display) -> Rejection {
        rejection(
            Reason::NotMovable,
            format!(
                "the disks of VM {} cannot be moved: {why}",
                self.record.value.spec().name
            ),
        )
    }

    /// The record of a move that may begin. Without names, all disks move.
    pub fn admit_move(
        &self,
        operation: OperationId,
        names: &[ShortName],
        pool: &PoolName,
    ) -> Result<DiskMove, Rejection> {
        let mut sources = self.disks();
        let has_to_move = |disk: &Disk| {
            (names.is_empty() || names.contains(&disk.name)) && disk.location != moved_disk(disk, pool).location
        };
        // It would stay behind: a start can create it in its old pool at any time during the copy.
        let is_missing = |disk: &&Disk| has_to_move(disk) && !sources.contains(disk);
        if let Some(disk) = self.record.value.spec().writable_disks().find(is_missing) {
            let remedy = if self.is_off() {
                "Start the VM once, or remove that disk"
            } else {
                "Try again in a moment, or restart the VM"
            };
            return Err(self.cannot_move(format!("disk {} has not been created yet. {remedy}", disk.name)));
        }
        if let Some(name) = names.iter().find(|name| sources.iter().all(|disk| disk.name != **name)) {
            let known: Vec<_> = sources.iter().map(|disk| disk.name.as_str()).collect();
            return Err(self.cannot_move(format!(
                "it has no disk {name} in a pool; available: {}",
                known.join(", ")
            )));
        }
        sources.retain(has_to_move);
        let record = DiskMove {
            operation,
            sources,
            pool: pool.clone(),
            phase: DiskMovePhase::Copying,
            problem: None,
        };
        self.check_move(&record)?;
        match self.content_obstacle().filter(|_| copies_content(self.view, &record)) {
            Some(why) => Err(self.cannot_move(why)),
            None => Ok(record),
        }
    }

    /// Why the content of the disks cannot be copied now. Once such a move has begun, it keeps all of this out.
    fn content_obstacle(&self) -> Option<String> {
        if let Some(snapshot) = restore_points(self.view, self.id()).snapshots.first() {
            let name = &snapshot.name;
            return Some(format!(
                "snapshots cannot move into or out of Ceph. Delete snapshot {name} first"
            ));
        }
        if !self.is_off() {
            return Some("they can move into or out of Ceph only while the VM is stopped. Stop it first".to_owned());
        }
        let reads_disks = |work: &DiskTask| matches!(work, DiskTask::Backup { .. } | DiskTask::Export);
        let (other, _) = disk_operations(self.view, self.id()).find(|(_, work)| reads_disks(work))?;
        Some(format!("{} in progress. Wait for it to finish", other.task.verb()))
    }

    fn check_move(&self, record: &DiskMove) -> Result<(), Rejection> {
        let DiskMove { sources, pool, .. } = record;
        let spec = self.record.value.spec();
        let has_foreign_base = |disk: &&Disk| {
            disk.backing.iter().any(|image| image.location.is_volume())
                && (!disk.has_cluster_image() || disk.backing.len() > 1)
        };
        let set = ReplicaSet::for_vm(self.view, self.id());
        let mut replica_hosts = set.iter().flat_map(|set| set.replicas.value.replicas.keys());
        let why = if sources.is_empty() {
            format!("they are already in pool {pool}")
        } else if !self.hosts_with_pool(pool).contains(&self.host) {
            format!("its host {} has no pool {pool}", self.view.host_name(self.host))
        } else if let Some(disk) = sources.iter().find(has_foreign_base) {
            format!(
                "disk {} is based on a pool file that is not a cluster image. Clone the VM first",
                disk.name
            )
        } else if spec.has_firmware_state()
            && !self.is_off()
            && !copies_content(self.view, record)
            && self.disks().first().is_some_and(|first| sources.contains(first))
        {
            FIRMWARE_IS_OPEN.to_owned()
        } else if restore_points(self.view, self.id()).replaced.is_some() {
            "snapshot undo cannot go along. Delete it first".to_owned()
        } else if disk_operations(self.view, self.id()).any(|(_, work)| work.is_scrub()) {
            "a scrub is in progress. Wait for it to finish".to_owned()
        } else if self.vm.disk_copy().is_some() {
            "it is being migrated".to_owned()
        } else if set.is_some_and(|set| set.is_damaged(self.host)) {
            format!(
                "a scrub has found damage in them. {}",
                super::scrub::remedy(self.view, self.id())
            )
        } else if let Some(host) = replica_hosts.find(|host| self.view.open_session_epoch(**host).is_none()) {
            format!(
                "host {} has a replica and is offline. Start that host, or remove it from the cluster",
                self.view.host_name(*host)
            )
        } else {
            return Ok(());
        };
        Err(self.cannot_move(why))
    }

    fn hosts_with_pool(&self, pool: &PoolName) -> Vec<HostId> {
        let hosts = self.view.hosts.iter().filter(|(_, host)| {
            host.heartbeat
                .as_ref()
                .is_some_and(|last| last.value.facts.pools.contains(pool))
        });
        hosts.map(|(id, _)| *id).collect()
    }

    fn is_shared(&self, pool: &PoolName) -> bool {
        let heartbeat = self.view.hosts.get(&self.host).and_then(|host| host.heartbeat.as_ref());
        heartbeat
            .and_then(|last| last.value.facts.pool_places.get(pool))
            .is_some_and(|pool| pool.is_declared_shared)
    }

    /// The spec after the move. A VM that enters shared pools gives up its replica, and one that leaves them gets one.
    pub fn moved_spec(&self, record: &DiskMove, voters: usize) -> Result<VmSpec, Rejection> {
        self.check_move(record)?;
        let old = self.record.value.spec();
        let pool = &record.pool;
        let edited = old.edit(|fields| {
            for disk in fields.disks.iter_mut().filter(|disk| record.sources.contains(disk)) {
                *disk = moved_disk(disk, pool);
            }
            if self.is_shared(pool) {
                fields.replicas = 1;
            }
        });
        let mut new = edited.map_err(|invalid| self.cannot_move(invalid))?;
        if old.is_replicated() && self.hosts_with_pool(pool).len() < 2 {
            return Err(self.cannot_move(format!(
                "no other host has pool {pool} for its replica. Add the pool there, or set its replicas to 1"
            )));
        }
        if old.own_pools().iter().any(|pool| self.is_shared(pool)) {
            new = ha::auto_replicated_spec(self.view, &new, voters).unwrap_or(new);
        }
        let obstacle = |spec: &VmSpec| {
            ha::check_requirements(self.view, &spec.edit(|fields| fields.ha = HaPolicy::On).ok()?, voters)
        };
        let Some(why) = obstacle(&new).filter(|_| old.ha != HaPolicy::Off && obstacle(old).is_none()) else {
            return Ok(new);
        };
        let cause = why.rsplit_once(": ").map_or(why.as_str(), |(cause, _remedy)| cause);
        Err(self.cannot_move(format!(
            "it could no longer fail over, because {cause}. Move all disks and eject ISO images, or set its ha to off"
        )))
    }
}

#[cfg(test)]
pub(crate) mod tests;
