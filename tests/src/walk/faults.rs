//! The faults of a storm. Each aims at an action that is running, lasts for a drawn time, and is then repaired.

use std::collections::BTreeSet;
use std::fs::File;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};
use clap::ValueEnum;
use parking_lot::Mutex;
use plasmavmc_proto::api::Vm;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rustix::fs::FallocateFlags;
use rustix::process::{Pid, Signal, kill_process};

use super::Walk;
use super::actions::Action;
use super::judge::{has_other_replica, has_to_fail_over, is_recovering};
use super::record::Category;
use super::weather::{Activity, pause};
use super::world::MEMBERS;
use super::{backup_target, disks};

const STORM: Duration = Duration::from_secs(45);
/// How long a calm lasts after every lane has seen its VM recover.
const CALM: Duration = Duration::from_secs(12);
const POLL_INTERVAL: Duration = Duration::from_millis(40);
/// Many times what a failover takes with the default timings.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(40);
/// How long a disk may stand still, and the switch be silent, at no cost to a VM.
const HARMLESS_STALL_MS: u64 = 25_000;
const HARMLESS_SILENCE_MS: u64 = 2000;
/// The programs that work on disks beside QEMU.
const DISK_PROGRAMS: [&str; 3] = ["qemu-storage-daemon", "qemu-img", "plasmavmc-backup"];

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Fault {
    PowerCut,
    /// A power cut that lasts until the VMs of the host run elsewhere.
    DeadHost,
    /// Of all members, or all but one.
    Blackout,
    /// In half of the cases with its guard.
    ServerKilled,
    ServerStopped,
    GuardKilled,
    QemuKilled,
    QemuStopped,
    DiskProgramsKilled,
    DiskProgramsStopped,
    /// From the other members, and in half of the cases from Ceph too.
    HostCutOff,
    /// Between two members, in one direction or both.
    LinkCut,
    SlowLink,
    /// The switch passes nothing between the members, and the links keep their carrier.
    SwitchSilent,
    /// The one disk of a host, with its store and its pools.
    DiskStalls,
    /// Those of two members, or of all.
    DisksStall,
    FullPool,
    /// The only monitor, or the only OSD.
    CephDaemonKilled,
    /// One directory of the backup target can be neither listed nor read.
    TargetFails,
    /// Whoever opens the backup target gets no answer.
    TargetHangs,
    /// Not a fault, but to the VMs of the host it comes as unasked as one.
    Drain,
    /// Its free space is just above the limit at which guests are paused, or that at which replicas are dropped.
    SmallPool,
    /// This one and the following strike one copy of one VM.
    FailingWrites,
    FailingFlushes,
    DamagedData,
    DamagedHeader,
    LostFile,
    /// All volumes and layers of the copy.
    RemovedFiles,
}

impl Fault {
    pub fn all(walk: &Walk<'_>) -> impl Iterator<Item = Self> + use<> {
        let has_ceph = walk.world.ceph.is_some();
        let (without, only) = (walk.options.without_disk_faults, walk.options.only_disk_faults);
        let (can_stall, may_hesitate) = (walk.world.has_cheap_hardware, !walk.options.without_hesitation);
        let is_possible = move |fault: &Self| match fault {
            Self::CephDaemonKilled => has_ceph,
            Self::DiskStalls | Self::DisksStall => can_stall,
            Self::SwitchSilent => may_hesitate,
            _ => true,
        };
        let all = Self::value_variants().iter().copied();
        all.filter(is_possible)
            .filter(move |fault| if fault.is_of_disks() { !without } else { !only })
    }

    /// Whether it may aim at this action.
    pub fn suits(self, action: Action) -> bool {
        match self.leaves_damage() {
            true => action.keeps_replicas(),
            false => !self.is_of_disks() || action != Action::Create,
        }
    }

    pub fn leaves_damage(self) -> bool {
        matches!(
            self,
            Self::DamagedData | Self::DamagedHeader | Self::LostFile | Self::RemovedFiles
        )
    }

    fn is_of_one_copy(self) -> bool {
        self.leaves_damage() || matches!(self, Self::FailingWrites | Self::FailingFlushes)
    }

    /// These have storms of their own, because most other faults could take away the good copy.
    fn is_of_disks(self) -> bool {
        self.is_of_one_copy() || self == Self::SmallPool
    }

    fn is_hesitation(self) -> bool {
        matches!(self, Self::SwitchSilent | Self::DiskStalls | Self::DisksStall)
    }

