//! Which kind of VM has met which action, and which action has met which fault.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs::File;
use std::io::{Read, Seek};
use std::path::PathBuf;

use anyhow::{Context, Result};
use clap::ValueEnum;
use parking_lot::Mutex;

use super::actions::Action;
use super::faults::Fault;
use super::world::Kind;

type Counts = BTreeMap<String, u64>;

#[derive(Debug)]
pub struct Coverage {
    file: Option<PathBuf>,
    earlier: Counts,
    now: Mutex<Counts>,
}

#[derive(Debug)]
pub struct Pairs {
    pub met: usize,
    pub missing: Vec<String>,
}

fn pair(first: impl Debug, second: impl Debug) -> String {
    format!("{first:?}+{second:?}")
}

impl Coverage {
    pub fn load(file: Option<PathBuf>) -> Result<Self> {
        let mut coverage = Self {
            file,
            earlier: Counts::new(),
            now: Mutex::default(),
        };
        coverage.earlier = coverage.add_to_file()?;
        if let Some(path) = &coverage.file
            && pairs(&coverage.earlier).missing.is_empty()
        {
            std::fs::write(path, "").with_context(|| format!("emptying {}", path.display()))?;
            coverage.earlier.clear();
        }
        Ok(coverage)
    }

    pub fn count(&self, first: impl Debug, second: impl Debug) {
        *self.now.lock().entry(pair(first, second)).or_default() += 1;
    }

    pub fn has_met(&self, first: impl Debug, second: impl Debug) -> bool {
        let pair = pair(first, second);
        self.earlier.contains_key(&pair) || self.now.lock().contains_key(&pair)
    }

    pub fn save(&self) -> Result<Pairs> {
        Ok(pairs(&self.add_to_file()?))
    }

    /// Returns the sum. Walks that run side by side can share the file.
    fn add_to_file(&self) -> Result<Counts> {
        let mut counts = self.now.lock().clone();
        let Some(path) = &self.file else { return Ok(counts) };
        let mut add = || {
            let mut options = File::options();
            let mut file = options.read(true).write(true).create(true).truncate(false).open(path)?;
            file.lock()?;
            let mut text = String::new();
            file.read_to_string(&mut text)?;
            for (pair, count) in serde_json::from_str::<Counts>(if text.is_empty() { "{}" } else { &text })? {
                *counts.entry(pair).or_default() += count;
            }
            file.rewind()?;
            anyhow::Ok(serde_json::to_writer(file, &counts)?)
        };
        add().with_context(|| format!("updating {}", path.display()))?;
        Ok(counts)
    }
}

fn pairs(counts: &Counts) -> Pairs {
    let mut missing = Vec::new();
    for action in Action::value_variants() {
        let kinds = Kind::value_variants().iter().filter(|kind| action.suits(**kind));
        missing.extend(kinds.map(|kind| pair(kind, action)));
        let faults = Fault::value_variants().iter().filter(|fault| fault.suits(*action));
        missing.extend(faults.map(|fault| pair(action, fault)));
    }
    let all = missing.len();
    missing.retain(|pair| !counts.contains_key(pair));
    Pairs {
        met: all - missing.len(),
        missing,
    }
}
