//! The true state of everything, and the rules about it that must always hold.

use std::sync::Arc;

use plasmavmc_core::replicas::Known;
use plasmavmc_core::stored::{Entry, Key};
use plasmavmc_core::transaction::Transaction;
use plasmavmc_core::view::ClusterView;
use plasmavmc_types::{
    AttemptId, BootId, Copies, CopiesEpoch, Copy, CopyState, HostId, Incarnation, Placement, PowerWanted, Session,
    VmId, VmName, VmNumber, VmRecord, VmSpec, VmSpecFields,
};

use super::breaks::Break;
use super::server::Memory;
use crate::ids;
use crate::log::{Level, Log};
use crate::rng::Rng;

/// The most hosts of a cluster.
pub const HOSTS: usize = 5;
pub const DISKS: usize = 2;
pub const BLOCKS: usize = 2;

/// The content of all disks. Every value is written once.
pub type Data = [[u32; BLOCKS]; DISKS];

/// What must never happen, and what did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub rule: &'static str,
    pub text: String,
}

/// These rules alone do not prove that data is lost.
pub const STUCK: &str = "it comes to rest";
pub const MODEL: &str = "the model is right";

impl Violation {
    pub fn is_proof(&self) -> bool {
        self.rule != STUCK && self.rule != MODEL
    }
}

pub type Checked = Result<(), Violation>;

pub fn violated<T>(rule: &'static str, text: impl Into<String>) -> Result<T, Violation> {
    Err(Violation {
        rule,
        text: text.into(),
    })
}

/// The files of one copy.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct File {
    pub id: CopiesEpoch,
    /// What is read from it.
    pub cache: Data,
    /// What is left of it after a power cut.
    pub stable: Data,
    pub is_mixture: bool,
}

/// A write that an export has received.
#[derive(Debug, Clone)]
pub struct Request {
    pub from: usize,
    pub incarnation: Incarnation,
    pub at: (usize, usize),
    pub value: u32,
    pub is_done: bool,
}

#[derive(Debug, Clone)]
pub struct Export {
    /// Another one each time an export is opened.
    pub opened: u32,
    pub number: CopiesEpoch,
    pub hangs: bool,
    pub queue: Vec<Request>,
}

/// A write of the guest that is not acknowledged yet.
#[derive(Debug, Clone, Copy)]
pub struct Write {
    pub value: u32,
    pub is_local: bool,
    pub sent: [bool; HOSTS],
    pub done: [bool; HOSTS],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Failure {
    OwnDisk,
    Replica,
}

#[derive(Debug, Clone)]
pub struct Qemu {
    pub incarnation: Incarnation,
    pub runs: bool,
    pub has_executed: bool,
    pub is_off: bool,
    pub failure: Option<Failure>,
    pub is_frozen: bool,
    pub is_leased: bool,
    /// How much the guest knew when its memory was sent here; 0: it was not.
    pub memory: u64,
    pub arrives: Option<AttemptId>,
    pub hands_over: bool,
    /// The export that each disk writes to, by host; 0: none.
    pub attached: [[u32; DISKS]; HOSTS],
    /// Replicas that could not be attached.
    pub given_up: [bool; HOSTS],
    pub writes: [[Option<Write>; BLOCKS]; DISKS],
    /// What QEMU has noted as changed since a replica left, by host.
    pub noted: [[[bool; BLOCKS]; DISKS]; HOSTS],
}

impl Qemu {
    pub fn new(incarnation: Incarnation) -> Self {
        Self {
            incarnation,
            runs: false,
            has_executed: false,
            is_off: false,
            failure: None,
            is_frozen: false,
            is_leased: true,
            memory: 0,
            arrives: None,
            hands_over: false,
            attached: [[0; DISKS]; HOSTS],
            given_up: [false; HOSTS],
            writes: [[None; BLOCKS]; DISKS],
            noted: [[[false; BLOCKS]; DISKS]; HOSTS],
        }
    }

    /// QEMU keeps requests that have failed, and sends them again.
    pub fn retry(&mut self) {
        self.failure = None;
        for write in self.writes.iter_mut().flatten().flatten() {
            write.is_local = false;
            write.sent = [false; HOSTS];
            write.done = [false; HOSTS];
        }
    }

    pub fn fail(&mut self, failure: Failure, (disk, block): (usize, usize)) {
        self.failure = Some(failure);
        self.runs = false;
        self.note((disk, block));
    }

    pub fn note(&mut self, (disk, block): (usize, usize)) {
        self.noted.iter_mut().for_each(|host| host[disk][block] = true);
    }

