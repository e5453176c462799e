//! The items that each kind of workflow consists of.

use std::cmp::Reverse;

use plasmavmc_types::{
    GuestPatch, HostId, ObservedState, OperationKind, PatchProgress, ReadinessProbe, Reason, RebootPolicy, ShortName,
    VmId, VmName, VmRecord, WorkAction, Workflow, WorkflowKind,
};

use super::workflow::{WorkflowBuilder, end_item};
use crate::images::source_disk;
use crate::migration::balance;
use crate::snapshots;
use crate::view::{ClusterView, HeartbeatAges};
use crate::vms::conditions::RESTART_REQUIRED_PREFIX;
use crate::vms::lifecycle::{Rejection, rejection};
use crate::vms::rules::dependency_levels;
use crate::vms::visible;

/// A host allows eight concurrent imports into a pool, shared by all callers.
const PARALLEL_DISK_COPIES: usize = 4;
const PARALLEL_DRY_RUNS: usize = 4;
/// Generous, because a guest may install updates while it shuts down.
const COLD_STEP_TIMEOUT_S: u32 = 1800;

/// The length of a VM's longest dependency chain, and the VM.
pub type RankedVm<'a> = (usize, &'a VmRecord);

/// Sorts VMs by their dependencies, also those through VMs that are not selected, and then by priority and name.
pub fn in_dependency_order(view: &ClusterView, is_selected: impl Fn(&VmRecord) -> bool) -> Vec<RankedVm<'_>> {
    let levels = dependency_levels(&Vec::from_iter(view.vm_records()));
    let selected = view
        .vm_records()
        .filter(|record| !record.is_deleted() && is_selected(record));
    let mut ranked: Vec<RankedVm<'_>> = selected.map(|record| (levels[&record.id()], record)).collect();
    ranked.sort_by_key(|(level, record)| (*level, Reverse(record.spec().priority), &record.spec().name));
    ranked
}

