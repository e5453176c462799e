//! What is known about each case: its latest result, and whether that is of the code in the checkout.
//!
//! Must never: take the result of other code, or of another build, for current.

use std::cmp::Reverse;
use std::hash::{BuildHasher, RandomState};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use serde_json::json;
use sha2::{Digest, Sha256};

use super::outcome::JsonObject;
use super::record::{self, RESULTS_FILE, TABLES_FILE};
use crate::catalog::{Case, Kind, SEED};
use crate::checkout::{Checkout, Profile};

/// Has the latest result of each case that has run in this checkout, and its output.
pub fn results_dir(checkout: &Checkout) -> PathBuf {
    checkout.target.join("prove")
}

pub fn profile_of(case: &Case, chosen: Profile) -> Profile {
    if case.release { Profile::Release } else { chosen }
}

fn build_name(profile: Profile) -> &'static str {
    if profile == Profile::Release { "release" } else { "test" }
}

/// Which code is measured.
pub struct Provenance {
    commit: Option<String>,
    pub dirty: bool,
    /// From [`hash_code`].
    pub code: Option<String>,
}

impl Provenance {
    pub fn of(root: &Path) -> Self {
        Self {
            commit: git(root, &["rev-parse", "HEAD"]),
            dirty: is_dirty(root),
            code: hash_code(root),
        }
    }

    pub fn annotate(&self, mut result: JsonObject, profile: Profile) -> JsonObject {
        let ours = [
            ("commit", json!(self.commit)),
            ("dirty", json!(self.dirty)),
            ("code", json!(self.code)),
            ("build", json!(build_name(profile))),
        ];
        result.extend(ours.map(|(key, value)| (key.to_owned(), value)));
        result
    }
}

#[derive(Clone)]
pub struct Entry {
    kind: &'static Kind,
    pub case: &'static Case,
    pub result: Option<JsonObject>,
    /// Whether the result is of this very code and build.
    is_current: bool,
    /// The commits since the result, if this repository has its commit.
    age: Option<u64>,
    /// For its next run.
    seed: u64,
}

impl Entry {
    fn number(&self, key: &str) -> Option<u64> {
        self.result.as_ref()?.get(key)?.as_u64()
    }

    pub fn has_failed(&self) -> bool {
        self.result.is_some() && self.number("failed") != Some(0)
    }

    pub fn is_proven(&self) -> bool {
        self.is_current && !self.has_failed()
    }

    /// As planned, or as long as it has last taken to pass if that is longer.
    pub fn estimate(&self) -> Duration {
        let measured = self.number("duration_s").filter(|_| !self.has_failed());
        Duration::from_secs(measured.unwrap_or(0).max(self.case.minutes * 60))
    }

    pub fn command(&self) -> String {
        self.case.run.replace(SEED, &self.seed.to_string())
    }

    /// Failed cases come first, then missing ones, and then the oldest.
    pub fn urgency(&self) -> impl Ord + use<> {
        let age = Reverse(self.age.unwrap_or(u64::MAX));
        (
            !self.has_failed(),
            self.result.is_some(),
            self.is_current,
            age,
            self.number("ended_at"),
        )
    }

    /// Completes the result of a run, and keeps it in this checkout.
    pub fn save(&self, checkout: &Checkout, mut result: JsonObject) -> Result<JsonObject> {
        let now = SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
        let cores = std::thread::available_parallelism().context("cannot count the processors")?;
        let ours = [
            ("command", json!(self.command())),
            ("ended_at", json!(now)),
            ("cores", json!(cores)),
        ];
        let seed = self.case.run.contains(SEED).then(|| ("seed", json!(self.seed)));
        result.extend(ours.into_iter().chain(seed).map(|(key, value)| (key.to_owned(), value)));
        record::replace_file(&result_path(checkout, self.case), &serde_json::to_string(&result)?)?;
        Ok(result)
    }
}

fn result_path(checkout: &Checkout, case: &Case) -> PathBuf {
    results_dir(checkout).join(format!("{}.json", case.name))
}

