//! Claims VMs, launches them and lets their guests execute.
//!
//! A claim is a transaction that compares the session, the placement, the status and the record. It fails if the VM was
//! moved, deleted, switched off or claimed by another process meanwhile. A process launches only VMs that it has
//! claimed itself, after the view has shown the claim.

use std::collections::BTreeSet;

use plasmavmc_types::{AgentHealth, AttemptId, Exit, GuestFacts, ObservedState, VmStatus, VmStatusFields};

use super::case::{Placed, fit};
use super::here::Observed;
use super::{HostAction, Why, disks, ends, room};
use crate::failover::ha::Leasing;
use crate::stored::Key;
use crate::vms::conditions;

/// How soon to check again for something that depends on others. Their changes wake this host, but sometimes only time
/// has to pass.
const LOOK_AGAIN_MS: u64 = 1000;
/// With less of the lease left, no leased VM is started: the next heartbeat renews the lease soon, or the host freezes.
pub(super) const LEAST_LEASE_MS: u64 = 1000;
/// How soon to check for a renewed lease, which comes with a heartbeat.
const LEASE_COMES_MS: u64 = 250;

/// Claims a VM, or reports that nothing runs of a VM that is wanted off.
pub(super) fn write(placed: &Placed<'_>) -> Option<HostAction> {
    let local = placed.case.local;
    // An earlier claim may not be visible yet, and a machine that is gone is cleared first.
    let is_occupied = local.doing.is_some() || placed.case.machine().is_some() || local.left_alone.is_some();
    if is_occupied {
        return None;
    }
    let status = placed.status().map(|status| &status.value);
    if !placed.is_wanted_on() {
        return match status {
            None => claim(
                placed,
                Life {
                    state: ObservedState::Stopped,
                    ..Life::default()
                },
            ),
            Some(_) => None,
        };
    }
    if !placed.is_wanted_here() {
        return None;
    }
    let Some(status) = status else {
        return placed_start(placed, Life::default());
    };
    let after_crash = Life {
        crashes_at_ms: status.crashes_at_ms.clone(),
        last_exit: status.last_exit,
        ..Life::default()
    };
    let fresh = Life {
        last_exit: status.last_exit,
        ..Life::default()
    };
    let lack = room::lacks(placed);
    match &status.state {
        ObservedState::Starting => match ends::may_start_at(placed, status) {
            Some(at_ms) if at_ms > placed.now_ms() => Some(retry(placed, at_ms)),
            // The status says already what the VM waits for. Nothing more is written until that changes.
            Some(_) if (local.is_storage_silent || lack.is_some()) && conditions::has(status, conditions::WAITING) => {
                Some(retry(placed, placed.now_ms() + LOOK_AGAIN_MS))
            }
            Some(_) => after_pause(placed, status, after_crash),
            // If this process made the claim, the VM will be launched. If an earlier process did, the VM was never
            // launched.
            None if local.claimed == Some(status.attempt) => {
                ends::waits(placed, conditions::WAITING, &room::told(lack?))
            }
            None => claim(placed, after_crash),
        },
        ObservedState::Stopped if placed.case.here.takes_starts || placed.new_start().is_some() => {
            placed_start(placed, fresh)
        }
        ObservedState::Failed { .. } if status.generation < placed.generation().get() => {
            if placed.case.here.takes_starts {
                placed_start(placed, fresh)
            } else {
                None
            }
        }
        _ => None,
    }
}

