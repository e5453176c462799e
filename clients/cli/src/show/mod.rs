//! Writes to standard output and standard error.
//!
//! Standard output contains only the result, so that it can be piped. Everything else (progress, notes, questions,
//! failures) goes to standard error.

mod access;
mod age;
mod backups;
mod cluster;
mod detail;
mod drill;
mod event;
mod guests;
mod host;
mod images;
mod operations;
mod table;
mod usage;
mod vms;
mod volume;

use std::io;
use std::io::{IsTerminal, Write};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anstream::{AutoStream, ColorChoice};
use plasmavmc_json::{ApiMessage, Node, to_node};
use serde::Serialize;

use crate::args::{GlobalArgs, OutputFormat};
use crate::failure::Failure;

pub use access::{limits_text, role_name, tokens_table, users_table};
pub use age::{age, format_duration_ms, format_timestamp};
pub use backups::{
    backup_files_table, backup_states_table, backups_table, plans_table, short_id, snapshots_table, take_over_text,
    targets_table,
};
pub use cluster::{host_loss_table, members_table, status_text, timings_table};
pub use drill::drill_text;
pub use event::event_line;
pub use guests::{agent_is_ok, channel_text, health_text, info_text};
pub use host::{devices_text, host_details_text, host_text, hosts_table, moves_table, networks_table, pools_table};
pub use images::{catalogue_table, images_table};
pub use operations::{item_line, operation_text, operations_table};
pub use table::{Cell, CellStyle, Table, printable_text};
pub use usage::usage_text;
pub use vms::{explain_text, private_addresses, state_name, vm_line, vm_text, vms_table};
pub use volume::volumes_table;

/// The output settings of this command.
#[derive(Debug, Clone, Copy)]
pub struct Printer {
    pub format: OutputFormat,
    pub quiet: bool,
    pub colours: bool,
    /// Standard error is a terminal, so a line can be updated in place.
    pub is_terminal: bool,
    pub now_ms: u64,
}

impl Printer {
    pub fn new(global: &GlobalArgs) -> Self {
        Self {
            format: global.output,
            quiet: global.quiet,
            colours: !global.no_color && AutoStream::choice(&io::stdout()) != ColorChoice::Never,
            is_terminal: io::stderr().is_terminal(),
            now_ms: now_ms(),
        }
    }

    /// Whether notes and progress are printed. They are for people.
    pub fn shows_notes(&self) -> bool {
        !self.quiet && self.format == OutputFormat::Table
    }

    /// Whether `--quiet` reduces the result to ids. JSON and YAML are always complete.
    pub fn prints_only_ids(&self) -> bool {
        self.quiet && self.format == OutputFormat::Table
    }

    /// Prints one message: as text for people, otherwise in full.
    pub fn print_message<M: ApiMessage>(&self, message: &M, text: impl FnOnce() -> String) -> Result<(), Failure> {
        match self.format {
            OutputFormat::Table => print(&text()),
            form => print(&serialize(form, &to_node(message))),
        }
    }

    /// Prints a list of messages.
    pub fn print_list<M: ApiMessage>(&self, messages: &[M], text: impl FnOnce() -> String) -> Result<(), Failure> {
        match self.format {
            OutputFormat::Table => print(&text()),
            form => print(&serialize(form, &messages.iter().map(to_node).collect::<Node>())),
        }
    }

    /// Prints one message of an endless stream: as one line, or as a YAML document of its own.
    pub fn print_streamed(&self, node: impl FnOnce() -> Node, text: impl FnOnce() -> String) -> Result<(), Failure> {
        match self.format {
            OutputFormat::Table => print(&text()),
            OutputFormat::Json => print(&serde_json::to_string(&node()).unwrap_or_default()),
            OutputFormat::Yaml => print(&format!("---\n{}", serialize(OutputFormat::Yaml, &node()))),
        }
    }

    /// Prints any other value.
    pub fn print_value(&self, value: &impl Serialize, text: impl FnOnce() -> String) -> Result<(), Failure> {
        match self.format {
            OutputFormat::Table => print(&text()),
            form => print(&serialize(form, value)),
        }
    }

    /// Prints additional information for people. Programs and `--quiet` get none.
    pub fn print_note(&self, text: &str) {
        if self.shows_notes() {
            print_warning(text);
        }
    }

    pub fn print_error(&self, failure: &Failure) {
        let text = match self.format {
            OutputFormat::Table => failure.to_text(),
            OutputFormat::Json | OutputFormat::Yaml => failure.to_json().to_string(),
        };
        let _ = writeln!(io::stderr(), "{text}");
    }
}

fn serialize(form: OutputFormat, value: &impl Serialize) -> String {
    // Plain values have a JSON and a YAML form.
    match form {
        OutputFormat::Yaml => serde_yaml_ng::to_string(value)
            .unwrap_or_default()
            .trim_end()
            .to_owned(),
        OutputFormat::Table | OutputFormat::Json => {
            // JSON allows the control characters from U+007F on as they are, and terminals act on them.
            let json = serde_json::to_string_pretty(value).unwrap_or_default();
            ('\u{7f}'..='\u{9f}').fold(json, |json, c| json.replace(c, &format!("\\u{:04x}", u32::from(c))))
        }
    }
}

/// Prints to standard error in every output format, also with `--quiet`.
pub fn print_warning(text: &str) {
    // If standard error is closed, nobody can be informed about it.
    let _ = writeln!(io::stderr(), "{}", without_escapes(text));
}

/// Notes and questions quote files and servers, which must not control the terminal.
pub fn without_escapes(text: &str) -> String {
    text.replace(|letter: char| letter.is_control() && letter != '\n', " ")
}

/// Prints a text and a newline. If the reader has closed the output, the command ends silently.
pub fn print(text: &str) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    let mut write = || {
        out.write_all(text.as_bytes())?;
        if !text.ends_with('\n') && !text.is_empty() {
            out.write_all(b"\n")?;
        }
        out.flush()
    };
    write().map_err(|error| Failure::io("write to standard output", error))
}

pub fn now_ms() -> u64 {
    millis(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;
