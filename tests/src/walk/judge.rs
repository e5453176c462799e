//! What the walk expects of the cluster. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_proto::api::disk_location::Location;
use plasmavmc_proto::api::problem::Goal;
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{Affinity, ClusterStatus, Operation, Vm};

use super::actions::Action;
use super::faults::Fault;
use super::record::Category;
use super::world::Outcome;
use crate::lab::ceph::CEPH_POOL;
use crate::lab::cluster::{SHARED_POOL, describe_vm};

/// Whether the product is to blame for the outcome of a command.
pub fn blame(action: Action, outcome: &Outcome, was_calm: bool) -> Option<Category> {
    match outcome {
        Outcome::Done(_) => None,
        Outcome::Failed(error) if ["INTERNAL", ""].contains(&error.reason.as_str()) => Some(Category::Crash),
        // The walk names only those that it has seen made.
        Outcome::Refused(error) if ["SNAPSHOT_NOT_FOUND", "BACKUP_NOT_FOUND"].contains(&error.reason.as_str()) => {
            Some(Category::WrongPoint)
        }
        _ if !was_calm => None,
        // A VM that the file names was deleted since the export.
        Outcome::Refused(error) if action == Action::Apply && error.message.contains("does not exist") => None,
        Outcome::Refused(error) => (!may_be_refused(action, &error.reason)).then_some(Category::Refused),
        // It has checked what was in sync, and says which replica was not.
        Outcome::Failed(error) if error.reason == "SCRUB_INCOMPLETE" => None,
        // Only the VM's host can tell, so its refusal is a failed operation.
        Outcome::Failed(error) if error.message.contains("gets a replica only after a restart") => None,
        Outcome::Failed(_) | Outcome::Unanswered(_) => Some(Category::Failed),
    }
}

/// What makes a VM stand in the way of others.
#[derive(Debug, PartialEq, Eq)]
pub struct Place {
    host: String,
    incarnation: u64,
    power_on: bool,
    apart_from: Vec<String>,
}

/// By the name of the VM. Those that are moving or starting have none.
pub type Places = BTreeMap<String, Place>;

pub fn places(vms: &[Vm], open: &[Operation]) -> Places {
    let is_moving = |vm: &Vm| open.iter().any(|it| it.kind == "migrate" && is_about(it, &vm.name));
    let place = |vm: &Vm| Place {
        host: vm.host.clone(),
        incarnation: vm.incarnation,
        power_on: vm.power_on,
        apart_from: affinity(vm).apart_from,
    };
    let settled = vms.iter().filter(|vm| !is_recovering(vm) && !is_moving(vm));
    settled.map(|vm| (vm.name.clone(), place(vm))).collect()
}

/// Whether it has failed on a rule with another VM that was moved, was started or had its rules changed meanwhile.
/// Otherwise it should have been refused beforehand.
pub fn is_overtaken(outcome: &Outcome, before: &Places, after: impl Fn() -> Places) -> bool {
    let Outcome::Failed(error) = outcome else { return false };
    error.message.split("anti-affinity rule with VM ").skip(1).any(|rest| {
        let is_of_name = |it: &char| it.is_ascii_alphanumeric() || *it == '-';
        let name: String = rest.chars().take_while(is_of_name).collect();
        before.get(&name).is_none_or(|place| after().get(&name) != Some(place))
    })
}

/// Whether it has failed because a host was out of contact.
pub fn has_lost_contact(outcome: &Outcome) -> bool {
    let text = outcome.to_string();
    ["HOST_LOST", "lost contact", "offline"]
        .iter()
        .any(|it| text.contains(it))
}

fn may_be_refused(action: Action, reason: &str) -> bool {
    match action {
        Action::Create | Action::Delete | Action::Kill => false,
        Action::Update | Action::Apply => matches!(reason, "VM_MIGRATING" | "VM_RESTORING"),
        // The other VM may just have been deleted.
        Action::RelateToVm => true,
        // They are drawn without regard to each other.
        Action::SetReplicas | Action::BindToHosts => !reason.is_empty(),
        _ => !["INVALID_ARGUMENT", ""].contains(&reason),
    }
}