fn workflow_subject(vms: &[RankedVm<'_>]) -> String {
    match vms {
        [(_, only)] => only.spec().name.to_string(),
        vms => format!("{} VMs", vms.len()),
    }
}

/// A start, stop, reboot or restart of several VMs.
#[derive(Debug, Clone)]
pub struct PowerOptions {
    pub kind: OperationKind,
    pub timeout_s: u32,
    /// What each guest has to pass before the next VM.
    pub probes: Vec<ReadinessProbe>,
    pub probe_timeout_s: u32,
}

pub fn power_workflow(
    mut items: WorkflowBuilder<'_>,
    view: &ClusterView,
    mut vms: Vec<RankedVm<'_>>,
    options: &PowerOptions,
) -> Workflow {
    let PowerOptions { kind, timeout_s, .. } = *options;
    if matches!(kind, OperationKind::Stop { .. }) {
        vms.reverse();
    }
    for (_, record) in &vms {
        let (vm, name) = (record.id(), &record.spec().name);
        let item = items.add_next_stage(name, WorkAction::Lifecycle { vm, kind, timeout_s });
        let needs_guest = !matches!(kind, OperationKind::Start | OperationKind::Stop { .. });
        if needs_guest && (vms.len() > 1 || options.probes.is_empty()) && visible::is_off(&view.vms[&vm]) {
            end_item(item, &Ok("skipped: already stopped".to_owned()));
            continue;
        }
        for probe in options.probes.iter().cloned() {
            let timeout_s = options.probe_timeout_s;
            items.add_next_stage(name, WorkAction::Probe { vm, probe, timeout_s });
        }
    }
    items.build(WorkflowKind::Lifecycle(kind), workflow_subject(&vms), 1)
}

#[derive(Debug, Clone, Copy)]
pub struct ColdMigrationSteps {
    pub to: HostId,
    pub copies_disks: bool,
    pub is_running: bool,
}

/// Copies the disks of a VM, stops it, moves it, and starts it again: on its old host, if the move fails.
pub fn cold_migration_workflow(
    mut items: WorkflowBuilder<'_>,
    view: &ClusterView,
    vm: VmId,
    ColdMigrationSteps {
        to,
        copies_disks,
        is_running,
    }: ColdMigrationSteps,
    timeout_s: u32,
) -> Workflow {
    let name = view.vm_name(vm);
    let timeout_s = if timeout_s == 0 { COLD_STEP_TIMEOUT_S } else { timeout_s };
    let lifecycle = |kind| WorkAction::Lifecycle { vm, kind, timeout_s };
    // The disks of a VM that cannot start, has pending changes, a raw disk or no support for replicas may be copied
    // only once it is off.
    let status = view.vms.get(&vm).and_then(|vm| vm.current_status());
    let runs_normally = status.is_some_and(|it| {
        it.value.state == ObservedState::Running
            && !it.value.lacks_replica_support
            && !it
                .value
                .conditions
                .iter()
                .any(|it| it.text.starts_with(RESTART_REQUIRED_PREFIX))
    });
    let has_raw_disk = view
        .vm_record(vm)
        .is_some_and(|it| it.spec().raw_disks().next().is_some());
    let steps = [
        (
            copies_disks && runs_normally && !has_raw_disk,
            WorkAction::SyncDisks { vm, to },
        ),
        (is_running, lifecycle(OperationKind::Stop { force: false })),
        (copies_disks, WorkAction::SyncDisks { vm, to }),
        (
            true,
            WorkAction::Migrate {
                vm,
                to: Some(to),
                is_cold: true,
            },
        ),
    ];
    for (_, action) in steps.into_iter().filter(|(is_needed, _)| *is_needed) {
        items.add_next_stage(&name, action);
    }
    if is_running {
        items.add_next_stage(&name, lifecycle(OperationKind::Start)).is_cleanup = true;
    }
    items.build(WorkflowKind::Lifecycle(OperationKind::Migrate), name, 1)
}

/// Stops a VM, changes it, and starts it again, also if the change is refused.
pub fn offline_update_workflow(
    mut items: WorkflowBuilder<'_>,
    view: &ClusterView,
    vm: VmId,
    request: String,
    force: bool,
) -> Workflow {
    let name = view.vm_name(vm);
    let lifecycle = |kind| WorkAction::Lifecycle { vm, kind, timeout_s: 0 };
    items.add_next_stage(&name, lifecycle(OperationKind::Stop { force }));
    items.add_next_stage(&name, WorkAction::UpdateVm { vm, request });
    items.add_next_stage(&name, lifecycle(OperationKind::Start)).is_cleanup = true;
    items.build(WorkflowKind::Update, name, 1)
}

pub fn balance_workflow(
    mut items: WorkflowBuilder<'_>,
    view: &ClusterView,
    heartbeat_ages: &HeartbeatAges,
) -> Workflow {
    for proposal in balance::propose_moves(view, heartbeat_ages) {
        let action = WorkAction::Migrate {
            vm: proposal.vm,
            to: Some(proposal.to),
            is_cold: false,
        };
        items.add_next_stage(view.vm_name(proposal.vm), action);
    }
    items.build(WorkflowKind::Balance, "the cluster", 1)
}

/// Copies the disks of a VM into temporary images, and creates VMs from these.
pub fn clone_workflow(
    mut items: WorkflowBuilder<'_>,
    view: &ClusterView,
    source: &VmRecord,
    mut snapshot: Option<ShortName>,
    names: &[VmName],
    powered_off: bool,
) -> Result<Workflow, Rejection> {
    let spec = source.spec();
    let vm = source.id();
    let mut temporary = None;
    if snapshot.is_none() && !visible::is_off(&view.vms[&vm]) && spec.writable_disks().next().is_some() {
        let name = ShortName::new(format!("clone-{:.8}", snapshots::tag(items.new_id())))
            .map_err(|invalid| rejection(Reason::SnapshotName, invalid.to_string()))?;
        snapshots::VmDisks::for_vm(view, vm)?.admit_clone(&name)?;
        snapshot = Some(name.clone());
        temporary = Some(
            items
                .add_next_stage(&spec.name, WorkAction::CreateSnapshot { vm, snapshot: name })
                .id,
        );
    }
    for disk in spec.writable_disks() {
        if temporary.is_none() {
            source_disk(view, vm, disk.name.as_str(), snapshot.as_ref())?;
        }
        let action = WorkAction::CopyDisk {
            vm,
            generation: if snapshot.is_some() {
                0
            } else {
                source.generation().get()
            },
            disk: disk.name.clone(),
            snapshot: snapshot.clone(),
        };
        items.add_next_stage(&spec.name, action).stage = usize::from(temporary.is_some());
    }
    if let Some(operation) = temporary {
        items
            .add_next_stage(&spec.name, WorkAction::DeleteSnapshot { vm, operation })
            .is_cleanup = true;
    }
    let mut creations = Vec::new();
    for name in names {
        let action = WorkAction::CloneVm {
            vm: VmId::from_uuid(items.new_id().as_uuid()),
            source: source.id(),
            powered_off,
        };
        creations.push((name, items.add_next_stage(name, action).id));
    }
    for (name, operation) in creations.into_iter().filter(|_| !powered_off) {
        items.add_next_stage(name, WorkAction::Await { operation });
    }
    Ok(items.build(WorkflowKind::Clone, &spec.name, PARALLEL_DISK_COPIES))
}

#[derive(Debug, Clone, Copy)]
pub struct PatchOptions {
    pub is_dry_run: bool,
    pub parallel: usize,
    pub snapshot: bool,
    pub reboot: RebootPolicy,
    /// The VM in which the client runs. It comes last and is not rebooted.
    pub client_vm: Option<VmId>,
}

/// Each level of dependencies is a stage, so a VM never changes together with one that it depends on.
pub fn patch_workflow(mut items: WorkflowBuilder<'_>, mut vms: Vec<RankedVm<'_>>, options: PatchOptions) -> Workflow {
    let is_client = |record: &VmRecord| Some(record.id()) == options.client_vm;
    let last_stage = vms.last().map_or(0, |(level, _)| level + 1);
    vms.sort_by_key(|(_, record)| is_client(record));
    for (level, record) in &vms {
        let (stage, reboot) = if is_client(record) {
            (last_stage, RebootPolicy::Never)
        } else {
            (*level, options.reboot)
        };
        let patch = GuestPatch {
            vm: record.id(),
            is_dry_run: options.is_dry_run,
            reboot,
            snapshot: options.snapshot.then(|| items.new_id()),
            progress: PatchProgress::default(),
        };
        items
            .add_next_stage(&record.spec().name, WorkAction::Patch(patch))
            .stage = if options.is_dry_run { 0 } else { stage };
    }
    let parallel = if options.is_dry_run {
        PARALLEL_DRY_RUNS
    } else {
        options.parallel
    };
    items.build(WorkflowKind::Patch, workflow_subject(&vms), parallel)
}
