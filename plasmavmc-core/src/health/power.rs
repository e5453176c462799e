//! Why a VM does not execute although it should, or is not off although it should be.
//!
//! The texts complete a sentence that begins with the VM.

use std::collections::BTreeMap;

use plasmavmc_types::{HaPolicy, HostId, ObservedState, PauseCause, QemuExit, VmId, VmState, VmStatus};

use crate::failover::liveness::late_wait_left_ms;
use crate::failover::protection::{planned_absence, sync_problem, would_fail_over};
use crate::plan::{self, StartPlan};
use crate::problem::{Cause, Kind, LONG_DELAY_MS, Problem, RETRY_DELAY_MS};
use crate::replicas::ReplicaSet;
use crate::view::{ClusterView, HeartbeatAges, VmView};
use crate::vms::boot;
use crate::vms::conditions::{self, text_of};
use crate::vms::lifecycle::is_paused_by_user;
use crate::vms::rules::is_gone;
use crate::vms::visible::{self, HostState, VisibleVm, is_host_loss_unconfirmed, is_host_removed, is_off};

/// The conditions that keep a guest from executing, the most specific first, with their remedies.
const OBSTACLES: [(&str, Cause, &str); 6] = [
    (
        conditions::MONITOR_UNRESPONSIVE,
        Cause::QemuUnresponsive,
        "Check the storage of its host",
    ),
    (
        conditions::NOT_ADOPTED,
        Cause::NotAdopted,
        "End that process on the host",
    ),
    (conditions::NO_SPACE, Cause::NoSpace, "Free up space in its pool"),
    (
        conditions::NO_DISKS,
        Cause::DisksMissing,
        "It starts by itself once that is resolved",
    ),
    (
        conditions::NO_GUARD,
        Cause::StartBlocked,
        "It starts by itself once that is resolved",
    ),
    (
        conditions::WAITING_FOR_RESOURCE,
        Cause::StartBlocked,
        "It starts by itself once that is resolved",
    ),
];

pub(super) fn problems(view: &ClusterView, heartbeat_ages: &HeartbeatAges, now_ms: u64) -> BTreeMap<VmId, Problem> {
    let differs = |(_, vm): &(&VmId, &VmView)| !is_as_asked(view, heartbeat_ages, vm);
    let differing: Vec<_> = view.vms.iter().filter(differs).collect();
    if differing.is_empty() {
        return BTreeMap::new();
    }
    let plans = plan::start_plans(view, heartbeat_ages, now_ms);
    let explain = |(id, vm): (&VmId, &VmView)| {
        let difference = Difference {
            view,
            heartbeat_ages,
            id: *id,
            vm,
            shown: visible::vm(view, heartbeat_ages, *id),
            plan: plans.get(id),
            now_ms,
        };
        (*id, difference.explain())
    };
    let mut found = differing.into_iter().map(explain).collect();
    inherit_from_dependencies(view, &mut found);
    found
}

fn is_as_asked(view: &ClusterView, heartbeat_ages: &HeartbeatAges, vm: &VmView) -> bool {
    if vm.record.is_none() || vm.is_deleted() {
        return true;
    }
    if !vm.is_desired_on() {
        return is_off(vm) || is_host_removed(view, vm);
    }
    let Some((host, status)) = vm.host().zip(vm.current_status()) else {
        return false;
    };
    let is_up = match status.value.state {
        ObservedState::Running => true,
        ObservedState::Paused {
            cause: PauseCause::Requested | PauseCause::Suspended | PauseCause::Debugger,
        } => true,
        _ => is_paused_by_user(vm),
    };
    is_up && obstacle(&status.value).is_none() && is_in_contact(view, heartbeat_ages, host)
}

fn is_in_contact(view: &ClusterView, heartbeat_ages: &HeartbeatAges, host: HostId) -> bool {
    visible::host(view, heartbeat_ages, host).state == HostState::Alive
        && !heartbeat_ages.is_late(host, &view.timings())
}

fn obstacle(status: &VmStatus) -> Option<(&str, Cause, &'static str)> {
    let mut all = OBSTACLES.iter();
    all.find_map(|(name, cause, remedy)| Some((text_of(status, name)?, *cause, *remedy)))
}