pub fn is_recovering(vm: &Vm) -> bool {
    matches!(
        vm.state(),
        State::Pending | State::Starting | State::Frozen | State::Unknown
    )
}

pub fn disk_names(vm: &Vm) -> Vec<String> {
    let disks = vm.spec.iter().flat_map(|spec| &spec.disks);
    disks.map(|disk| disk.name.clone()).collect()
}

fn pools(vm: &Vm) -> impl Iterator<Item = &str> {
    let disks = vm.spec.iter().flat_map(|spec| &spec.disks);
    disks.filter_map(|disk| match disk.location.as_ref()?.location.as_ref()? {
        Location::Volume(volume) => Some(volume.pool.as_str()),
        Location::Path(_) => None,
    })
}

pub fn first_pool(vm: &Vm) -> Option<&str> {
    pools(vm).next()
}

fn has_local_disks(vm: &Vm) -> bool {
    pools(vm).any(|pool| ![SHARED_POOL, CEPH_POOL].contains(&pool))
}

pub fn affinity(vm: &Vm) -> Affinity {
    vm.spec.as_ref().and_then(|it| it.affinity.clone()).unwrap_or_default()
}

/// Whether it has to keep apart from another VM, by its own rule or by that of the other.
fn is_kept_apart(vm: &Vm, other: &Vm) -> bool {
    let names = |one: &Vm, other: &Vm| {
        let mut apart = affinity(one).apart_from.into_iter();
        apart.any(|it| it == other.id || it == other.name)
    };
    names(vm, other) || names(other, vm)
}

pub fn is_about(operation: &Operation, name: &str) -> bool {
    let subjects = [&operation.vm_name, &operation.subject].into_iter();
    let mut words = subjects
        .chain(operation.parameters.values())
        .flat_map(|it| it.split([' ', ',']));
    !name.is_empty() && words.any(|word| word == name)
}

pub fn check_cluster(status: &ClusterStatus) -> Result<(), String> {
    let is_whole = status.has_quorum
        && status.hosts_online == status.hosts
        && status.members.iter().all(|member| member.is_reachable);
    match status.problems.iter().find(|problem| problem.goal() == Goal::Online) {
        None if is_whole => Ok(()),
        Some(problem) => Err(problem.text.clone()),
        None => Err(format!("the cluster is not whole: {status:?}")),
    }
}

/// Whether another host has a replica that is in sync.
pub fn has_other_replica(vm: &Vm) -> bool {
    let mut in_sync = vm.replication.iter().flat_map(|it| &it.in_sync);
    in_sync.any(|host| *host != vm.host)
}

/// Whether a VM of a dead host could run elsewhere, so that it has to.
pub fn has_to_fail_over(vm: &Vm, all: &[Vm]) -> bool {
    let has_data = !has_local_disks(vm) || has_other_replica(vm);
    vm.power_on && vm.leased && !vm.deleting && has_data && is_free(vm, all)
}

fn is_free(vm: &Vm, all: &[Vm]) -> bool {
    affinity(vm).hosts.is_empty() && !all.iter().any(|other| is_kept_apart(vm, other))
}

/// Whether it has replicas that are there to stay, and all of them are in sync.
pub fn is_protected(vm: &Vm) -> bool {
    let replication = vm.replication.clone().unwrap_or_default();
    let is_wanted = vm.spec.as_ref().is_some_and(|spec| spec.replicas > 1) && !vm.deleting;
    is_wanted && replication.in_sync.len() >= replication.hosts.len().max(2) && vm.live_restore.is_none()
}

/// Whether a protected VM has to get over this fault of one copy without a person.
pub fn can_heal(fault: Fault, vm: &Vm, all: &[Vm]) -> bool {
    match fault {
        // A start after a forced stop drops the replica. Damage that the guest copies up then has nothing to differ from.
        Fault::DamagedData => matches!(vm.state(), State::Running | State::Paused | State::Migrating),
        _ => is_free(vm, all) && !is_recovering(vm) && (vm.leased || !vm.power_on),
    }
}

/// A VM in a cluster that is whole, and without an operation.
#[derive(Debug)]
pub struct Observation<'a> {
    pub vm: &'a Vm,
    pub all: &'a [Vm],
    pub status: &'a ClusterStatus,
    /// What its user has asked for, if that is known.
    pub power_on: Option<bool>,
    pub may_be_paused: bool,
    pub has_data: bool,

    /// The disks that its guest has just written to; none if it is silent.
    pub written: Option<&'a BTreeSet<String>>,
}

