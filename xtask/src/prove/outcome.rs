//! Judges what a kind has printed, and builds the JSON objects of results.

use serde_json::{Map, Value, json};

use crate::catalog::{ProofKind, Threshold};

pub type JsonObject = Map<String, Value>;

/// Which code was measured, and how.
pub struct Provenance {
    pub commit: Option<String>,
    pub dirty: bool,
    pub build: &'static str,
    pub quick: bool,
    pub cores: usize,
}

impl Provenance {
    pub fn annotate_result(&self, result: JsonObject) -> Value {
        let mut result = Value::Object(result);
        result["commit"] = json!(self.commit);
        result["dirty"] = json!(self.dirty);
        result["build"] = json!(self.build);
        result["quick"] = json!(self.quick);
        result["cores"] = json!(self.cores);
        result
    }
}

/// The result of one kind. A set of tests counts each test, and any other kind counts once.
#[derive(Debug, Default)]
pub struct ProofOutcome {
    pub command: String,
    pub duration_s: u64,
    pub passed: u64,
    pub failed: u64,
    /// Why it failed.
    reasons: Vec<String>,
    missed_goals: Vec<String>,
    /// The keys of the kind.
    report: JsonObject,
}

impl ProofOutcome {
    pub fn from_tests((passed, failed): (u64, Vec<String>)) -> Self {
        let mut outcome = Self {
            passed,
            failed: failed.len() as u64,
            reasons: failed,
            ..Self::default()
        };
        if outcome.passed + outcome.failed == 0 {
            outcome.add_failure("it ran no test".to_owned());
        }
        outcome
    }

    /// The kind could not be started.
    pub fn from_error(error: &anyhow::Error) -> Self {
        let mut outcome = Self::default();
        outcome.add_failure(format!("{error:#}"));
        outcome
    }

    /// `output` ends with the report. Lower limits count work, so they do not apply to the short form of a kind.
    pub fn from_report(kind: &ProofKind, output: &str, quick: bool) -> Self {
        let quick = quick && kind.quick.is_some();
        let mut outcome = Self {
            passed: 1,
            ..Self::default()
        };
        let Some(Value::Object(report)) = output.lines().last().and_then(|line| line.parse().ok()) else {
            outcome.add_failure("it printed no result".to_owned());
            return outcome;
        };
        // A kind that lists what has passed is counted like tests.
        if let Some(Value::Array(names)) = report.get("passed") {
            outcome.passed = names.len() as u64;
        }
        for figure in &kind.figures {
            let Some(value) = metric_value(&report, &figure.key) else {
                if !quick || figure.bar.is_some() {
                    outcome.add_failure(format!("its result has no number {}", figure.key));
                }
                continue;
            };
            let rounded = (value * 1000.0).round() / 1000.0;
            let miss = |limit| format!("{} is {rounded}, and should be {limit}", figure.key);
            let applies = |bar: &Threshold| !quick || matches!(bar, Threshold::AtMost(_));
            if let Some(bar) = figure.bar.filter(|bar| applies(bar) && !bar.is_met_by(value)) {
                outcome.add_failure(miss(bar));
            }
            let missed = figure.goal.filter(|goal| !goal.is_met_by(value));
            outcome.missed_goals.extend(missed.map(miss));
        }
        outcome.report = report;
        outcome
    }

    pub fn add_failure(&mut self, reason: String) {
        if self.failed == 0 {
            (self.passed, self.failed) = (self.passed.saturating_sub(1), 1);
        }
        self.reasons.push(reason);
    }

    /// One line for a person.
    pub fn verdict(&self) -> String {
        let (seconds, missed) = (self.duration_s, self.missed_goals.join("; "));
        if self.failed > 0 {
            format!("FAILED after {seconds} s: {}", self.reasons.join("; "))
        } else if missed.is_empty() {
            format!("passed in {seconds} s")
        } else {
            format!("passed in {seconds} s, with missed goals: {missed}")
        }
    }

    pub fn to_json(&self) -> JsonObject {
        let mut object = self.report.clone();
        let ours = [
            ("command", json!(self.command)),
            ("duration_s", json!(self.duration_s)),
            ("passed", json!(self.passed)),
            ("failed", json!(self.failed)),
            ("reasons", json!(self.reasons)),
            ("missed_goals", json!(self.missed_goals)),
        ];
        object.extend(ours.map(|(key, value)| (key.to_owned(), value)));
        object
    }
}

