//! Checks every few milliseconds whether any VM runs twice.
//!
//! A QEMU counts as executing unless the kernel reports it as stopped (T), a zombie or dead. That is stricter than
//! necessary: a QEMU that waits at `-S` or was paused over its monitor executes nothing either. A failover never needs
//! the difference, because the old process is stopped before the VM starts elsewhere.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::lab::stacks::qemu_vm_id;

/// The bit of SIGKILL in the signal masks of /proc.
const SIGKILL_BIT: u64 = 1 << 8;
/// The sampling interval.
const INTERVAL: Duration = Duration::from_millis(20);

/// Two processes of one VM that executed at the same time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Double {
    pub vm: String,
    pub pids: Vec<u32>,
    pub after: Duration,
}

/// Samples until it is dropped.
#[derive(Debug)]
pub struct Sampler {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct Shared {
    stop: AtomicBool,
    looks: AtomicU64,
    slowest_ms: AtomicU64,
    doubles: Mutex<Vec<Double>>,
    executing: Mutex<BTreeMap<String, Vec<u32>>>,
    first_starts: Mutex<BTreeMap<String, u64>>,
    stopped: Mutex<BTreeSet<u32>>,
}

impl Shared {
    fn note_starts(&self, executing: &BTreeMap<String, Vec<u32>>) {
        let mut starts = self.first_starts.lock();
        for (vm, pids) in executing {
            if !starts.contains_key(vm)
                && let Some(ticks) = pids.first().and_then(|pid| start_ticks(*pid))
            {
                starts.insert(vm.clone(), ticks);
            }
        }
    }
}

impl Sampler {
    /// Watches the QEMUs that run below this directory.
    pub fn start(below: &std::path::Path) -> Self {
        let shared = Arc::<Shared>::default();
        let (theirs, below) = (Arc::clone(&shared), below.to_owned());
        let watching = std::thread::Builder::new().name("sampler".to_owned());
        let thread = watching.spawn(move || watch(&theirs, &below)).ok();
        Self { shared, thread }
    }

    pub fn doubles(&self) -> Vec<Double> {
        self.shared.doubles.lock().clone()
    }

    /// The processes that executed in the last sample, by VM.
    pub fn executing(&self) -> BTreeMap<String, Vec<u32>> {
        self.shared.executing.lock().clone()
    }

    /// When each VM was started for the first time, in the kernel's ticks. Later starts, such as on another host, do not
    /// count.
    pub fn first_starts(&self) -> BTreeMap<String, u64> {
        self.shared.first_starts.lock().clone()
    }

    /// The QEMUs that were stopped in any sample.
    pub fn stopped(&self) -> BTreeSet<u32> {
        self.shared.stopped.lock().clone()
    }

    pub fn looks(&self) -> u64 {
        self.shared.looks.load(Ordering::Relaxed)
    }

    /// The longest time between two samples: shorter events may have been missed.
    pub fn slowest_ms(&self) -> u64 {
        self.shared.slowest_ms.load(Ordering::Relaxed)
    }
}

impl Drop for Sampler {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // The thread ends after its next sample.
            let _ = thread.join();
        }
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "it samples: a thread of its own that waits for nothing but its turn"
)]
fn watch(shared: &Shared, below: &std::path::Path) {
    let began = Instant::now();
    let mut known = BTreeMap::<u32, Option<String>>::new();
    let mut last = Instant::now();
    while !shared.stop.load(Ordering::Relaxed) {
        let mut executing = BTreeMap::<String, Vec<u32>>::new();
        for (pid, vm) in look(&mut known, below) {
            if executes(pid) {
                executing.entry(vm).or_default().push(pid);
            } else if state_of(pid) == 'T' {
                shared.stopped.lock().insert(pid);
            }
        }
        shared.executing.lock().clone_from(&executing);
        shared.note_starts(&executing);
        let doubles = executing.into_iter().filter(|(_, pids)| pids.len() > 1);
        // The two processes were checked at slightly different times, so both are checked again.
        for (vm, pids) in doubles.filter(|(_, pids)| pids.iter().all(|pid| executes(*pid))) {
            let after = began.elapsed();
            let mut doubles = shared.doubles.lock();
            if !doubles.iter().any(|double| double.vm == vm && double.pids == pids) {
                doubles.push(Double { vm, pids, after });
            }
        }
        let took = u64::try_from(last.elapsed().as_millis()).unwrap_or(u64::MAX);
        shared.slowest_ms.fetch_max(took, Ordering::Relaxed);
        shared.looks.fetch_add(1, Ordering::Relaxed);
        last = Instant::now();
        std::thread::sleep(INTERVAL);
    }
}

/// All QEMUs, with their VMs.
fn look(known: &mut BTreeMap<u32, Option<String>>, below: &std::path::Path) -> Vec<(u32, String)> {
    let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids: Vec<u32> = entries
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .collect();
    // A process can exec another program, so only QEMUs are remembered.
    known.retain(|pid, _| pids.contains(pid));
    let mut found = Vec::new();
    for pid in pids {
        if let Some(vm) = known.get(&pid) {
            found.extend(vm.clone().map(|vm| (pid, vm)));
        } else if let Some(vm) = qemu_vm_id(pid, below) {
            known.insert(pid, Some(vm.clone()));
            found.push((pid, vm));
        }
    }
    found
}

/// Whether the process can execute. One with a pending SIGKILL never returns from the kernel, though it is shown as
/// running until it is gone.
fn executes(pid: u32) -> bool {
    let Ok(status) = std::fs::read_to_string(format!("/proc/{pid}/status")) else {
        return false;
    };
    let field = |name: &str| {
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        line.unwrap_or_default().trim().to_owned()
    };
    let is_still = matches!(field("State").chars().next(), None | Some('T' | 't' | 'Z' | 'X'));
    let pending = ["SigPnd", "ShdPnd"].map(|name| u64::from_str_radix(&field(name), 16).unwrap_or_default());
    let is_killed = pending.iter().any(|signals| signals & SIGKILL_BIT != 0);
    !is_still && !is_killed && !is_ending(pid)
}

/// The state that the kernel reports: `T` is stopped. `-` means that the process is gone.
pub fn state_of(pid: u32) -> char {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = stat
        .rsplit_once(')')
        .and_then(|(_, rest)| rest.trim_start().chars().next());
    state.unwrap_or('-')
}

/// The start time of a process, as the kernel reports it. `None`: it is gone.
pub fn start_ticks(pid: u32) -> Option<u64> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let (_, fields) = stat.rsplit_once(')')?;
    fields.split_ascii_whitespace().nth(19)?.parse().ok()
}

/// Whether the kernel is already ending the process.
fn is_ending(pid: u32) -> bool {
    const ENDING: u64 = 0x4 | 0x400;
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let flags = stat
        .rsplit_once(')')
        .and_then(|(_, rest)| rest.split_ascii_whitespace().nth(6)?.parse::<u64>().ok());
    flags.is_none_or(|flags| flags & ENDING != 0)
}
