//! How long the controller takes to plan when many hosts fail at once, by cluster size.

pub mod leader;

use std::collections::BTreeMap;
use std::time::Instant;

use plasmavmc_core::plan::plan;
use plasmavmc_core::quorum::VoterReports;
use plasmavmc_core::view::{ClusterView, HeartbeatAges, Stored};
use plasmavmc_types::{
    Address, AttemptId, BootId, Epoch, Heartbeat, HeartbeatFields, HostCapacity, HostId, HostInfo, HostName,
    HostRecord, Incarnation, InstanceNonce, ObservedState, Placement, QemuProcess, Session, SessionState, Usage,
    ValidationError, VmId, VmName, VmNumber, VmRecord, VmSpec, VmSpecFields, VmStatus,
};
use serde::Serialize;
use uuid::Uuid;

const NOW_MS: u64 = 1_000_000_000;

/// The cost of planning at one cluster size.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct PlanningCost {
    pub hosts: u32,
    pub vms: u32,
    pub failed: u32,
    /// Steps until there was nothing left to plan.
    pub steps: u32,
    pub longest_step_ms: f64,
    pub median_step_ms: f64,
    /// The number of VMs on the least and on the most loaded living host at the end.
    pub least: u32,
    pub most: u32,
}

/// Fails this many hosts of a cluster at once, and plans until every VM is placed again.
pub fn measure_planning_cost(hosts: u32, vms: u32, failed: u32) -> Result<PlanningCost, ValidationError> {
    let (mut view, heartbeat_ages) = build_cluster(hosts, vms, failed)?;
    let mut took = Vec::new();
    loop {
        let began = Instant::now();
        let actions = plan(&view, &heartbeat_ages, NOW_MS);
        took.push(began.elapsed().as_secs_f64() * 1000.0);
        if actions.is_empty() {
            break;
        }
        for action in actions {
            let revision = view.revision + 1;
            action.change.apply_to(&mut view, revision);
            if let Some(vm) = action.vm {
                mark_vm_running(&mut view, vm)?;
            }
        }
    }
    let mut per_host = BTreeMap::<HostId, u32>::new();
    for vm in view.vms.values() {
        if let Some(placement) = &vm.placement {
            *per_host.entry(placement.value.host).or_default() += 1;
        }
    }
    let steps = u32::try_from(took.len()).unwrap_or(u32::MAX);
    took.sort_by(f64::total_cmp);
    Ok(PlanningCost {
        hosts,
        vms,
        failed,
        steps,
        longest_step_ms: took.last().copied().unwrap_or_default(),
        median_step_ms: took.get(took.len() / 2).copied().unwrap_or_default(),
        least: per_host.values().min().copied().unwrap_or_default(),
        most: per_host.values().max().copied().unwrap_or_default(),
    })
}

/// The limit for the largest step on the leader, which must also process heartbeats.
const MAX_PLAN_STEP_MS: f64 = 50.0;

/// Prints a row for each size, doubling each time, and the last one as JSON. Returns whether the largest size is within
/// the limit, which applies only to an optimised build: the build of the tests plans three times as long.
pub fn print_cost_table(hosts: u32) -> bool {
    let mut last = None;
    for halvings in (0..4).rev() {
        let size = (hosts >> halvings).max(20);
        match measure_planning_cost(size, size * 20, size / 20) {
            Ok(cost) => {
                eprintln!(
                    "{:>5} hosts, {:>6} VMs, {:>3} failed: {:>3} steps, median {:.1} ms, longest {:.1} ms, {} to {} VMs a host",
                    cost.hosts,
                    cost.vms,
                    cost.failed,
                    cost.steps,
                    cost.median_step_ms,
                    cost.longest_step_ms,
                    cost.least,
                    cost.most
                );
                last = Some(cost);
            }
            Err(invalid) => {
                eprintln!("error: {invalid}");
                return false;
            }
        }
    }
    let Some(cost) = last else { return false };
    println!("{}", serde_json::json!(cost));
    cfg!(debug_assertions) || cost.longest_step_ms <= MAX_PLAN_STEP_MS
}

