//! Fields of stored values that only newer versions know.
//!
//! While a cluster is updated host by host, older servers rewrite values that newer ones have written. Fields that they
//! do not know are set aside when a value is read, and restored when it is written.
//!
//! Must never: restore what was removed on purpose. A field is restored only in the same object, elements of a list are
//! matched by `name` or `id`, and a value that has become another variant gets nothing back.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

/// The fields that identify the elements of a list.
const ID_FIELDS: [&str; 2] = ["name", "id"];

/// The parts of a value that this version does not know.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct UnknownFields {
    fields: Map<String, Value>,
    nested: BTreeMap<String, UnknownFields>,
}

impl UnknownFields {
    /// The fields that are in the stored bytes and not in those that this version writes for the same value.
    pub fn between(stored: &[u8], known: &[u8]) -> Option<Self> {
        // What this version has written itself contains no unknown fields.
        if stored == known {
            return None;
        }
        let read = |bytes| serde_json::from_slice::<Value>(bytes).ok();
        let unknown = Self::diff(&read(stored)?, &read(known)?);
        (!unknown.is_empty()).then_some(unknown)
    }

    /// Restores the fields in the bytes of a later value.
    pub fn merge_into(&self, bytes: &[u8]) -> Vec<u8> {
        let Ok(mut value) = serde_json::from_slice(bytes) else {
            return bytes.to_vec();
        };
        self.restore(&mut value);
        value.to_string().into_bytes()
    }

    fn is_empty(&self) -> bool {
        self.fields.is_empty() && self.nested.is_empty()
    }

    fn diff(stored: &Value, known: &Value) -> Self {
        let mut unknown = Self::default();
        match (stored, known) {
            (Value::Object(stored), Value::Object(known)) => {
                for (field, value) in stored {
                    match known.get(field) {
                        Some(known) => unknown.add_nested(field, Self::diff(value, known)),
                        None => drop(unknown.fields.insert(field.clone(), value.clone())),
                    }
                }
            }
            (Value::Array(stored), Value::Array(known)) => {
                let known: BTreeMap<&str, &Value> = known.iter().filter_map(element_with_id).collect();
                for (name, value) in stored.iter().filter_map(element_with_id) {
                    if let Some(known) = known.get(name) {
                        unknown.add_nested(name, Self::diff(value, known));
                    }
                }
            }
            _ => {}
        }
        unknown
    }

    fn add_nested(&mut self, field: &str, unknown: Self) {
        if !unknown.is_empty() {
            self.nested.insert(field.to_owned(), unknown);
        }
    }

    fn restore(&self, value: &mut Value) {
        match value {
            Value::Object(object) => {
                for (field, value) in &self.fields {
                    object.entry(field).or_insert_with(|| value.clone());
                }
                for (field, unknown) in &self.nested {
                    if let Some(value) = object.get_mut(field) {
                        unknown.restore(value);
                    }
                }
            }
            Value::Array(elements) => {
                for element in elements {
                    let unknown = element_with_id(element).and_then(|(name, _)| self.nested.get(name));
                    if let Some(unknown) = unknown {
                        unknown.restore(element);
                    }
                }
            }
            _ => {}
        }
    }
}

fn element_with_id(element: &Value) -> Option<(&str, &Value)> {
    let name = ID_FIELDS.iter().find_map(|name| element.get(name)?.as_str())?;
    Some((name, element))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn kept(stored: Value, known: Value, later: Value) -> Value {
        let bytes = |value: Value| value.to_string().into_bytes();
        let later = bytes(later);
        match UnknownFields::between(&bytes(stored), &bytes(known)) {
            Some(unknown) => serde_json::from_slice(&unknown.merge_into(&later)).unwrap(),
            None => serde_json::from_slice(&later).unwrap(),
        }
    }

    #[test]
    fn what_a_newer_version_added_is_kept_at_every_depth() {
        let stored = json!({"a": 1, "new": [1], "disks": [
            {"name": "root", "size": 1, "new": "x"}, {"name": "data", "size": 2, "new": "y"},
        ], "spec": {"b": 1, "new": {"c": 2}}});
        let known =
            json!({"a": 1, "disks": [{"name": "root", "size": 1}, {"name": "data", "size": 2}], "spec": {"b": 1}});
        let later =
            json!({"a": 7, "disks": [{"name": "data", "size": 3}, {"name": "swap", "size": 4}], "spec": {"b": 2}});
        let expected = json!({"a": 7, "new": [1], "disks": [
            {"name": "data", "size": 3, "new": "y"}, {"name": "swap", "size": 4},
        ], "spec": {"b": 2, "new": {"c": 2}}});
        assert_eq!(kept(stored, known, later), expected);
    }

    #[test]
    fn what_is_another_variant_by_now_takes_nothing_with_it() {
        let stored = json!({"state": {"paused": {"cause": "asked", "new": 1}}});
        let known = json!({"state": {"paused": {"cause": "asked"}}});
        let later = json!({"state": {"failed": {"reason": "x"}}});
        assert_eq!(kept(stored.clone(), known.clone(), later.clone()), later);
        let later = json!({"state": "running"});
        assert_eq!(kept(stored, known, later.clone()), later);
    }

    #[test]
    fn a_value_of_this_version_has_nothing_unknown() {
        assert_eq!(UnknownFields::between(b"{\"a\":1}", b"{\"a\":1}"), None);
        // An older version did not write a field that has a default now.
        assert_eq!(UnknownFields::between(b"{\"a\":1}", b"{\"a\":1,\"b\":null}"), None);
    }
}