/// A case has the later one of two results: that of this checkout, and the recorded one.
pub fn load(
    checkout: &Checkout,
    cases: &[(&'static Kind, &'static Case)],
    origin: &Provenance,
    profile: Profile,
) -> Result<Vec<Entry>> {
    let recorded = record::read_results(&checkout.root)?;
    let load_case = |&(kind, case): &(&'static Kind, &'static Case)| {
        let path = result_path(checkout, case);
        let local = match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => read.and_then(|text| Ok(serde_json::from_slice(&text)?)),
        };
        let local = local.with_context(|| format!("cannot read {}, which can be deleted", path.display()))?;
        let results = recorded.get(&case.name).cloned().into_iter().chain(local);
        let result = results.max_by_key(|result| result.get("ended_at").and_then(|time| time.as_u64()));
        let text = |key: &str| result.as_ref()?.get(key)?.as_str();
        let is_current = origin.code.as_deref().is_some_and(|code| text("code") == Some(code))
            && text("build") == Some(build_name(profile_of(case, profile)));
        let since = |commit| git(&checkout.root, &["rev-list", "--count", &format!("^{commit}"), "HEAD"]);
        let age = text("commit").and_then(since).and_then(|count| count.parse().ok());
        // 32 bits are easy to type, and leave room for the seeds that programs count up from it.
        let seed = RandomState::new().hash_one(&case.name) >> 32;
        let mut entry = Entry {
            kind,
            case,
            result,
            is_current,
            age,
            seed,
        };
        entry.seed = entry.number("seed").filter(|_| entry.has_failed()).unwrap_or(seed);
        Ok(entry)
    };
    cases.iter().map(load_case).collect()
}

pub fn render_table(entries: &[Entry]) -> String {
    let row = |[kind, case, state, age, time]: [&str; 5]| {
        format!("{kind:<9} {case:<26} {state:<8} {age:<20} {time:>7}")
            .trim_end()
            .to_owned()
            + "\n"
    };
    let mut table = row(["KIND", "CASE", "STATE", "COMMITS OLD", "SECONDS"]);
    for entry in entries {
        let state = match &entry.result {
            None => "missing",
            Some(_) if entry.has_failed() => "FAILED",
            Some(_) => "passed",
        };
        let age = match entry.age {
            _ if entry.result.is_none() => String::new(),
            _ if entry.is_current => "0".to_owned(),
            Some(0) => "0, but not this code".to_owned(),
            Some(commits) => commits.to_string(),
            None => "unknown".to_owned(),
        };
        let time = entry.number("duration_s").map(|time| time.to_string());
        table += &row([
            &entry.kind.name,
            &entry.case.name,
            state,
            &age,
            &time.unwrap_or_default(),
        ]);
    }
    table
}

/// The output of git, if it succeeds. A source archive has no repository.
fn git(root: &Path, arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").current_dir(root).args(arguments).output().ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    output.status.success().then(|| text.trim().to_owned())
}

/// Whether the checkout differs from its commit in more than what `--record` writes.
fn is_dirty(root: &Path) -> bool {
    let [results, tables] = [RESULTS_FILE, TABLES_FILE].map(|file| format!(":!{file}*"));
    let files = ["status", "--porcelain", "--", ".", &results, &tables, ":!runbooks/*.md"];
    // It also writes the tables of the runbooks. Their commands are tested, so any other line counts.
    let runbooks = ["diff", "HEAD", "--ignore-matching-lines=^[|]", "--", "runbooks"];
    [&files[..], &runbooks]
        .iter()
        .any(|arguments| git(root, arguments).as_deref() != Some(""))
}

/// A hash of the files, committed or not, without what `--record` writes. If there is none, no result is current.
pub fn hash_code(root: &Path) -> Option<String> {
    let listed = git(root, &["ls-files", "-z", "--cached", "--others", "--exclude-standard"])?;
    let mut files: Vec<&str> = listed.split_terminator('\0').collect();
    files.retain(|file| !file.starts_with(RESULTS_FILE) && !file.starts_with(TABLES_FILE) && !root.join(file).is_dir());
    files.sort_unstable();
    let mut hash = Sha256::new();
    for file in files {
        let mut content = match std::fs::read(root.join(file)) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            content => content.ok()?,
        };
        if file.starts_with("runbooks/") && file.ends_with(".md") {
            let lines = content.split_inclusive(|byte| *byte == b'\n');
            content = lines
                .filter(|line| !line.starts_with(b"|"))
                .flatten()
                .copied()
                .collect();
        }
        hash.update(format!("{file}\0{}\0", content.len()));
        hash.update(content);
    }
    Some(hash.finalize()[..8].iter().map(|byte| format!("{byte:02x}")).collect())
}

#[cfg(test)]
impl Entry {
    pub fn named(name: &str) -> Self {
        let mut cases = crate::catalog::KINDS
            .iter()
            .flat_map(|kind| kind.cases.iter().map(move |case| (kind, case)));
        let (kind, case) = cases.find(|(_, case)| case.name == name).unwrap();
        Self {
            kind,
            case,
            result: None,
            is_current: false,
            age: None,
            seed: 0,
        }
    }
}
