//! The parts that a VM has only one of: its identity, processors, memory, firmware, channels and single devices.

use plasmavmc_types::{
    CpuFlag, CpuModel, DirectBoot, Display, Firmware, GuestOs, GuestWatchdog, MachineFamily, VmId, VmSpec,
};

use super::disk::SCSI_CONTROLLER_ID;
use super::option::{ArgvBuilder, QemuObject, machine_config, path_text};
use super::slots::PciAddress;
use super::{Accelerator, QemuCapabilities, VmResources};
use crate::file;
use crate::refused::{PreflightError, PreflightReason};
use crate::version::QemuVersion;

/// Forbids QEMU everything that it does not need, in case a guest takes control of it.
const SANDBOX_OPTIONS: &str = "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny";
/// Only those that do not depend on the host's processor, so that the VM can migrate.
const HYPER_V_FLAGS: &str = ",hv-relaxed=on,hv-vapic=on,hv-spinlocks=0x1fff,hv-time=on,hv-reset=on,hv-vpindex=on,\
    hv-runtime=on,hv-synic=on,hv-stimer=on,hv-ipi=on";
/// The prefix of the name of every QEMU that we start; the VM's id and name follow.
const NAME_PREFIX: &str = "plasmavmc";
/// The number of the seed disk's root port. Those of disks end below it.
const SEED_CHASSIS: u8 = 49;
pub(super) const AGENT_PORT: &str = "org.qemu.guest_agent.0";
pub(super) const PLASMA_AGENT_PORT: &str = "org.plasmavmc.agent.0";

/// Reads the VM id from the arguments of a running QEMU; `None` if we did not start it.
pub fn parse_vm_id<T: AsRef<str>>(arguments: &[T]) -> Option<VmId> {
    let value_of = |option: &str| {
        let mut pairs = arguments.windows(2);
        let pair = pairs.find(|pair| pair[0].as_ref() == option)?;
        Some(pair[1].as_ref())
    };
    let name = value_of("-name")?.strip_prefix("guest=")?;
    let id: VmId = name
        .strip_prefix(NAME_PREFIX)?
        .strip_prefix('/')?
        .split('/')
        .next()?
        .parse()
        .ok()?;
    (value_of("-uuid")?.parse() == Ok(id)).then_some(id)
}

/// The CPU model that a VM gets on a host with this accelerator.
pub fn cpu_model<'a>(spec: &'a VmSpec, default: Option<&'a CpuModel>, accelerator: Accelerator) -> &'a str {
    match (spec.cpu.model.as_ref().or(default), accelerator) {
        (Some(model), _) => model.as_str(),
        (None, Accelerator::Kvm) => "host",
        (None, Accelerator::Tcg) => "max",
    }
}

fn cpu_option(spec: &VmSpec, host: &QemuCapabilities) -> String {
    let mut option = cpu_model(spec, host.cpu_model.as_ref(), host.accelerator).to_owned();
    if spec.os == GuestOs::Windows && host.accelerator == Accelerator::Kvm {
        option.push_str(HYPER_V_FLAGS);
    }
    for flag in &spec.cpu.flags {
        option.extend([",", flag.feature(), if flag.is_enabled() { "=on" } else { "=off" }]);
    }
    // Otherwise QEMU only logs a warning, and starts the guest without the feature.
    if spec.cpu.flags.iter().any(CpuFlag::is_enabled) {
        option.push_str(",enforce=on");
    }
    option
}

pub(super) fn write_identity(spec: &VmSpec, id: VmId, arguments: &mut ArgvBuilder) {
    let name = format!("{NAME_PREFIX}/{id}/{}", spec.name);
    arguments.push_key_values("-name", &[("guest", &name), ("debug-threads", "on")]);
    arguments.push_option("-uuid", id.to_string());
    for flag in ["-no-user-config", "-nodefaults"] {
        arguments.push_flag(flag);
    }
    arguments.push_option("-display", "none");
    arguments.push_option("-sandbox", SANDBOX_OPTIONS);
    arguments.push_key_values("-msg", &[("timestamp", "on")]);
    // The guest executes nothing until every channel is attached and QEMU receives `cont`.
    arguments.push_flag("-S");
    // If a guest powers off, panics or hangs, QEMU stays, paused, and can report what happened.
    arguments.push_flag("-no-shutdown");
    arguments.push_key_values("-action", &[("panic", "pause"), ("watchdog", "pause")]);
}

