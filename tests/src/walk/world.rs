//! The cluster of a walk: what a seed draws of it, how it is set up, and how it is called.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use rand::RngExt;
use rand::rngs::StdRng;
use serde_json::Value;
use tokio::runtime::Handle;
use tonic::{Code, Status};

use super::Options;
use super::cheap_key::make_cheap;
use super::record::{Category, Record};
use crate::lab::ceph::{CEPH_POOL, CephLab};
use crate::lab::cluster::node::SPARE_POOL;
use crate::lab::cluster::{Client, NamespaceCluster, SHARED_POOL, run_tool, until};
use crate::lab::hosts::HostDiskKind;

pub const MEMBERS: usize = 3;
pub const DISK_SIZE: &str = "16M";
pub const LOCAL_POOLS: [&str; 2] = ["default", SPARE_POOL];
const POOLS_BYTES: u64 = 4 << 30;
const STORE_BYTES: u64 = 2 << 30;
/// What a cheap SSD writes once its cache is full, and the speed of a cheap switch.
const CHEAP_DISK_MB_PER_S: u64 = 40;
const CHEAP_LINK_MBIT: u32 = 1000;
const READ_TIMEOUT: Duration = Duration::from_secs(3);
const SETUP_TIMEOUT: Duration = Duration::from_secs(120);
/// Far more than the CLI is told to wait.
const COMMAND_TIMEOUT: &str = "5m";
const IMAGE: &str = "blank";
/// What runs only for a VM.
const VM_PROGRAMS: [&str; 5] = [
    "qemu-system-x86_64",
    "qemu-storage-daemon",
    "qemu-img",
    "plasmavmc-backup",
    "swtpm",
];

/// What a VM is created as. Actions may change it afterwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Kind {
    Diskless,
    Local,
    Replicated,
    ThreeReplicas,
    TwoDisks,
    FromImage,
    Raw,
    Scsi,
    Sata,
    Uefi,
    Tpm,
    /// With a network card too.
    CloudInit,
    Shared,
    Ceph,
}

impl Kind {
    /// The names of its disks, and the flags of `vm create`.
    pub fn flags(self, cache: &str) -> (&'static [&'static str], String) {
        let (disks, disk, more): (&[&str], _, _) = match self {
            Self::Diskless => (&[], String::new(), ""),
            Self::Local => (&["root"], String::new(), "--replicas 1"),
            Self::Replicated => (&["root"], String::new(), "--replicas 2"),
            Self::ThreeReplicas => (&["root"], String::new(), "--replicas 3"),
            Self::TwoDisks => (&["root", "data"], String::new(), ""),
            Self::FromImage => (&["root"], format!(",image={IMAGE}"), ""),
            Self::Raw => (&["root"], ",format=raw".to_owned(), ""),
            Self::Scsi => (&["root"], ",bus=virtio-scsi".to_owned(), ""),
            Self::Sata => (&["root"], ",bus=sata".to_owned(), ""),
            Self::Uefi => (&["root"], String::new(), "--uefi"),
            Self::Tpm => (&["root"], String::new(), "--tpm"),
            Self::CloudInit => (&["root"], String::new(), "--user walker --nic user"),
            Self::Shared => (&["root"], format!(",pool={SHARED_POOL}"), ""),
            Self::Ceph => (&["root"], format!(",pool={CEPH_POOL}"), ""),
        };
        let flag = |name: &&str| format!("--disk name={name},serial={name},size={DISK_SIZE},cache={cache}{disk} ");

        (disks, disks.iter().map(flag).collect::<String>() + more)
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Plan {
    has_witness: bool,
    has_ceph: bool,
    has_short_timings: bool,
    has_cheap_hardware: bool,
}

impl Plan {
    pub fn draw(random: &mut StdRng, options: &Options) -> Self {
        Self {
            has_witness: random.random_ratio(1, 4),
            has_ceph: random.random_ratio(1, 3) && !options.without_ceph,
            has_short_timings: random.random_ratio(1, 3),
            has_cheap_hardware: random.random_ratio(2, 3) && !options.without_hesitation,
        }
    }
}

impl fmt::Display for Plan {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hosts = if self.has_witness {
            "two hosts and a witness"
        } else {
            "three hosts"
        };
        let ceph = if self.has_ceph { "with" } else { "without" };
        let timings = if self.has_short_timings { "short" } else { "default" };
        let hardware = if self.has_cheap_hardware { "cheap" } else { "fast" };
        write!(
            out,
            "{hosts}, {ceph} Ceph, {timings} timings, {hardware} disks and links"
        )
    }
}