impl Observation<'_> {
    /// The VM is as it was asked to be. If not, a rule forbids that, and the list of problems says so.
    pub fn check(&self) -> Result<(), String> {
        let vm = self.vm;
        if self.power_on.is_some_and(|wanted| wanted != vm.power_on) {
            return Err(format!("its user did not ask for this: {}", describe_vm(vm)));
        }
        // A condition says that a change waits for the next start.
        let disks = disk_names(vm)
            .into_iter()
            .take(if vm.conditions.is_empty() { usize::MAX } else { 1 });
        let writes_all_disks = |written: &BTreeSet<String>| disks.into_iter().all(|it| written.contains(&it));
        if ["signal 6", "signal 11"].iter().any(|it| vm.last_exit.ends_with(it)) {
            return Err(format!("its QEMU {}", vm.last_exit));
        }
        let is_right = match vm.state() {
            State::Stopped => !vm.power_on,
            State::Paused => vm.power_on && self.may_be_paused,
            State::Running => vm.power_on && self.written.is_some_and(writes_all_disks),
            _ => false,
        };
        if !is_right {
            let is_in_the_way = |other: &Vm| {
                other.power_on && is_kept_apart(vm, other) && (vm.host.is_empty() || vm.host == other.host)
            };
            let is_blocked = vm.state() != State::Running && self.all.iter().any(is_in_the_way);
            return self.excuse(
                Goal::Power,
                is_blocked,
                format!("{}, writing to {:?}", describe_vm(vm), self.written),
            );
        }
        if let Some(progress) = &vm.live_restore {
            return Err(format!("its live restore does not end: {progress}"));
        }
        self.check_replicas()
    }

    fn check_replicas(&self) -> Result<(), String> {
        let wanted = self.vm.spec.as_ref().map_or(0, |spec| spec.replicas as usize);
        let replication = self.vm.replication.clone().unwrap_or_default();
        // Disks are created at the first start.
        let has_disks = has_local_disks(self.vm) && (self.vm.power_on || self.has_data);
        if wanted < 2 || !has_disks || replication.in_sync.len() >= wanted {
            return Ok(());
        }
        let hosts = match affinity(self.vm).hosts.len() {
            0 => self.status.hosts as usize,
            allowed => allowed,
        };
        let text = format!("it wants {wanted} replicas, and is {}", replication.summary);
        let needs_restart = self.vm.power_on && replication.summary.contains("started without replication support");
        let goal = match replication.in_sync.len() {
            0 | 1 => Goal::Protected,
            _ => Goal::Other,
        };
        self.excuse(goal, hosts < wanted || needs_restart, text)
    }

    fn excuse(&self, goal: Goal, is_impossible: bool, what: String) -> Result<(), String> {
        let mut problems = self.status.problems.iter();
        match problems.find(|it| it.vm == self.vm.name && it.goal() == goal) {
            Some(_) if is_impossible => Ok(()),
            Some(problem) => Err(format!("{what}; the list of problems says: {}", problem.text)),
            None => Err(format!("{what}; it is not on the list of problems")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::walk::world::Error;

    #[test]
    fn a_rule_excuses_a_failure_only_if_the_vm_that_it_names_has_changed() {
        let failed = Outcome::Failed(Error {
            reason: "NO_HOST".to_owned(),
            message: "h1: anti-affinity rule with VM b1; h2: offline".to_owned(),
        });
        let on = |first: &str, second: &str| {
            let vm = |name: &str, host: &str| Vm {
                name: name.to_owned(),
                host: host.to_owned(),
                ..Vm::default()
            };
            places(&[vm("b1", first), vm("b12", second)], &[])
        };
        for (first, second, is_excused) in [("h3", "h3", false), ("h3", "h1", false), ("h1", "h3", true)] {
            assert_eq!(is_overtaken(&failed, &on("h3", "h3"), || on(first, second)), is_excused);
        }
        assert_eq!(blame(Action::Migrate, &failed, true), Some(Category::Failed));
    }
}
