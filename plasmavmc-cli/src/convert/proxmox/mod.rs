//! VMs of Proxmox: one file `/etc/pve/qemu-server/ID.conf` for each.
//!
//! The disks of these VMs are brought along, so their guests are set up already. They must come up as they were:
//! cloud-init does not run in them again, and their network cards keep their addresses.

mod board;
mod cards;
mod drives;
mod guest;
mod text;

use plasmavmc_proto::api::CreateVmRequest;
use plasmavmc_types::VmNumber;

use super::environment::{Environment, Vm};
use super::{Moving, Problem, names};
use text::Config;

pub use text::setting;

/// Settings on which nothing depends here.
const UNNEEDED: &[&str] = &[
    "allow-ksm",
    "autostart",
    "digest",
    "hotplug",
    "keephugepages",
    "keyboard",
    "meta",
    "migrate_downtime",
    "migrate_speed",
    "numa",
    "parent",
    "rng",
    "shares",
    "smbios",
    "spice_enhancements",
    "tablet",
    "tdf",
    "vmgenid",
    "vmstatestorage",
];
const DEVICE_OF_HOST: &str = "host device passthrough is not supported";
/// Why other settings have no counterpart, by their key without a number.
const REASONS: &[(&str, &str)] = &[
    ("args", "custom QEMU arguments are not supported"),
    ("audio", "sound cards are not supported"),
    ("hookscript", "hook scripts are not supported"),
    ("hostpci", DEVICE_OF_HOST),
    ("localtime", "the VM's hardware clock uses UTC"),
    ("parallel", DEVICE_OF_HOST),
    ("unused", "unused disk skipped"),
    ("usb", DEVICE_OF_HOST),
    ("virtiofs", "sharing host directories is not supported"),
];

/// Adds the VM of one file.
pub fn add(environment: &mut Environment, file: &str, text: &str) -> Result<(), Problem> {
    let mut config = Config::read(text)?;
    if let Some(setting) = config.take("rootfs") {
        return Err(setting.wrong("indicates that this is a container; only VMs are supported"));
    }
    let vmid = file.strip_suffix(".conf").and_then(|id| id.parse::<VmNumber>().ok());
    let given = config.take("name").map(|setting| setting.value);
    let given = given.unwrap_or_else(|| vmid.map_or_else(|| "vm".to_owned(), |vmid| format!("vm-{vmid}")));
    let mut vm = environment.new_vm(&given, vmid.map(VmNumber::get));
    vm.comments.push(format!("From {file}."));
    vm.comments.extend(config.description.lines().map(str::to_owned));
    board::processors(&mut vm, &mut config)?;
    board::memory(&mut vm, &mut config)?;
    board::firmware(&mut vm, &mut config);
    drives::add(environment, &mut vm, &mut config)?;
    cards::add(environment, &mut vm, &mut config)?;
    board::boot_order(&mut vm, &mut config);
    board::screen(&mut vm, &mut config);
    policies(&mut vm, &mut config)?;
    guest::set_up(&mut vm, &mut config);
    rest(&mut vm, config);
    environment.vms.push(vm);
    Ok(())
}

/// Finds what a converted VM brings along.
pub fn moving(mut vm: CreateVmRequest, mut notes: Vec<String>, text: &str) -> Result<Moving, Problem> {
    let mut config = Config::read(text)?;
    let mut property = |key: &str, first: &str| config.take(key).map(|setting| setting.properties(first));
    let (mut volumes, mut devices) = (Vec::new(), Vec::new());
    vm.disks.retain_mut(|disk| {
        let file = property(&disk.name, "file")
            .and_then(|mut drive| drive.take("file"))
            .unwrap_or_default();
        let is_volume = !std::mem::take(&mut disk.image).is_empty();
        match is_volume {
            true => volumes.push((disk.name.clone(), file)),
            false => devices.push(disk.name.clone()),
        }
        is_volume
    });
    // The older variables of 128 KiB belong to another build of the firmware.
    let uefi_vars = property("efidisk0", "file")
        .and_then(|mut vars| vars.take("efitype").filter(|it| it == "4m").and(vars.take("file")));
    let uuid = property("smbios1", "uuid")
        .and_then(|mut smbios| smbios.take("uuid"))
        .unwrap_or_default();
    let starts_at_boot = config.take("onboot").is_some_and(|setting| setting.is_on());
    notes.retain(|note| uefi_vars.is_none() || !note.starts_with("`efidisk0`"));
    vm.boot_order.retain(|name| !devices.contains(name));
    let is_device =
        |setting: &text::Setting| matches!(setting.kind(), "hostpci" | "usb" | "parallel" | "virtiofs" | "tpmstate");
    devices.extend(config.rest().into_iter().filter(is_device).map(|setting| setting.key));
    Ok(Moving {
        vm,
        notes,
        devices,
        volumes,
        uefi_vars,
        uuid,
        starts_at_boot,
    })
}

fn policies(vm: &mut Vm, config: &mut Config) -> Result<(), Problem> {
    let agent = config
        .take("agent")
        .and_then(|agent| agent.properties("enabled").take("enabled"));
    if !agent.is_some_and(|enabled| text::is_on(&enabled)) {
        vm.set("agent", "optional");
    }
    if let Some(setting) = config.take("onboot").filter(|setting| !setting.is_on()) {
        vm.lose(
            &format!("onboot: {}", setting.value),
            "a running VM is always restarted after its host reboots",
        );
    }
    if let Some(setting) = config.take("startup") {
        let mut startup = setting.properties("order");
        if let Some(order) = startup.take("order") {
            let order = order.parse::<u64>();
            vm.set_start_order(order.map_err(|_| setting.wrong("has an invalid order; expected a number"))?);
        }
        for (key, value) in startup.rest() {
            let why = "delays are not converted; add this VM to `depends_on` of the VMs that need it";
            vm.lose(&format!("startup: {key}={value}"), why);
        }
    }
    if let Some(setting) = config.take("tags") {
        for tag in setting.value.split([';', ',', ' ']).filter(|tag| !tag.is_empty()) {
            match names::label(tag) {
                Some(label) => {
                    if label != tag {
                        vm.lose(&format!("tags: {tag}"), &format!("converted to the label {label}"));
                    }
                    vm.add("labels", &label, "true");
                }
                None => vm.lose(&format!("tags: {tag}"), "not a valid label name"),
            }
        }
    }
    if config.take("protection").is_some_and(|setting| setting.is_on()) {
        vm.set("protected", true);
    }
    if config.take("freeze").is_some_and(|setting| setting.is_on()) {
        vm.set("start_paused", true);
    }
    Ok(())
}

/// Names what nobody has read.
fn rest(vm: &mut Vm, mut config: Config) {
    let sections = std::mem::take(&mut config.sections);
    for section in sections.iter().filter(|section| !section.starts_with("special:")) {
        let why = match section.as_str() {
            "PENDING" => "pending changes skipped",
            _ => "snapshot skipped",
        };
        vm.lose(&format!("[{section}]"), why);
    }
    for setting in config.rest() {
        let kind = setting.kind();
        if UNNEEDED.contains(&kind) {
            vm.unneeded.push(setting.key);
            continue;
        }
        let reason = REASONS.iter().find(|(known, _)| *known == kind);
        let why = reason.map_or("not supported", |(_, why)| *why);
        vm.lose(&format!("{}: {}", setting.key, setting.value), why);
    }
}
