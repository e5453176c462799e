//! plasmavmc-agent is installed in a distribution, replaced, and taken back if it does not report.

use std::path::Path;
use std::time::Instant;

use anyhow::{Result, ensure};
use plasmavmc_kvm::guests::{InstallError, InstallOutcome, install_agent};
use plasmavmc_kvm::machine::Machine;

use super::run_script;
use crate::lab::machine::stripped_agent;
use crate::lab::machine::telemetry::until_reported;

/// Passes the checks before the swap, and then says nothing.
const SILENT_AGENT_SCRIPT: &str = "#!/bin/sh\n[ \"$1\" = --version ] || exec sleep 1000\n";

pub async fn test_agent_upgrade(machine: &Machine, directory: &Path) -> Result<()> {
    let first = std::fs::read(stripped_agent(directory)?)?;
    let second = [&first[..], b"another version"].concat();
    let offer = async |program: &[u8]| {
        let path = directory.join("offered");
        std::fs::write(&path, program)?;
        anyhow::Ok(install_agent(machine, &path).await)
    };
    let check = async |program: &[u8], expected: InstallOutcome| {
        let installed = offer(program).await??;
        ensure!(installed == expected, "{installed:?} and not {expected:?}");
        Ok(())
    };
    let is_taken_back = async || {
        let outcome = offer(SILENT_AGENT_SCRIPT.as_bytes()).await?;
        ensure!(matches!(outcome, Err(InstallError::NoReport)), "{outcome:?}");
        Ok(())
    };

    is_taken_back().await?;
    check(&first, InstallOutcome::New).await?;
    let report = until_reported(&machine.channels().telemetry, Instant::now()).await?;
    ensure!(report.file_systems.iter().any(|disk| disk.path == "/"), "{report:?}");
    check(&first, InstallOutcome::UpToDate).await?;
    run_script(machine, "systemctl stop plasmavmc-agent").await?;
    check(&first, InstallOutcome::Restarted).await?;
    check(&second, InstallOutcome::Replaced).await?;

    let outcome = offer(&first[..1000]).await?;
    ensure!(matches!(outcome, Err(InstallError::Guest(_))), "{outcome:?}");
    is_taken_back().await?;
    check(&second, InstallOutcome::UpToDate).await?;

    run_script(machine, "systemctl mask --now plasmavmc-agent").await?;
    let outcome = offer(&first).await?;
    ensure!(matches!(outcome, Ok(InstallOutcome::Skipped(_))), "{outcome:?}");
    run_script(machine, "[ \"$(ls -A /usr/local/sbin)\" = plasmavmc-agent ]").await
}
