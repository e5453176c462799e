//! Disks with a replica on another host, which is a directory here. The programs, the network and the encryption are
//! real.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use plasmavmc_kvm::argv::{ImageMedium, ResolvedImage, VmResources, top_node};
use plasmavmc_kvm::images::QemuImg;
use plasmavmc_kvm::machine::{Machine, launch};
use plasmavmc_kvm::qmp::{Qmp, QmpError};
use plasmavmc_kvm::replicas::{ReplicaEndpoint, ReplicaKey, ReplicaName, Replication};
use plasmavmc_kvm::storage_daemon;
use plasmavmc_kvm::storage_daemon::{ReplicaExportParams, ReplicaListener, list_exports};
use plasmavmc_tests::lab::machine::{TestHost, disk, micro_spec, wait_for_boot};
use plasmavmc_types::{BackingImage, Disk, DiskFormat, DiskLocation, VmId};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use uuid::Uuid;

use super::{SOON, at_a_place, exec};

const SIZE_MB: u64 = 64;
/// Each disk has this many records, and the newest replaces the oldest.
const SLOTS: u64 = 16;
const COPY: &str = "b";
/// Writes numbered records to a disk, and says on the console which ones are flushed.
const WRITER: &str = "n=0; while :; do n=$((n + 1)); \
    printf '%08d' $n | dd of=/dev/$1 bs=4096 seek=$((n % 16)) conv=notrunc,fsync 2>/dev/null \
    && echo \"acked $1 $n.\" >/dev/console; done";

struct ReplicaFixture {
    machine: Machine,
    runtime: PathBuf,
    copies: Replication,
    disks: Vec<Disk>,
    /// Where the other host has the files.
    there: VmResources,
    keys: PathBuf,
    exports: u64,
}

impl ReplicaFixture {
    async fn begin(place: &TestHost) -> Result<Self> {
        let images = QemuImg::find(None).await?;
        let path = |name: &str| place.directory().join(name);
        std::fs::create_dir(path("there"))?;
        let base = path("base.qcow2");
        images.create("base", &base, DiskFormat::Qcow2, SIZE_MB).await?;
        let base = DiskLocation::File { path: base };
        let mut clone = disk("clone", &path("clone"), DiskFormat::Qcow2, SIZE_MB)?;
        clone.backing = vec![BackingImage {
            location: base,
            format: DiskFormat::Qcow2,
        }];
        let disks = vec![disk("plain", &path("plain"), DiskFormat::Raw, SIZE_MB)?, clone];
        let mut there = VmResources::default();
        for disk in &disks {
            storage_daemon::create(&images, disk, &VmResources::default()).await?;
            there.images.push(ResolvedImage {
                ceph: None,
                location: disk.location.clone(),
                path: path("there").join(disk.name.as_str()),
                medium: ImageMedium::File,
                layers: Vec::new(),
            });
        }
        let spec = micro_spec("copies", "", |fields| fields.disks = disks.clone())?;
        let mut plan = place.start_plan(VmId::from_uuid(Uuid::new_v4()), spec.clone());
        plan.resources.copies = true;
        let runtime = place.hypervisor().vms.join(plan.id.to_string());
        let machine = launch(place.hypervisor(), plan).await?;
        let copies = Replication::connect(&runtime, &spec).await?;
        machine.cont().await?;
        wait_for_boot(&machine).await?;
        for device in ["vda", "vdb"] {
            let begin = format!(
                "sh -c '{}' - {device} </dev/null >/dev/null 2>&1 &",
                WRITER.replace('\'', "'\\''")
            );
            machine.agent().exec(&exec("/bin/sh", &["-c", &begin]), SOON).await?;
        }
        Ok(Self {
            machine,
            runtime,
            copies,
            disks,
            there,
            keys: path("there"),
            exports: 0,
        })
    }

    /// Creates and opens new files on the other host.
    async fn open(&mut self) -> Result<ReplicaEndpoint> {
        self.exports += 1;
        let name = ReplicaName::new(COPY, self.exports, "boot-1");
        let key = ReplicaKey::generate();
        key.write(&self.keys)?;
        let mut disks = BTreeMap::new();
        for disk in &self.disks {
            let (path, _) = self.there.resolve_image("", &disk.location)?;
            storage_daemon::close_replica(path).await?;
            plasmavmc_kvm::images::layers::remove_if_exists(path)?;
            storage_daemon::create(&QemuImg::find(None).await?, disk, &self.there).await?;
            let opening = ReplicaExportParams {
                disk,
                placed: &self.there,
                name: &name,
                listener: &ReplicaListener {
                    address: [127, 0, 0, 1].into(),
                    ports: plasmavmc_types::REPLICA_PORTS,
                    admitted: Vec::new(),
                },
                keys: &self.keys,
            };
            disks.insert(
                disk.name.clone(),
                plasmavmc_kvm::storage_daemon::export_replica(opening).await?,
            );
        }
        Ok(ReplicaEndpoint { name, disks, key })
    }

