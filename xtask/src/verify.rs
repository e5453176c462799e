//! `verify`: every check that changes no files. Runs all of them, so that one run shows every problem.

use std::process::{Command, ExitCode};

use anyhow::{Result, ensure};

use crate::checkout::Checkout;
use crate::setup::{self, ToolGroup};
use crate::{manual, step, tidy, web};

const FETCH_TIMEOUT: &str = "30s";

pub fn run(checkout: &Checkout) -> Result<ExitCode> {
    setup::ensure_tools(checkout, ToolGroup::Verify)?;
    combine_results([
        check_rust(checkout),
        check_deps_and_web(checkout),
        check_advisories(checkout),
    ])?;
    step::announce("verify: all checks passed");
    Ok(ExitCode::SUCCESS)
}

/// The checks that need nothing but the Rust toolchain.
pub fn check_rust(checkout: &Checkout) -> Result<()> {
    setup::ensure_toolchain(checkout)?;
    combine_results([
        check_format(checkout),
        tidy::check_and_report(checkout),
        clippy(checkout),
    ])
}

/// The checks that need [`ToolGroup::Verify`].
pub fn check_deps_and_web(checkout: &Checkout) -> Result<()> {
    combine_results([
        check_dependencies(checkout),
        web::check(checkout),
        manual::build(checkout).map(drop),
    ])
}

/// Fails with the errors of all checks that did not pass.
fn combine_results(checks: impl IntoIterator<Item = Result<()>>) -> Result<()> {
    let errors = checks.into_iter().filter_map(Result::err);
    let errors: Vec<String> = errors.map(|error| format!("{error:#}")).collect();
    ensure!(errors.is_empty(), "{}", errors.join("\nerror: "));
    Ok(())
}

fn check_format(checkout: &Checkout) -> Result<()> {
    step::run(
        "cargo fmt --check (repair with `cargo fmt --all`)",
        &mut checkout.cargo(&["fmt", "--all", "--", "--check"]),
    )
}

fn clippy(checkout: &Checkout) -> Result<()> {
    let arguments = ["clippy", "--workspace", "--all-targets", "--", "-D", "warnings"];
    step::run(
        "cargo clippy (the first time takes minutes)",
        &mut checkout.cargo(&arguments),
    )
}

/// Looks for known flaws in the dependencies. Their database changes independently of us, so this is not part of `test`,
/// which must give the same result tomorrow.
pub fn check_advisories(checkout: &Checkout) -> Result<()> {
    let deny = setup::CARGO_DENY.find(checkout)?;
    let mut fetch = Command::new("timeout");
    fetch.current_dir(&checkout.root).env("GIT_TERMINAL_PROMPT", "0");
    fetch.arg(FETCH_TIMEOUT).arg(&deny).args(["fetch", "db"]);
    if !fetch.output()?.status.success() {
        step::announce("advisories are NOT checked: their database cannot be fetched ('cargo deny fetch db' says why)");
        return Ok(());
    }
    let arguments = ["--log-level", "warn", "check", "advisories"];
    step::run(
        "cargo deny check advisories",
        Command::new(deny).current_dir(&checkout.root).args(arguments),
    )
}

/// Checks bans, licences and sources.
fn check_dependencies(checkout: &Checkout) -> Result<()> {
    let mut deny = Command::new(setup::CARGO_DENY.find(checkout)?);
    deny.current_dir(&checkout.root)
        .args(["--log-level", "warn", "check", "bans", "licenses", "sources"]);
    step::run("cargo deny check bans licenses sources", &mut deny)
}
