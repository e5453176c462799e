//! The guard itself: one thread with one event loop.
//!
//! ```text
//!   spawn order
//!       |
//!       v         prepared, record written,           exec closes
//!   Preparing ------------ "go" ---------> Registered ------------> Running ---+
//!       |                                      |                               | exit, with status
//!       | failed, died or too slow             | exec failed, too slow         v
//!       +---------------> Ending <-------------+                            Exited ---> collected: forgotten
//!                           |                                                  ^
//!                           v reaped: refused, forgotten                       | exit, status unknown
//!                                                                              |
//!   record of a guard that died, and its process lives -------------------> Adopted
//! ```
//!
//! Must never happen: the loop waits for anything but the readiness of descriptors; a VM gets a second child before the
//! first one is collected; a signal is sent by pid; a child ends because its client or this guard ended.
//!
//! Decisions. SIGTERM does not end a guard that holds running children, unless the guard was started with
//! `--leave-running` or the order requests it: without a guard, nothing records how they end. The guard is not a
//! subreaper: QEMU's sandbox forbids it to start processes, so a stray process below a child does not concern the
//! guard, and init reaps it. The guard asks for a child's exit status only through the child's pidfd, never for "any
//! child".
//!
//! A leased child that runs or was adopted can also be frozen; [`freezing`] has the diagram. The deadline is one more
//! timeout of this loop and is checked before and after everything that the loop serves. The proof that a frozen child
//! is lost ([`claims`]) arrives on one more kind of descriptor. A leased child may only start while the deadline is in
//! the future: the guard checks this when the order arrives and again before "go".

mod adoption;
mod alarm;
mod child;
mod claims;
mod clients;
mod exits;
mod freezing;
mod handover;
mod leasing;
mod orders;
mod posting;
mod signals;
mod spawning;
mod upgrade;

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::time::Instant;

use plasmavmc_types::VmId;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use crate::deadman::{Deadman, TICK_MS};
use crate::journal::say;
use crate::launch::OriginalLimits;
use crate::records;
use crate::sentinel::Sentinel;
use crate::standing::{self, Standing};
use crate::wire::Stale;
use crate::wire::socket::{self, SOCKET_NAME};
use crate::{identity, sys};
use alarm::Alarm;
use child::Child;
use claims::Readers;
use clients::{ClientId, Clients, Incoming};
use posting::PutOff;
use signals::Signals;
use upgrade::Upgrade;

pub use crate::records::DirectoryError;
pub use upgrade::{CAN_RESUME, CHECK_COMMAND, RESUME_COMMAND, can_resume};

/// The maximum number of children of one guard.
pub const MOST_CHILDREN: usize = 512;

/// The options that a guard was started with. They stay the same when it replaces its program.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Options {
    pub directory: PathBuf,
    /// Whether SIGTERM ends the guard while children run.
    pub leave_running: bool,
}

#[derive(Debug, thiserror::Error)]
pub enum GuardError {
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error("the guard cannot {action}")]
    Io {
        action: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("invalid handover data from the previous guard: {problem}")]
    Handover { problem: String },
}

fn cannot<E: Into<io::Error>>(action: &'static str) -> impl FnOnce(E) -> GuardError {
    move |source| GuardError::Io {
        action,
        source: source.into(),
    }
}

pub struct Guard {
    options: Options,
    /// The path of this program when it was started. An upgrade looks for a newer program there.
    program: PathBuf,
    limits: OriginalLimits,
    boot_id: String,
    upgrades: u32,
    last_upgrade_problem: Option<String>,
    standing: Standing,
    stale: Vec<Stale>,
    /// Never read, only held: it keeps other guards out of the directory.
    lock: OwnedFd,
    listener: OwnedFd,
    signals: Signals,
    alarm: Alarm,
    clients: Clients,
    children: BTreeMap<VmId, Child>,
    deadman: Deadman,
    /// When frozen children are stopped again.
    next_tick_ms: u64,
    readers: Readers,
    /// Runs while this guard holds leased children that the kernel would not stop if the guard died.
    sentinel: Option<Sentinel>,
    /// Orders that wait until the sentinel is ready.
    put_off: Vec<PutOff>,
    upgrade: Upgrade,
    ending: bool,
}

