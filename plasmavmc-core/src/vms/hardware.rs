//! Hardware that the cluster chooses once and stores, so that a guest finds the same machine at every boot.

use plasmavmc_types::{CpuFeatureSet, CpuFlag, HostInfo, MachineType, VmSpec};

use crate::view::ClusterView;

const MAX_DEFAULT_QUEUES: u32 = 8;
/// Each queue is one of the 64 descriptors that QEMU can inherit. Cards beyond this budget get one queue.
const QUEUE_BUDGET: u32 = 40;

/// Hosts that are off count, too: they will be back.
fn hypervisors(view: &ClusterView) -> impl Iterator<Item = &HostInfo> {
    let hosts = view
        .hosts
        .values()
        .filter(|host| host.record.is_some() && !host.is_witness());
    hosts.filter_map(|host| Some(&host.heartbeat.as_ref()?.value.facts))
}

/// The newest type of this family that all hosts have. It has no version if a host reports none.
pub fn common_machine_type(view: &ClusterView, family: &MachineType) -> MachineType {
    let newest = hypervisors(view).map(|host| host.machine_versions.as_ref().map(|known| *known.end()));
    family.with_version(newest.min().flatten())
}

/// The type to use instead of `machine`, if no host has it.
pub fn substitute_machine_type(view: &ClusterView, machine: &MachineType) -> Option<MachineType> {
    hypervisors(view).next()?;
    hypervisors(view)
        .all(|host| host.substitute_for(machine).is_some())
        .then(|| common_machine_type(view, machine))
}

/// The type that a VM gets for a request. Without a version, it keeps the one that it has.
pub fn choose_machine_type(view: &ClusterView, requested: &MachineType, current: Option<&MachineType>) -> MachineType {
    match current {
        _ if requested.version().is_some() => requested.clone(),
        Some(current) if current.family() == requested.family() => current.clone(),
        _ => common_machine_type(view, requested),
    }
}

/// The added CPU flags that restrict the placement of a VM. One that no host reports does not: QEMU enables some, such
/// as `invtsc` and those for Hyper-V, only on request.
pub fn required_cpu_features<'a>(view: &ClusterView, spec: &'a VmSpec) -> Vec<(&'a CpuFlag, CpuFeatureSet)> {
    let added = spec.cpu.flags.iter().filter(|flag| flag.is_enabled());
    added
        .map(|flag| (flag, CpuFeatureSet::from_names([flag.feature()])))
        .filter(|(_, feature)| {
            hypervisors(view)
                .filter_map(HostInfo::cpu_features)
                .any(|it| it.includes(feature))
        })
        .collect()
}

/// The queues of a new virtio card, if the VM's other cards have `used` together.
pub fn default_queues(vcpus: u32, used: u32) -> u32 {
    vcpus
        .min(QUEUE_BUDGET.saturating_sub(used))
        .clamp(1, MAX_DEFAULT_QUEUES)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::Cluster;

    #[test]
    fn a_vm_gets_the_newest_common_machine_type_and_keeps_it() {
        let machine = |text: &str| MachineType::new(text).unwrap();
        let cluster = Cluster::with_hosts(0)
            .with_host(1, |it| it.facts.machine_versions = Some((2, 4)..=(10, 0)))
            .with_host(2, |it| it.facts.machine_versions = Some((2, 4)..=(7, 2)));
        for (requested, current, expected) in [
            ("q35", None, "pc-q35-7.2"),
            ("q35", Some("pc-q35-6.0"), "pc-q35-6.0"),
            ("q35", Some("q35"), "q35"),
            ("pc", Some("pc-q35-6.0"), "pc-i440fx-7.2"),
            ("pc-q35-10.0", Some("pc-q35-6.0"), "pc-q35-10.0"),
        ] {
            let chosen = choose_machine_type(&cluster.view, &machine(requested), current.map(machine).as_ref());
            assert_eq!(chosen.as_str(), expected);
        }
        let substitute = |text| substitute_machine_type(&cluster.view, &machine(text));
        assert_eq!(substitute("pc-q35-10.0"), None);
        assert_eq!(substitute("pc-q35-11.0"), Some(machine("pc-q35-7.2")));

        let with_older_server = cluster.with_host(3, |_| {});
        assert_eq!(
            common_machine_type(&with_older_server.view, &machine("pc")).as_str(),
            "pc"
        );
    }

    #[test]
    fn sixteen_cards_of_a_large_vm_fit_into_the_inherited_descriptors() {
        assert_eq!([1, 4, 64].map(|vcpus| default_queues(vcpus, 0)), [1, 4, 8]);
        assert_eq!((0..16).fold(0, |used, _| used + default_queues(64, used)), 51);
    }
}
