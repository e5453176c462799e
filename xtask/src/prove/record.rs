//! Keeps the latest result of each kind, and generates the tables of the documentation from them.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::Value;

use super::outcome::{JsonObject, metric_value};
use crate::catalog::{KINDS, Metric, ProofKind};

pub const RESULTS_FILE: &str = "docs/proofs.json";
pub const TABLES_FILE: &str = "docs/BENCHMARKS.md";
const END_MARKER: &str = "<!-- end -->";

type Results = BTreeMap<String, JsonObject>;

/// Replaces the result of one kind, whether it passed or not.
pub fn save_result(root: &Path, kind: &str, result: Value) -> Result<()> {
    let mut results = read_results(root)?;
    results.insert(kind.to_owned(), serde_json::from_value(result)?);
    let text = serde_json::to_string_pretty(&results)? + "\n";
    std::fs::write(root.join(RESULTS_FILE), text).with_context(|| format!("cannot write {RESULTS_FILE}"))?;
    write_tables(root)
}

pub fn write_tables(root: &Path) -> Result<()> {
    std::fs::write(root.join(TABLES_FILE), render_document(root)?)
        .with_context(|| format!("cannot write {TABLES_FILE}"))
}

fn read_results(root: &Path) -> Result<Results> {
    let text = std::fs::read(root.join(RESULTS_FILE)).with_context(|| format!("cannot read {RESULTS_FILE}"))?;
    serde_json::from_slice(&text).with_context(|| format!("{RESULTS_FILE} is damaged"))
}

/// The document with a current table between the two markers of each kind.
fn render_document(root: &Path) -> Result<String> {
    let results = read_results(root)?;
    let mut text =
        std::fs::read_to_string(root.join(TABLES_FILE)).with_context(|| format!("cannot read {TABLES_FILE}"))?;
    for kind in KINDS.iter() {
        let begin = format!("<!-- prove {} -->", kind.name);
        let around = text
            .split_once(&begin)
            .and_then(|(before, rest)| Some((before, rest.split_once(END_MARKER)?.1)));
        let (before, after) =
            around.with_context(|| format!("{TABLES_FILE} needs the lines {begin} and {END_MARKER}"))?;
        text = format!(
            "{before}{begin}\n{}\n{END_MARKER}{after}",
            render_section(kind, results.get(&kind.name))
        );
    }
    Ok(text)
}

fn render_section(kind: &ProofKind, result: Option<&JsonObject>) -> String {
    let title = format!("`cargo xtask prove {}`", kind.name);
    let Some(result) = result else {
        return format!("{title}: not recorded yet.\n");
    };
    let text = |key: &str| result.get(key).and_then(Value::as_str).unwrap_or("unknown");
    let count = |key: &str| metric_value(result, key).unwrap_or_default();
    let mut section = format!(
        "{title}: {} in {} s. Commit {:.7}{}, {} build, {} cores.\n",
        if count("failed") == 0.0 { "passed" } else { "**failed**" },
        count("duration_s"),
        text("commit"),
        if result.get("dirty") == Some(&Value::Bool(false)) {
            ""
        } else {
            " with changes"
        },
        text("build"),
        count("cores"),
    );
    section += "\n| what | measured | limit |\n|---|---|---|\n";
    if kind.nextest_profile().is_some() {
        section += &format!(
            "| tests that passed | {} | |\n| tests that failed | {} | 0 |\n",
            count("passed"),
            count("failed")
        );
    }
    section.extend(kind.figures.iter().map(|figure| render_row(figure, result)));
    section
}

fn render_row(figure: &Metric, result: &JsonObject) -> String {
    let value = metric_value(result, &figure.key);
    let mut measured = format_value(value);
    if let Some(peer) = &figure.peer {
        measured += &format!(" (peer: {})", format_value(metric_value(result, peer)));
    }
    let limits = [("", figure.bar), ("goal: ", figure.goal)]
        .into_iter()
        .filter_map(|(label, limit)| {
            let (limit, value) = (limit?, value.unwrap_or(f64::NAN));
            Some(format!(
                "{label}{limit}{}",
                if limit.is_met_by(value) { "" } else { ", **missed**" }
            ))
        });
    format!(
        "| {} | {measured} | {} |\n",
        figure.what,
        limits.collect::<Vec<_>>().join("; ")
    )
}

/// Three digits are more than a noisy machine can measure. Counts stay exact.
fn format_value(value: Option<f64>) -> String {
    match value {
        None => "-".to_owned(),
        Some(value) if value.fract() == 0.0 || value.abs() >= 100.0 => format!("{value:.0}"),
        Some(value) if value.abs() >= 10.0 => format!("{value:.1}"),
        Some(value) if value.abs() >= 1.0 => format!("{value:.2}"),
        Some(value) => format!("{value:.3}"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::checkout::Checkout;

    #[test]
    fn the_tables_are_generated_from_the_recorded_results() {
        let root = Checkout::find().unwrap().root;
        let is_current = render_document(&root).unwrap() == std::fs::read_to_string(root.join(TABLES_FILE)).unwrap();
        assert!(
            is_current,
            "{TABLES_FILE} differs from {RESULTS_FILE}: run `cargo xtask prove --tables`"
        );
    }

    #[test]
    fn a_recorded_kind_replaces_its_own_table_and_no_other_result() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        std::fs::create_dir(root.join("docs")).unwrap();
        std::fs::copy(Checkout::find().unwrap().root.join(TABLES_FILE), root.join(TABLES_FILE)).unwrap();
        std::fs::write(root.join(RESULTS_FILE), r#"{"sim": {"violations": 0}}"#).unwrap();
        let result = json!({ "commit": "0123456789", "dirty": true, "build": "test", "failed": 1, "double_runs": 2 });
        save_result(root, "ha", result).unwrap();
        assert_eq!(read_results(root).unwrap().keys().collect::<Vec<_>>(), ["ha", "sim"]);
        let tables = std::fs::read_to_string(root.join(TABLES_FILE)).unwrap();
        for expected in [
            "prove ha`: **failed** in 0 s. Commit 0123456 with changes, test build",
            "| VMs that ran twice | 2 | 0, **missed** |",
            "prove disks`: not recorded yet.",
        ] {
            assert!(tables.contains(expected), "{expected} is not in {tables}");
        }
    }
}
