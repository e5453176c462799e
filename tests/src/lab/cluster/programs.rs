//! The programs under test: from the variables that `cargo xtask test` sets, or from cargo's output directory beside
//! the tests.

use std::path::PathBuf;

use anyhow::Result;

use crate::lab::build::find_program;

pub const SERVER_ENV: &str = "PLASMAVMC_SERVER_BIN";
const FAILPOINT_SERVER_ENV: &str = "PLASMAVMC_MORTAL_SERVER_BIN";
const CLI_ENV: &str = "PLASMAVMC_CLI_BIN";
const GUARD_ENV: &str = "PLASMAVMC_GUARD_BIN";

/// The paths of all programs that a cluster needs.
#[derive(Debug, Clone)]
pub struct Programs {
    pub server: PathBuf,
    pub guard: PathBuf,
    pub cli: PathBuf,
}

impl Programs {
    pub fn find() -> Result<Self> {
        Ok(Self {
            server: find_program(SERVER_ENV, "plasmavmc-server")?,
            guard: find_program(GUARD_ENV, "plasmavmc-guard")?,
            cli: find_program(CLI_ENV, "plasmavmc")?,
        })
    }

    /// With the server that has failpoints.
    pub fn with_failpoints() -> Result<Self> {
        Ok(Self {
            server: find_program(FAILPOINT_SERVER_ENV, "plasmavmc-mortal-server")?,
            ..Self::find()?
        })
    }
}
