//! Chooses the CPU model of a VM that specifies none, so that it can migrate to every host with the same accelerator
//! and vendor.

use plasmavmc_types::{CpuCapabilities, CpuModel, HostId};

use crate::view::ClusterView;

/// The model for a VM that starts on this host now. `None`: it gets all features of the host, because the others have the
/// same ones, or no model in common with it. Hosts that are off count, too: they will be back.
pub fn common_model<'a>(view: &ClusterView, host: HostId, own: &'a CpuCapabilities) -> Option<&'a CpuModel> {
    let others = view.hosts.iter().filter(|(id, it)| **id != host && it.record.is_some());
    let others = others.filter_map(|(_, it)| it.heartbeat.as_ref()?.value.facts.processor.as_ref());
    let others: Vec<&CpuCapabilities> = others.filter(|other| other.kind == own.kind).collect();
    if others.iter().all(|other| other.features == own.features) {
        return None;
    }
    let is_common = |model: &&CpuModel| others.iter().all(|other| other.models.contains(model));
    own.models.iter().find(is_common)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::{Cluster, host_id};

    fn processor(models: &str) -> CpuCapabilities {
        CpuCapabilities {
            kind: if models.contains("qemu64") { "tcg" } else { "kvm" }.to_owned(),
            features: models.to_owned(),
            flags: Default::default(),
            models: models.split(' ').map(|name| CpuModel::new(name).unwrap()).collect(),
        }
    }

    #[test]
    fn hosts_that_differ_agree_on_the_best_model_that_all_have() {
        const NEW: &str = "EPYC Haswell Westmere";
        let check = |others: &[&str], expected: Option<&str>| {
            let cluster = (2..)
                .zip(others)
                .fold(Cluster::with_hosts(1), |cluster, (host, models)| {
                    cluster.with_host(host, |it| it.facts.processor = Some(processor(models)))
                });
            let own = processor(NEW);
            let chosen = common_model(&cluster.view, host_id(1), &own);
            assert_eq!(chosen.map(CpuModel::as_str), expected, "{others:?}");
        };
        check(&[], None);
        check(&[NEW, NEW], None);
        check(&[NEW, "Haswell Westmere"], Some("Haswell"));
        check(&["Westmere", "Haswell Westmere"], Some("Westmere"));
        check(&[NEW, "Westmere qemu64"], None);
        check(&["Nehalem"], None);
    }
}
