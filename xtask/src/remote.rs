//! `torture`, `bench`, `sim` and `scenario`, which programs of the test packages implement.
//!
//! All arguments are passed on, so those programs say which kinds exist. The exit status and the last line of stdout,
//! one JSON object, are theirs.

use std::ffi::OsString;
use std::process::{Command, ExitCode};

use anyhow::{Result, bail};

use crate::build::{self, Targets};
use crate::checkout::{Checkout, Profile};
use crate::root::Root;
use crate::{catalog, needs, step};

const SIMULATOR: &str = "plasmavmc-sim";

/// The program and its arguments for a command of xtask, such as `torture ha --quick`.
pub fn command(checkout: &Checkout, profile: Profile, name: &str, arguments: &[OsString]) -> Result<Command> {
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
pub fn in_lab(checkout: &Checkout, profile: Profile, name: &str, arguments: &[OsString]) -> Result<ExitCode> {
    let root = Root::require()?;
    let kind = arguments.first().map(|kind| kind.to_string_lossy()).unwrap_or_default();
    let needs = catalog::needs_of(name, &kind);
    needs::while_compiling(
        || needs::ensure(checkout, &needs),
        || build::run(checkout, profile, Targets::AllPrograms),
    )?;
    let mut command = command(checkout, profile, name, arguments)?;
    build::export(checkout, profile, &mut command);
    root.finish(command, checkout)
}

pub fn simulate(checkout: &Checkout, profile: Profile, name: &str, arguments: &[OsString]) -> Result<ExitCode> {
    build::run(checkout, profile, Targets::Programs(&[SIMULATOR]))?;
    step::exec(command(checkout, profile, name, arguments)?)
}
