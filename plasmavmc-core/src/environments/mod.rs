//! Decisions for applying an environment: the order of VM creation, what is no longer declared, which scripts must run,
//! and which VMs must be started again.

pub mod plan;

use std::collections::BTreeSet;

use plasmavmc_types::{
    CompletedScript, DesiredPower, Environment, EnvironmentObject, ObservedState, Operation, OperationKind,
    OperationState, Reason, ShortName, VmId,
};

use crate::access::scope::Scope;
use crate::operations::environments::without_missing_objects;
use crate::view::ClusterView;
use crate::vms::lifecycle::{Rejection, rejection};

/// Refuses the name of an environment that belongs to another scope, also to an admin: the files would adopt its VMs,
/// trust its scripts to have run, and prune the rest. An environment of which nothing is left is free for anybody.
pub fn check_owner(view: &ClusterView, scope: &Scope, name: &ShortName) -> Result<(), Rejection> {
    let Some(existing) = view.environments.get(name) else {
        return Ok(());
    };
    let left = without_missing_objects(view, &existing.value);
    if left.owner == scope.label() || (left.objects.is_empty() && left.scripts.is_empty()) {
        return Ok(());
    }
    let message = match left.owner {
        Some((key, value)) if !scope.is_limited() => format!(
            "environment {name} belongs to the users who are limited to {key}={value}: choose another name, or \
             forget that environment first"
        ),
        _ => format!("environment {name} belongs to another user: choose another name"),
    };
    Err(rejection(Reason::NameTaken, message))
}

/// Sorts VMs so that each comes after its dependencies, whose indexes are in `needs`. The error is a dependency cycle,
/// which begins and ends with the same VM.
pub fn topological_order(needs: &[BTreeSet<usize>]) -> Result<Vec<usize>, Vec<usize>> {
    let mut order = Vec::with_capacity(needs.len());
    let mut is_done = vec![false; needs.len()];
    while order.len() < needs.len() {
        let is_next = |at: &usize| !is_done[*at] && needs[*at].iter().all(|needed| is_done[*needed]);
        let next: Vec<usize> = (0..needs.len()).filter(is_next).collect();
        if next.is_empty() {
            return Err(find_cycle(needs, &is_done));
        }
        next.iter().for_each(|at| is_done[*at] = true);
        order.extend(next);
    }
    Ok(order)
}

/// Every remaining VM depends on another remaining one, so the walk must find a cycle.
fn find_cycle(needs: &[BTreeSet<usize>], is_done: &[bool]) -> Vec<usize> {
    let mut path: Vec<usize> = Vec::new();
    let mut next = is_done.iter().position(|is_done| !is_done);
    while let Some(at) = next {
        if let Some(begin) = path.iter().position(|seen| *seen == at) {
            path.push(at);
            return path.split_off(begin);
        }
        path.push(at);
        next = needs[at].iter().copied().find(|needed| !is_done[*needed]);
    }
    path
}

/// What an earlier version of an environment has created, and this one does not declare, in the order in which it can
/// be deleted.
pub fn undeclared_objects(
    stored: &Environment,
    is_declared: impl Fn(&EnvironmentObject) -> bool,
) -> Vec<&EnvironmentObject> {
    stored.objects.iter().filter(|object| !is_declared(object)).collect()
}

/// Why a script has to run in a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScriptRunReason {
    /// It has never succeeded there. It is not needed if its check succeeds.
    FirstRun,
    /// It has changed since it succeeded.
    Changed,
}

pub fn script_run_reason(
    stored: Option<&Environment>,
    vm: VmId,
    name: &ShortName,
    sha256: &str,
) -> Option<ScriptRunReason> {
    let mut scripts = stored.into_iter().flat_map(|stored| &stored.scripts);
    match scripts.find(|done: &&CompletedScript| done.vm == vm && done.name == *name) {
        None => Some(ScriptRunReason::FirstRun),
        Some(done) => (done.sha256 != sha256).then_some(ScriptRunReason::Changed),
    }
}

