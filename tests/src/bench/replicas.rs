//! `bench disk`: what a replica costs the writes of a VM.
//!
//! The *floor* is the same disk without a replica. The *peer* is an RBD image with two copies. An emulated guest would be
//! slower than any of them, so `qemu-img bench` writes in its place, to the node that a guest's device would use. All files
//! are on one file system, and no network adds its round trip. The replica's traffic is encrypted, and Ceph's is not.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use plasmavmc_kvm::argv::{ImageMedium, ResolvedImage, VmResources, disk_node, top_node};
use plasmavmc_kvm::images::{QemuImg, VerifiedDisk};
use plasmavmc_kvm::layers::seal_offline;
use plasmavmc_kvm::qmp::connect_oob;
use plasmavmc_kvm::replicas::{ReplicaEndpoint, ReplicaKey, ReplicaName, Replication};
use plasmavmc_kvm::storage_daemon;
use plasmavmc_kvm::storage_daemon::{ReplicaExportParams, ReplicaListener};
use plasmavmc_types::{Disk, DiskLocation, FileKind, VmName, VmSpec, VmSpecFields};
use serde_json::{Value, json};
use tokio::process::{Child, Command};

use crate::lab::ceph::CephLab;
use crate::lab::cluster::until;
use crate::lab::hosts::Lab;
use crate::lab::stats::{median, process_cpu_time, rounded};

const SIZE_MB: u64 = 512;
const QMP_TIMEOUT: Duration = Duration::from_secs(30);

/// Name, number of writes, and the arguments of `qemu-img bench`. It has no random offsets, so it takes long steps.
type Workload = (&'static str, u32, &'static str);
const LOG: Workload = ("log", 1000, "-s 4k -o 300M -d 1 --flush-interval 1");
const SCATTERED: Workload = ("scattered", 8000, "-s 4k -S 7100k -d 16");
const SEQUENTIAL: Workload = ("sequential", 256, "-s 1M -d 4");
const FILL: Workload = ("fill", SIZE_MB as u32, "-s 1M -d 4");

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// How often each load runs on each side; the medians count
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..30))]
    pub rounds: u8,
}

/// For one write, in microseconds: the time, and the processor time of QEMU and of all that works for it.
type WriteCost = [f64; 2];

/// One copy of the disk, in a directory of its own.
struct DiskCopy {
    disk: Disk,
    volume: PathBuf,
    placed: VmResources,
}

impl DiskCopy {
    /// Creates it, full of data.
    async fn create(directory: PathBuf) -> Result<Self> {
        std::fs::create_dir(&directory)?;
        let location = DiskLocation::Volume {
            pool: "default".parse()?,
            volume: "disk".parse()?,
        };
        let (disk, volume) = (
            Disk::new("root".parse()?, location.clone(), SIZE_MB),
            directory.join("disk"),
        );
        let image = ResolvedImage {
            ceph: None,
            location,
            path: volume.clone(),
            medium: ImageMedium::File,
            layers: Vec::new(),
        };
        let placed = VmResources {
            images: vec![image],
            ..VmResources::default()
        };
        storage_daemon::create(&QemuImg::find(None).await?, &disk, &placed).await?;
        run_program(
            &directory,
            &format!("qemu-img bench -w --pattern=7 -t none -c {} {} disk", FILL.1, FILL.2),
        )
        .await?;
        Ok(Self { disk, volume, placed })
    }

    fn directory(&self) -> &Path {
        self.volume.parent().unwrap_or(&self.volume)
    }

    /// `has_subclusters` is what the product does.
    async fn seal(&self, number: u32, has_subclusters: bool) -> Result<()> {
        let tag = format!("{number:032}");
        seal_offline(&QemuImg::find(None).await?, &self.disk.name, &self.volume, &tag).await?;
        if !has_subclusters {
            let below = FileKind::Layer.path(Path::new("disk"), &tag);
            let create = format!("qemu-img create -f qcow2 -F qcow2 -b {} disk", below.display());
            run_program(self.directory(), &create).await?;
        }
        Ok(())
    }

