//! The task that keeps this host's copy of one VM's disks. Each step looks at the record, the files and QEMU, lets
//! [`plasmavmc_core::replicas`] decide, and carries out one action.
//!
//! Some actions wait until somebody asks for them: a start for the loop of the VMs, new files and an export for the VM's host.
//! So a program that has died is never replaced behind the back of the QEMU that wrote to it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_core::migration;
use plasmavmc_core::replicas::replica::{PoolDisk, is_trusted};
use plasmavmc_core::replicas::{Known, owner, record, replica, told};
use plasmavmc_core::view::{ClusterView, Heard};
use plasmavmc_kvm::machine::Machine;
use plasmavmc_kvm::replicas::Copies;
use plasmavmc_store::chain::chain;
use plasmavmc_store::clock::{time_text, wall_ms};
use plasmavmc_store::{Transaction, WriteError};
use plasmavmc_types::{BootId, CopiesEpoch, HostId, QemuRunState, VmId, VmSpec};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use super::files::Files;
use super::fill::{name_of, own_address, reach};
use super::owner::{Running, is_steady};
use super::stamps::Stamps;
use super::{KeeperError, Open, Parts, Presence, Request, Shared, files};

const FIRST_PAUSE: Duration = Duration::from_millis(20);
const LONGEST_PAUSE: Duration = Duration::from_secs(2);
/// After so many failures in a row, people and those who wait are told.
const TOLD_AFTER: u32 = 5;

pub(super) struct Keeper {
    parts: Arc<Parts>,
    stamps: Arc<Stamps>,
    vm: VmId,
    shared: Arc<Shared>,
    starting: Option<oneshot::Sender<Result<bool, String>>>,
    opening: Option<Open>,
    /// The numbers of the exports that may be open. `None`: not looked for yet.
    exports: Option<BTreeSet<CopiesEpoch>>,
    running: Option<Running>,
    /// Whether the outcome of the last commit is known.
    is_answered: bool,
    /// The epoch at which all copies were flushed after the guest had powered off.
    flushed_at: Option<CopiesEpoch>,
}

/// What a step has found in the pools. Nothing is looked at while QEMU runs: its replicas must not wait for a disk.
struct Found {
    files: Option<Files>,
    copy: Option<CopiesEpoch>,
    disk: PoolDisk,
}

/// What one step decides on: the part of the view that is about this VM, so that nothing changes in the middle.
struct Snapshot {
    view: ClusterView,
    heard: Heard,
}

impl Keeper {
    pub fn new(parts: Arc<Parts>, stamps: Arc<Stamps>, vm: VmId, shared: Arc<Shared>) -> Self {
        Self {
            parts,
            stamps,
            vm,
            shared,
            starting: None,
            opening: None,
            exports: None,
            running: None,
            is_answered: false,
            flushed_at: None,
        }
    }

    /// Keeps the copy until nobody can ask any more.
    pub async fn run(mut self, mut requests: mpsc::Receiver<Request>) {
        let mut failures = 0;
        loop {
            let stepped = self.step().await;
            failures = if stepped.is_ok() { 0 } else { failures + 1 };
            let due = match stepped {
                Ok(true) => Some(Instant::now()),
                Ok(false) => self.running.as_ref().and_then(Running::due),
                Err(error) => Some(Instant::now() + self.failed(&error, failures).await),
            };
            if failures == 0 {
                *self.shared.problem.lock() = self.running.as_ref().and_then(Running::problem);
            }
            let request = tokio::select! {
                biased;
                request = requests.recv() => request,
                () = self.shared.wake.notified(), if failures == 0 => continue,
                Some(()) = async { sleep_until(due?).await; Some(()) } => continue,
            };
            match request {
                Some(Request::Start(answer)) => self.starting = Some(answer),
                Some(Request::Open(open)) => self.opening = Some(open),
                None => break,
            }
        }
        if self.exports.is_none_or(|exports| !exports.is_empty())
            && let Err(error) = files::close_all(&self.parts, |vm| vm == self.vm).await
        {
            tracing::warn!(vm = %self.vm, error = %chain(&error), "failed to stop the storage daemon of a replica");
        }
    }

    /// Returns how long to pause.
    async fn failed(&mut self, error: &KeeperError, failures: u32) -> Duration {
        let problem = chain(error);
        if failures == 1 && !matches!(error, KeeperError::Write(WriteError::Raced)) || failures == TOLD_AFTER {
            tracing::warn!(vm = %self.vm, problem, "replication step failed");
        }
        if failures >= TOLD_AFTER {
            self.refuse(&problem);
            // A server that has just started gets its session in a moment.
            if !matches!(error, KeeperError::NoSession) {
                // The next failure tries it again.
                let _ = self.give_up_migration(&problem).await;
            }
            *self.shared.problem.lock() = Some(problem);
        }
        (FIRST_PAUSE * 2_u32.pow(failures.min(10) - 1)).min(LONGEST_PAUSE)
    }

