//! `bench disk`: what a replica costs the writes of a VM.
//!
//! Two QEMUs have the same disk, and one of them a replica, with encryption, over loopback. An emulated guest would be
//! slower than either, so `qemu-img bench` writes in its place, to the node that a guest's device would use. All files
//! are on one disk, and no network adds its round trip.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use plasmavmc_kvm::argv::{VmResources, disk_node, top_node};
use plasmavmc_kvm::images::{QemuImg, VerifiedDisk};
use plasmavmc_kvm::qmp::connect_oob;
use plasmavmc_kvm::replicas::{ReplicaEndpoint, ReplicaKey, ReplicaName, Replication};
use plasmavmc_kvm::storage_daemon;
use plasmavmc_kvm::storage_daemon::{ReplicaExportParams, ReplicaListener};
use plasmavmc_types::{Disk, DiskFormat, VmName, VmSpec, VmSpecFields};
use serde::Serialize;
use serde_json::json;
use tokio::process::{Child, Command};

use crate::lab::cluster::until;
use crate::lab::machine::disk;

const SIZE_MB: u64 = 512;
const QMP_TIMEOUT: Duration = Duration::from_secs(30);
/// What Linux counts processor time in.
const TICKS_PER_S: f64 = 100.0;

/// Name, number of writes, and the arguments of `qemu-img bench`. It has no random offsets, so it takes long steps.
const WORKLOADS: [(&str, u32, &str); 3] = [
    ("sequential_1m", 512, "-s 1M -d 4"),
    ("scattered_4k", 20_000, "-s 4k -S 7100k -d 16"),
    ("scattered_4k_flushed", 1000, "-s 4k -S 7100k -d 1 --flush-interval 1"),
];

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// How often each load runs on each side; the medians count
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u8).range(1..))]
    pub rounds: u8,
    /// Three rounds
    #[arg(long)]
    pub quick: bool,
}

/// For one write. The processor time is that of QEMU and of the program of the replica.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct WriteCost {
    pub time_us: f64,
    pub cpu_us: f64,
}

#[derive(Debug, Serialize)]
pub struct CostComparison {
    pub solo: WriteCost,
    pub replicated: WriteCost,
    pub time_ratio: f64,
}

/// A QEMU without a machine, and the processes that work for it.
struct BenchQemu {
    directory: PathBuf,
    _qemu: Child,
    pids: Vec<u32>,
}

async fn new_disk(file: &Path) -> Result<Disk> {
    let disk = disk("root", file, DiskFormat::Qcow2, SIZE_MB)?;
    storage_daemon::create(&QemuImg::find(None).await?, &disk, &VmResources::default()).await?;
    Ok(disk)
}

impl BenchQemu {
    /// `replica`: the file for one.
    async fn start(directory: PathBuf, replica: Option<&Path>) -> Result<Self> {
        std::fs::create_dir(&directory)?;
        let disk = new_disk(&directory.join("disk")).await?;
        let top = json!({ "driver": "raw", "node-name": top_node(&disk.name), "file": disk_node(&disk.name) });
        let mut command = Command::new("qemu-system-x86_64");
        command.args("-nodefaults -display none -machine none -S -mon chardev=copies,mode=control".split(' '));
        command.args(["-chardev", "socket,id=copies,path=copies.sock,server=on,wait=off"]);
        for node in VerifiedDisk::verify(&disk, &VmResources::default())
            .await?
            .block_nodes()?
            .into_iter()
            .chain([top])
        {
            command.args(["-blockdev", &node.to_string()]);
        }
        let qemu = command
            .current_dir(&directory)
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;
        let mut fields = VmSpecFields::new(VmName::new("bench")?, 1, 64);
        fields.disks = vec![disk.clone()];
        let spec = VmSpec::new(fields)?;
        let copies = until("QEMU", QMP_TIMEOUT, async || {
            Replication::connect(&directory, &spec).await
        })
        .await?;
        let mut pids = vec![qemu.id().context("QEMU has ended")?];
        if let Some(file) = replica {
            pids.push(attach_replica(&copies, file).await?);
        }
        copies.close().await;
        let qmp = connect_oob(&directory.join("copies.sock"), QMP_TIMEOUT).await?.qmp;
        let address = json!({ "addr": { "type": "unix", "data": { "path": "load.sock" } } });
        qmp.execute_raw("nbd-server-start", address, QMP_TIMEOUT).await?;
        let export =
            json!({ "type": "nbd", "id": "a", "name": "a", "node-name": top_node(&disk.name), "writable": true });
        qmp.execute_raw("block-export-add", export, QMP_TIMEOUT).await?;
        Ok(Self {
            directory,
            _qemu: qemu,
            pids,
        })
    }