    async fn start_qemu(&self, replica: Option<&Self>) -> Result<BenchQemu> {
        let disk = self.disk.clone();
        let nodes = VerifiedDisk::verify(&disk, &self.placed).await?.block_nodes()?;
        BenchQemu::start(self.directory(), &disk, nodes, replica).await
    }

    /// Makes this the replica of an identical disk. Returns the process that writes it.
    async fn attach_to(&self, replication: &Replication) -> Result<u32> {
        let (name, key) = (ReplicaName::new("b", 1, 1), ReplicaKey::generate());
        key.write(self.directory())?;
        let address = storage_daemon::export_replica(ReplicaExportParams {
            disk: &self.disk,
            placed: &self.placed,
            name: &name,
            listener: &ReplicaListener {
                address: [127, 0, 0, 1].into(),
                ports: plasmavmc_types::REPLICA_PORTS,
                admitted: Vec::new(),
            },
            keys: self.directory(),
        })
        .await?;
        let disks = [(self.disk.name.clone(), address)].into();
        let replica = ReplicaEndpoint { name, disks, key };
        replication.attach_replica(&replica).await?;
        replication.add_replica(&replica.name, &[], async |_| Ok(())).await?;
        let mut exports = storage_daemon::list_exports()?.into_iter();
        let opened = exports.find(|opened| opened.path == self.volume);
        Ok(opened.context("no program has the replica")?.pid.try_into()?)
    }
}

async fn run_program(directory: &Path, line: &str) -> Result<()> {
    let (program, arguments) = line.split_once(' ').context("no arguments")?;
    let mut command = Command::new(program);
    let output = command
        .args(arguments.split(' '))
        .current_dir(directory)
        .output()
        .await?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}

/// A QEMU without a machine, and the processes that work for it.
struct BenchQemu {
    directory: PathBuf,
    qemu: Child,
    pids: Vec<u32>,
}

impl BenchQemu {
    async fn start(directory: &Path, disk: &Disk, nodes: Vec<Value>, replica: Option<&DiskCopy>) -> Result<Self> {
        let top = json!({ "driver": "raw", "node-name": top_node(&disk.name), "file": disk_node(&disk.name) });
        let mut command = Command::new("qemu-system-x86_64");
        command.args("-nodefaults -display none -machine none -S -mon chardev=copies,mode=control".split(' '));
        command.args(["-chardev", "socket,id=copies,path=copies.sock,server=on,wait=off"]);
        for node in nodes.into_iter().chain([top]) {
            command.args(["-blockdev", &node.to_string()]);
        }
        let qemu = command
            .current_dir(directory)
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;
        let mut fields = VmSpecFields::new(VmName::new("bench")?, 1, 64);
        fields.disks = vec![disk.clone()];
        let spec = VmSpec::new(fields)?;
        let replication = until("QEMU", QMP_TIMEOUT, async || {
            Replication::connect(directory, &spec).await
        })
        .await?;
        let mut pids = vec![qemu.id().context("QEMU has ended")?];
        if let Some(replica) = replica {
            pids.push(replica.attach_to(&replication).await?);
        }
        replication.close().await;
        let qmp = connect_oob(&directory.join("copies.sock"), QMP_TIMEOUT).await?.qmp;
        let address = json!({ "addr": { "type": "unix", "data": { "path": "load.sock" } } });
        qmp.execute_raw("nbd-server-start", address, QMP_TIMEOUT).await?;
        let export =
            json!({ "type": "nbd", "id": "a", "name": "a", "node-name": top_node(&disk.name), "writable": true });
        qmp.execute_raw("block-export-add", export, QMP_TIMEOUT).await?;
        let directory = directory.to_owned();
        Ok(Self { directory, qemu, pids })
    }

    async fn start_on_ceph(directory: &Path, disk: &Disk, ceph: &CephLab) -> Result<Self> {
        ceph.run(&format!("rbd create vms/bench --size {SIZE_MB}M"))?;
        let cache = json!({ "direct": true });
        let image =
            json!({ "driver": "rbd", "pool": "vms", "image": "bench", "conf": ceph.config_file(), "cache": cache });
        let node = json!({ "driver": "raw", "node-name": disk_node(&disk.name), "file": image, "cache": cache });
        let mut qemu = Self::start(directory, disk, vec![node], None).await?;
        qemu.measure(FILL).await?;
        qemu.pids.extend(ceph.processes());
        Ok(qemu)
    }