    /// Ends a migration of the VM from or to this host, because its disks cannot be copied.
    async fn give_up_migration(&mut self, why: &str) -> Result<(), KeeperError> {
        let write = self.parts.cache.read(|view| {
            let vm = view.vms.get(&self.vm).filter(|vm| vm.concerns(self.parts.host))?;
            let record = vm.migration.as_ref()?;
            let why = format!("disk replication: {why}");
            Some(migration::give_up(
                self.vm,
                record,
                view.migration_of(self.vm),
                &why,
                wall_ms(),
            ))
        });
        match write {
            Some(write) => self.parts.commit(write).await.map(drop),
            None => Ok(()),
        }
    }

    /// Answers those who wait. A send fails only if they have given up.
    fn refuse(&mut self, why: &str) {
        if let Some(answer) = self.starting.take() {
            let _ = answer.send(Err(why.to_owned()));
        }
        if let Some(open) = self.opening.take() {
            let _ = open.answers.try_send(Err(Status::failed_precondition(why)));
        }
    }

    fn let_start(&mut self, is_replicated: bool) {
        if let Some(answer) = self.starting.take() {
            let _ = answer.send(Ok(is_replicated));
        }
    }

    fn snapshot(&self) -> Snapshot {
        self.parts.cache.look(Instant::now(), |view, heard| Snapshot {
            view: view.about(self.vm),
            heard,
        })
    }

    /// The boot of this host, if the view shows the session that this process has opened.
    fn boot(&self, view: &ClusterView) -> Result<BootId, KeeperError> {
        let own = self.parts.rights.borrow().session;
        let session = view.hosts.get(&self.parts.host).and_then(|host| host.session.as_ref());
        let session = session.filter(|session| own.is_some_and(|own| own.revision == session.revision));
        session
            .map(|session| session.value.boot_id)
            .ok_or(KeeperError::NoSession)
    }

    /// Returns whether something was done.
    async fn step(&mut self) -> Result<bool, KeeperError> {
        let presence = self.shared.presence.lock().clone();
        let machine = match presence {
            Presence::Unknown => return Ok(false),
            Presence::Absent => None,
            Presence::Present(machine) => Some(machine).filter(|machine| !machine.state().borrow().phase.is_gone()),
        };
        let Snapshot { view, heard } = self.snapshot();
        let known = Known::of(&view, self.vm);
        let is_over = |running: &mut Running| known.is_none() || !running.belongs_to(machine.as_ref());
        if let Some(running) = self.running.take_if(is_over) {
            running.close().await;
        }
        let boot = self.boot(&view)?;
        let Some(known) = known else {
            return self.without_record(&view, boot, machine).await;
        };
        let found = self.look(&known, machine.is_some()).await?;
        let exports = self.exports().await?;
        let heard_since = known.hosts_alive_since_change(&heard);
        let facts = replica::Facts {
            known: &known,
            me: self.parts.host,
            boot,
            disk: found.disk,
            has_qemu: machine.is_some(),
            exports: &exports,
            files: found.copy,
            heard: &heard_since,
        };
        if let Some(action) = replica::step(&facts) {
            return self.with_files(action, &known, found.files).await;
        }
        if known.owner() != self.parts.host || known.is_deleted() {
            self.refuse("the host has no such replica, or its files are missing");
            return Ok(false);
        }
        match machine {
            Some(machine) => self.with_qemu(&known, &heard, boot, &machine).await,
            None => self.without_qemu(&known, &heard, boot, found).await,
        }
    }

    async fn look(&self, known: &Known<'_>, has_qemu: bool) -> Result<Found, KeeperError> {
        let mut found = Found {
            files: None,
            copy: None,
            disk: PoolDisk::Known,
        };
        let Some(spec) = known.spec().filter(|_| !has_qemu) else {
            return Ok(found);
        };
        let others = known.copies.value.copies.keys().copied();
        let others = others.filter(|host| *host != self.parts.host).collect();
        let looked = async {
            let files = Files::find(&self.parts, self.vm, spec.clone()).await?;
            Ok((files.copy(others).await?, files))
        };
        (found.copy, found.files) = match looked.await {
            Ok((copy, files)) => (copy, Some(files)),
            // The deletion of a VM does not wait for a pool that this host cannot use.
            Err(KeeperError::Pool(_) | KeeperError::SamePool(_)) if known.is_deleted() => return Ok(found),
            // These are the files of another host. A copy that is given up leaves the record without them.
            Err(KeeperError::SamePool(_)) if known.copy(self.parts.host).is_some_and(|copy| copy.drop) => {
                return Ok(found);
            }
            Err(error) => return Err(error),
        };
        if known.copy(self.parts.host).is_some_and(is_trusted) {
            for pool in spec.own_pools() {
                if self.stamps.check(&pool).await? == PoolDisk::Replaced {
                    tracing::warn!(vm = %self.vm, %pool, "the pool was restored or replaced: discarding this replica");
                    found.disk = PoolDisk::Replaced;
                }
            }
        }
        Ok(found)
    }

