//! Reads and writes files of a guest.
//!
//! The agent's file handles stay open until they are closed, and their number is limited. So a handle is closed when it
//! goes out of scope, also after an error.

use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;
use serde_json::{Value, json};

use super::agent::QgaClient;
use super::error::QgaError;

/// The amount of data per command: small, so that other commands can run in between.
const CHUNK_BYTES: usize = 64 * 1024;
/// The timeout for closing a handle when no caller waits for it.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The content that was read from a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileContent {
    pub bytes: Vec<u8>,
    /// The file is longer.
    pub truncated: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct FileReadReply {
    #[serde(default)]
    buf_b64: String,
    eof: bool,
}

#[derive(Deserialize)]
struct FileWriteReply {
    count: usize,
}

/// An open file in the guest.
#[derive(Debug)]
pub struct OpenFile<'a> {
    agent: &'a QgaClient,
    handle: i64,
    is_open: bool,
    deadline: Instant,
}

impl QgaClient {
    /// Reads a file up to a limit.
    pub async fn read_file(&self, path: &str, limit_bytes: usize, timeout: Duration) -> Result<FileContent, QgaError> {
        let mut file = OpenFile::open(self, path, "r", timeout).await?;
        let mut bytes = Vec::new();
        let truncated = loop {
            // One byte more than requested shows whether there is more.
            let count = (limit_bytes + 1 - bytes.len()).min(CHUNK_BYTES);
            let (read, is_end) = file.read_chunk(count).await?;
            bytes.extend(read);
            if bytes.len() > limit_bytes {
                bytes.truncate(limit_bytes);
                break true;
            }
            if is_end {
                break false;
            }
        };
        file.close().await?;
        Ok(FileContent { bytes, truncated })
    }

    /// Replaces the content of a file. Only success means that the file is complete, as far as the guest's file system
    /// guarantees it; after a failure it may contain a part of the data.
    pub async fn write_file(&self, path: &str, bytes: &[u8], timeout: Duration) -> Result<(), QgaError> {
        let mut file = OpenFile::open(self, path, "w", timeout).await?;
        file.append(bytes).await?;
        file.flush_and_close(timeout).await
    }
}

impl<'a> OpenFile<'a> {
    /// `mode` as for `fopen`.
    pub async fn open(agent: &'a QgaClient, path: &str, mode: &str, timeout: Duration) -> Result<Self, QgaError> {
        const COMMAND: &str = "guest-file-open";
        let deadline = Instant::now() + timeout;
        let opened = agent
            .execute_raw(COMMAND, json!({ "path": path, "mode": mode }), timeout)
            .await?;
        Ok(Self {
            handle: agent.map_parse_error(COMMAND, i64::deserialize(opened))?,
            agent,
            is_open: true,
            deadline,
        })
    }

    /// The next part of the file; empty at its end.
    pub async fn read(&mut self, timeout: Duration) -> Result<Vec<u8>, QgaError> {
        self.deadline = Instant::now() + timeout;
        Ok(self.read_chunk(CHUNK_BYTES).await?.0)
    }

    pub async fn write(&mut self, bytes: &[u8], timeout: Duration) -> Result<(), QgaError> {
        self.deadline = Instant::now() + timeout;
        self.append(bytes).await
    }

    /// Closes a file that was written. Only success means that the file is complete.
    pub async fn flush_and_close(mut self, timeout: Duration) -> Result<(), QgaError> {
        self.deadline = Instant::now() + timeout;
        self.run_file_command("guest-file-flush", json!({})).await?;
        self.close().await
    }

    /// The next bytes, and whether the file ends there.
    async fn read_chunk(&mut self, count: usize) -> Result<(Vec<u8>, bool), QgaError> {
        const COMMAND: &str = "guest-file-read";
        let chunk = self.run_file_command(COMMAND, json!({ "count": count })).await?;
        let chunk = self.agent.map_parse_error(COMMAND, FileReadReply::deserialize(chunk))?;
        let read = self.agent.decode_base64(COMMAND, &chunk.buf_b64)?;
        let is_end = chunk.eof || read.is_empty();
        Ok((read, is_end))
    }

    async fn append(&mut self, mut bytes: &[u8]) -> Result<(), QgaError> {
        const COMMAND: &str = "guest-file-write";
        while !bytes.is_empty() {
            let chunk = &bytes[..bytes.len().min(CHUNK_BYTES)];
            let arguments = json!({ "buf-b64": STANDARD.encode(chunk) });
            let written = self.run_file_command(COMMAND, arguments).await?;
            let written = self
                .agent
                .map_parse_error(COMMAND, FileWriteReply::deserialize(written))?;
            if written.count == 0 || written.count > chunk.len() {
                let problem = format!("{} of {} bytes written", written.count, chunk.len());
                return self
                    .agent
                    .map_parse_error(COMMAND, Err(serde::de::Error::custom(problem)));
            }
            bytes = &bytes[written.count..];
        }
        Ok(())
    }

    async fn run_file_command(&mut self, name: &str, mut arguments: Value) -> Result<Value, QgaError> {
        arguments["handle"] = self.handle.into();
        let left = self.deadline.saturating_duration_since(Instant::now());
        self.agent.execute_raw(name, arguments, left).await
    }

    pub async fn close(mut self) -> Result<(), QgaError> {
        self.run_file_command("guest-file-close", json!({})).await?;
        self.is_open = false;
        Ok(())
    }
}

impl Drop for OpenFile<'_> {
    fn drop(&mut self) {
        if self.is_open {
            let arguments = json!({ "handle": self.handle });
            self.agent
                .request_detached("guest-file-close", arguments, CLOSE_TIMEOUT);
        }
    }
}
