//! A host without QEMU: it sends heartbeats, and carries out at once what the real `reconcile` decides.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use chainfire::kv::Kv;
use plasmavmc_core::reconcile::{
    CommandOutcome, HostAction, HostSnapshot, HostVm, LaunchFailure, LaunchFailureKind, LifecycleCommand, LocalVmState,
    MachinePhase, ObservedMachine, OwnLease, OwnSession, WriteKind, reconcile,
};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Cache, Entry, Key, Transaction, WriteError, commit};
use plasmavmc_types::{
    AgentHealth, AttemptId, BootId, Epoch, Heartbeat, HeartbeatFields, HostCapacity, HostId, HostInfo, InstanceNonce,
    PauseCause, PoolName, QemuExit, QemuProcess, ReportedGuestInfo, Session, SessionState, Usage, VmId,
};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{LaunchError, RunningVms};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

pub struct SimulatedHost {
    id: HostId,
    kv: Arc<dyn Kv>,
    cache: Cache,
    running_vms: RunningVms,
    launch_error: LaunchError,
    session: Session,
    session_revision: u64,
    heartbeat_revision: u64,
    vms: BTreeMap<VmId, LocalVmState>,
}

impl SimulatedHost {
    pub async fn open_session(
        id: HostId,
        kv: Arc<dyn Kv>,
        cache: Cache,
        running_vms: RunningVms,
        launch_error: LaunchError,
    ) -> Self {
        let session = Session {
            epoch: Epoch::FIRST,
            instance: InstanceNonce::from_uuid(Uuid::new_v4()),
            boot_id: BootId::from_uuid(Uuid::new_v4()),
            state: SessionState::Open,
        };
        let mut host = Self {
            id,
            kv,
            cache,
            running_vms,
            launch_error,
            session,
            session_revision: 0,
            heartbeat_revision: 0,
            vms: BTreeMap::new(),
        };
        let write = Transaction::new()
            .expect_absent(Key::Session(id))
            .put(Entry::Session(id, session))
            .create(Entry::Heartbeat(id, host.heartbeat()));
        host.session_revision = commit(&*host.kv, write).await.unwrap().revision;
        host.heartbeat_revision = host.session_revision;
        host.cache
            .wait_for_revision(host.session_revision, super::WAIT_TIMEOUT)
            .await
            .unwrap();
        host
    }

    fn heartbeat(&self) -> Heartbeat {
        let fields = HeartbeatFields {
            epoch: self.session.epoch,
            instance: self.session.instance,
            boot_id: self.session.boot_id,
            at_ms: wall_ms(),
            lease_ms: 4000,
            failover_ms: 6000,
            capacity: HostCapacity {
                vcpus: 32,
                memory_mb: 16_384,
            },
            usage: Usage::default(),
            facts: HostInfo {
                pools: vec![PoolName::new("default").unwrap()],
                ..HostInfo::default()
            },
        };
        Heartbeat::new(fields).unwrap()
    }

