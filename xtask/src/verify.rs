//! `verify`: every check that changes no files. Runs all of them, so that one run shows every problem.

use std::collections::BTreeSet;
use std::process::{Command, ExitCode, Stdio};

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
        check_features(checkout),
        clippy(checkout),
    ])
}

/// The checks that need [`ToolGroup::Verify`].
pub fn check_deps_and_web(checkout: &Checkout) -> Result<()> {
    combine_results([
        check_dependencies(checkout),
        web::check(checkout),
        manual::build(checkout).and_then(|built| web::check_search(checkout, &built)),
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

/// Fails if xtask, which is built alone, compiles a crate that the build of the workspace has to compile again.
fn check_features(checkout: &Checkout) -> Result<()> {
    let alone = crates_with_features(checkout, "--package=xtask")?;
    let shared = crates_with_features(checkout, "--workspace")?;
    let twice: Vec<&String> = alone.difference(&shared).collect();
    ensure!(
        twice.is_empty(),
        "these crates are compiled twice, because the workspace needs more of their features than xtask: {twice:?}. Add \
         the missing ones to xtask/Cargo.toml; `cargo tree --workspace --edges features --invert NAME` shows them"
    );
    Ok(())
}

fn crates_with_features(checkout: &Checkout, selection: &str) -> Result<BTreeSet<String>> {
    let mut tree = checkout.cargo(&[
        "tree",
        selection,
        "--color=never",
        "--prefix=none",
        "--format={p} [{f}]",
    ]);
    let output = tree.stderr(Stdio::inherit()).output()?;
    ensure!(output.status.success(), "cargo tree {selection}: {}", output.status);
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(text
        .lines()
        .map(|line| line.trim_end_matches(" (*)").to_owned())
        .collect())
}

fn clippy(checkout: &Checkout) -> Result<()> {
    let arguments = ["clippy", "--workspace", "--all-targets", "--", "-D", "warnings"];
    step::run(
        "cargo clippy (the first time takes minutes)",
        &mut checkout.cargo(&arguments),
    )
}

/// Looks for known flaws in the dependencies. Their database changes independently of us, so this is not part of the CI,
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
