//! The QEMU of a VM with replicated disks: which replicas it writes to, in the terms of [`owner`], and the actions that
//! change them.
//!
//! After any failure of a change, no replica counts as whole. So all of them leave the set and join again, and nobody has
//! to know how far the change has come.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use plasmavmc_core::replicas::owner::{Action, Guest, JoinStep};
use plasmavmc_core::replicas::{Known, owner, record};
use plasmavmc_kvm::machine::{Machine, MachineError, MachineState, Phase, Plug};
use plasmavmc_kvm::qmp::QmpError;
use plasmavmc_kvm::replicas::{Copies, CopiesError, ReplicaName};
use plasmavmc_store::chain::chain;
use plasmavmc_store::clock::boottime_ms;
use plasmavmc_store::task;
use plasmavmc_types::{CopiesEpoch, CopyState, Disk, HaPolicy, HostId, PauseCause, QemuRunState, VmSpec};
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::fill::{Fill, Lacks, name_of};
use super::{KeeperError, Parts, Shared};

/// A replica is lost when it has been silent for so many heartbeats.
const SILENT_HEARTBEATS: u64 = 2;
/// A start waits this long for a replica, and goes on without it.
const ATTACH_WITHIN: Duration = Duration::from_secs(10);
/// What is flushed need not be copied again. A flush also shows that the replica of an idle guest is lost.
const FLUSH_EVERY: Duration = Duration::from_secs(30);
/// QEMU names the member that has failed at most once a second. Until then, the cause of a pause is unknown.
const RETRY_EVERY: Duration = Duration::from_millis(1200);
/// The pause after a join has failed doubles from the first to the last.
const JOIN_AGAIN: [Duration; 2] = [Duration::from_millis(500), Duration::from_secs(30)];

/// The outcome of a task, which wakes the keeper. The task ends when this is dropped.
#[derive(Debug)]
struct Awaited<T> {
    outcome: Arc<OnceLock<T>>,
    _task: AbortOnDropHandle<()>,
}

impl<T: Send + Sync + 'static> Awaited<T> {
    fn spawn(shared: &Arc<Shared>, work: impl Future<Output = T> + Send + 'static) -> Self {
        let outcome = Arc::new(OnceLock::new());
        let (theirs, shared) = (Arc::clone(&outcome), Arc::clone(shared));
        let task = task::spawn(async move {
            // Nobody else sets it.
            let _ = theirs.set(work.await);
            shared.wake.notify_one();
        });
        Self {
            outcome,
            _task: AbortOnDropHandle::new(task),
        }
    }

    fn get(&self) -> Option<&T> {
        self.outcome.get()
    }
}

/// A replica that is part of the disks in QEMU, or was meant to be.
#[derive(Debug)]
struct Member {
    name: ReplicaName,
    /// Ends with the reason when it is lost. `None`: it is not whole.
    watch: Option<Awaited<String>>,
}

#[derive(Debug)]
struct Joining {
    join: owner::Join,
    name: ReplicaName,
    host_name: String,
    filled: Awaited<Result<(), String>>,
}

/// Why a copy could not join, and when it is tried again.
#[derive(Debug)]
struct Failure {
    text: String,
    pause: Duration,
    until: Instant,
}

#[derive(Debug)]
pub(super) struct Running {
    parts: Arc<Parts>,
    shared: Arc<Shared>,
    machine: Machine,
    copies: Copies,
    /// As QEMU has it.
    spec: Arc<VmSpec>,
    /// A disk that could not grow to this size, and why. The replica must not stay away because of it.
    not_grown: Option<(Disk, String)>,
    patience: Duration,
    members: BTreeMap<HostId, Member>,
    joining: Option<Joining>,
    failures: BTreeMap<HostId, Failure>,
    /// Replicas that are no members, and of which something may be left in QEMU.
    departed: Vec<ReplicaName>,
    /// A change was not finished.
    is_torn: bool,
    has_failed_disk: Arc<AtomicBool>,
    _follows_disk: Awaited<()>,
    /// A guest that a failed write has paused is resumed from this time on. Without replicas, only once after a change:
    /// the error is that of the own disk then.
    retry_at: Option<Instant>,
    flush_at: Instant,
    delays_end: Option<OwnedMutexGuard<()>>,
}