    /// The walk would resume a QEMU that another fault has made its host freeze, and it cannot demand a failover of a
    /// cluster that has lost more. A small pool, or a server that strace slows down, could cost a damaged VM its good copy.
    /// The lab cannot cut the power of a host whose disk stands still.
    fn needs_to_be_alone(self) -> bool {
        matches!(
            self,
            Self::DisksStall
                | Self::DeadHost
                | Self::Blackout
                | Self::QemuStopped
                | Self::SmallPool
                | Self::FailingFlushes
        )
    }

    fn is_of_all_hosts(self) -> bool {
        matches!(
            self,
            Self::Blackout
                | Self::SwitchSilent
                | Self::DisksStall
                | Self::CephDaemonKilled
                | Self::TargetFails
                | Self::TargetHangs
        )
    }

    fn reboots(self) -> bool {
        matches!(self, Self::PowerCut | Self::DeadHost | Self::Blackout)
    }

    fn is_of_network(self) -> bool {
        matches!(self, Self::HostCutOff | Self::LinkCut | Self::SwitchSilent)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Storm {
    Mixed,
    OfDisks,
    /// Disks and links hesitate, one at a time and for no longer than the cluster has to bear. No VM may notice.
    Harmless,
}

impl Storm {
    fn draw(walk: &Walk<'_>, random: &mut StdRng) -> Self {
        let options = walk.options;
        if options.only_disk_faults {
            Self::OfDisks
        } else if walk.judges_harm() && random.random_ratio(1, 3) {
            Self::Harmless
        } else if !options.without_disk_faults && random.random_ratio(1, 3) {
            Self::OfDisks
        } else {
            Self::Mixed
        }
    }

    fn has(self, fault: Fault) -> bool {
        match self {
            Self::Mixed => !fault.is_of_disks(),
            Self::OfDisks => fault.is_of_disks(),
            Self::Harmless => fault.is_hesitation(),
        }
    }
}

type Links = BTreeSet<(usize, usize)>;

struct Director<'a> {
    walk: &'a Walk<'a>,
    /// The faults that have not been repaired, with their hosts.
    active: Mutex<Vec<(Fault, usize)>>,
    /// The links that each of them has cut.
    cuts: Mutex<Vec<Links>>,
    /// In this storm.
    had_blackout: AtomicBool,
    /// The host that has last lost its power in this storm.
    rebooted: Mutex<Option<usize>>,
}

/// Makes storms and calms until the walk is over.
pub fn direct(walk: &Walk<'_>, mut random: StdRng) {
    let director = Director {
        walk,
        active: Mutex::default(),
        cuts: Mutex::default(),
        had_blackout: AtomicBool::new(false),
        rebooted: Mutex::default(),
    };
    let weather = &walk.weather;
    let wait_until = |condition: &dyn Fn() -> bool| {
        while !weather.is_over() && !condition() {
            pause(POLL_INTERVAL);
        }
    };
    // The lost leases that are explained or reported. `None`: the last storm explains all until its end is over.
    let mut known = Some(walk.world.lost_leases());
    loop {
        wait_until(&|| weather.have_all_recovered());
        let (recovered, before) = (Instant::now(), known.unwrap_or_else(|| walk.world.lost_leases()));
        wait_until(&|| recovered.elapsed() > CALM);
        let lost = walk.world.lost_leases();
        if let Some(first) = lost.difference(&before).next().filter(|_| walk.judges_harm()) {
            walk.report(Category::Needless, "", &format!("a lease was lost: {first}"));
        }
        if weather.is_over() {
            return;
        }
        let storm = Storm::draw(walk, &mut random);
        known = (storm == Storm::Harmless).then_some(lost);
        walk.record.note("", "", &format!("a storm begins: {storm:?}"));
        weather.begin_storm(storm != Storm::Harmless);
        director.had_blackout.store(false, Ordering::Relaxed);
        *director.rebooted.lock() = None;
        director.storm(storm, &mut random);
        if let Err(error) = (0..MEMBERS).try_for_each(|host| director.server(host).map(drop)) {
            walk.give_up(&format!("{error:#}"));
        }
        // The lanes report a host that takes longer.
        let deadline = Instant::now() + FAILOVER_TIMEOUT;
        while !weather.was_cut_short() && !walk.world.have_hosts_opened_sessions() && Instant::now() < deadline {
            pause(5 * POLL_INTERVAL);
        }
        walk.record.note("", "", "all faults have ended");
        weather.end_storm(walk.world.freezes());
    }
}

impl Director<'_> {
    fn storm(&self, storm: Storm, random: &mut StdRng) {
        let (begun, mut idle_since) = (Instant::now(), Instant::now());
        let (mut gap, mut at_once) = (Duration::ZERO, 1);
        let mut opening = match storm {
            Storm::Mixed => self.choose_opening(random),
            Storm::OfDisks | Storm::Harmless => None,
        };
        std::thread::scope(|scope| {
            while begun.elapsed() < STORM && !self.walk.weather.is_over() {
                pause(POLL_INTERVAL);
                if self.active.lock().len() >= at_once {
                    idle_since = Instant::now();
                }
                let waited = idle_since.elapsed().checked_sub(gap);
                let choice = opening.take().or_else(|| self.choose(random, waited?, storm));
                let Some((fault, host, target)) = choice else {
                    continue;
                };
                if fault.reboots() {
                    // Another reboot often repairs what the last one has left stuck, and so hides it.
                    if random.random_ratio(9, 10) && self.is_recovering_from_reboot() {
                        continue;
                    }
                    *self.rebooted.lock() = Some(host);
                }
                self.active.lock().push((fault, host));
                self.had_blackout.fetch_or(fault == Fault::Blackout, Ordering::Relaxed);
                let mut random_of_fault = StdRng::seed_from_u64(random.random());
                scope.spawn(move || {
                    if let Err(error) = self.strike(fault, host, &target, &mut random_of_fault) {
                        self.walk.give_up(&format!("{fault:?}: {error:#}"));
                    }
                    self.active.lock().retain(|it| *it != (fault, host));
                });
                idle_since = Instant::now();
                gap = Duration::from_millis(random.random_range(200..2000));
                at_once = if random.random_ratio(2, 5) { 2 } else { 1 };
                if storm == Storm::Harmless {
                    at_once = 1;
                    // Without a pause in which the cluster is seen to work, two hesitations are one long one.
                    gap += Duration::from_secs(3);
                    self.walk.record.count(|report| report.hesitations += 1);
                }
            }
        });
    }

