//! The evidence for a decision as text, each fact with the revision at which it was read.

use plasmavmc_types::{HostId, PowerWanted};

use super::Planning;
use crate::placement::{Asked, Verdict};
use crate::view::VmView;
use crate::vms::visible::seconds;

/// More would only fill the store: people read only the first ones.
const MAX_HOSTS: usize = 16;

impl Planning<'_> {
    pub(super) fn facts_of_vm(&self, vm: &VmView) -> Vec<String> {
        let mut facts = Vec::new();
        if let Some(record) = &vm.record {
            let (spec, revision) = (record.value.spec(), record.revision);
            let power = match (record.value.is_deleted(), record.value.power()) {
                (true, _) => "deleted",
                (false, PowerWanted::On) => "desired state running",
                (false, PowerWanted::Off) => "desired state stopped",
            };
            let (vcpus, memory_mb, generation) = (spec.vcpus, spec.memory_mb, record.value.generation());
            facts.push(format!(
                "VM: {power}, generation {generation}, {vcpus} vCPUs, {memory_mb} MB (revision \
                 {revision})"
            ));
        }
        match &vm.placement {
            None => facts.push("not placed on a host".to_owned()),
            Some(placement) => {
                let (host, revision) = (self.view.host_name(placement.value.host), placement.revision);
                let incarnation = placement.value.incarnation;
                facts.push(format!(
                    "placed on {host}, incarnation {incarnation} (revision {revision})"
                ));
            }
        }
        match vm.current_status() {
            Some(status) => {
                let (state, revision) = (status.value.state.vm_state(), status.revision);
                facts.push(format!("reported state: {state} (revision {revision})"));
            }
            None if vm.placement.is_some() => facts.push("not claimed by its host".to_owned()),
            None => {}
        }
        facts
    }

    pub(super) fn facts_of_host(&self, host: HostId) -> String {
        let name = self.view.host_name(host);
        let Some(known) = self.view.hosts.get(&host) else {
            return format!("host {name} is not in the cluster");
        };
        let mut facts = Vec::new();
        if let Some(session) = &known.session {
            facts.push(format!(
                "session {} (revision {})",
                session.value.epoch, session.revision
            ));
        }
        match self.heard.ago_ms.get(&host) {
            Some(ago_ms) => facts.push(format!("last heartbeat {} ago", seconds(*ago_ms))),
            None => facts.push("no heartbeat".to_owned()),
        }
        if let Some(heartbeat) = &known.heartbeat {
            let capacity = heartbeat.value.capacity;
            facts.push(format!("capacity {} vCPUs, {} MB", capacity.vcpus, capacity.memory_mb));
        }
        format!("host {name}: {}", facts.join(", "))
    }

    pub(super) fn facts_of_hosts(asked: &Asked<'_>) -> Vec<String> {
        let text = |verdict: Verdict| match verdict.fits() {
            true if verdict.dislikes > 0 => {
                let (name, dislikes, score) = (verdict.host_name, verdict.dislikes, verdict.score);
                format!("{name} is suitable, {dislikes} preferences not met, score {score}")
            }
            true => format!("{} is suitable, score {}", verdict.host_name, verdict.score),
            false => format!("{} is not suitable: {}", verdict.host_name, verdict.reasons.join(", ")),
        };
        asked.verdicts().take(MAX_HOSTS).map(text).collect()
    }
}
