//! Judges what a case has printed, and builds the JSON objects of results.

use serde_json::{Map, Value, json};

use crate::catalog::Case;

pub type JsonObject = Map<String, Value>;

/// The result of one case. A set of tests counts each test, and any other case counts once.
#[derive(Debug, Default)]
pub struct ProofOutcome {
    pub duration_s: u64,
    pub passed: u64,
    pub failed: u64,
    /// Why it failed.
    reasons: Vec<String>,
    missed_goals: Vec<String>,
    /// The keys of the case.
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

    /// The case could not be started.
    pub fn from_error(error: &anyhow::Error) -> Self {
        let mut outcome = Self::default();
        outcome.add_failure(format!("{error:#}"));
        outcome
    }

    /// `output` ends with the report.
    pub fn from_report(case: &Case, output: &str) -> Self {
        let mut outcome = Self {
            passed: 1,
            ..Self::default()
        };
        let Some(Value::Object(report)) = output.lines().last().and_then(|line| line.parse().ok()) else {
            outcome.add_failure("it printed no result".to_owned());
            return outcome;
        };
        // A case that lists what has passed is counted like tests.
        if let Some(Value::Array(names)) = report.get("passed") {
            outcome.passed = names.len() as u64;
        }
        for figure in &case.figures {
            let Some(value) = metric_value(&report, &figure.key) else {
                outcome.add_failure(format!("its result has no number {}", figure.key));
                continue;
            };
            let rounded = (value * 1000.0).round() / 1000.0;
            let miss = |limit| format!("{} is {rounded}, and should be {limit}", figure.key);
            if let Some(bar) = figure.bar.filter(|bar| !bar.is_met_by(value)) {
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

/// The keys of a single case stand at the top level. Several cases stand under their names.
pub fn summary(mut origin: JsonObject, results: &[(&str, &JsonObject)]) -> JsonObject {
    if let [(_, only)] = results {
        return (*only).clone();
    }
    origin.extend(results.iter().map(|(name, result)| ((*name).to_owned(), json!(result))));
    for key in ["passed", "failed"] {
        let counts = results.iter().filter_map(|(_, result)| result.get(key)?.as_u64());
        origin.insert(key.to_owned(), counts.sum::<u64>().into());
    }
    origin
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judge(output: &str) -> ProofOutcome {
        let case = r#"
            name = "sample"
            about = ""
            run = "torture sample"
            minutes = 1
            figures = [
                { key = "faults", what = "", bar = ">= 100" },
                { key = "problems", what = "", bar = "<= 0" },
                { key = "pause.worst", what = "", goal = "<= 300" },
            ]"#;
        ProofOutcome::from_report(&toml::from_str(case).unwrap(), output)
    }

    const GOOD: &str = "progress\n{\"faults\":100,\"problems\":[],\"pause\":{\"worst\":300}}\n";

    #[test]
    fn a_bar_fails_a_case_and_a_goal_does_not() {
        let check = |(from, to), expected: &str| {
            let outcome = judge(&GOOD.replace(from, to));
            assert_eq!(outcome.verdict(), expected);
            let failed = u64::from(expected.starts_with("FAILED"));
            assert_eq!((outcome.passed, outcome.failed), (1 - failed, failed), "{expected}");
        };
        check(("", ""), "passed in 0 s");
        let missed = "passed in 0 s, with missed goals: pause.worst is 301, and should be at most 300";
        check(("300", "301"), missed);
        check(
            ("100", "99"),
            "FAILED after 0 s: faults is 99, and should be at least 100",
        );
        check(("[]", "[\"lost\"]"), "FAILED after 0 s: problems is 1, and should be 0");
        check(("[]", "null"), "FAILED after 0 s: its result has no number problems");
        check(("}}", "}}\npanicked"), "FAILED after 0 s: it printed no result");
    }

    #[test]
    fn a_set_of_tests_without_a_test_fails() {
        assert_eq!(ProofOutcome::from_tests((0, Vec::new())).failed, 1);
    }

    #[test]
    fn the_keys_of_a_single_case_stand_at_the_top_level() {
        let good = judge(GOOD).to_json();
        let one = summary(JsonObject::new(), &[("a", &good)]);
        assert_eq!(
            (&one["faults"], &one["passed"], &one["failed"]),
            (&json!(100), &json!(1), &json!(0))
        );
        let tests = ProofOutcome::from_tests((5, vec!["broken".to_owned()]));
        let two = summary(JsonObject::new(), &[("a", &good), ("b", &tests.to_json())]);
        assert_eq!(
            (&two["a"]["faults"], &two["passed"], &two["failed"]),
            (&json!(100), &json!(6), &json!(1))
        );
    }
}
