//! The faults of one copy of a VM's disks, and the check that they are healed.
//!
//! ```text
//!   Healed ─▶ Struck ─▶ Healing ─▶ Healed, or Unhealed
//! ```
//! Must never: strike unless another good copy is in sync, or let an action take that copy away.

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::Vm;
use plasmavmc_proto::api::disk_location::Location;
use plasmavmc_tiny::format::SLOT_DISTANCE_BYTES;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IteratorRandom, SliceRandom};
use rustix::fs::IFlags;
use serde_json::json;

use super::Walk;
use super::actions::{Action, backup_id, read_export};
use super::faults::Fault;
use super::judge;
use super::ledger::Violation;
use super::record::Category;
use super::weather::{Activity, pause};
use super::world::{LOCAL_POOLS, Outcome};
use crate::lab::cluster::{describe_vm, run_tool};

const CLUSTER_BYTES: usize = 64 << 10;
/// What a block of the guest begins with.
const BLOCK_MAGIC: &[u8] = b"PVMCtiny";
/// Damaged data is this mark, a little after a block of the guest. It is in the same cluster, so the guest's writes
/// copy it up and backups read it. But the guest never looks there, so all that it reports still has to be right.
const MARK: &[u8] = b"ROTTEN";
const MARK_OFFSET: usize = 8192;
const LAYER_INFIX: &str = ".layer-";
const HEALING_TIMEOUT: Duration = Duration::from_secs(90);
/// Leaves a gap between two scrubs, for the migration and the rebuild that the first one has caused.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Where a VM is in the course of such a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    /// Its lane chooses only actions that keep its replicas.
    Struck,
    /// Its lane waits.
    Healing,
    /// Or never struck.
    Healed,
    /// That was reported, and its lane deletes it.
    Unhealed,
}

/// Does nothing if the VM could not bear the fault now. Otherwise it calls `announce`.
pub fn strike(
    walk: &Walk<'_>,
    (fault, host, target): (Fault, usize, &Activity),
    hold: Duration,
    random: &mut StdRng,
    announce: impl FnOnce(),
) -> Result<()> {
    match walk.phases.lock().entry(target.vm_id.clone()).or_insert(Phase::Healed) {
        phase if *phase == Phase::Healed => *phase = Phase::Struck,
        _ => return Ok(()),
    }
    let phase = match Victim::find(walk, fault, host, target) {
        Some(victim) => victim.suffer(hold, random, announce)?,
        None => Phase::Healed,
    };
    walk.phases.lock().insert(target.vm_id.clone(), phase);
    Ok(())
}

/// Whether the raw image of a disk has the damage of [`Fault::DamagedData`].
pub fn has_mark(image: &[u8]) -> bool {
    let mut places = (MARK_OFFSET..image.len()).step_by(SLOT_DISTANCE_BYTES);
    places.any(|at| image[at..].starts_with(MARK))
}

/// A volume, or one of its sealed layers.
struct DiskFile {
    disk: String,
    /// Empty for the volume.
    tag: String,
    path: PathBuf,
}

struct Victim<'a> {
    walk: &'a Walk<'a>,
    fault: Fault,
    host: usize,
    /// As it was before the fault.
    vm: Vm,
    /// The fault leaves damage, or is on the VM's own host. Otherwise it only drops a replica for a while.
    is_grave: bool,
}

impl<'a> Victim<'a> {
    fn find(walk: &'a Walk<'a>, fault: Fault, host: usize, target: &Activity) -> Option<Self> {
        let (world, activities) = (walk.world, walk.weather.activities());
        // Only a lane that is still in this action will see the phase before it chooses the next one.
        activities.iter().find(|it| it.begun == target.begun)?;
        judge::check_cluster(&world.read(async |client| client.status().await).ok()??).ok()?;
        let all = world.read(async |client| client.list_vms().await).ok()??;
        let vm = all.iter().find(|vm| vm.id == target.vm_id)?.clone();
        let name = world.cluster.host_name(host);
        let is_grave = fault.leaves_damage() || vm.host == name;
        let may_get_rule = activities.iter().any(|it| it.action == Action::RelateToVm);
        let can_heal = target.action.keeps_replicas() && !may_get_rule && judge::can_heal(fault, &vm, &all);
        let is_bearable = judge::is_protected(&vm) && in_sync(&vm).contains(&name) && (can_heal || !is_grave);
        is_bearable.then_some(Self {
            walk,
            fault,
            host,
            vm,
            is_grave,
        })
    }

