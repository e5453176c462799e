//! Claims VMs, launches them and lets their guests execute.
//!
//! A claim is a transaction that compares the session, the placement, the status and the record. It fails if the VM was
//! moved, deleted, switched off or claimed by another process meanwhile. A process launches only VMs that it has
//! claimed itself, after the view has shown the claim.

use std::collections::BTreeSet;

use plasmavmc_types::{AgentHealth, AttemptId, ObservedState, QemuExit, ReportedGuestInfo, VmStatus, VmStatusFields};

use super::context::{PlacedVm, truncate_status};
use super::input::MachinePhase;
use super::{HostAction, WriteKind, disk_space, disks, exits};
use crate::failover::ha::LeaseDecision;
use crate::stored::Key;
use crate::vms::conditions;

/// How soon to check again for something that depends on others. Their changes wake this host, but sometimes only time
/// has to pass.
const RECHECK_INTERVAL_MS: u64 = 1000;
/// With less of the lease left, no leased VM is started: it is renewed soon, or the host freezes.
pub(super) const MIN_LEASE_TO_START_MS: u64 = 1000;
/// How soon to check for a renewed lease.
const LEASE_POLL_INTERVAL_MS: u64 = 250;

/// Claims a VM, or reports it as stopped if its desired state is off.
pub(super) fn claim_or_report_stopped(placed: &PlacedVm<'_>) -> Option<HostAction> {
    let local = placed.context.local;
    // An earlier claim may not be visible yet, and a machine that is gone is cleared first.
    let is_occupied =
        local.activity.is_some() || placed.context.machine().is_some() || local.adoption_failure.is_some();
    if is_occupied {
        return None;
    }
    let status = placed.status().map(|status| &status.value);
    if !placed.should_run() {
        return match status {
            None => claim_vm(placed, ClaimKind::Stopped),
            Some(_) => None,
        };
    }
    if !placed.should_run_here() {
        return None;
    }
    if placed.context.vm.awaits_leader {
        return Some(retry_at(placed, placed.now_ms() + RECHECK_INTERVAL_MS));
    }
    let Some(status) = status else {
        return claim_when_ready(placed, ClaimKind::Fresh);
    };
    let shortage = disk_space::pool_shortage(placed);
    match &status.state {
        ObservedState::Starting => match exits::next_start_ms(placed, status) {
            Some(at_ms) if at_ms > placed.now_ms() => Some(retry_at(placed, at_ms)),
            // The status says already what the VM waits for. Nothing more is written until that changes.
            Some(_)
                if (local.is_storage_unresponsive || shortage.is_some())
                    && conditions::has(status, conditions::WAITING_FOR_RESOURCE) =>
            {
                Some(retry_at(placed, placed.now_ms() + RECHECK_INTERVAL_MS))
            }
            Some(_) => claim_after_backoff(placed, status, ClaimKind::AfterCrash),
            // If this process made the claim, the VM will be launched. If an earlier process did, the VM was never
            // launched.
            None if local.claimed_attempt == Some(status.attempt) => exits::record_start_blocked(
                placed,
                conditions::WAITING_FOR_RESOURCE,
                &disk_space::waiting_message(shortage?),
            ),
            None => claim_vm(placed, ClaimKind::AfterCrash),
        },
        ObservedState::Stopped if placed.context.snapshot.allows_starts || placed.active_restart().is_some() => {
            claim_when_ready(placed, ClaimKind::Fresh)
        }
        ObservedState::Failed { .. }
            if placed.context.snapshot.allows_starts && status.generation < placed.generation().get() =>
        {
            claim_when_ready(placed, ClaimKind::Fresh)
        }
        _ => None,
    }
}

/// The next action for the machine of a claim.
pub(super) fn next_launch_action(placed: &PlacedVm<'_>) -> Option<HostAction> {
    let status = &placed.status()?.value;
    let lacks_lease = status.leased && placed.context.snapshot.lease.left_ms <= MIN_LEASE_TO_START_MS;
    if let Some(machine) = placed.live_machine() {
        let cont = HostAction::Cont {
            vm: placed.context.id,
            attempt: machine.attempt,
        };
        let is_due = machine.observed == MachinePhase::Prepared && placed.should_run_here();
        return is_due.then(|| if lacks_lease { retry_soon(placed) } else { cont });
    }
    let local = placed.context.local;
    let is_ready = status.state == ObservedState::Starting
        && status.process.is_none()
        && local.claimed_attempt == Some(status.attempt)
        && placed.context.machine().is_none()
        && local.adoption_failure.is_none()
        && local.activity.is_none()
        && placed.should_run_here()
        && !conditions::has(status, conditions::CRASHED)
        && !conditions::is_waiting(status);
    let (vm, incarnation) = (placed.context.id, placed.placement.value.incarnation);
    let (attempt, generation, leased) = (status.attempt, placed.generation(), status.leased);
    is_ready.then(|| match (lacks_lease, disks::are_volumes_created(placed, status)) {
        (true, _) => retry_soon(placed),
        (false, false) => HostAction::CreateDisks {
            vm,
            incarnation,
            attempt,
            generation,
            leased,
        },
        (false, true) => HostAction::Launch {
            vm,
            incarnation,
            attempt,
            generation,
            leased,
        },
    })
}