    /// Most storms begin with a power cut for a protected VM, because later in a storm few VMs are still protected.
    fn choose_opening(&self, random: &mut StdRng) -> Option<(Fault, usize, Activity)> {
        let world = self.walk.world;
        let mut vms = world.read(async |client| client.list_vms().await).ok()??;
        vms.retain(|vm| vm.power_on && has_other_replica(vm));
        // One that cannot simply fail over has more ways to get stuck.
        let weight = |vm: &Vm| if has_to_fail_over(vm, &vms) { 1 } else { 3 };
        let vm = vms.choose_weighted(random, weight).ok()?;
        let host = world.cluster.host_index(&vm.host).ok()?;
        let fault = [
            Some(Fault::PowerCut),
            Some(Fault::PowerCut),
            Some(Fault::DeadHost),
            None,
        ]
        .choose(random)?;
        Some(((*fault)?, host, Activity::new(Action::Rest, vm, world)))
    }

    fn is_recovering_from_reboot(&self) -> bool {
        let world = self.walk.world;
        let Some(host) = self.rebooted.lock().map(|host| world.cluster.host_name(host)) else {
            return false;
        };
        let vms = world.read(async |client| client.list_vms().await);
        vms.map_or(true, |vms| {
            vms.iter().flatten().any(|vm| vm.host == host && is_recovering(vm))
        })
    }

    /// For a while, it waits for an action and a fault that have not met yet.
    fn choose(&self, random: &mut StdRng, waited: Duration, storm: Storm) -> Option<(Fault, usize, Activity)> {
        let active = self.active.lock().clone();
        let mut choices = Vec::new();
        for activity in self.walk.weather.activities() {
            // Mostly the VM's own host. Any member may be the leader, or the destination.
            let host = match random.random_range(0..10) {
                0..5 => activity.hosts.first().copied(),
                5..8 => activity.hosts.choose(random).copied(),
                _ => None,
            };
            let host = host.unwrap_or_else(|| random.random_range(0..MEMBERS));
            if storm == Storm::OfDisks && (activity.hosts.len() < 2 || !activity.hosts.contains(&host)) {
                continue;
            }
            for fault in Fault::all(self.walk).filter(|it| storm.has(*it) && it.suits(activity.action)) {
                let is_in_the_way = |&(other, at): &(Fault, usize)| {
                    let is_same_target = (at == host && other.is_of_network() == fault.is_of_network())
                        || (other == fault && fault.is_of_all_hosts());
                    is_same_target || other.needs_to_be_alone() || fault.needs_to_be_alone()
                };
                let is_new = !self.walk.coverage.has_met(activity.action, fault);
                if !active.iter().any(is_in_the_way) && (is_new || waited.as_millis() > 500) {
                    // One that waits long for something would get all faults.
                    let weight = if is_new { 10.0 } else { 1.0 } / (1.0 + activity.begun.elapsed().as_secs_f64());
                    choices.push((weight, (fault, host, activity.clone())));
                }
            }
        }
        let chosen = choices.choose_weighted(random, |(weight, _)| *weight);
        chosen.ok().map(|(_, choice)| choice.clone())
    }