    fn suffer(&self, hold: Duration, random: &mut StdRng, announce: impl FnOnce()) -> Result<Phase> {
        if self.fault.leaves_damage() && !self.damage(random)? {
            return Ok(Phase::Healed);
        }
        announce();
        match self.fault {
            Fault::FailingWrites => self.fail_writes(hold)?,
            Fault::FailingFlushes => self.fail_flushes(hold)?,
            _ => pause(hold),
        }
        if !self.is_grave {
            return Ok(Phase::Healed);
        }
        self.walk.phases.lock().insert(self.vm.id.clone(), Phase::Healing);
        if let Err((category, text)) = self.heal(self.fault.leaves_damage() && random.random()) {
            let text = format!("after {:?}: {text}", self.fault);
            self.walk.report(category, &self.vm.name, &text);
            return Ok(Phase::Unhealed);
        }
        self.note("is healed");
        self.walk.world.remove_aside_files(&self.vm.id)?;
        Ok(Phase::Healed)
    }

    fn note(&self, text: &str) {
        let (name, host) = (&self.vm.name, self.walk.world.cluster.host_name(self.host));
        let text = format!("{name} on {host}: {:?} {text}", self.fault);
        self.walk.record.note(name, "", &text);
    }

    fn files(&self, host: usize) -> Vec<DiskFile> {
        let mut files = Vec::new();
        for disk in self.vm.spec.iter().flat_map(|spec| &spec.disks) {
            let Some(Location::Volume(volume)) = disk.location.as_ref().and_then(|it| it.location.as_ref()) else {
                continue;
            };
            let pool = self.walk.world.cluster.local_pool(host).join(&volume.pool);
            let disk = format!("{}.{}", volume.pool, volume.volume);
            let volume = format!("{}.{}", volume.volume, self.vm.id);
            for entry in std::fs::read_dir(pool).into_iter().flatten().flatten() {
                let name = entry.file_name().to_string_lossy().into_owned();
                let (base, tag) = name.split_once(LAYER_INFIX).unwrap_or((name.as_str(), ""));
                if base == volume && !tag.contains('.') {
                    let (disk, tag, path) = (disk.clone(), tag.to_owned(), entry.path());
                    files.push(DiskFile { disk, tag, path });
                }
            }
        }
        files
    }

    fn hosts_in_sync(&self, vm: &Vm) -> Vec<usize> {
        let cluster = self.walk.world.cluster;
        in_sync(vm).iter().flat_map(|name| cluster.host_index(name)).collect()
    }

    /// The sealed layers whose table of checksums is complete.
    fn recorded_layers(&self, host: usize) -> Vec<DiskFile> {
        let pools = self.walk.world.cluster.local_pool(host);
        let mut files = self.files(host);
        files.retain(|file| {
            let table = format!(".copy.{}/{}.checksums-{}", self.vm.id, file.disk, file.tag);
            let read = |pool| std::fs::read(pools.join(pool).join(&table)).unwrap_or_default();
            LOCAL_POOLS.into_iter().any(|pool| read(pool).starts_with(&[0xff; 8]))
        });
        files
    }

    /// Returns whether there was a layer to damage: one that another host has too.
    fn damage(&self, random: &mut StdRng) -> Result<bool> {
        if self.fault == Fault::RemovedFiles {
            return Ok(self.remove_files());
        }
        let others = self.hosts_in_sync(&self.vm).into_iter().filter(|it| *it != self.host);
        let copies: Vec<DiskFile> = others.flat_map(|host| self.recorded_layers(host)).collect();
        // The tag of a replica's seal ends with this letter.
        let seal = |file: &DiskFile| (file.disk.clone(), file.tag.trim_end_matches('r').to_owned());
        let mut layers = self.recorded_layers(self.host);
        layers.retain(|layer| copies.iter().any(|copy| seal(copy) == seal(layer)));
        layers.shuffle(random);
        for layer in layers {
            match damage_layer(self.fault, &layer.path, random) {
                Ok(true) => {
                    self.note(&format!("hits layer {} of disk {}", layer.tag, layer.disk));
                    return Ok(true);
                }
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
                // It does not fit, or a merge has taken it.
                _ => {}
            }
        }
        Ok(false)
    }

    /// Returns whether there were any. A merge may take some of them first.
    fn remove_files(&self) -> bool {
        let files = self.files(self.host).into_iter();
        let removed = files.filter(|file| std::fs::remove_file(&file.path).is_ok()).count();
        self.note(&format!("hits {removed} files"));
        removed > 0
    }

