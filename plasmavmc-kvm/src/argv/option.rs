//! Writes QEMU's options so that no value can become an option of its own.
//!
//! QEMU parses two notations in its arguments. We use JSON wherever QEMU accepts it, because a value cannot escape from it. In
//! `key=value,...` a comma ends the value unless it is doubled. Only this file builds either notation, and control
//! characters are refused before they get here.

use std::fmt::Write as _;
use std::path::Path;

use serde_json::{Map, Value};

use crate::refused::{PreflightError, PreflightReason};

/// QEMU reads the lines of a configuration file into 1024 bytes, with a null byte at the end.
const MAX_CONFIG_LINE_BYTES: usize = 1023;

/// A list of arguments under construction.
#[derive(Debug, Default)]
pub(super) struct ArgvBuilder(Vec<String>);

impl ArgvBuilder {
    pub fn push_flag(&mut self, option: &str) {
        self.0.push(option.to_owned());
    }

    /// An option whose whole value QEMU takes literally.
    pub fn push_option(&mut self, option: &str, value: impl Into<String>) {
        self.push_flag(option);
        self.0.push(value.into());
    }

    /// An option with a list of keys and values.
    pub fn push_key_values(&mut self, option: &str, pairs: &[(&str, &str)]) {
        let mut text = String::new();
        for (key, value) in pairs {
            let separator = if text.is_empty() { "" } else { "," };
            // Writing to a string cannot fail.
            let _ = write!(text, "{separator}{key}={}", value.replace(',', ",,"));
        }
        self.push_option(option, text);
    }

    pub fn push_json(&mut self, option: &str, value: &QemuObject) {
        self.push_option(option, Value::Object(value.0.clone()).to_string());
    }

    pub fn into_args(self) -> Vec<String> {
        self.0
    }
}

/// A QEMU object in JSON, which has the same form on the command line and over QMP.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct QemuObject(Map<String, Value>);

impl QemuObject {
    /// `kind` is the key that QEMU uses for the object's kind: driver, type or qom-type.
    pub fn new(kind: &str, name: &str) -> Self {
        Self(Map::new()).with(kind, name)
    }

    /// A device that the guest sees.
    pub fn device(driver: &str, id: impl Into<Value>) -> Self {
        Self::new("driver", driver).with("id", id)
    }

    pub fn block_node(driver: &str, name: impl Into<Value>) -> Self {
        Self::new("driver", driver).with("node-name", name)
    }

    #[must_use]
    pub fn with(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.0.insert(key.to_owned(), value.into());
        self
    }

    #[must_use]
    pub fn with_optional(self, key: &str, value: Option<impl Into<Value>>) -> Self {
        match value {
            Some(value) => self.with(key, value),
            None => self,
        }
    }

    pub fn into_value(self) -> Value {
        Value::Object(self.0)
    }
}

/// The text of a file for `-readconfig` that sets one property of the machine. `None` if that format cannot hold the
/// value: it has no escapes.
pub(super) fn machine_config(key: &str, value: &str) -> Option<String> {
    let line = format!("{key} = \"{value}\"\n");
    if value.contains('"') || line.len() > MAX_CONFIG_LINE_BYTES {
        return None;
    }
    Some(format!("[machine]\n{line}"))
}

/// A path as text that QEMU interprets in the same way as we do.
pub(super) fn path_text<'a>(field: &str, path: &'a Path) -> Result<&'a str, PreflightError> {
    let refuse = |problem| {
        let text = path.to_string_lossy().into_owned();
        PreflightReason::UnsafeText { text, problem }.for_field(field)
    };
    let text = path.to_str().ok_or_else(|| refuse("is not UTF-8"))?;
    if text.contains(char::is_control) {
        Err(refuse("contains a control character"))
    } else if !path.is_absolute() {
        // QEMU resolves paths in its runtime directory, and would parse `nbd:...` as a protocol.
        Err(refuse("is not an absolute path"))
    } else {
        Ok(text)
    }
}
