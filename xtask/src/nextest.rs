//! Runs tests that are already built with cargo-nextest, which gives each its own process, a timeout and a record.
//!
//! nextest gets the list of test programs as a file. So it never calls cargo, and can run as root.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::checkout::{Checkout, Profile};
use crate::{build, package, setup};

pub struct Nextest<'a> {
    checkout: &'a Checkout,
    profile: Profile,
    program: PathBuf,
    metadata: PathBuf,
    binaries: PathBuf,
    package: Option<PathBuf>,
}

impl<'a> Nextest<'a> {
    pub fn prepare(checkout: &'a Checkout, profile: Profile) -> Result<Self> {
        let program = setup::NEXTEST.find(checkout)?;
        let metadata = checkout.binary(profile, "cargo-metadata.json");
        save_output(
            checkout.cargo(&["metadata", "--format-version=1", "--all-features"]),
            &metadata,
        )?;
        let binaries = checkout.binary(profile, "test-binaries.json");
        let mut list = checkout.build_tool_command(&program);
        list.args(["nextest", "list", "--workspace", "--tests", "--cargo-quiet"])
            .args(["--cargo-profile", profile.name()])
            .args(["--list-type=binaries-only", "--message-format=json"]);
        save_output(list, &binaries)?;
        Ok(Self {
            checkout,
            profile,
            program,
            metadata,
            binaries,
            package: None,
        })
    }

    /// Packs the one Debian package that all tests install.
    pub fn build_package(&mut self) -> Result<()> {
        self.package = Some(package::build_test_package(self.checkout, self.profile)?);
        Ok(())
    }

    /// `profile` is one of `.config/nextest.toml`.
    pub fn command(&self, profile: &str) -> Command {
        let mut command = Command::new(&self.program);
        command
            .args(["nextest", "run", "--profile", profile])
            .args(["--test-threads", &threads().to_string()])
            .arg("--cargo-metadata")
            .arg(&self.metadata)
            .arg("--binaries-metadata")
            .arg(&self.binaries)
            .envs(self.package.iter().map(|package| ("PLASMAVMC_PACKAGE", package)));
        build::export_build_paths(self.checkout, self.profile, &mut command);
        command
    }

    /// Whether a test that the profile leaves out contains one of these names.
    pub fn has_tests_outside(&self, profile: &str, names: &[String]) -> Result<bool> {
        let mut list = Command::new(&self.program);
        list.args(["nextest", "list", "--profile", profile, "--message-format=json"])
            .args(["--ignore-default-filter", "-E", "not default()"])
            .arg("--cargo-metadata")
            .arg(&self.metadata)
            .arg("--binaries-metadata")
            .arg(&self.binaries)
            .args(names)
            .current_dir(&self.checkout.root);
        let listed: Value = serde_json::from_slice(&capture_output(list)?).context("cannot read the list of tests")?;
        Ok(has_matches(&listed))
    }

    /// Where a run with this profile records its tests. nextest ignores a target directory in another place.
    pub fn junit_path(&self, profile: &str) -> PathBuf {
        self.checkout
            .root
            .join("target/nextest")
            .join(profile)
            .join("junit.xml")
    }
}

/// More tests than CPUs, because long tests spend half of their time waiting: for guests to boot, or for hosts to be
/// fenced.
fn threads() -> usize {
    std::thread::available_parallelism().map_or(2, |cores| cores.get() + cores.get().div_ceil(2))
}

/// Whether a list of nextest has a test that its filters select.
fn has_matches(listed: &Value) -> bool {
    let suites = listed["rust-suites"].as_object().into_iter().flatten();
    let mut tests = suites.filter_map(|(_, suite)| suite["testcases"].as_object()).flatten();
    tests.any(|(_, test)| test["filter-match"]["status"] == "matches")
}

fn capture_output(mut command: Command) -> Result<Vec<u8>> {
    let output = command.stderr(Stdio::inherit()).output();
    let output = output.with_context(|| format!("cannot start {}", command.get_program().display()))?;
    ensure!(output.status.success(), "cannot list the tests: {}", output.status);
    Ok(output.stdout)
}

fn save_output(command: Command, file: &Path) -> Result<()> {
    std::fs::write(file, capture_output(command)?).with_context(|| format!("cannot write {}", file.display()))
}

/// Reads a record. Returns the number of tests that passed, and the names of the others.
pub fn parse_junit(junit: &str) -> (u64, Vec<String>) {
    let (mut passed, mut failed) = (0, Vec::new());
    for case in junit.split("<testcase name=\"").skip(1) {
        // The output of a test is escaped, so it cannot contain these.
        if case.contains("<failure") || case.contains("<error") {
            failed.extend(case.split('"').next().map(str::to_owned));
        } else {
            passed += 1;
        }
    }
    (passed, failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_also_has_the_tests_that_do_not_match() {
        for (status, expected) in [("matches", true), ("mismatch", false)] {
            let test = serde_json::json!({ "filter-match": { "status": status } });
            let listed = serde_json::json!({ "rust-suites": { "system": { "testcases": { "page": test } } } });
            assert_eq!(has_matches(&listed), expected);
        }
    }

    #[test]
    fn a_record_names_the_tests_that_failed() {
        let junit = r#"<testsuite name="s" tests="3">
            <testcase name="a::good" time="1"><system-out>&lt;failure</system-out></testcase>
            <testcase name="a::bad" time="2"><failure type="test timeout"/></testcase>
            <testcase name="b::good" time="3"/></testsuite>"#;
        assert_eq!(parse_junit(junit), (2, vec!["a::bad".to_owned()]));
    }
}