fn numbered_uuid(kind: u128, number: u32) -> Uuid {
    Uuid::from_u128((kind << 96) | u128::from(number))
}

fn build_cluster(hosts: u32, vms: u32, failed: u32) -> Result<(ClusterView, HeartbeatAges), ValidationError> {
    let mut view = ClusterView::default();
    let mut heartbeat_ages = HeartbeatAges {
        leading_for_ms: Some(60_000),
        listening_for_ms: 600_000,
        voters: VoterReports {
            gapless_for_ms: Some(60_000),
            ..VoterReports::default()
        },
        ..HeartbeatAges::default()
    };
    for number in 1..=hosts {
        add_host(&mut view, number, number <= failed)?;
        heartbeat_ages
            .age_ms
            .insert(HostId::from_uuid(numbered_uuid(2, number)), 500);
    }
    for number in 1..=vms {
        let vm = VmId::from_uuid(numbered_uuid(1, number));
        let name = VmName::new(format!("vm{number}"))?;
        let spec = VmSpec::new(VmSpecFields::new(name.clone(), 1, 128))?;
        let record = VmRecord::create(vm, VmNumber::new(100 + number)?, spec)?;
        view.revision += 1;
        let host = HostId::from_uuid(numbered_uuid(2, (number - 1) % hosts + 1));
        let stored = view.vms.entry(vm).or_default();
        stored.record = Some(Stored::new(record, view.revision));
        stored.placement = Some(Stored::new(Placement::first(host), view.revision));
        view.names.insert(name, Stored::new(vm, view.revision));
        mark_vm_running(&mut view, vm)?;
    }
    Ok((view, heartbeat_ages))
}

fn add_host(view: &mut ClusterView, number: u32, is_fenced: bool) -> Result<(), ValidationError> {
    let host = HostId::from_uuid(numbered_uuid(2, number));
    let name = HostName::new(format!("h{number}"))?;
    let address: Address = format!("h{number}:50051").parse()?;
    let (instance, boot_id) = (
        InstanceNonce::from_uuid(numbered_uuid(3, number)),
        BootId::from_uuid(numbered_uuid(4, number)),
    );
    let session = Session {
        epoch: Epoch::FIRST,
        instance,
        boot_id,
        state: if is_fenced {
            SessionState::Fenced
        } else {
            SessionState::Open
        },
    };
    let heartbeat = Heartbeat::new(HeartbeatFields {
        epoch: Epoch::FIRST,
        instance,
        boot_id,
        at_ms: NOW_MS,
        lease_ms: 4000,
        failover_ms: 6000,
        capacity: HostCapacity {
            vcpus: 64,
            memory_mb: 65_536,
        },
        usage: Usage::default(),
        facts: HostInfo::default(),
    })?;
    view.revision += 1;
    let stored = view.hosts.entry(host).or_default();
    let record = HostRecord::new(host, name, vec![address.clone()])?.with_cluster_address(Some(address));
    stored.record = Some(Stored::new(record, view.revision));
    stored.session = Some(Stored::new(session, view.revision));
    stored.heartbeat = Some(Stored::new(heartbeat, view.revision));
    Ok(())
}

/// The new host has started the VM.
fn mark_vm_running(view: &mut ClusterView, vm: VmId) -> Result<(), ValidationError> {
    view.revision += 1;
    let revision = view.revision;
    let Some(stored) = view.vms.get_mut(&vm) else {
        return Ok(());
    };
    let incarnation = stored
        .placement
        .as_ref()
        .map_or(Incarnation::FIRST, |at| at.value.incarnation);
    let claim = VmStatus::claim(incarnation, true, AttemptId::from_uuid(numbered_uuid(5, 1)))?;
    let status = claim.edit(|fields| {
        fields.state = ObservedState::Running;
        fields.process = Some(QemuProcess {
            pid: 1,
            start_time_ticks: 1,
        });
    })?;
    stored.status = Some(Stored::new(status, revision));
    Ok(())
}
