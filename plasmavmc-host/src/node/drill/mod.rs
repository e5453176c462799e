//! What this host measures and suffers in a drill. [`plasmavmc_core::operations::drill::judge`] says what it means.

mod links;
mod pools;

use plasmavmc_api::ApiError;
use plasmavmc_core::backups::is_drill_vm;
use plasmavmc_core::ports::blocked_problem;
use plasmavmc_kvm::machine::QemuPhase;
use plasmavmc_proto::convert::drill::finding_to_api;
use plasmavmc_proto::node::Findings;
use plasmavmc_types::{Finding, Verdict, VmId};
use rustix::process::{Pid, Signal, kill_process};
use tonic::Status;

use super::LocalNode;
use crate::agent::blocked_ports;
pub use pools::{check_ledgers, clean_up, write_ledgers};

fn to_response(findings: &[Finding]) -> Findings {
    Findings {
        findings: findings.iter().map(finding_to_api).collect(),
    }
}

pub async fn probe(local: &LocalNode) -> Result<Findings, ApiError> {
    let disks = local.disks.as_ref().ok_or(ApiError::Witness)?;
    let name = local.backend.read_view(|view| view.host_name(local.backend.host));
    let mut findings = pools::measure(&disks.context.pools, &name).await;
    findings.extend(probe_ports(local, &name).await);
    findings.extend(links::measure(local, disks, &name).await);
    Ok(to_response(&findings))
}

async fn probe_ports(local: &LocalNode, name: &str) -> Vec<Finding> {
    let (tried, blocked) = blocked_ports(&local.backend.cache, local.backend.host).await;
    let check = format!("{name}: ports");
    let describe = |port| {
        local
            .backend
            .read_view(|view| blocked_problem(view, port, &[name.to_owned()]))
    };
    let problems = blocked.into_iter().filter_map(describe);
    let mut findings = Vec::from_iter(problems.map(|it| Verdict::Bad.of(&check, it.text).with_remedy(it.remedy)));
    if findings.is_empty() && tried > 0 {
        findings.push(Verdict::Good.of(check, format!("all {tried} that it needs on other hosts are open")));
    }
    findings
}

/// Kills the QEMU of a drill's VM behind the back of its host, as a crash would.
pub fn kill(local: &LocalNode, vm: VmId) -> Result<(), Status> {
    if !local
        .backend
        .read_view(|view| view.vm_record(vm).is_some_and(is_drill_vm))
    {
        return Err(Status::failed_precondition("the VM does not belong to a drill"));
    }
    let state = local.consoles.machine(vm).ok().map(|it| it.state().borrow().clone());
    let pid = state.filter(|it| !matches!(it.phase, QemuPhase::Gone(_)));
    let pid = pid.and_then(|it| Pid::from_raw(it.pid));
    let pid = pid.ok_or_else(|| Status::failed_precondition("the VM does not run on its host"))?;
    kill_process(pid, Signal::KILL).map_err(|error| Status::failed_precondition(format!("cannot kill QEMU: {error}")))
}
