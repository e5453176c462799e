//! Reads a specification. Every field is checked, even if others are invalid.
//!
//! An unreadable value is replaced by a harmless one, so that the rest can still be checked as a whole. Problems that
//! only the replacement causes are not reported.

use std::collections::BTreeMap;
use std::num::NonZeroU16;

use plasmavmc_types::{
    Affinity, AgentPolicy, AllowedPorts, CloudInit, Cpu, CpuFlag, CpuModel, Dependency, DependencyCondition,
    DirectBoot, Display, ExposedPort, Firmware, GuestOs, GuestWatchdog, HaPolicy, HostName, LabelKey, LabelValue,
    MacAddress, MachineType, PasswordHash, ReadyCondition, RestartPolicy, ShortName, SshKey, UserName, ValidationError,
    Validator, VmDevice, VmId, VmName, VmSpec, VmSpecFields,
};
use uuid::Uuid;

use super::super::read_enum;
use crate::api;

/// Reads the specification. `find` resolves a text to a VM, and `new_mac` creates an address if that is allowed.
pub(super) fn read(
    spec: api::VmSpec,
    find: &dyn Fn(&str) -> Result<VmId, String>,
    new_mac: &mut dyn FnMut() -> Option<MacAddress>,
) -> Result<VmSpec, ValidationError> {
    let mut reader = SpecReader {
        checks: Validator::new("VM spec"),
        find,
        new_mac,
        placeholder_count: 0,
    };
    let checked = reader.read_fields(spec).map(VmSpec::new);
    let SpecReader { mut checks, .. } = reader;
    match checked {
        Some(Ok(spec)) => checks.into_result(spec),
        Some(Err(invalid)) => {
            for problem in invalid.problems() {
                let field = api_field_name(&problem.field);
                if !has_field_problem(&checks, &field) {
                    checks.reject(field, problem.problem.clone());
                }
            }
            checks.into_result(()).and(Err(invalid))
        }
        None => checks
            .into_result(())
            .and_then(|()| Err(ValidationError::new("VM spec", "cannot be read"))),
    }
}

/// Translates the name of a field to its name in the message, if they differ.
fn api_field_name(field: &str) -> String {
    field.replace("restart.on_crash.", "restart.")
}

/// Whether a problem was already reported for the field, for its parent, or for a part of it.
fn has_field_problem(checks: &Validator, field: &str) -> bool {
    let is_part = |part: &str, whole: &str| {
        part.strip_prefix(whole)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
    };
    let mut reported = checks.problems().iter();
    reported.any(|problem| is_part(&problem.field, field) || is_part(field, &problem.field))
}

pub(super) struct SpecReader<'a> {
    pub checks: Validator,
    find: &'a dyn Fn(&str) -> Result<VmId, String>,
    new_mac: &'a mut dyn FnMut() -> Option<MacAddress>,
    /// How many values were replaced. Each replacement is different, so that none looks like a duplicate.
    placeholder_count: u32,
}

