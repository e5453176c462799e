//! Runs other programs and reports that on stderr.

use std::ffi::OsStr;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};

use anyhow::{Context, Result, bail};

/// Reports the next step on stderr. Stdout is reserved for results.
pub fn announce(text: &str) {
    eprintln!("==> {text}");
}

/// Runs a program to its end and fails unless it succeeded.
pub fn run(what: &str, command: &mut Command) -> Result<()> {
    announce(what);
    let status = command
        .status()
        .with_context(|| format!("{what}: cannot start {}", command.get_program().display()))?;
    if !status.success() {
        bail!("{what}: {status}");
    }
    Ok(())
}

/// Replaces this process with a program, so that its last lines and its exit status are the result.
pub fn exec(mut command: Command) -> Result<ExitCode> {
    let error = command.exec();
    Err(error).with_context(|| format!("cannot run {}", command.get_program().display()))
}

/// Whether a program can be started and succeeds. Its output is hidden.
pub fn succeeds(command: &mut Command) -> bool {
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .is_ok_and(|status| status.success())
}

/// Finds a program as a shell would, and also in the administrators' directories, which are often missing from the
/// search path of other users.
pub fn find_program(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    find_in_path(name, &path).or_else(|| find_in_path(name, OsStr::new("/usr/local/sbin:/usr/sbin:/sbin")))
}

fn find_in_path(name: &str, path: &OsStr) -> Option<PathBuf> {
    std::env::split_paths(path)
        .map(|directory| directory.join(name))
        .find(|candidate| candidate.is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_is_found_only_where_it_is() {
        assert!(find_program("sh").is_some());
        assert!(find_program("no-such-program-anywhere").is_none());
    }

    #[test]
    fn a_failing_step_names_itself() {
        let error = run("the impossible", &mut Command::new("false")).unwrap_err();
        assert!(format!("{error:#}").starts_with("the impossible: "), "{error:#}");
    }
}
