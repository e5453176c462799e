//! The only error type of this crate: it lists everything that is wrong with a value, by field.
//!
//! A user who made three mistakes sees all three at once.

use std::fmt;

/// A request may have a mistake every few bytes; this bounds the size of the response.
const MAX_PROBLEMS: usize = 100;

/// A validation error in one field.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FieldViolation {
    /// As the caller wrote it: `disks[1].size_mb`. Empty when the whole value is meant.
    pub field: String,
    /// What is wrong and what is allowed, as the rest of a sentence that begins with the field.
    pub problem: String,
}

/// A value that was refused, with every reason.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct ValidationError {
    subject: &'static str,
    problems: Vec<FieldViolation>,
}

impl ValidationError {
    /// An error about the value as a whole, not one of its fields.
    pub fn new(subject: &'static str, problem: impl Into<String>) -> Self {
        let problem = FieldViolation {
            field: String::new(),
            problem: problem.into(),
        };
        Self {
            subject,
            problems: vec![problem],
        }
    }

    /// What was refused: `VM spec`, `host name`.
    pub fn subject(&self) -> &'static str {
        self.subject
    }

    /// Every reason, at least one.
    pub fn problems(&self) -> &[FieldViolation] {
        &self.problems
    }

    /// Whether one of the reasons is about this field.
    pub fn mentions_field(&self, field: &str) -> bool {
        self.problems.iter().any(|problem| problem.field == field)
    }
}

impl fmt::Display for ValidationError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "invalid {}: ", self.subject)?;
        for (index, FieldViolation { field, problem }) in self.problems.iter().enumerate() {
            let separator = if index == 0 { "" } else { "; " };
            let space = if field.is_empty() { "" } else { " " };
            write!(f, "{separator}{field}{space}{problem}")?;
        }
        Ok(())
    }
}

/// Collects problems, so that a constructor or a reader of messages reports all of them.
#[derive(Debug)]
pub struct Validator {
    subject: &'static str,
    problems: Vec<FieldViolation>,
}

impl Validator {
    /// Starts validating a value, for example a `VM spec` or a `host name`.
    pub fn new(subject: &'static str) -> Self {
        Self {
            subject,
            problems: Vec::new(),
        }
    }

    /// Records a problem, unless there are a hundred already.
    pub fn reject(&mut self, field: impl Into<String>, problem: impl Into<String>) {
        if self.problems.len() < MAX_PROBLEMS {
            self.problems.push(FieldViolation {
                field: field.into(),
                problem: problem.into(),
            });
        }
    }

    /// Returns the value, or `None` after recording its problems under `field`.
    pub fn ok_or_record<T>(&mut self, field: &str, value: Result<T, ValidationError>) -> Option<T> {
        let invalid = match value {
            Ok(value) => return Some(value),
            Err(invalid) => invalid,
        };
        for FieldViolation { field: inner, problem } in invalid.problems {
            let separator = if field.is_empty() || inner.is_empty() { "" } else { "." };
            self.reject(format!("{field}{separator}{inner}"), problem);
        }
        None
    }

    /// The problems recorded so far.
    pub fn problems(&self) -> &[FieldViolation] {
        &self.problems
    }

    /// Records a problem unless `holds` is true.
    pub fn require(&mut self, holds: bool, field: impl Into<String>, problem: impl FnOnce() -> String) {
        if !holds {
            self.reject(field, problem());
        }
    }

    /// Requires a value in an inclusive range.
    pub fn require_range<T: PartialOrd + fmt::Display>(
        &mut self,
        field: impl Into<String>,
        value: T,
        allowed: std::ops::RangeInclusive<T>,
    ) {
        self.require(allowed.contains(&value), field, || {
            format!("is {value}, expected {} to {}", allowed.start(), allowed.end())
        });
    }

    /// Requires a list to have at most `limit` entries.
    pub fn require_max_entries(&mut self, field: impl Into<String>, count: usize, limit: usize) {
        self.require(count <= limit, field, || {
            format!("has {count} entries, at most {limit} are allowed")
        });
    }

    /// Requires a text to have at most `limit` bytes.
    pub(crate) fn require_max_bytes(&mut self, field: impl Into<String>, text: &str, limit: usize) {
        self.require(text.len() <= limit, field, || {
            format!("has {} bytes, at most {limit} are allowed", text.len())
        });
    }

    /// Requires each value to occur at most once; reports the position of the repetition.
    pub fn require_unique<T: Ord + fmt::Display>(
        &mut self,
        values: impl IntoIterator<Item = T>,
        field_of: impl Fn(usize) -> String,
    ) {
        let mut seen = std::collections::BTreeMap::new();
        for (index, value) in values.into_iter().enumerate() {
            if let Some(first) = seen.get(&value) {
                let earlier = field_of(*first);
                self.reject(field_of(index), format!("duplicates {value} of {earlier}"));
            } else {
                seen.insert(value, index);
            }
        }
    }

    /// The value, if nothing is wrong with it.
    pub fn into_result<T>(self, value: T) -> Result<T, ValidationError> {
        if self.problems.is_empty() {
            Ok(value)
        } else {
            Err(ValidationError {
                subject: self.subject,
                problems: self.problems,
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_problem_is_told_in_one_sentence() {
        let mut checks = Validator::new("thing");
        checks.require_range("size", 9, 1..=5);
        checks.require_unique(["a", "b", "a"], |index| format!("names[{index}]"));
        let invalid = checks.into_result(()).unwrap_err();
        assert_eq!(
            invalid.to_string(),
            "invalid thing: size is 9, expected 1 to 5; names[2] duplicates a of names[0]"
        );
        assert!(invalid.mentions_field("size") && !invalid.mentions_field("names[0]"));
    }

    #[test]
    fn problems_of_a_part_are_named_after_it() {
        let mut checks = Validator::new("thing");
        assert_eq!(checks.ok_or_record("size", Ok(3)), Some(3));
        assert_eq!(
            checks.ok_or_record::<()>("name", Err(ValidationError::new("name", "is empty"))),
            None
        );
        let mut part = Validator::new("part");
        part.reject("color", "is missing");
        assert_eq!(checks.ok_or_record("lid", part.into_result(())), None);
        let invalid = checks.into_result(()).unwrap_err();
        assert_eq!(
            invalid.to_string(),
            "invalid thing: name is empty; lid.color is missing"
        );
    }

    #[test]
    fn nothing_wrong_is_no_error() {
        let mut checks = Validator::new("thing");
        checks.require_range("size", 5, 1..=5);
        checks.require_max_entries("list", 2, 2);
        assert_eq!(checks.into_result(7), Ok(7));
    }

    #[test]
    fn the_list_of_problems_has_a_bound() {
        let mut checks = Validator::new("thing");
        checks.require_unique([0; 1000], |index| format!("names[{index}]"));
        assert_eq!(checks.into_result(()).unwrap_err().problems().len(), MAX_PROBLEMS);
    }
}