/// How a command of the CLI has ended.
#[derive(Debug, Clone)]
pub enum Outcome {
    Done(Value),
    /// Nothing was changed.
    Refused(Error),
    /// It was accepted, and its operation has failed.
    Failed(Error),
    /// No server said whether it has happened.
    Unanswered(Error),
}

#[derive(Debug, Clone)]
pub struct Error {
    pub reason: String,
    pub message: String,
}

impl Outcome {
    fn of(output: &std::process::Output) -> Self {
        let last_value = |bytes| {
            serde_json::Deserializer::from_slice(bytes)
                .into_iter::<Value>()
                .map_while(Result::ok)
                .last()
        };
        if output.status.success() {
            let text = || String::from_utf8_lossy(&output.stdout).into();
            return Self::Done(last_value(&output.stdout).unwrap_or_else(text));
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        let json = stderr
            .lines()
            .rev()
            .find_map(|line| serde_json::from_str::<Value>(line).ok());
        let json = &json.or_else(|| last_value(&output.stdout)).unwrap_or_default()["error"];
        let error = Error {
            reason: json["reason"].as_str().unwrap_or_default().to_owned(),
            message: json["message"].as_str().unwrap_or(&stderr).to_owned(),
        };
        match output.status.code() {
            Some(5 | 6) => Self::Unanswered(error),
            Some(2 | 3 | 4 | 7) if json["operation"].is_null() => Self::Refused(error),
            _ => Self::Failed(error),
        }
    }

    pub fn name(&self) -> &'static str {
        match self {
            Self::Done(_) => "done",
            Self::Refused(_) => "refused",
            Self::Failed(_) => "failed",
            Self::Unanswered(_) => "unanswered",
        }
    }

    pub fn is_done(&self) -> bool {
        matches!(self, Self::Done(_))
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Done(_) => write!(out, "done"),
            Self::Refused(it) | Self::Failed(it) | Self::Unanswered(it) => {
                write!(out, "{} ({}): {}", self.name(), it.reason, it.message)
            }
        }
    }
}

/// Hosts whose pools and store lose their page cache in a power cut.
pub fn build(plan: Plan) -> Result<NamespaceCluster> {
    let cluster = NamespaceCluster::build_with_pool(MEMBERS, HostDiskKind::Directory)?.with_spare_pool()?;
    for (index, host) in cluster.lab().hosts().iter().enumerate() {
        let directory = cluster.server_dir(index);
        host.assign_identity()?;
        let partitions = [
            (directory.join("pools"), POOLS_BYTES),
            (directory.join("chainfire"), STORE_BYTES),
        ];
        if plan.has_cheap_hardware {
            host.make_cheap_disk(&partitions, CHEAP_DISK_MB_PER_S)?;
            cluster.lab().limit_inbound(index, CHEAP_LINK_MBIT)?;
        } else {
            for (directory, bytes) in &partitions {
                host.make_volatile(directory, *bytes)?;
            }
        }
        let pools = host.volatile_from_outside().context("the host is off")?;
        for pool in LOCAL_POOLS {
            std::fs::create_dir(pools.join(pool))?;
        }
    }
    Ok(cluster)
}

/// The logs of the programs on all hosts of a lab, each with a name of its own.
pub fn logs(lab: &Path) -> impl Iterator<Item = (String, PathBuf)> {
    let entries = |directory: PathBuf| std::fs::read_dir(directory).into_iter().flatten().flatten();
    (0..MEMBERS).flat_map(move |host| {
        let directory = lab.join(format!("h{host}"));
        let all = entries(directory.join("disk/plasmavmc/guard")).chain(entries(directory));
        all.filter(|it| it.path().extension().is_some_and(|it| it == "log"))
            .map(move |it| (format!("h{}-{}", host + 1, it.file_name().display()), it.path()))
    })
}

