//! The items of hand-overs, reclaims and take-overs. [`crate::backups::transfer`] has the states that they lead through.

use std::collections::BTreeSet;

use plasmavmc_types::{
    DiskTask, Inventory, OperationKind, Reason, ShortName, SiteAction, SiteTransfer, TransferState, VmArrival, VmId,
    VmRecord, WorkAction, Workflow, WorkflowKind,
};

use super::workflow::WorkflowBuilder;
use crate::backups::faults::is_damaged;
use crate::backups::transfer::{check_can_leave, is_running, new_claims, other_owner, should_run};
use crate::view::{ClusterView, VmView};
use crate::vms::lifecycle::{Rejection, check_not_transferred, is_paused, rejection};

/// Generous, because a guest may install updates while it shuts down.
const STOP_TIMEOUT_S: u32 = 1800;

pub fn hand_over_workflow(
    mut items: WorkflowBuilder<'_>,
    view: &ClusterView,
    vm: VmId,
    target: &ShortName,
) -> Result<Workflow, Rejection> {
    let disks = check_can_leave(view, vm)?;
    let (name, stored) = (view.vm_name(vm), &view.vms[&vm]);
    let is_repeated = |it: &SiteTransfer| {
        it.target == *target && !matches!(it.state, TransferState::Lost { .. } | TransferState::Returning { .. })
    };
    if !stored.transfer().is_some_and(is_repeated) {
        check_not_transferred(stored)?;
    }
    // Only what the last backup adds is verified.
    if stored.transfer().is_none() && is_damaged(view, target) {
        let message =
            format!("backup target {target} has damaged data, so VM {name} may not arrive whole: use another one");
        return Err(rejection(Reason::RepositoryDamaged, message));
    }
    // The workflow waits for other operations.
    if stored.transfer().is_none()
        && let Err(refusal) = disks.admit_operation(&DiskTask::Backup {
            target: target.clone(),
            plan: None,
        })
        && refusal.reason != Reason::OperationInProgress
    {
        return Err(refusal);
    }
    if is_paused(stored) {
        let message = format!("VM {name} is paused, so its guest cannot shut down: resume it, or stop it with force");
        return Err(rejection(Reason::VmPaused, message).with_detail("vm", name));
    }
    let (site, was_running) = (|action| WorkAction::Site(target.clone(), action), should_run(stored));
    if !disks.is_off() && stored.transfer().is_none() {
        let (kind, timeout_s) = (OperationKind::Stop { force: false }, STOP_TIMEOUT_S);
        items.add_next_stage(&name, site(SiteAction::BackUp { vm }));
        items.add_next_stage(&name, WorkAction::Lifecycle { vm, kind, timeout_s });
    }
    items.add_next_stage(&name, site(SiteAction::HandOver { vm, was_running }));
    items
        .add_next_stage(&name, site(SiteAction::EndHandOver { vm, was_running }))
        .is_cleanup = true;
    Ok(items.build(WorkflowKind::HandOver, name, 1))
}

/// A reclaim: VMs go on with the disks that they have here.
#[derive(Debug, Clone, Copy)]
pub struct Reclaim<'a> {
    pub target: &'a ShortName,
    /// `None`: the target was removed, so no claim is written.
    pub inventory: Option<&'a Inventory>,
    /// Also if another cluster is known to have a newer state.
    pub force: bool,
    pub now_ms: u64,
}

