//! Every single value of a VM, however deep in its specification, is changed by a plan that says so, and then stays.
//! The values come from the schema of the API, so a new one is tested as soon as it exists.

use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, FieldDescriptor, Kind, MapKey, MessageDescriptor, Value};

use super::fields::{add_devices, base, differences, optional_device};
use super::*;

/// The ways from a message to each of its values.
fn leaves(message: &MessageDescriptor) -> Vec<Vec<FieldDescriptor>> {
    let below = |field: FieldDescriptor| match field.kind() {
        Kind::Message(inner) if !field.is_map() => {
            let paths = leaves(&inner).into_iter();
            paths.map(|path| [vec![field.clone()], path].concat()).collect()
        }
        _ => vec![vec![field]],
    };
    message.fields().flat_map(below).collect()
}

/// The value at the end of a path. In a list of messages, it is in the last one.
fn at<'a>(message: &'a mut DynamicMessage, path: &[FieldDescriptor]) -> &'a mut Value {
    let value = message.get_field_by_name_mut(path[0].name()).unwrap();
    match (value, &path[1..]) {
        (value, []) => value,
        (Value::List(list), rest) => at(list.last_mut().unwrap().as_message_mut().unwrap(), rest),
        (value, rest) => at(value.as_message_mut().unwrap(), rest),
    }
}

/// Another value for a field. `None`: it is no single value that a declaration changes.
fn other(path: &str, field: &FieldDescriptor, now: &Value) -> Option<Value> {
    let text = match path {
        // It says which VM is meant.
        "name" => return None,
        // These come with the image, or name a deleted VM: other tests declare them.
        "disks.image" | "disks.kept_from" | "cdroms.iso" => return None,
        // The hosts of this test have no bridges, and only two voters.
        "nics.bridge" | "nics.any_mac" | "nics.vlans" => return None,
        "nics.extra_addresses" => "10.90.1.201",
        "ha" => return Some(Value::EnumNumber(api::HaPolicy::Off.into())),
        "disks.aio" => return Some(Value::EnumNumber(api::DiskAio::Threads.into())),
        "memory_mb" | "disks.size_mb" => "640",
        "vcpus" | "cpu.sockets" | "replicas" if now.as_u32() == Some(2) => "4",
        "cpu.sockets" | "replicas" => "2",
        "machine" => "pc-q35-7.2",
        "cpu.model" => "max",
        "nics.queues" => "3",
        "cpu.flags" => "+aes",
        "nics.mac" => "52:54:00:12:34:56",
        "nics.named" => "green",
        "nics.address" => "10.90.1.200",
        "boot_order" => "data",
        "allowed_ports" | "allowed_outgoing" => "22,80",
        "cloud_init.ssh_keys" => "ssh-ed25519 CCCC",
        "cloud_init.password_hash" => "$6$other$hash",
        "cloud_init.user_data" => "#cloud-config\n",
        "exposed_ports.port" => "9090",
        "usb_devices.name" => "usb-other",
        "pci_devices.name" => "pci-other",
        "depends_on.vm" => "cache",
        "affinity.hosts" | "affinity.prefer_hosts" => "h2",
        _ if path.starts_with("affinity.") => "cache",
        _ if path.ends_with(".pool") => "other",
        _ if path.ends_with(".path") || path.starts_with("direct_boot.") => "/srv/other",
        _ if field.kind() == Kind::String || field.is_map() => "other",
        _ => "17",
    };
    let value = match field.kind() {
        Kind::Bool => Value::Bool(!now.as_bool()?),
        Kind::Enum(words) => Value::EnumNumber(words.values().last()?.number()),
        Kind::Uint32 => Value::U32(text.parse().unwrap()),
        Kind::Uint64 => Value::U64(text.parse().unwrap()),
        _ => Value::String(text.to_owned()),
    };
    Some(match now {
        Value::List(_) => Value::List(vec![value]),
        Value::Map(_) => Value::Map([(MapKey::String(text.to_owned()), value)].into()),
        _ => value,
    })
}