/// Whether a line of a log tells of a panic, or of a QEMU that has ended by a signal that no fault sends.
fn is_crash(line: &str) -> bool {
    use rustix::process::Signal;
    let signals = [
        Signal::ABORT,
        Signal::SEGV,
        Signal::BUS,
        Signal::ILL,
        Signal::FPE,
        Signal::SYS,
    ];
    let names_signal = |signal: &Signal| line.contains(&format!("Signal({})", signal.as_raw()));
    line.contains("panicked") || signals.iter().any(names_signal)
}

fn tells_of_lost_lease(line: &str) -> bool {
    let messages = ["freezing the VM", "frozen by the guard", "host session lost"];
    messages.iter().any(|message| line.contains(message))
}

pub struct World<'a> {
    pub cluster: &'a NamespaceCluster,
    pub ceph: Option<CephLab>,
    /// The members that run VMs; a witness is the last member.
    pub hosts: usize,
    /// So short that a busy host may be fenced without a fault.
    pub has_short_timings: bool,
    /// Only those disks can stand still.
    pub has_cheap_hardware: bool,
    record: &'a Record,
    runtime: Handle,
    clients: Vec<Client>,
    /// The server that is asked first. Commands take turns; reads stay with one that answers.
    next_server: AtomicUsize,
    reader: AtomicUsize,
}

impl<'a> World<'a> {
    pub async fn start(cluster: &'a NamespaceCluster, plan: Plan, record: &'a Record) -> Result<Self> {
        let ceph = plan.has_ceph.then(|| CephLab::start(cluster.lab(), false));
        let join_args: &[&str] = if plan.has_witness { &["--witness"] } else { &[] };
        cluster.form_with_join_args(join_args).await?;
        let client = |member| cluster.client_with_timeout(member, READ_TIMEOUT);
        let world = Self {
            cluster,
            ceph: ceph.transpose()?,
            hosts: MEMBERS - usize::from(plan.has_witness),
            has_short_timings: plan.has_short_timings,
            has_cheap_hardware: plan.has_cheap_hardware,
            record,
            runtime: Handle::current(),
            clients: (0..MEMBERS).map(client).collect::<Result<_>>()?,
            next_server: AtomicUsize::new(0),
            reader: AtomicUsize::new(0),
        };
        std::fs::write(world.kernel(), plasmavmc_tiny::KERNEL)?;
        let lab = cluster.lab().directory().display();
        let image = format!("{lab}/{IMAGE}.qcow2");
        run_tool(
            "qemu-img",
            &["create", "-q", "-f", "qcow2", &image, DISK_SIZE],
            cluster.lab().directory(),
        )?;
        world.add_backup_target()?;
        let mut commands = vec![format!("image import {image}")];
        if let Some(ceph) = &world.ceph {
            commands.push(format!("pool add {CEPH_POOL} {}", ceph.pool_flags()?));
        }
        if plan.has_short_timings {
            commands.push("cluster set-timings --heartbeat 500ms --freeze-after 3s --failover-after 4s".to_owned());
        }
        for command in commands {
            let outcome = world.command("", &command);
            ensure!(outcome.is_done(), "{command}: {outcome}");
        }
        until("all hosts to offer all pools", SETUP_TIMEOUT, async || {
            let hosts = world.clients[0].list_hosts().await?;
            let shared = 1 + usize::from(plan.has_ceph);
            let ready = hosts.iter().filter(|host| host.shared_pools.len() == shared);
            ensure!(ready.count() == world.hosts, "{hosts:?}");
            Ok(())
        })
        .await?;
        Ok(world)
    }

    fn add_backup_target(&self) -> Result<()> {
        let repository = self.repository();
        match self.command("", &format!("backup target add backups {}", repository.display())) {
            Outcome::Done(added) => make_cheap(&repository, added["key"].as_str().context("it has no key")?),
            outcome => bail!("adding the backup target: {outcome}"),
        }
    }