    pub fn is_drained(&self) -> bool {
        self.writes.iter().flatten().all(Option::is_none)
    }
}

pub struct Host {
    pub is_up: bool,
    pub boot: u64,
    pub has_server: bool,
    /// Whether messages reach it, and whether its own reach others.
    pub hears: bool,
    pub is_heard: bool,
    pub has_lease: bool,
    /// The counter on its disk.
    pub counter: u64,
    pub file: Option<File>,
    pub aside: Vec<File>,
    /// Whether its disk returns errors.
    pub is_bad: bool,
    pub qemu: Option<Qemu>,
    pub exports: Vec<Export>,
    pub server: Memory,
    pub backup: Option<(u64, Option<File>)>,
    pub lost_cache: bool,
}

/// A commit on its way.
pub struct Sent {
    pub id: u32,
    /// The host whose server sent it.
    pub from: Option<usize>,
    pub write: Transaction,
    /// Whether a guest executes its first instruction after it.
    pub starts: bool,
    /// The host whose older copy an operator has accepted.
    pub accepts: Option<usize>,
    pub at: u64,
}

/// How much happened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize)]
pub struct Counts {
    pub steps: u64,
    pub commits: u64,
    pub acknowledged: u64,
    pub flushes: u64,
    pub starts: u64,
    pub cold_starts: u64,
    pub joins: u64,
    pub leaves: u64,
    pub takeovers: u64,
    pub moves: u64,
    pub fences: u64,
    pub power_cuts: u64,
    pub disks_replaced: u64,
    pub accepted_losses: u64,
    pub deleted: u64,
    pub single_failures: u64,
}

pub struct World {
    pub rng: Rng,
    pub broken: Option<Break>,
    pub hosts: Vec<Host>,
    pub has_witness: bool,
    /// Leases do not hold: only the storage keeps the VM from running twice.
    pub has_bad_clocks: bool,
    pub links: [[bool; HOSTS]; HOSTS],
    pub view: Arc<ClusterView>,
    /// The counters of the disks in the store.
    pub counters: [u64; HOSTS],
    pub has_outage: bool,
    pub sent: Vec<Sent>,
    next: u32,
    /// The values that a block may have, oldest first, and the place of the last one that was acknowledged.
    pub history: [[Vec<u32>; BLOCKS]; DISKS],
    pub acknowledged: [[usize; BLOCKS]; DISKS],
    pub acknowledgements: u64,
    /// The highest incarnation whose guest has executed.
    pub executed: Incarnation,
    /// Values that a guest has read when it started.
    pub read: Vec<u32>,
    /// Copies that had more than the one that an operator accepted.
    pub abandoned: Vec<(usize, File)>,
    pub counts: Counts,
    /// Nothing fails any more, and everybody hurries.
    pub is_calm: bool,
    pub slowness: u64,
    pub is_idle: bool,
    /// One thing has failed since all was well.
    pub has_one_failure: bool,
    pub log: Log,
}

impl World {
    pub fn new(seed: u64, broken: Option<Break>, keeps: Option<Level>) -> Self {
        let mut rng = Rng::new(seed);
        let count = [2, 3, 3, 4, 5][rng.index(5)];
        let has_bad_clocks = rng.index(5) == 0;
        let slowness = [1, 1, 3, 10][rng.index(4)];
        let mut world = Self {
            rng,
            broken,
            hosts: (0..count).map(|_| Host::new()).collect(),
            has_witness: count % 2 == 0,
            has_bad_clocks,
            links: [[true; HOSTS]; HOSTS],
            view: Arc::default(),
            counters: [1; HOSTS],
            has_outage: false,
            sent: Vec::new(),
            next: 100,
            history: Default::default(),
            acknowledged: Default::default(),
            acknowledgements: 0,
            executed: Incarnation::from_raw(0),
            read: Vec::new(),
            abandoned: Vec::new(),
            counts: Counts::default(),
            is_calm: false,
            slowness,
            is_idle: false,
            has_one_failure: false,
            log: Log::new(keeps),
        };
        world.create(0);
        world
    }

    pub fn one_in(&mut self, chances: u64) -> bool {
        self.rng.below(chances) == 0
    }

    pub fn fresh(&mut self) -> u32 {
        self.next += 1;
        self.next
    }

    pub fn breaks(&self, what: Break) -> bool {
        self.broken == Some(what)
    }

