//! `plasmavmc.VmService`, call by call.
//!
//! ```text
//!   create    a new VM: record, name, number, request and operation in one transaction
//!   images    disks that are made from an image of the cluster
//!   pull_first  a new VM whose image the cluster does not have yet
//!   clone     a new VM with the specification of another one
//!   reach     what an operator may not give a VM
//!   limited   what a user who sees only VMs with one label may not do
//!   planned   what a creation or an update would do
//!   update    changes its specification, under a generation
//!   act       start, stop, delete and all other orders: admitted by core::lifecycle, one transaction
//!   recover   continues a VM with an older replica of its disks
//!   read      get, list, explain
//!   watch     all VMs, then every change
//! ```

pub mod act;
pub mod clone;
pub mod create;
mod images;
mod limited;
pub mod planned;
pub mod pull_first;
mod reach;
pub mod read;
mod recover;
pub mod service;
pub mod update;
pub mod watch;

use std::time::Duration;

use plasmavmc_core::placement::too_large;
use plasmavmc_core::unknown::{has_bridges, unknown_places};
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::{addresses, exposed};
use plasmavmc_proto::api;
use plasmavmc_types::{Affinity, BridgeName, MacAddress, VmId, VmSpec};
use tokio::time::timeout;

use crate::backend::Backend;
use crate::show::Showing;

/// How long to wait for hosts to report a bridge. They look for new ones once a second, and heartbeat as often.
const TOLD_WITHIN: Duration = Duration::from_secs(3);

/// The VM in its current state.
fn shown(backend: &Backend, vm: VmId) -> Option<api::Vm> {
    backend.look(|view, heard| Showing::new(view, heard).vm(vm))
}

/// Fields that name something that does not exist, or ask for a port or a size that the VM cannot have. What was there
/// before is accepted.
fn unknown_names(view: &ClusterView, wanted: &VmSpec, before: Option<&VmSpec>) -> Vec<(String, String)> {
    let mut problems = unknown_hosts(view, wanted, before);
    problems.extend(unknown_places(view, wanted, before));
    problems.extend(exposed::refusals(view, wanted, before));
    problems.extend(too_large(view, wanted, before));
    problems
}

/// Waits until hosts have reported these bridges: a user may create a bridge and at once a VM on it, but hosts report
/// bridges with their next heartbeats.
pub(super) async fn hear_of_bridges(backend: &Backend, nics: &[api::Nic]) {
    let bridge = |nic: &api::Nic| match &nic.network {
        Some(api::nic::Network::Bridge(bridge)) => BridgeName::new(bridge.clone()).ok(),
        _ => None,
    };
    let bridges: Vec<BridgeName> = nics.iter().filter_map(bridge).collect();
    let heard = backend.wait_for(|view| has_bridges(view, &bridges).then_some(()));
    // A bridge that no host reports is refused when the specification is checked.
    let _ = timeout(TOLD_WITHIN, heard).await;
}

/// Hosts that do not exist. A VM that requires one would wait forever, and a VM that prefers one was meant to be on
/// another.
fn unknown_hosts(view: &ClusterView, wanted: &VmSpec, before: Option<&VmSpec>) -> Vec<(String, String)> {
    let none = Affinity::default();
    let (before, wanted) = (before.map_or(&none, |before| &before.affinity), &wanted.affinity);
    let lists = [
        ("hosts", &before.hosts, &wanted.hosts),
        ("prefer_hosts", &before.prefer_hosts, &wanted.prefer_hosts),
    ];
    let mut problems = Vec::new();
    for (field, known, hosts) in lists {
        for (index, host) in hosts.iter().enumerate() {
            if !known.contains(host) && view.host_named(host.as_str()).is_none() {
                let problem = format!("refers to host {host}, which does not exist");
                problems.push((format!("affinity.{field}[{index}]"), problem));
            }
        }
    }
    problems
}

/// A random address that no VM has, for a NIC without one.
fn new_mac(view: &ClusterView) -> MacAddress {
    loop {
        let mac = MacAddress::in_qemu_range(rand::random());
        if addresses::holders_of(view, mac).next().is_none() {
            return mac;
        }
    }
}
