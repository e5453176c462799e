//! `tidy`: rules of this source tree that the compiler does not check.
//!
//! Each rule is a pure function from the source to a list of violations, so that its tests can pass in a sample that
//! breaks it. A rule never repairs anything.

mod circles;
mod commands;
mod layers;
mod leftovers;
mod pools;
mod purity;
mod sizes;
mod source;
mod threads;

use std::fmt;
use std::process::ExitCode;

use anyhow::{Result, bail};

use crate::checkout::Checkout;
use crate::step;
use source::SourceFile;
pub use source::read_all as read_sources;

/// A violation of a rule.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Violation {
    rule: &'static str,
    /// A crate, a path, or a path with a line.
    place: String,
    /// What is wrong and what to do instead.
    problem: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}: {}", self.place, self.rule, self.problem)
    }
}

pub fn run(checkout: &Checkout) -> Result<ExitCode> {
    check_and_report(checkout)?;
    Ok(ExitCode::SUCCESS)
}

/// Checks all rules, prints every violation, and fails if there is one.
pub fn check_and_report(checkout: &Checkout) -> Result<()> {
    step::announce("tidy");
    let breaches = find_violations(checkout)?;
    for breach in &breaches {
        eprintln!("{breach}");
    }
    if !breaches.is_empty() {
        bail!("tidy found {}", format_violation_count(breaches.len()));
    }
    Ok(())
}

fn format_violation_count(count: usize) -> String {
    if count == 1 {
        "1 breach".to_owned()
    } else {
        format!("{count} breaches")
    }
}

fn find_violations(checkout: &Checkout) -> Result<Vec<Violation>> {
    let sources = read_sources(&checkout.root)?;
    let mut breaches = layers::check(&layers::CrateGraph::from_workspace(&checkout.root)?);
    breaches.extend(circles::check(&sources)?);
    for source in &sources {
        breaches.extend(leftovers::check(source));
        breaches.extend(commands::check(source));
        breaches.extend(pools::check(source));
        breaches.extend(threads::check(source));
        breaches.extend(sizes::check(source)?);
        if purity::applies_to(&source.path) {
            breaches.extend(purity::check(source)?);
        }
    }
    breaches.sort();
    Ok(breaches)
}

/// Parses a Rust file. If that fails, it is an error and not a violation, because the compiler reports it better.
fn parse_rust(source: &SourceFile) -> Result<syn::File> {
    syn::parse_file(&source.text).map_err(|error| {
        let line = error.span().start().line;
        anyhow::anyhow!("{}:{line}: {error}", source.path)
    })
}
