//! What a user can do with a VM, as commands of the CLI.

use std::collections::BTreeMap;
use std::path::Path;

use clap::ValueEnum;
use plasmavmc_proto::api::Vm;
use plasmavmc_proto::api::vm::State;
use plasmavmc_tiny::Stamp;
use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom};

use super::disks::{Phase, has_mark};
use super::judge::{affinity, disk_names, first_pool, is_about};
use super::lane::{Lane, Step};
use super::ledger::{Contents, Violation};
use super::record::Category;
use super::world::{DISK_SIZE, Kind, Outcome};

const MAX_DISKS: usize = 3;
/// The snapshot with what a revert or a restore has replaced.
const UNDO: &str = "undo";

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Action {
    Create,
    Delete,
    Start,
    Stop,
    Kill,
    Restart,
    Reboot,
    Reset,
    Pause,
    Resume,
    Update,
    Apply,
    SetReplicas,
    BindToHosts,
    RelateToVm,
    AddDisk,
    GrowDisk,
    RemoveDisk,
    Snapshot,
    Revert,
    DeleteSnapshot,
    Clone,
    Migrate,
    MigrateCold,
    MoveDisk,
    Cancel,
    Backup,
    Restore,
    RestoreLive,
    RestoreAs,
    /// And takes the VM back, or reclaims it.
    HandOver,
    Rehearse,
    /// It has VMs of its own, and is mostly cancelled.
    Drill,
    Scrub,
    Export,
    /// Nothing, for the rest of a storm. An action could repair what the cluster has to repair by itself.
    Rest,
}

impl Action {
    /// Whether a VM of this kind can come to it.
    pub fn suits(self, kind: Kind) -> bool {
        match self {
            Self::Revert
            | Self::DeleteSnapshot
            | Self::Restore
            | Self::RestoreLive
            | Self::RestoreAs
            | Self::Rehearse => !matches!(kind, Kind::Diskless | Kind::Raw),
            _ => true,
        }
    }

    /// Whether a VM with a bad copy can take it: it drops no replica, binds the VM to no host, and verifies what it copies.
    pub fn keeps_replicas(self) -> bool {
        matches!(
            self,
            Self::Start | Self::Stop | Self::Reboot | Self::Reset | Self::Pause | Self::Resume | Self::Rest
        ) || matches!(self, Self::Update | Self::Apply | Self::Migrate | Self::MigrateCold)
            || matches!(
                self,
                Self::Snapshot | Self::DeleteSnapshot | Self::Backup | Self::Scrub | Self::Export
            )
    }

    /// Whether it may give the VM a new guest.
    pub fn may_boot(self) -> bool {
        use Action::{
            Cancel, Create, Kill, MigrateCold, Reboot, Reset, Restart, Restore, RestoreLive, Revert, Start, Stop,
        };
        [
            Create,
            Start,
            Stop,
            Kill,
            Restart,
            Reboot,
            Reset,
            Revert,
            MigrateCold,
            Cancel,
            Restore,
            Self::HandOver,
            RestoreLive,
        ]
        .contains(&self)
    }