    pub fn say(&mut self, text: impl FnOnce() -> String) {
        self.log.add(self.counts.steps, Level::Detail, text);
    }

    /// A new VM with empty disks on this host.
    pub fn create(&mut self, owner: usize) {
        let value = self.fresh();
        let before = self.view.vms.get(&vm());
        let epoch = before.and_then(|before| Some(before.copies.as_ref()?.value.epoch.get()));
        // Every commit has used a number, so this one is higher than all that were stored.
        let epoch = CopiesEpoch::from_raw(epoch.unwrap_or_default().max(u64::from(value)) + 1);
        let incarnation = before.and_then(|before| Some(before.placement.as_ref()?.value.incarnation.get()));
        let copy = Copy {
            id: epoch,
            state: CopyState::In,
            boot: Some(self.boot_id(owner)),
            export: epoch,
            full: false,
            drop: false,
            left_at_ms: 0,
        };
        let copies = Copies {
            epoch,
            live: false,
            clean: true,
            moving: None,
            copies: [(host(owner), copy)].into(),
        };
        let incarnation = incarnation.unwrap_or_default().max(self.executed.get());
        let incarnation = Incarnation::from_raw(incarnation + 1);
        let placement = Placement {
            host: host(owner),
            incarnation,
        };
        self.put(new_record().into());
        self.put(Entry::Placement(vm(), placement));
        self.put(Entry::Copies(vm(), copies));
        let data = [[value; BLOCKS]; DISKS];
        let file = File {
            id: epoch,
            cache: data,
            stable: data,
            is_mixture: false,
        };
        let old = self.hosts[owner].file.replace(file);
        self.hosts[owner].aside.extend(old);
        self.history = std::array::from_fn(|_| std::array::from_fn(|_| vec![value]));
        self.acknowledged = Default::default();
        self.abandoned.clear();
        self.executed = incarnation;
        for host in &mut self.hosts {
            host.server.view = None;
            host.server.waits = None;
        }
    }

    pub fn put(&mut self, entry: Entry) {
        let revision = self.view.revision + 1;
        let view = Arc::make_mut(&mut self.view);
        view.put(entry, revision);
        view.revision = revision;
    }

    /// The current record; `None`: the VM was deleted, and nothing is left of it.
    pub fn known(&self) -> Option<Known<'_>> {
        Known::of(&self.view, vm())
    }

    pub fn copy_of(&self, at: usize) -> Option<Copy> {
        self.known()?.copies.value.copies.get(&host(at)).copied()
    }

    pub fn session(&self, at: usize) -> Option<Session> {
        let session = self.view.hosts.get(&host(at))?.session.as_ref()?;
        Some(session.value)
    }

    pub fn is_open(&self, at: usize) -> bool {
        self.session(at).is_some_and(|session| session.is_open())
    }

    pub fn boot_id(&self, at: usize) -> BootId {
        let boot = if self.breaks(Break::NoBoot) {
            0
        } else {
            self.hosts[at].boot
        };
        ids::boot(at as u64 * 1_000_000 + boot)
    }

    pub fn is_wanted_on(&self) -> bool {
        self.known().is_some_and(|known| known.is_on())
    }

    pub fn is_deleted(&self) -> bool {
        self.known().is_none_or(|known| known.is_deleted())
    }

    /// Whether a guest could read this file: it has everything that was acknowledged, or at least what was flushed.
    pub fn is_good(&self, file: &File, is_strict: bool) -> bool {
        (0..DISKS).all(|disk| {
            (0..BLOCKS).all(|block| {
                let from = if is_strict { self.acknowledged[disk][block] } else { 0 };
                self.history[disk][block][from..].contains(&file.cache[disk][block])
            })
        })
    }

    pub fn executes(&self, at: usize) -> bool {
        let host = &self.hosts[at];
        let executes = |qemu: &Qemu| qemu.runs && !qemu.is_frozen && (host.has_lease || !qemu.is_leased);
        host.is_up && host.qemu.as_ref().is_some_and(executes)
    }

    pub fn has_majority(&self) -> bool {
        let is_well = |host: &&Host| host.is_up && host.has_server && host.hears && host.is_heard;
        let witness = usize::from(self.has_witness);
        let votes = self.hosts.iter().filter(is_well).count() + witness;
        !self.has_outage && votes * 2 > self.hosts.len() + witness
    }

    pub fn has_contact(&self, at: usize) -> bool {
        self.has_majority() && self.hosts[at].hears && self.hosts[at].is_heard
    }