    pub fn repository(&self) -> PathBuf {
        self.cluster.lab().directory().join("backups")
    }

    pub fn kernel(&self) -> PathBuf {
        self.cluster.lab().directory().join("kernel")
    }

    pub fn kinds(&self) -> Vec<Kind> {
        let is_possible = |kind: &Kind| match kind {
            Kind::Ceph => self.ceph.is_some(),
            Kind::ThreeReplicas => self.hosts > 2,
            _ => true,
        };
        Kind::value_variants().iter().copied().filter(is_possible).collect()
    }

    pub fn pools(&self) -> Vec<&'static str> {
        let ceph = self.ceph.iter().map(|_| CEPH_POOL);
        ["default", SPARE_POOL, SHARED_POOL].into_iter().chain(ceph).collect()
    }

    pub fn runtime_directories(&self) -> Vec<PathBuf> {
        let directory = |host| self.cluster.dir_from_outside(host).join("run/vms");
        (0..self.hosts).map(directory).collect()
    }

    /// Runs a command of the CLI, whose words have no spaces, and adds it to the history of a VM.
    pub fn command(&self, vm: &str, command: &str) -> Outcome {
        let begun = Instant::now();
        let outcome = self.query(command);
        let comment = format!("after {:.1} s {outcome}", begun.elapsed().as_secs_f64());
        self.record.note(vm, &format!("plasmavmc {command}"), &comment);
        outcome
    }

    /// The same without the history.
    pub fn query(&self, command: &str) -> Outcome {
        let first = self.next_server.fetch_add(1, Ordering::Relaxed);
        let address = |turn| self.cluster.api_address((first + turn) % MEMBERS);
        let mut cli = Command::new("timeout");
        cli.args(["--foreground", COMMAND_TIMEOUT])
            .arg(&self.cluster.programs().cli)
            .env(
                "PLASMAVMC_SERVER",
                (0..MEMBERS).map(address).collect::<Vec<_>>().join(","),
            )
            .env("PLASMAVMC_AUTHORITY", self.cluster.ca_dir(0))
            .args(["--output", "json"])
            .args(if command.contains("--timeout") {
                &[][..]
            } else {
                &["--timeout", "60s"]
            })
            .args(command.split_whitespace());
        match cli.stdin(Stdio::null()).output() {
            Ok(output) => Outcome::of(&output),
            Err(error) => Outcome::Failed(Error {
                reason: String::new(),
                message: format!("cannot start the CLI: {error}"),
            }),
        }
    }

    /// Makes a call that changes nothing. If it fails, the next one goes to another server. None: not found.
    pub fn read<T>(&self, call: impl AsyncFnOnce(&Client) -> Result<T, Status>) -> Result<Option<T>, String> {
        let server = self.reader.load(Ordering::Relaxed);
        match self.runtime.block_on(call(&self.clients[server])) {
            Ok(answer) => Ok(Some(answer)),
            Err(status) if status.code() == Code::NotFound => Ok(None),
            Err(status) => {
                self.reader.store((server + 1) % MEMBERS, Ordering::Relaxed);
                Err(format!("h{} answers: {}", server + 1, status.message()))
            }
        }
    }

    /// The files of a replica that was given up stay, for the user to delete.
    pub fn remove_aside_files(&self, vm_id: &str) -> Result<()> {
        for host in 0..self.hosts {
            for pool in LOCAL_POOLS {
                let entries = std::fs::read_dir(self.cluster.local_pool(host).join(pool))?;
                for path in entries.flatten().map(|entry| entry.path()) {
                    let name = path.to_string_lossy();
                    if name.contains(vm_id) && name.contains(".aside-") {
                        // What stays is reported as a leftover. The state of a TPM is a directory.
                        let _ = std::fs::remove_file(&path).or_else(|_| std::fs::remove_dir_all(&path));
                    }
                }
            }
        }
        Ok(())
    }

    /// The error lists what is left of VMs.
    pub fn check_empty(&self) -> Result<(), String> {
        let vms = self.read(async |client| client.list_vms().await)?.unwrap_or_default();
        let status = self.read(async |client| client.status().await)?.unwrap_or_default();
        let open = self
            .read(async |client| client.open_operations().await)?
            .unwrap_or_default();
        let mut left: Vec<String> = vms.iter().map(|vm| format!("VM {}", vm.name)).collect();
        left.extend(open.iter().map(|it| format!("a {} of {}", it.kind, it.vm_name)));
        left.extend(
            status
                .problems
                .into_iter()
                .filter(|it| !it.vm.is_empty())
                .map(|it| it.text),
        );
        let mut pools = vec![self.cluster.lab().directory().join(SHARED_POOL)];
        for host in 0..self.hosts {
            let running = |program: &&str| !self.cluster.program_pids(host, program).is_empty();
            let programs = VM_PROGRAMS.into_iter().filter(running);
            left.extend(programs.map(|program| format!("{program} on h{}", host + 1)));
            let local = self.cluster.local_pool(host);
            pools.extend([local.join("default"), local.join(SPARE_POOL)]);
        }
        for directory in pools.into_iter().chain(self.runtime_directories()) {
            let entries = std::fs::read_dir(&directory).map_err(|it| format!("{}: {it}", directory.display()))?;
            let is_of_vm = |name: &str| name != ".plasmavmc" && !name.contains("image");
            let entries = entries
                .flatten()
                .filter(|it| is_of_vm(&it.file_name().to_string_lossy()));
            left.extend(entries.map(|it| it.path().display().to_string()));
        }
        if let Some(ceph) = &self.ceph {
            let listed = ceph.run("rbd ls vms").map_err(|error| format!("{error:#}"))?;
            let images = listed.lines().filter(|name| !name.contains("image"));
            left.extend(images.map(|name| format!("{name} in Ceph")));
        }
        left.is_empty().then_some(()).ok_or_else(|| left.join(", "))
    }

    /// How often hosts have told of a lease that ran out.
    pub fn freezes(&self) -> usize {
        self.lost_leases().len()
    }

    /// The lines of the logs that tell of a frozen VM or a fenced host, with the names of their logs.
    pub fn lost_leases(&self) -> BTreeSet<String> {
        let mut lines = BTreeSet::new();
        for (name, log) in logs(self.cluster.lab().directory()) {
            let text = std::fs::read(log).unwrap_or_default();
            let text = String::from_utf8_lossy(&text);
            let found = text.lines().filter(|line| tells_of_lost_lease(line));
            lines.extend(found.map(|line| format!("{name}: {line}")));
        }
        lines
    }

    /// Whether each host has opened a session since its server started. After a reboot that takes seconds, in which
    /// the status still shows its old session as online.
    pub fn have_hosts_opened_sessions(&self) -> bool {
        let names = Vec::from_iter((1..=self.hosts).map(|number| format!("h{number}-plasmavmc-server.log")));
        let mut servers = logs(self.cluster.lab().directory()).filter(|(name, _)| names.contains(name));
        servers.all(|(_, log)| {
            let text = std::fs::read(log).unwrap_or_default();
            let text = String::from_utf8_lossy(&text);
            text.rfind("host session opened") > text.rfind("listening address=")
        })
    }

    pub fn check_logs(&self) {
        for (name, log) in logs(self.cluster.lab().directory()) {
            let text = std::fs::read(log).unwrap_or_default();
            let text = String::from_utf8_lossy(&text);
            if let Some(line) = text.lines().find(|line| is_crash(line)) {
                self.record.report(Category::Crash, "", &format!("{name}: {line}"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use plasmavmc_kvm::machine::QemuPhase;
    use plasmavmc_types::QemuExit;

    #[test]
    fn a_qemu_that_aborts_is_a_crash_and_one_that_is_killed_is_not() {
        let line = |signal| format!("QEMU exited cause={:?}", QemuPhase::Gone(QemuExit::Signal(signal)));
        assert!(super::is_crash(&line(6)) && super::is_crash(&line(11)));
        assert!(!super::is_crash(&line(9)));
    }
}