pub(super) fn write_machine(
    spec: &VmSpec,
    host: &QemuCapabilities,
    resources: &VmResources,
    arguments: &mut ArgvBuilder,
) -> Result<(), PreflightError> {
    let incoming = resources.incoming.as_ref();
    let mut machine = vec![
        ("type", incoming.map_or(spec.machine.as_str(), |it| &it.machine)),
        ("usb", "off"),
        ("vmport", "off"),
        ("dump-guest-core", "off"),
    ];
    match spec.firmware {
        Firmware::Bios => {}
        Firmware::Uefi { secure_boot } => {
            write_uefi_flash(secure_boot, host, resources, arguments)?;
            machine.extend([("pflash0", "uefi-code"), ("pflash1", "uefi-vars")]);
            if secure_boot {
                machine.push(("smm", "on"));
            }
        }
    }
    machine.extend((spec.os == GuestOs::Windows).then_some(("hpet", "off")));
    arguments.push_key_values("-machine", &machine);
    match host.accelerator {
        Accelerator::Kvm => arguments.push_option("-accel", "kvm"),
        Accelerator::Tcg => arguments.push_option("-accel", "tcg,thread=multi"),
    }
    arguments.push_option("-cpu", cpu_option(spec, host));
    let (cpus, sockets) = (spec.vcpus.to_string(), spec.cpu.sockets.to_string());
    let cores = (spec.vcpus / spec.cpu.sockets.max(1)).to_string();
    arguments.push_key_values(
        "-smp",
        &[
            ("cpus", &cpus),
            ("sockets", &sockets),
            ("cores", &cores),
            ("threads", "1"),
        ],
    );
    arguments.push_key_values("-m", &[("size", &memory_size(spec, host.accelerator))]);
    write_clock(spec, host.accelerator, arguments);
    // A guest that suspended itself would look like one that hangs.
    let power = match spec.machine.family() {
        MachineFamily::Q35 => "ICH9-LPC",
        MachineFamily::Pc => "PIIX4_PM",
    };
    for property in ["disable_s3", "disable_s4"] {
        arguments.push_key_values("-global", &[("driver", power), ("property", property), ("value", "1")]);
    }
    // Devices that are not in the boot order are never booted.
    arguments.push_key_values("-boot", &[("menu", "off"), ("strict", "on")]);
    spec.direct_boot
        .as_ref()
        .map_or(Ok(()), |boot| write_kernel(boot, arguments))
}

fn write_clock(spec: &VmSpec, accelerator: Accelerator, arguments: &mut ArgvBuilder) {
    let base = if spec.os == GuestOs::Windows {
        "localtime"
    } else {
        "utc"
    };
    arguments.push_key_values("-rtc", &[("base", base), ("driftfix", "slew")]);
    if spec.os == GuestOs::Windows && accelerator == Accelerator::Kvm {
        arguments.push_option("-global", "kvm-pit.lost_tick_policy=discard");
    }
}

/// Under TCG, QEMU 7.2 misses writes of the guest during a live migration if the size of the memory is a multiple of
/// 256 KiB: the guest goes on with damaged memory. With any other size, it tracks them page by page.
fn memory_size(spec: &VmSpec, accelerator: Accelerator) -> String {
    match accelerator {
        Accelerator::Kvm => format!("{}M", spec.memory_mb),
        Accelerator::Tcg => format!("{}K", spec.memory_mb * 1024 + 8),
    }
}

fn write_uefi_flash(
    secure_boot: bool,
    host: &QemuCapabilities,
    resources: &VmResources,
    arguments: &mut ArgvBuilder,
) -> Result<(), PreflightError> {
    let missing = || PreflightReason::NoFirmware { secure_boot }.for_field("firmware");
    let firmware = host.uefi.for_boot_mode(secure_boot).ok_or_else(missing)?;
    let vars = resources.uefi_vars.as_deref().ok_or_else(missing)?;
    let flash = |name: &str, path: &str, read_only: bool| {
        QemuObject::block_node("file", name)
            .with("filename", path)
            .with("locking", "on")
            .with("read-only", read_only)
    };
    arguments.push_json(
        "-blockdev",
        &flash("uefi-code", path_text("firmware", &firmware.code)?, true),
    );
    arguments.push_json("-blockdev", &flash("uefi-vars", path_text("firmware", vars)?, false));
    if secure_boot {
        let secure = [("driver", "cfi.pflash01"), ("property", "secure"), ("value", "on")];
        arguments.push_key_values("-global", &secure);
    }
    Ok(())
}

