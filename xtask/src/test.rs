//! `check`, `test` and `extras`, the tiers that run before a push. The CI runs the last two.

use std::process::ExitCode;

use anyhow::{Result, ensure};

use crate::build::{self, Targets};
use crate::checkout::{Checkout, Profile};
use crate::needs::{self, Prerequisite};
use crate::nextest::Nextest;
use crate::root::RootAccess;
use crate::setup::{self, ToolGroup};
use crate::{step, verify};

/// Pools refuse to fill their file system, and several tests with disks run at a time.
const MIN_FREE_GIB: u64 = 4;

/// What the tests of `extras` and the slow ones need besides the package. It takes many minutes to get.
const EXTRA_NEEDS: [Prerequisite; 3] = [Prerequisite::Browser, Prerequisite::Ceph, Prerequisite::Debian];

/// Each has a profile of the same name in `.config/nextest.toml`, which selects its tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tier {
    Check,
    Test,
    Extras,
}

/// With `names`, runs only the tests that contain one of them, from any tier.
pub fn run(checkout: &Checkout, tier: Tier, names: &[String]) -> Result<ExitCode> {
    let root = RootAccess::require()?;
    let profile = match tier {
        Tier::Check => "check",
        Tier::Test => "test",
        Tier::Extras => "extras",
    };
    prepare(checkout, tier)?;
    let mut nextest = Nextest::prepare(checkout, Profile::Dev)?;
    let names: Vec<String> = names.iter().map(|name| as_module_path(name)).collect();
    if tier == Tier::Extras || (!names.is_empty() && nextest.has_tests_outside(profile, &names)?) {
        needs::ensure(checkout, &EXTRA_NEEDS)?;
        nextest.build_package()?;
    }
    check_free_space(&std::env::temp_dir(), MIN_FREE_GIB)?;
    step::announce(&format!(
        "run the tests; their times go to target/nextest/{profile}/junit.xml"
    ));
    let mut runner = nextest.command(profile);
    if !names.is_empty() {
        runner.args(["--ignore-default-filter", "--no-tests=fail"]).args(&names);
    }
    root.run_final_command(runner, checkout)
}

/// Installs and builds what a tier needs, and runs its static checks.
fn prepare(checkout: &Checkout, tier: Tier) -> Result<()> {
    let verifies = tier != Tier::Test;
    needs::install_while_compiling(
        || {
            needs::ensure(checkout, &[Prerequisite::Lab, Prerequisite::Nextest])?;
            if verifies {
                setup::ensure_tools(checkout, ToolGroup::Verify)?;
            }
            if tier == Tier::Extras {
                needs::ensure(checkout, &EXTRA_NEEDS)?;
            }
            Ok(())
        },
        || {
            if verifies {
                verify::check_rust(checkout)?;
            }
            build::run(checkout, Profile::Dev, Targets::ProgramsAndTests)
        },
    )?;
    if verifies {
        verify::check_deps_and_web(checkout)?;
    }
    if tier == Tier::Check {
        verify::check_advisories(checkout)?;
    }
    Ok(())
}

fn check_free_space(directory: &std::path::Path, needed_gib: u64) -> Result<()> {
    let found = rustix::fs::statvfs(directory)?;
    let free_mib = found.f_bavail.saturating_mul(found.f_frsize) >> 20;
    ensure!(
        free_mib >> 10 >= needed_gib,
        "the tests need {needed_gib} GiB in {}, which has {free_mib} MiB free: target/debug/incremental can be deleted",
        directory.display()
    );
    Ok(())
}

/// The documentation names tests by their files, and nextest by their modules.
fn as_module_path(name: &str) -> String {
    let name = name.trim_end_matches("/mod.rs").trim_end_matches(".rs");
    name.trim_start_matches("tests/")
        .trim_start_matches("system/")
        .replace('/', "::")
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_full_disk_is_named_before_tests_fail_for_it() {
        super::check_free_space("/".as_ref(), 0).unwrap();
        let error = super::check_free_space("/".as_ref(), 1 << 40).unwrap_err();
        assert!(error.to_string().contains("MiB free"), "{error}");
    }

    #[test]
    fn a_test_is_named_by_its_file_or_its_module() {
        for name in [
            "cluster/page.rs",
            "tests/tests/system/cluster/page/mod.rs",
            "cluster::page",
        ] {
            assert_eq!(super::as_module_path(name), "cluster::page");
        }
    }
}
