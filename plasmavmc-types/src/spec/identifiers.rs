//! Texts that become part of a command line or are visible in a guest, and therefore contain only harmless characters.

use crate::text::{check_identifier, checked_text};

fn check_cpu_model(text: &str) -> Option<String> {
    check_identifier(text, 64).or_else(|| {
        // With this value, QEMU would print its list of models and exit at every start.
        let reason = "\"help\" is not a CPU model; run 'qemu-system-x86_64 -cpu help' on a host to list \
             the models";
        (text == "help").then(|| reason.to_owned())
    })
}

fn check_cpu_flag(text: &str) -> Option<String> {
    match text.strip_prefix(['+', '-']) {
        Some(name) => check_identifier(name, 32),
        None => Some(format!("{text:?} must begin with + or -, as in +aes or -svm")),
    }
}

fn check_machine_type(text: &str) -> Option<String> {
    check_identifier(text, 64).or_else(|| {
        let is_version = |version: &str| {
            let mut parts = version.split('.');
            let is_number = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
            parts.clone().count() == 2 && parts.all(is_number)
        };
        let pinned = text.strip_prefix("pc-q35-").or_else(|| text.strip_prefix("pc-i440fx-"));
        let is_known = matches!(text, "q35" | "pc") || pinned.is_some_and(is_version);
        let reason =
            format!("{text:?} is unknown; q35, pc, pc-q35-7.2 and pc-i440fx-7.2 (or another version) are allowed");
        (!is_known).then_some(reason)
    })
}

checked_text!(
    /// A CPU model as QEMU names it: `max`, `EPYC-v4`.
    CpuModel,
    "CPU model",
    check_cpu_model
);
checked_text!(
    /// A CPU feature that is added to the model or removed from it: `+aes`, `-svm`.
    CpuFlag,
    "CPU flag",
    check_cpu_flag
);
checked_text!(
    /// The machine type of a VM: `q35`, `pc`, or one of their versions, which keeps the guest's hardware the same when
    /// QEMU is upgraded. The host checks whether its QEMU has that version.
    MachineType,
    "machine type",
    check_machine_type
);
checked_text!(
    /// The serial number that the guest reads from a disk. All buses support 20 bytes.
    DiskSerial,
    "serial number",
    |text| check_identifier(text, 20)
);
checked_text!(
    /// A network bridge of a host, named as the kernel allows it.
    BridgeName,
    "bridge name",
    |text| check_identifier(text, 15)
);
checked_text!(
    /// A network card of a host, named as the kernel allows it.
    InterfaceName,
    "network card name",
    |text| check_identifier(text, 15)
);

/// The two families of machine types. They differ in which devices can be plugged in where.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MachineFamily {
    /// PCI Express.
    Q35,
    /// Plain PCI, for old guests.
    Pc,
}

/// The major and minor version of a machine type.
pub type MachineVersion = (u32, u32);

impl CpuFlag {
    pub fn feature(&self) -> &str {
        &self.0[1..]
    }

    pub fn is_enabled(&self) -> bool {
        self.0.starts_with('+')
    }
}

impl MachineType {
    /// `None` for `q35` and `pc`, which mean the newest version of a QEMU.
    pub fn version(&self) -> Option<MachineVersion> {
        let (major, minor) = self.0.rsplit('-').next()?.split_once('.')?;
        Some((major.parse().ok()?, minor.parse().ok()?))
    }

    /// Another type of the same family.
    #[must_use]
    pub fn with_version(&self, version: Option<MachineVersion>) -> Self {
        let (alias, chipset) = match self.family() {
            MachineFamily::Q35 => ("q35", "q35"),
            MachineFamily::Pc => ("pc", "i440fx"),
        };
        Self(version.map_or(alias.to_owned(), |(major, minor)| {
            format!("pc-{chipset}-{major}.{minor}")
        }))
    }

    pub fn family(&self) -> MachineFamily {
        if self.0.contains("q35") {
            MachineFamily::Q35
        } else {
            MachineFamily::Pc
        }
    }
}

impl Default for MachineType {
    fn default() -> Self {
        Self("q35".to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_are_harmless_in_a_command_line() {
        for good in ["max", "EPYC-v4", "486", "Skylake-Client-noTSX-IBRS"] {
            assert!(CpuModel::new(good).is_ok(), "{good}");
        }
        for bad in ["", "max,+vmx", "-max", "a b", "a=b", "a\nb", "ä", ".a", "help"] {
            assert!(CpuModel::new(bad).is_err(), "{bad:?}");
        }
        assert!(DiskSerial::new("x".repeat(21)).is_err());
        assert!(BridgeName::new("a/b").is_err() && BridgeName::new("x".repeat(16)).is_err());
    }

    #[test]
    fn a_cpu_flag_cannot_add_options() {
        assert_eq!(CpuFlag::new("-sse4.2").unwrap().feature(), "sse4.2");
        for bad in ["aes", "+", "+aes,vendor=x", "+level=1", "+a b"] {
            assert!(CpuFlag::new(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn machine_types_are_of_two_families() {
        let table = [
            ("q35", MachineFamily::Q35),
            ("pc-q35-7.2", MachineFamily::Q35),
            ("pc", MachineFamily::Pc),
            ("pc-i440fx-10.0", MachineFamily::Pc),
        ];
        for (text, family) in table {
            assert_eq!(MachineType::new(text).unwrap().family(), family, "{text}");
        }
        for bad in [
            "vax",
            "microvm",
            "pc-q35-",
            "pc-q35-7",
            "pc-q35-7.2.1",
            "q35,accel=kvm",
            "pc-q35-7.2-x",
        ] {
            assert!(MachineType::new(bad).is_err(), "{bad}");
        }
        assert_eq!(MachineType::default().as_str(), "q35");
    }
}