fn write_kernel(boot: &DirectBoot, arguments: &mut ArgvBuilder) -> Result<(), PreflightError> {
    let kernel = match boot.is_built_in() {
        true => file::KERNEL,
        false => path_text("direct_boot.kernel", &boot.kernel)?,
    };
    arguments.push_option("-kernel", kernel);
    if let Some(initrd) = &boot.initrd {
        let field = "direct_boot.initrd";
        let text = path_text(field, initrd)?;
        if text.contains(',') {
            // For a multiboot kernel, QEMU parses it as a list of files.
            let text = text.to_owned();
            let problem = "contains a comma (not allowed in an initrd path)";
            return Err(PreflightReason::UnsafeText { text, problem }.for_field(field));
        }
        arguments.push_option("-initrd", text);
    }
    Ok(())
}

/// Every user of the host can read QEMU's arguments, and a kernel's command line may hold secrets. So it goes into
/// [`file::QEMU_CONFIG`] if it can. Returns the text of that file.
pub(super) fn write_kernel_cmdline(spec: &VmSpec, arguments: &mut ArgvBuilder) -> Option<String> {
    let cmdline = &spec.direct_boot.as_ref()?.cmdline;
    if cmdline.is_empty() {
        return None;
    }
    let config = machine_config("append", cmdline);
    match config {
        Some(_) => arguments.push_option("-readconfig", file::QEMU_CONFIG),
        None => arguments.push_option("-append", cmdline.as_str()),
    }
    config
}

/// QMP, the serial console and the two agents.
///
/// All paths are relative to the runtime directory that QEMU runs in, because an absolute path may exceed the 107 bytes
/// of a socket address. QEMU is the client of the agents' channels, and reconnects within a second after our server
/// was gone.
pub(super) fn write_channels(spec: &VmSpec, host: &QemuCapabilities, arguments: &mut ArgvBuilder) {
    let server = [("path", file::QMP_SOCKET), ("server", "on"), ("wait", "off")];
    arguments.push_option("-chardev", chardev("qmp", &server));
    arguments.push_key_values("-mon", &[("chardev", "qmp"), ("mode", "control")]);

    let (pipe, log) = (file::CONSOLE_PIPE, file::CONSOLE_LOG);
    let console = format!("pipe,id=console,path={pipe},logfile={log},logappend=on");
    arguments.push_option("-chardev", console);
    arguments.push_option("-serial", "chardev:console");

    let family = spec.machine.family();
    let bus = QemuObject::device("virtio-serial-pci", "channels").with("max_ports", 4);
    arguments.push_json("-device", &PciAddress::fixed(family, "0x03").apply_to_device(bus));
    let reconnect = reconnect_option(host.qemu);
    let ports = [
        ("qga", file::AGENT_SOCKET, AGENT_PORT),
        ("agent", file::PLASMA_AGENT_SOCKET, PLASMA_AGENT_PORT),
    ];
    for (number, (id, path, name)) in (1..).zip(ports) {
        arguments.push_option("-chardev", chardev(id, &[("path", path), reconnect]));
        let port = QemuObject::device("virtserialport", format!("{id}-port"))
            .with("bus", "channels.0")
            .with("nr", number)
            .with("chardev", id)
            .with("name", name);
        arguments.push_json("-device", &port);
    }
}

/// A separate monitor for replica changes: they need commands that QEMU executes even while it waits for an
/// unresponsive replica.
pub(super) fn write_replication_monitor(arguments: &mut ArgvBuilder) {
    let server = [("path", file::REPLICATION_SOCKET), ("server", "on"), ("wait", "off")];
    arguments.push_option("-chardev", chardev("copies", &server));
    arguments.push_key_values("-mon", &[("chardev", "copies"), ("mode", "control")]);
}

/// `-chardev` is the only option we use that does not accept JSON; all its values are constants of ours.
pub(super) fn chardev(id: &str, pairs: &[(&str, &str)]) -> String {
    let pairs: Vec<String> = pairs.iter().map(|(key, value)| format!("{key}={value}")).collect();
    format!("socket,id={id},{}", pairs.join(","))
}

/// QEMU 9.2 introduced the option in milliseconds, and warns about the one in seconds.
fn reconnect_option(qemu: QemuVersion) -> (&'static str, &'static str) {
    if qemu >= QemuVersion::new(9, 2, 0) {
        ("reconnect-ms", "1000")
    } else {
        ("reconnect", "1")
    }
}

