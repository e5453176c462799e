//! Decides when the locks of a failed host on an NFS server are revoked. Otherwise a failover waits for their lease.
//!
//! A host can only lose all its locks on a server at once. Without them, its QEMUs cannot write.
//!
//! Must never: revoke the locks of a host on which a VM with disks on NFS may still run.

use std::collections::BTreeSet;

use plasmavmc_types::{DiskLocation, Epoch, HaPolicy, HostId, ObservedState, PoolInfo, PoolName, VmId};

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

/// Whether a VM keeps running on a fenced host. The others are frozen, and may be waiting for the VM that starts.
fn needs_locks(view: &ClusterView, vm: &VmView) -> bool {
    let may_move = vm.is_leased() && vm.record.as_ref().is_some_and(|it| it.value.spec().ha != HaPolicy::Off);
    let mut files = vm.record.iter().flat_map(|it| it.value.spec().disk_locations());
    !may_move && files.any(|file| vm.host().is_some_and(|host| may_be_on_nfs(view, host, file)))
}

/// Why the locks of a VM's host would not be revoked after the loss of these hosts.
pub(crate) fn revocation_obstacle(view: &ClusterView, vm: VmId, lost: &[HostId]) -> Option<String> {
    let vm = view.vms.get(&vm)?;
    let host = vm.host()?;
    own_pools(view, vm).iter().find_map(|pool| {
        let client = client_name(view, host, pool)?;
        let is_same_client = |other: &HostId| client_name(view, *other, pool) == Some(client);
        let mut hosts = view.hosts.keys().copied().filter(is_same_client);
        if let Some(other) = hosts.find(|other| !lost.contains(other) && !is_fenced(view, *other)) {
            return Some(format!("host {} has the same host name", view.host_name(other)));
        }
        let mut staying = view.vms.values().filter(|it| !is_off(it) && needs_locks(view, it));
        let name = staying
            .find(|it| it.host().as_ref().is_some_and(is_same_client))?
            .name()?;
        Some(format!("VM {name} does not fail over, and may still need them"))
    })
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
    let revocation = |pool: &PoolName, host: HostId| {
        let client = client_name(view, host, pool)?;
        // Hosts with the same host name are one client to the server. And two pools may be on one server.
        let mut affected = view
            .hosts
            .keys()
            .filter(|it| client_name(view, **it, pool) == Some(client));
        let is_vacated = affected.all(|it| is_fenced(view, *it) && !vms_on(*it).any(|vm| needs_locks(view, vm)));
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
    fn the_forecast_names_what_makes_a_failover_wait_for_the_lease() {
        use crate::failover::protection::{FailoverOutcome, simulate_failure};
        use crate::samples::vm_id;

        let forecast = |clients, has_neighbour: bool| {
            let mut cluster = failed_over(clients).with_vm_status(1, |status| status.leased = true);
            for host in cluster.view.hosts.values_mut() {
                let heartbeat = &mut host.heartbeat.as_mut().unwrap().value;
                let mut fields = plasmavmc_types::HeartbeatFields::from(heartbeat.clone());
                fields.facts.pools = vec![PoolName::new("nas").unwrap()];
                fields.facts.shared_pools = fields.facts.pools.clone();
                *heartbeat = plasmavmc_types::Heartbeat::new(fields).unwrap();
            }
            if has_neighbour {
                let neighbour = cluster.with_nfs_vm(2).with_placement(2, 2);
                cluster = neighbour.with_vm_state(2, ObservedState::Running);
            }
            simulate_failure(&cluster.view, &cluster.heard, &[host_id(2)], (5, 3)).remove(0)
        };
        let waits = |why: &str| {
            (
                vm_id(1),
                FailoverOutcome::StartsAfterNfsLease(host_id(3), why.to_owned()),
            )
        };
        assert_eq!(
            forecast(["a", "b", "c"], false),
            (vm_id(1), FailoverOutcome::StartsOn(host_id(3)))
        );
        assert_eq!(
            forecast(["a", "b", "c"], true),
            waits("VM vm2 does not fail over, and may still need them")
        );
        assert_eq!(
            forecast(["a", "b", "b"], false),
            waits("host h3 has the same host name")
        );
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