    fn strike(&self, fault: Fault, host: usize, target: &Activity, random: &mut StdRng) -> Result<()> {
        let cluster = self.walk.world.cluster;
        // Shorter than a lease, or longer than a failover takes.
        let hold = Duration::from_millis(match random.random_ratio(2, 3) {
            true => random.random_range(100..3000),
            false => random.random_range(4000..10_000),
        });
        let victims = self.victims(fault, host, target);
        let needs_victims = matches!(
            fault,
            Fault::GuardKilled
                | Fault::QemuKilled
                | Fault::QemuStopped
                | Fault::DiskProgramsKilled
                | Fault::DiskProgramsStopped
        );
        let needs_pools = matches!(fault, Fault::FullPool | Fault::Drain);
        if (needs_victims && victims.is_empty()) || (needs_pools && host >= self.walk.world.hosts) {
            return Ok(());
        }
        let announce = || self.announce(fault, host, target);
        if !fault.is_of_one_copy() {
            announce();
        }
        let other = (host + random.random_range(1..MEMBERS)) % MEMBERS;
        let outcome = match fault {
            Fault::PowerCut => self.without_power(&[host], || pause(hold)),
            // After a blackout, a host that has not been heard yet is given minutes to boot.
            Fault::DeadHost if self.had_blackout.load(Ordering::Relaxed) => self.without_power(&[host], || pause(hold)),
            Fault::DeadHost => self.without_power(&[host], || self.expect_failover(host)),
            Fault::Blackout if random.random() => self.without_power(&[host, other], || pause(hold / 3)),
            Fault::Blackout => self.without_power(&[0, 1, 2], || ()),
            Fault::ServerKilled => {
                self.server(host)?.kill();
                signal(if random.random() { &victims } else { &[] }, Signal::KILL);
                pause(hold);
                cluster.start_server(host, &[])
            }
            Fault::GuardKilled | Fault::QemuKilled | Fault::DiskProgramsKilled => {
                signal(&victims, Signal::KILL);
                Ok(())
            }
            Fault::ServerStopped | Fault::QemuStopped | Fault::DiskProgramsStopped => {
                signal(&victims, Signal::STOP);
                pause(hold);
                signal(&victims, Signal::CONT);
                Ok(())
            }
            Fault::HostCutOff => self.without_links(links_of(host, random.random()), || pause(hold)),
            Fault::LinkCut => {
                let links = [(host, other), (other, host)].into_iter();
                self.without_links(links.take(random.random_range(1..=2)).collect(), || pause(hold))
            }
            Fault::SlowLink => self.with_slow_link(host, hold),
            Fault::SwitchSilent => self.with_silent_switch(random),
            Fault::DiskStalls => self.with_stalled_disks(&[host], random),
            Fault::DisksStall if random.random() => self.with_stalled_disks(&[host, other], random),
            Fault::DisksStall => self.with_stalled_disks(&[0, 1, 2], random),
            Fault::FullPool => self.with_full_pools(host, 0, hold),
            Fault::CephDaemonKilled => self.without_ceph_daemon(if random.random() { "osd.0" } else { "mon.m1" }, hold),
            Fault::TargetFails => backup_target::with_failing_directory(self.walk.world, hold, random),
            Fault::TargetHangs => backup_target::with_hanging_config(self.walk.world, hold),
            Fault::Drain => self.drain(host),
            Fault::SmallPool => self.with_small_pools(host, hold, random),
            _ => return disks::strike(self.walk, (fault, host, target), hold, random, announce),
        };
        let name = cluster.host_name(host);
        self.walk.record.note("", "", &format!("{fault:?} on {name} ends"));
        outcome
    }

