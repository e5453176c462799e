//! `bench move`: how long an idle guest does not answer in a migration, next to `virsh migrate --live`.
//!
//! Both guests run on the same hosts, with the same kernel, on the same bridges, and migrate in turn.

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::DirectBoot;
use plasmavmc_proto::api::operation::State;
use serde::Serialize;

use super::guest::measure_downtime;
use super::torture::MedianAndWorst;
use super::{HOSTS, SETTLE_TIMEOUT, form_cluster, start_migration};
use crate::lab::cluster::{NamespaceCluster, micro_request, private_nic, until};
use crate::lab::libvirt;

const MEMORY_MB: u64 = 512;
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
const OUR_GUEST_IP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 200);
const LIBVIRT_GUEST_IP: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 201);
/// Puts the card of a host into a bridge.
const BRIDGE_SCRIPT: &str = "address=$(ip -brief -4 address show eth0 | awk '{print $3}')
    ip link add br0 address $(ip -brief link show eth0 | awk '{print $3}') type bridge
    ip address flush eth0; ip link set eth0 master br0; ip address add $address dev br0; ip link set br0 up";

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Migrations of each guest
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u16).range(1..))]
    pub rounds: u16,
}

/// The result, as one JSON object.
#[derive(Debug, Serialize)]
pub struct Report {
    pub rounds: u16,
    pub pause_p50_ms: u128,
    pub pause_max_ms: u128,
    pub libvirt_pause_p50_ms: u128,
    pub libvirt_pause_max_ms: u128,
}

pub fn run(options: &Options) -> Result<Report> {
    let cluster = NamespaceCluster::build_for_migrations(HOSTS)?;
    cluster.run(async || {
        for host in 0..HOSTS {
            run_on_host(&cluster, host, "sh", &["-ec", BRIDGE_SCRIPT]).await?;
        }
        form_cluster(&cluster).await?;
        let client = cluster.client(0)?;
        let mut request = micro_request("ours", &format!("micro.ip={OUR_GUEST_IP}/24"))?;
        (request.memory_mb, request.nics) = (MEMORY_MB, vec![private_nic("lan", "")]);
        let vm = client.create_running(request).await?;
        let first = cluster.host_index(&vm.host)?;
        start_libvirt_guest(&cluster, first).await?;
        for address in [OUR_GUEST_IP, LIBVIRT_GUEST_IP] {
            measure_downtime(address, PROBE_INTERVAL * 20, async { Ok(()) }).await?;
        }
        let (mut ours, mut theirs) = (Vec::new(), Vec::new());
        for from in (first..).take(options.rounds.into()).map(|round| round % HOSTS) {
            let to = (from + 1) % HOSTS;
            let migrates = async {
                let operation = start_migration(&client, &vm.id, cluster.host_name(to), 0).await?;
                client.until_operation_ends(&operation.id, SETTLE_TIMEOUT).await
            };
            let (ended, pause) = measure_downtime(OUR_GUEST_IP, PROBE_INTERVAL, migrates).await?;
            ensure!(ended.state() == State::Done, "{ended:?}");
            let (daemon, memory) = (
                libvirt_uri(&cluster, to),
                format!("tcp://{}", cluster.lab()[to].address()),
            );
            let words = ["migrate", "--live", "theirs", &daemon, &memory];
            let ((), their_pause) =
                measure_downtime(LIBVIRT_GUEST_IP, PROBE_INTERVAL, virsh(&cluster, from, &words)).await?;
            eprintln!("ours {pause:.0?}, libvirt {their_pause:.0?}");
            ours.push(pause.as_millis());
            theirs.push(their_pause.as_millis());
        }
        let (ours, theirs) = MedianAndWorst::from_samples(ours)
            .zip(MedianAndWorst::from_samples(theirs))
            .context("no rounds")?;
        Ok(Report {
            rounds: options.rounds,
            pause_p50_ms: ours.median,
            pause_max_ms: ours.worst,
            libvirt_pause_p50_ms: theirs.median,
            libvirt_pause_max_ms: theirs.worst,
        })
    })
}

/// Starts libvirt on all hosts, and its guest on one. They end with the hosts.
async fn start_libvirt_guest(cluster: &NamespaceCluster, first: usize) -> Result<()> {
    for host in 0..HOSTS {
        let directory = cluster.lab().directory().join(format!("libvirt-{host}"));
        std::fs::create_dir(&directory)?;
        // libvirt does not migrate between hosts with the same name or id. It looks up its name while the guest pauses.
        let (name, address) = (cluster.host_name(host), cluster.lab()[host].address());
        let named = format!("hostname {name}; echo {address} {name} >$1/hosts; mount --bind $1/hosts /etc/hosts");
        let script = format!("{named}\n{}", libvirt::DAEMON_SCRIPT);
        let id = format!("host_uuid = \"00000000-0000-4000-8000-00000000000{host}\"");
        let settings = format!("listen_tcp = 1\nauth_tcp = \"none\"\n{id}");
        let directory = directory.to_string_lossy();
        let words = [
            "--mount", "--uts", "sh", "-c", &script, "sh", &directory, &settings, "--listen",
        ];
        cluster.spawn_program(host, Path::new("unshare"), &words)?;
        until("libvirt", SETTLE_TIMEOUT, async || {
            virsh(cluster, host, &["version"]).await
        })
        .await?;
    }
    let boot = micro_request("theirs", &format!("micro.ip={LIBVIRT_GUEST_IP}/24"))?.direct_boot;
    let domain = cluster.lab().directory().join("domain.xml");
    std::fs::write(&domain, domain_xml(&boot.context("the guest has no kernel")?))?;
    virsh(cluster, first, &["create", &domain.to_string_lossy()]).await
}

fn domain_xml(
    DirectBoot {
        kernel,
        initrd,
        cmdline,
    }: &DirectBoot,
) -> String {
    format!(
        "<domain type='qemu'><name>theirs</name><memory unit='MiB'>{MEMORY_MB}</memory><vcpu>1</vcpu>\
         <os><type arch='x86_64' machine='q35'>hvm</type><kernel>{kernel}</kernel><initrd>{initrd}</initrd>\
         <cmdline>{cmdline}</cmdline></os><features><acpi/></features><cpu mode='maximum'/><devices>\
         <interface type='bridge'><source bridge='br0'/><model type='virtio'/></interface>\
         <controller type='usb' model='none'/><serial type='null'/><memballoon model='virtio'/>\
         <rng model='virtio'><backend model='random'>/dev/urandom</backend></rng></devices></domain>"
    )
}

fn libvirt_uri(cluster: &NamespaceCluster, host: usize) -> String {
    format!("qemu+tcp://{}/system", cluster.lab()[host].address())
}

async fn virsh(cluster: &NamespaceCluster, host: usize, words: &[&str]) -> Result<()> {
    let uri = libvirt_uri(cluster, host);
    run_on_host(
        cluster,
        host,
        "virsh",
        &[&["--quiet", "--connect", &uri], words].concat(),
    )
    .await
}

async fn run_on_host(cluster: &NamespaceCluster, host: usize, program: &str, words: &[&str]) -> Result<()> {
    let (is_done, said) = cluster
        .run_program(host, Path::new(program), words, SETTLE_TIMEOUT)
        .await?;
    ensure!(is_done, "{program} {words:?}: {said}");
    Ok(())
}
