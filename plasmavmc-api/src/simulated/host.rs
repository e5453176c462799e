//! A simulated host: it sends heartbeats, claims VMs that are placed on it, reports whether they run, and carries out
//! orders at once.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use chainfire::kv::Kv;
use plasmavmc_core::view::{ClusterView, Stored, VmView};
use plasmavmc_core::vms::lifecycle::{AdmissionVerdict, admission_verdict};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Cache, Entry, Key, Transaction, WriteError, commit};
use plasmavmc_types::{
    AttemptId, BootId, DesiredPower, Epoch, Heartbeat, HeartbeatFields, HeartbeatSequence, HostCapacity, HostId,
    HostInfo, HostMode, InstanceNonce, ObservedState, Operation, OperationKind, OperationState, PauseCause, PoolName,
    QemuProcess, Session, SessionState, Usage, VmId, VmRecord, VmStatus,
};
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::RunningVms;

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

pub struct SimulatedHost {
    id: HostId,
    kv: Arc<dyn Kv>,
    cache: Cache,
    running_vms: RunningVms,
    session: Session,
    session_revision: u64,
    sequence: u64,
}

/// The next step for one VM.
struct VmStep {
    write: Transaction,
    /// Whether its QEMU runs afterwards.
    runs: bool,
}

impl SimulatedHost {
    pub async fn open_session(id: HostId, kv: Arc<dyn Kv>, cache: Cache, running_vms: RunningVms) -> Self {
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
            session,
            session_revision: 0,
            sequence: 1,
        };
        let write = Transaction::new()
            .expect_absent(Key::Session(id))
            .put(Entry::Session(id, session))
            .create(Entry::Heartbeat(id, host.heartbeat()));
        host.session_revision = commit(&*host.kv, write).await.unwrap().revision;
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
            sequence: HeartbeatSequence(self.sequence),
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

    async fn send_heartbeat(&mut self) {
        self.sequence += 1;
        let write = Transaction::new().expect(Key::Session(self.id), self.session_revision);
        commit(&*self.kv, write.heartbeat(self.id, self.heartbeat()))
            .await
            .unwrap();
    }

    async fn reconcile_vms(&self) {
        let placed: BTreeSet<VmId> = self.cache.read(|view| {
            let vms = view.vms.iter();
            let here = vms.filter(|(_, vm)| vm.placement.as_ref().is_some_and(|at| at.value.host == self.id));
            here.map(|(id, _)| *id).collect()
        });
        for id in placed {
            let Some(VmStep { write, runs }) = self.cache.read(|view| self.next_vm_step(view, id)) else {
                continue;
            };
            // A process ends before its end is reported, and starts after the VM was claimed.
            let had = if runs {
                None
            } else {
                self.running_vms.lock().remove(&id)
            };
            assert!(had.is_none_or(|host| host == self.id), "VM {id} ran elsewhere");
            match commit(&*self.kv, write).await {
                Ok(_) if runs => {
                    let before = self.running_vms.lock().insert(id, self.id);
                    assert!(before.is_none_or(|host| host == self.id), "VM {id} runs twice");
                }
                Ok(_) | Err(WriteError::Conflict) => {}
                Err(error) => panic!("{error}"),
            }
        }
    }

