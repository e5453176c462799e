//! The QEMU installation of this host: its path, its version, and the machine types it supports.
//!
//! Must never start a VM: it only queries the program about itself.

use crate::tool::{Tool, resolve_program};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use plasmavmc_types::{MachineType, MachineVersion};
use tokio::sync::OnceCell;

use crate::program::{ProcessLimits, ProgramError, run};
use crate::refused::{PreflightError, PreflightReason};

pub use crate::version::QemuVersion;

/// Where to look for QEMU. Some distributions install it outside of `PATH`.
const QEMU_BINARY_CANDIDATES: &[&str] = &["qemu-system-x86_64", "/usr/libexec/qemu-kvm"];

/// An installed QEMU that is new enough.
#[derive(Debug)]
pub struct InstalledQemu {
    program: PathBuf,
    version: QemuVersion,
    machines: OnceCell<Vec<String>>,
}

impl InstalledQemu {
    /// Uses the QEMU at this path, or else the installed one.
    pub async fn find(program: Option<&Path>) -> Result<Self, PreflightError> {
        let candidates: Vec<PathBuf> = match program {
            Some(program) => vec![program.to_owned()],
            None => QEMU_BINARY_CANDIDATES.iter().map(PathBuf::from).collect(),
        };
        for program in &candidates {
            // The absolute path, because the process that starts it later may have another `PATH`, or none.
            let program = &resolve_program(program);
            match run(Tool::job(program), ["--version"], ProcessLimits::SHORT_RUN).await {
                Ok(output) => return Self::from_version_output(program.clone(), &output),
                Err(ProgramError::Missing { .. }) => {}
                Err(error) => return Err(program_failed_error(program, error.to_string())),
            }
        }
        let program = candidates
            .first()
            .map(|program| program.display().to_string())
            .unwrap_or_default();
        Err(PreflightReason::ProgramMissing { program }.for_field("qemu"))
    }

    fn from_version_output(program: PathBuf, output: &[u8]) -> Result<Self, PreflightError> {
        let text = String::from_utf8_lossy(output);
        let Some(version) = QemuVersion::parse(&text) else {
            return Err(program_failed_error(&program, "did not report its version".to_owned()));
        };
        if version < QemuVersion::MIN_SUPPORTED {
            return Err(PreflightReason::QemuTooOld { found: version }.for_field("qemu"));
        }
        let machines = OnceCell::new();
        Ok(Self {
            program,
            version,
            machines,
        })
    }

    pub fn program(&self) -> &Path {
        &self.program
    }

    pub fn version(&self) -> QemuVersion {
        self.version
    }

    /// Refuses a machine type that this QEMU does not have. Before that, QEMU is asked again: it may have been upgraded.
    pub async fn check_machine_type(&self, machine: &MachineType) -> Result<(), PreflightError> {
        let known = self.machines.get_or_try_init(|| self.query_machine_types()).await?;
        if known.iter().any(|name| name == machine.as_str()) {
            return Ok(());
        }
        let known = self.query_machine_types().await?;
        if known.contains(&machine.to_string()) {
            return Ok(());
        }
        let newest = machine_versions(known.iter().map(String::as_str))
            .map(|known| machine.with_version(Some(*known.end())).to_string());
        let machine = machine.clone();
        Err(PreflightReason::UnknownMachine { machine, newest }.for_field("machine"))
    }

    async fn query_machine_types(&self) -> Result<Vec<String>, PreflightError> {
        let output = run(Tool::job(&self.program), ["-machine", "help"], ProcessLimits::SHORT_RUN).await;
        let output = output.map_err(|error| program_failed_error(&self.program, error.to_string()))?;
        let text = String::from_utf8_lossy(&output);
        let names = text.lines().skip(1).filter_map(|line| line.split_whitespace().next());
        Ok(names.map(str::to_owned).collect())
    }
}

/// The oldest and the newest version among these machine types.
pub(crate) fn machine_versions<'a>(
    names: impl Iterator<Item = &'a str> + Clone,
) -> Option<RangeInclusive<MachineVersion>> {
    let versions = names.filter_map(|name| MachineType::new(name).ok()?.version());
    Some(versions.clone().min()?..=versions.max()?)
}

fn program_failed_error(program: &Path, problem: String) -> PreflightError {
    let program = program.display().to_string();
    PreflightReason::ProgramFailed { program, problem }.for_field("qemu")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_read_as_distributions_write_them() {
        let table = [
            (
                "QEMU emulator version 7.2.22 (Debian 1:7.2+dfsg-7+deb12u18)\nCopyright",
                (7, 2, 22),
            ),
            ("QEMU emulator version 10.0.2\n", (10, 0, 2)),
            ("QEMU emulator version 8.2.0-rc1 (v8.2.0-rc1)", (8, 2, 0)),
        ];
        for (text, (major, minor, micro)) in table {
            assert_eq!(QemuVersion::parse(text), Some(QemuVersion::new(major, minor, micro)));
        }
        assert_eq!(QemuVersion::parse("qemu: command not found"), None);
        assert!(QemuVersion::new(10, 0, 0) > QemuVersion::new(9, 2, 0));
    }

    #[tokio::test]
    async fn a_qemu_that_is_missing_old_or_mute_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let check = async |script: &str, expected: &str| {
            let program = directory.path().join("qemu");
            std::fs::write(&program, format!("#!/bin/sh\n{script}\n")).unwrap();
            std::fs::set_permissions(&program, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
            let refused = InstalledQemu::find(Some(&program)).await.unwrap_err();
            assert_eq!(refused.field, "qemu");
            assert!(refused.to_string().contains(expected), "{refused}");
        };
        check(
            "echo QEMU emulator version 6.2.0",
            "6.2.0, which is older than 7.2.0. Install QEMU 7.2.0",
        )
        .await;
        check("true", "did not report its version").await;
        check("echo broken >&2; exit 1", "broken").await;
        let missing = InstalledQemu::find(Some(&directory.path().join("none")))
            .await
            .unwrap_err();
        assert!(
            matches!(missing.reason, PreflightReason::ProgramMissing { .. }),
            "{missing}"
        );
    }

    #[tokio::test]
    async fn the_installed_qemu_knows_its_boards() {
        let qemu = InstalledQemu::find(None).await.unwrap();
        for good in ["q35", "pc", "pc-q35-7.2"] {
            qemu.check_machine_type(&MachineType::new(good).unwrap()).await.unwrap();
        }
        let refused = qemu
            .check_machine_type(&MachineType::new("pc-q35-99.9").unwrap())
            .await
            .unwrap_err();
        assert_eq!(refused.field, "machine");
        assert!(refused.remedy().starts_with("Use pc-q35-"), "{refused}");
    }
}