    /// The open exports. One that is asked for counts as closed: it is opened anew, with the new key.
    async fn exports(&mut self) -> Result<BTreeSet<CopiesEpoch>, KeeperError> {
        if self.exports.is_none() {
            let all = files::exports(&self.parts).await?.into_iter();
            self.exports = Some(
                all.filter(|(vm, ..)| *vm == self.vm)
                    .map(|(_, number, _)| number)
                    .collect(),
            );
        }
        let asked = self.opening.as_ref().map(|open| open.export);
        let open = self.exports.iter().flatten().copied();
        Ok(open.filter(|number| Some(*number) != asked).collect())
    }

    async fn commit(&mut self, write: Transaction) -> Result<u64, KeeperError> {
        let committed = self.parts.commit(write).await;
        if !matches!(committed, Err(KeeperError::Write(WriteError::Raced))) {
            self.is_answered = committed.is_ok();
        }
        committed
    }

    /// A VM gets its record when it starts, or while it runs with the disks that it is to have.
    async fn without_record(
        &mut self,
        view: &ClusterView,
        boot: BootId,
        machine: Option<Machine>,
    ) -> Result<bool, KeeperError> {
        let is_due = |spec: &&VmSpec| match &machine {
            Some(machine) => {
                let state = machine.state().borrow().clone();
                is_claimed(view, machine) && is_steady(&state) && record::have_same_files(&state.spec, spec)
            }
            None => self.starting.is_some(),
        };
        let stored = view.vms.get(&self.vm).filter(|vm| record::is_wanted(vm));
        let spec = stored.and_then(|vm| Some(vm.record.as_ref()?.value.spec()));
        let Some(spec) = spec.filter(is_due) else {
            self.let_start(false);
            return Ok(false);
        };
        if machine.is_some() && !Copies::are_possible(&self.parts.directory_of(self.vm)) {
            return Err(KeeperError::NeedsRestart);
        }
        let Some((copy, write)) = record::create(view, self.vm, self.parts.host, boot, machine.is_some()) else {
            self.refuse("the VM has moved to another host");
            return Ok(false);
        };
        Files::find(&self.parts, self.vm, spec.clone())
            .await?
            .name(copy)
            .await?;
        self.stamps.raise_all(spec).await?;
        self.commit(write).await?;
        Ok(true)
    }

    async fn with_files(
        &mut self,
        action: replica::Action,
        known: &Known<'_>,
        files: Option<Files>,
    ) -> Result<bool, KeeperError> {
        use replica::Action;
        match (action, files) {
            (Action::Commit(write), files) => {
                self.commit(*write).await?;
                // Kept disks are plain volumes from now on.
                if let Some(files) = files.filter(|_| known.is_deleted()) {
                    files.forget_name().await?;
                }
            }
            (Action::KillExport(_), _) => {
                files::close_all(&self.parts, |vm| vm == self.vm).await?;
                self.exports = None;
            }
            (Action::PutAside, Some(files)) => files.put_aside().await?,
            (Action::Create(copy), Some(files)) => match &self.opening {
                Some(request) => files.create(copy, request).await?,
                None => return Ok(false),
            },
            (Action::Delete, Some(files)) => files.delete().await?,
            (Action::Export(number), Some(files)) => return self.export(known, number, &files).await,
            (Action::WaitForQemu, _) | (_, None) => return Ok(false),
        }
        Ok(true)
    }

    async fn export(&mut self, known: &Known<'_>, number: CopiesEpoch, files: &Files) -> Result<bool, KeeperError> {
        let name = known.copy(self.parts.host).and_then(name_of);
        let open = self.opening.as_ref().filter(|open| open.export == number);
        let (Some(open), Some(name), Some(spec)) = (open, name, known.spec()) else {
            self.refuse("this export is no longer needed");
            return Ok(false);
        };
        self.exports = None;
        self.stamps.raise_all(spec).await?;
        let opened = async {
            files
                .open(open, &name, own_address(&self.parts, known.view).await?)
                .await
        };
        // The VM's host tries again, with another export.
        if let Err(error) = opened.await {
            self.refuse(&chain(&error));
        }
        self.opening = None;
        Ok(true)
    }

