//! Reads `tests/proofs.toml`, which declares each kind of proof: its command, what it needs, and its bars.

use std::fmt;
use std::sync::LazyLock;

use serde::Deserialize;

use crate::needs::Prerequisite;

/// All kinds, in the order of the file.
pub static KINDS: LazyLock<Vec<ProofKind>> = LazyLock::new(|| {
    #[derive(Deserialize)]
    struct Catalog {
        kind: Vec<ProofKind>,
    }
    let text = include_str!("../../tests/proofs.toml");
    toml::from_str::<Catalog>(text)
        .unwrap_or_else(|error| panic!("tests/proofs.toml: {error}"))
        .kind
});

/// The comment at the top of the file describes the fields.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProofKind {
    pub name: String,
    pub about: String,
    pub run: String,
    pub quick: Option<String>,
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

#[derive(Debug, Deserialize)]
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

impl ProofKind {
    /// The profile of nextest, if this kind is a set of tests.
    pub fn nextest_profile(&self) -> Option<&str> {
        self.run.strip_prefix("nextest ")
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
    let declared = KINDS.iter().filter(|declared| declared.runs_command(command, kind));
    declared.flat_map(ProofKind::needs).collect()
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