/// The next action for the machine of a claim.
pub(super) fn act(placed: &Placed<'_>) -> Option<HostAction> {
    let status = &placed.status()?.value;
    let lacks_lease = status.leased && placed.case.here.lease.left_ms <= LEAST_LEASE_MS;
    if let Some(machine) = placed.living() {
        let cont = HostAction::Cont {
            vm: placed.case.id,
            attempt: machine.attempt,
        };
        let is_due = machine.observed == Observed::Prepared && placed.is_wanted_here();
        return is_due.then(|| if lacks_lease { look_again(placed) } else { cont });
    }
    let local = placed.case.local;
    let is_ready = status.state == ObservedState::Starting
        && status.process.is_none()
        && local.claimed == Some(status.attempt)
        && placed.case.machine().is_none()
        && local.left_alone.is_none()
        && local.doing.is_none()
        && placed.is_wanted_here()
        && !conditions::has(status, conditions::CRASHED)
        && !conditions::waits(status);
    let (vm, incarnation) = (placed.case.id, placed.placement.value.incarnation);
    let (attempt, generation, leased) = (status.attempt, placed.generation(), status.leased);
    is_ready.then(|| match (lacks_lease, disks::are_made(placed, status)) {
        (true, _) => look_again(placed),
        (false, false) => HostAction::MakeDisks {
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
fn after_pause(placed: &Placed<'_>, status: &VmStatus, life: Life) -> Option<HostAction> {
    if status.last_exit == Some(Exit::Unseen) {
        placed_start(placed, life)
    } else {
        claim(placed, life)
    }
}

/// Claims the VM once its dependencies are met.
fn placed_start(placed: &Placed<'_>, life: Life) -> Option<HostAction> {
    if placed.case.vm.waits_for.is_some() {
        return Some(retry(placed, placed.now_ms() + LOOK_AGAIN_MS));
    }
    claim(placed, life)
}

/// What a new attempt keeps from earlier ones.
#[derive(Debug, Clone)]
struct Life {
    state: ObservedState,
    crashes_at_ms: Vec<u64>,
    last_exit: Option<Exit>,
}

impl Default for Life {
    fn default() -> Self {
        Self {
            state: ObservedState::Starting,
            crashes_at_ms: Vec::new(),
            last_exit: None,
        }
    }
}

fn claim(placed: &Placed<'_>, life: Life) -> Option<HostAction> {
    let attempt: AttemptId = placed.case.local.new_attempt;
    let mut fields = VmStatusFields {
        incarnation: placed.placement.value.incarnation,
        leased: is_leased(placed),
        attempt,
        state: life.state,
        process: None,
        qemu: None,
        agent: AgentHealth::NotAsked,
        last_exit: life.last_exit,
        conditions: Vec::new(),
        crashes_at_ms: life.crashes_at_ms,
        generation: placed.generation().get(),
        since_ms: placed.now_ms(),
        // Includes those that another host has created.
        volumes: placed
            .case
            .vm
            .stored
            .status
            .as_ref()
            .map_or_else(BTreeSet::new, |status| status.value.volumes.clone()),
        guest: GuestFacts::default(),
        ready_since_ms: None,
        memory_mb: Some(placed.record.value.spec().memory_mb),
    };
    fit(&mut fields);
    let status = VmStatus::new(fields).ok()?;
    let change = placed
        .guarded()
        .expect(Key::VmRecord(placed.case.id), placed.record.revision);
    Some(placed.write(Why::Claim(attempt), placed.put_status(change, status)))
}

/// A VM that is started again after a crash stays leased as it would if it had kept running. If its host has lost a
/// shared pool, only this shows that another host has its disks.
fn is_leased(placed: &Placed<'_>) -> bool {
    let goes_on = |status: &VmStatus| status.leased && status.state == ObservedState::Starting;
    match placed.case.vm.leasing {
        Leasing::Leased => true,
        Leasing::Not(_) => placed.status().is_some_and(|status| goes_on(&status.value)),
        Leasing::Never(_) => false,
    }
}

pub(super) fn look_again(placed: &Placed<'_>) -> HostAction {
    retry(placed, placed.now_ms() + LEASE_COMES_MS)
}

fn retry(placed: &Placed<'_>, at_ms: u64) -> HostAction {
    HostAction::Retry {
        vm: placed.case.id,
        at_ms,
    }
}