pub(super) fn write_singleton_devices(spec: &VmSpec, resources: &VmResources, arguments: &mut ArgvBuilder) {
    let family = spec.machine.family();
    let mut device = |addr: &str, device: QemuObject| {
        arguments.push_json("-device", &PciAddress::fixed(family, addr).apply_to_device(device));
    };
    if spec.display == Display::Vnc {
        device("0x02", QemuObject::device("VGA", "screen"));
    }
    if spec.rng {
        device(
            "0x04",
            QemuObject::device("virtio-rng-pci", "rng").with("rng", "entropy"),
        );
    }
    if spec.balloon {
        let balloon = QemuObject::device("virtio-balloon-pci", "balloon").with("free-page-reporting", true);
        device("0x05", balloon.with("deflate-on-oom", true));
    }
    if spec.watchdog == GuestWatchdog::I6300esb {
        device("0x07", QemuObject::device("i6300esb", "watchdog"));
    }
    if let Some(guid) = &resources.generation_id {
        arguments.push_json(
            "-device",
            &QemuObject::device("vmgenid", "generation").with("guid", &**guid),
        );
    }
    if spec.pvpanic {
        arguments.push_json("-device", &QemuObject::device("pvpanic", "panic"));
    }
    if spec.display == Display::Vnc {
        arguments.push_option("-vnc", format!("unix:{}", file::VNC_SOCKET));
    }
}

pub(super) fn write_tpm(descriptor: i32, arguments: &mut ArgvBuilder) {
    arguments.push_option("-chardev", chardev("tpm-socket", &[("fd", &descriptor.to_string())]));
    let backend = [("type", "emulator"), ("id", "tpm-state"), ("chardev", "tpm-socket")];
    arguments.push_key_values("-tpmdev", &backend);
    let device = QemuObject::device("tpm-crb", "tpm");
    arguments.push_json("-device", &device.with("tpmdev", "tpm-state"));
}

/// Has to come before the device that uses it.
pub(super) fn write_rng_backend(spec: &VmSpec, arguments: &mut ArgvBuilder) {
    if spec.rng {
        arguments.push_json(
            "-object",
            &QemuObject::new("qom-type", "rng-builtin").with("id", "entropy"),
        );
    }
}

/// The disc from which cloud-init sets up the guest. As a disk, it would take the name that a disk which is plugged in
/// later gets at the next start. It is on SCSI, because the kernels of cloud images lack drivers for SATA.
pub(super) fn write_seed_disk(spec: &VmSpec, serial: &str, arguments: &mut ArgvBuilder) {
    arguments.push_key_values("-smbios", &[("type", "1"), ("serial", serial)]);
    let file = QemuObject::block_node("file", "seed-file")
        .with("filename", file::SEED_ISO)
        .with("read-only", true);
    let node = QemuObject::block_node("raw", "seed")
        .with("file", "seed-file")
        .with("read-only", true);
    arguments.push_json("-blockdev", &file);
    arguments.push_json("-blockdev", &node);
    let device = QemuObject::device("virtio-scsi-pci", "seed-scsi");
    let family = spec.machine.family();
    let address = match family {
        MachineFamily::Q35 => {
            let port = QemuObject::device("pcie-root-port", "seed-port")
                .with("chassis", SEED_CHASSIS)
                .with("port", SEED_CHASSIS)
                .with("io-reserve", 0);
            arguments.push_json("-device", &PciAddress::fixed(family, "0x18").apply_to_device(port));
            PciAddress {
                bus: "seed-port".to_owned(),
                addr: None,
            }
        }
        MachineFamily::Pc => PciAddress::fixed(family, "0x1f"),
    };
    arguments.push_json("-device", &address.apply_to_device(device));
    let drive = QemuObject::device("scsi-cd", "seed")
        .with("bus", "seed-scsi.0")
        .with("drive", "seed");
    arguments.push_json("-device", &drive);
}

pub(super) fn scsi_controller(family: MachineFamily) -> QemuObject {
    let controller = QemuObject::device("virtio-scsi-pci", SCSI_CONTROLLER_ID);
    PciAddress::fixed(family, "0x06").apply_to_device(controller)
}

pub(super) fn sata_controller(family: MachineFamily, controller: usize, id: String) -> QemuObject {
    let device = QemuObject::device("ich9-ahci", id).with("multifunction", true);
    PciAddress::fixed(family, &format!("0x08.{controller:#x}")).apply_to_device(device)
}
