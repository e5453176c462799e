//! Basic requests for tests.

use anyhow::{Context, Result};
use plasmavmc_proto::api::disk_location::Location;
use plasmavmc_proto::api::{
    Affinity, AgentPolicy, BackingImage, CreateVmRequest, DirectBoot, Disk, DiskFormat, DiskLocation, Display,
    HaPolicy, Nic, Volume, nic,
};

use crate::lab::machine::{debian_disk, guest_dir};

/// The micro guest, which has a guest agent. Its init reads its tasks from the extra kernel arguments.
pub fn micro_request(name: &str, kernel_args: &str) -> Result<CreateVmRequest> {
    direct_boot_request("micro", name, kernel_args)
}

/// The debian guest on a clone of its disk, without cloud-init, which would take half of each boot.
pub fn debian_request(name: &str) -> Result<CreateVmRequest> {
    let mut request = direct_boot_request("debian", name, "cloud-init=disabled")?;
    request.memory_mb = 512;
    let mut root = pool_disk("default", name);
    root.size_mb = 4096;
    root.backing = vec![BackingImage {
        location: Some(DiskLocation {
            location: Some(Location::Path(debian_disk()?.display().to_string())),
        }),
        format: DiskFormat::Qcow2.into(),
    }];
    request.disks = vec![root];
    Ok(request)
}

fn direct_boot_request(kind: &str, name: &str, kernel_args: &str) -> Result<CreateVmRequest> {
    let directory = guest_dir(kind)?;
    let own = std::fs::read_to_string(directory.join("cmdline")).context("reading the guest's command line")?;
    let path = |file: &str| directory.join(file).to_string_lossy().into_owned();
    let mut request = bare_vm_request(name);
    request.memory_mb = 256;
    request.direct_boot = Some(DirectBoot {
        kernel: path("kernel"),
        initrd: path("initrd"),
        cmdline: format!("{} {kernel_args}", own.trim()).trim().to_owned(),
    });
    request.set_agent(AgentPolicy::Required);
    Ok(request)
}

/// A micro guest with a NIC in a private network, on this host. It serves its boot id, and runs a script in the
/// background.
pub fn micro_in_network(name: &str, host: String, card: (&str, &str), script: &str) -> Result<CreateVmRequest> {
    // The kernel starts this shell, which then becomes the guest's usual init. Background processes need /dev/null.
    let first = format!("mount -t devtmpfs dev /dev; ({script}) & exec /init");
    let mut request = micro_request(name, &format!("micro.do=serve rdinit=/bin/sh -- -c \"{first}\""))?;
    let (network, address) = card;
    request.nics = vec![private_nic(network, address)];
    request.affinity = Some(Affinity {
        hosts: vec![host],
        ..Affinity::default()
    });
    Ok(request)
}

/// A NIC in a private network. If `address` is empty, the cluster chooses one.
pub fn private_nic(network: &str, address: &str) -> Nic {
    Nic {
        name: "net0".to_owned(),
        network: Some(nic::Network::Named(network.to_owned())),
        address: address.to_owned(),
        ..Nic::default()
    }
}

/// A VM without a guest, with the least memory that QEMU accepts.
pub fn bare_vm_request(name: &str) -> CreateVmRequest {
    let mut request = CreateVmRequest {
        name: name.to_owned(),
        vcpus: 1,
        memory_mb: 16,
        rng: Some(false),
        balloon: Some(false),
        pvpanic: Some(false),
        ..CreateVmRequest::default()
    };
    request.set_display(Display::None);
    request.set_agent(AgentPolicy::None);
    request.set_ha(HaPolicy::Off);
    request
}

/// A disk in a pool, for the caller to add its size or its image.
pub fn pool_disk(pool: &str, volume: &str) -> Disk {
    let volume = Volume {
        pool: pool.to_owned(),
        volume: volume.to_owned(),
    };
    Disk {
        name: "root".to_owned(),
        location: Some(DiskLocation {
            location: Some(Location::Volume(volume)),
        }),
        ..Disk::default()
    }
}