    /// How much it is preferred now. Also what has to be refused is tried now and then.
    pub fn weight(self, lane: &Lane<'_>, vm: &Vm) -> f64 {
        let (is_paused, disks) = (vm.state() == State::Paused, disk_names(vm).len());
        let backups = lane.subject.backups.len();
        let when = |condition: bool, then: f64, otherwise: f64| if condition { then } else { otherwise };
        match self {
            Self::Create => 0.0,
            Self::Delete => 0.5,
            Self::Start => when(vm.power_on, 0.1, 10.0),
            Self::Resume => when(is_paused, 8.0, 0.1),
            Self::Stop | Self::Kill | Self::Restart | Self::Reboot | Self::Reset | Self::Pause => {
                when(vm.power_on, 0.7, 0.1)
            }
            Self::Migrate => when(vm.power_on, 2.0, 0.1),
            // Only a stopped VM moves into or out of Ceph.
            Self::MoveDisk => when(vm.power_on, 1.0, 5.0),
            // Rules matter only if they are there when a fault strikes, so they come early in the life of a VM.
            Self::BindToHosts => when(affinity(vm).hosts.is_empty(), 3.0, 0.7),
            Self::RelateToVm => when(affinity(vm).apart_from.is_empty(), 2.0, 0.7),
            Self::AddDisk => when(disks < MAX_DISKS, 1.0, 0.0),
            Self::GrowDisk => when(disks > 0, 1.0, 0.0),
            Self::RemoveDisk => when(disks > 1, 2.0, 0.0),
            // Only the second backup of a VM is incremental, and only a restore shows what a backup holds.
            Self::Backup if backups == 1 => 5.0,
            Self::Restore | Self::RestoreLive | Self::RestoreAs if backups > 1 && lane.subject.has_unread_backup => 5.0,
            Self::Snapshot | Self::Backup => when(disks > 0, 1.5, 0.2),
            Self::Revert | Self::DeleteSnapshot => when(lane.subject.snapshots.is_empty(), 0.0, 1.5),
            Self::Restore | Self::RestoreLive | Self::RestoreAs => when(backups == 0, 0.0, 0.7),
            Self::Rest if lane.walk.weather.calm().is_some() => 0.0,
            // What is off or bound to hosts recovers in ways of its own.
            Self::Rest => when(vm.power_on && affinity(vm).hosts.is_empty(), 0.5, 8.0),
            // They take long, and mostly wait.
            Self::Scrub | Self::HandOver => 0.5,
            Self::Rehearse => when(backups == 0, 0.0, 0.3),
            Self::Drill => 0.1,
            _ => 1.0,
        }
    }
}

