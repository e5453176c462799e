//! The isolated networks of a rehearsal.

use plasmavmc_types::{
    Network, NetworkKind, NicNetwork, OperationId, PrivateNetwork, ShortName, StandIn, ValidationError,
};

use super::subnets::{allocate_private_network, check_conflicts};
use crate::backups::rehearsal::stand_ins;
use crate::snapshots::tag;
use crate::stored::Entry;
use crate::view::ClusterView;

/// Adds a network to a draft for each of the `originals`, and returns these. `saved` are the networks of the backup.
///
/// A subnet hides the machines with its addresses from the hosts. So if no person has asked, only those of the default
/// range are kept.
pub fn draft_networks(
    draft: &mut ClusterView,
    rehearsal: OperationId,
    originals: &[&NicNetwork],
    saved: &[Network],
    is_scheduled: bool,
) -> Result<Vec<Network>, ValidationError> {
    let mut networks = Vec::new();
    // First those that keep their subnets, so that no other one is given these.
    for (keeps_subnet, original) in [true, false]
        .into_iter()
        .flat_map(|keeps| originals.iter().map(move |it| (keeps, *it)))
    {
        let stand_in = StandIn {
            rehearsal,
            original: original.clone(),
        };
        if *original == NicNetwork::User || stand_ins(draft).any(|(.., it)| *it == stand_in) {
            continue;
        }
        let old = saved
            .iter()
            .find(|it| *original == NicNetwork::Named(it.name.clone()))
            .and_then(Network::as_private);
        let free = allocate_private_network(draft)?;
        let kept = old.map(|it| it.subnet).filter(|it| {
            keeps_subnet && (!is_scheduled || it.addr().octets()[..2] == free.subnet.addr().octets()[..2])
        });
        let network = Network {
            name: ShortName::new(format!("trial-{:.4}-{}", tag(rehearsal), free.number))?,
            kind: NetworkKind::Private(PrivateNetwork {
                subnet: kept.unwrap_or(free.subnet),
                internet: false,
                encrypted: old.is_some_and(|it| it.encrypted),
                stand_in: Some(stand_in),
                ..free
            }),
        };
        if !keeps_subnet || kept.is_some() && check_conflicts(draft, &network).is_ok() {
            draft.put(Entry::from(network.clone()), draft.revision);
            networks.push(network);
        }
    }
    Ok(networks)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::samples::{Cluster, operation_id};
    use crate::snapshots::tests::name;

    #[test]
    fn a_stand_in_keeps_its_subnet_if_that_hides_nothing() {
        let far = Cluster::with_hosts(1).with_private_network("used", "10.90.1.0/24").view;
        let saved =
            [("a", "10.90.1.0/24"), ("b", "10.90.2.0/24"), ("c", "192.168.7.0/24")].map(|(text, subnet)| Network {
                name: name(text),
                kind: NetworkKind::Private(PrivateNetwork::new(1, subnet.parse().unwrap(), true).unwrap()),
            });
        let originals = saved.each_ref().map(|it| NicNetwork::Named(it.name.clone()));
        for (is_scheduled, expected) in [
            (false, ["b 10.90.2.0", "c 192.168.7.0", "a 10.90.3.0"]),
            (true, ["b 10.90.2.0", "a 10.90.3.0", "c 10.90.4.0"]),
        ] {
            let made = draft_networks(
                &mut far.clone(),
                operation_id(1),
                &originals.each_ref(),
                &saved,
                is_scheduled,
            )
            .unwrap();
            let isolated = made.iter().filter_map(Network::as_private).filter(|it| !it.internet);
            assert_eq!(
                Vec::from_iter(isolated.map(|it| format!("{} {}", it.domain_name(&name("own")), it.subnet.addr()))),
                expected
            );
        }
    }
}
