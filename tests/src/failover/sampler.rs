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
pub struct DoubleRun {
    pub vm: String,
    pub pids: Vec<u32>,
    pub after: Duration,
}

/// Samples until it is dropped.
#[derive(Debug)]
pub struct QemuSampler {
    shared: Arc<SamplerState>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct SamplerState {
    stop: AtomicBool,
    sample_count: AtomicU64,
    double_runs: Mutex<Vec<DoubleRun>>,
    running_qemus: Mutex<BTreeMap<String, Vec<u32>>>,
    first_starts: Mutex<BTreeMap<String, u64>>,
    stopped_qemus: Mutex<BTreeSet<u32>>,
}

impl SamplerState {
    fn record_first_starts(&self, executing: &BTreeMap<String, Vec<u32>>) {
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

impl QemuSampler {
    /// Watches the QEMUs that run below this directory.
    pub fn start(below: &std::path::Path) -> Self {
        let shared = Arc::<SamplerState>::default();
        let (theirs, below) = (Arc::clone(&shared), below.to_owned());
        let watching = std::thread::Builder::new().name("sampler".to_owned());
        let thread = watching.spawn(move || sample_loop(&theirs, &below)).ok();
        Self { shared, thread }
    }

    pub fn double_runs(&self) -> Vec<DoubleRun> {
        self.shared.double_runs.lock().clone()
    }

    /// The processes that executed in the last sample, by VM.
    pub fn running_qemus(&self) -> BTreeMap<String, Vec<u32>> {
        self.shared.running_qemus.lock().clone()
    }

    /// When each VM was started for the first time, in the kernel's ticks. Later starts, such as on another host, do not
    /// count.
    pub fn first_starts(&self) -> BTreeMap<String, u64> {
        self.shared.first_starts.lock().clone()
    }

    /// The QEMUs that were stopped in any sample.
    pub fn stopped_qemus(&self) -> BTreeSet<u32> {
        self.shared.stopped_qemus.lock().clone()
    }

    pub fn sample_count(&self) -> u64 {
        self.shared.sample_count.load(Ordering::Relaxed)
    }
}

impl Drop for QemuSampler {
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
fn sample_loop(shared: &SamplerState, below: &std::path::Path) {
    let began = Instant::now();
    let mut known = BTreeMap::<u32, Option<String>>::new();
    while !shared.stop.load(Ordering::Relaxed) {
        let mut executing = BTreeMap::<String, Vec<u32>>::new();
        for (pid, vm) in scan_qemus(&mut known, below) {
            if can_execute(pid) {
                executing.entry(vm).or_default().push(pid);
            } else if process_state(pid) == 'T' {
                shared.stopped_qemus.lock().insert(pid);
            }
        }
        shared.running_qemus.lock().clone_from(&executing);
        shared.record_first_starts(&executing);
        let doubles = executing.into_iter().filter(|(_, pids)| pids.len() > 1);
        // The two processes were checked at slightly different times, so both are checked again.
        for (vm, pids) in doubles.filter(|(_, pids)| pids.iter().all(|pid| can_execute(*pid))) {
            let after = began.elapsed();
            let mut doubles = shared.double_runs.lock();
            if !doubles.iter().any(|double| double.vm == vm && double.pids == pids) {
                doubles.push(DoubleRun { vm, pids, after });
            }
        }
        shared.sample_count.fetch_add(1, Ordering::Relaxed);
        std::thread::sleep(INTERVAL);
    }
}

/// All QEMUs, with their VMs.
fn scan_qemus(known: &mut BTreeMap<u32, Option<String>>, below: &std::path::Path) -> Vec<(u32, String)> {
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
fn can_execute(pid: u32) -> bool {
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
    !is_still && !is_killed && !is_exiting(pid)
}

/// The state that the kernel reports: `T` is stopped. `-` means that the process is gone.
pub fn process_state(pid: u32) -> char {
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
fn is_exiting(pid: u32) -> bool {
    const EXITING_FLAGS: u64 = 0x4 | 0x400;
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let flags = stat
        .rsplit_once(')')
        .and_then(|(_, rest)| rest.split_ascii_whitespace().nth(6)?.parse::<u64>().ok());
    flags.is_none_or(|flags| flags & EXITING_FLAGS != 0)
}
