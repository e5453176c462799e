//! Runs programs in a guest.
//!
//! The agent starts a program and returns its process id. Its result has to be polled for, and the agent reports it
//! only once.

use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::json;

use super::agent::QgaClient;
use super::error::QgaError;
use super::response::exec_output_limit;
use super::task::ExpectedReply;

/// A program to run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuestExec {
    pub path: String,
    pub args: Vec<String>,
    pub input: Vec<u8>,
    /// How much of each of the two outputs is kept. The agent has its own limit of 16 MB.
    pub output_limit_bytes: usize,
}

/// How a program ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExecExit {
    Exited(i64),
    /// By a signal, or on Windows by an exception.
    Signalled(i64),
    /// The agent did not report it.
    Unknown,
}

/// An output of a program.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CapturedOutput {
    pub bytes: Vec<u8>,
    /// The output was longer.
    pub truncated: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExecOutcome {
    pub end: ExecExit,
    pub stdout: CapturedOutput,
    pub stderr: CapturedOutput,
}

#[derive(Deserialize)]
struct ExecReply {
    pid: i64,
}

/// The agent's response. The outputs remain encoded until they are decoded up to the caller's limit.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct ExecStatusReply {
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
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// For one response, with all output. A restarted agent never sends it, and other commands are blocked meanwhile.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

impl GuestExec {
    pub fn new(path: impl Into<String>) -> Self {
        Self {
            path: path.into(),
            args: Vec::new(),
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

impl QgaClient {
    /// Runs a program and waits for its end. The deadline ends only the wait, not the program, because the agent cannot
    /// end a program.
    pub async fn exec(&self, exec: &GuestExec, timeout: Duration) -> Result<ExecOutcome, QgaError> {
        let deadline = Instant::now() + timeout;
        let mut arguments = json!({ "path": exec.path, "arg": exec.args, "capture-output": true });
        if !exec.input.is_empty() {
            arguments["input-data"] = json!(STANDARD.encode(&exec.input));
        }
        let started = self
            .execute_raw("guest-exec", arguments, timeout.min(RESPONSE_TIMEOUT))
            .await?;
        let ExecReply { pid } = self.map_parse_error("guest-exec", ExecReply::deserialize(started))?;
        let mut pause = MIN_POLL_INTERVAL;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(QgaError::StillRunning {
                    vm: self.vm(),
                    path: exec.path.clone(),
                    pid,
                    after: timeout,
                });
            }
            let response_timeout = left.min(RESPONSE_TIMEOUT);
            match self.exec_outcome(pid, exec.output_limit_bytes, response_timeout).await {
                Ok(Some(outcome)) => return Ok(outcome),
                Ok(None) => {}
                // The program keeps running while its agent cannot be reached for a moment.
                Err(error) if error.is_transient() => {}
                Err(source) => {
                    return Err(QgaError::ResultUnknown {
                        vm: self.vm(),
                        path: exec.path.clone(),
                        pid,
                        source: Box::new(source),
                    });
                }
            }
            // The agent cannot notify us.
            tokio::time::sleep(pause.min(left)).await;
            pause = (pause * 2).min(MAX_POLL_INTERVAL);
        }
    }

    /// The result of a program that was started; `None` while it runs. The agent reports it only once.
    pub async fn exec_outcome(
        &self,
        pid: i64,
        output_limit_bytes: usize,
        timeout: Duration,
    ) -> Result<Option<ExecOutcome>, QgaError> {
        const COMMAND: &str = "guest-exec-status";
        let expect = ExpectedReply::Response(exec_output_limit(output_limit_bytes));
        let status = self.request(COMMAND, json!({ "pid": pid }), expect, timeout).await?;
        let status = self.map_parse_error(COMMAND, ExecStatusReply::deserialize(status))?;
        if !status.exited {
            return Ok(None);
        }
        let end = match (status.exitcode, status.signal) {
            (_, Some(signal)) => ExecExit::Signalled(signal),
            (Some(code), None) => ExecExit::Exited(code),
            (None, None) => ExecExit::Unknown,
        };
        let captured = |text: &str, was_truncated: bool| -> Result<CapturedOutput, QgaError> {
            let mut bytes = self.decode_base64(COMMAND, text)?;
            let truncated = was_truncated || bytes.len() > output_limit_bytes;
            bytes.truncate(output_limit_bytes);
            Ok(CapturedOutput { bytes, truncated })
        };
        Ok(Some(ExecOutcome {
            end,
            stdout: captured(&status.out_data, status.out_truncated)?,
            stderr: captured(&status.err_data, status.err_truncated)?,
        }))
    }

    pub(super) fn decode_base64(&self, command: &str, text: &str) -> Result<Vec<u8>, QgaError> {
        let decoded = STANDARD.decode(text);
        self.map_parse_error(command, decoded.map_err(serde::de::Error::custom))
    }

    pub(super) fn map_parse_error<T>(&self, command: &str, read: Result<T, serde_json::Error>) -> Result<T, QgaError> {
        read.map_err(|error| QgaError::InvalidResponse {
            vm: self.vm(),
            command: command.to_owned(),
            source: error.into(),
        })
    }
}