/// A VM that waits for another one waits for whatever that one waits for.
fn inherit_from_dependencies(view: &ClusterView, found: &mut BTreeMap<VmId, Problem>) {
    let is_open = |problem: &Problem| problem.cause == Cause::Dependency && problem.kind == Kind::Healing;
    // Each round settles at least one VM, or is the last.
    loop {
        let inherited = |vm: &VmId| {
            let needed = view.vm_record(*vm)?.spec().depends_on.iter();
            let kinds = needed.filter_map(|it| found.get(&it.vm)).map(|problem| problem.kind);
            Some((*vm, kinds.filter(|kind| *kind != Kind::Healing).min()?))
        };
        let open = found.iter().filter(|(_, problem)| is_open(problem));
        let settled: Vec<(VmId, Kind)> = open.filter_map(|(vm, _)| inherited(vm)).collect();
        if settled.is_empty() {
            return;
        }
        for (vm, kind) in settled {
            found
                .entry(vm)
                .and_modify(|problem| *problem = Problem::new(kind, Cause::Dependency, problem.text.clone()));
        }
    }
}

/// A VM that is not as it was asked to be.
struct Difference<'a> {
    view: &'a ClusterView,
    heartbeat_ages: &'a HeartbeatAges,
    id: VmId,
    vm: &'a VmView,
    shown: VisibleVm,
    plan: Option<&'a StartPlan>,
    now_ms: u64,
}