    fn cpu_s(&self) -> Result<f64> {
        let mut ticks = 0.0;
        for pid in &self.pids {
            let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
            let (_, fields) = stat.rsplit_once(')').context("a process without a name")?;
            // In user mode, and in the kernel.
            for field in fields.split_whitespace().skip(11).take(2) {
                ticks += field.parse::<f64>()?;
            }
        }
        Ok(ticks / TICKS_PER_S)
    }

    async fn measure_writes(&self, writes: u32, arguments: &str) -> Result<WriteCost> {
        let mut bench = Command::new("qemu-img");
        bench.args(["bench", "-w", "--pattern=7", "-f", "raw", "-c", &writes.to_string()]);
        bench.args(arguments.split(' ')).arg("nbd+unix:///a?socket=load.sock");
        let (begun, cpu_s) = (Instant::now(), self.cpu_s()?);
        let output = bench.current_dir(&self.directory).output().await?;
        ensure!(output.status.success(), "{output:?}");
        let each_us = |seconds: f64| (seconds * 1e6 / f64::from(writes)).round();
        Ok(WriteCost {
            time_us: each_us(begun.elapsed().as_secs_f64()),
            cpu_us: each_us(self.cpu_s()? - cpu_s),
        })
    }
}

/// Gives an empty disk an empty replica. Returns the process that writes it.
async fn attach_replica(copies: &Replication, file: &Path) -> Result<u32> {
    let (disk, name, key) = (
        new_disk(file).await?,
        ReplicaName::new("b", 1, 1),
        ReplicaKey::generate(),
    );
    let keys = file.parent().context("a file in no directory")?;
    key.write(keys)?;
    let opening = ReplicaExportParams {
        disk: &disk,
        placed: &VmResources::default(),
        name: &name,
        listener: &ReplicaListener {
            address: [127, 0, 0, 1].into(),
            ports: plasmavmc_types::REPLICA_PORTS,
            admitted: Vec::new(),
        },
        keys,
    };
    let disks = [(
        disk.name.clone(),
        plasmavmc_kvm::storage_daemon::export_replica(opening).await?,
    )]
    .into();
    let replica = ReplicaEndpoint { name, disks, key };

    copies.attach_replica(&replica).await?;
    copies.add_replica(&replica.name, &[], async |_| Ok(())).await?;
    let opened = storage_daemon::list_exports()?
        .into_iter()
        .find(|opened| opened.path == file);
    Ok(opened.context("no program has the replica")?.pid.try_into()?)
}

fn median(mut costs: Vec<WriteCost>) -> WriteCost {
    costs.sort_by(|one, other| one.time_us.total_cmp(&other.time_us));
    costs[costs.len() / 2]
}

async fn measure_workloads(
    directory: &Path,
    replica: &Path,
    rounds: u8,
) -> Result<BTreeMap<&'static str, CostComparison>> {
    let solo = BenchQemu::start(directory.join("solo"), None).await?;
    let replicated = BenchQemu::start(directory.join("replicated"), Some(replica)).await?;
    let mut figures = BTreeMap::new();
    for (name, writes, arguments) in WORKLOADS {
        let (mut alone, mut twice) = (Vec::new(), Vec::new());
        for _ in 0..rounds {
            alone.push(solo.measure_writes(writes, arguments).await?);
            twice.push(replicated.measure_writes(writes, arguments).await?);
        }
        let (solo, replicated) = (median(alone), median(twice));
        let compared = CostComparison {
            solo,
            replicated,
            time_ratio: (replicated.time_us / solo.time_us * 100.0).round() / 100.0,
        };
        eprintln!("{name}: {compared:?}");
        figures.insert(name, compared);
    }
    Ok(figures)
}

pub async fn run(options: &Options) -> Result<BTreeMap<&'static str, CostComparison>> {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("replica");
    let measured = tokio::select! {
        measured = measure_workloads(directory.path(), &file, if options.quick { 3 } else { options.rounds }) => measured,
        _ = tokio::signal::ctrl_c() => Err(anyhow::anyhow!("interrupted")),
    };
    storage_daemon::close_replica(&file).await?;
    measured
}
