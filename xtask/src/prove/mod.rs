//! `prove`: runs the kinds of `tests/proofs.toml`, checks their bars, and records their figures.
//!
//! ```text
//!   tests/proofs.toml --> run (a program, or nextest) --> Outcome --> the last line of stdout
//!                                                            +--record--> docs/proofs.json --> docs/BENCHMARKS.md
//! ```
//! Must never: count a kind as passed that printed no result, or record a quick run.

mod outcome;
mod record;
mod run;

use std::path::Path;
use std::process::{Command, ExitCode};
use std::sync::atomic::Ordering;
use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use clap::builder::{PossibleValue, PossibleValuesParser};

use crate::build::{self, Targets};
use crate::catalog::{KINDS, ProofKind};
use crate::checkout::{Checkout, Profile};
use crate::needs::{self, Prerequisite};
use crate::nextest::Nextest;
use crate::root::RootAccess;
use crate::step;
use outcome::Provenance;

#[derive(clap::Args)]
pub struct Options {
    /// What to prove; without any, everything
    #[arg(value_name = "KIND", value_parser = kind_names())]
    kinds: Vec<String>,
    /// Run the short form of each kind. Without KIND, leave out the kinds that have none
    #[arg(long, conflicts_with = "record")]
    quick: bool,
    /// Replace the result of each kind in docs/proofs.json, also if it fails, and write the tables of
    /// docs/BENCHMARKS.md and of the runbooks. Commit first: otherwise the results are marked as measured with changes
    #[arg(long)]
    record: bool,
    /// Use an optimised build instead of the build of the tests
    #[arg(long)]
    release: bool,
    /// Run nothing: only write the tables again, after a change in tests/proofs.toml
    #[arg(long, exclusive = true)]
    tables: bool,
}

fn kind_names() -> PossibleValuesParser {
    let value = |kind: &'static ProofKind| {
        let quick = if kind.quick.is_some() {
            ", less with --quick"
        } else {
            ""
        };
        PossibleValue::new(kind.name.as_str()).help(format!("{} (about {} min{quick})", kind.about, kind.minutes))
    };
    PossibleValuesParser::new(KINDS.iter().map(value))
}

impl Options {
    fn selects_kind(&self, kind: &ProofKind) -> bool {
        if self.kinds.is_empty() {
            !self.quick || kind.quick.is_some()
        } else {
            self.kinds.contains(&kind.name)
        }
    }
}

pub fn run(checkout: &Checkout, options: &Options) -> Result<ExitCode> {
    if options.tables {
        record::write_tables(&checkout.root)?;
        return Ok(ExitCode::SUCCESS);
    }
    let kinds: Vec<&ProofKind> = KINDS.iter().filter(|kind| options.selects_kind(kind)).collect();
    let profile = Profile::from_release_flag(options.release);
    let mut origin = provenance(checkout, profile, options.quick)?;
    let runner = prepare_runner(checkout, profile, &kinds, options)?;
    let programs = checkout.binary(profile, "");
    let built = last_build_time(&programs);
    let mut outcomes = Vec::new();
    runner
        .root
        .with_ownership_restored(&checkout.output_dirs(), |is_interrupted| {
            runner.run_all(&kinds, |kind, outcome| {
                ensure!(!is_interrupted.load(Ordering::Relaxed), "interrupted");
                step::announce(&format!("{}: {}", kind.name, outcome.verdict()));
                // Each kind starts the programs that are there at that moment.
                origin.dirty |= last_build_time(&programs) != built;
                origin.build = build_name(runner.profile_of(kind));
                if options.record {
                    // At once, so that an interrupted run keeps what it has.
                    record::save_result(&checkout.root, &kind.name, origin.annotate_result(outcome.to_json()))?;
                    let changes = if origin.dirty {
                        ", marked as measured with changes"
                    } else {
                        ""
                    };
                    eprintln!(
                        "    recorded in {} and {}{changes}",
                        record::RESULTS_FILE,
                        record::TABLES_FILE
                    );
                }
                outcomes.push((kind.name.as_str(), outcome));
                Ok(())
            })
        })?;
    let failed: Vec<_> = outcomes.iter().filter(|(_, outcome)| outcome.failed > 0).collect();
    for (name, outcome) in failed.iter().filter(|_| outcomes.len() > 1) {
        eprintln!("{name}: {}", outcome.verdict());
    }
    println!("{}", origin.annotate_result(outcome::summary(&outcomes)));
    Ok(if failed.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

/// Installs and builds what the kinds need.
fn prepare_runner<'a>(
    checkout: &'a Checkout,
    profile: Profile,
    kinds: &[&ProofKind],
    options: &Options,
) -> Result<run::Runner<'a>> {
    let mut needs: Vec<Prerequisite> = kinds.iter().flat_map(|kind| kind.needs()).collect();
    needs.sort();
    needs.dedup();
    // Simulations need no privileges.
    let root = if needs.is_empty() {
        RootAccess::Already
    } else {
        RootAccess::require()?
    };
    let has_tests = needs.contains(&Prerequisite::Nextest);
    let targets = if has_tests {
        Targets::ProgramsAndTests
    } else {
        Targets::AllPrograms
    };
    needs::install_while_compiling(
        || needs::ensure(checkout, &needs),
        || build::run(checkout, profile, targets),
    )?;
    let mut nextest = has_tests.then(|| Nextest::prepare(checkout, profile)).transpose()?;
    nextest.iter_mut().try_for_each(Nextest::build_package)?;
    let runner = run::Runner {
        checkout,
        profile,
        root,
        nextest,
        quick: options.quick,
        record: options.record,
    };
    if kinds.iter().any(|kind| runner.profile_of(kind) != profile) {
        build::run(checkout, Profile::Release, Targets::AllPrograms)?;
    }
    Ok(runner)
}