impl Difference<'_> {
    fn explain(&self) -> Problem {
        let status = self.vm.current_status().map(|status| &status.value);
        let has_failed = status.is_some_and(|it| matches!(it.state, ObservedState::Failed { .. }));
        let host = self.vm.host().filter(|_| !is_host_removed(self.view, self.vm));
        let absent = host.filter(|host| !is_in_contact(self.view, self.heartbeat_ages, *host));
        if let Some(problem) = host.filter(|_| !has_failed).and_then(|host| self.maintenance(host)) {
            return problem;
        }
        match (self.plan, absent, status) {
            (Some(StartPlan::Moves), Some(host), _) => self.failing_over(host),
            (Some(StartPlan::Moves), ..) => in_progress("is about to start"),
            (Some(StartPlan::Waits(why)), ..) => self.controller_wait(why, absent),
            (None, Some(host), _) if !has_failed => self.absent_host(host),
            (None, ..) if let Some(problem) = self.handover() => problem,
            (None, _, Some(status)) if let Some(why) = self.awaited_dependencies(status) => {
                self.controller_wait(&why, None)
            }
            (None, _, Some(status)) => self.reported(status).since(Some(status.since_ms)),
            (None, _, None) => in_progress("is about to start"),
        }
    }

    fn maintenance(&self, host: HostId) -> Option<Problem> {
        let what = planned_absence(self.view, host)?;
        // A drain stops no VM. It only keeps one from starting there.
        let is_cause = self.view.departure(host).is_some()
            || self.shown.state != VmState::Unknown && matches!(self.plan, Some(StartPlan::Waits(_)));
        let text = format!("is not running: its host {} {what}", self.shown.host_name);
        is_cause.then(|| Problem::new(Kind::Planned, Cause::Maintenance, text))
    }

    /// The VM starts on another host once that has its disks.
    fn handover(&self) -> Option<Problem> {
        let set = ReplicaSet::for_vm(self.view, self.id).filter(|set| set.handover().is_some())?;
        let problem = sync_problem(&set, set.handover()?);
        let text = format!("has not started: {}; {}", self.shown.reason, problem.text);
        Some(Problem { text, ..problem })
    }

    /// After a power failure it is the VM's host that waits for them, and its status tells only of a crash.
    fn awaited_dependencies(&self, status: &VmStatus) -> Option<String> {
        let has_lost_power = status.last_exit == Some(QemuExit::Unseen) && conditions::has(status, conditions::CRASHED);
        boot::unmet_dependencies(self.view, self.id, self.now_ms).filter(|_| has_lost_power && self.vm.is_desired_on())
    }

    fn controller_wait(&self, why: &str, absent: Option<HostId>) -> Problem {
        let spec = self.view.vm_record(self.id).map(|record| record.spec());
        let text = format!("cannot start: {why}");
        if let Some(spec) = spec
            && boot::unmet_dependencies(self.view, self.id, self.now_ms).as_deref() == Some(why)
        {
            let is_stopped = |vm: VmId| {
                boot::is_off_on_purpose(self.view, vm) || self.view.vms.get(&vm).is_some_and(is_paused_by_user)
            };
            let mut needed = spec.depends_on.iter().filter(|needed| !is_gone(self.view, needed.vm));
            let problem = match needed.any(|needed| is_stopped(needed.vm)) {
                true => Problem::new(Kind::NeedsPerson, Cause::Dependency, text),
                false => Problem::new(Kind::Healing, Cause::Dependency, text)
                    .after(LONG_DELAY_MS + u64::from(spec.start_delay_s) * 1000),
            };
            return problem.with_remedy("Get that VM running, or remove the dependency");
        }
        let mut hosts = self.view.hosts.keys().copied();
        let is_on_hold = match self.vm.host() {
            Some(host) => is_host_loss_unconfirmed(self.view, host),
            None => hosts.any(|host| is_host_loss_unconfirmed(self.view, host)),
        };
        let set = ReplicaSet::for_vm(self.view, self.id).filter(|_| absent.is_none());
        match absent {
            _ if is_on_hold => Problem::new(Kind::NeedsPerson, Cause::RecoveryHold, text),
            _ if set.is_some_and(|set| !set.awaited_hosts(self.heartbeat_ages).is_empty()) => {
                Problem::new(Kind::Healing, Cause::ReplicaOffline, text)
            }
            Some(host) if spec.is_some_and(|spec| spec.ha == HaPolicy::Off) => self.absent_host(host),
            _ => Problem::needs_person(Cause::NoHostFits, text, "It starts by itself once a host fits"),
        }
    }

    fn failing_over(&self, from: HostId) -> Problem {
        if late_wait_left_ms(self.view, self.heartbeat_ages, from).is_some() {
            return in_progress(&format!("waits for its host {} to be back", self.shown.host_name));
        }
        in_progress("is about to restart on another host")
    }

    fn absent_host(&self, host: HostId) -> Problem {
        let name = &self.shown.host_name;
        let problem = if !self.vm.is_desired_on() {
            let text = format!("cannot be stopped, because its host {name} is offline");
            Problem::new(Kind::NeedsPerson, Cause::HostOffline, text)
        } else if would_fail_over(self.view, self.id) || self.vm.current_status().is_none() {
            self.failing_over(host)
        } else {
            let text = format!("is not protected, and will stay down until {name} is back");
            Problem::new(Kind::NeedsPerson, Cause::HostOffline, text)
        };
        let since_ms = self.shown.heartbeat_age_ms.map(|ms| self.now_ms.saturating_sub(ms));
        match visible::host(self.view, self.heartbeat_ages, host).state {
            // Its heartbeat is only late.
            HostState::Alive => Problem::new(Kind::Healing, problem.cause, problem.text).with_progress(1),
            _ => problem,
        }
        .since(since_ms)
    }

    /// What the VM's host says.
    fn reported(&self, status: &VmStatus) -> Problem {
        let (host, reason) = (&self.shown.host_name, &self.shown.reason);
        if let Some((why, cause, remedy)) = obstacle(status) {
            let problem = Problem::needs_person(cause, format!("is not running on {host}: {why}"), remedy);
            return match cause {
                Cause::StartBlocked | Cause::DisksMissing => problem.after(RETRY_DELAY_MS),
                _ => problem,
            };
        }
        let needs_person = |cause, text: String| Problem::new(Kind::NeedsPerson, cause, text);
        match &status.state {
            _ if !self.vm.is_desired_on() => in_progress("is being stopped"),
            ObservedState::Failed { .. } => needs_person(Cause::Failed, format!("has failed: {reason}")),
            ObservedState::Paused {
                cause: PauseCause::IoError,
            } => {
                let error = text_of(status, conditions::DISK_ERROR).or(text_of(status, conditions::DISK_FULL));
                let error = error.map(|error| format!(" ({error})")).unwrap_or_default();
                needs_person(Cause::DiskError, format!("is paused: {reason}{error}"))
            }
            ObservedState::Paused {
                cause: PauseCause::GuestPanicked | PauseCause::Watchdog | PauseCause::InternalError,
            } => needs_person(Cause::GuestHalted, format!("is paused: {reason}")),
            ObservedState::Paused { .. } => in_progress(&format!("is paused: {reason}")),
            ObservedState::Frozen => {
                let text = format!("is frozen, because {host} could not renew its lease in time");
                Problem::new(Kind::Healing, Cause::LeaseExpired, text)
            }
            ObservedState::Stopping => Problem::new(Kind::Planned, Cause::InProgress, "is shutting down"),
            ObservedState::Migrating => in_progress(&format!("is migrating to {host}")),
            _ => match text_of(status, conditions::CRASHED) {
                Some(how) => Problem::new(Kind::Healing, Cause::Crashed, format!("has crashed, and is {how}")),
                None if reason.is_empty() => in_progress(&format!("is starting on {host}")),
                None => in_progress(&format!("is starting on {host}: {reason}")),
            },
        }
    }
}

fn in_progress(text: &str) -> Problem {
    Problem::new(Kind::Healing, Cause::InProgress, text)
}