impl Lane<'_> {
    pub fn perform(&mut self, action: Action, vm: &Vm) -> Step {
        let name = &vm.name;
        match action {
            Action::Create => self.create(),
            Action::Delete => self.delete(vm),
            Action::Start => self.set_power(&format!("vm start {name}"), true),
            Action::Stop => self.set_power(&format!("vm stop {name}"), false),
            Action::Kill => self.set_power(&format!("vm stop {name} --force"), false),
            Action::Restart => {
                let force = self.one_of(&["", "--force"]);
                self.set_power(&format!("vm restart {name} {force}"), true)
            }
            Action::Reboot => self.act(&format!("vm reboot {name}")),
            Action::Reset => self.act(&format!("vm reset {name}")),
            Action::Pause => {
                self.subject.may_be_paused = true;
                self.act(&format!("vm pause {name}"))
            }
            Action::Resume => {
                let outcome = self.act(&format!("vm resume {name}"))?;
                self.subject.may_be_paused &= !outcome.is_done();
                Ok(outcome)
            }
            Action::Update => {
                let change = self.one_of(&["--memory 80M", "--vcpus 2", "--vcpus 1", "--priority 50", "--notes new"]);
                self.act(&format!("vm update {name} {change}"))
            }
            Action::Apply => self.apply(name),
            Action::SetReplicas => {
                let replicas = self.one_of(&[1, 2, 2, 2, 3]);
                self.act(&format!("vm update {name} --replicas {replicas}"))
            }
            Action::BindToHosts => self.bind_to_hosts(vm),
            Action::RelateToVm => self.relate(name),
            Action::AddDisk => self.add_disk(vm),
            Action::GrowDisk => {
                let size = vm.spec.iter().flat_map(|spec| spec.disks.first()).map(|it| it.size_mb);
                self.act(&format!("vm update {name} --size {}M", size.sum::<u64>() + 4))
            }
            Action::RemoveDisk => {
                let disk = disk_names(vm).pop().unwrap_or_default();
                self.act(&format!("vm update {name} --remove {disk}"))
            }
            Action::Snapshot => self.snapshot(name),
            Action::Revert => self.revert(name),
            Action::DeleteSnapshot => {
                let snapshot = self.some_snapshot().unwrap_or_default();
                self.subject.snapshots.remove(&snapshot);
                self.act(&format!("vm snapshot delete {name} {snapshot}"))
            }
            Action::Clone => self.clone_vm(name),
            Action::Migrate | Action::MigrateCold | Action::MoveDisk => {
                let command = self.move_command(action, vm);
                self.act(&command)
            }
            Action::Cancel => self.cancel(vm),
            Action::Backup => self.back_up(name),
            Action::Restore | Action::RestoreLive | Action::RestoreAs => self.restore(action, name),
            Action::HandOver => self.hand_over(vm),
            Action::Rehearse => self.act(&format!("backup rehearse {name}")),
            Action::Drill => self.drill(name),
            Action::Scrub => self.scrub(name),
            Action::Export => self.export(vm),
            Action::Rest => Ok(self.rest()),
        }
    }

    fn one_of<T: Copy + Default>(&mut self, choices: &[T]) -> T {
        choices.choose(&mut self.random).copied().unwrap_or_default()
    }

    fn some_snapshot(&mut self) -> Option<String> {
        self.subject.snapshots.keys().choose(&mut self.random).cloned()
    }

    fn other_host(&mut self, vm: &Vm) -> String {
        let hosts = (0..self.walk.world.hosts).map(|host| self.walk.world.cluster.host_name(host));
        let other = hosts.filter(|host| *host != vm.host).choose(&mut self.random);
        other.unwrap_or_default()
    }

    pub fn create(&mut self) -> Step {
        // Only what is in the page cache can be lost by a missing flush.
        let cache = self.one_of(&["none", "writeback"]);
        let (name, (disks, flags)) = (self.subject.name.clone(), self.subject.kind.flags(cache));
        disks.iter().for_each(|disk| self.subject.ledger.add_disk(disk));
        let stopped = self.one_of(&["", "", "", "", "--stopped"]);
        let kernel = self.walk.world.kernel();
        let common = "--vcpus 1 --memory 64M --agent none --display none --restart 100/1m";
        let command = format!(
            "vm create {name} {common} --kernel {} {flags} {stopped}",
            kernel.display()
        );
        self.set_power(&command, stopped.is_empty())
    }

    fn delete(&mut self, vm: &Vm) -> Step {
        (self.subject.power_on, self.subject.is_wanted) = (None, false);
        self.act(&format!("vm delete {} --force", vm.name))
    }

    fn set_power(&mut self, command: &str, is_on: bool) -> Step {
        let outcome = self.act(command)?;
        match outcome {
            Outcome::Done(_) => self.subject.power_on = Some(is_on),
            Outcome::Refused(_) => {}
            _ if self.subject.power_on == Some(is_on) => {}
            Outcome::Failed(_) | Outcome::Unanswered(_) => self.subject.power_on = None,
        }
        Ok(outcome)
    }

    /// Applies the VM's own export, with one change.
    fn apply(&mut self, name: &str) -> Step {
        let exported = self.act(&format!("export vm {name}"))?;
        let Outcome::Done(serde_json::Value::String(text)) = &exported else {
            return Ok(exported);
        };
        let memory = self.one_of(&[64, 72, 88]);
        let change = |line: &str| match line.split_once("memory_mb:") {
            Some((indent, _)) => format!("{indent}memory_mb: {memory}\n"),
            None if line.starts_with("environment:") => String::new(),
            None => format!("{line}\n"),
        };
        let file = format!("environment: {name}\n{}", text.lines().map(change).collect::<String>());
        let path = self.walk.world.cluster.lab().directory().join(format!("{name}.yaml"));
        std::fs::write(&path, file).map_err(|error| (Category::Crash, error.to_string()))?;
        self.act(&format!("apply --yes --file {}", path.display()))
    }

    fn bind_to_hosts(&mut self, vm: &Vm) -> Step {
        let (name, host, other) = (&vm.name, &vm.host, self.other_host(vm));
        let rule = match self.random.random_range(0..6) {
            0..3 if !host.is_empty() => format!("--host {host}"),
            3 if !host.is_empty() => format!("--host {host} --host {other}"),
            4 => format!("--prefer-host {other}"),
            _ => "--set affinity.hosts=".to_owned(),
        };
        self.act(&format!("vm update {name} {rule}"))
    }

    fn relate(&mut self, name: &str) -> Step {
        let walk = self.walk;
        let vms = walk.world.read(async |client| client.list_vms().await);
        // A VM with a bad copy has to stay free to move.
        let is_candidate = |other: &Vm| other.name != name && walk.phase(&other.id) == Phase::Healed;
        let others = vms.into_iter().flatten().flatten().filter(is_candidate);
        let flag = self.one_of(&[
            "--apart-from",
            "--apart-from",
            "--prefer-apart-from",
            "--prefer-together-with",
            "",
        ]);
        match others.choose(&mut self.random) {
            Some(other) if !flag.is_empty() => self.act(&format!("vm update {name} {flag} {}", other.name)),
            _ => self.act(&format!("vm update {name} --set affinity.apart_from=")),
        }
    }

    fn add_disk(&mut self, vm: &Vm) -> Step {
        let (name, disk, pool) = (&vm.name, self.new_name("extra"), first_pool(vm).unwrap_or("default"));
        self.subject.ledger.add_disk(&disk);
        self.act(&format!(
            "vm update {name} --disk name={disk},serial={disk},size={DISK_SIZE},pool={pool}"
        ))
    }

    fn snapshot(&mut self, name: &str) -> Step {
        let snapshot = self.new_name("s");
        let outcome = self.act(&format!("vm snapshot create {name} {snapshot}"))?;
        if outcome.is_done() {
            self.subject.snapshots.insert(snapshot, self.subject.ledger.point());
        }
        Ok(outcome)
    }

    fn revert(&mut self, name: &str) -> Step {
        let snapshot = self.some_snapshot().unwrap_or_default();
        let contents = self.subject.snapshots.get(&snapshot).cloned().unwrap_or_default();
        self.replace_disks(
            &format!("vm snapshot revert {name} {snapshot} --discard-undo"),
            contents,
        )
    }

    fn replace_disks(&mut self, command: &str, contents: Contents) -> Step {
        let contents = contents.without_unseen_disks();
        self.subject.ledger.begin_replacement(contents.clone());
        let outcome = self.act(command)?;
        let replaced = self.subject.ledger.point().limited_to(&contents);
        self.subject.ledger.end_replacement(outcome.is_done());
        if !matches!(outcome, Outcome::Refused(_)) {
            // The other snapshots go with the disks that a restore or an undo replaces.
            let keeps_snapshots = command.starts_with("vm snapshot") && !command.contains(&format!(" {UNDO} "));
            let snapshots = &mut self.subject.snapshots;
            snapshots.retain(|name, _| keeps_snapshots && name != UNDO);
            snapshots.extend(outcome.is_done().then(|| (UNDO.to_owned(), replaced)));
        }
        Ok(outcome)
    }

    fn clone_vm(&mut self, name: &str) -> Step {
        let (copy, stopped) = (self.new_vm_name(), self.one_of(&["", "", "--stopped"]));
        let snapshot = self.some_snapshot().filter(|_| self.random.random());
        let flag = snapshot.as_ref().map(|it| format!("--snapshot {it}"));
        let outcome = self.act(&format!(
            "vm clone {name} {copy} {stopped} {}",
            flag.unwrap_or_default()
        ))?;
        let contents = snapshot.and_then(|it| self.subject.snapshots.get(&it).cloned());
        let contents = contents.unwrap_or_else(|| self.subject.ledger.point());
        self.adopt_copy(copy, contents, &outcome)?;
        Ok(outcome)
    }

    fn move_command(&mut self, action: Action, vm: &Vm) -> String {
        let name = &vm.name;
        let host = self.other_host(vm);
        let host = self.random.random_ratio(2, 3).then_some(host);
        let mut pools = self.walk.world.pools();
        pools.retain(|pool| Some(*pool) != first_pool(vm));
        match action {
            Action::MoveDisk => format!("vm move-disk {name} {} --allow-unprotected", self.one_of(&pools)),
            Action::MigrateCold => format!("vm migrate {name} {} --cold", host.unwrap_or_default()),
            _ => format!("vm migrate {name} {}", host.unwrap_or_default()),
        }
    }

    /// Begins something that takes a while, and cancels it at a random time.
    fn cancel(&mut self, vm: &Vm) -> Step {
        let command = match self.random.random_range(0..4) {
            0 => format!("backup create {}", vm.name),
            1 => self.move_command(Action::MoveDisk, vm),
            2 if vm.power_on => self.move_command(Action::Migrate, vm),
            _ => self.move_command(Action::MigrateCold, vm),
        };
        let (world, ms) = (self.walk.world, self.random.random_range(500..2500));
        let mut outcome = world.command(&vm.name, &format!("{command} --timeout {ms}ms"));
        let open = world.read(async |client| client.open_operations().await);
        // A cold migration, or one of its steps.
        let open = open.into_iter().flatten().flatten();
        if let Some(operation) = open.filter(|it| is_about(it, &vm.name)).choose(&mut self.random) {
            // Whoever cancels a start wants the VM off, unless it is too late for that.
            self.subject.power_on.take_if(|_| operation.kind == "start");
            outcome = self.act(&format!("op cancel {}", operation.id))?;
        }
        self.subject.is_steady = false;
        self.wait_until_idle()?;
        Ok(outcome)
    }

    fn drill(&mut self, name: &str) -> Step {
        let outcome = self.act("cluster drill --no-wait")?;
        let (Outcome::Done(drill), world) = (&outcome, self.walk.world) else {
            return Ok(outcome);
        };
        let (id, seconds) = (
            drill["id"].as_str().unwrap_or_default(),
            self.random.random_range(1..60),
        );
        world.command(name, &format!("op wait {id} --timeout {seconds}s"));
        // A storm may swallow the request.
        (0..5).find(|_| world.command(name, &format!("op cancel {id}")).is_done());
        let ended = world.read(async |client| client.operation(id).await).ok().flatten();
        let items = ended.into_iter().flat_map(|it| it.items);
        match items
            .flat_map(|it| it.findings)
            .find(|it| it.remedy.contains("this is a bug"))
        {
            Some(finding) => Err((Category::LostWrite, format!("a drill has found: {finding:?}"))),
            None => Ok(outcome),
        }
    }

    fn back_up(&mut self, name: &str) -> Step {
        let outcome = self.act(&format!("backup create {name}"))?;
        if let Outcome::Done(operation) = &outcome {
            let id = backup_id(operation)?;
            self.subject.has_unread_backup = true;
            self.subject.backups.push((id, self.subject.ledger.point()));
        }
        Ok(outcome)
    }

    fn restore(&mut self, action: Action, name: &str) -> Step {
        let backups = &self.subject.backups;
        let backup = match std::mem::take(&mut self.subject.has_unread_backup) {
            true => backups.last(),
            false => backups.choose(&mut self.random),
        };
        let (id, contents) = backup.cloned().unwrap_or_default();
        let command = format!("backup restore {name} --backup {id}");
        match action {
            Action::RestoreLive => self.replace_disks(&format!("{command} --discard-undo --live"), contents),
            Action::RestoreAs => {
                let (copy, start) = (self.new_vm_name(), self.one_of(&["", "--start", "--live"]));
                let rules = self.one_of(&["", "--drop-affinity"]);
                let outcome = self.act(&format!("{command} --as {copy} {start} {rules}"))?;
                self.adopt_copy(copy, contents, &outcome)?;
                Ok(outcome)
            }
            _ => self.replace_disks(&format!("{command} --discard-undo"), contents),
        }
    }

    /// The ledger is not told, because the guest has to find all its writes.
    fn hand_over(&mut self, vm: &Vm) -> Step {
        let (walk, name) = (self.walk, &vm.name);
        let mut outcome = self.act(&format!("backup hand-over {name}"))?;
        if matches!(outcome, Outcome::Refused(_)) {
            return Ok(outcome);
        }
        if outcome.is_done() {
            let flags = self.one_of(&[
                "reclaim",
                "take-over --discard-undo",
                "take-over --discard-undo --copy-first",
            ]);
            self.subject.snapshots.retain(|_, _| flags == "reclaim");
            outcome = self.act(&format!("backup {flags} {name}"))?;
        }
        if !outcome.is_done() {
            self.subject.power_on = None;
            let is_back = || {
                let Outcome::Done(states) = walk.world.query("backup status") else {
                    return false;
                };
                let mut states = states.as_array().into_iter().flatten();
                !states.any(|it| it["vm_name"] == **name && it["transfer"].as_str().is_some_and(|it| !it.is_empty()))
            };
            let reclaim = || {
                walk.world
                    .command(name, &format!("backup reclaim {name} --force --timeout 10s"))
                    .to_string()
            };
            walk.weather
                .wait(|| is_back().then_some(()).ok_or_else(reclaim))
                .map_err(|text| (Category::Stuck, text))?;
        }
        Ok(outcome)
    }

    /// No fault damages more than one copy.
    fn scrub(&mut self, name: &str) -> Step {
        match self.act(&format!("vm scrub {name}"))? {
            Outcome::Done(it) if !it["step"].as_str().is_some_and(|step| step.contains("no damage")) => {
                Err((Category::LostWrite, format!("the scrub says: {}", it["step"])))
            }
            outcome => Ok(outcome),
        }
    }

    fn export(&mut self, vm: &Vm) -> Step {
        let name = &vm.name;
        let scratch = tempfile::tempdir_in(self.walk.world.cluster.lab().directory()).map_err(unreadable)?;
        let directory = scratch.path().join("export");
        let outcome = self.act(&format!("vm export {name} {}", directory.display()))?;
        if !outcome.is_done() {
            return Ok(outcome);
        }
        let disks = read_export(&directory, vm)?;
        self.subject.ledger.check_same_moment(&disks)?;
        let checked = self.subject.ledger.point().check(&disks);
        checked.map_err(|wrong| (Category::WrongPoint, format!("in the export, {wrong}")))?;
        Ok(outcome)
    }
}

pub fn backup_id(operation: &serde_json::Value) -> Result<String, Violation> {
    let id = operation["step"]
        .as_str()
        .and_then(|it| it.strip_prefix("backup ")?.split(':').next());
    id.map(str::to_owned)
        .ok_or_else(|| (Category::Failed, format!("the backup has no ID: {operation}")))
}

fn unreadable(error: std::io::Error) -> Violation {
    (Category::Crash, format!("reading an export: {error}"))
}

/// The state of each disk in an export of a VM.
pub fn read_export(directory: &Path, vm: &Vm) -> Result<BTreeMap<String, Stamp>, Violation> {
    let mut disks = BTreeMap::new();
    for disk in disk_names(vm) {
        let stamp = match std::fs::read(directory.join(format!("{disk}.raw"))) {
            // A disk that was added to a stopped VM does not exist yet.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Stamp::default()),
            Ok(image) if has_mark(&image) => Err("it has the damage of one copy".to_owned()),
            image => plasmavmc_tiny::inspect(&image.map_err(unreadable)?).map_err(|it| it.to_string()),
        };
        let stamp = stamp.map_err(|it| (Category::WrongPoint, format!("the export of {disk}: {it}")))?;
        disks.insert(disk, stamp);
    }
    Ok(disks)
}