/// A VM that has what it takes to change the value at this path.
fn before(path: &str) -> api::CreateVmRequest {
    let mut vm = base("tried");
    let volume = |name: &str| api::DiskLocation {
        location: Some(api::disk_location::Location::Volume(api::Volume {
            pool: "default".to_owned(),
            volume: name.to_owned(),
        })),
    };
    match path.split('.').collect::<Vec<_>>()[..] {
        ["disks", "backing", ..] => {
            vm.disks[1].backing = vec![api::BackingImage {
                location: Some(volume("base")),
                format: 0,
            }]
        }
        ["cdroms", ..] => {
            vm.cdroms = vec![api::Cdrom {
                name: "cd0".to_owned(),
                image: Some(volume("disc")),
                iso: String::new(),
            }]
        }
        ["direct_boot", ..] => vm.direct_boot.get_or_insert_default().kernel = "/srv/kernel".to_owned(),
        ["usb_devices", ..] => vm.usb_devices = vec![optional_device("usb")],
        ["pci_devices", ..] => vm.pci_devices = vec![optional_device("pci")],
        ["depends_on", ..] => vm.depends_on = needs("db"),
        ["exposed_ports", ..] => {
            vm.exposed_ports = vec![api::ExposedPort {
                port: 8080,
                guest_port: 80,
                udp: false,
            }]
        }
        ["cloud_init", ..] => vm.cloud_init.get_or_insert_default().ssh_keys = vec!["ssh-ed25519 AAAA".to_owned()],
        ["rng" | "balloon" | "pvpanic"] => (vm.rng, vm.balloon, vm.pvpanic) = (Some(true), Some(true), Some(true)),
        _ => {}
    }
    vm
}

fn dynamic(descriptor: &MessageDescriptor, message: &impl Message) -> DynamicMessage {
    DynamicMessage::decode(descriptor.clone(), message.encode_to_vec().as_slice()).unwrap()
}

/// Applies a VM, and then the same with one other value.
async fn change(name: &str, path: &[FieldDescriptor], [request, spec]: &[MessageDescriptor; 2]) {
    // Only for bridged networks, which this cluster lacks.
    if name.starts_with("nics.static_ip") {
        return;
    }
    let mut wanted = dynamic(request, &before(name));
    let Some(value) = other(name, path.last().unwrap(), at(&mut wanted, path)) else {
        return;
    };
    *at(&mut wanted, path) = value.clone();
    let wanted = shop([wanted.transcode_to().unwrap()]);

    let (cluster, _controller) = SimulatedCluster::with_leader(2).await;
    let backend = &cluster.backend;
    add_devices(backend).await;
    for network in ["blue", "green"] {
        create_network(backend, private(network, "")).await.unwrap();
    }
    let [_, cache] = [made(&cluster, "db").await, made(&cluster, "cache").await];
    done(backend, &shop([before(name)])).await;
    let planned = match plan(backend, &wanted).await {
        // No host has that pool.
        Err(error) if name.ends_with(".pool") => {
            return assert!(error.to_string().contains("other"), "{name}: {error}");
        }
        planned => planned.unwrap_or_else(|error| panic!("{name}: {error}")),
    };
    assert_eq!(words(&planned), ["update vm tried"], "{name}");
    assert_eq!(done(backend, &wanted).await, ["update vm tried"], "{name}");
    let stored = cluster.cache.read(|view| {
        let mut specs = view.vm_records().map(|record| record.spec());
        specs.find(|spec| spec.name.as_str() == "tried").unwrap().clone()
    });
    if name == "cloud_init.password_hash" {
        // It is never shown.
        let hash = stored.cloud_init.as_ref().unwrap().password_hash.as_ref().unwrap();
        assert_eq!(Some(hash.reveal()), value.as_str());
    } else {
        let change = &planned.changes[0];
        assert_eq!(differences(change), [path[0].name()], "{name}");
        assert_eq!(
            *at(&mut dynamic(spec, change.vm_after.as_ref().unwrap()), path),
            value,
            "{name}"
        );
        // Other VMs are stored by their ids.
        let stored = format!("{:?}", at(&mut dynamic(spec, &api::VmSpec::from(&stored)), path));
        assert_eq!(stored.replace(&cache.id, "cache"), format!("{value:?}"), "{name}");
    }
    let unchanged = cluster.cache.read(written);
    assert_eq!(done(backend, &wanted).await, [""; 0], "{name}");
    assert!(cluster.cache.read(written) == unchanged, "{name}");
}

#[tokio::test(start_paused = true)]
async fn every_value_of_a_vm_changes_as_planned_and_then_stays() {
    let pool = DescriptorPool::decode(plasmavmc_proto::DESCRIPTORS).unwrap();
    let messages =
        ["plasmavmc.CreateVmRequest", "plasmavmc.VmSpec"].map(|name| pool.get_message_by_name(name).unwrap());
    let paths = leaves(&messages[1]);
    assert!(paths.len() > 70, "{}", paths.len());
    for path in paths {
        let name: Vec<&str> = path.iter().map(FieldDescriptor::name).collect();
        change(&name.join("."), &path, &messages).await;
    }
}