    fn announce(&self, fault: Fault, host: usize, target: &Activity) {
        let walk = self.walk;
        let name = walk.world.cluster.host_name(host);
        walk.record.note("", "", &format!("{fault:?} on {name}"));
        walk.record.count(|report| report.faults += 1);
        for activity in walk.weather.activities() {
            let is_hit = match fault {
                _ if activity.begun == target.begun => true,
                _ if fault.is_of_all_hosts() => true,
                Fault::QemuKilled | Fault::QemuStopped => false,
                _ if fault.is_of_one_copy() => false,
                _ => activity.hosts.contains(&host),
            };
            if is_hit {
                walk.coverage.count(activity.action, fault);
            }
        }
    }

    /// The processes that the fault would signal.
    fn victims(&self, fault: Fault, host: usize, target: &Activity) -> Vec<u32> {
        let cluster = self.walk.world.cluster;
        match fault {
            Fault::ServerStopped => cluster.server(host).iter().map(|it| it.pid()).collect(),
            Fault::ServerKilled | Fault::GuardKilled => cluster.program_pids(host, "plasmavmc-guard"),
            Fault::QemuKilled | Fault::QemuStopped => {
                let is_of_vm = |pid: &u32| {
                    std::fs::read_to_string(format!("/proc/{pid}/cmdline")).is_ok_and(|it| it.contains(&target.vm_id))
                };
                cluster.qemus(host).into_iter().filter(is_of_vm).take(1).collect()
            }
            Fault::DiskProgramsKilled | Fault::DiskProgramsStopped => DISK_PROGRAMS
                .iter()
                .flat_map(|it| cluster.program_pids(host, it))
                .collect(),
            _ => Vec::new(),
        }
    }

    fn server(&self, host: usize) -> Result<crate::lab::hosts::Process> {
        let server = self.walk.world.cluster.server(host).context("it has no server")?;
        match server.exit_status() {
            Some(status) => Err(anyhow!("a server has ended with {status}: {}", server.log_tail(3))),
            None => Ok(server),
        }
    }

    fn without_links(&self, links: Links, meanwhile: impl FnOnce()) -> Result<()> {
        let change = |change: &dyn Fn(&mut Vec<Links>)| {
            let mut cuts = self.cuts.lock();
            change(&mut cuts);
            let all = cuts.iter().flatten().copied().collect();
            self.walk.world.cluster.lab().set_cuts(all)
        };
        change(&|cuts| cuts.push(links.clone()))?;
        meanwhile();
        Ok(change(&|cuts| {
            drop(cuts.iter().position(|it| *it == links).map(|at| cuts.remove(at)))
        })?)
    }

    /// The links go first, because a machine without power does not close its connections.
    fn without_power(&self, hosts: &[usize], meanwhile: impl FnOnce()) -> Result<()> {
        let cluster = self.walk.world.cluster;
        // The boot would hide that a server had ended by itself.
        hosts.iter().try_for_each(|host| self.server(*host).map(drop))?;
        let mut outcome = Ok(());
        self.without_links(hosts.iter().flat_map(|host| links_of(*host, true)).collect(), || {
            outcome = hosts.iter().try_for_each(|host| cluster.lab()[*host].power_cut());
            meanwhile();
        })?;
        outcome?;
        self.walk.consoles.read();
        hosts.iter().try_for_each(|&host| {
            // On a real host it is a tmpfs.
            let run = cluster.dir_from_outside(host).join("run");
            if run.exists() {
                std::fs::remove_dir_all(run)?;
            }
            cluster.boot_host(host)
        })
    }

    fn expect_failover(&self, host: usize) {
        let (world, begun) = (self.walk.world, Instant::now());
        let name = world.cluster.host_name(host);
        let check = || {
            let vms = world.read(async |client| client.list_vms().await)?.unwrap_or_default();
            match vms.iter().find(|vm| vm.host == name && has_to_fail_over(vm, &vms)) {
                Some(vm) => Err(crate::lab::cluster::describe_vm(vm)),
                None => Ok(()),
            }
        };
        while let Err(text) = check() {
            if begun.elapsed() > FAILOVER_TIMEOUT {
                let vm = text.split(' ').next().unwrap_or_default();
                let text = format!("does not fail over from {name}: {text}");
                return self.walk.report(Category::Stuck, vm, &text);
            }
            pause(Duration::from_millis(300));
        }
    }

