//! One VM on host 1 in a situation, and the step that follows.

mod devices;
mod disks;
mod hang;
mod lease;
mod leave;
mod orders;
mod room;
mod starting;

use plasmavmc_types::{AgentHealth, DesiredPower, HostId, ObservedState, OperationState, QemuExit, ReportedGuestInfo};

use super::*;
use crate::samples::{Cluster, NOW_MS, attempt_id, host_id, qemu_process, vm_id};
use crate::stored::{Entry, Key};
use crate::view::ClusterView;
use crate::vms::conditions;
use crate::vms::conditions::{
    CRASHED, DEVICE_NOT_REMOVED, DISK_FULL, NO_DISKS, NO_SPACE, NOT_ADOPTED, RESTART_REQUIRED, WAITING_FOR_RESOURCE,
};

/// The attempt that a claim gets.
const NEW: u32 = 99;

#[derive(Debug, Clone)]
struct ReconcileFixture {
    cluster: Cluster,
    local: LocalVmState,
    now_ms: u64,
    is_session_lost: bool,
    lease: OwnLease,
}

impl ReconcileFixture {
    /// VM 1, placed on host 1 of two, wanted on, not claimed.
    fn placed() -> Self {
        Self::of(Cluster::with_hosts(2).with_vm(1).with_placement(1, 1))
    }

    /// The VM runs, and everything is written.
    fn running() -> Self {
        Self::of(
            Cluster::with_hosts(2)
                .with_vm(1)
                .with_placement(1, 1)
                .with_vm_state(1, ObservedState::Running),
        )
        .seen(MachinePhase::Running)
    }

    fn of(cluster: Cluster) -> Self {
        Self {
            cluster,
            local: LocalVmState::empty(attempt_id(NEW)),
            now_ms: NOW_MS,
            is_session_lost: false,
            lease: OwnLease::default(),
        }
    }

    fn cluster(mut self, change: impl FnOnce(Cluster) -> Cluster) -> Self {
        self.cluster = change(self.cluster);
        self
    }

    fn local(mut self, change: impl FnOnce(&mut LocalVmState)) -> Self {
        change(&mut self.local);
        self
    }

    /// A machine of attempt 1, which is the one that `says` claims.
    fn seen(self, observed: MachinePhase) -> Self {
        self.local(|local| local.machine = Some(machine(1, observed)))
    }

    fn at(mut self, now_ms: u64) -> Self {
        self.now_ms = now_ms;
        self
    }

    fn here(&self) -> HostSnapshot {
        let stored = &self.cluster.view.hosts[&host_id(1)].session;
        let session = OwnSession {
            epoch: stored.as_ref().unwrap().value.epoch,
            revision: self.cluster.view.revision_of(&Key::Session(host_id(1))),
        };
        let session = (!self.is_session_lost).then_some(session);
        let local = [(vm_id(1), self.local.clone())].into();
        let own = (session, self.lease);
        HostSnapshot::from_view(&self.cluster.view, host_id(1), own, self.now_ms, local, || {
            attempt_id(NEW)
        })
    }

    fn step(&self) -> Option<HostAction> {
        let actions = reconcile(&self.here());
        assert!(actions.len() <= 1, "{actions:#?}");
        for action in &actions {
            check_guards(&self.cluster.view, action);
        }
        actions.into_iter().next()
    }

    /// The step in short words.
    #[track_caller]
    fn check(&self, expected: &str) {
        let step = self.step();
        assert_eq!(word(step.as_ref()), expected, "{step:#?}");
    }

    /// Carries out a step that is a write, as the store would.
    #[track_caller]
    fn written(mut self, expected: &str) -> Self {
        let step = self.step();
        assert_eq!(word(step.as_ref()), expected, "{step:#?}");
        let Some(HostAction::Write(write)) = step else {
            panic!("{step:#?}");
        };
        let revision = self.cluster.view.revision + 1;
        assert!(write.change.apply_to(&mut self.cluster.view, revision), "{write:#?}");
        match write.kind {
            WriteKind::Claim(attempt) => self.local.claimed_attempt = Some(attempt),
            WriteKind::ClaimCommand(operation) => self.local.claimed_command = Some(operation),
            _ => {}
        }
        self
    }

    fn view(&self) -> &ClusterView {
        &self.cluster.view
    }

    fn state(&self) -> &ObservedState {
        &self.view().vms[&vm_id(1)].status.as_ref().unwrap().value.state
    }

    fn power(&self) -> DesiredPower {
        self.view().vms[&vm_id(1)].record.as_ref().unwrap().value.power()
    }

