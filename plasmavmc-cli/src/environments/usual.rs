//! Leaves out of a specification what a new VM gets in any case.

use std::sync::OnceLock;

use plasmavmc_proto::api::{Disk, DiskLocation, Nic, VmSpec, Volume, disk_location, nic};

use crate::fields::{Described, Mapping, Node, chosen, descriptor, merge, node_of};

/// A VM that says no more than it has to, and the same with all defaults.
struct Usual {
    given: Node,
    complete: Node,
}

/// The same specification, without the fields that have their defaults.
pub fn without_usual(spec: &VmSpec) -> VmSpec {
    static USUAL: OnceLock<Usual> = OnceLock::new();
    let usual = USUAL.get_or_init(|| {
        let least = least();
        let given = descriptor(VmSpec::NAME).map(|of| chosen(&node_of(&least), &of));
        // The conversion of the API writes all defaults.
        let complete = plasmavmc_types::VmSpec::try_from(least).map(|spec| VmSpec::from(&spec));
        Usual {
            given: given.unwrap_or_default(),
            complete: complete.map_or(Node::Null, |spec| node_of(&spec)),
        }
    });
    let left = without(&node_of(spec), &usual.complete, &usual.given);
    // A word of a newer server cannot be read back.
    merge(&VmSpec::default(), &left).unwrap_or_else(|_| spec.clone())
}

fn least() -> VmSpec {
    let volume = Volume {
        pool: "default".to_owned(),
        volume: "a-root".to_owned(),
    };
    VmSpec {
        name: "a".to_owned(),
        vcpus: 1,
        memory_mb: 1024,
        disks: vec![Disk {
            name: "root".to_owned(),
            location: Some(DiskLocation {
                location: Some(disk_location::Location::Volume(volume)),
            }),
            size_mb: 1024,
            ..Disk::default()
        }],
        nics: vec![Nic {
            name: "net0".to_owned(),
            mac: "52:54:00:00:00:01".to_owned(),
            network: Some(nic::Network::User(true)),
            ..Nic::default()
        }],
        ..VmSpec::default()
    }
}

/// Leaves out the fields that are as in `usual`, except those that have to be given.
fn without(node: &Node, usual: &Node, given: &Node) -> Node {
    match (node, usual) {
        (Node::Mapping(fields), Node::Mapping(_)) => {
            let mut left = Mapping::new();
            for (name, value) in fields {
                let (usual, given) = (usual.get(name), given.get(name));
                if given.is_none() && usual == Some(value) {
                    continue;
                }
                let value = match usual {
                    Some(usual) => without(value, usual, given.unwrap_or(&Node::Null)),
                    None => value.clone(),
                };
                if value.as_mapping().is_none_or(|fields| !fields.is_empty()) {
                    left.insert(name.clone(), value);
                }
            }
            Node::Mapping(left)
        }
        // All disks have the same defaults, and so have all network cards.
        (Node::Sequence(items), Node::Sequence(usual)) if usual.len() == 1 => {
            let given = given.get(0).unwrap_or(&Node::Null);
            items.iter().map(|item| without(item, &usual[0], given)).collect()
        }
        _ => node.clone(),
    }
}
