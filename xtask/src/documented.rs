//! Tests that the commands in the documentation and in `tests/proofs.toml` exist, with all their options.

use std::ffi::OsString;

use clap::Parser;
use clap::error::ErrorKind;

use crate::catalog::{SEED, cases};
use crate::checkout::{Checkout, Profile};
use crate::{Cli, remote, tidy};

/// In halves, so that this file names no command by accident.
const COMMAND_PREFIX: &str = concat!("cargo ", "xtask ");

/// The arguments of each command in a text, up to the first placeholder. In backticks, a command may span lines.
fn extract_commands(text: &str) -> Vec<Vec<&str>> {
    let arguments = |(at, _)| {
        let quoted = text[..at].ends_with('`');
        let rest: &str = &text[at + COMMAND_PREFIX.len()..];
        let ends = if quoted { ['`', '`'] } else { ['\n', '"'] };
        let rest = rest.split(ends).next().unwrap_or_default();
        let rest = if quoted {
            rest
        } else {
            rest.split("  ").next().unwrap_or_default()
        };
        let words = rest
            .split_whitespace()
            .filter(|word| !["//!", "///", "//", "\\"].contains(word));
        let is_literal = |word: &&str| {
            word.chars()
                .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || "-_./,:".contains(c))
        };
        words.take_while(is_literal).collect()
    };
    text.match_indices(COMMAND_PREFIX).map(arguments).collect()
}

/// Runs a program that a command is passed on to.
fn forwarded_help(checkout: &Checkout, name: &str, arguments: &[&str]) -> Result<String, String> {
    let arguments: Vec<OsString> = arguments
        .iter()
        .filter(|word| **word != "help")
        .chain(&["--help"])
        .map(OsString::from)
        .collect();
    let mut command =
        remote::forwarded_command(checkout, Profile::Dev, name, &arguments).map_err(|error| error.to_string())?;
    let output = command
        .output()
        .expect("`cargo xtask check` builds the programs of the tests");
    if output.status.success() {
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).into_owned())
    }
}

/// A parser refuses what it does not know before it reaches `--help` at the end.
fn check_command_exists(checkout: &Checkout, words: &[&str]) -> Result<(), String> {
    if let [name @ ("torture" | "bench" | "sim" | "scenario"), arguments @ ..] = words {
        let arguments = arguments.strip_prefix(&["--release"]).unwrap_or(arguments);
        return forwarded_help(checkout, name, arguments).map(drop);
    }
    match Cli::try_parse_from([&["xtask"], words, &["--help"]].concat()) {
        Err(error) if error.kind() != ErrorKind::DisplayHelp => Err(error.to_string()),
        _ => Ok(()),
    }
}

#[test]
fn every_command_that_a_document_names_exists() {
    let checkout = Checkout::find().unwrap();
    let (mut count, mut wrong) = (0, Vec::new());
    for source in tidy::read_sources(&checkout.root).unwrap() {
        // Markdown may also break a line between the two words. Help texts end their lines with an escape.
        let text = source
            .text
            .replace("cargo\nxtask", COMMAND_PREFIX.trim_end())
            .replace("xtask\n", "xtask ")
            .replace("\\n", "\n");
        for words in extract_commands(&text) {
            count += 1;
            let error = check_command_exists(&checkout, &words).err();
            wrong.extend(error.map(|error| format!("{}: {}: {error}", source.path, words.join(" "))));
        }
    }
    assert!(
        count > 50 && wrong.is_empty(),
        "of {count} commands:\n{}",
        wrong.join("\n")
    );
}

#[test]
fn commands_kinds_and_options_that_do_not_exist_are_found() {
    let checkout = Checkout::find().unwrap();
    for line in [
        "nothing",
        "test --nothing",
        "prove kv\nnothing",
        "torture nothing",
        "bench disk --nothing",
        "sim nothing",
    ] {
        let text = format!("Run `{COMMAND_PREFIX}{line}` first.");
        assert!(
            check_command_exists(&checkout, &extract_commands(&text)[0]).is_err(),
            "{line}"
        );
    }
}

#[test]
fn every_proof_runs_a_command_that_exists() {
    let checkout = Checkout::find().unwrap();
    for case in cases().filter(|case| !case.is_tests()) {
        let line = case.run.replace(SEED, "1");
        let words: Vec<&str> = line.split(' ').collect();
        assert_eq!(check_command_exists(&checkout, &words), Ok(()), "{line}");
    }
}

#[test]
fn every_torture_and_benchmark_is_a_proof() {
    let checkout = Checkout::find().unwrap();
    for command in ["torture", "bench"] {
        let help = forwarded_help(&checkout, command, &[]).unwrap();
        let listed = help
            .lines()
            .skip_while(|line| *line != "Commands:")
            .take_while(|line| !line.is_empty());
        // The lines that continue a description are indented further.
        let names = listed.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
        let names: Vec<&str> = names.filter(|name| !["", "help", "lab"].contains(name)).collect();
        assert!(names.len() > 5, "{help}");
        for name in names {
            let is_declared = cases().any(|case| case.runs_command(command, name));
            assert!(is_declared, "add `{command} {name}` to tests/proofs.toml");
        }
    }
}
