//! The history of what hosts and VMs use.

use anyhow::ensure;
use plasmavmc_proto::api::GetVmTelemetryRequest;
use plasmavmc_tests::lab::cluster::{NamespaceCluster, bare_vm_request, until};
use plasmavmc_tests::snapshots::run_script;

use super::BOOT;
use super::snapshots::with;

#[test]
fn the_history_follows_a_vm_and_survives_a_restart_of_the_server() {
    with(NamespaceCluster::build(2), async |cluster| {
        let vm = cluster.client(0)?.create_running(bare_vm_request("web")).await?;
        let source = cluster.host_index(&vm.host)?;
        let oldest_age_s = async || {
            let request = GetVmTelemetryRequest {
                id: vm.id.clone(),
                from_host: true,
            };
            let history = cluster
                .client(1 - source)?
                .vms()
                .get_vm_telemetry(request)
                .await?
                .into_inner()
                .history;
            ensure!(!history.is_empty(), "no history");
            Ok(history[0].age_s)
        };
        until("a history", BOOT, &oldest_age_s).await?;
        let recorded = std::time::Instant::now();
        run_script(cluster, 0, "plasmavmc vm migrate web").await?;
        cluster.server(source).iter().for_each(|server| server.kill());
        cluster.start_server(source, &[])?;
        cluster.until_formed(source, 2).await?;
        let elapsed_s = recorded.elapsed().as_secs();
        ensure!(until("the history", BOOT, &oldest_age_s).await? >= elapsed_s);
        run_script(
            cluster,
            0,
            &format!("says 'year +[0-9]+%' plasmavmc host usage {}", vm.host),
        )
        .await
        .map(drop)
    });
}
