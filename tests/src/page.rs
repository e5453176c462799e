//! A cluster for the scripts in `clients/web/tests`, which drive a browser. They call the command line themselves, and ask this
//! program for what needs the lab: one line for each request and each answer, on a socket.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use plasmavmc_proto::api::{CreateVmRequest, UpdateVmRequest, VmSpec};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixListener;
use tokio::process::Command;
use tokio::time::{interval, timeout};

use crate::lab::cluster::{
    NamespaceCluster, PUBLISHER_ADDRESS, Publisher, bare_vm_request, catalogue_entry, micro_request, small_images,
};
use crate::lab::hosts::HostDiskKind;
use crate::lab::machine::{debian_disk, guest_dir};

const NODE_ENV: &str = "PLASMAVMC_NODE";
/// The page shows how full a pool is, so pools must not depend on the disk of this machine.
const EMPTY_DISK: HostDiskKind = HostDiskKind::Limited { mib: 480 << 10 };
/// One more waits outside of the cluster.
const MEMBERS: usize = 3;
const IMAGES: [&str; 2] = ["debian-12", "alpine"];
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(3600);
/// A script that consists of tasks writes its [`Report`] there.
const REPORT_FILE: &str = "report.json";

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Scripts below clients/web; each gets a new cluster
    #[arg(default_values = ["tests/tasks.test.mjs", "tests/outage.test.mjs", "tests/bad-days.test.mjs", "tests/certificate.test.mjs"])]
    pub scripts: Vec<String>,
}

/// The names of the tasks, by their outcome.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Report {
    pub passed: Vec<String>,
    pub failed: Vec<String>,
}

pub fn run(options: &Options) -> Result<Report> {
    let mut all = Report::default();
    for script in &options.scripts {
        let cluster = build_cluster()?;
        let outcome = run_on_cluster(&cluster, script);
        let report = read_report(&cluster);
        if let Err(error) = outcome
            && report.failed.is_empty()
        {
            all.failed.push(format!("{script}: {error:#}"));
        }
        all.passed.extend(report.passed);
        all.failed.extend(report.failed);
    }
    Ok(all)
}

/// Runs a script until it ends. It prints to this program's output.
pub fn run_browser_script(script: &str) -> Result<()> {
    let cluster = build_cluster()?;
    let outcome = run_on_cluster(&cluster, script);
    // The first failed task would otherwise be far up in a long output.
    match read_report(&cluster).failed.first() {
        Some(failure) => bail!("{failure}"),
        None => outcome,
    }
}

fn read_report(cluster: &NamespaceCluster) -> Report {
    let written = std::fs::read(cluster.lab().directory().join(REPORT_FILE)).unwrap_or_default();
    serde_json::from_slice(&written).unwrap_or_default()
}

fn build_cluster() -> Result<NamespaceCluster> {
    let offers = IMAGES
        .map(|name| catalogue_entry(name, &format!("{name}.qcow2")))
        .concat();
    let cluster = NamespaceCluster::build_with_disks(MEMBERS + 1, EMPTY_DISK)?.with_images(&offers)?;
    // So that a host knows itself again after a power cut.
    cluster
        .lab()
        .hosts()
        .iter()
        .try_for_each(|host| host.assign_identity())?;
    Ok(cluster
        .with_power_command()?
        .with_env(
            "PLASMAVMC_MANUAL",
            &guest_dir("micro")?.join("../../manual").display().to_string(),
        )
        .with_file_in_env("SSL_CERT_FILE", "trusted.pem")
        .with_file_in_env("PLASMAVMC_ACME_DNS_HOOK", "dns-hook"))
}

fn run_on_cluster(cluster: &NamespaceCluster, script: &str) -> Result<()> {
    cluster.run(async || {
        let _publisher =
            Publisher::start(&small_images(cluster.lab().directory(), &IMAGES)?, PUBLISHER_ADDRESS).await?;
        cluster.form_first(MEMBERS).await?;
        run_script(cluster, script).await
    })
}

