//! Whether a VM is too large for every host, also for an empty one: it would wait for ever.
//!
//! Must never: refuse a VM because hosts are full or off now. Those that are off count with their last report.

use plasmavmc_types::{HostCapacity, VmSpec};

use crate::view::ClusterView;

/// The fields that ask for more than a host has, and the most that fits. Accepts what the VM had before, and every size
/// while a host that may run the VM has not reported its own.
pub fn check_size(view: &ClusterView, requested: &VmSpec, before: Option<&VmSpec>) -> Vec<(String, String)> {
    let pinned = &requested.affinity.hosts;
    let is_no_larger = |before: &VmSpec| {
        requested.vcpus <= before.vcpus && requested.memory_mb <= before.memory_mb && *pinned == before.affinity.hosts
    };
    if before.is_some_and(is_no_larger) {
        return Vec::new();
    }
    let may_run_it = view.hosts.values().filter(|host| {
        let record = host.record.as_ref().filter(|record| !record.value.is_witness());
        record.is_some_and(|record| pinned.is_empty() || pinned.contains(record.value.name()))
    });
    let reported: Option<Vec<HostCapacity>> = may_run_it
        .map(|host| Some(host.heartbeat.as_ref()?.value.capacity))
        .collect();
    let hosts = reported.unwrap_or_default();
    let Some(max_vcpus) = hosts.iter().map(|host| host.vcpus).max() else {
        return Vec::new();
    };
    let none = match pinned.is_empty() {
        true => "no host",
        false => "no host that the VM is pinned to",
    };
    let mut problems = Vec::new();
    if requested.vcpus > max_vcpus {
        let problem = format!(
            "is {}, but {none} has capacity for more than {max_vcpus}",
            requested.vcpus
        );
        problems.push(("vcpus".to_owned(), problem));
    }
    // The host with the most memory may have fewer processors than the VM needs.
    let vcpus = requested.vcpus.min(max_vcpus);
    let wide = hosts.iter().filter(|host| host.vcpus >= vcpus);
    let max_mb = wide.map(|host| host.memory_mb).max().unwrap_or_default();
    if requested.memory_mb > max_mb {
        let problem = format!(
            "is {}, but {none} has capacity for more than {max_mb} with {vcpus} vCPUs",
            requested.memory_mb
        );
        problems.push(("memory_mb".to_owned(), problem));
    }
    problems
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::{HostName, VmSpecFields};

    use super::*;
    use crate::samples::{Cluster, host_id, vm_id};

    fn spec(vcpus: u32, memory_mb: u64, edit: impl FnOnce(&mut VmSpecFields)) -> VmSpec {
        let cluster = Cluster::default().with_vm(1);
        let spec = cluster.view.vms[&vm_id(1)].record.as_ref().unwrap().value.spec();
        let sized = spec.edit(|fields| {
            (fields.vcpus, fields.memory_mb) = (vcpus, memory_mb);
            edit(fields);
        });
        sized.unwrap()
    }

    #[track_caller]
    fn check(cluster: &Cluster, requested: &VmSpec, before: Option<&VmSpec>, expected: &[&str]) {
        let found = check_size(&cluster.view, requested, before);
        let found: Vec<String> = found
            .iter()
            .map(|(field, problem)| format!("{field} {problem}"))
            .collect();
        assert_eq!(found, expected);
    }

    /// Host 1 takes 32 vcpus and 8192 MiB, host 2 takes 4 and 65536.
    fn cluster() -> Cluster {
        Cluster::with_hosts(1).with_host(2, |fields| {
            (fields.capacity.vcpus, fields.capacity.memory_mb) = (4, 65_536);
        })
    }

    #[test]
    fn what_fits_on_no_empty_host_is_refused_with_the_most_that_fits() {
        let check = |vcpus, memory_mb, expected: &[&str]| {
            check(&cluster(), &spec(vcpus, memory_mb, |_| ()), None, expected);
        };
        check(32, 8192, &[]);
        check(4, 65_536, &[]);
        let vcpus = "vcpus is 99, but no host has capacity for more than 32";
        check(99, 64, &[vcpus]);
        check(
            5,
            8193,
            &["memory_mb is 8193, but no host has capacity for more than 8192 with 5 vCPUs"],
        );
        let memory = "memory_mb is 65537, but no host has capacity for more than 8192 with 32 vCPUs";
        check(99, 65_537, &[vcpus, memory]);
    }

    #[test]
    fn a_host_counts_if_it_is_full_or_off_and_an_unknown_one_may_have_any_size() {
        let large = spec(32, 8192, |_| ());
        let busy = cluster().with_vm(1).with_placement(1, 1).with_silent_host(1, 60_000);
        check(&busy, &large, None, &[]);
        let larger = spec(33, 8192, |_| ());
        check(&Cluster::default(), &larger, None, &[]);
        check(&Cluster::default().with_witness(1), &larger, None, &[]);
        let mut new = cluster();
        new.view.hosts.get_mut(&host_id(2)).unwrap().heartbeat = None;
        check(&new, &larger, None, &[]);
    }

    #[test]
    fn only_hosts_that_may_run_the_vm_count_and_what_it_had_stays() {
        let pinned = |fields: &mut VmSpecFields| fields.affinity.hosts = vec![HostName::new("h2").unwrap()];
        let (free, pinned) = (spec(8, 64, |_| ()), spec(8, 64, pinned));
        let refused = "vcpus is 8, but no host that the VM is pinned to has capacity for more than 4";
        check(&cluster(), &pinned, Some(&free), &[refused]);
        check(&cluster(), &pinned, Some(&pinned), &[]);
        let (was, is) = (spec(99, 64, |_| ()), spec(98, 64, |_| ()));
        check(&cluster(), &is, Some(&was), &[]);
        check(
            &cluster(),
            &was,
            Some(&is),
            &["vcpus is 99, but no host has capacity for more than 32"],
        );
    }
}
