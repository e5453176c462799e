//! The host's UEFI firmware, and the templates of its variables.

use std::path::Path;

use crate::argv::{UefiFirmware, UefiFirmwares};

/// The directories that distributions install it in: Debian and its derivatives, then Fedora and its derivatives.
const OVMF_DIRECTORIES: &[&str] = &["/usr/share/OVMF", "/usr/share/edk2/ovmf"];
const NO_SECURE_BOOT_FILES: &[(&str, &str)] =
    &[("OVMF_CODE_4M.fd", "OVMF_VARS_4M.fd"), ("OVMF_CODE.fd", "OVMF_VARS.fd")];
/// The variables contain Microsoft's certificates, for which the boot loaders of distributions are signed.
const SECURE_BOOT_FILES: &[(&str, &str)] = &[
    ("OVMF_CODE_4M.secboot.fd", "OVMF_VARS_4M.ms.fd"),
    ("OVMF_CODE.secboot.fd", "OVMF_VARS.secboot.fd"),
];

/// Our own variables for secure boot, which our package installs. Those of older distributions lack the certificates
/// of 2023.
const BUNDLED_VARS_FILE: &str = "/usr/share/plasmavmc/OVMF_VARS_4M.ms.fd";

impl UefiFirmwares {
    /// The firmware that is installed on this host.
    pub fn installed() -> Self {
        let mut installed = Self::installed_in(OVMF_DIRECTORIES);
        if let Some(firmware) = &mut installed.secure_boot {
            firmware.prefer_vars_template(Path::new(BUNDLED_VARS_FILE));
        }
        installed
    }

    fn installed_in(directories: &[&str]) -> Self {
        let find = |names: &[(&str, &str)]| {
            let pairs = directories
                .iter()
                .flat_map(|directory| names.iter().map(move |names| (Path::new(directory), names)));
            let mut firmwares = pairs.map(|(directory, (code, vars))| UefiFirmware {
                code: directory.join(code),
                vars_template: directory.join(vars),
            });
            firmwares.find(|firmware| firmware.code.is_file() && firmware.vars_template.is_file())
        };
        Self {
            plain: find(NO_SECURE_BOOT_FILES),
            secure_boot: find(SECURE_BOOT_FILES),
        }
    }
}

impl UefiFirmware {
    /// Uses this template instead, if it exists and has the layout of this firmware.
    fn prefer_vars_template(&mut self, template: &Path) {
        let bytes = |file: &Path| file.metadata().ok().map(|file| file.len());
        if bytes(template).is_some_and(|size| bytes(&self.vars_template) == Some(size)) {
            template.clone_into(&mut self.vars_template);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_firmware_counts_only_with_its_variables() {
        let directory = tempfile::tempdir().unwrap();
        let directories = [directory.path().to_str().unwrap()];
        let put = |name: &str| std::fs::write(directory.path().join(name), name).unwrap();
        put("OVMF_CODE_4M.fd");
        put("OVMF_CODE.fd");
        assert_eq!(UefiFirmwares::installed_in(&directories), UefiFirmwares::default());
        put("OVMF_VARS.fd");
        let plain = UefiFirmwares::installed_in(&directories).plain.unwrap();
        assert!(plain.code.ends_with("OVMF_CODE.fd"));
    }

    #[test]
    fn other_variables_are_preferred_only_for_firmware_of_their_layout() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        for (name, text) in [("old", "2011"), ("current", "2023"), ("small", "23")] {
            std::fs::write(path(name), text).unwrap();
        }
        for (preferred, expected) in [("missing", "old"), ("small", "old"), ("current", "current")] {
            let mut firmware = UefiFirmware {
                code: path("code"),
                vars_template: path("old"),
            };
            firmware.prefer_vars_template(&path(preferred));
            assert_eq!(firmware.vars_template, path(expected));
        }
    }
}