/// The same on hosts that look like those of a home: they have names, and large disks that are empty.
pub fn run_on_named_hosts(script: &str) -> Result<()> {
    let cluster = NamespaceCluster::build_named(&["attic", "cellar", "office"], EMPTY_DISK)?;
    cluster.run(async || {
        cluster.form().await?;
        run_script(&cluster, script).await
    })
}

async fn run_script(cluster: &NamespaceCluster, script: &str) -> Result<()> {
    let socket = cluster.lab().directory().join("requests");
    let requests = UnixListener::bind(&socket)?;
    let boot = micro_request("any", "")?
        .direct_boot
        .context("the micro guest has no kernel")?;
    let lab = json!({
        "servers": (0..MEMBERS).map(|host| cluster.api_address(host)).collect::<Vec<_>>(),
        "cli": cluster.programs().cli, "authority": cluster.ca_dir(0),
        "socket": socket, "directory": cluster.lab().directory(), "publisher": PUBLISHER_ADDRESS,
        "debian": debian_disk().ok(),
        "python": guest_dir("micro")?.join("../../tools/clients/python/bin/python"),
        "micro": ["--kernel", boot.kernel, "--initrd", boot.initrd, "--cmdline", boot.cmdline],
    });
    let mut node = Command::new(std::env::var_os(NODE_ENV).unwrap_or_else(|| "node".into()));
    node.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../clients/web"));
    // The browser's profile goes away with the lab.
    node.arg(script)
        .env("LAB", lab.to_string())
        .env("TMPDIR", cluster.lab().directory());
    let mut node = node
        .kill_on_drop(true)
        .spawn()
        .context("Node.js is missing: run `cargo xtask setup`")?;
    tokio::select! {
        ended = timeout(SCRIPT_TIMEOUT, node.wait()) => ensure!(ended??.success(), "{script} has failed"),
        answered = serve_script_requests(cluster, requests) => answered?,
    }
    Ok(())
}

async fn serve_script_requests(cluster: &NamespaceCluster, requests: UnixListener) -> Result<()> {
    loop {
        let mut script = BufReader::new(requests.accept().await?.0);
        let mut line = String::new();
        script.read_line(&mut line).await?;
        let answer = handle_script_request(cluster, &line.split_whitespace().collect::<Vec<_>>()).await?;
        script.write_all(format!("{answer}\n").as_bytes()).await?;
    }
}

async fn handle_script_request(cluster: &NamespaceCluster, words: &[&str]) -> Result<Value> {
    let number = words.get(1).context("a request has no number")?.parse::<usize>()?;
    match words {
        ["power-cut", _] => cluster.lab()[number].power_cut()?,
        ["power-on", _] => cluster.boot_host(number)?,
        ["obey", _, verb] => cluster.obey_power_command(number, verb).await?,
        ["join", _, invitation] => cluster.start_server(number, &["--join", invitation])?,
        ["pid", _] => return Ok(json!(cluster.server(number).map(|server| server.pid()))),
        ["usb-stick", _] => crate::devices::usb::show_stick(cluster, number).await?,
        ["create-vms", _] => {
            let client = cluster.client(1)?;
            for vm in 0..number {
                client
                    .create_vm(CreateVmRequest {
                        powered_off: true,
                        ..bare_vm_request(&format!("vm-{vm}"))
                    })
                    .await?;
            }
        }
        ["change-vms", _, per_second] => change_vms(cluster, number, per_second.parse()?).await?,
        _ => bail!("nobody knows the request {words:?}"),
    }
    Ok(Value::Null)
}

/// Changes the memory of so many VMs, one after the other.
async fn change_vms(cluster: &NamespaceCluster, vms: usize, per_second: u32) -> Result<()> {
    let client = cluster.client(1)?;
    let mut turns = interval(Duration::from_secs(1) / per_second);
    for vm in 0..vms {
        turns.tick().await;
        let request = UpdateVmRequest {
            id: format!("vm-{vm}"),
            spec: Some(VmSpec {
                memory_mb: 100 + u64::from(rand::random::<u8>()),
                ..VmSpec::default()
            }),
            update_mask: Some(prost_types::FieldMask {
                paths: vec!["memory_mb".to_owned()],
            }),
            ..UpdateVmRequest::default()
        };
        client.vms().update_vm(request).await?;
    }
    Ok(())
}
