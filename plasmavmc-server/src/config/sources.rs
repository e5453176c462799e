//! Where settings come from: the command line, variables, and server.toml.
//!
//! They are first collected as text and then validated against each setting's declaration, so all errors are reported
//! at once, each with its origin.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::ffi::{OsStr, OsString};
use std::ops::Range;
use std::path::Path;

use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, ValueHint};
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::settings::env_var_name;

/// The text of a setting, and where it was given.
#[derive(Debug)]
pub struct RawSetting {
    /// The flag, the variable, or the line of the file.
    pub origin: String,
    pub texts: Vec<OsString>,
}

/// Values by the names of their settings.
pub type RawSettings = BTreeMap<String, RawSetting>;

/// The values of flags and variables. Relative paths start in the working directory.
pub fn settings_from_flags(matches: &ArgMatches, declared: &Command, working_dir: &Path) -> RawSettings {
    let mut values = RawSettings::new();
    for arg in declared.get_arguments() {
        let name = arg.get_id().as_str();
        let origin = match matches.value_source(name) {
            Some(ValueSource::CommandLine) => format!("--{}", arg.get_long().unwrap_or_default()),
            Some(ValueSource::EnvVariable) => env_var_name(arg),
            _ => continue,
        };
        let texts = matches.get_raw(name).into_iter().flatten();
        let texts = texts
            .map(|text| resolve_path(arg, working_dir, text.to_owned()))
            .collect();
        values.insert(name.to_owned(), RawSetting { origin, texts });
    }
    values
}

/// The settings file. Relative paths in it start in its directory.
pub struct ConfigFile<'a> {
    pub path: &'a Path,
    pub text: &'a str,
    pub base: &'a Path,
    pub problems: Vec<String>,
}

impl ConfigFile<'_> {
    /// Returns the values of the sections, and each `[[pool]]` with its location.
    pub fn read(&mut self, declared: &Command, pool: &Command) -> (RawSettings, Vec<(String, RawSettings)>) {
        let (mut values, mut pools) = (RawSettings::new(), Vec::new());
        let (root, errors) = DeTable::parse_recoverable(self.text);
        for error in errors {
            self.add_problem(error.span().unwrap_or_default(), error.message());
        }
        for (name, value) in root.get_ref() {
            let heading = format!("[{}]", name.get_ref());
            let of_section = |arg: &&Arg| arg.get_help_heading() == Some(heading.as_str());
            let settings: Vec<&Arg> = declared.get_arguments().filter(of_section).collect();
            match value.get_ref() {
                DeValue::Table(table) if !settings.is_empty() => {
                    values.extend(self.read_table(&heading, &settings, table))
                }
                DeValue::Array(tables)
                    if name.get_ref() == "pool" && tables.iter().all(|table| table.get_ref().is_table()) =>
                {
                    let settings: Vec<&Arg> = pool.get_arguments().collect();
                    for table in tables {
                        let origin = self.file_and_line(table.span());
                        let table = table.get_ref().as_table().into_iter();
                        pools
                            .extend(table.map(|table| (origin.clone(), self.read_table("[[pool]]", &settings, table))));
                    }
                }
                _ => {
                    let mut sections: Vec<&str> = declared.get_arguments().filter_map(Arg::get_help_heading).collect();
                    sections.dedup();
                    let problem = format!(
                        "unknown section {heading}; expected one of {} or [[pool]]",
                        sections.join(", ")
                    );
                    self.add_problem(name.span(), &problem);
                }
            }
        }
        (values, pools)
    }

    fn read_table(&mut self, heading: &str, settings: &[&Arg], table: &DeTable<'_>) -> RawSettings {
        let mut values = RawSettings::new();
        for (key, value) in table {
            let name = key.get_ref().as_ref();
            let Some(arg) = settings.iter().find(|arg| arg.get_id() == name) else {
                let known: Vec<&str> = settings.iter().map(|arg| arg.get_id().as_str()).collect();
                let expected = known.join(", ");
                let problem = format!("unknown setting {name} in {heading}; expected one of {expected}");
                self.add_problem(key.span(), &problem);
                continue;
            };
            let origin = format!("{}: {name}", self.file_and_line(value.span()));
            let texts = self.flag_values(value).into_iter();
            let texts = texts.map(|text| resolve_path(arg, self.base, text.into())).collect();
            values.insert(name.to_owned(), RawSetting { origin, texts });
        }
        values
    }

    /// A value as the text that a flag would have.
    fn flag_values(&self, value: &Spanned<DeValue<'_>>) -> Vec<String> {
        match value.get_ref() {
            DeValue::String(text) => vec![text.to_string()],
            DeValue::Integer(number) => vec![number.to_string()],
            DeValue::Array(items) => items.iter().flat_map(|item| self.flag_values(item)).collect(),
            _ => vec![self.text[value.span()].to_owned()],
        }
    }

    fn file_and_line(&self, span: Range<usize>) -> String {
        let line = self.text[..span.start].matches('\n').count() + 1;
        format!("{}:{line}", self.path.display())
    }

    fn add_problem(&mut self, span: Range<usize>, problem: &str) {
        self.problems.push(format!("{}: {problem}", self.file_and_line(span)));
    }
}

/// Resolves a relative path against `base`. A bare program name is kept, to be looked up in PATH.
fn resolve_path(arg: &Arg, base: &Path, text: OsString) -> OsString {
    match arg.get_value_hint() {
        // Joined to a directory, it would mean that directory.
        _ if text.is_empty() => text,
        ValueHint::AnyPath => base.join(text).into(),
        ValueHint::CommandName if Path::new(&text).components().count() > 1 => base.join(text).into(),
        _ => text,
    }
}

/// Builds the settings from these values. An invalid value is reported and replaced by its default, so that the rest
/// can be checked.
pub fn parse_settings<T: Args>(values: &RawSettings, problems: &mut Vec<String>) -> Result<T, clap::Error> {
    let mut command = T::augment_args(Command::new("settings"));
    for (name, RawSetting { origin, texts }) in values {
        command = command.mut_arg(name, |arg| {
            let mut refusals: Vec<String> = texts.iter().filter_map(|text| value_error(&arg, text)).collect();
            if texts.len() != 1 && !matches!(arg.get_action(), ArgAction::Append) {
                refusals.push("expected a single value".to_owned());
            }
            if refusals.is_empty() {
                // clap needs defaults for the lifetime of the program.
                let texts = texts.iter().map(|text| &*text.clone().leak());
                return arg.required(false).value_delimiter(None).default_values(texts);
            }
            problems.extend(refusals.iter().map(|refusal| format!("{origin}: {refusal}")));
            arg
        });
    }
    T::from_arg_matches(&command.try_get_matches_from([""])?)
}

/// Why a setting cannot have this value, according to its parser.
fn value_error(arg: &Arg, text: &OsStr) -> Option<String> {
    let value = Arg::new("value").value_parser(arg.get_value_parser().clone());
    let alone = Command::new("")
        .no_binary_name(true)
        .arg(value.allow_hyphen_values(true));
    let error = alone.try_get_matches_from([text]).err()?;
    Some(match error.source() {
        _ if text.is_empty() => "a value is required".to_owned(),
        Some(reason) => reason.to_string(),
        None => {
            let allowed = arg.get_possible_values();
            let allowed: Vec<&str> = allowed.iter().map(|value| value.get_name()).collect();
            format!("invalid value {text:?}; expected one of {}", allowed.join(", "))
        }
    })
}
