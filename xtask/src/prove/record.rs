//! Keeps the latest result of each case, and generates the tables of the documentation from them.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::Value;

use super::outcome::{JsonObject, metric_value};
use crate::catalog::{Case, Metric, cases};

pub const RESULTS_FILE: &str = "docs/proofs.json";
pub const TABLES_FILE: &str = "docs/BENCHMARKS.md";
const END_MARKER: &str = "<!-- end -->";

pub type Results = BTreeMap<String, JsonObject>;

/// Replaces the results of these cases, whether they passed or not.
pub fn save_results(root: &Path, new: Results) -> Result<()> {
    let mut results = read_results(root)?;
    results.extend(new);
    replace_file(
        &root.join(RESULTS_FILE),
        &(serde_json::to_string_pretty(&results)? + "\n"),
    )?;
    replace_file(&root.join(TABLES_FILE), &render_document(root)?)
}

/// Whenever this program is killed, the file has its old content or the new one.
pub fn replace_file(path: &Path, text: &str) -> Result<()> {
    let replace = || {
        let draft = path.with_added_extension("new");
        let mut file = File::create(&draft)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        std::fs::rename(draft, path)
    };
    replace().with_context(|| format!("cannot write {}", path.display()))
}

pub fn read_results(root: &Path) -> Result<Results> {
    let text = std::fs::read(root.join(RESULTS_FILE)).with_context(|| format!("cannot read {RESULTS_FILE}"))?;
    serde_json::from_slice(&text).with_context(|| format!("{RESULTS_FILE} is damaged"))
}

/// The document with a current table between the two markers of each case.
fn render_document(root: &Path) -> Result<String> {
    let results = read_results(root)?;
    let mut text =
        std::fs::read_to_string(root.join(TABLES_FILE)).with_context(|| format!("cannot read {TABLES_FILE}"))?;
    for copies in Vec::from_iter(cases()).chunk_by(|one, next| one.table == next.table) {
        let begin = format!("<!-- prove {} -->", copies[0].table);
        let around = text
            .split_once(&begin)
            .and_then(|(before, rest)| Some((before, rest.split_once(END_MARKER)?.1)));
        let (before, after) =
            around.with_context(|| format!("{TABLES_FILE} needs the lines {begin} and {END_MARKER}"))?;
        text = format!(
            "{before}{begin}\n{}\n{END_MARKER}{after}",
            render_section(copies, &results)
        );
    }
    Ok(text)
}

/// The copies of a case share a table.
fn render_section(copies: &[&Case], results: &Results) -> String {
    let headings = copies.iter().map(|case| render_heading(case, results.get(&case.name)));
    let mut section = Vec::from_iter(headings).join("\n");
    let recorded: Vec<&JsonObject> = copies.iter().filter_map(|case| results.get(&case.name)).collect();
    if !recorded.is_empty() && !copies[0].figures.is_empty() {
        section += "\n| what | measured | limit |\n|---|---|---|\n";
        section.extend(copies[0].figures.iter().map(|figure| render_row(figure, &recorded)));
    }
    section
}

fn render_heading(case: &Case, result: Option<&JsonObject>) -> String {
    let title = format!("`cargo xtask prove {}`", case.name);
    let Some(result) = result else {
        return format!("{title}: not recorded yet.\n");
    };
    let text = |key: &str| result.get(key).and_then(Value::as_str).unwrap_or("unknown");
    let count = |key: &str| metric_value(result, key).unwrap_or_default();
    let details = match result.get("seed") {
        Some(seed) => format!(" Seed {seed}."),
        None if case.is_tests() => format!(" {} tests passed, {} failed.", count("passed"), count("failed")),
        None => String::new(),
    };
    let is_clean = result.get("dirty") == Some(&Value::Bool(false));
    format!(
        "{title}: {} in {} s. Commit {:.7}{}, {} build, {} cores.{details}\n",
        if count("failed") == 0.0 { "passed" } else { "**failed**" },
        count("duration_s"),
        text("commit"),
        if is_clean { "" } else { " with changes" },
        text("build"),
        count("cores"),
    )
}

fn render_row(figure: &Metric, results: &[&JsonObject]) -> String {
    let values = |key| results.iter().map(move |result| metric_value(result, key));
    let listed = |key| Vec::from_iter(values(key).map(format_value)).join(", ");
    let mut measured = listed(&figure.key);
    if let Some(peer) = &figure.peer {
        measured += &format!(" (peer: {})", listed(peer));
    }
    let limits = [("", figure.bar), ("goal: ", figure.goal)]
        .into_iter()
        .filter_map(|(label, limit)| {
            let limit = limit?;
            let is_met = values(&figure.key).all(|value| value.is_some_and(|value| limit.is_met_by(value)));
            Some(format!("{label}{limit}{}", if is_met { "" } else { ", **missed**" }))
        });
    format!(
        "| {} | {measured} | {} |\n",
        figure.what,
        Vec::from_iter(limits).join("; ")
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
    fn a_recorded_case_replaces_its_own_table_and_no_other_result() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        std::fs::create_dir(root.join("docs")).unwrap();
        std::fs::copy(Checkout::find().unwrap().root.join(TABLES_FILE), root.join(TABLES_FILE)).unwrap();
        std::fs::write(root.join(RESULTS_FILE), r#"{"sim-seeds": {"violations": 0}}"#).unwrap();
        let result = json!({ "commit": "0123456789", "dirty": true, "build": "test", "failed": 1, "lost_writes": 2 });
        save_results(root, serde_json::from_value(json!({ "kv": result })).unwrap()).unwrap();
        let walks = json!({ "walk-1": { "findings": [] }, "walk-3": { "findings": ["lost"], "seed": 7 } });
        save_results(root, serde_json::from_value(walks).unwrap()).unwrap();
        assert_eq!(
            read_results(root).unwrap().keys().collect::<Vec<_>>(),
            ["kv", "sim-seeds", "walk-1", "walk-3"]
        );
        let tables = std::fs::read_to_string(root.join(TABLES_FILE)).unwrap();
        for expected in [
            "prove kv`: **failed** in 0 s. Commit 0123456 with changes, test build",
            "| lost writes | 2 | 0, **missed** |",
            "| findings | 0, 1 | 0, **missed** |",
            "cores. Seed 7.",
            "prove corrupt`: not recorded yet.",
        ] {
            assert!(tables.contains(expected), "{expected} is not in {tables}");
        }
    }
}
