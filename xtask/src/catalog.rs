//! Reads `tests/proofs.toml`, which declares each kind of proof: its command, what it needs, and its bars.

use std::fmt;
use std::sync::LazyLock;

use serde::Deserialize;

use crate::needs::Need;

/// All kinds, in the order of the file.
pub static KINDS: LazyLock<Vec<Kind>> = LazyLock::new(|| {
    #[derive(Deserialize)]
    struct Catalog {
        kind: Vec<Kind>,
    }
    let text = include_str!("../../tests/proofs.toml");
    toml::from_str::<Catalog>(text)
        .unwrap_or_else(|error| panic!("tests/proofs.toml: {error}"))
        .kind
});

/// The comment at the top of the file describes the fields.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Kind {
    pub name: String,
    pub about: String,
    pub run: String,
    pub quick: Option<String>,
    pub minutes: u64,
    #[serde(default)]
    pub alone: bool,
    #[serde(default)]
    needs: Vec<Need>,
    #[serde(default)]
    pub figures: Vec<Figure>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Figure {
    pub key: String,
    pub what: String,
    pub peer: Option<String>,
    pub bar: Option<Limit>,
    pub goal: Option<Limit>,
}

#[derive(Debug, Clone, Copy, PartialEq, Deserialize)]
#[serde(try_from = "String")]
pub enum Limit {
    AtMost(f64),
    AtLeast(f64),
}

impl Kind {
    /// The profile of nextest, if this kind is a set of tests.
    pub fn nextest_profile(&self) -> Option<&str> {
        self.run.strip_prefix("nextest ")
    }

    /// Whether it runs `cargo xtask COMMAND KIND`.
    pub fn runs(&self, command: &str, kind: &str) -> bool {
        self.run.split(' ').take(2).eq([command, kind])
    }

    pub fn needs(&self) -> Vec<Need> {
        let implied: &[Need] = match self.run.split(' ').next() {
            Some("sim" | "scenario") => &[],
            Some("nextest") => &[Need::Lab, Need::Nextest],
            _ => &[Need::Lab],
        };
        [implied, &self.needs].concat()
    }
}

/// What `cargo xtask COMMAND KIND` needs.
pub fn needs_of(command: &str, kind: &str) -> Vec<Need> {
    let declared = KINDS.iter().filter(|declared| declared.runs(command, kind));
    declared.flat_map(Kind::needs).collect()
}

impl Limit {
    pub fn holds_for(self, value: f64) -> bool {
        match self {
            Limit::AtMost(limit) => value <= limit,
            Limit::AtLeast(limit) => value >= limit,
        }
    }
}

impl TryFrom<String> for Limit {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match text.split_once(' ').map(|(sign, number)| (sign, number.parse())) {
            Some(("<=", Ok(limit))) => Ok(Limit::AtMost(limit)),
            Some((">=", Ok(limit))) => Ok(Limit::AtLeast(limit)),
            _ => Err(format!("{text:?} is no limit: write \"<= 8\" or \">= 0.5\"")),
        }
    }
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Limit::AtMost(0.0) => f.write_str("0"),
            Limit::AtMost(limit) => write!(f, "at most {limit}"),
            Limit::AtLeast(limit) => write!(f, "at least {limit}"),
        }
    }
}