    /// Stands in for the layers that a server sends. The guest is paused.
    async fn copy_disks(&self, qmp: &Qmp, to: &ReplicaName) -> Result<(), QmpError> {
        for disk in &self.disks {
            let (from, to) = (top_node(&disk.name), to.node_name(disk));
            let job = json!({ "job-id": to, "device": from, "target": to, "sync": "full" });
            qmp.execute_raw("blockdev-backup", job, SOON).await?;
        }
        let begun = Instant::now();
        while qmp.execute_raw("query-jobs", json!({}), SOON).await? != json!([]) {
            assert!(begun.elapsed() < SOON, "the copy does not end");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    /// Joins a replica that is attached, and checks that it has everything. Returns how long the guest stood still.
    async fn join(&self, replica: &ReplicaEndpoint) -> Result<Duration> {
        let (members, begun) = ([replica.name.clone()], Instant::now());
        let copy = async |qmp| self.copy_disks(&qmp, &replica.name).await;
        self.copies.add_replica(&replica.name, &[], copy).await?;
        let pause = begun.elapsed();
        ensure!(self.copies.is_guest_halted());
        self.copies.flush_members(&members).await?;
        self.compare()?;
        self.copies.resume_guest(&members).await?;
        self.copies.flush_members(&members).await?;
        Ok(pause)
    }

    /// Fails unless both hosts have the same content. The guest stands still.
    fn compare(&self) -> Result<()> {
        for disk in &self.disks {
            let format = format_of(disk);
            let own = VmResources::default();
            let (here, _) = own.resolve_image("", &disk.location)?;
            let (there, _) = self.there.resolve_image("", &disk.location)?;
            let compare = std::process::Command::new("qemu-img")
                .args(["compare", "-U", "-f", format, "-F", format])
                .args([here, there])
                .output()?;
            ensure!(compare.status.success(), "{}: {compare:?}", disk.name);
        }
        Ok(())
    }

    async fn leave(&self, replica: &ReplicaEndpoint) -> Result<Duration> {
        let begun = Instant::now();
        self.copies.retain_replicas(&[]).await?;
        self.copies.resume_guest(&[]).await?;
        let pause = begun.elapsed();
        self.copies.detach_replicas(std::slice::from_ref(&replica.name)).await?;
        Ok(pause)
    }

    /// The last record of each device that the guest was told to be on the disk.
    fn acked(&self) -> [u64; 2] {
        let said = self.machine.channels().console.scrollback();
        let said = String::from_utf8_lossy(&said).into_owned();
        ["vda", "vdb"].map(|device| {
            let prefix = format!("acked {device} ");
            let numbers = said
                .lines()
                .filter_map(|line| line.trim().strip_prefix(&prefix)?.strip_suffix('.')?.parse().ok());
            numbers.max().unwrap_or_default()
        })
    }

    /// Waits until the guest has written more to both disks. Returns how many records a second it writes to each.
    async fn writes(&self) -> Result<f64> {
        let (before, begun) = (self.acked(), Instant::now());
        while self.acked().iter().zip(before).any(|(now, before)| *now < before + 4) {
            ensure!(
                begun.elapsed() < SOON,
                "the guest writes no more: {:?}",
                self.machine.state().borrow()
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let written: u64 = self.acked().iter().zip(before).map(|(now, before)| now - before).sum();
        Ok(written as f64 / 2.0 / begun.elapsed().as_secs_f64())
    }

    /// Goes on as a server that was just started.
    async fn restart(self, replica: &ReplicaEndpoint) -> Result<Self> {
        let spec = self.machine.state().borrow().spec.clone();
        self.copies.close().await;
        let copies = Replication::connect(&self.runtime, &spec).await?;
        let old = ReplicaName::new(COPY, self.exports - 1, "boot-1");
        let found = copies.attached_replicas(&[old, replica.name.clone()]).await?;
        ensure!(
            found.is_complete && found.replicas == [replica.name.clone()],
            "{found:?}"
        );
        ensure!(!copies.attached_replicas(&[]).await?.is_complete);
        Ok(Self { copies, ..self })
    }

    fn signal_daemons(&self, signal: Signal) -> Result<()> {
        for opened in self.daemons()? {
            kill_process(opened, signal)?;
        }
        Ok(())
    }

    fn daemons(&self) -> Result<Vec<Pid>> {
        let ours = |path: &Path| self.there.images.iter().any(|image| image.path == path);
        let opened = list_exports()?.into_iter().filter(|opened| ours(&opened.path));
        Ok(opened.filter_map(|opened| Pid::from_raw(opened.pid)).collect())
    }

    /// Every acknowledged record, or a later one in its place, is in the files of the other host.
    fn check_records(&self, acked: [u64; 2], directory: &Path) -> Result<()> {
        for (disk, acked) in self.disks.iter().zip(acked) {
            let (path, _) = self.there.resolve_image("", &disk.location)?;
            let raw = directory.join(format!("{}.raw", disk.name));
            let format = format_of(disk);
            let converted = std::process::Command::new("qemu-img")
                .args(["convert", "-f", format, "-O", "raw"])
                .args([path, &raw])
                .status()?;
            ensure!(converted.success(), "{}", disk.name);
            let bytes = std::fs::read(raw)?;
            ensure!(acked > SLOTS, "only {acked} records on {}", disk.name);
            for number in acked - SLOTS + 1..=acked {
                let start = (number % SLOTS) as usize * 4096;
                let found: u64 = std::str::from_utf8(&bytes[start..start + 8])?
                    .parse()
                    .context("a record")?;
                ensure!(
                    found >= number,
                    "{}: record {number} is lost, {found} is there",
                    disk.name
                );
            }
        }
        Ok(())
    }
}

fn format_of(disk: &Disk) -> &'static str {
    match disk.format {
        DiskFormat::Raw => "raw",
        DiskFormat::Qcow2 => "qcow2",
    }
}

#[test]
fn every_acknowledged_write_is_on_the_replica_whatever_happens_to_it() {
    at_a_place(async |place| {
        let mut scene = ReplicaFixture::begin(&place).await?;
        let alone = scene.writes().await?;

        let mut replica = scene.open().await?;
        let stranger = ReplicaEndpoint {
            key: ReplicaKey::generate(),
            ..replica.clone()
        };
        ensure!(
            scene.copies.attach_replica(&stranger).await.is_err(),
            "any key is accepted"
        );
        scene.copies.attach_replica(&replica).await?;

        let first = scene.join(&replica).await?;
        println!(
            "alone: {alone:.0} records/s; first join: {first:?}; replicated: {:.0} records/s",
            scene.writes().await?
        );
        for fate in [Some(Signal::KILL), Some(Signal::STOP), None] {
            if let Some(signal) = fate {
                let lost =
                    scene
                        .copies
                        .wait_for_replica_loss(&replica.name, Duration::from_secs(1), std::future::pending());
                scene.signal_daemons(signal)?;
                // A flush makes QEMU itself wait for a silent replica.
                let flushed = scene.copies.flush_members(std::slice::from_ref(&replica.name));
                let (why, _) = tokio::join!(tokio::time::timeout(SOON, lost), flushed);
                println!("{}", why?);
            }
            let left = scene.leave(&replica).await?;
            scene.writes().await?;
            replica = scene.open().await?;
            scene.copies.attach_replica(&replica).await?;
            let joined = scene.join(&replica).await?;
            println!("{fate:?}: left in {left:?}, joined in {joined:?}");
            scene.writes().await?;
        }

        let scene = scene.restart(&replica).await?;
        scene.writes().await?;
        scene.machine.kill().await?;
        let acked = scene.acked();
        for image in &scene.there.images {
            storage_daemon::close_replica(&image.path).await?;
        }
        ensure!(scene.daemons()?.is_empty());
        scene.check_records(acked, place.directory())
    });
}

#[test]
fn a_thaw_waits_until_an_interrupted_change_is_finished() {
    at_a_place(async |place| {
        let scene = ReplicaFixture::begin(&place).await?;
        scene.machine.freeze().await?;
        // QEMU has no such replica, so the change ends with a disk on the node that fails every request.
        let unknown = ReplicaName::new(COPY, 1, "boot-1");
        ensure!(scene.copies.add_replica(&unknown, &[], async |_| Ok(())).await.is_err());

        let mut thawed = std::pin::pin!(scene.machine.thaw());
        ensure!(
            tokio::time::timeout(Duration::from_millis(500), &mut thawed)
                .await
                .is_err()
        );
        scene.copies.retain_replicas(&[]).await?;
        thawed.await?;
        scene.copies.resume_guest(&[]).await?;
        scene.writes().await?;
        Ok(scene.machine.kill().await?)
    });
}