    fn with_silent_switch(&self, random: &mut StdRng) -> Result<()> {
        let hold = match self.walk.weather.harmless_time() {
            Some(_) => Duration::from_millis(random.random_range(1000..=HARMLESS_SILENCE_MS)),
            None => draw_hesitation(random),
        };
        let links = (0..MEMBERS).flat_map(|host| links_of(host, false));
        self.without_links(links.collect(), || pause(hold))
    }

    fn with_stalled_disks(&self, hosts: &[usize], random: &mut StdRng) -> Result<()> {
        let lab = self.walk.world.cluster.lab();
        let stalled: Option<Vec<_>> = hosts.iter().map(|host| lab[*host].stall_disk()).collect();
        let _stalled = stalled.context("its disk cannot stand still")?;
        pause(draw_hesitation(random));
        Ok(())
    }

    fn with_slow_link(&self, host: usize, hold: Duration) -> Result<()> {
        let tc = |words: &str| {
            let run = || Command::new("tc").args(words.split(' ')).status();
            let status = self.walk.world.cluster.lab()[host].run_in_netns(run)??;
            status.success().then_some(()).context("tc has failed")
        };
        tc("qdisc add dev eth0 root tbf rate 1mbit burst 16k latency 300ms")?;
        pause(hold);
        tc("qdisc del dev eth0 root")
    }

    /// Guests are paused when less than a tenth of a pool is free, and replicas need an eighth.
    fn with_small_pools(&self, host: usize, hold: Duration, random: &mut StdRng) -> Result<()> {
        let space = rustix::fs::statvfs(self.walk.world.cluster.local_pool(host))?;
        let limit = space.f_blocks * space.f_frsize / if random.random() { 10 } else { 8 };
        self.with_full_pools(host, limit + random.random_range(0..8_u64 << 20), 2 * hold)
    }

    fn with_full_pools(&self, host: usize, free_bytes: u64, hold: Duration) -> Result<()> {
        let pools = self.walk.world.cluster.local_pool(host);
        let path = pools.join("filler");
        let filler = File::create(&path)?;
        let (mut length, mut step) = (0, 1 << 30);
        while step >= 4096 {
            let space = rustix::fs::fstatvfs(&filler)?;
            let is_wanted = free_bytes == 0 || space.f_bavail * space.f_frsize >= free_bytes + step;
            match is_wanted && rustix::fs::fallocate(&filler, FallocateFlags::empty(), length, step).is_ok() {
                true => length += step,
                false => step /= 4,
            }
        }
        pause(hold);
        std::fs::remove_file(path)?;
        drop(filler);
        // Or the next power cut would bring it back.
        Ok(rustix::fs::syncfs(File::open(pools)?)?)
    }

    fn without_ceph_daemon(&self, daemon: &str, hold: Duration) -> Result<()> {
        let ceph = self.walk.world.ceph.as_ref().context("there is no Ceph")?;
        ceph.run(&format!(
            "pid=$(<{daemon}.pid); kill -9 $pid; tail --pid $pid -s 0.1 -f /dev/null"
        ))?;
        pause(hold);
        ceph.restart(daemon)
    }

    fn drain(&self, host: usize) -> Result<()> {
        let world = self.walk.world;
        let name = world.cluster.host_name(host);
        world.command("", &format!("host drain {name} --timeout 8s"));
        let begun = Instant::now();
        loop {
            match world.command("", &format!("host activate {name}")) {
                outcome if outcome.is_done() => return Ok(()),
                outcome if begun.elapsed() > 2 * STORM => return Err(anyhow!("{outcome}")),
                _ => pause(Duration::from_millis(500)),
            }
        }
    }
}

/// Half of them are short, so that a storm has more than one.
fn draw_hesitation(random: &mut StdRng) -> Duration {
    let longest_ms = if random.random() { 5000 } else { HARMLESS_STALL_MS };
    Duration::from_millis(random.random_range(1000..=longest_ms))
}

/// All links of a member to the others, and maybe to the storage, which comes after them.
fn links_of(host: usize, with_storage: bool) -> Links {
    let others = (0..MEMBERS + usize::from(with_storage)).filter(|other| *other != host);
    others.flat_map(|other| [(host, other), (other, host)]).collect()
}

/// A process may have ended by itself.
fn signal(pids: &[u32], signal: Signal) {
    for pid in pids.iter().filter_map(|pid| Pid::from_raw(i32::try_from(*pid).ok()?)) {
        let _ = kill_process(pid, signal);
    }
}