/// What a descriptor that became ready belongs to.
#[derive(Debug, Clone, Copy)]
enum Source {
    Listener,
    Signals,
    Candidate,
    Client(ClientId),
    Launch(VmId),
    Process(VmId),
    ReaderOutput(VmId),
    Reader(VmId),
    Sentinel,
    SentinelSocket,
}

impl Guard {
    /// Locks the directory, takes over the children of a guard that died, and listens.
    pub fn start(options: Options) -> Result<Self, GuardError> {
        let program = std::env::current_exe().map_err(cannot("find its own executable"))?;
        let limits = OriginalLimits::read();
        rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
        // The guard must not end with the session that started it. This fails if the guard already has its own session.
        let _ = rustix::process::setsid();
        let lock = records::enter(&options.directory)?;
        let signals = Signals::receive().map_err(cannot("receive signals"))?;
        sys::let_signals_through().map_err(cannot("receive signals"))?;
        let boot_id = identity::boot_id().map_err(cannot("read the boot id"))?;
        let adopted = adoption::adopt(&boot_id).map_err(cannot("read its records"))?;
        let listener = socket::listen_here().map_err(cannot("listen"))?;
        Ok(Self {
            options,
            program,
            limits,
            boot_id,
            upgrades: 0,
            last_upgrade_problem: None,
            standing: standing::take(),
            stale: adopted.stale,
            lock,
            listener,
            signals,
            alarm: Alarm::new().map_err(cannot("create a timer"))?,
            clients: Clients::default(),
            children: adopted.children,
            deadman: Deadman::default(),
            next_tick_ms: 0,
            readers: Readers::default(),
            sentinel: None,
            put_off: Vec::new(),
            upgrade: Upgrade::Idle,
            ending: false,
        })
    }

    /// Runs the loop until the guard is ordered to stop. Children that still run then continue.
    pub fn run(&mut self) -> Result<(), GuardError> {
        while !self.ending {
            let ready = self.wait().map_err(cannot("wait for descriptors"))?;
            self.keep_deadline();
            for (source, flags) in ready {
                self.serve(source, flags);
                self.keep_deadline();
            }
            self.end_slow_launches(Instant::now());
            self.tend_readers();
            self.advance_upgrade(Instant::now());
        }
        // If this fails, the next guard replaces the socket anyway.
        let _ = rustix::fs::unlink(SOCKET_NAME);
        Ok(())
    }