    /// Called before a file is changed by copying, or removed: it must not be the only good one.
    pub fn check_precious(&self, at: usize, what: &str) -> Checked {
        let Some(file) = self.hosts[at].file.filter(|_| !self.is_deleted()) else {
            return Ok(());
        };
        for is_strict in [true, false] {
            let has_other = self.hosts.iter().enumerate().any(|(other, host)| {
                let is_as_good =
                    |file: &File| self.is_good(file, is_strict) || host.lost_cache && self.is_good(file, false);
                other != at && host.file.as_ref().is_some_and(is_as_good)
            });
            if self.is_good(&file, is_strict) && !has_other {
                return violated(
                    "the only good copy stays",
                    format!("host{at} {what} it (strict: {is_strict})"),
                );
            }
        }
        Ok(())
    }

    pub fn check(&self) -> Checked {
        if !self.has_bad_clocks {
            let executing: Vec<usize> = (0..self.hosts.len()).filter(|at| self.executes(*at)).collect();
            if executing.len() > 1 {
                return violated("never twice", format!("the VM executes on hosts {executing:?}"));
            }
        }
        for (at, file) in &self.abandoned {
            let host = &self.hosts[*at];
            let mut files = host.aside.iter().chain(&host.file);
            let is_kept = files.any(|other| other.id == file.id && other.cache == file.cache);
            if !is_kept && host.is_up && !self.is_deleted() {
                return violated(
                    "a better copy is kept after an accepted loss",
                    format!("it was overwritten on host{at}"),
                );
            }
        }
        Ok(())
    }

    /// The first instruction of a guest: it reads its disks, and knows from then on what they hold.
    pub fn read_disks(&mut self, at: usize, is_cold: bool) -> Checked {
        let Some(file) = self.hosts[at].file else {
            return violated(
                "nothing acknowledged is missing",
                format!("host{at} starts without a disk"),
            );
        };
        self.counts.starts += 1;
        self.counts.cold_starts += u64::from(is_cold);
        let is_strict = !is_cold || self.has_one_failure;
        if !self.is_good(&file, is_strict) {
            let what = if self.is_good(&file, false) {
                "acknowledged"
            } else {
                "flushed"
            };
            let text = format!(
                "host{at} starts, and a write is missing that was {what}: {:?}, known {:?} from {:?}",
                file.cache, self.history, self.acknowledged
            );
            return violated("nothing acknowledged is missing", text);
        }
        for disk in 0..DISKS {
            for block in 0..BLOCKS {
                let value = file.cache[disk][block];
                let history = &mut self.history[disk][block];
                let place = history.iter().rposition(|other| *other == value).unwrap_or(0);
                history.truncate(place + 1);
                self.acknowledged[disk][block] = place;
                self.read.push(value);
            }
        }
        let placed = self.known().map(|known| known.placement.value.incarnation);
        self.executed = self.executed.max(placed.unwrap_or(self.executed));
        Ok(())
    }
}

impl Host {
    fn new() -> Self {
        Self {
            is_up: true,
            boot: 1,
            has_server: true,
            hears: true,
            is_heard: true,
            has_lease: false,
            counter: 1,
            file: None,
            aside: Vec::new(),
            is_bad: false,
            qemu: None,
            exports: Vec::new(),
            server: Memory::default(),
            backup: None,
            lost_cache: false,
        }
    }
}

pub fn vm() -> VmId {
    ids::vm(1)
}

pub fn host(at: usize) -> HostId {
    ids::host(at as u64)
}

fn new_record() -> VmRecord {
    let made = VmName::new("vm").and_then(|name| {
        let spec = VmSpec::new(VmSpecFields {
            copies: 2,
            ..VmSpecFields::new(name, 1, 64)
        })?;
        VmRecord::create(vm(), VmNumber::new(1)?, spec)
    });
    made.unwrap_or_else(|error| unreachable!("the smallest VM is valid: {error}"))
}

/// The VM with another wanted power, as a user's call writes it.
pub fn with_power(known: &Known<'_>, change: impl FnOnce(&VmRecord) -> Option<VmRecord>) -> Option<Transaction> {
    let record = known.view.vms.get(&vm())?.record.as_ref()?;
    let write = Transaction::new().expect(Key::VmRecord(vm()), record.revision);
    Some(write.put(change(&record.value)?))
}

pub fn toggled(record: &VmRecord) -> Option<VmRecord> {
    let power = match record.power() {
        PowerWanted::On => PowerWanted::Off,
        PowerWanted::Off => PowerWanted::On,
    };
    record.with_power(power).ok()
}