/// Whether the guest can be paused for a change: one that starts or stops must not be.
pub(super) fn is_steady(state: &MachineState) -> bool {
    matches!(state.phase, Phase::Running | Phase::Paused(PauseCause::Asked)) && state.action.is_none()
}

impl Running {
    /// Connects to a QEMU that was just started, or that an earlier server has left.
    pub async fn connect(
        parts: &Arc<Parts>,
        shared: &Arc<Shared>,
        known: &Known<'_>,
        machine: &Machine,
    ) -> Result<Self, KeeperError> {
        let directory = parts.directory_of(known.vm);
        let spec = Arc::clone(&machine.state().borrow().spec);
        let copies = Copies::connect(&directory, &spec, parts.user()).await?;
        let has_failed_disk = Arc::<AtomicBool>::default();
        let (theirs, wakes) = (Arc::clone(&has_failed_disk), Arc::clone(shared));
        let follows_disk = copies.follow_own_disk(move |has_failed| {
            theirs.store(has_failed, Ordering::Relaxed);
            wakes.wake.notify_one();
        });
        let mut running = Self {
            parts: Arc::clone(parts),
            shared: Arc::clone(shared),
            machine: machine.clone(),
            copies,
            spec,
            not_grown: None,
            patience: Duration::from_millis(SILENT_HEARTBEATS * known.view.timings().heartbeat_ms),
            members: BTreeMap::new(),
            joining: None,
            failures: BTreeMap::new(),
            departed: Vec::new(),
            is_torn: false,
            has_failed_disk,
            _follows_disk: Awaited::spawn(shared, follows_disk),
            retry_at: Some(Instant::now()),
            flush_at: Instant::now() + FLUSH_EVERY,
            delays_end: machine.delay_end(),
        };
        running.survey(known).await?;
        Ok(running)
    }

    /// Finds out which replicas QEMU writes to.
    async fn survey(&mut self, known: &Known<'_>) -> Result<(), KeeperError> {
        let others = known
            .copies
            .value
            .copies
            .iter()
            .filter(|(host, _)| **host != self.parts.host);
        let others: Vec<(HostId, ReplicaName)> = others
            .filter_map(|(host, copy)| Some((*host, name_of(copy)?)))
            .collect();
        let names: Vec<ReplicaName> = others.iter().map(|(_, name)| name.clone()).collect();
        let attached = self.copies.attached(&names).await?;
        self.is_torn = !attached.is_whole;
        for (host, name) in others {
            match attached.is_whole && attached.replicas.contains(&name) {
                true => self.add_member(host, name),
                false => self.departed.push(name),
            }
        }
        // The jobs of an earlier server would block every change.
        self.copies.forget(&self.departed).await?;
        if !known.copies.value.live {
            // The guest has not executed, so these copies lack nothing yet.
            for (_, copy) in known.in_set_except(self.parts.host) {
                self.copies.track(&copy.id.to_string()).await?;
            }
        }
        Ok(())
    }

    /// Whether this is still about that machine and its disks. Otherwise the keeper connects anew.
    pub fn belongs_to(&self, machine: Option<&Machine>) -> bool {
        let has_grown = record::growing(&self.spec, &self.machine.state().borrow().spec).is_some();
        machine.is_some_and(|machine| machine.key() == self.machine.key()) && !self.copies.is_closed() && !has_grown
    }

    pub async fn close(self) {
        self.copies.close().await;
    }

    /// When there may be something to do, if nothing happens before.
    pub fn due(&self) -> Option<Instant> {
        let flush_at = (!self.members.is_empty()).then_some(self.flush_at);
        let joins = self.failures.values().map(|failure| failure.until);
        let now = Instant::now();
        joins.chain(flush_at).chain(self.retry_at).filter(|at| *at > now).min()
    }

    pub fn problem(&self) -> Option<String> {
        let failure = self.failures.values().next().map(|failure| &failure.text);
        failure.or(self.not_grown.as_ref().map(|(_, why)| why)).cloned()
    }

