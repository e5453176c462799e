//! A serial USB stick in the witness follows its VM. The stick and its bus are played; QEMU and the guest's drivers are
//! real.

use anyhow::{Context, Result, ensure};
use plasmavmc_identity::Authority;
use plasmavmc_proto::api::Vm;
use plasmavmc_proto::node::UsbData;
use plasmavmc_proto::node::node_client::NodeClient;

use super::Report;
use crate::failover::until_failed_over;
use crate::hosts::read_document;
use crate::lab::cluster::NamespaceCluster;
use crate::lab::cluster::access::{channel, tls_with_client_cert};
use crate::lab::machine::guest_dir;
use crate::replicas::PROTECTED_TIMEOUT;
use crate::snapshots::run_script;

const WITNESS: usize = 2;
/// Each begins with the VM `home` running and talking to the stick, except for the first.
pub const CASES: [&str; 10] = [
    "attach",
    "migrate",
    "power_cut",
    "link",
    "replug",
    "twin",
    "vm_server_restart",
    "witness_restart",
    "wait_for_device",
    "clone_and_detach",
];

/// Stops at the first failure.
pub fn run(cases: &[&str], report: &mut Report) -> Result<()> {
    let cluster = NamespaceCluster::build_rebootable(3)?;
    std::fs::write(
        cluster.lab().directory().join("stick.pl"),
        read_document("tests/src/devices/stick.pl")?,
    )?;
    cluster.run(async || {
        script(&cluster, "play_usb_bus").await?;
        cluster.form_with_join_args(&["--witness"]).await?;
        for case in cases {
            report.cases += 1;
            let output = run_case(&cluster, case).await.context(case.to_string())?;
            let back_ms = output
                .lines()
                .find_map(|it| it.strip_prefix("back after ")?.strip_suffix(" ms"));
            let back_s = back_ms.context("the guest did not talk")?.parse::<f64>()? / 1000.0;
            eprintln!("==> {case}: the guest talks after {back_s} s");
            report.usb_back_s = report.usb_back_s.max(back_s);
        }
        Ok(())
    })
}

/// Makes a host list the stick 1209:0001, which cannot be opened.
pub async fn show_stick(cluster: &NamespaceCluster, host: usize) -> Result<()> {
    let steps = "mount -t tmpfs -o mode=755 bus /sys/bus; mkdir -p /sys/bus/usb/devices; list_stick 1-1 2 A1
        soon says Stick plasmavmc device list";
    run_script(cluster, host, &(read_document("tests/src/devices/usb.sh")? + steps))
        .await
        .map(drop)
}

async fn script(cluster: &NamespaceCluster, steps: &str) -> Result<String> {
    let guest = guest_dir("micro")?;
    let text = format!(
        "set -E; GUEST={guest:?}\n{}{steps}",
        read_document("tests/src/devices/usb.sh")?
    );
    run_script(cluster, WITNESS, &text).await
}

async fn run_case(cluster: &NamespaceCluster, case: &str) -> Result<String> {
    let client = cluster.client(WITNESS)?;
    let leased = async || {
        client
            .until_vm("home", "a lease", PROTECTED_TIMEOUT, |vm| vm.leased)
            .await
    };
    match case {
        "power_cut" => {
            let vm = leased().await?;
            let lost = cluster.host_index(&vm.host)?;
            cluster.lab()[lost].power_cut()?;
            let moved = until_failed_over(cluster, WITNESS, &vm, PROTECTED_TIMEOUT).await?;
            let output = script(cluster, "talks failover").await?;
            cluster.boot_host(lost)?;
            cluster.until_formed(WITNESS, 3).await?;
            refuses_strangers(cluster, &vm, &moved).await?;
            return Ok(output);
        }
        "link" => {
            let host = cluster.host_index(&leased().await?.host)?;
            cluster.lab().cut_one_way(host, WITNESS)?;
            let says = |vm: &Vm| {
                vm.conditions
                    .iter()
                    .any(|it| it.text.contains("h3, which cannot be reached"))
            };
            let other = cluster.client(1 - host)?;
            other
                .until_vm("home", "the lost device", PROTECTED_TIMEOUT, says)
                .await?;
            cluster.lab().heal_network()?;
        }
        "vm_server_restart" | "witness_restart" => {
            let own = cluster.host_index(&leased().await?.host)?;
            let host = if case == "witness_restart" { WITNESS } else { own };
            let server = cluster.server(host).context("a server")?;
            server.kill();
            server.wait(PROTECTED_TIMEOUT);
            cluster.start_server(host, &[])?;
            cluster.until_formed(WITNESS, 3).await?;
        }
        _ => return script(cluster, case).await,
    }
    script(cluster, &format!("talks {}", case.replace('_', ""))).await
}

/// Asks for the stick with the certificates of the hosts: for the fenced incarnation, and for another VM.
async fn refuses_strangers(cluster: &NamespaceCluster, fenced: &Vm, current: &Vm) -> Result<()> {
    script(cluster, "plasmavmc vm create other --vcpus 1 --memory 32M --agent none").await?;
    let client = cluster.client(WITNESS)?;
    let (other, hosts) = (client.get_vm("other").await?, client.list_hosts().await?);
    let authority = Authority::load(&cluster.ca_dir(WITNESS))?.context("the cluster's key")?;
    let attach = async |vm: &Vm, host: &str| -> Result<bool> {
        let host = hosts
            .iter()
            .find(|it| it.name == host)
            .context("the host")?
            .id
            .parse()?;
        let tls = tls_with_client_cert(authority.fingerprint(), &authority, host)?;
        let mut node = NodeClient::new(channel(&cluster.member_address(WITNESS), Some(tls))?);
        let first = UsbData {
            device: "zigbee".to_owned(),
            vm: vm.id.clone(),
            incarnation: vm.incarnation,
            data: Vec::new(),
        };
        match node.redirect_usb(futures::stream::iter([first])).await {
            Err(status) if status.message().contains("belongs to another") => Ok(false),
            answer => Ok(answer.map(|_| true)?),
        }
    };
    let sessions = script(cluster, "sessions").await?;
    for (vm, host) in [(fenced, fenced), (fenced, current), (current, fenced), (&other, &other)] {
        ensure!(
            !attach(vm, &host.host).await?,
            "{} got the stick on {}",
            vm.name,
            host.host
        );
    }
    ensure!(script(cluster, "sessions").await? == sessions, "the stick was opened");
    ensure!(attach(current, &current.host).await?, "everybody is refused");
    script(cluster, "plasmavmc vm delete other --force --yes; talks still")
        .await
        .map(drop)
}
