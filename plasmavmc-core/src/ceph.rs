//! Fences the disks of a VM on Ceph. Its exclusive lock passes between live writers, so only its blocklist is a fence.
//!
//! ```text
//!   QEMU opens its disks --> register (commit) --> the guest executes --> its host sees it exit --> retire (commit)
//!   another QEMU is to start --> fence (commit) --> Ceph's blocklist --> that QEMU opens the disks
//! ```
//! Both commits compare the placement. So a host that has lost the VM can neither add a writer nor fence one.
//!
//! Must never: fence the QEMU that has the VM, even while it is frozen, or the one that it migrates to.

use std::collections::BTreeSet;

use plasmavmc_types::{AttemptId, HostId, PoolName, VmId};

use crate::disk_space::{FilesystemSpace, check_replica_space};
use crate::stored::{CephClient, Entry, Key};
use crate::transaction::Transaction;
use crate::view::{ClusterView, VmView};
use crate::vms::visible::is_off;

/// A read of data that a clone does not have asks each of its ancestors in turn.
pub const MAX_ANCESTORS: usize = 8;

/// The VM has moved, or has been started again, since this host decided.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the VM no longer belongs to this host")]
pub struct NotOwner;

pub fn clients(view: &ClusterView, vm: VmId) -> &[CephClient] {
    view.ceph_clients.get(&vm).map_or(&[], |stored| &stored.value)
}

/// The QEMUs that may have the disks open: that of the VM, and the destination of its migration.
fn rightful_writers(vm: &VmView) -> impl Iterator<Item = (HostId, AttemptId)> {
    let attempt = vm.current_status().map(|status| status.value.attempt);
    let incoming = vm.current_migration().map(|migration| migration.value.to);
    let own = vm.host().zip(attempt).filter(|_| !is_off(vm));
    own.into_iter()
        .chain(incoming.map(|to| (to.placement.host, to.attempt)))
}

/// `None`: nothing changes.
fn store(view: &ClusterView, vm: VmId, next: Vec<CephClient>) -> Option<Transaction> {
    let keys = [Key::CephClients(vm), Key::Placement(vm), Key::Migration(vm)];
    let expect = |write: Transaction, key: Key| write.expect(key.clone(), view.revision_of(&key));
    let write = keys.into_iter().fold(Transaction::new(), expect);
    if next == clients(view, vm) {
        None
    } else if next.is_empty() {
        Some(write.delete(Key::CephClients(vm)))
    } else {
        Some(write.put(Entry::CephClients(vm, next)))
    }
}

/// Whether the addresses of this QEMU are stored.
pub fn is_registered(view: &ClusterView, vm: VmId, attempt: AttemptId) -> bool {
    clients(view, vm).iter().any(|client| client.attempt == attempt)
}

/// Of the clients that have an image open, all that may be a QEMU of this host: Ceph does not tell which one it is.
/// `bystanders` are known to be others, for example because they had the image open before that QEMU was started.
pub fn possible_writers(
    mut watchers: Vec<String>,
    bystanders: &[String],
    is_local: impl Fn(&str) -> bool,
) -> Vec<String> {
    watchers.retain(|address| !bystanders.contains(address));
    // Those of other machines are not the QEMU, unless this one is behind NAT.
    if watchers.iter().any(|address| is_local(address)) {
        watchers.retain(|address| is_local(address));
    }
    watchers
}

/// Stores the addresses that have the disks of a QEMU open, unless another QEMU has stored them.
pub fn register(
    view: &ClusterView,
    vm: VmId,
    (host, attempt): (HostId, AttemptId),
    addresses: &[(PoolName, String)],
) -> Result<Option<Transaction>, NotOwner> {
    let mut writers = rightful_writers(view.vms.get(&vm).ok_or(NotOwner)?);
    writers.find(|writer| *writer == (host, attempt)).ok_or(NotOwner)?;
    let mut next = clients(view, vm).to_vec();
    for (pool, address) in addresses {
        if next.iter().all(|client| client.address != *address) {
            next.push(CephClient {
                host,
                attempt,
                pool: pool.clone(),
                address: address.clone(),
                is_fenced: false,
            });
        }
    }
    Ok(store(view, vm, next))
}

/// Marks all earlier writers in these pools as fenced. Any host may do this for a VM that is gone.
pub fn fence(
    view: &ClusterView,
    vm: VmId,
    host: HostId,
    pools: &BTreeSet<PoolName>,
) -> Result<Option<Transaction>, NotOwner> {
    let known = view.vms.get(&vm);
    if known.is_some_and(|vm| vm.host() != Some(host)) {
        return Err(NotOwner);
    }
    let spared: Vec<_> = known.into_iter().flat_map(rightful_writers).collect();
    let mut next = clients(view, vm).to_vec();
    for client in next.iter_mut().filter(|client| pools.contains(&client.pool)) {
        client.is_fenced |= !spared.contains(&(client.host, client.attempt));
    }
    Ok(store(view, vm, next))
}

/// Forgets clients that can no longer write.
pub fn retire(view: &ClusterView, vm: VmId, ended: &[CephClient]) -> Option<Transaction> {
    let mut next = clients(view, vm).to_vec();
    next.retain(|client| ended.iter().all(|it| it.address != client.address));
    store(view, vm, next)
}

/// The fenced clients of hosts that have been removed from the cluster, and so cannot retire them.
pub fn abandoned_clients(view: &ClusterView, vm: VmId) -> Vec<CephClient> {
    let is_abandoned = |client: &&CephClient| {
        view.host_record(client.host).is_none() && (client.is_fenced || !view.vms.contains_key(&vm))
    };
    clients(view, vm).iter().filter(is_abandoned).cloned().collect()
}

/// Whether a new clone gets its own copy of the data. A long chain is better than a full pool, which pauses all VMs.
/// `space` is `None` if Ceph does not tell it.
pub fn should_flatten(ancestors: usize, size_bytes: u64, space: Option<FilesystemSpace>) -> bool {
    ancestors > MAX_ANCESTORS && space.is_some_and(|space| check_replica_space(space, size_bytes).is_none())
}

/// Whether that copy goes on. Others write to the pool too, so it stops before VMs would have to wait.
pub fn may_keep_flattening(space: Option<FilesystemSpace>) -> bool {
    space.is_some_and(|space| space.headroom_bytes() > 0)
}

#[cfg(test)]
mod tests;
