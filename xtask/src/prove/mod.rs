//! `prove`: runs the cases of `tests/proofs.toml`, checks their bars, and records their figures.
//!
//! ```text
//!   tests/proofs.toml --> status --> run (a program, or nextest) --> outcome --> target/prove/CASE.json
//!                           ^                                                      +--record--> docs/proofs.json
//!                           +------------------- the latest results ---------------+            docs/BENCHMARKS.md
//! ```
//! Must never: count a case as passed that printed no result, or as failed because it was interrupted.

mod outcome;
mod record;
mod run;
mod status;
#[cfg(test)]
mod tests;

use std::cmp::Reverse;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use clap::builder::{PossibleValue, PossibleValuesParser};

use crate::build::{self, Targets};
use crate::catalog::{self, Case, KINDS, Kind};
use crate::checkout::{Checkout, Profile};
use crate::deadline::Interrupt;
use crate::needs::{self, Prerequisite};
use crate::nextest::Nextest;
use crate::root::RootAccess;
use crate::step;
use outcome::JsonObject;
use record::Results;
use status::{Entry, Provenance, profile_of};

#[derive(clap::Args)]
pub struct Options {
    /// Kinds, or cases as `--status` lists them. Without any: the default kinds, at most 90 minutes on two cores
    #[arg(value_name = "KIND|CASE", value_parser = known_names())]
    names: Vec<String>,
    /// Add real kernels, real sizes, the long examples and the other benchmarks, which take hours
    #[arg(long, conflicts_with = "names")]
    all: bool,
    /// Run what has failed, is missing or is oldest, as far as it fits into this time after the build: 30m, 2h
    #[arg(long = "for", value_name = "TIME", value_parser = parse_time)]
    budget: Option<Duration>,
    /// Also run the cases that have passed on this code
    #[arg(long)]
    again: bool,
    /// Replace the result of each case in docs/proofs.json, also if it fails, and write the tables of
    /// docs/BENCHMARKS.md and of the runbooks. Commit first: otherwise the results are marked as measured with changes
    #[arg(long)]
    record: bool,
    /// Use an optimised build instead of the build of the tests
    #[arg(long)]
    release: bool,
    /// Run nothing: show whether each case has passed, has failed or is missing, and how many commits ago
    #[arg(long, conflicts_with_all = ["budget", "again", "record"])]
    status: bool,
    /// Run nothing: only write the tables again, after a change in tests/proofs.toml
    #[arg(long, exclusive = true)]
    tables: bool,
}

fn known_names() -> PossibleValuesParser {
    let kinds = KINDS.iter().map(|kind| {
        let when = if kind.only_with_all { " (with --all)" } else { "" };
        PossibleValue::new(kind.name.as_str()).help(format!("{}{when}", kind.about))
    });
    let cases = catalog::cases().map(|case| PossibleValue::new(case.name.as_str()).hide(true));
    PossibleValuesParser::new(kinds.chain(cases))
}

fn parse_time(text: &str) -> Result<Duration, &'static str> {
    let with_unit = |(unit, seconds)| Some(u64::from(text.strip_suffix(unit)?.parse::<u32>().ok()?) * seconds);
    let seconds = [('m', 60), ('h', 3600)].into_iter().find_map(with_unit);
    seconds
        .map(Duration::from_secs)
        .ok_or("write minutes or hours, such as 30m or 2h")
}

impl Options {
    fn profile(&self) -> Profile {
        Profile::from_release_flag(self.release)
    }

    fn selected(&self) -> Vec<(&'static Kind, &'static Case)> {
        let cases = KINDS
            .iter()
            .flat_map(|kind| kind.cases.iter().map(move |case| (kind, case)));
        let is_selected = |(kind, case): &(&Kind, &Case)| match &self.names[..] {
            [] => self.all || self.status || !kind.only_with_all,
            names => names.contains(&kind.name) || names.contains(&case.name),
        };
        cases.filter(is_selected).collect()
    }

    /// What is to be run, in its order.
    fn queue(&self, entries: &[Entry]) -> Vec<Entry> {
        let mut queue = entries.to_vec();
        queue.retain(|entry| self.again || !entry.is_proven());
        // The longest first, so that no processor is idle at the end.
        queue.sort_by_key(|entry| (entry.case.alone, Reverse(entry.case.minutes)));
        if let Some(budget) = self.budget {
            queue.retain(|entry| entry.estimate() <= budget);
            queue.sort_by_key(Entry::urgency);
        }
        queue
    }
}

