//! `torture`, `bench`, `sim` and `scenario`, which programs of the test packages implement.
//!
//! All arguments are passed on, so those programs say which kinds exist. The exit status and the last line of stdout,
//! one JSON object, are theirs.

use std::ffi::OsString;
use std::process::{Command, ExitCode};

use anyhow::{Result, bail};

use crate::build::{self, Targets};
use crate::checkout::{Checkout, Profile};
use crate::root::RootAccess;
use crate::{catalog, needs, step};

const SIMULATOR: &str = "plasmavmc-sim";

/// The program and its arguments for a command of xtask, such as `torture kv --quick`.
pub fn forwarded_command(checkout: &Checkout, profile: Profile, name: &str, arguments: &[OsString]) -> Result<Command> {
    let has_subcommand = arguments
        .first()
        .is_some_and(|first| !first.as_encoded_bytes().starts_with(b"-"));
    let (program, subcommand) = match name {
        "torture" => ("plasmavmc-torture", None),
        "bench" => ("plasmavmc-bench", None),
        "sim" => (SIMULATOR, (!has_subcommand).then_some("run")),
        "scenario" => (SIMULATOR, Some("scenario")),
        _ => bail!("no program implements `cargo xtask {name}`"),
    };
    let mut command = Command::new(checkout.binary(profile, program));
    command.args(subcommand).args(arguments);
    Ok(command)
}

/// Runs a torture or a benchmark.
pub fn run_in_lab(checkout: &Checkout, profile: Profile, name: &str, arguments: &[OsString]) -> Result<ExitCode> {
    let root = RootAccess::require()?;
    let kind = arguments.first().map(|kind| kind.to_string_lossy()).unwrap_or_default();
    let needs = catalog::command_needs(name, &kind);
    needs::install_while_compiling(
        || needs::ensure(checkout, &needs),
        || build::run(checkout, profile, Targets::AllPrograms),
    )?;
    let mut command = forwarded_command(checkout, profile, name, arguments)?;
    build::export_build_paths(checkout, profile, &mut command);
    root.run_final_command(command, checkout)
}

pub fn simulate(checkout: &Checkout, profile: Profile, name: &str, arguments: &[OsString]) -> Result<ExitCode> {
    build::run(checkout, profile, Targets::Programs(&[SIMULATOR]))?;
    step::exec(forwarded_command(checkout, profile, name, arguments)?)
}