/// Finds a number by a key such as `phases.start_s`. A list counts as its length.
pub fn metric_value(report: &JsonObject, key: &str) -> Option<f64> {
    let mut parts = key.split('.');
    let first = report.get(parts.next()?);
    match parts.fold(first, |value, part| value?.get(part))? {
        Value::Array(items) => Some(items.len() as f64),
        value => value.as_f64(),
    }
}

/// The keys of a single kind stand at the top level. Several kinds stand under their names.
pub fn summary(outcomes: &[(&str, ProofOutcome)]) -> JsonObject {
    if let [(_, only)] = outcomes {
        return only.to_json();
    }
    let kinds = outcomes
        .iter()
        .map(|(name, outcome)| ((*name).to_owned(), outcome.to_json().into()));
    let mut summary: JsonObject = kinds.collect();
    let sum = |count: fn(&ProofOutcome) -> u64| outcomes.iter().map(|(_, outcome)| count(outcome)).sum::<u64>();
    summary.insert("passed".to_owned(), sum(|outcome| outcome.passed).into());
    summary.insert("failed".to_owned(), sum(|outcome| outcome.failed).into());
    summary
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample() -> ProofKind {
        let kind = r#"
            name = "sample"
            about = ""
            run = "torture sample"
            quick = "torture sample --quick"
            minutes = 1
            figures = [
                { key = "faults", what = "", bar = ">= 100" },
                { key = "problems", what = "", bar = "<= 0" },
                { key = "pause.worst", what = "", goal = "<= 300" },
            ]"#;
        toml::from_str(kind).unwrap()
    }

    fn judge(output: &str, quick: bool) -> ProofOutcome {
        ProofOutcome::from_report(&sample(), output, quick)
    }

    const GOOD: &str = "progress\n{\"faults\":100,\"problems\":[],\"pause\":{\"worst\":300}}\n";

    #[test]
    fn a_bar_fails_a_kind_and_a_goal_does_not() {
        let check = |(from, to), quick, expected: &str| {
            let outcome = judge(&GOOD.replace(from, to), quick);
            assert_eq!(outcome.verdict(), expected);
            let failed = u64::from(expected.starts_with("FAILED"));
            assert_eq!((outcome.passed, outcome.failed), (1 - failed, failed), "{expected}");
        };
        check(("", ""), false, "passed in 0 s");
        let missed = "passed in 0 s, with missed goals: pause.worst is 301, and should be at most 300";
        check(("300", "301"), false, missed);
        check(
            ("100", "99"),
            false,
            "FAILED after 0 s: faults is 99, and should be at least 100",
        );
        check(("100", "99"), true, "passed in 0 s");
        check(
            ("[]", "[\"lost\"]"),
            true,
            "FAILED after 0 s: problems is 1, and should be 0",
        );
        check(
            ("[]", "null"),
            true,
            "FAILED after 0 s: its result has no number problems",
        );
        check(("}}", "}}\npanicked"), false, "FAILED after 0 s: it printed no result");
    }

    #[test]
    fn a_kind_without_a_short_form_keeps_all_its_bars() {
        let mut kind = sample();
        kind.quick = None;
        assert_eq!(
            ProofOutcome::from_report(&kind, &GOOD.replace("100", "99"), true).failed,
            1
        );
    }

    #[test]
    fn a_set_of_tests_without_a_test_fails() {
        assert_eq!(ProofOutcome::from_tests((0, Vec::new())).failed, 1);
    }

    #[test]
    fn the_keys_of_a_single_kind_stand_at_the_top_level() {
        let one = summary(&[("a", judge(GOOD, false))]);
        assert_eq!(
            (&one["faults"], &one["passed"], &one["failed"]),
            (&json!(100), &json!(1), &json!(0))
        );
        let tests = ProofOutcome::from_tests((5, vec!["broken".to_owned()]));
        let two = summary(&[("a", judge(GOOD, false)), ("b", tests)]);
        assert_eq!(
            (&two["a"]["faults"], &two["passed"], &two["failed"]),
            (&json!(100), &json!(6), &json!(1))
        );
    }
}