    /// The cluster has to notice removed files by itself, so this comes before any scrub.
    fn await_rebuild(&self) -> Result<(), Violation> {
        let has_volume = |host: &usize| self.files(*host).iter().any(|file| file.tag.is_empty());
        let rebuilt = self.retry(|vm| {
            if judge::is_protected(vm) && self.hosts_in_sync(vm).iter().all(has_volume) {
                return Ok(());
            }
            Err(format!(
                "the copy is not rebuilt: {}, {:?}",
                describe_vm(vm),
                vm.replication
            ))
        });
        rebuilt.map(drop).map_err(|text| (Category::Stuck, text))
    }

    /// ext4 refuses every write to an immutable file, also through descriptors that are open.
    fn fail_writes(&self, hold: Duration) -> Result<()> {
        let files = self.files(self.host);
        let files: Vec<File> = files.iter().flat_map(|it| File::open(&it.path)).collect();
        let set_immutable = |is_on: bool| {
            files.iter().try_for_each(|file| {
                let mut flags = rustix::fs::ioctl_getflags(file)?;
                flags.set(IFlags::IMMUTABLE, is_on);
                rustix::fs::ioctl_setflags(file, flags)
            })
        };
        set_immutable(true)?;
        pause(hold);
        set_immutable(false)?;
        self.note("ends");
        Ok(())
    }

    /// strace fails the flushes of the server, and of the programs that have these files open.
    fn fail_flushes(&self, hold: Duration) -> Result<()> {
        let cluster = self.walk.world.cluster;
        let (outside, inside) = (
            cluster.local_pool(self.host),
            cluster.server_dir(self.host).join("pools"),
        );
        let mut paths = Vec::new();
        for file in self.files(self.host) {
            paths.push(inside.join(file.path.strip_prefix(&outside)?));
        }
        let has_file_open = |pid: &u32| {
            let descriptors = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten();
            let mut links = descriptors.flatten().flat_map(|it| std::fs::read_link(it.path()));
            links.any(|link| paths.contains(&link))
        };
        let server = cluster.server(self.host).context("it has no server")?.pid();
        let mut pids = cluster.lab()[self.host].processes();
        pids.retain(|pid| *pid == server || has_file_open(pid));
        // Without a path, it would fail the flushes of the store too.
        if paths.is_empty() {
            return Ok(());
        }
        let output = Command::new("timeout")
            .args(["--foreground", "--signal=INT", "--kill-after=30"])
            .arg((hold.as_secs() + 1).to_string())
            .args(["strace", "-f", "-qq", "--signal=none", "--trace=fsync,fdatasync"])
            .arg("--inject=fsync,fdatasync:error=EIO")
            .args(paths.iter().map(|path| format!("--trace-path={}", path.display())))
            .args(pids.iter().map(|pid| format!("--attach={pid}")))
            .output()?;
        let trace = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.code() == Some(124), "strace, {}: {trace}", output.status);
        self.note(&format!("ends: {} have failed", trace.matches("INJECTED").count()));
        Ok(())
    }

    fn heal(&self, with_backup: bool) -> Result<(), Violation> {
        let name = &self.vm.name;
        let is_acting = |it: &Activity| it.vm_id == self.vm.id && it.action != Action::Rest;
        let idle = self.retry(|_| match self.walk.weather.activities().iter().any(is_acting) {
            true => Err("its action does not end".to_owned()),
            false => Ok(()),
        });
        idle.map_err(|text| (Category::Stuck, text))?;
        if self.fault == Fault::RemovedFiles {
            self.await_rebuild()?;
        }
        let backup = with_backup.then(|| self.command(&format!("backup create {name}")));
        let has_repaired = self.scrub()?;
        let intact = self.retry(|vm| self.check_files(vm).map_err(|error| format!("{error:#}")));
        intact.map_err(|text| (Category::LostWrite, format!("a scrub has succeeded, but {text}")))?;
        // This one also clears the problem that tells of the repair.
        if has_repaired && self.scrub()? {
            return Err((Category::Failed, "a second scrub has found damage again".to_owned()));
        }
        match backup {
            Some(Outcome::Done(operation)) => self.check_backup(&backup_id(&operation)?),
            _ => Ok(()),
        }
    }

    fn command(&self, command: &str) -> Outcome {
        self.walk.world.command(&self.vm.name, command)
    }

    /// Polls with the VM as it is now. Unlike [`super::Weather::wait`], it counts the time of a storm. None: the VM is gone.
    fn retry<T>(&self, mut poll: impl FnMut(&Vm) -> Result<T, String>) -> Result<Option<T>, String> {
        let (begun, name) = (Instant::now(), &self.vm.name);
        loop {
            let vm = self.walk.world.read(async |client| client.get_vm(name).await);
            let outcome = vm.and_then(|vm| vm.as_ref().map(&mut poll).transpose());
            if outcome.is_ok() || begun.elapsed() > HEALING_TIMEOUT || self.walk.weather.was_cut_short() {
                return outcome;
            }
            pause(RETRY_INTERVAL);
        }
    }

    /// Scrubs whenever the VM is protected, until that succeeds. Returns whether it has repaired something.
    fn scrub(&self) -> Result<bool, Violation> {
        let verdict = self.retry(|vm| {
            if !judge::is_protected(vm) {
                return Err(format!("{}, {:?}", describe_vm(vm), vm.replication));
            }
            match self.command(&format!("vm scrub {}", vm.name)) {
                Outcome::Done(it) => Ok(Ok(it["step"].as_str().is_some_and(|step| step.contains("repaired")))),
                Outcome::Failed(error) if error.reason == "DISK_DAMAGED" && self.fault == Fault::DamagedData => {
                    Ok(Err((Category::Failed, format!("the scrub says: {}", error.message))))
                }
                outcome => Err(format!("the scrub has ended as {outcome}")),
            }
        });
        verdict.map_err(|text| (Category::Stuck, text))?.unwrap_or(Ok(false))
    }

    /// Reads each layer on each host by itself, so it covers the disks and all snapshots. A merge can make it fail once.
    fn check_files(&self, vm: &Vm) -> Result<()> {
        let scratch = tempfile::tempdir_in(self.walk.world.cluster.lab().directory())?;
        for host in self.hosts_in_sync(vm) {
            let files = self.files(host);
            for file in &files {
                let path = file.path.display().to_string();
                let alone = json!({"driver": "qcow2", "backing": null, "file": {"driver": "file", "filename": path}});
                let source = format!("json:{alone}");
                run_tool(
                    "qemu-img",
                    &["convert", "-U", "-O", "raw", &source, "raw"],
                    scratch.path(),
                )?;
                ensure!(
                    !has_mark(&std::fs::read(scratch.path().join("raw"))?),
                    "{path} is damaged"
                );
                if let Some(tag) = backing_tag(&file.path)? {
                    let exists = files.iter().any(|it| it.disk == file.disk && it.tag == tag);
                    ensure!(exists, "the layer below {path} is missing");
                }
            }
        }
        Ok(())
    }

    fn check_backup(&self, id: &str) -> Result<(), Violation> {
        let scratch = tempfile::tempdir_in(self.walk.world.cluster.lab().directory());
        let scratch = scratch.map_err(|error| (Category::Crash, error.to_string()))?;
        let (name, directory) = (&self.vm.name, scratch.path().join("export"));
        let run = |command: String| match self.command(&command) {
            Outcome::Done(_) => Ok(()),
            outcome => Err((Category::Failed, format!("`{command}` {outcome}"))),
        };
        // The walk gives VMs rules that contradict each other.
        let restore = format!("backup restore {name} --backup {id} --as {name}-copy --drop-affinity");
        let checked = run(restore)
            .and_then(|()| run(format!("vm export {name}-copy {}", directory.display())))
            .and_then(|()| read_export(&directory, &self.vm));
        checked.and(run(format!("vm delete {name}-copy --force")))
    }
}

