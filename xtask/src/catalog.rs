//! Reads `tests/proofs.toml`, which declares the kinds of proof and their cases: each with a command, needs and bars.

use std::fmt;
use std::sync::LazyLock;

use serde::Deserialize;

use crate::needs::Prerequisite;

/// The word of a command that stands for the seed of the run.
pub const SEED: &str = "SEED";

/// All kinds, in the order of the file.
pub static KINDS: LazyLock<Vec<Kind>> = LazyLock::new(|| {
    #[derive(Deserialize)]
    struct Catalog {
        kind: Vec<Kind>,
    }
    let catalog = toml::from_str::<Catalog>(include_str!("../../tests/proofs.toml"));
    let mut kinds = catalog
        .unwrap_or_else(|error| panic!("tests/proofs.toml: {error}"))
        .kind;
    for kind in &mut kinds {
        kind.cases = kind.cases.iter().flat_map(Case::copies).collect();
    }
    kinds
});

pub fn cases() -> impl Iterator<Item = &'static Case> {
    KINDS.iter().flat_map(|kind| &kind.cases)
}

/// The comment at the top of the file describes the fields.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Kind {
    pub name: String,
    pub about: String,
    #[serde(default)]
    pub only_with_all: bool,
    #[serde(rename = "case")]
    pub cases: Vec<Case>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Case {
    pub name: String,
    /// The name in the file, which copies share.
    #[serde(skip)]
    pub table: String,
    pub about: String,
    pub run: String,
    copies: Option<u32>,
    pub minutes: u64,
    #[serde(default)]
    pub alone: bool,
    #[serde(default)]
    pub release: bool,
    #[serde(default)]
    needs: Vec<Prerequisite>,
    #[serde(default)]
    pub figures: Vec<Metric>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Metric {
    pub key: String,
    pub what: String,
    pub peer: Option<String>,
    pub bar: Option<Threshold>,
    pub goal: Option<Threshold>,
}

#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(try_from = "String")]
pub enum Threshold {
    AtMost(f64),
    AtLeast(f64),
}

impl Case {
    fn copies(&self) -> Vec<Case> {
        let named = |name| Case {
            name,
            table: self.name.clone(),
            ..self.clone()
        };
        match self.copies {
            None => vec![named(self.name.clone())],
            Some(count) => (1..=count).map(|copy| named(format!("{}-{copy}", self.name))).collect(),
        }
    }

    pub fn is_tests(&self) -> bool {
        self.run.split(' ').next() == Some("nextest")
    }

    /// The filterset of nextest for a case of tests. A test belongs to the first case that names it, or else to
    /// the one that names none.
    pub fn test_filter(&self) -> String {
        let named = |case: &Case| format!("test(/^({})/)", Vec::from_iter(case.run.split(' ').skip(1)).join("|"));
        let naming = cases().filter(|case| case.run.starts_with("nextest "));
        let others = naming.take_while(|case| case.name != self.name);
        others.fold(named(self), |filter, case| format!("{filter} and not {}", named(case)))
    }

    /// Whether it runs `cargo xtask COMMAND KIND`.
    pub fn runs_command(&self, command: &str, kind: &str) -> bool {
        self.run.split(' ').take(2).eq([command, kind])
    }

    pub fn needs(&self) -> Vec<Prerequisite> {
        let implied: &[Prerequisite] = match self.run.split(' ').next() {
            Some("sim" | "scenario") => &[],
            Some("nextest") => &[Prerequisite::Lab, Prerequisite::Nextest],
            _ => &[Prerequisite::Lab],
        };
        [implied, &self.needs].concat()
    }
}

/// What `cargo xtask COMMAND KIND` needs.
pub fn command_needs(command: &str, kind: &str) -> Vec<Prerequisite> {
    let declared = cases().filter(|case| case.runs_command(command, kind));
    declared.flat_map(Case::needs).collect()
}

impl Threshold {
    pub fn is_met_by(self, value: f64) -> bool {
        match self {
            Threshold::AtMost(limit) => value <= limit,
            Threshold::AtLeast(limit) => value >= limit,
        }
    }
}

impl TryFrom<String> for Threshold {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match text.split_once(' ').map(|(sign, number)| (sign, number.parse())) {
            Some(("<=", Ok(limit))) => Ok(Threshold::AtMost(limit)),
            Some((">=", Ok(limit))) => Ok(Threshold::AtLeast(limit)),
            _ => Err(format!("{text:?} is no limit: write \"<= 8\" or \">= 0.5\"")),
        }
    }
}

impl fmt::Display for Threshold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Threshold::AtMost(0.0) => f.write_str("0"),
            Threshold::AtMost(limit) => write!(f, "at most {limit}"),
            Threshold::AtLeast(limit) => write!(f, "at least {limit}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_means_one_kind_or_one_case() {
        let mut names = std::collections::BTreeSet::new();
        for name in KINDS
            .iter()
            .map(|kind| &kind.name)
            .chain(cases().map(|case| &case.name))
        {
            assert!(names.insert(name), "{name}");
        }
    }

    #[test]
    fn the_default_set_takes_ninety_minutes_on_two_cores_and_no_release_build() {
        let mut core_minutes = 0;
        for case in KINDS
            .iter()
            .filter(|kind| !kind.only_with_all)
            .flat_map(|kind| &kind.cases)
        {
            core_minutes += case.minutes * if case.alone { 2 } else { 1 };
            let is_packaged = |need| matches!(need, Prerequisite::Release | Prerequisite::Machines);
            assert!(
                !case.release && !case.needs().into_iter().any(is_packaged),
                "{}",
                case.name
            );
        }
        assert!(core_minutes <= 2 * 90, "it takes {} minutes", core_minutes / 2);
    }

    #[test]
    fn one_case_of_tests_takes_all_that_no_other_names() {
        let sets: Vec<&Case> = cases().filter(|case| case.is_tests()).collect();
        assert_eq!(sets[0].test_filter(), "test(/^(prose::runbooks::)/)");
        let rest = sets.iter().find(|case| case.run == "nextest").unwrap().test_filter();
        assert!(
            rest.starts_with("test(/^()/) and not test(/^(prose::runbooks::)/) and not "),
            "{rest}"
        );
        assert_eq!(rest.matches(" and not ").count(), sets.len() - 1);
        // They share the record of nextest.
        assert!(sets.iter().all(|case| case.alone));
    }
}