    fn facts<'a>(&self, known: &'a Known<'a>, heard: &Heard, boot: BootId) -> owner::Facts<'a> {
        const NOBODY: &BTreeSet<HostId> = &BTreeSet::new();
        owner::Facts {
            known,
            me: self.parts.host,
            boot,
            has_disks: true,
            is_answered: self.is_answered,
            flushed_at: self.flushed_at,
            nobody_there_ms: known.nobody_there_ms(heard),
            now_ms: wall_ms(),
            unfit: NOBODY,
            qemu: None,
        }
    }

    async fn without_qemu(
        &mut self,
        known: &Known<'_>,
        heard: &Heard,
        boot: BootId,
        found: Found,
    ) -> Result<bool, KeeperError> {
        if let (Some(write), Some(files)) = (record::remove(known), &found.files) {
            self.commit(write).await?;
            self.let_start(false);
            files.forget_name().await?;
            return Ok(true);
        }
        let mine = known.copy(self.parts.host).map(|copy| copy.id);
        let facts = owner::Facts {
            has_disks: found.copy == mine,
            ..self.facts(known, heard, boot)
        };
        match owner::step(&facts) {
            Some(owner::Action::Commit(write)) => drop(self.commit(*write).await?),
            Some(owner::Action::Start(write)) if self.starting.is_some() => {
                self.commit(*write).await?;
                self.let_start(true);
            }
            _ if mine.is_some() && !facts.has_disks => {
                self.refuse("the disk files are missing on this host. Is the correct file system mounted?");
                return Ok(false);
            }
            _ => {
                self.refuse(&told(known, time_text));
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn with_qemu(
        &mut self,
        known: &Known<'_>,
        heard: &Heard,
        boot: BootId,
        machine: &Machine,
    ) -> Result<bool, KeeperError> {
        let is_sent = matches!(
            machine.state().borrow().qemu,
            QemuRunState::FinishMigrate | QemuRunState::PostMigrate
        );
        // QEMU may have given up its disks, or not have taken them yet.
        if !is_claimed(known.view, machine) || known.is_switching() || is_sent {
            return Ok(false);
        }
        let mut running = match self.running.take() {
            Some(running) => running,
            None => Running::connect(&self.parts, &self.shared, known, machine).await?,
        };
        let stepped = self.step_with(&mut running, known, heard, boot).await;
        self.running = Some(running);
        stepped
    }

    async fn step_with(
        &mut self,
        running: &mut Running,
        known: &Known<'_>,
        heard: &Heard,
        boot: BootId,
    ) -> Result<bool, KeeperError> {
        use owner::Action;
        let (qemu, unfit) = (running.observe(known), running.unfit(known));
        let facts = owner::Facts {
            qemu: Some(&qemu),
            unfit: &unfit,
            ..self.facts(known, heard, boot)
        };
        match owner::step(&facts) {
            Some(Action::Commit(write)) => drop(self.commit(*write).await?),
            Some(Action::Copy {
                commit,
                to,
                export,
                full,
            }) => {
                running.tidy().await?;
                // After the commit the copy is a mixture. That of a dead host has to stay usable, if older.
                if let Err(error) = reach(&self.parts, known.view, to).await {
                    running.postpone(to, &known.view.host_name(to), &chain(&error));
                    return Ok(true);
                }
                let revision = self.commit(*commit).await?;
                running.begin_join(known, to, (export, revision), full)?;
            }
            Some(Action::Quit) => {
                let Some(is_flushed) = running.let_end().await else {
                    return Ok(false);
                };
                self.flushed_at = is_flushed.then_some(known.copies.value.epoch);
            }
            Some(action) => running.carry_out(known, &action).await?,
            None if qemu.is_frozen => return Ok(false),
            None if known.copies.value.moving.is_some() => return Ok(false),
            None if let Some(write) = known.ready_to_migrate().filter(|_| qemu.join.is_none()) => {
                self.commit(write).await?;
            }
            None if let Some(why) = known.destination().and_then(|host| running.keeps_failing(host)) => {
                self.give_up_migration(&why).await?;
            }
            None => {
                if running.grow(known).await? {
                    return Ok(true);
                }
                running.maintain().await?;
                let Some(write) = record::remove(known).filter(|_| qemu.replicas.is_empty()) else {
                    return Ok(false);
                };
                self.commit(write).await?;
            }
        }
        Ok(true)
    }
}

/// Whether the status names this machine. The loop of the VMs kills any other one.
fn is_claimed(view: &ClusterView, machine: &Machine) -> bool {
    let status = view.vms.get(&machine.key().vm).and_then(|vm| vm.current_status());
    status.is_some_and(|status| status.value.attempt == machine.key().attempt)
}
