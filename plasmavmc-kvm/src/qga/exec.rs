//! Runs programs in a guest.
//!
//! The agent starts a program and returns its process id. Its result has to be polled for, and the agent reports it
//! only once.

use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::json;

use super::agent::Agent;
use super::answer::Limit;
use super::error::QgaError;
use super::owner::Expect;

/// A program to run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Exec {
    pub path: String,
    pub args: Vec<String>,
    /// `NAME=value`; the agent's own environment if empty.
    pub env: Vec<String>,
    pub input: Vec<u8>,
    /// How much of each of the two outputs is kept. The agent has its own limit of 16 MB.
    pub output_limit_bytes: usize,
}

/// How a program ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExecEnd {
    Exited(i64),
    /// By a signal, or on Windows by an exception.
    Signalled(i64),
    /// The agent did not report it.
    Unknown,
}

/// An output of a program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Captured {
    pub bytes: Vec<u8>,
    /// The output was longer.
    pub truncated: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExecOutcome {
    pub end: ExecEnd,
    pub stdout: Captured,
    pub stderr: Captured,
}

#[derive(Deserialize)]
struct Started {
    pid: i64,
}

/// The agent's response. The outputs remain encoded until they are decoded up to the caller's limit.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Status {
    exited: bool,
    exitcode: Option<i64>,
    signal: Option<i64>,
    #[serde(default)]
    out_data: String,
    #[serde(default)]
    err_data: String,
    #[serde(default)]
    out_truncated: bool,
    #[serde(default)]
    err_truncated: bool,
}

/// The interval between two polls: short at first, since most programs end quickly.
const FIRST_PAUSE: Duration = Duration::from_millis(5);
const LONGEST_PAUSE: Duration = Duration::from_millis(500);
/// For one answer, with all output. An agent that was restarted owes none, and nobody else gets a turn while this waits.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);

impl Exec {
    pub fn new(path: impl Into<String>) -> Self {
        Self {
            path: path.into(),
            args: Vec::new(),
            env: Vec::new(),
            input: Vec::new(),
            output_limit_bytes: 1024 * 1024,
        }
    }

    #[must_use]
    pub fn args(mut self, args: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.args.extend(args.into_iter().map(Into::into));
        self
    }
}

impl Agent {
    /// Runs a program and waits for its end. The deadline ends only the wait, not the program, because the agent cannot
    /// end a program.
    pub async fn exec(&self, exec: &Exec, within: Duration) -> Result<ExecOutcome, QgaError> {
        let deadline = Instant::now() + within;
        let mut arguments = json!({ "path": exec.path, "arg": exec.args, "capture-output": true });
        if !exec.env.is_empty() {
            arguments["env"] = json!(exec.env);
        }
        if !exec.input.is_empty() {
            arguments["input-data"] = json!(STANDARD.encode(&exec.input));
        }
        let started = self
            .execute_raw("guest-exec", arguments, within.min(ANSWER_WITHIN))
            .await?;
        let Started { pid } = self.understood("guest-exec", Started::deserialize(started))?;
        let mut pause = FIRST_PAUSE;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(QgaError::StillRunning {
                    vm: self.vm(),
                    path: exec.path.clone(),
                    pid,
                    after: within,
                });
            }
            let answer_within = left.min(ANSWER_WITHIN);
            match self.exec_outcome(pid, exec.output_limit_bytes, answer_within).await {
                Ok(Some(outcome)) => return Ok(outcome),
                Ok(None) => {}
                // The program keeps running while its agent cannot be reached for a moment.
                Err(error) if error.is_momentary() => {}
                Err(source) => {
                    return Err(QgaError::Untold {
                        vm: self.vm(),
                        path: exec.path.clone(),
                        pid,
                        source: Box::new(source),
                    });
                }
            }
            // The agent cannot notify us.
            tokio::time::sleep(pause.min(left)).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }

    /// The result of a program that was started; `None` while it runs. The agent reports it only once.
    pub async fn exec_outcome(
        &self,
        pid: i64,
        output_limit_bytes: usize,
        within: Duration,
    ) -> Result<Option<ExecOutcome>, QgaError> {
        const COMMAND: &str = "guest-exec-status";
        let expect = Expect::Answer(Limit::for_output(output_limit_bytes));
        let status = self.ask(COMMAND, json!({ "pid": pid }), expect, within).await?;
        let status = self.understood(COMMAND, Status::deserialize(status))?;
        if !status.exited {
            return Ok(None);
        }
        let end = match (status.exitcode, status.signal) {
            (_, Some(signal)) => ExecEnd::Signalled(signal),
            (Some(code), None) => ExecEnd::Exited(code),
            (None, None) => ExecEnd::Unknown,
        };
        let captured = |text: &str, truncated| self.captured(COMMAND, text, truncated, output_limit_bytes);
        Ok(Some(ExecOutcome {
            end,
            stdout: captured(&status.out_data, status.out_truncated)?,
            stderr: captured(&status.err_data, status.err_truncated)?,
        }))
    }

    fn captured(&self, command: &str, text: &str, truncated: bool, limit_bytes: usize) -> Result<Captured, QgaError> {
        let mut bytes = self.decoded(command, text)?;
        let is_longer = bytes.len() > limit_bytes;
        bytes.truncate(limit_bytes);
        Ok(Captured {
            bytes,
            truncated: truncated || is_longer,
        })
    }

    pub(super) fn decoded(&self, command: &str, text: &str) -> Result<Vec<u8>, QgaError> {
        let decoded = STANDARD.decode(text);
        self.understood(command, decoded.map_err(serde::de::Error::custom))
    }

    pub(super) fn understood<T>(&self, command: &str, read: Result<T, serde_json::Error>) -> Result<T, QgaError> {
        read.map_err(|error| QgaError::Unexpected {
            vm: self.vm(),
            command: command.to_owned(),
            source: error.into(),
        })
    }
}
