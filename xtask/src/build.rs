//! The one build that `demo`, `check`, `test`, `extras`, `prove`, `torture`, `bench` and `sim` share.
//!
//! Cargo compiles a crate again for each set of features. So every command selects the whole workspace, and only the
//! targets differ. Only xtask itself is built alone, and its manifest asks for the same features.

use std::process::Command;

use anyhow::Result;

use crate::checkout::{Checkout, Profile};
use crate::step;

/// What is installed on a host.
pub const PRODUCT_BINARIES: [&str; 4] = ["plasmavmc-server", "plasmavmc-guard", "plasmavmc-backup", "plasmavmc"];

/// What to build.
#[derive(Debug, Clone, Copy)]
pub enum Targets<'a> {
    Programs(&'a [&'a str]),
    AllPrograms,
    ProgramsAndTests,
}

pub fn run(checkout: &Checkout, profile: Profile, targets: Targets<'_>) -> Result<()> {
    // With an example among the targets, cargo enables the features of dev-dependencies, as it does for tests.
    let mut cargo = checkout.cargo(&["build", "--workspace", "--example", "descriptors"]);
    cargo.args(["--profile", profile.name()]);
    let what = match targets {
        Targets::Programs(names) => {
            cargo.args(names.iter().map(|name| format!("--bin={name}")));
            if names.is_empty() {
                "the descriptors of the API".to_owned()
            } else {
                names.join(", ")
            }
        }
        Targets::AllPrograms => {
            cargo.arg("--bins");
            "all programs".to_owned()
        }
        Targets::ProgramsAndTests => {
            cargo.args(["--bins", "--tests"]);
            "all programs and tests".to_owned()
        }
    };
    step::run(&format!("build {what} (the first build takes minutes)"), &mut cargo)
}

/// Tells a test or benchmark where the programs and guests of this build are.
pub fn export_build_paths(checkout: &Checkout, profile: Profile, command: &mut Command) {
    for (variable, name) in [
        ("CHAINFIRE_BIN", "chainfire"),
        ("PLASMAVMC_GUARD_BIN", "plasmavmc-guard"),
        ("PLASMAVMC_SERVER_BIN", "plasmavmc-server"),
        ("PLASMAVMC_CLI_BIN", "plasmavmc"),
        ("PLASMAVMC_AGENT_BIN", "plasmavmc-agent"),
    ] {
        command.env(variable, checkout.binary(profile, name));
    }
    let tools = [
        ("PLASMAVMC_NODE", crate::setup::NODE.find(checkout)),
        ("PLASMAVMC_GRPCURL", crate::setup::GRPCURL.find(checkout)),
    ];
    let installed = tools
        .into_iter()
        .filter_map(|(variable, path)| Some((variable, path.ok()?)));
    command
        .envs(installed)
        .env("PLASMAVMC_GUESTS", checkout.guests_dir())
        .current_dir(&checkout.root);
}
