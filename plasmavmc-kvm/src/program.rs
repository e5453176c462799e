//! Runs a short-lived QEMU tool such as `qemu-img` until it exits, with resource limits.
//!
//! These programs read images from untrusted sources. So none of them may run for long, use much memory, write much
//! output, or keep running when its caller has gone.

use std::ffi::OsString;
use std::io;
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Resource, Signal};
use tokio::io::BufReader;
use tokio::process::Child;

use crate::answer::{self, AnswerLimit};
use crate::launcher::LaunchCommandExt;
use crate::refused::{PreflightError, PreflightReason};
use crate::tool::{Tool, read_stderr};

const OUTPUT_LIMIT: AnswerLimit = AnswerLimit::new(1 << 20, 16_384);

/// The resources that one run may use.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ProcessLimits {
    pub timeout: Duration,
    pub cpu_s: u64,
    pub memory_bytes: u64,
}

impl ProcessLimits {
    /// For programs that read a few blocks at most.
    pub const SHORT_RUN: Self = Self {
        timeout: Duration::from_secs(10),
        cpu_s: 8,
        memory_bytes: 1 << 30,
    };
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ProgramError {
    #[error("{} was not found", program.display())]
    Missing { program: PathBuf },
    #[error("cannot run {}: {source}", program.display())]
    Start { program: PathBuf, source: io::Error },
    #[error("{} timed out after {} ms", program.display(), timeout.as_millis())]
    TimedOut { program: PathBuf, timeout: Duration },
    #[error("{} printed too much: {source}", program.display())]
    OutputTooLong { program: PathBuf, source: io::Error },
    /// That says nothing about the files that it was reading.
    #[error("{} was killed, perhaps because the host was short of memory", program.display())]
    Killed { program: PathBuf },
    /// The program exited with an error, or crashed.
    #[error("{message}")]
    Failed { message: String },
}

impl ProgramError {
    /// The refusal for a program that is missing or does not work.
    pub fn to_preflight_error(&self, field: &str, program: &Path) -> PreflightError {
        let program = program.display().to_string();
        let problem = self.to_string();
        match self {
            Self::Missing { .. } => PreflightReason::ProgramMissing { program }.for_field(field),
            Self::Start { source, .. } if crate::pool_fs::is_refusal(source) => {
                let problem = source.to_string();
                PreflightReason::ForbiddenInPool { problem }.for_field(field)
            }
            _ => PreflightReason::ProgramFailed { program, problem }.for_field(field),
        }
    }
}

/// Runs a program and returns what it wrote to its standard output.
pub(crate) async fn run(
    tool: Tool,
    arguments: impl IntoIterator<Item = impl Into<OsString>>,
    limits: ProcessLimits,
) -> Result<Vec<u8>, ProgramError> {
    let program = &tool.program().to_owned();
    let start_error = |source: io::Error| {
        let program = program.to_owned();
        match source.kind() {
            io::ErrorKind::NotFound => ProgramError::Missing { program },
            io::ErrorKind::TimedOut => ProgramError::TimedOut {
                program,
                timeout: limits.timeout,
            },
            _ => ProgramError::Start { program, source },
        }
    };
    let tool = tool
        .limit(Resource::Cpu, limits.cpu_s)
        .limit(Resource::As, limits.memory_bytes);
    let mut child = tool
        .command()
        .await
        .map_err(start_error)?
        .args(arguments.into_iter().map(Into::into))
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .launch()
        .await
        .map_err(start_error)?;

    // When the deadline passes, dropping the child kills it, and the runtime reaps it.
    match tokio::time::timeout(limits.timeout, collect_output(&mut child)).await {
        Err(_) => Err(ProgramError::TimedOut {
            program: program.to_owned(),
            timeout: limits.timeout,
        }),
        Ok(Err(source)) if source.kind() == io::ErrorKind::FileTooLarge => Err(ProgramError::OutputTooLong {
            program: program.to_owned(),
            source,
        }),
        Ok(Err(source)) => Err(start_error(source)),
        Ok(Ok((status, output, _))) if status.success() => Ok(output),
        Ok(Ok((status, ..))) if was_killed(status) => Err(ProgramError::Killed {
            program: program.to_owned(),
        }),
        Ok(Ok((status, _, message))) if message.is_empty() => Err(ProgramError::Failed {
            message: format!("{} ended with {status}", program.display()),
        }),
        Ok(Ok((_, _, message))) => Err(ProgramError::Failed { message }),
    }
}

fn was_killed(status: ExitStatus) -> bool {
    [Signal::KILL, Signal::TERM]
        .iter()
        .any(|it| status.signal() == Some(it.as_raw()))
}

/// Returns how the program ended, its output, and its error message.
async fn collect_output(child: &mut Child) -> io::Result<(ExitStatus, Vec<u8>, String)> {
    let stdout = BufReader::new(child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?);
    let errors = read_stderr(child.stderr.take());
    let (output, message) = tokio::try_join!(answer::read_to_end(stdout, OUTPUT_LIMIT), errors)?;
    Ok((child.wait().await?, output, message))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn shell(script: &str, limits: ProcessLimits) -> Result<Vec<u8>, ProgramError> {
        run(Tool::job("/bin/sh"), ["-c", script], limits).await
    }

    #[tokio::test]
    async fn what_it_says_and_why_it_failed_are_told_apart() {
        assert_eq!(
            shell("echo a; echo b >&2", ProcessLimits::SHORT_RUN).await.unwrap(),
            b"a\n"
        );
        let failed = shell("echo a; echo b >&2; exit 3", ProcessLimits::SHORT_RUN).await;
        assert!(matches!(failed, Err(ProgramError::Failed { message }) if message == "b"));
        let missing = run(Tool::job("/nonexistent/qemu-img"), ["info"], ProcessLimits::SHORT_RUN).await;
        assert!(matches!(missing, Err(ProgramError::Missing { .. })));
    }

    #[tokio::test]
    async fn a_program_that_is_killed_has_found_no_fault_and_one_that_crashes_says_so() {
        let killed = shell("kill -KILL $$", ProcessLimits::SHORT_RUN).await;
        assert!(matches!(killed, Err(ProgramError::Killed { .. })), "{killed:?}");
        let crashed = shell("kill -ABRT $$", ProcessLimits::SHORT_RUN).await;
        assert!(matches!(crashed, Err(ProgramError::Failed { message }) if message.contains("SIGABRT")));
    }

    #[tokio::test]
    async fn a_program_that_runs_or_talks_for_too_long_is_ended() {
        let timeout = Duration::from_millis(200);
        let slow = shell(
            "exec sleep 60",
            ProcessLimits {
                timeout,
                ..ProcessLimits::SHORT_RUN
            },
        )
        .await;
        assert!(matches!(slow, Err(ProgramError::TimedOut { .. })));
        let talkative = shell("exec yes", ProcessLimits::SHORT_RUN).await;
        assert!(matches!(talkative, Err(ProgramError::OutputTooLong { .. })));
    }
}