    pub async fn run(mut self, stop: CancellationToken) {
        let mut revision = self.cache.revision();
        let mut heartbeats = tokio::time::interval(HEARTBEAT_INTERVAL);
        heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                _ = heartbeats.tick() => self.send_heartbeat().await,
                changed = revision.changed() => if changed.is_err() { return },
            }
            revision.borrow_and_update();
            self.reconcile_vms().await;
        }
    }

    /// There are no voters here to hear this host, so it writes a heartbeat every second.
    async fn send_heartbeat(&mut self) {
        let write = Transaction::new()
            .expect(Key::Session(self.id), self.session_revision)
            .expect(Key::Heartbeat(self.id), self.heartbeat_revision)
            .put(Entry::Heartbeat(self.id, self.heartbeat()));
        self.heartbeat_revision = commit(&*self.kv, write).await.unwrap().revision;
    }

    /// Takes steps until `reconcile` has none left.
    async fn reconcile_vms(&mut self) {
        let mut has_acted = true;
        while std::mem::take(&mut has_acted) {
            let session = OwnSession {
                epoch: self.session.epoch,
                revision: self.session_revision,
            };
            // With one voter, no VM is leased.
            let rights = (
                Some(session),
                OwnLease {
                    left_ms: 4000,
                    voters: 1,
                },
            );
            let snapshot = self
                .cache
                .read(|view| HostSnapshot::from_view(view, self.id, rights, wall_ms(), self.vms.clone(), new_attempt));
            let actions = reconcile(&snapshot).into_iter();
            for action in actions.filter(|action| !matches!(action, HostAction::Retry { .. })) {
                let vm = &snapshot.vms[&action.vm()];
                let (id, mut local) = (action.vm(), vm.local.clone());
                has_acted |= self.act(action, vm, &mut local).await;
                self.vms.insert(id, local);
            }
        }
    }

    /// Returns whether it has changed anything.
    async fn act(&self, action: HostAction, vm: &HostVm, local: &mut LocalVmState) -> bool {
        let id = action.vm();
        let spec = vm.stored.record.as_ref().map(|record| record.value.spec());
        let phase = match action {
            HostAction::Write(write) => {
                match write.kind {
                    WriteKind::Claim(attempt) => {
                        (local.claimed_attempt, local.new_attempt) = (Some(attempt), new_attempt())
                    }
                    WriteKind::ClaimCommand(operation) => local.claimed_command = Some(operation),
                    _ => {}
                }
                return self.commit(write.change).await;
            }
            HostAction::CreateDisks { attempt, .. } => {
                local.volumes = spec.map(|spec| (attempt, spec.own_volumes()));
                return true;
            }
            HostAction::RemoveDisks { attempt, .. } => {
                local.volumes = Some((attempt, BTreeSet::new()));
                return true;
            }
            HostAction::CleanUp { .. } => return local.machine.take().is_some(),
            HostAction::Launch { attempt, .. } => {
                if let Some(text) = self.launch_error.lock().clone() {
                    let kind = LaunchFailureKind::Refused;
                    (local.claimed_attempt, local.launch_failure) = (None, Some(LaunchFailure { attempt, kind, text }));
                    return true;
                }
                let before = self.running_vms.lock().insert(id, self.id);
                assert_eq!(before, None, "VM {id} runs twice");
                (local.claimed_attempt, local.machine) = (None, Some(new_machine(attempt)));
                MachinePhase::Prepared
            }
            HostAction::Cont { .. } => MachinePhase::Running,
            HostAction::Kill { .. } => MachinePhase::Exited(QemuExit::Killed),
            HostAction::StopForShutdown { .. } => MachinePhase::Exited(QemuExit::Stopped),
            HostAction::Command(request) => {
                let phase = match request.command {
                    LifecycleCommand::Stop { passed, .. } => {
                        if let Some(change) = passed
                            && !self.commit(*change).await
                        {
                            return false;
                        }
                        MachinePhase::Exited(QemuExit::Stopped)
                    }
                    LifecycleCommand::Pause => MachinePhase::Paused(PauseCause::Requested),
                    _ => MachinePhase::Running,
                };
                let (operation, result) = (request.operation, Ok(()));
                local.outcome = Some(CommandOutcome { operation, result });
                phase
            }
            // These QEMUs have no leases, no devices to change, and no memory to migrate.
            _ => return false,
        };
        let machine = local.machine.as_mut().unwrap();
        machine.observed = phase;
        if matches!(phase, MachinePhase::Exited(_)) {
            machine.process = None;
            assert_eq!(self.running_vms.lock().remove(&id), Some(self.id));
        }
        true
    }

    /// Returns whether it was committed. The cache shows it then.
    async fn commit(&self, write: Transaction) -> bool {
        match commit(&*self.kv, write).await {
            Ok(committed) => {
                let shown = self.cache.wait_for_revision(committed.revision, super::WAIT_TIMEOUT);
                shown.await.is_ok()
            }
            Err(WriteError::Conflict) => false,
            Err(error) => panic!("{error}"),
        }
    }
}

fn new_attempt() -> AttemptId {
    AttemptId::from_uuid(Uuid::new_v4())
}

fn new_machine(attempt: AttemptId) -> ObservedMachine {
    ObservedMachine {
        attempt,
        observed: MachinePhase::Prepared,
        leased: false,
        process: Some(QemuProcess {
            pid: 7,
            start_time_ticks: 7,
        }),
        qemu: None,
        agent: AgentHealth::Responding,
        guest: ReportedGuestInfo::default(),
        ready: None,
        conditions: Vec::new(),
        log_tail: String::new(),
        spec: None,
        disconnected_nics: BTreeSet::new(),
        released_devices: BTreeSet::new(),
        lacks_replica_support: false,
    }
}
