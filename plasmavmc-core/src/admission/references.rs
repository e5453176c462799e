//! Finds pools and bridges in a specification that no host has, and networks that the cluster does not have. Most of
//! them are misspelled names. A VM that names one would wait forever.
//!
//! Must never: report something as unknown that is only temporarily unavailable. Hosts that are down count with their
//! last report, and configured pools count even if they are not mounted.

use std::collections::BTreeSet;
use std::fmt::Display;

use plasmavmc_types::{BridgeName, DiskLocation, HostInfo, NicNetwork, VmSpec};

use crate::view::ClusterView;
use crate::vms::files::locations_by_field;

/// The fields that contain such names, and what is wrong with each. Names that the VM had before are accepted.
pub fn unknown_resources(view: &ClusterView, requested: &VmSpec, before: Option<&VmSpec>) -> Vec<(String, String)> {
    let hosts = host_reports(view);
    let mut problems = hosts
        .as_deref()
        .map_or_else(Vec::new, |hosts| unknown_pools(view, hosts, requested, before));
    let bridges: Option<BTreeSet<_>> = hosts.map(|hosts| hosts.into_iter().flat_map(|facts| &facts.bridges).collect());
    let networks: BTreeSet<_> = view.networks.keys().collect();
    for (index, nic) in requested.nics.iter().enumerate() {
        let problem = match (&nic.network, &bridges) {
            _ if before.is_some_and(|before| before.nics.iter().any(|had| had.network == nic.network)) => continue,
            (NicNetwork::Bridge(bridge), Some(bridges)) if !bridges.contains(bridge) => {
                not_found_message("bridge", bridge, "does not exist on any host", bridges)
            }
            (NicNetwork::Named(network), _) if !networks.contains(network) => {
                let problem = not_found_message("network", network, "does not exist", &networks);
                format!("{problem}. Create the network first")
            }
            _ => continue,
        };
        problems.push((format!("nics[{index}].network"), problem));
    }
    problems
}

fn unknown_pools(
    view: &ClusterView,
    hosts: &[&HostInfo],
    requested: &VmSpec,
    before: Option<&VmSpec>,
) -> Vec<(String, String)> {
    let pools = hosts.iter().flat_map(|facts| [&facts.pools, &facts.absent_pools]);
    let pools: BTreeSet<_> = pools.flatten().chain(view.pools.keys()).collect();
    let had = before.map(VmSpec::pools).unwrap_or_default();
    let unknown = locations_by_field(requested).filter_map(|(field, location)| match location {
        DiskLocation::Volume { pool, .. } if !pools.contains(pool) && !had.contains(pool) => Some((
            field,
            not_found_message("pool", pool, "does not exist on any host", &pools),
        )),
        _ => None,
    });
    unknown.collect()
}

/// Whether some host has each of these bridges. Hosts report a new bridge in their next heartbeats.
pub fn has_bridges(view: &ClusterView, bridges: &[BridgeName]) -> bool {
    let has = |bridge: &BridgeName| {
        host_reports(view).is_none_or(|hosts| hosts.iter().any(|host| host.bridges.contains(bridge)))
    };
    bridges.iter().all(has)
}

/// The reports of all hosts; `None` while one of them has not reported yet, or in a new cluster the first one.
fn host_reports(view: &ClusterView) -> Option<Vec<&HostInfo>> {
    let hosts = view
        .hosts
        .values()
        .filter(|host| host.record.is_some() && !host.is_witness());
    let reports: Option<Vec<_>> = hosts.map(|host| Some(&host.heartbeat.as_ref()?.value.facts)).collect();
    reports.filter(|hosts| !hosts.is_empty())
}

fn not_found_message(kind: &str, name: &impl Display, how: &str, available: &BTreeSet<&impl Display>) -> String {
    let available: Vec<String> = available.iter().map(ToString::to_string).collect();
    let available = match available.is_empty() {
        true => "available: none".to_owned(),
        false => format!("available: {}", available.join(", ")),
    };
    format!("refers to {kind} '{name}', which {how}; {available}")
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::{Disk, MacAddress, Nic, PoolName, ShortName, VmSpecFields};

    use super::*;
    use crate::samples::{Cluster, vm_id};

    fn pool(name: &str) -> PoolName {
        PoolName::new(name).unwrap()
    }

    fn disk(name: &str) -> Disk {
        let volume = ShortName::new("root").unwrap();
        let location = DiskLocation::Volume {
            pool: pool(name),
            volume,
        };
        Disk::new(ShortName::new("root").unwrap(), location, 8)
    }

    fn nic(network: NicNetwork) -> Nic {
        Nic::new(
            ShortName::new("net0").unwrap(),
            MacAddress::new([2; 6]).unwrap(),
            network,
        )
    }

    fn check(cluster: &Cluster, edit: impl FnOnce(&mut VmSpecFields), expected: &[&str]) {
        let cluster = cluster.clone().with_custom_vm(1, edit);
        let spec = cluster.view.vms[&vm_id(1)].record.as_ref().unwrap().value.spec();
        let problems = unknown_resources(&cluster.view, spec, None).into_iter();
        let found: Vec<String> = problems.map(|(field, problem)| format!("{field} {problem}")).collect();
        assert_eq!(found, expected);
        assert_eq!(
            unknown_resources(&cluster.view, spec, Some(spec)),
            [],
            "it had that before"
        );
    }

    #[test]
    fn a_name_that_no_host_knows_is_told_with_those_there_are() {
        let cluster = Cluster::with_hosts(1)
            .with_host(2, |heartbeat| {
                heartbeat.facts.pools = vec![pool("default")];
                heartbeat.facts.absent_pools = vec![pool("nas")];
                heartbeat.facts.bridges = vec![BridgeName::new("br0").unwrap()];
            })
            .with_network("lan", "br7")
            .with_silent_host(2, 3_600_000)
            .with_witness(3);
        for available in ["default", "nas"] {
            check(&cluster, |fields| fields.disks = vec![disk(available)], &[]);
        }
        check(
            &cluster,
            |fields| fields.disks = vec![disk("defalt")],
            &["disks[0].location refers to pool 'defalt', which does not exist on any host; available: default, nas"],
        );
        let lan = |name: &str| NicNetwork::Named(ShortName::new(name).unwrap());
        let bridge = |name: &str| NicNetwork::Bridge(BridgeName::new(name).unwrap());
        for available in [NicNetwork::User, lan("lan"), bridge("br0")] {
            check(&cluster, |fields| fields.nics = vec![nic(available)], &[]);
        }
        check(
            &cluster,
            |fields| fields.nics = vec![nic(lan("land"))],
            &[
                "nics[0].network refers to network 'land', which does not exist; available: lan. \
                 Create the network first",
            ],
        );
        check(
            &Cluster::with_hosts(1),
            |fields| fields.nics = vec![nic(bridge("br1"))],
            &["nics[0].network refers to bridge 'br1', which does not exist on any host; available: none"],
        );
        // A host that has not reported yet may have it.
        let mut new = cluster;
        new.view.hosts.values_mut().next().unwrap().heartbeat = None;
        check(&new, |fields| fields.disks = vec![disk("defalt")], &[]);
        check(
            &Cluster::with_hosts(0),
            |fields| fields.disks = vec![disk("default")],
            &[],
        );
    }
}