    fn operation(&self, number: u32) -> String {
        let operation = &self.view().operations[&crate::samples::operation_id(number)].value;
        match &operation.state {
            OperationState::Failed(error) => error.reason.clone(),
            state => format!("{state:?}").to_lowercase(),
        }
    }

    fn has_condition(&self, name: &str) -> bool {
        let status = &self.view().vms[&vm_id(1)].status.as_ref().unwrap().value;
        status
            .conditions
            .iter()
            .any(|condition| condition.name.as_str() == name)
    }
}

fn machine(number: u32, observed: MachinePhase) -> ObservedMachine {
    let lives = !matches!(observed, MachinePhase::Exited(_));
    ObservedMachine {
        attempt: attempt_id(number),
        observed,
        leased: false,
        process: lives.then(qemu_process),
        qemu: None,
        agent: AgentHealth::NotAsked,
        guest: ReportedGuestInfo::default(),
        ready: None,
        conditions: Vec::new(),
        log_tail: String::new(),
        spec: None,
        disconnected_nics: Default::default(),
        released_devices: Default::default(),
        lacks_replica_support: false,
    }
}

/// Everything that is written is compared, and so is the right to write.
fn check_guards(view: &ClusterView, action: &HostAction) {
    let HostAction::Write(write) = action else { return };
    let change = &write.change;
    assert_eq!(change.unguarded_keys(), [], "{action:#?}");
    assert!(change.preconditions_hold(view), "{action:#?}");
    let needed = [
        Key::Session(host_id(1)),
        Key::Placement(vm_id(1)),
        Key::Status(vm_id(1)),
    ];
    assert!(
        needed.iter().all(|part| change.expects.contains_key(part)),
        "{action:#?}"
    );
}

fn word(action: Option<&HostAction>) -> String {
    let Some(action) = action else {
        return "nothing".to_owned();
    };
    match action {
        HostAction::Write(write) => {
            let status = write.change.puts.iter().find_map(|put| match put {
                Entry::Status(_, status) => Some(status.state.vm_state().as_str()),
                _ => None,
            });
            let why = match write.kind {
                WriteKind::Claim(_) => "claim",
                WriteKind::Report => "report",
                WriteKind::ClaimCommand(_) => "take",
                WriteKind::FinishCommand(_) => "finish",
                WriteKind::FailCommand(_) => "fail",
                WriteKind::RestoreDesiredPower => "settle",
                WriteKind::Migration => "migration",
                WriteKind::CommitMigration => "hand over",
            };
            status.map_or(why.to_owned(), |status| format!("{why} {status}"))
        }
        HostAction::Launch { .. } => "launch".to_owned(),
        HostAction::CreateDisks { .. } => "make disks".to_owned(),
        HostAction::ChangeDevice { change, .. } => format!("{change:?}"),
        HostAction::RemoveDisks { .. } => "remove disks".to_owned(),
        HostAction::Cont { .. } => "cont".to_owned(),
        HostAction::StopForShutdown { .. } => "leave".to_owned(),
        HostAction::Pause { .. } => "pause".to_owned(),
        HostAction::ReceiveMigration { .. } => "receive".to_owned(),
        HostAction::SendMigration { .. } => "send".to_owned(),
        HostAction::ResumeOnDestination { .. } => "arrive".to_owned(),
        HostAction::ResumeOnSource { .. } => "stay".to_owned(),
        HostAction::Resume { .. } => "resume".to_owned(),
        HostAction::Freeze { .. } => "freeze".to_owned(),
        HostAction::Thaw { .. } => "thaw".to_owned(),
        HostAction::SetLease { leased, .. } => leased.map_or("let go", |_| "hold").to_owned(),
        HostAction::Kill { why, .. } => match why {
            KillReason::Superseded { .. } => "kill superseded".to_owned(),
            KillReason::Deleted => "kill deleted".to_owned(),
            KillReason::Requested(_) => "kill ordered".to_owned(),
            KillReason::StartCancelled => "kill not wanted".to_owned(),
            KillReason::HostShutdown => "kill host departs".to_owned(),
            KillReason::StorageLost => "kill storage lost".to_owned(),
            KillReason::Hung => "kill hung".to_owned(),
        },
        HostAction::Command(ordered) => match &ordered.command {
            LifecycleCommand::Stop {
                agent_check: AgentCheck::Pending,
                ..
            } => "ask and stop".to_owned(),
            LifecycleCommand::Stop {
                agent_check: AgentCheck::Passed,
                ..
            } => "stop".to_owned(),
            other => format!("{other:?}").to_lowercase(),
        },
        HostAction::AbortLaunch { .. } => "abort launch".to_owned(),
        HostAction::CleanUp { .. } => "clear".to_owned(),
        HostAction::Retry { at_ms, .. } => format!("retry in {} ms", at_ms.saturating_sub(NOW_MS)),
    }
}