/// Why the last start of a VM failed, if the VM should be running and is not.
pub fn vm_start_failure(view: &ClusterView, id: VmId) -> Option<String> {
    let vm = view.vms.get(&id)?;
    let record = &vm.record.as_ref()?.value;
    if record.power() == DesiredPower::Off {
        return None;
    }
    let status = vm.current_status().map(|status| &status.value);
    if let Some(status) = status
        && let ObservedState::Failed { reason } = &status.state
    {
        // If the VM has changed since, its host tries again by itself.
        let is_final = status.generation >= record.generation().get();
        return is_final.then(|| reason.clone());
    }
    if status.is_some_and(|status| status.process.is_some()) {
        return None;
    }
    let operations = view.operations.values().map(|stored| &stored.value);
    let starts = operations.filter(|operation: &&Operation| {
        operation.vm() == Some(id) && operation.lifecycle_kind_matches(OperationKind::starts_vm)
    });
    match &starts.max_by_key(|start| start.created_at_ms)?.state {
        OperationState::Failed(error) => Some(error.message.clone()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::{OperationKind, VmName};

    use super::*;
    use crate::samples::{Cluster, NOW_MS, vm_id};

    fn name(text: &str) -> ShortName {
        ShortName::new(text).unwrap()
    }

    fn vm(number: u32) -> EnvironmentObject {
        EnvironmentObject::Vm {
            id: vm_id(number),
            name: VmName::new("web").unwrap(),
        }
    }

    fn shop() -> Environment {
        let done = CompletedScript {
            vm: vm_id(1),
            name: name("packages"),
            sha256: "aa".to_owned(),
        };
        Environment {
            name: name("shop"),
            owner: None,
            objects: [EnvironmentObject::Network(name("backend")), vm(1), vm(2)].into(),
            scripts: [done].into(),
            applied_at_ms: 1,
            applied_by: "ann".to_owned(),
        }
    }

    #[test]
    fn each_vm_comes_after_those_that_it_needs_and_a_circle_is_named() {
        let check = |needs: &[&[usize]], expected: Result<&[usize], &[usize]>| {
            let needs: Vec<BTreeSet<usize>> = needs.iter().map(|needs| needs.iter().copied().collect()).collect();
            let found = topological_order(&needs);
            assert_eq!(found.as_deref().map_err(Vec::as_slice), expected, "{needs:?}");
        };
        check(&[], Ok(&[]));
        check(&[&[], &[], &[]], Ok(&[0, 1, 2]));
        check(&[&[1, 2], &[2], &[]], Ok(&[2, 1, 0]));
        check(&[&[0]], Err(&[0, 0]));
        check(&[&[], &[0, 3], &[1], &[2]], Err(&[1, 3, 2, 1]));
        // The first one is in no circle itself.
        check(&[&[1], &[2], &[1]], Err(&[1, 2, 1]));
    }

    #[test]
    fn only_what_it_has_created_is_given_up_and_vms_go_first() {
        let shop = shop();
        assert_eq!(undeclared_objects(&shop, |_| true), Vec::<&EnvironmentObject>::new());
        // Another VM of the same name was created by somebody else.
        let network = EnvironmentObject::Network(name("backend"));
        assert_eq!(undeclared_objects(&shop, |object| *object == vm(1)), [&vm(2), &network]);
    }

    #[test]
    fn a_script_is_due_until_it_has_succeeded_in_this_vm_as_it_is() {
        let shop = shop();
        let check = |stored, vm, script: &str, sha256, expected| {
            let found = script_run_reason(stored, vm_id(vm), &name(script), sha256);
            assert_eq!(found, expected, "{script} {sha256} in {vm}");
        };
        check(Some(&shop), 1, "packages", "aa", None);
        check(Some(&shop), 1, "packages", "bb", Some(ScriptRunReason::Changed));
        check(Some(&shop), 1, "others", "aa", Some(ScriptRunReason::FirstRun));
        check(Some(&shop), 2, "packages", "aa", Some(ScriptRunReason::FirstRun));
        check(None, 1, "packages", "aa", Some(ScriptRunReason::FirstRun));
    }

    #[test]
    fn a_vm_that_is_wanted_on_and_could_not_be_started_tells_why() {
        let check = |cluster: &Cluster, expected: Option<&str>| {
            assert_eq!(vm_start_failure(&cluster.view, vm_id(1)).as_deref(), expected);
        };
        let waits = Cluster::with_hosts(1).with_vm(1);
        check(&waits, None);
        let late = |operation: &mut Operation| {
            operation.state = OperationState::Failed(Reason::NoHostFits.error("no host fits"));
        };
        let late = waits.with_custom_operation(1, 1, OperationKind::Create, late);
        check(&late, Some("no host fits"));
        check(&late.clone().with_power_off(1), None);
        let again = |operation: &mut Operation| operation.created_at_ms = NOW_MS + 1;
        check(
            &late.clone().with_custom_operation(2, 1, OperationKind::Start, again),
            None,
        );

        let placed = late.with_placement(1, 1);
        check(&placed.clone().with_vm_state(1, ObservedState::Running), None);
        let reason = "no such kernel".to_owned();
        let failed = placed.with_vm_state(1, ObservedState::Failed { reason });
        check(&failed, Some("no such kernel"));
        check(&failed.clone().with_power_on(1), None);
        check(&failed.with_power_off(1), None);
    }
}