impl SpecReader<'_> {
    fn read_fields(&mut self, spec: api::VmSpec) -> Option<VmSpecFields> {
        let name = self.checks.ok_or_record("name", VmName::new(spec.name));
        let name = name.or_else(|| VmName::new("unreadable").ok())?;
        Some(VmSpecFields {
            vcpus: spec.vcpus,
            memory_mb: spec.memory_mb,
            cpu: self.read_cpu(spec.cpu.unwrap_or_default()),
            machine: self.read_machine_type(&spec.machine),
            firmware: self.read_firmware(spec.firmware),
            direct_boot: spec.direct_boot.map(read_direct_boot),
            disks: self.read_list("disks", spec.disks, Self::read_disk),
            cdroms: self.read_list("cdroms", spec.cdroms, Self::read_cdrom),
            nics: self.read_list("nics", spec.nics, Self::read_nic),
            boot_order: self.read_list("boot_order", spec.boot_order, Self::read_short_name),
            display: self.read_display(spec.display),
            rng: spec.rng.unwrap_or(true),
            balloon: spec.balloon.unwrap_or(true),
            pvpanic: spec.pvpanic.unwrap_or(true),
            watchdog: self.read_watchdog(spec.watchdog),
            agent: self.read_agent_policy(spec.agent),
            ha: self.read_ha_policy(spec.ha),
            priority: self.read_priority(spec.priority),
            restart: self.read_restart_policy(spec.restart),
            depends_on: self.read_list("depends_on", spec.depends_on, Self::read_dependency),
            start_delay_s: spec.start_delay_s,
            start_paused: spec.start_paused,
            affinity: self.read_affinity(spec.affinity.unwrap_or_default()),
            labels: self.read_labels(spec.labels),
            cloud_init: spec.cloud_init.and_then(|cloud_init| self.read_cloud_init(cloud_init)),
            deletion_protection: spec.deletion_protection,
            notes: spec.notes,
            tpm: spec.tpm,
            replicas: spec.replicas.max(1),
            exposed_ports: self.read_list("exposed_ports", spec.exposed_ports, Self::read_exposed_port),
            allowed_ports: self.read_allowed_ports("allowed_ports", &spec.allowed_ports),
            allowed_outgoing: self.read_allowed_ports("allowed_outgoing", &spec.allowed_outgoing),
            ready_when: self.read_ready_when(spec.ready_when.unwrap_or_default()),
            usb_devices: self.read_list("usb_devices", spec.usb_devices, Self::read_device),
            pci_devices: self.read_list("pci_devices", spec.pci_devices, Self::read_device),
            os: match read_enum(&mut self.checks, "os", spec.os) {
                None | Some(api::GuestOs::Other) => GuestOs::Other,
                Some(api::GuestOs::Windows) => GuestOs::Windows,
            },
            ..VmSpecFields::new(name, 0, 0)
        })
    }

    /// Reads each entry of a list and reports problems under the entry's own name.
    pub fn read_list<M, T>(
        &mut self,
        field: &str,
        entries: Vec<M>,
        read: impl Fn(&mut Self, &str, M) -> Option<T>,
    ) -> Vec<T> {
        let mut values = Vec::with_capacity(entries.len());
        for (index, entry) in entries.into_iter().enumerate() {
            values.extend(read(self, &format!("{field}[{index}]"), entry));
        }
        values
    }

    /// A number for the next replacement.
    pub fn next_placeholder(&mut self) -> u32 {
        self.placeholder_count += 1;
        self.placeholder_count
    }

    /// A new address, if this reader may create one.
    pub fn make_mac(&mut self) -> Option<MacAddress> {
        (self.new_mac)()
    }

    pub fn read_short_name(&mut self, field: &str, text: String) -> Option<ShortName> {
        let label = self.checks.ok_or_record(field, ShortName::new(text));
        label.or_else(|| ShortName::new(format!("unreadable-{}", self.next_placeholder())).ok())
    }

    fn resolve_vm(&mut self, field: &str, text: &str) -> VmId {
        (self.find)(text).unwrap_or_else(|problem| {
            self.checks.reject(field, problem);
            VmId::from_uuid(Uuid::from_u128(u128::MAX - u128::from(self.next_placeholder())))
        })
    }

    fn read_labels(&mut self, labels: BTreeMap<String, String>) -> BTreeMap<LabelKey, LabelValue> {
        let read = |(key, value): (String, String)| {
            let field = format!("labels.{key}");
            let key = self.checks.ok_or_record(&field, LabelKey::new(key))?;
            Some((key, self.checks.ok_or_record(&field, LabelValue::new(value))?))
        };
        labels.into_iter().filter_map(read).collect()
    }

    fn read_device(&mut self, field: &str, device: api::VmDevice) -> Option<VmDevice> {
        Some(VmDevice {
            name: self.read_short_name(&format!("{field}.name"), device.name)?,
            optional: device.optional,
        })
    }

    fn read_exposed_port(&mut self, field: &str, exposed: api::ExposedPort) -> Option<ExposedPort> {
        let port = self.read_port(format!("{field}.port"), exposed.port);
        let guest_port = self.read_port(format!("{field}.guest_port"), exposed.guest_port);
        Some(ExposedPort {
            port: port?,
            guest_port: guest_port?,
            udp: exposed.udp,
        })
    }

    fn read_port(&mut self, field: String, number: u32) -> Option<NonZeroU16> {
        let port = u16::try_from(number).ok().and_then(NonZeroU16::new);
        self.checks.require(port.is_some(), field, || {
            format!("is {number}, but ports are numbers from 1 to 65535")
        });
        port
    }

    fn read_ready_when(&mut self, when: api::ReadyWhen) -> Option<ReadyCondition> {
        match (when.port, when.script) {
            (0, script) if script.is_empty() => None,
            (0, script) => Some(ReadyCondition::Script(script)),
            (port, script) if script.is_empty() => {
                let port = self.read_port("ready_when.port".to_owned(), port);
                port.map(ReadyCondition::Port)
            }
            _ => {
                self.checks.reject("ready_when", "has a port and a script: choose one");
                None
            }
        }
    }

    fn read_allowed_ports(&mut self, field: &str, text: &str) -> Option<AllowedPorts> {
        match text {
            "" => None,
            text => self.checks.ok_or_record(field, AllowedPorts::new(text)),
        }
    }

    fn read_cloud_init(&mut self, cloud_init: api::CloudInit) -> Option<CloudInit> {
        let hash = (!cloud_init.password_hash.is_empty()).then_some(cloud_init.password_hash);
        let hash = hash.and_then(|hash| {
            let field = "cloud_init.password_hash";
            self.checks.ok_or_record(field, PasswordHash::new(hash))
        });
        let key =
            |reader: &mut Self, field: &str, key: String| reader.checks.ok_or_record(field, SshKey::new(key.trim()));
        let ssh_keys = self.read_list("cloud_init.ssh_keys", cloud_init.ssh_keys, key);
        let user = self
            .checks
            .ok_or_record("cloud_init.user", UserName::new(cloud_init.user))?;
        Some(CloudInit {
            ssh_keys,
            password_hash: hash,
            user_data: cloud_init.user_data,
            ..CloudInit::new(user)
        })
    }

    fn read_cpu(&mut self, cpu: api::Cpu) -> Cpu {
        let model = (!cpu.model.is_empty()).then_some(cpu.model);
        Cpu {
            sockets: cpu.sockets.max(1),
            flags: self.read_list("cpu.flags", cpu.flags, |reader, field, flag| {
                reader.checks.ok_or_record(field, CpuFlag::new(flag))
            }),
            model: model.and_then(|model| self.checks.ok_or_record("cpu.model", CpuModel::new(model))),
        }
    }

    fn read_machine_type(&mut self, machine: &str) -> MachineType {
        if machine.is_empty() {
            return MachineType::default();
        }
        let machine = self.checks.ok_or_record("machine", MachineType::new(machine));
        machine.unwrap_or_default()
    }

    fn read_firmware(&mut self, number: i32) -> Firmware {
        match read_enum(&mut self.checks, "firmware", number) {
            None | Some(api::Firmware::Bios) => Firmware::Bios,
            Some(api::Firmware::Uefi) => Firmware::Uefi { secure_boot: false },
            Some(api::Firmware::UefiSecureBoot) => Firmware::Uefi { secure_boot: true },
        }
    }

    fn read_display(&mut self, number: i32) -> Display {
        match read_enum(&mut self.checks, "display", number) {
            None | Some(api::Display::Vnc) => Display::Vnc,
            Some(api::Display::None) => Display::None,
        }
    }

    fn read_watchdog(&mut self, number: i32) -> GuestWatchdog {
        match read_enum(&mut self.checks, "watchdog", number) {
            None | Some(api::GuestWatchdog::None) => GuestWatchdog::None,
            Some(api::GuestWatchdog::I6300esb) => GuestWatchdog::I6300esb,
        }
    }

    fn read_agent_policy(&mut self, number: i32) -> AgentPolicy {
        match read_enum(&mut self.checks, "agent", number) {
            None | Some(api::AgentPolicy::Required) => AgentPolicy::Required,
            Some(api::AgentPolicy::Optional) => AgentPolicy::Optional,
            Some(api::AgentPolicy::None) => AgentPolicy::None,
        }
    }

    fn read_ha_policy(&mut self, number: i32) -> HaPolicy {
        match read_enum(&mut self.checks, "ha", number) {
            None | Some(api::HaPolicy::Auto) => HaPolicy::Auto,
            Some(api::HaPolicy::On) => HaPolicy::On,
            Some(api::HaPolicy::Off) => HaPolicy::Off,
        }
    }

    fn read_priority(&mut self, priority: Option<u32>) -> u8 {
        let Some(priority) = priority else {
            return VmSpecFields::DEFAULT_PRIORITY;
        };
        self.checks.require_range("priority", priority, 0..=u32::from(u8::MAX));
        u8::try_from(priority).unwrap_or(u8::MAX)
    }

    fn read_restart_policy(&mut self, restart: Option<api::RestartPolicy>) -> RestartPolicy {
        let Some(api::RestartPolicy { never, tries, window_s }) = restart else {
            return RestartPolicy::default();
        };
        if never {
            let contradicts = || "cannot be combined with restart.never".to_owned();
            self.checks.require(tries == 0, "restart.tries", contradicts);
            self.checks.require(window_s == 0, "restart.window_s", contradicts);
            return RestartPolicy::Never;
        }
        let or_default = |number, default| if number == 0 { default } else { number };
        RestartPolicy::OnCrash {
            tries: or_default(tries, RestartPolicy::DEFAULT_TRIES),
            window_s: or_default(window_s, RestartPolicy::DEFAULT_WINDOW_S),
        }
    }

    fn read_dependency(&mut self, field: &str, dependency: api::Dependency) -> Option<Dependency> {
        let vm = self.resolve_vm(&format!("{field}.vm"), &dependency.vm);
        let until = match read_enum(&mut self.checks, &format!("{field}.until"), dependency.until) {
            None | Some(api::DependencyReached::Ready) => DependencyCondition::Ready,
            Some(api::DependencyReached::Running) => DependencyCondition::Running,
        };
        Some(Dependency { vm, until })
    }

    fn read_affinity(&mut self, affinity: api::Affinity) -> Affinity {
        let vm = |reader: &mut Self, field: &str, text: String| Some(reader.resolve_vm(field, &text));
        let host = |reader: &mut Self, field: &str, text: String| {
            let host = reader.checks.ok_or_record(field, HostName::new(text));
            host.or_else(|| HostName::new(format!("unreadable-{}", reader.next_placeholder())).ok())
        };
        Affinity {
            hosts: self.read_list("affinity.hosts", affinity.hosts, host),
            apart_from: self.read_list("affinity.apart_from", affinity.apart_from, vm),
            together_with: self.read_list("affinity.together_with", affinity.together_with, vm),
            prefer_hosts: self.read_list("affinity.prefer_hosts", affinity.prefer_hosts, host),
            prefer_apart_from: self.read_list("affinity.prefer_apart_from", affinity.prefer_apart_from, vm),
            prefer_together_with: self.read_list("affinity.prefer_together_with", affinity.prefer_together_with, vm),
        }
    }
}

fn read_direct_boot(boot: api::DirectBoot) -> DirectBoot {
    DirectBoot {
        kernel: boot.kernel.into(),
        initrd: (!boot.initrd.is_empty()).then(|| boot.initrd.into()),
        cmdline: boot.cmdline,
    }
}
