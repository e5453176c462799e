//! Decides when the locks of a failed host on an NFS server are revoked. Otherwise a failover waits for their lease.
//!
//! A host can only lose all its locks on a server at once. Without them, its QEMUs cannot write.
//!
//! Must never: revoke the locks of a host on which a VM with disks on NFS may still run.

use std::collections::BTreeSet;

use plasmavmc_types::{DiskLocation, Epoch, HaPolicy, HostId, ObservedState, PoolInfo, PoolName};

use crate::stored::RemoteStorage;
use crate::view::{ClusterView, VmView};
use crate::vms::visible::{is_fenced, is_off};

/// Records that a revocation has failed.
pub const DECISION_KIND: &str = "nfs-locks";

/// The locks that a host had in one of its sessions.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Revocation {
    pub host: HostId,
    pub epoch: Epoch,
    pub pool: PoolName,
    /// The name of that host on the NFS server.
    pub client: String,
}

/// The NFS pools in which a VM has disks of its own.
pub(crate) fn own_pools(view: &ClusterView, vm: &VmView) -> BTreeSet<PoolName> {
    let pools = vm.record.iter().flat_map(|record| record.value.spec().own_pools());
    pools
        .filter(|pool| matches!(view.remote_storage(pool), Some(RemoteStorage::Nfs(_))))
        .collect()
}

fn pool_info<'a>(view: &'a ClusterView, host: HostId, pool: &PoolName) -> Option<&'a PoolInfo> {
    let facts = &view.hosts.get(&host)?.heartbeat.as_ref()?.value.facts;
    facts.pool_places.get(pool)
}

fn client_name<'a>(view: &'a ClusterView, host: HostId, pool: &PoolName) -> Option<&'a String> {
    pool_info(view, host, pool)?.nfs_client.as_ref()
}

/// The administrator may have mounted the same server, too.
fn may_be_on_nfs(view: &ClusterView, host: HostId, file: &DiskLocation) -> bool {
    let DiskLocation::Volume { pool, .. } = file else {
        return true;
    };
    match view.remote_storage(pool) {
        Some(storage) => matches!(storage, RemoteStorage::Nfs(_)),
        None => pool_info(view, host, pool).is_some_and(|info| info.is_declared_shared),
    }
}

/// The locks of fenced hosts that may be in the way of VMs that start on this host.
pub fn revocations(view: &ClusterView, here: HostId) -> BTreeSet<Revocation> {
    let vms_on = |host| {
        view.vms
            .values()
            .filter(move |vm| vm.host() == Some(host) && !is_off(vm))
    };
    let is_starting = |vm: &&VmView| {
        let status = vm.current_status();
        status.is_none_or(|status| status.value.state == ObservedState::Starting)
    };
    let fenced: Vec<_> = view.hosts.keys().filter(|host| is_fenced(view, **host)).collect();
    if fenced.is_empty() {
        return BTreeSet::new();
    }
    let starting = vms_on(here).filter(is_starting);
    let pools: BTreeSet<PoolName> = starting.flat_map(|vm| own_pools(view, vm)).collect();
    // The others are frozen. They may be waiting for the very VM that starts here.
    let needs_locks = |vm: &VmView| {
        let may_move = vm.is_leased() && vm.record.as_ref().is_some_and(|it| it.value.spec().ha != HaPolicy::Off);
        let mut files = vm.record.iter().flat_map(|it| it.value.spec().disk_locations());
        !may_move && files.any(|file| vm.host().is_some_and(|host| may_be_on_nfs(view, host, file)))
    };
    let revocation = |pool: &PoolName, host: HostId| {
        let client = client_name(view, host, pool)?;
        // Hosts with the same host name are one client to the server. And two pools may be on one server.
        let mut affected = view
            .hosts
            .keys()
            .filter(|it| client_name(view, **it, pool) == Some(client));
        let is_vacated = affected.all(|it| is_fenced(view, *it) && !vms_on(*it).any(needs_locks));
        let epoch = view.hosts.get(&host)?.session.as_ref()?.value.epoch;
        is_vacated.then(|| Revocation {
            host,
            epoch,
            pool: pool.clone(),
            client: client.clone(),
        })
    };
    let in_pool = |pool| fenced.iter().filter_map(move |host| revocation(pool, **host));
    pools.iter().flat_map(in_pool).collect()
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::{Disk, ShortName};

    use super::*;
    use crate::samples::{Cluster, host_id};

    /// Host 1 is fenced, and VM 1 has failed over to host 2.
    fn failed_over(clients: [&str; 3]) -> Cluster {
        let mut cluster = Cluster::with_hosts(0).with_nfs_vm(1);
        for (host, client) in (1..).zip(clients) {
            let info = PoolInfo {
                directory: "/mnt/nas".into(),
                free_mb: 1,
                size_mb: 1,
                is_declared_shared: true,
                health: None,
                nfs_client: Some(client.to_owned()),
            };
            let places = [(PoolName::new("nas").unwrap(), info)].into();
            cluster = cluster.with_host(host, |fields| fields.facts.pool_places = places);
        }
        let session = cluster
            .view
            .hosts
            .get_mut(&host_id(1))
            .unwrap()
            .session
            .as_mut()
            .unwrap();
        session.value = session.value.fenced();
        cluster.with_placement(1, 2)
    }

    fn revoked(cluster: &Cluster, by: u32) -> Vec<String> {
        let all = revocations(&cluster.view, host_id(by));
        all.into_iter().map(|it| it.client).collect()
    }

    #[test]
    fn only_a_host_that_waits_revokes_and_only_locks_that_no_vm_needs() {
        let cluster = failed_over(["a", "b", "c"]);
        assert_eq!(revoked(&cluster, 2), ["a"]);
        assert!(revoked(&cluster, 3).is_empty());
        assert!(revoked(&cluster.clone().with_vm_state(1, ObservedState::Running), 2).is_empty());
        assert_eq!(revoked(&cluster.clone().with_vm(2).with_placement(2, 1), 2), ["a"]);
        let file = DiskLocation::File {
            path: "/mnt/own/disk".into(),
        };
        let disks = vec![Disk::new(ShortName::new("root").unwrap(), file, 8)];
        let with_file = cluster.clone().with_custom_vm(2, |fields| fields.disks = disks);
        assert!(revoked(&with_file.with_placement(2, 1), 2).is_empty());
        let left_behind = cluster
            .with_nfs_vm(2)
            .with_placement(2, 1)
            .with_vm_state(2, ObservedState::Running);
        for leased in [false, true] {
            let cluster = left_behind.clone().with_vm_status(2, |status| status.leased = leased);
            assert_eq!(revoked(&cluster, 2).len(), usize::from(leased));
        }
        assert!(revoked(&failed_over(["a", "b", "a"]), 2).is_empty());
    }
}
