//! The plasmavmc-agent under test.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

const AGENT_ENV: &str = "PLASMAVMC_AGENT_BIN";

/// The agent built beside this program.
pub fn agent_binary() -> Result<PathBuf> {
    crate::lab::build::find_program(AGENT_ENV, "plasmavmc-agent")
}

/// Writes a stripped copy of the agent, as small as the packaged one, into a directory.
pub fn stripped_agent(directory: &Path) -> Result<PathBuf> {
    let (built, stripped) = (agent_binary()?, directory.join("plasmavmc-agent"));
    let status = Command::new("strip").arg("-o").arg(&stripped).arg(built).status();
    ensure!(status.context("running strip")?.success(), "strip has failed");
    Ok(stripped)
}
