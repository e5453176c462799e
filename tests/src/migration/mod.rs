//! Live migrations, observed from outside: through the network, as the users of a guest see it.
//!
//! The [`QemuSampler`](crate::failover::QemuSampler) is of no use here, because a migration has two processes. The guest's journal shows a
//! double run instead: a write is acknowledged twice.

pub mod bench;
mod guest;

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use plasmavmc_proto::api::{MigrateVmRequest, Operation};

pub use guest::{DiskLocation, Guest};

use crate::lab::cluster::{Client, NamespaceCluster};

pub const HOSTS: usize = 3;
/// For a migration, and for the cluster to come to rest after a fault.
pub const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);

/// Forms a cluster whose guests can be in the network of the hosts.
pub async fn form_cluster(cluster: &NamespaceCluster) -> Result<()> {
    for host in 0..HOSTS {
        let route = ["route", "add", "default", "via", "10.77.0.1"];
        let (is_done, said) = cluster
            .run_program(host, Path::new("ip"), &route, SETTLE_TIMEOUT)
            .await?;
        ensure!(is_done, "{said}");
    }
    cluster.form().await?;
    cluster.until_pool_shared().await
}

/// Begins a migration. `bandwidth_mb` 0: as fast as it goes.
pub async fn start_migration(client: &Client, vm: &str, host: String, bandwidth_mb: u64) -> Result<Operation> {
    let request = MigrateVmRequest {
        id: vm.to_owned(),
        host,
        bandwidth_mb,
        ..MigrateVmRequest::default()
    };
    Ok(client.vms().migrate_vm(request).await?.into_inner())
}

/// The QEMUs of a VM on a host.
pub fn vm_qemus(cluster: &NamespaceCluster, host: usize, vm: &str) -> Vec<u32> {
    let is_its = |pid: &u32| std::fs::read_link(format!("/proc/{pid}/cwd")).is_ok_and(|cwd| cwd.ends_with(vm));
    cluster.qemus(host).into_iter().filter(is_its).collect()
}