    fn cpu_time(&self) -> Result<Duration> {
        self.pids.iter().map(|pid| process_cpu_time(&pid.to_string())).sum()
    }

    /// `qemu-img` flushes at its end.
    async fn measure(&self, (_, writes, arguments): Workload) -> Result<WriteCost> {
        let (begun, cpu_time) = (Instant::now(), self.cpu_time()?);
        let bench = "qemu-img bench -w --pattern=7 -f raw -t writeback";
        let line = format!("{bench} -c {writes} {arguments} nbd+unix:///a?socket=load.sock");
        run_program(&self.directory, &line).await?;
        Ok([begun.elapsed(), self.cpu_time()? - cpu_time].map(|time| time.as_secs_f64() * 1e6 / f64::from(writes)))
    }
}

/// The costs of each round, by workload and side.
type Costs = BTreeMap<(&'static str, &'static str), Vec<WriteCost>>;

async fn measure_rounds(directory: &Path, ceph: &CephLab, replica: &DiskCopy, rounds: u8) -> Result<Costs> {
    let solo = DiskCopy::create(directory.join("solo")).await?;
    let primary = DiskCopy::create(directory.join("primary")).await?;
    let floor = solo.start_qemu(None).await?;
    let peer = BenchQemu::start_on_ceph(directory, &solo.disk, ceph).await?;
    let mut costs = Costs::new();
    for seal in 0..2 * u32::from(rounds) {
        let has_subclusters = seal % 2 == 1;
        for copy in [&primary, replica] {
            copy.seal(seal, has_subclusters).await?;
        }
        let mut replicated = primary.start_qemu(Some(replica)).await?;
        let sides: &[_] = match has_subclusters {
            true => &[
                ("sealed", &replicated),
                ("floor", &floor),
                ("replica", &replicated),
                ("peer", &peer),
            ],
            false => &[("sealed_plain", &replicated)],
        };
        for workload in [LOG, SCATTERED, SEQUENTIAL] {
            for (side, qemu) in sides {
                let cost = qemu.measure(workload).await?;
                eprintln!("{} on {side}: {cost:.0?} µs", workload.0);
                costs.entry((workload.0, side)).or_default().push(cost);
            }
        }
        replicated.qemu.kill().await?;
        storage_daemon::close_replica(&replica.volume).await?;
    }
    Ok(costs)
}

fn summarize(costs: &Costs, workload: &'static str) -> Value {
    let of = |side, index: usize| costs[&(workload, side)].iter().map(move |cost| cost[index]);
    let middle = |values: Vec<f64>| rounded(median(&values).unwrap_or(f64::NAN));
    // The sides of one round ran one after the other, so their ratio has the least noise.
    let ratio = |one, other, index| middle(of(one, index).zip(of(other, index)).map(|(a, b)| a / b).collect());
    json!({
        "time_us": middle(of("replica", 0).collect()),
        "cpu_us": middle(of("replica", 1).collect()),
        "time_to_floor": ratio("replica", "floor", 0),
        "cpu_to_floor": ratio("replica", "floor", 1),
        "time_to_peer": ratio("replica", "peer", 0),
        "cpu_to_peer": ratio("replica", "peer", 1),
        "sealed_to_before": ratio("sealed", "replica", 0),
        "sealed_to_plain": ratio("sealed", "sealed_plain", 0),
    })
}

pub fn run(options: &Options) -> Result<BTreeMap<&'static str, Value>> {
    let lab = Arc::new(Lab::with_hosts(1)?);
    let ceph = CephLab::start(&lab, true)?;
    let costs = lab.run_with(async || {
        let replica = DiskCopy::create(lab.directory().join("replica")).await?;
        let measured = tokio::select! {
            measured = measure_rounds(lab.directory(), &ceph, &replica, options.rounds) => measured,
            _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("interrupted")),
        };
        storage_daemon::close_replica(&replica.volume).await?;
        measured
    })?;
    Ok([LOG, SCATTERED, SEQUENTIAL]
        .map(|(name, ..)| (name, summarize(&costs, name)))
        .into())
}