pub fn run(checkout: &Checkout, options: &Options) -> Result<ExitCode> {
    if options.tables {
        record::save_results(&checkout.root, Results::new())?;
        return Ok(ExitCode::SUCCESS);
    }
    let mut origin = Provenance::of(&checkout.root);
    let load = |origin: &_| status::load(checkout, &options.selected(), origin, options.profile());
    let entries = load(&origin)?;
    if options.status {
        print!("{}", status::render_table(&entries));
        return Ok(ExitCode::SUCCESS);
    }
    let queue = options.queue(&entries);
    let mut results = proven_results(&entries, &origin, options.profile());
    if !results.is_empty() && !options.again {
        step::announce(&format!(
            "passed on this code, and run only with --again: {} of {}",
            results.len(),
            entries.len()
        ));
    }
    if options.record {
        record::save_results(&checkout.root, results.clone())?;
    }
    if !queue.is_empty() {
        run_queue(checkout, options, queue, &mut origin, &mut results)?;
    }
    let entries = load(&Provenance::of(&checkout.root))?;
    eprint!("{}", status::render_table(&entries));
    for entry in entries.iter().filter(|entry| entry.has_failed()) {
        eprintln!("{}", how_to_repeat(entry));
    }
    let results: Vec<_> = results.iter().map(|(name, result)| (name.as_str(), result)).collect();
    let summary = outcome::summary(origin.annotate(JsonObject::new(), options.profile()), &results);
    println!("{}", serde_json::to_string(&summary)?);
    Ok(ExitCode::from(u8::from(entries.iter().any(Entry::has_failed))))
}

/// They hold for the present commit too, because it has the same code.
fn proven_results(entries: &[Entry], origin: &Provenance, profile: Profile) -> Results {
    let result = |entry: &Entry| {
        let mut result = entry.result.clone().filter(|_| entry.is_proven())?;
        if result.get("dirty") != Some(&false.into()) {
            result = origin.annotate(result, profile_of(entry.case, profile));
        }
        Some((entry.case.name.clone(), result))
    };
    entries.iter().filter_map(result).collect()
}

fn how_to_repeat(entry: &Entry) -> String {
    let name = &entry.case.name;
    let directly = if entry.case.is_tests() {
        "test NAME".to_owned()
    } else {
        entry.command()
    };
    format!("To repeat {name}: `cargo xtask prove {name}`, or `cargo xtask {directly}`")
}

fn run_queue(
    checkout: &Checkout,
    options: &Options,
    mut queue: Vec<Entry>,
    origin: &mut Provenance,
    results: &mut Results,
) -> Result<()> {
    let runner = prepare_runner(checkout, &queue, options)?;
    let programs = checkout.binary(runner.profile, "");
    let built = last_build_time(&programs);
    let mut save = |entry: &Entry, outcome: outcome::ProofOutcome| {
        let name = &entry.case.name;
        step::announce(&format!("{name}: {}", outcome.verdict()));
        // Each case starts the programs, and reads the scripts, that are there at that moment.
        let is_rebuilt = last_build_time(&programs) != built;
        origin.dirty |= is_rebuilt;
        if is_rebuilt || status::hash_code(&checkout.root) != origin.code {
            origin.code = None;
        }
        let result = origin.annotate(outcome.to_json(), profile_of(entry.case, runner.profile));
        let result = entry.save(checkout, result)?;
        if options.record {
            record::save_results(&checkout.root, [(name.clone(), result.clone())].into())?;
            let changes = if origin.dirty {
                ", marked as measured with changes"
            } else {
                ""
            };
            eprintln!("    recorded in {}{changes}", record::RESULTS_FILE);
        }
        if outcome.failed > 0 {
            eprintln!("    {}", how_to_repeat(entry));
        }
        results.insert(name.clone(), result);
        Ok(())
    };
    let run_all = |_: &_| runner.run_all(&mut queue, options.budget.unwrap_or(Duration::MAX), &mut save);
    runner.root.with_ownership_restored(&checkout.output_dirs(), run_all)
}

/// Installs and builds what the cases need.
fn prepare_runner<'a>(checkout: &'a Checkout, queue: &[Entry], options: &Options) -> Result<run::Runner<'a>> {
    let profile = options.profile();
    let mut needs: Vec<Prerequisite> = queue.iter().flat_map(|entry| entry.case.needs()).collect();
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
    if queue.iter().any(|entry| profile_of(entry.case, profile) != profile) {
        build::run(checkout, Profile::Release, Targets::AllPrograms)?;
    }
    let directory = status::results_dir(checkout);
    std::fs::create_dir_all(&directory).with_context(|| format!("cannot make {}", directory.display()))?;
    Ok(run::Runner {
        checkout,
        profile,
        root,
        nextest,
        interrupt: Interrupt::install()?,
        record: options.record,
    })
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