impl Reclaim<'_> {
    /// Whether a VM needs this, and was not given away on purpose.
    pub fn is_needed(&self, view: &ClusterView, vm: VmId) -> bool {
        match view.vms.get(&vm).and_then(VmView::transfer) {
            Some(transfer) => transfer.target == *self.target && matches!(transfer.state, TransferState::Lost { .. }),
            None => self.inventory.is_some_and(|it| other_owner(view, it, vm).is_some()),
        }
    }

    fn check(&self, view: &ClusterView, vm: VmId) -> Result<(), Rejection> {
        let (name, transfer) = (view.vm_name(vm), view.vms[&vm].transfer());
        let refuse = |why| Err(rejection(Reason::NotOwner, format!("VM {name} {why}")));
        if let Some(transfer) = transfer.filter(|it| it.target != *self.target) {
            return refuse(format!("{transfer}: reclaim it there"));
        }
        let other = self
            .inventory
            .and_then(|it| other_owner(view, it, vm))
            .filter(|it| it.author.cluster != view.settings().id);
        // Any claim may be forged, but the one that follows a hand-over is expected.
        let is_outdated = match transfer.map(|it| &it.state) {
            Some(TransferState::Releasing { .. } | TransferState::HandedOver) => {
                other.is_some() || self.inventory.is_none()
            }
            Some(TransferState::Returning { .. }) => true,
            Some(TransferState::Lost { .. } | TransferState::Leaving { .. }) | None => {
                other.is_some_and(|it| it.has_released())
            }
        };
        // A thief may forge that, too, but mostly it shows that the VM really runs there.
        let claim = other.and_then(|it| it.claim).map(|it| it.id);
        let has_run_there = claim.is_some()
            && self
                .inventory
                .iter()
                .flat_map(|it| &it.backups)
                .any(|it| it.vm == vm && it.claim == claim);
        if (is_outdated || has_run_there) && !self.force {
            return refuse("may run in another cluster, so its disks here may be outdated. Hand it over there, and take it over here. \
                 To go on with these disks instead, make sure that it does not run there, and force the reclaim".to_owned());
        }
        Ok(())
    }

    /// `vms` are in the order of their dependencies.
    pub fn workflow(
        &self,
        mut items: WorkflowBuilder<'_>,
        view: &ClusterView,
        vms: &[&VmRecord],
    ) -> Result<Workflow, Rejection> {
        let (id, site) = (items.new_id(), |action| WorkAction::Site(self.target.clone(), action));
        let mut arrivals = Vec::new();
        for vm in vms.iter().map(|record| record.id()) {
            self.check(view, vm)?;
            arrivals.push(VmArrival {
                vm,
                backup: None,
                is_live: false,
                starts: should_run(&view.vms[&vm]),
                may_discard: false,
            });
        }
        let subject = subject(arrivals.iter().map(|it| view.vm_name(it.vm)).collect());
        if let Some(inventory) = self.inventory.filter(|_| !arrivals.is_empty()) {
            let claims = arrivals
                .iter()
                .flat_map(|it| new_claims(view, inventory, id, it, self.now_ms));
            items.add_next_stage(&subject, site(SiteAction::Claim(claims.collect())));
        }
        let named = arrivals.into_iter().map(|it| (view.vm_name(it.vm), it));
        add_arrivals(&mut items, view, self.target, named.collect());
        Ok(items.build(WorkflowKind::Reclaim, subject, 1))
    }
}

/// When a take-over or a reclaim has claimed this VM. `None`: an earlier one has, or there is no repository.
pub fn claimed_at_ms(workflow: &Workflow, vm: VmId) -> Option<u64> {
    workflow.items.iter().find_map(|item| match &item.action {
        WorkAction::Site(_, SiteAction::Claim(claims)) => claims.iter().find(|it| it.vm == vm).map(|it| it.at_ms),
        _ => None,
    })
}

pub fn subject(mut names: Vec<String>) -> String {
    if names.len() == 1 {
        names.remove(0)
    } else {
        format!("{} VMs", names.len())
    }
}

/// A VM that this one needs, directly or not, and that will not run when those in `starting` have been started: it
/// belongs to another cluster, or is stopped.
pub fn absent_dependency(view: &ClusterView, starting: &BTreeSet<VmId>, vm: VmId) -> Option<VmId> {
    let mut seen = BTreeSet::from([vm]);
    let mut waiting = vec![vm];
    while let Some(vm) = waiting.pop() {
        for needed in view.vm_record(vm).iter().flat_map(|it| &it.spec().depends_on) {
            let id = needed.vm;
            if view.vm_record(id).is_none_or(VmRecord::is_deleted) || !seen.insert(id) {
                continue;
            }
            let stored = &view.vms[&id];
            if starting.contains(&id) {
                waiting.push(id);
            } else if stored.transfer().is_some() || !stored.is_desired_on() {
                return Some(id);
            } else if !is_running(stored) {
                waiting.push(id);
            }
        }
    }
    None
}

pub fn starting_vms(arrivals: &[(String, VmArrival)]) -> BTreeSet<VmId> {
    let starting = arrivals.iter().filter(|(_, arrival)| arrival.starts);
    starting.map(|(_, arrival)| arrival.vm).collect()
}

/// No VM waits for the start of the one before, unless it depends on it. The workflow does not wait for a VM that has an
/// [`absent_dependency`], because it would hold up the take-over of that one. `view` has all VMs that arrive.
pub fn add_arrivals(
    items: &mut WorkflowBuilder<'_>,
    view: &ClusterView,
    target: &ShortName,
    arrivals: Vec<(String, VmArrival)>,
) {
    let starting = starting_vms(&arrivals);
    let mut started = Vec::new();
    for (name, arrival) in arrivals {
        let is_awaited = arrival.starts && absent_dependency(view, &starting, arrival.vm).is_none();
        let item = items.add_next_stage(&name, WorkAction::Site(target.clone(), SiteAction::TakeOver(arrival)));
        started.extend(is_awaited.then_some((name, item.id)));
    }
    for (name, operation) in started {
        items.add_next_stage(name, WorkAction::Await { operation });
    }
}
