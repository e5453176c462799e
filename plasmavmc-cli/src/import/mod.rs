//! `plasmavmc import`: moves a VM here from another system.
//!
//! ```text
//!   proxmox, proxmox_host    a VM that runs on a Proxmox host
//!   container                a container there, which becomes a VM
//!   file                     files on this machine: `ovf` and `libvirt` read what the VM has, `image` its disks
//!   upload                   sends either to the cluster
//! ```
//! Must never: change the files of the original.

mod container;
mod definition;
mod file;
mod image;
mod libvirt;
mod ovf;
mod proxmox;
mod proxmox_host;
mod sandbox;
mod upload;

use plasmavmc_proto::api;
use plasmavmc_proto::api::{CreateVmRequest, ListVmsRequest};

use crate::args::{ImportCommand, ImportedVmArgs};
use crate::context::Context;
use crate::failure::Failure;
use crate::vms::all_vms;

/// Size of the variable store of the 4 MB firmware. Its volume may be larger.
const UEFI_VARS_BYTES: usize = 540_672;

pub async fn run(context: &Context, command: ImportCommand) -> Result<(), Failure> {
    match command {
        ImportCommand::Proxmox(args) => proxmox::run(context, args).await,
        ImportCommand::File(args) => file::run(context, args).await,
    }
}

/// Applies the options, and prints the differences from the source VM. Rejects a VM with unsupported devices.
async fn apply_options(
    context: &Context,
    vm: &mut CreateVmRequest,
    (original, devices, notes): (&str, &[String], &[String]),
    args: &ImportedVmArgs,
) -> Result<(), Failure> {
    if !devices.is_empty() && !args.without_devices {
        let devices = devices.join(", ");
        return Err(Failure::Usage(format!(
            "{original} has devices that cannot be imported: {devices}. Nothing was changed; use \
             --without-devices to import the VM without them"
        )));
    }
    vm.name = args.name.clone().unwrap_or(vm.name.clone());
    vm.powered_off |= args.no_start;
    for disk in &mut vm.disks {
        disk.location = Some(crate::parse::volume_location(&args.pool, &disk.name));
    }
    for (nic, network) in vm.nics.iter_mut().zip(args.network.iter().cycle()) {
        nic.network = Some(api::nic::Network::Named(network.clone()));
    }
    let tell = |note: &String| context.print_note(&format!("note: {note}"));
    notes.iter().for_each(tell);
    let others = all_vms(context, ListVmsRequest::default()).await?;
    if others.iter().any(|other| other.vmid == vm.vmid) {
        tell(&format!(
            "vmid {} is already in use; a new one will be assigned",
            std::mem::take(&mut vm.vmid)
        ));
    }
    Ok(())
}

fn imported_message(vm: &CreateVmRequest) -> String {
    match vm.powered_off {
        true => format!("{} was imported and is stopped", vm.name),
        false => format!("{} was imported and is starting", vm.name),
    }
}

#[cfg(test)]
mod tests;
