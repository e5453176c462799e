//! Tells the cluster which settings a command names. It leaves the others alone.

use prost_types::FieldMask;

/// Collects the names of the fields while a request is filled in.
#[derive(Debug, Default)]
pub struct UpdateMask(Vec<String>);

impl UpdateMask {
    pub fn add(&mut self, field: &str) {
        self.0.push(field.to_owned());
    }

    /// Returns the value of an option, and names its field if the option was given.
    pub fn value_or<T>(&mut self, field: &str, given: Option<T>, default: T) -> T {
        if given.is_some() {
            self.add(field);
        }
        given.unwrap_or(default)
    }

    pub fn value<T: Default>(&mut self, field: &str, given: Option<T>) -> T {
        self.value_or(field, given, T::default())
    }

    /// The same for a repeatable option. An empty value clears the list.
    pub fn list(&mut self, field: &str, mut given: Vec<String>) -> Vec<String> {
        if !given.is_empty() {
            self.add(field);
        }
        given.retain(|value| !value.is_empty());
        given
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl From<UpdateMask> for FieldMask {
    fn from(mask: UpdateMask) -> Self {
        Self { paths: mask.0 }
    }
}