    fn wait(&self) -> Result<Vec<(Source, PollFlags)>, Errno> {
        let mut watched: Vec<(Source, BorrowedFd<'_>, PollFlags)> = Vec::new();
        let mut watch = |source, descriptor, flags| watched.push((source, descriptor, flags));
        watch(Source::Signals, self.signals.as_fd(), PollFlags::IN);
        if let Some(candidate) = self.upgrade.candidate() {
            watch(Source::Candidate, candidate, PollFlags::IN);
        }
        // While an upgrade is due, orders wait in their sockets for the new program.
        let serving = !self.upgrade.is_due();
        if serving {
            watch(Source::Listener, self.listener.as_fd(), PollFlags::IN);
        }
        for (id, client) in self.clients.iter() {
            let mut flags = PollFlags::empty();
            flags.set(PollFlags::IN, serving);
            flags.set(PollFlags::OUT, client.is_waiting());
            if !flags.is_empty() {
                watch(Source::Client(id), client.socket.as_fd(), flags);
            }
        }
        for (vm, child) in &self.children {
            if let Some(launch) = child.launch() {
                watch(Source::Launch(*vm), launch.as_fd(), PollFlags::IN);
            }
            if let Some(pidfd) = child.pidfd() {
                watch(Source::Process(*vm), pidfd.as_fd(), PollFlags::IN);
            }
        }
        if let Some(sentinel) = &self.sentinel {
            watch(Source::Sentinel, sentinel.as_fd(), PollFlags::IN);
            if !sentinel.is_ready {
                watch(Source::SentinelSocket, sentinel.socket.as_fd(), PollFlags::IN);
            }
        }
        for (vm, reader) in self.readers.iter() {
            watch(Source::Reader(vm), reader.pidfd(), PollFlags::IN);
            if let Some(output) = reader.output() {
                watch(Source::ReaderOutput(vm), output, PollFlags::IN);
            }
        }
        let mut polled: Vec<PollFd<'_>> = watched
            .iter()
            .map(|(_, descriptor, flags)| PollFd::from_borrowed_fd(*descriptor, *flags))
            .collect();
        self.alarm.set(self.next_deadline_ms(Instant::now()))?;
        polled.push(PollFd::new(&self.alarm, PollFlags::IN));
        match poll(&mut polled, None) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(errno) => return Err(errno),
        }
        let ready = watched
            .iter()
            .zip(&polled)
            .map(|((source, ..), polled)| (*source, polled.revents()));
        Ok(ready.filter(|(_, flags)| !flags.is_empty()).collect())
    }

    /// When the loop must wake up at the latest, on the clock of leases.
    fn next_deadline_ms(&self, now: Instant) -> Option<u64> {
        let launches = self.children.values().filter_map(|child| child.launch());
        let deadlines = launches.map(|launch| launch.deadline).chain(self.upgrade.deadline());
        let next_ms = deadlines
            .min()
            .map(|next| next.saturating_duration_since(now).as_millis());
        // Adds one millisecond, so that rounding does not wake the loop too early.
        let next_ms = next_ms.map(|next_ms| u64::try_from(next_ms).unwrap_or(u64::MAX).saturating_add(1));
        let now_ms = freezing::now_ms();
        let leases = [self.until_next_tick(now_ms), self.until_claims_are_due(now_ms)];
        // While an upgrade is due, the loop checks regularly how much of the lease is left.
        let look = self.upgrade.is_due().then_some(TICK_MS);
        let sleep_ms = leases.into_iter().chain([next_ms, look]).flatten().min()?;
        Some(now_ms.saturating_add(sleep_ms))
    }

    fn serve(&mut self, source: Source, flags: PollFlags) {
        match source {
            Source::Listener => self.clients.accept(&self.listener),
            Source::Signals => self.serve_signals(),
            Source::Candidate => self.serve_candidate(),
            Source::Launch(vm) => self.advance_launch(vm),
            Source::Process(vm) => self.notice_exit(vm),
            Source::ReaderOutput(vm) => self.hear_reader(vm),
            Source::Reader(vm) => self.bury_reader(vm),
            Source::Sentinel => self.bury_sentinel(),
            Source::SentinelSocket => self.hear_sentinel(),
            Source::Client(id) => {
                if flags.contains(PollFlags::OUT) {
                    self.clients.flush(id);
                }
                if flags.intersects(PollFlags::IN | PollFlags::HUP | PollFlags::ERR)
                    && let Incoming::Order {
                        asker,
                        order,
                        descriptors,
                    } = self.clients.receive(id)
                {
                    self.serve_order(asker, order, descriptors);
                }
            }
        }
    }

    fn serve_signals(&mut self) {
        let came = self.signals.take();
        if came.hangup {
            self.begin_upgrade(None, None);
        }
        if came.terminate {
            let running = self.running();
            if running == 0 || self.options.leave_running {
                say(&format!("exiting on SIGTERM; leaving {running} VMs in place"));
                self.ending = true;
            } else {
                say(&format!("ignoring SIGTERM: {running} VMs are still running"));
            }
        }
    }

    /// How many children have not exited.
    fn running(&self) -> usize {
        self.children.values().filter(|child| !child.is_exited()).count()
    }
}
