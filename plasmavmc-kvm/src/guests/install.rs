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

use super::files::{FileError, NewFile, step};
use super::judge::Said;
use crate::machine::Machine;
use crate::qga::QgaError;

const STEPS: &str = include_str!("install.sh");
const UNIT: &str = include_str!("plasmavmc-agent.service");
/// The script moves the program from here. What an interrupted copy leaves in this directory ends with the boot.
const SENT: &str = "/run/plasmavmc-agent";
const PROGRAM: &str = "/usr/local/sbin/plasmavmc-agent";
/// Small, so that other commands for the guest agent wait only briefly.
const PIECE_BYTES: usize = 48 * 1024;
/// systemd reads all its files again, which takes a guest without KVM many seconds.
const STEP_WITHIN: Duration = Duration::from_secs(60);
/// Three times the interval of reports.
const REPORTS_WITHIN: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(200);

const DECLINED: Installed = Installed::Skipped("the service is masked or disabled in the guest");
const NO_SYSTEMD: Installed = Installed::Skipped(
    "the guest has no systemd. Copy /usr/share/plasmavmc/guest/plasmavmc-agent from a host and \
     run it in the guest",
);
const NO_PROGRAMS: Installed = Installed::Skipped("the QEMU guest agent is not allowed to run programs");

/// What an installation has done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Installed {
    /// The guest had no agent.
    New,
    /// The guest had another program.
    Replaced,
    /// The guest had this program, but it did not report.
    Restarted,
    /// The guest has this program, and it reports.
    Already,
    /// Nothing was changed, for this reason.
    Skipped(&'static str),
}

impl Installed {
    /// What was changed in the guest, if anything.
    pub fn sentence(self) -> Option<&'static str> {
        match self {
            Self::New => Some("plasmavmc-agent is installed and reports guest resource usage"),
            Self::Replaced => Some("plasmavmc-agent was replaced with the host's version"),
            Self::Restarted => Some("plasmavmc-agent was restarted"),
            Self::Already | Self::Skipped(_) => None,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    #[error("the host cannot read {}", path.display())]
    Program { path: PathBuf, source: std::io::Error },
    #[error(transparent)]
    Guest(#[from] FileError),
    #[error(
        "the agent did not report within {} s, so the installation was rolled back. For details, \
         run 'journalctl -u plasmavmc-agent' in the guest",
        REPORTS_WITHIN.as_secs()
    )]
    Silent,
}

/// What an installation has to do, judged by what the guest says. `reports`: its agent has reported recently.
fn needed(said: &Said, sha256: &str, reports: bool) -> Installed {
    let is_declined = matches!(said.get("enabled"), "disabled" | "masked" | "masked-runtime");
    match said.get("sha256") {
        _ if said.get("init") != "systemd" => NO_SYSTEMD,
        _ if is_declined => DECLINED,
        "" => Installed::New,
        other if other != sha256 => Installed::Replaced,
        _ if reports => Installed::Already,
        _ => Installed::Restarted,
    }
}

/// Makes sure that the guest runs the program at `path` on this host. The caller runs one installation per guest at a
/// time.
pub async fn install(machine: &Machine, path: &Path) -> Result<Installed, InstallError> {
    let program = tokio::fs::read(path).await.map_err(|source| InstallError::Program {
        path: path.to_owned(),
        source,
    })?;
    let sha256 = format!("{:x}", Sha256::digest(&program));
    let take = async |arguments: &[&str]| step(machine.agent(), STEPS, PROGRAM, arguments, STEP_WITHIN).await;
    let said = match take(&["look"]).await {
        Err(FileError::Agent(QgaError::Unsupported { .. })) => return Ok(NO_PROGRAMS),
        said => Said::read(said?.as_bytes()),
    };
    let runs_it = said.get("sha256") == sha256 && said.get("enabled") == "enabled" && said.get("active") == "active";
    // After a boot, or a restart of this server, the first report may still be on its way.
    let reports = runs_it && reports_since(machine, None).await;
    let needed = needed(&said, &sha256, reports);
    match needed {
        Installed::Skipped(_) => return Ok(needed),
        Installed::Already => return Ok(take(&["keep"]).await.map(|_| needed)?),
        Installed::Restarted => {}
        Installed::New | Installed::Replaced => {
            send(machine, &program).await?;
            take(&["swap", &sha256]).await?;
        }
    }
    let started = take(&["start", UNIT]).await;
    if started.is_ok() && reports_since(machine, Some(Instant::now())).await {
        take(&["keep"]).await?;
        return Ok(needed);
    }
    take(&["undo", if needed == Installed::New { "remove" } else { "" }]).await?;
    started?;
    Err(InstallError::Silent)
}

async fn send(machine: &Machine, program: &[u8]) -> Result<(), FileError> {
    let mut file = NewFile::begin(machine.agent(), SENT).await?;
    for piece in program.chunks(PIECE_BYTES) {
        if let Err(error) = file.write(piece).await {
            file.discard().await;
            return Err(error);
        }
    }
    file.keep(0o755).await
}

/// Waits for a report that arrives after `since`, or without it, for one that is recent.
async fn reports_since(machine: &Machine, since: Option<Instant>) -> bool {
    let deadline = Instant::now() + REPORTS_WITHIN;
    while Instant::now() < deadline {
        let oldest = since.map_or(REPORTS_WITHIN, |since| since.elapsed());
        let latest = machine.channels().telemetry.latest();
        if latest.is_some_and(|latest| Duration::from_millis(latest.age_ms + 1) <= oldest) {
            return true;
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_gets_the_program_of_its_host_unless_its_owner_declines() {
        use Installed::{Already, New, Replaced, Restarted};
        for (said, reports, expected) in [
            ("", false, NO_SYSTEMD),
            ("init=systemd\nenabled=", false, New),
            ("init=systemd\nenabled=not-found", false, New),
            ("init=systemd\nenabled=masked", false, DECLINED),
            ("init=systemd\nenabled=disabled\nsha256=old", false, DECLINED),
            ("init=systemd\nenabled=enabled\nsha256=old", true, Replaced),
            ("init=systemd\nenabled=enabled\nsha256=new", true, Already),
            ("init=systemd\nenabled=enabled\nsha256=new", false, Restarted),
            // The installation was interrupted after the swap.
            ("init=systemd\nenabled=\nsha256=new", false, Restarted),
        ] {
            assert_eq!(needed(&Said::read(said.as_bytes()), "new", reports), expected, "{said}");
        }
    }
}
