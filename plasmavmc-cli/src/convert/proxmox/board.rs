//! Processors, memory, firmware, boot order and screen.

use plasmavmc_types::CpuModel;

use super::super::ConvertError;
use super::super::environment::ConvertedVm;
use super::text::{ProxmoxConfig, is_on};
use crate::parse::format_size_mb;

const CPU_FALLBACK_NOTE: &str = "the best CPU model available on the host is used";

pub fn convert_cpu(vm: &mut ConvertedVm, config: &mut ProxmoxConfig) -> Result<(), ConvertError> {
    let sockets = config.take_number("sockets", 1)?.max(1);
    let all = config.take_number("cores", 1)?.max(1).saturating_mul(sockets);
    let vcpus = match config.take_number("vcpus", 0)? {
        0 => all,
        vcpus => vcpus,
    };
    if vcpus != all {
        vm.add_difference(
            &format!("vcpus: {vcpus}"),
            &format!("offline vCPUs are not supported; the VM has {vcpus} instead of {all}"),
        );
    }
    vm.set("vcpus", vcpus);
    if sockets > 1 && vcpus.is_multiple_of(sockets) {
        vm.add("cpu", "sockets", sockets);
    }
    let Some(setting) = config.take("cpu") else {
        return Ok(());
    };
    let mut cpu = setting.properties("cputype");
    let model = cpu.take("cputype").unwrap_or_default();
    // These are names of Proxmox's own, and not of QEMU's.
    let is_own = model.starts_with("x86-64-v") || model.starts_with("custom-");
    match model.as_str() {
        // The default here.
        "" | "host" | "max" => {}
        _ if is_own || CpuModel::new(model.as_str()).is_err() => {
            vm.add_difference(&format!("cpu: {model}"), CPU_FALLBACK_NOTE)
        }
        _ => vm.add("cpu", "model", model),
    }
    cpu.report_remaining(vm, "cpu", "not supported");
    Ok(())
}

pub fn convert_memory(vm: &mut ConvertedVm, config: &mut ProxmoxConfig) -> Result<(), ConvertError> {
    let memory_mb: u64 = match config.take("memory") {
        Some(setting) => {
            let current = setting.property("current").and_then(|text| text.parse().ok());
            current.ok_or_else(|| setting.error("must be a number of MiB"))?
        }
        None => 512,
    };
    vm.set("memory_mb", format_size_mb(memory_mb));
    match config.take_number("balloon", memory_mb)? {
        0 => vm.set("balloon", false),
        least if least < memory_mb => vm.add_difference(
            &format!("balloon: {least}"),
            "the VM's memory is always fully allocated",
        ),
        _ => {}
    }
    Ok(())
}

pub fn convert_firmware(vm: &mut ConvertedVm, config: &mut ProxmoxConfig) {
    let mut is_q35 = false;
    if let Some(setting) = config.take("machine") {
        let mut properties = setting.properties("type");
        let kind = properties.take("type").unwrap_or_default();
        is_q35 = kind.contains("q35");
        if !matches!(kind.as_str(), "q35" | "pc" | "") {
            vm.add_difference(
                &format!("machine: {kind}"),
                "the latest version available on the host is used",
            );
        }
        properties.report_remaining(vm, "machine", "not supported");
    }
    if !is_q35 {
        vm.set("machine", "pc");
    }
    let variables = config.take("efidisk0");
    if config.take("bios").is_some_and(|bios| bios.value == "ovmf") {
        let keys = variables.and_then(|setting| setting.properties("file").take("pre-enrolled-keys"));
        let is_secure = keys.is_some_and(|keys| is_on(&keys));
        match is_secure && is_q35 {
            true => vm.set("firmware", "uefi_secure_boot"),
            false => vm.set("firmware", "uefi"),
        }
        if is_secure && !is_q35 {
            vm.add_difference(
                "efidisk0: pre-enrolled-keys=1",
                "Secure Boot is disabled because it requires `machine: q35`",
            );
        }
        vm.add_difference(
            "efidisk0",
            "UEFI boot entries are reset; if the guest does not boot, start its boot loader in `vm screen`",
        );
    }
    if config.take("tpmstate0").is_some() {
        vm.set("tpm", true);
        vm.add_difference(
            "tpmstate0",
            "the TPM state is not copied; have the recovery keys for encrypted disks ready",
        );
    }
}

/// The devices to boot from, if the file names any. Runs once all devices are known.
pub fn convert_boot_order(vm: &mut ConvertedVm, config: &mut ProxmoxConfig) {
    let first = config.take_value("bootdisk");
    let mut boot = config.take("boot").map(|setting| setting.properties("legacy"));
    let order = boot.as_mut().and_then(|boot| boot.take("order"));
    let legacy = boot.as_mut().and_then(|boot| boot.take("legacy"));
    let named: Vec<String> = match (order, legacy) {
        (Some(order), _) => order.split(';').map(str::to_owned).collect(),
        (None, None) if first.is_none() => return,
        (None, legacy) => {
            let disk = first.or_else(|| vm.names("disks").into_iter().next());
            let devices = |letter| match letter {
                'c' => disk.clone().into_iter().collect::<Vec<_>>(),
                'd' => vm.names("cdroms"),
                'n' => vm.names("nics"),
                _ => Vec::new(),
            };
            legacy.as_deref().unwrap_or("cdn").chars().flat_map(devices).collect()
        }
    };
    let devices = ["disks", "cdroms", "nics"].map(|group| vm.names(group)).concat();
    let (known, unknown): (Vec<String>, Vec<String>) = named
        .into_iter()
        .filter(|name| !name.is_empty())
        .partition(|name| devices.contains(name));
    for name in unknown {
        vm.add_difference(&format!("boot: {name}"), "the VM does not have this device");
    }
    if !known.is_empty() {
        vm.set("boot_order", known);
    }
}

pub fn convert_display(vm: &mut ConvertedVm, config: &mut ProxmoxConfig) {
    if let Some(setting) = config.take("vga") {
        let kind = setting.property("type").unwrap_or_default();
        if kind == "none" || kind.starts_with("serial") {
            vm.set("display", "none");
        } else if kind != "std" {
            setting.report(vm, "replaced by a standard display");
        }
    }
    for setting in config.take_numbered("serial") {
        if setting.value != "socket" || setting.key != "serial0" {
            setting.report(vm, "only one serial port is supported; open it with `vm console`");
        }
    }
    if let Some(setting) = config.take("watchdog") {
        vm.set("watchdog", "i6300esb");
        if setting.properties("model").take("action").as_deref() != Some("pause") {
            setting.report(vm, "a hung guest is paused until `vm reset`");
        }
    }
}
