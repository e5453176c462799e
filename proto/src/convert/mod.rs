//! Converts between API messages and validated data types.
//!
//! Reading reports all errors at once, with the field names of the message, and never guesses: an unknown enum number
//! from a later version is an error. Must never happen: a field is lost, or a value changes when it is written and read
//! back.

pub mod code;
pub mod drill;
pub mod network;
pub mod role;
pub mod spec;

use std::fmt::Display;

use plasmavmc_types::Validator;

/// Converts an enum's number. If it returns `None`, it has recorded a problem.
pub(crate) fn read_enum<E: TryFrom<i32>>(checks: &mut Validator, field: &str, number: i32) -> Option<E> {
    let known = E::try_from(number).ok();
    if known.is_none() {
        reject_unknown_number(checks, field, number);
    }
    known
}

pub(crate) fn reject_unknown_number(checks: &mut Validator, field: &str, number: impl Display) {
    checks.reject(field, format!("is {number}, which is not supported by this version"));
}

#[cfg(test)]
mod descriptor_tests;