#[test]
fn a_machine_that_lost_its_vm_is_killed_with_the_proof() {
    let elsewhere = ReconcileFixture::running().cluster(|cluster| cluster.with_placement(1, 2));
    elsewhere.check("kill superseded");
    let back = elsewhere.clone().cluster(|cluster| cluster.with_placement(1, 1));
    back.check("kill superseded");
    back.seen(MachinePhase::Exited(QemuExit::Killed)).check("clear");
    let claimed_anew = ReconcileFixture::running()
        .cluster(|cluster| cluster.with_vm_status(1, |fields| fields.attempt = attempt_id(5)));
    claimed_anew.check("kill superseded");
    ReconcileFixture::running()
        .cluster(|cluster| cluster.with_deleted_vm(1))
        .check("kill deleted");
    let killing = |local: &mut LocalVmState| local.activity = Some(MachineActivity::Kill);
    elsewhere.clone().local(killing).check("nothing");
    let ordering =
        |local: &mut LocalVmState| local.activity = Some(MachineActivity::Command(crate::samples::operation_id(1)));
    elsewhere.local(ordering).check("kill superseded");
}

#[test]
fn what_is_missing_proves_nothing() {
    let id = vm_id(1);
    let forget = |part: Key| {
        ReconcileFixture::running().cluster(|mut cluster| {
            let vm = cluster.view.vms.get_mut(&id).unwrap();
            match part {
                Key::VmRecord(_) => vm.record = None,
                Key::Placement(_) => vm.placement = None,
                _ => vm.status = None,
            }
            cluster
        })
    };
    for part in [Key::VmRecord(id), Key::Placement(id)] {
        forget(part.clone()).check("nothing");
        forget(part).seen(MachinePhase::Exited(QemuExit::Unseen)).check("clear");
    }
    forget(Key::Status(id)).check("nothing");
}

#[test]
fn an_old_view_is_not_decided_on() {
    let stale = |local: &mut LocalVmState| local.seen_revision = 1000;
    ReconcileFixture::placed().local(stale).check("nothing");
    ReconcileFixture::running()
        .cluster(|cluster| cluster.with_placement(1, 2))
        .local(stale)
        .check("nothing");
}

#[test]
fn without_a_session_nothing_is_written_or_started() {
    for bench in [
        ReconcileFixture::placed(),
        ReconcileFixture::running(),
        ReconcileFixture::running().seen(MachinePhase::Exited(QemuExit::Signal(9))),
    ] {
        let mut bench = bench;
        bench.is_session_lost = true;
        bench.check("nothing");
    }
    let mut fenced = ReconcileFixture::running();
    let session = &mut fenced
        .cluster
        .view
        .hosts
        .get_mut(&host_id(1) as &HostId)
        .unwrap()
        .session;
    session.as_mut().unwrap().value = session.as_ref().unwrap().value.fenced();
    fenced
        .clone()
        .seen(MachinePhase::Paused(plasmavmc_types::PauseCause::Requested))
        .check("nothing");
    fenced.is_session_lost = true;
    fenced
        .cluster(|cluster| cluster.with_placement(1, 2))
        .check("kill superseded");
}

#[test]
fn one_thing_at_a_time() {
    let writing = |local: &mut LocalVmState| local.is_writing = true;
    ReconcileFixture::placed().local(writing).check("nothing");
    let launching = |local: &mut LocalVmState| local.activity = Some(MachineActivity::Launch);
    ReconcileFixture::placed().local(launching).check("nothing");
    let claimed = |local: &mut LocalVmState| {
        local.claimed_attempt = Some(attempt_id(1));
        local.activity = Some(MachineActivity::Launch);
    };
    let bench = ReconcileFixture::of(
        Cluster::with_hosts(1)
            .with_vm(1)
            .with_placement(1, 1)
            .with_vm_state(1, ObservedState::Starting),
    );
    bench.clone().local(claimed).check("nothing");
    bench
        .local(|local| local.claimed_attempt = Some(attempt_id(1)))
        .check("launch");
}

#[test]
fn what_nobody_could_take_over_is_shown_and_left_alone() {
    let left = |local: &mut LocalVmState| local.adoption_failure = Some("its directory is locked".to_owned());
    ReconcileFixture::placed().local(left).check("nothing");
    let written = ReconcileFixture::of(ReconcileFixture::running().cluster)
        .local(left)
        .written("report running");
    assert!(written.has_condition(NOT_ADOPTED));
    written.check("nothing");
}
