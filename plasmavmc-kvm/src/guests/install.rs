//! Installs plasmavmc-agent in a guest, or replaces it with the program that this host has.
//!
//! ```text
//!   look --> send --> check and swap --> start --+-- it reports ------> keep it
//!     |                                          +-- it does not -----> go back to what was there
//!     +--> nothing to do, or the guest does not want it
//! ```
//! An installation that is interrupted at any step is completed by the next one.
//!
//! Must never: start a service that the owner of the guest has disabled or masked; replace a program that reports with
//! one that does not.

use std::path::{Path, PathBuf};
use std::time::Duration;

use sha2::{Digest, Sha256};
use tokio::time::Instant;

use super::diagnose::GuestScriptOutput;
use super::files::{GuestFileError, GuestFileWriter, run_script_step};
use crate::machine::Machine;
use crate::qga::QgaError;

const INSTALL_SCRIPT: &str = include_str!("install.sh");
const SYSTEMD_UNIT: &str = include_str!("plasmavmc-agent.service");
/// The script moves the program from here. Leftovers of an interrupted upload disappear at the next boot.
const UPLOAD_PATH: &str = "/run/plasmavmc-agent";
const AGENT_BINARY_PATH: &str = "/usr/local/sbin/plasmavmc-agent";
/// Small, so that other commands for the guest agent wait only briefly.
const CHUNK_BYTES: usize = 48 * 1024;
/// systemd reads all its files again, which takes a guest without KVM many seconds.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Three times the interval of reports.
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

const SERVICE_DISABLED: InstallOutcome = InstallOutcome::Skipped("the service is masked or disabled in the guest");
const NO_SYSTEMD: InstallOutcome = InstallOutcome::Skipped(
    "the guest has no systemd. Copy /usr/share/plasmavmc/guest/plasmavmc-agent from a host and run it in the guest",
);
const EXEC_BLOCKED: InstallOutcome = InstallOutcome::Skipped("the QEMU guest agent is not allowed to run programs");

/// What an installation has done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InstallOutcome {
    /// The guest had no agent.
    New,
    /// The guest had another program.
    Replaced,
    /// The guest had this program, but it did not report.
    Restarted,
    /// The guest has this program, and it reports.
    UpToDate,
    /// Nothing was changed, for this reason.
    Skipped(&'static str),
}

impl InstallOutcome {
    /// What was changed in the guest, if anything.
    pub fn message(self) -> Option<&'static str> {
        match self {
            Self::New => Some("plasmavmc-agent is installed and reports guest resource usage"),
            Self::Replaced => Some("plasmavmc-agent was replaced with the host's version"),
            Self::Restarted => Some("plasmavmc-agent was restarted"),
            Self::UpToDate | Self::Skipped(_) => None,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    #[error("the host cannot read {}", path.display())]
    Program { path: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Guest(#[from] GuestFileError),
    #[error(
        "the agent did not report within {} s, so the installation was rolled back. For details, \
         run 'journalctl -u plasmavmc-agent' in the guest",
        REPORT_TIMEOUT.as_secs()
    )]
    NoReport,
}

/// Decides from the script's output what an installation has to do. `reports`: the agent has reported recently.
fn plan_install(output: &GuestScriptOutput, sha256: &str, reports: bool) -> InstallOutcome {
    let is_declined = matches!(output.get("enabled"), "disabled" | "masked" | "masked-runtime");
    match output.get("sha256") {
        _ if output.get("init") != "systemd" => NO_SYSTEMD,
        _ if is_declined => SERVICE_DISABLED,
        "" => InstallOutcome::New,
        other if other != sha256 => InstallOutcome::Replaced,
        _ if reports => InstallOutcome::UpToDate,
        _ => InstallOutcome::Restarted,
    }
}

/// Makes sure that the guest runs the program at `path` on this host. The caller runs one installation per guest at a
/// time.
pub async fn install_agent(machine: &Machine, path: &Path) -> Result<InstallOutcome, InstallError> {
    let program = tokio::fs::read(path).await.map_err(|source| InstallError::Program {
        path: path.to_owned(),
        source,
    })?;
    let sha256 = hex::encode(Sha256::digest(&program));
    let run = async |arguments: &[&str]| {
        run_script_step(
            machine.agent(),
            INSTALL_SCRIPT,
            AGENT_BINARY_PATH,
            arguments,
            STEP_TIMEOUT,
        )
        .await
    };
    let output = match run(&["look"]).await {
        Err(GuestFileError::Agent(QgaError::Unsupported { .. })) => return Ok(EXEC_BLOCKED),
        output => GuestScriptOutput::parse(output?.as_bytes()),
    };
    let runs_it =
        output.get("sha256") == sha256 && output.get("enabled") == "enabled" && output.get("active") == "active";
    // After a boot, or a restart of this server, the first report may still be on its way.
    let reports = runs_it && wait_for_report(machine, None).await;
    let needed = plan_install(&output, &sha256, reports);
    match needed {
        InstallOutcome::Skipped(_) => return Ok(needed),
        InstallOutcome::UpToDate => return Ok(run(&["keep"]).await.map(|_| needed)?),
        InstallOutcome::Restarted => {}
        InstallOutcome::New | InstallOutcome::Replaced => {
            upload_agent(machine, &program).await?;
            run(&["swap", &sha256]).await?;
        }
    }
    let started = run(&["start", SYSTEMD_UNIT]).await;
    if started.is_ok() && wait_for_report(machine, Some(Instant::now())).await {
        run(&["keep"]).await?;
        return Ok(needed);
    }
    run(&["undo", if needed == InstallOutcome::New { "remove" } else { "" }]).await?;
    started?;
    Err(InstallError::NoReport)
}

async fn upload_agent(machine: &Machine, program: &[u8]) -> Result<(), GuestFileError> {
    let mut file = GuestFileWriter::create(machine.agent(), UPLOAD_PATH).await?;
    for piece in program.chunks(CHUNK_BYTES) {
        if let Err(error) = file.write(piece).await {
            file.discard().await;
            return Err(error);
        }
    }
    file.commit(0o755).await
}

/// Waits for a report that arrives after `since`, or without it, for one that is recent.
async fn wait_for_report(machine: &Machine, since: Option<Instant>) -> bool {
    let deadline = Instant::now() + REPORT_TIMEOUT;
    while Instant::now() < deadline {
        let oldest = since.map_or(REPORT_TIMEOUT, |since| since.elapsed());
        let latest = machine.channels().telemetry.latest_report();
        if latest.is_some_and(|latest| Duration::from_millis(latest.age_ms + 1) <= oldest) {
            return true;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_gets_the_program_of_its_host_unless_its_owner_declines() {
        use InstallOutcome::{New, Replaced, Restarted, UpToDate};
        for (output, reports, expected) in [
            ("", false, NO_SYSTEMD),
            ("init=systemd\nenabled=", false, New),
            ("init=systemd\nenabled=not-found", false, New),
            ("init=systemd\nenabled=masked", false, SERVICE_DISABLED),
            ("init=systemd\nenabled=disabled\nsha256=old", false, SERVICE_DISABLED),
            ("init=systemd\nenabled=enabled\nsha256=old", true, Replaced),
            ("init=systemd\nenabled=enabled\nsha256=new", true, UpToDate),
            ("init=systemd\nenabled=enabled\nsha256=new", false, Restarted),
            // The installation was interrupted after the swap.
            ("init=systemd\nenabled=\nsha256=new", false, Restarted),
        ] {
            assert_eq!(
                plan_install(&GuestScriptOutput::parse(output.as_bytes()), "new", reports),
                expected,
                "{output}"
            );
        }
    }
}