    /// Why the copy on this host cannot join, if that has failed four times in a row.
    pub fn keeps_failing(&self, host: HostId) -> Option<String> {
        let failure = self.failures.get(&host).filter(|it| it.pause >= JOIN_AGAIN[0] * 8)?;
        Some(failure.text.clone())
    }

    fn names(&self) -> Vec<ReplicaName> {
        self.members.values().map(|member| member.name.clone()).collect()
    }

    fn add_member(&mut self, host: HostId, name: ReplicaName) {
        let (vm, lost) = (self.machine.key().vm, self.copies.until_lost(&name, self.patience));
        let watch = Some(Awaited::spawn(&self.shared, async move {
            let why = lost.await;
            tracing::warn!(%vm, %host, why, "replica lost");
            why
        }));
        self.members.insert(host, Member { name, watch });
    }

    /// The hosts that cannot begin or finish a join now.
    pub fn unfit(&self, known: &Known<'_>) -> BTreeSet<HostId> {
        let can_join = is_steady(&self.machine.state().borrow()) && self.growing(known).is_none();
        let waits = |host: &HostId| {
            self.failures
                .get(host)
                .is_some_and(|failure| failure.until > Instant::now())
        };
        let hosts = known.copies.value.copies.keys().copied();
        hosts.filter(|host| !can_join || waits(host)).collect()
    }