    fn next_vm_step(&self, view: &ClusterView, id: VmId) -> Option<VmStep> {
        let vm = view.vms.get(&id)?;
        let record = vm.record.as_ref()?;
        let host = view.hosts.get(&self.id)?.record.as_ref()?;
        let guarded = Transaction::new()
            .expect(Key::Session(self.id), self.session_revision)
            .expect_unchanged(Key::Placement(id), vm.placement.as_ref())
            .expect_unchanged(Key::Status(id), vm.status.as_ref());
        let open = view.open_operations(id);
        let orders = open.iter().filter(|operation| {
            let operation = &operation.value;
            operation.lifecycle_kind_matches(OperationKind::is_host_command)
                && operation.state == OperationState::Pending
                && !operation.cancel_requested
        });
        let first = orders
            .min_by_key(|operation| operation.value.lifecycle_kind() != Some(OperationKind::Stop { force: true }));
        let is_deleted = record.value.is_deleted();
        if let Some(order) = first.filter(|_| !is_deleted && vm.current_status().is_some()) {
            return Some(self.step_for_operation(vm, record, order, guarded));
        }
        let is_wanted = record.value.power() == DesiredPower::On && !is_deleted;
        let next = match (vm.current_status().map(|status| &status.value.state), is_wanted) {
            (None, true) => ObservedState::Starting,
            (Some(ObservedState::Stopped), true) if host.value.mode() == HostMode::Active => ObservedState::Starting,
            (Some(ObservedState::Starting), true) => ObservedState::Running,
            (Some(ObservedState::Stopped), _) | (Some(_), true) => return None,
            (_, false) => ObservedState::Stopped,
        };
        let mut write = guarded;
        if next == ObservedState::Starting {
            write = write.expect(Key::VmRecord(id), record.revision);
        }
        if next == ObservedState::Running {
            let starts = |operation: &&&Stored<Operation>| {
                !operation.value.lifecycle_kind_matches(OperationKind::is_host_command)
            };
            let starts = open
                .iter()
                .filter(starts)
                .filter(|start| start.value.lifecycle_kind() != Some(OperationKind::Delete));
            write = starts.fold(write, |write, start| {
                finish_operation(write, start, OperationState::Done, "it runs")
            });
        }
        let runs = next != ObservedState::Stopped;
        let write = write.put(Entry::Status(id, next_vm_status(vm, next)?));
        Some(VmStep { write, runs })
    }

    fn step_for_operation(
        &self,
        vm: &VmView,
        record: &Stored<VmRecord>,
        order: &Stored<Operation>,
        guarded: Transaction,
    ) -> VmStep {
        let (id, kind) = order.value.as_lifecycle().unwrap();
        let state = vm.current_status().map(|status| status.value.state.vm_state());
        let state = state.unwrap_or(plasmavmc_types::VmState::Pending);
        let runs_now = self.running_vms.lock().contains_key(&id);
        let is_stop = matches!(kind, OperationKind::Stop { .. });
        let (next, ending) = match admission_verdict(kind, state) {
            AdmissionVerdict::Refused(reason, text) => {
                let error = reason.error(text);
                (None, OperationState::Failed(error))
            }
            AdmissionVerdict::AlreadyDone(_) => (None, OperationState::Done),
            _ => {
                let next = match kind {
                    OperationKind::Stop { .. } => Some(ObservedState::Stopped),
                    OperationKind::Pause => Some(ObservedState::Paused {
                        cause: PauseCause::Requested,
                    }),
                    OperationKind::Resume | OperationKind::Reboot | OperationKind::Restart { .. } => {
                        Some(ObservedState::Running)
                    }
                    _ => None,
                };
                (next, OperationState::Done)
            }
        };
        let mut write = finish_operation(guarded, order, ending.clone(), "as it was asked");
        if is_stop && ending == OperationState::Done && record.value.power() == DesiredPower::On {
            let off = record.value.with_desired_power(DesiredPower::Off).unwrap();
            write = write.expect(Key::VmRecord(id), record.revision).put(off.clone());
        }
        let runs = match &next {
            Some(next) => *next != ObservedState::Stopped,
            None => runs_now,
        };
        if let Some(status) = next.and_then(|next| next_vm_status(vm, next)) {
            write = write.put(Entry::Status(id, status));
        }
        VmStep { write, runs }
    }
}

fn finish_operation(
    write: Transaction,
    operation: &Stored<Operation>,
    state: OperationState,
    step: &str,
) -> Transaction {
    let ended = operation.value.with_state(state, step, wall_ms());
    write
        .expect(Key::Operation(ended.id), operation.revision)
        .put(ended.clone())
}

/// A start is a new attempt; every other state belongs to the attempt that was claimed.
fn next_vm_status(vm: &VmView, state: ObservedState) -> Option<VmStatus> {
    let placement = vm.placement.as_ref()?.value;
    let generation = vm.record.as_ref()?.value.generation().get();
    let claimed = vm.current_status().filter(|_| state != ObservedState::Starting);
    let fresh = || AttemptId::from_uuid(Uuid::new_v4());
    let base = match claimed {
        Some(status) => status.value.clone(),
        None => VmStatus::claim(placement.incarnation, false, fresh()).ok()?,
    };
    let needs_process = matches!(state, ObservedState::Running | ObservedState::Paused { .. });
    let edited = base.edit(|fields| {
        fields.process = needs_process.then_some(QemuProcess {
            pid: 7,
            start_time_ticks: 7,
        });
        fields.generation = generation;
        fields.state = state;
    });
    edited.ok()
}
