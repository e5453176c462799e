//! `plasmavmc apply`: a file is carried out once, and after that only what was changed in it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::vm::State;
use plasmavmc_tests::environments::{PlannedChange, apply, diff, micro_guest_defaults, run_cli, until_idle};
use plasmavmc_tests::lab::cluster::{NamespaceCluster, bare_vm_request, describe_vm, report_elapsed, small_images};
use serde::Deserialize;

use super::SOON;
use super::failover::on_hosts;

/// The VMs are not in the order in which they have to start.
const SHOP: &str = "
environment: shop
networks:
  backend: {subnet: 10.90.7.0/24}
vms:
  web: {depends_on: [{vm: app, until: running}]}
  app: {depends_on: [{vm: db}]}
  db:
    nics: {net0: {named: backend}}
    disks: {data: {size_mb: 8, bandwidth_mb: 50}}
  cache: {}
";

#[derive(Debug, Deserialize)]
struct StoredKey {
    key: String,
    mod_revision: u64,
}

/// The revisions of all keys that change only if somebody asks for something: not those that hosts report in, and not
/// the log of calls. Without such a change, no host does anything to a VM.
async fn revisions(cluster: &NamespaceCluster) -> Result<BTreeMap<String, u64>> {
    let listed = run_cli(cluster, 0, &["-o", "json", "kv", "list", "/", "--keys-only"], SOON).await?;
    let keys: Vec<StoredKey> = serde_json::from_str(&listed.expect_status(0)?.stdout)?;
    let is_report = |key: &str| key.ends_with("/heartbeat") || key.ends_with("/status") || key.starts_with("/audit/");
    let keys = keys.into_iter().filter(|known| !is_report(&known.key));
    Ok(keys.map(|known| (known.key, known.mod_revision)).collect())
}

/// Applies another version of the file, after which nothing is left to do. Returns what was planned.
async fn changed(cluster: &NamespaceCluster, file: &str, text: &str, flags: &[&str]) -> Result<Vec<PlannedChange>> {
    std::fs::write(file, text)?;
    let planned = diff(cluster, 0, file, flags).await?;
    apply(cluster, 0, file, flags).await?.expect_status(0)?;
    let left = diff(cluster, 0, file, flags).await?;
    ensure!(left.is_empty(), "{left:?}");
    Ok(planned)
}

fn change(name: &str, action: &str, at_next_start: &[&str]) -> PlannedChange {
    PlannedChange {
        kind: "vm".to_owned(),
        name: name.to_owned(),
        action: action.to_owned(),
        at_next_start: at_next_start.iter().map(|field| (*field).to_owned()).collect(),
    }
}

#[test]
fn a_file_is_carried_out_once_and_then_only_its_changes() {
    on_hosts(1, |cluster, sampler| async move {
        let cluster = &cluster;
        let client = cluster.client(0)?;
        client.create_running(bare_vm_request("by-hand")).await?;
        let file = cluster.lab().directory().join("shop.yaml").display().to_string();
        let first = format!("defaults: {}{SHOP}", micro_guest_defaults()?);
        std::fs::write(&file, &first)?;

        let begun = Instant::now();
        apply(cluster, 0, &file, &[]).await?.expect_status(0)?;
        report_elapsed("four guests are applied", begun);
        let vms = client.list_vms().await?;
        let off = vms.iter().find(|vm| vm.state() != State::Running);
        ensure!(vms.len() == 5 && off.is_none(), "{:?}", off.map(describe_vm));
        let starts = sampler.first_starts();
        let chain = ["db", "app", "web"].map(|name| {
            let vm = vms.iter().find(|vm| vm.name == name);
            vm.and_then(|vm| starts.get(&vm.id))
        });
        ensure!(chain[0].is_some() && chain.is_sorted(), "not in their order: {chain:?}");

        until_idle(&client).await?;
        let (before, qemus) = (revisions(cluster).await?, cluster.qemus(0));
        let again = apply(cluster, 0, &file, &[]).await?;
        ensure!(again.has_nothing_to_do(), "{again:?}");
        let after = revisions(cluster).await?;
        ensure!(after == before, "{before:?} became {after:?}");

        let memory = first.replace("cache: {}", "cache: {memory_mb: 300}");
        let planned = changed(cluster, &file, &memory, &[]).await?;
        ensure!(planned == [change("cache", "update", &["memory_mb"])], "{planned:?}");
        let limit = memory.replace("bandwidth_mb: 50", "bandwidth_mb: 60");
        let planned = changed(cluster, &file, &limit, &[]).await?;
        ensure!(planned == [change("db", "update", &[])], "{planned:?}");
        ensure!(cluster.qemus(0) == qemus, "a VM was started anew");

        let without_web = limit.replace("  web: {depends_on: [{vm: app, until: running}]}\n", "");
        let planned = changed(cluster, &file, &without_web, &["--prune"]).await?;
        ensure!(planned == [change("web", "delete", &[])], "{planned:?}");
        let names: BTreeSet<String> = client.list_vms().await?.into_iter().map(|vm| vm.name).collect();
        ensure!(names.iter().eq(["app", "by-hand", "cache", "db"]), "{names:?}");

        let exported = run_cli(cluster, 0, &["export"], SOON).await?.expect_status(0)?.stdout;
        std::fs::write(&file, &exported)?;
        let differs = diff(cluster, 0, &file, &[]).await?;
        ensure!(differs.is_empty(), "{differs:?}: {exported}");
        ensure!(exported.contains("by-hand"), "{exported}");
        Ok(())
    });
}

#[test]
fn the_examples_of_the_documentation_can_be_applied_to_an_empty_cluster() {
    on_hosts(1, |cluster, _| async move {
        let image = small_images(cluster.lab().directory(), &["debian-12"])?.join("debian-12.qcow2");
        let image = image.display().to_string();
        let import = ["image", "import", &image, "--replace", "--name", "debian-12"];
        run_cli(&cluster, 0, &import, SOON).await?.expect_status(0)?;

        let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/examples");
        let files = std::fs::read_dir(&examples).context("there are no examples")?;
        let mut seen = 0;
        for file in files {
            let file = file?.file_name().to_string_lossy().into_owned();
            // Compose files are for Docker in a guest.
            if !file.ends_with(".yaml") || file.starts_with("compose") {
                continue;
            }
            let path = examples.join(&file).display().to_string();
            let changes = diff(&cluster, 0, &path, &[]).await.with_context(|| file.clone())?;
            let is_new = |change: &PlannedChange| matches!(change.action.as_str(), "create" | "run");
            ensure!(!changes.is_empty() && changes.iter().all(is_new), "{file}: {changes:?}");
            seen += 1;
        }
        ensure!(seen > 0, "there are no examples in {}", examples.display());
        Ok(())
    });
}
