//! The machine of a VM: processors, firmware, direct kernel boot, and the devices of which a VM has only one.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::disk::check_path;
use super::{CpuFlag, CpuModel, MachineFamily, VmSpecFields};
use crate::invalid::Validator;

/// The limit of the Linux kernel, which silently cuts off anything longer.
const MAX_CMDLINE_BYTES: usize = 2047;
const MAX_CPU_FLAGS: usize = 64;

/// How the guest sees its vcpus.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Cpu {
    /// The vcpus are divided evenly among the sockets, as cores.
    pub sockets: u32,
    /// Default: all features of the host, or if the hosts differ, the best model that all of them have.
    pub model: Option<CpuModel>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub flags: Vec<CpuFlag>,
}

impl Default for Cpu {
    fn default() -> Self {
        Self {
            sockets: 1,
            model: None,
            flags: Vec::new(),
        }
    }
}

impl Cpu {
    pub(crate) fn validate(&self, vcpus: u32, checks: &mut Validator) {
        checks.require_max_entries("cpu.flags", self.flags.len(), MAX_CPU_FLAGS);
        checks.require_unique(self.flags.iter().map(CpuFlag::feature), |index| {
            format!("cpu.flags[{index}]")
        });
        let divides = self.sockets > 0 && vcpus.is_multiple_of(self.sockets);
        checks.require(divides, "cpu.sockets", || {
            format!("is {}, which does not divide the {vcpus} vCPUs evenly", self.sockets)
        });
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Firmware {
    #[default]
    Bios,
    Uefi {
        #[serde(default)]
        secure_boot: bool,
    },
}

/// The operating system, if it needs other virtual hardware than the usual.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GuestOs {
    #[default]
    Other,
    /// Hyper-V enlightenments, a clock in local time, and a generation id.
    Windows,
}

impl GuestOs {
    pub(super) fn is_other(&self) -> bool {
        *self == Self::Other
    }
}

/// A kernel that the host passes to the firmware, instead of one read from a disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectBoot {
    pub kernel: PathBuf,
    #[serde(default)]
    pub initrd: Option<PathBuf>,
    #[serde(default)]
    pub cmdline: String,
}

impl DirectBoot {
    /// In place of a path: the guest of the drill, which every server contains.
    pub const BUILT_IN_KERNEL: &str = "built-in:tiny";

    pub fn is_built_in(&self) -> bool {
        self.kernel.as_os_str() == Self::BUILT_IN_KERNEL
    }

    /// The files that it needs on a host, each with its field.
    pub fn host_files(&self) -> impl Iterator<Item = (&'static str, &std::path::Path)> {
        let kernel = (!self.is_built_in()).then_some(("direct_boot.kernel", self.kernel.as_path()));
        kernel
            .into_iter()
            .chain(self.initrd.as_deref().map(|path| ("direct_boot.initrd", path)))
    }

    fn validate(&self, checks: &mut Validator) {
        for (field, path) in self.host_files() {
            let problem = check_path(path);
            checks.require(problem.is_none(), field, || problem.unwrap_or_default());
        }
        let field = "direct_boot.cmdline";
        checks.require_max_bytes(field, &self.cmdline, MAX_CMDLINE_BYTES);
        checks.require(!self.cmdline.contains(char::is_control), field, || {
            "has a control character".to_owned()
        });
    }
}

/// Whether the guest has a screen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Display {
    /// A VGA card, shown over VNC, and a USB tablet as the pointer.
    #[default]
    Vnc,
    /// The serial console only.
    None,
}

/// A watchdog device that detects a hung guest. The guest must reset its timer regularly.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GuestWatchdog {
    #[default]
    None,
    /// When the timer expires, the guest is paused, and the host decides what happens next.
    I6300esb,
}

pub(super) fn validate(fields: &VmSpecFields, checks: &mut Validator) {
    fields.cpu.validate(fields.vcpus, checks);
    let is_secure = fields.firmware == Firmware::Uefi { secure_boot: true };
    let family = fields.machine.family();
    checks.require(
        fields.pci_devices.is_empty() || family == MachineFamily::Q35,
        "pci_devices",
        || {
            format!(
                "requires PCI Express, which machine type {} lacks; use q35",
                fields.machine
            )
        },
    );
    checks.require(!is_secure || family == MachineFamily::Q35, "firmware", || {
        format!(
            "enables secure boot, which machine type {} does not support; use q35",
            fields.machine
        )
    });
    if let Some(direct_boot) = &fields.direct_boot {
        direct_boot.validate(checks);
    }
}