/// If this host saw the crash, the VM's dependencies were met. If the host itself had failed, they may no longer be.
fn claim_after_backoff(placed: &PlacedVm<'_>, status: &VmStatus, kind: ClaimKind) -> Option<HostAction> {
    if status.last_exit == Some(QemuExit::Unseen) {
        claim_when_ready(placed, kind)
    } else {
        claim_vm(placed, kind)
    }
}

/// Claims the VM once its dependencies are met.
fn claim_when_ready(placed: &PlacedVm<'_>, kind: ClaimKind) -> Option<HostAction> {
    if placed.context.vm.waits_for.is_some() {
        return Some(retry_at(placed, placed.now_ms() + RECHECK_INTERVAL_MS));
    }
    claim_vm(placed, kind)
}

/// What a new attempt keeps from earlier ones.
#[derive(Debug, Clone, Copy)]
enum ClaimKind {
    /// Nothing: the VM has no status for this placement, and stays off.
    Stopped,
    /// The last exit.
    Fresh,
    /// The last exit and the crashes.
    AfterCrash,
}

fn claim_vm(placed: &PlacedVm<'_>, kind: ClaimKind) -> Option<HostAction> {
    let attempt: AttemptId = placed.context.local.new_attempt;
    let earlier = placed.status().map(|status| &status.value);
    let on_any_host = placed.context.vm.stored.status.as_ref();
    let mut fields = VmStatusFields {
        incarnation: placed.placement.value.incarnation,
        leased: is_leased(placed),
        attempt,
        state: match kind {
            ClaimKind::Stopped => ObservedState::Stopped,
            ClaimKind::Fresh | ClaimKind::AfterCrash => ObservedState::Starting,
        },
        process: None,
        qemu: None,
        agent: AgentHealth::NotAsked,
        last_exit: earlier.and_then(|earlier| earlier.last_exit),
        conditions: Vec::new(),
        crashes_at_ms: match (kind, earlier) {
            (ClaimKind::AfterCrash, Some(earlier)) => earlier.crashes_at_ms.clone(),
            _ => Vec::new(),
        },
        generation: placed.generation().get(),
        since_ms: placed.now_ms(),
        // Includes those that another host has created.
        volumes: on_any_host.map_or_else(BTreeSet::new, |status| status.value.volumes.clone()),
        firmware: on_any_host.map_or_else(BTreeSet::new, |status| status.value.firmware.clone()),
        guest: ReportedGuestInfo::default(),
        ready_since_ms: None,
        memory_mb: Some(placed.record.value.spec().memory_mb),
        lacks_replica_support: false,
    };
    if matches!(kind, ClaimKind::Stopped)
        && let Some(text) = on_any_host.and_then(|status| conditions::text_of(&status.value, conditions::KEPT_DISKS))
    {
        conditions::set(&mut fields.conditions, conditions::KEPT_DISKS, text);
    }
    truncate_status(&mut fields);
    let status = VmStatus::new(fields).ok()?;
    let change = placed
        .transaction()
        .expect(Key::VmRecord(placed.context.id), placed.record.revision);
    Some(placed.write_action(WriteKind::Claim(attempt), placed.put_status(change, status)))
}

/// A VM that is started again after a crash stays leased as it would if it had kept running. If its host has lost a
/// shared pool, only this shows that another host has its disks.
fn is_leased(placed: &PlacedVm<'_>) -> bool {
    let is_restarting = |status: &VmStatus| status.leased && status.state == ObservedState::Starting;
    match placed.context.vm.lease_decision {
        LeaseDecision::Leased => true,
        LeaseDecision::Deferred(_) => placed.status().is_some_and(|status| is_restarting(&status.value)),
        LeaseDecision::Ineligible(_) => false,
    }
}

pub(super) fn retry_soon(placed: &PlacedVm<'_>) -> HostAction {
    retry_at(placed, placed.now_ms() + LEASE_POLL_INTERVAL_MS)
}

fn retry_at(placed: &PlacedVm<'_>, at_ms: u64) -> HostAction {
    HostAction::Retry {
        vm: placed.context.id,
        at_ms,
    }
}