fn in_sync(vm: &Vm) -> Vec<String> {
    vm.replication.clone().unwrap_or_default().in_sync
}

/// Returns whether the layer was fit for that.
fn damage_layer(fault: Fault, path: &Path, random: &mut StdRng) -> std::io::Result<bool> {
    let mut file = File::options().read(true).write(true).open(path)?;
    // It also belongs to the snapshot `undo`, of which there is no other copy.
    if file.metadata()?.nlink() > 1 {
        return Ok(false);
    }
    match fault {
        Fault::LostFile => std::fs::remove_file(path)?,
        Fault::DamagedHeader => file.write_all_at(&[0; 512], 0)?,
        _ => {
            let mut bytes = Vec::new();
            file.read_to_end(&mut bytes)?;
            let clusters = (0..bytes.len()).step_by(CLUSTER_BYTES);
            let Some(block) = clusters
                .filter(|at| bytes[*at..].starts_with(BLOCK_MAGIC))
                .choose(random)
            else {
                return Ok(false);
            };
            file.write_all_at(MARK, (block + MARK_OFFSET) as u64)?;
        }
    }
    file.sync_all().map(|()| true)
}

/// The tag of the layer that the header of a file names.
fn backing_tag(path: &Path) -> Result<Option<String>> {
    let mut header = [0; 4096];
    File::open(path)?.read_exact_at(&mut header, 0)?;
    let header = String::from_utf8_lossy(&header);
    let tag = |rest: &str| rest.chars().take_while(char::is_ascii_alphanumeric).collect::<String>();
    Ok(header.split_once(LAYER_INFIX).map(|(_, rest)| tag(rest)))
}
