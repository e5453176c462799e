//! `bench move`: how long an idle guest does not answer in a migration, next to `virsh migrate --live`.
//!
//! All guests have the same kernel, memory, screen and disk, and migrate in turn. libvirt's disk is shared.

use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::DirectBoot;
use plasmavmc_proto::api::operation::State;
use plasmavmc_proto::api::{Display, HaPolicy};
use serde::Serialize;

use super::guest::measure_downtime;
use super::{HOSTS, SETTLE_TIMEOUT, form_cluster, start_migration};
use crate::lab::cluster::pool_disk;
use crate::lab::cluster::{NamespaceCluster, micro_request, private_nic, until};
use crate::lab::libvirt;
use crate::replicas::until_protected;

const MEMORY_MB: u64 = 512;
const PROBE_INTERVAL: Duration = Duration::from_millis(5);
const OUR_GUESTS: [(&str, Ipv4Addr); 2] = [
    ("shared", Ipv4Addr::new(10, 77, 0, 200)),
    ("default", Ipv4Addr::new(10, 77, 0, 202)),
];
/// Our guests have 8 KiB more memory, without which an emulated guest is corrupted by a migration. That makes the pause
/// longer, and libvirt would round it away.
const EMULATOR: &str = "#!/bin/bash\nset -- \"${@/#512/524296k}\"; set -- \"${@/524288k/524296k}\"\nexec qemu-system-x86_64 \"${@/536870912/536879104}\"";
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
    pub replicated_pause_p50_ms: u128,
    pub shared_ratio: f64,
    pub replicated_ratio: f64,
    pub libvirt_pause_p50_ms: u128,
    pub libvirt_pause_max_ms: u128,
}

struct MedianAndWorst {
    median: u128,
    worst: u128,
}

impl MedianAndWorst {
    fn from_samples(mut values: Vec<u128>) -> Option<Self> {
        values.sort_unstable();
        let (median, worst) = (*values.get(values.len() / 2)?, *values.last()?);
        Some(Self { median, worst })
    }
}

pub fn run(options: &Options) -> Result<Report> {
    let cluster = NamespaceCluster::build_for_migrations(HOSTS)?;
    cluster.run(async || {
        for host in 0..HOSTS {
            run_on_host(&cluster, host, "sh", &["-ec", BRIDGE_SCRIPT]).await?;
        }
        form_cluster(&cluster).await?;
        let client = cluster.client(0)?;
        for (pool, address) in OUR_GUESTS {
            let mut request = micro_request(pool, &format!("micro.ip={address}/24"))?;
            request.memory_mb = MEMORY_MB;
            request.nics = vec![private_nic("lan", "")];
            request.disks = vec![pool_disk(pool, "data")];
            request.disks[0].size_mb = 16;
            request.set_display(Display::Vnc);
            request.set_ha(HaPolicy::Auto);
            request.replicas = if pool == "shared" { 1 } else { 2 };
            client.create_running(request).await?;
            measure_downtime(address, PROBE_INTERVAL * 20, async { Ok(()) }).await?;
        }
        start_libvirt_guest(&cluster, 0).await?;
        measure_downtime(LIBVIRT_GUEST_IP, PROBE_INTERVAL * 20, async { Ok(()) }).await?;
        let mut rounds = Vec::new();
        for round in 0..usize::from(options.rounds) {
            rounds.push(migrate_all(&cluster, round % 2).await?);
        }
        let column = |guest: usize| {
            MedianAndWorst::from_samples(rounds.iter().map(|pauses| pauses[guest]).collect::<Vec<_>>())
                .context("no rounds")
        };
        let [shared, replicated, theirs] = [column(0)?, column(1)?, column(2)?];
        Ok(Report {
            rounds: options.rounds,
            pause_p50_ms: shared.median,
            pause_max_ms: shared.worst,
            replicated_pause_p50_ms: replicated.median,
            shared_ratio: shared.median as f64 / theirs.median as f64,
            replicated_ratio: replicated.median as f64 / theirs.median as f64,
            libvirt_pause_p50_ms: theirs.median,
            libvirt_pause_max_ms: theirs.worst,
        })
    })
}

/// Returns the pauses of our guests, and then that of libvirt's, which is on the host `from`.
async fn migrate_all(cluster: &NamespaceCluster, from: usize) -> Result<Vec<u128>> {
    let client = cluster.client(0)?;
    let mut pauses = Vec::new();
    for (vm, address) in OUR_GUESTS {
        let migrates = async {
            let operation = start_migration(&client, vm, String::new(), 0).await?;
            client.until_operation_ends(&operation.id, SETTLE_TIMEOUT).await
        };
        let (ended, pause) = measure_downtime(address, PROBE_INTERVAL, migrates).await?;
        ensure!(ended.state() == State::Done, "{ended:?}");
        pauses.push(pause.as_millis());
        until_protected(&client, "default").await?;
    }
    let daemon = libvirt_uri(cluster, 1 - from);
    let memory = format!("tcp://{}", cluster.lab()[1 - from].address());
    // libvirt cannot know that the hosts share the directory of the disk.
    let words = ["migrate", "--live", "--unsafe", "theirs", &daemon, &memory];
    pauses.push(
        measure_downtime(LIBVIRT_GUEST_IP, PROBE_INTERVAL, virsh(cluster, from, &words))
            .await?
            .1
            .as_millis(),
    );
    eprintln!("shared, replicated, libvirt: {pauses:?} ms");
    Ok(pauses)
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
    let lab = cluster.lab().directory().display().to_string();
    let prepare = "cd $0; echo \"$1\" >emulator; chmod +x emulator; qemu-img create -f qcow2 theirs 16M";
    run_on_host(cluster, first, "bash", &["-ec", prepare, &lab, EMULATOR]).await?;
    std::fs::write(&domain, domain_xml(&lab, &boot.context("the guest has no kernel")?))?;
    virsh(cluster, first, &["create", &domain.to_string_lossy()]).await?;
    run_on_host(cluster, first, "pgrep", &["-f", "guest=theirs.*524296k"]).await
}

fn domain_xml(
    lab: &str,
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
         <emulator>{lab}/emulator</emulator><video><model type='vga'/></video>\
         <disk type='file'><driver type='qcow2' cache='none'/><source file='{lab}/theirs'/><target dev='vda'/></disk>\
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