/// When a program of the project in this directory was last linked.
fn last_build_time(directory: &Path) -> Option<SystemTime> {
    let entries = std::fs::read_dir(directory).ok()?.flatten();
    entries
        .filter(|entry| entry.path().extension().is_none() && entry.path().is_file())
        .filter(|entry| !entry.file_name().to_string_lossy().starts_with('.'))
        .filter_map(|entry| entry.metadata().ok()?.modified().ok())
        .max()
}

/// The output of git, if it succeeds. A source archive has no repository.
fn git(root: &Path, arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").current_dir(root).args(arguments).output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    output.status.success().then(|| text.trim().to_owned())
}

/// Whether the checkout differs from its commit in more than what `--record` writes.
fn is_dirty(root: &Path) -> bool {
    let [results, tables] = [record::RESULTS_FILE, record::TABLES_FILE].map(|file| format!(":!{file}"));
    let files = ["status", "--porcelain", "--", ".", &results, &tables, ":!runbooks/*.md"];
    // It also writes the tables of the runbooks. Their commands are tested, so any other line counts.
    let runbooks = ["diff", "HEAD", "--ignore-matching-lines=^[|]", "--", "runbooks"];
    [&files[..], &runbooks]
        .iter()
        .any(|arguments| git(root, arguments).as_deref() != Some(""))
}

fn build_name(profile: Profile) -> &'static str {
    if profile == Profile::Release { "release" } else { "test" }
}

fn provenance(checkout: &Checkout, profile: Profile, quick: bool) -> Result<Provenance> {
    Ok(Provenance {
        commit: git(&checkout.root, &["rev-parse", "HEAD"]),
        dirty: is_dirty(&checkout.root),
        build: build_name(profile),
        quick,
        cores: std::thread::available_parallelism()
            .context("cannot count the processors")?
            .get(),
    })
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_what_is_recorded_may_differ_from_the_commit() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let write = |file: &str, text| {
            let path = root.join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, text).unwrap();
        };
        write("runbooks/a.md", "command\n| 1 s |\n");
        assert!(is_dirty(root));
        for command in [
            "init",
            "add .",
            "-c user.name=test -c user.email=test -c commit.gpgSign=false commit --no-verify -m test",
        ] {
            git(root, &command.split(' ').collect::<Vec<_>>()).unwrap();
        }
        write("runbooks/a.md", "command\n| 2 s |\n");
        write(record::RESULTS_FILE, "{}");
        assert!(!is_dirty(root));
        write("runbooks/a.md", "another command\n| 2 s |\n");
        assert!(is_dirty(root));
        write("runbooks/a.md", "command\n| 2 s |\n");
        write("main.rs", "");
        assert!(is_dirty(root));
    }

    #[test]
    fn only_a_new_program_counts_as_a_new_build() {
        let directory = tempfile::tempdir().unwrap();
        let write = |name, second| {
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(second);
            File::create(directory.path().join(name))
                .unwrap()
                .set_modified(time)
                .unwrap();
            Some(time)
        };
        let built = write("plasmavmc-server", 1);
        write("test-binaries.json", 2);
        write(".cargo-lock", 2);
        assert_eq!(last_build_time(directory.path()), built);
        let rebuilt = write("plasmavmc-guard", 3);
        assert_eq!(last_build_time(directory.path()), rebuilt);
    }
}
