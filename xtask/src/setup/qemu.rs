//! Installs QEMU's packages, all in the same version.
//!
//! `qemu-utils` from one source conflicts with `qemu-system-x86` from another. A machine image may contain one of them
//! from a source that is no longer configured. Then apt fails, unless it gets a version that both packages have, and
//! permission to downgrade to it. This is only the second attempt, so that users who chose a newer QEMU keep it where
//! it works.

use std::process::Command;

use anyhow::{Context, Result};

use super::apt;
use super::debian::{self, Program};
use crate::step;

/// The packages that must agree on a version.
const SAME_VERSION_PACKAGES: [&str; 2] = ["qemu-system-x86", "qemu-utils"];
const FIRMWARE: &str = "/usr/share/OVMF/OVMF_CODE_4M.fd";

const PROGRAMS: &[Program] = &[
    Program {
        name: "qemu-system-x86_64",
        package: "qemu-system-x86",
        used_for: "running VMs",
    },
    Program {
        name: "qemu-img",
        package: "qemu-utils",
        used_for: "making disks",
    },
    // Not a program, but found in the same way: an absolute path is checked as it is.
    Program {
        name: FIRMWARE,
        package: "ovmf",
        used_for: "VMs that boot by UEFI",
    },
    Program {
        name: "swtpm",
        package: "swtpm",
        used_for: "VMs with a TPM",
    },
];

pub fn ensure_installed() -> Result<()> {
    // To install one package, apt may remove the other one, which the second call then installs again.
    let Err(plain) = debian::ensure_installed(PROGRAMS).and_then(|()| debian::ensure_installed(PROGRAMS)) else {
        return Ok(());
    };
    let Some(version) = common_version().filter(|_| apt::is_usable()) else {
        return Err(plain);
    };
    step::announce(&format!(
        "the plain way failed; try QEMU {version} for all its packages"
    ));
    let [system, utils] = SAME_VERSION_PACKAGES.map(|package| format!("{package}={version}"));
    apt::install(&["--allow-downgrades", &system, &utils, "ovmf", "swtpm"])
        .with_context(|| format!("first, without a version: {plain:#}"))
}

/// The newest version of all packages that the configured sources offer.
fn common_version() -> Option<String> {
    let [first, second] = SAME_VERSION_PACKAGES.map(available_versions);
    newest_common_version(&first, &second)
}

/// Returns the versions newest first, as apt sorts them. Only includes what a source offers, not what is installed.
fn available_versions(package: &str) -> Vec<String> {
    let answer = Command::new("apt-cache").args(["madison", package]).output();
    let text = answer.map(|answer| answer.stdout).unwrap_or_default();
    parse_apt_madison(&String::from_utf8_lossy(&text))
}

/// Parses lines of the form ` package | version | source`.
fn parse_apt_madison(text: &str) -> Vec<String> {
    text.lines()
        .filter(|line| line.contains("Packages"))
        .filter_map(|line| line.split('|').nth(1))
        .map(|version| version.trim().to_owned())
        .collect()
}

fn newest_common_version(first: &[String], second: &[String]) -> Option<String> {
    first.iter().find(|version| second.contains(version)).cloned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_is_the_newest_that_both_packages_have() {
        let system = "qemu-system-x86 | 1:7.2+deb12u18 | http://m bookworm/main amd64 Packages\n\
                      qemu-system-x86 | 1:7.2+deb12u13 | http://m bookworm-security/main amd64 Packages\n";
        let utils = "qemu-utils | 1:10.0.2 | http://m bookworm-backports/main amd64 Packages\n\
                     qemu-utils | 1:7.2+deb12u18 | http://m bookworm/main amd64 Packages\n\
                     qemu | 1:9.9 | http://m bookworm/main Sources\n";
        let (system, utils) = (parse_apt_madison(system), parse_apt_madison(utils));
        assert_eq!(utils, ["1:10.0.2", "1:7.2+deb12u18"]);
        assert_eq!(
            newest_common_version(&system, &utils).as_deref(),
            Some("1:7.2+deb12u18")
        );
        assert_eq!(newest_common_version(&system, &[]), None);
    }
}