    /// The disk that is to grow now.
    fn growing<'a>(&self, known: &Known<'a>) -> Option<&'a Disk> {
        let is_refused = |disk: &Disk| self.not_grown.as_ref().is_some_and(|(refused, _)| refused == disk);
        let disk = record::growing(&self.spec, known.spec()?).filter(|disk| !is_refused(disk));
        disk.filter(|_| is_steady(&self.machine.state().borrow()))
    }

    /// Takes the next step to grow a disk, if there is one. QEMU does not resize a disk that has replicas: they leave,
    /// and grow when they join again.
    pub async fn grow(&mut self, known: &Known<'_>) -> Result<bool, KeeperError> {
        let Some(disk) = self.growing(known) else {
            return Ok(false);
        };
        self.end_join(None);
        if !self.members.is_empty() {
            self.members.values_mut().for_each(|member| member.watch = None);
            return Ok(true);
        }
        self.tidy().await?;
        let (name, size_mb) = (disk.name.clone(), disk.size_mb);
        self.not_grown = match self.machine.plug(Plug::ResizeDisk { name, size_mb }).await {
            Ok(()) => None,
            Err(error @ (MachineError::Busy { .. } | MachineError::NotNow { .. })) => return Err(error.into()),
            Err(error) => {
                let why = format!(
                    "disk {} cannot be resized until the next start: {}",
                    disk.name,
                    chain(&error)
                );
                Some((disk.clone(), why))
            }
        };
        Ok(true)
    }

    pub fn observe(&mut self, known: &Known<'_>) -> owner::Qemu {
        self.follow_join(known);
        let state = self.machine.state().borrow().clone();
        let is_stalled = state.qemu == QemuRunState::IoError;
        let has_failed_disk = is_stalled && self.has_failed_disk.load(Ordering::Relaxed);
        let retries = is_stalled && !has_failed_disk && self.retry_at.is_some_and(|at| at <= Instant::now());
        let guest = match state.phase {
            Phase::PoweredOff(_) => Guest::Off,
            _ if retries || self.is_torn || self.copies.is_halted() => Guest::Stopped,
            // Or it is not the keeper's to resume: the loop of the VMs starts it, or a user has paused it.
            _ => Guest::Running,
        };
        let replica = |(host, member): (&HostId, &Member)| {
            let is_whole = member.watch.is_some();
            let is_well = member.watch.as_ref().is_some_and(|lost| lost.get().is_none());
            (*host, owner::Replica { is_whole, is_well })
        };
        let has_lease = self.parts.rights.borrow().lease_left_ms(boottime_ms()) > 0;
        owner::Qemu {
            guest,
            // A thaw may have to wait for a replica, so the keeper does not wait for the thaw.
            is_frozen: state.frozen && !has_lease,
            has_failed_disk: has_failed_disk && known.spec().is_some_and(|spec| spec.ha != HaPolicy::Off),
            replicas: self.members.iter().map(replica).collect(),
            join: self.joining.as_ref().map(|joining| joining.join),
        }
    }

    /// Notes how far the join is, and ends it if it has succeeded, has failed, or is no longer wanted.
    fn follow_join(&mut self, known: &Known<'_>) {
        self.failures.retain(|host, _| {
            let copy = known.copy(*host).filter(|_| known.is_open(*host));
            copy.is_some_and(|copy| copy.state != CopyState::In)
        });
        let Some(joining) = &mut self.joining else { return };
        if !joining.join.is_current(known) {
            return self.end_join(None);
        }
        match (joining.join.step, joining.filled.get().cloned()) {
            (JoinStep::Copying, Some(Ok(()))) => joining.join.step = JoinStep::Nearly,
            (_, Some(Err(why))) => self.end_join(Some(&why)),
            _ => {}
        }
    }

    fn end_join(&mut self, failure: Option<&str>) {
        let Some(Joining {
            join, name, host_name, ..
        }) = self.joining.take()
        else {
            return;
        };
        if !self.members.contains_key(&join.to) {
            self.departed.push(name);
        }
        if let Some(why) = failure {
            self.postpone(join.to, &host_name, why);
        }
    }

    /// The copy on this host could not join.
    pub fn postpone(&mut self, host: HostId, host_name: &str, why: &str) {
        let text = format!("the replica on host {host_name} cannot sync: {why}");
        tracing::warn!(vm = %self.machine.key().vm, "replication: {text}");
        let [first, longest] = JOIN_AGAIN;
        let pause = self
            .failures
            .get(&host)
            .map_or(first, |last| longest.min(last.pause * 2));
        let until = Instant::now() + pause;
        self.failures.insert(host, Failure { text, pause, until });
    }

    /// The record says that this export is being copied to.
    pub fn begin_join(
        &mut self,
        known: &Known<'_>,
        to: HostId,
        (export, revision): (CopiesEpoch, u64),
        full: bool,
    ) -> Result<(), KeeperError> {
        let fill = Fill::new(&self.parts, (&self.copies, &self.spec), known, to, (export, revision))?;
        let lacks = match known.copy(to).and_then(|copy| copy.boot) {
            None => Lacks::Everything,
            Some(_) if full => Lacks::Unknown,
            Some(_) => Lacks::Marked,
        };
        tracing::info!(vm = %known.vm, host = %to, ?lacks, "syncing a replica");
        let (step, name, patience) = (JoinStep::Copying, fill.name.clone(), self.patience);
        let filled = async move { fill.run(lacks, patience).await.map_err(|error| chain(&error)) };
        self.end_join(None);
        self.joining = Some(Joining {
            join: owner::Join { to, export, step },
            name,
            host_name: known.view.host_name(to),
            filled: Awaited::spawn(&self.shared, filled),
        });
        Ok(())
    }

    /// Removes what is left of replicas that have departed.
    pub async fn tidy(&mut self) -> Result<(), KeeperError> {
        if !self.departed.is_empty() {
            self.copies.forget(&self.departed).await?;
            self.departed.clear();
            // While a replica is being filled, a write of the guest waits for it, and fails with it.
            self.retry_at = Some(Instant::now());
            self.shared.wake.notify_one();
        }
        Ok(())
    }

    /// Does what can wait until nothing else is to be done.
    pub async fn maintain(&mut self) -> Result<(), KeeperError> {
        self.tidy().await?;
        if self.members.is_empty() || self.flush_at > Instant::now() {
            return Ok(());
        }
        self.flush_at = Instant::now() + FLUSH_EVERY;
        match self.copies.flush(&self.names()).await {
            // QEMU has reported which member has failed.
            Ok(()) | Err(CopiesError::Qmp(QmpError::Refused { .. })) => Ok(()),
            Err(error) => Err(self.torn(error.into())),
        }
    }

    /// Flushes all copies of a guest that has powered off, and lets QEMU end. Returns whether they are equal; `None`:
    /// this was done before.
    pub async fn let_end(&mut self) -> Option<bool> {
        let _delays_end = self.delays_end.take()?;
        Some(self.copies.flush(&self.names()).await.is_ok())
    }

    pub async fn carry_out(&mut self, known: &Known<'_>, action: &Action) -> Result<(), KeeperError> {
        let _delays_pause = self.machine.delay_pause().await;
        let done = match *action {
            Action::Kill => return Ok(self.machine.kill().await?),
            Action::Attach(host) => self.attach(known, host).await,
            Action::Detach(_) => self.detach(known).await,
            Action::Finish(host) => self.finish(host).await,
            Action::Flush(_) => self.flush_joined().await,
            Action::Continue => self.go_on(known).await,
            _ => Err(KeeperError::Peer(format!("this version does not support {action:?}"))),
        };
        done.map_err(|error| self.torn(error))
    }

    fn torn(&mut self, error: KeeperError) -> KeeperError {
        self.is_torn = true;
        self.members.values_mut().for_each(|member| member.watch = None);
        self.end_join(Some(&chain(&error)));
        error
    }

    /// Adds a replica that is equal, before the guest's first instruction.
    async fn attach(&mut self, known: &Known<'_>, host: HostId) -> Result<(), KeeperError> {
        let Some((copy, name)) = known.copy(host).and_then(|copy| Some((copy, name_of(copy)?))) else {
            return Err(KeeperError::Peer("the host has no replica".to_owned()));
        };
        let staying = self.names();
        let member = Member {
            name: name.clone(),
            watch: None,
        };
        self.members.insert(host, member);
        let fill = Fill::new(
            &self.parts,
            (&self.copies, &self.spec),
            known,
            host,
            (copy.export, known.view.revision),
        )?;
        let attached = timeout(ATTACH_WITHIN, fill.attach()).await;
        attached
            .map_err(|_| KeeperError::Peer("a replica is not responding: starting the VM without it".to_owned()))??;
        self.add_member(host, name.clone());
        Ok(self.copies.join(&name, &staying).await?)
    }

    /// Takes out all replicas that are not in the set.
    async fn detach(&mut self, known: &Known<'_>) -> Result<(), KeeperError> {
        let lost = self.joining.as_ref().and_then(|joining| {
            let member = self.members.get(&joining.join.to)?;
            member.watch.as_ref()?.get().cloned()
        });
        self.end_join(lost.as_deref());
        let is_in = |host: &HostId| known.copy(*host).is_some_and(|copy| copy.state == CopyState::In);
        let leaving = self.members.extract_if(.., |host, _| !is_in(host));
        self.departed.extend(leaving.map(|(_, member)| member.name));
        self.copies.leave(&self.names()).await?;
        (self.is_torn, self.retry_at) = (false, Some(Instant::now()));
        Ok(())
    }

    async fn finish(&mut self, host: HostId) -> Result<(), KeeperError> {
        let Some(name) = self.joining.as_ref().map(|joining| joining.name.clone()) else {
            return Ok(());
        };
        let staying = self.names();
        // It is watched from now on, so that the paused guest does not wait for it if it falls silent.
        self.add_member(host, name.clone());
        self.copies.join(&name, &staying).await?;
        self.set_step(JoinStep::Written);
        Ok(())
    }

    async fn flush_joined(&mut self) -> Result<(), KeeperError> {
        self.copies.flush(&self.names()).await?;
        self.set_step(JoinStep::Flushed);
        Ok(())
    }

    fn set_step(&mut self, step: JoinStep) {
        if let Some(joining) = &mut self.joining {
            joining.join.step = step;
        }
    }

    async fn go_on(&mut self, known: &Known<'_>) -> Result<(), KeeperError> {
        if self.is_torn {
            self.detach(known).await?;
        }
        self.copies.go_on(&self.names()).await?;
        self.retry_at = (!self.members.is_empty() || self.joining.is_some()).then(|| Instant::now() + RETRY_EVERY);
        Ok(())
    }
}
