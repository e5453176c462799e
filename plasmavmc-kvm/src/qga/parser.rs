//! Parses the agent's responses, without a channel.
//!
//! Must never: accept a line as a response if it began before the last sync was echoed, or buffer more of a line than
//! the limit.

use serde_json::Value;

use super::response::SMALL_LIMIT;
use crate::answer::{Answer, AnswerLimit};
use crate::qmp::ErrorReply;

/// A byte that no JSON text contains: it ends any incomplete line.
pub(super) const DELIMITER: u8 = 0xFF;

/// What we are waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ParserState {
    Idle,
    Syncing {
        id: u64,
    },
    AwaitingResponse,
    /// We sent a command that has no response on success, followed by a sync.
    Confirming {
        id: u64,
    },
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum AgentReply {
    /// The agent is there, and all responses to earlier commands have been read.
    Synced,
    Response(Result<Value, ErrorReply>),
    /// The command before the confirming sync was not refused.
    Confirmed,
    /// The response exceeds the limit.
    TooLong,
}

pub(super) struct ResponseParser {
    phase: ParserState,
    line: Answer,
    /// The line began with the delimiter.
    is_delimited: bool,
    /// The line cannot be parsed: it is too long, or its beginning is missing.
    is_corrupt: bool,
    limit: AnswerLimit,
}

impl ResponseParser {
    pub fn new() -> Self {
        Self {
            phase: ParserState::Idle,
            line: Answer::default(),
            is_delimited: false,
            is_corrupt: false,
            limit: SMALL_LIMIT,
        }
    }

    /// Returns the sync to send. Everything before its echo belongs to earlier commands.
    pub fn start_sync(&mut self, id: u64) -> Vec<u8> {
        self.phase = ParserState::Syncing { id };
        self.limit = SMALL_LIMIT;
        let mut frame = vec![DELIMITER];
        frame.extend(encode_command("guest-sync-delimited", &serde_json::json!({ "id": id })));
        frame
    }

    /// A command was sent, and its response is the next line.
    pub fn expect_response(&mut self, limit: AnswerLimit) {
        self.limit = limit;
        self.phase = ParserState::AwaitingResponse;
    }

    /// A command is sent that has a response only if it is refused. Returns the sync to send after it.
    pub fn expect_error_or_sync(&mut self, id: u64) -> Vec<u8> {
        self.phase = ParserState::Confirming { id };
        encode_command("guest-sync", &serde_json::json!({ "id": id }))
    }

    /// Stops waiting for a response.
    pub fn cancel_wait(&mut self) {
        self.phase = ParserState::Idle;
    }

    /// The connection was replaced by a new one.
    pub fn reset(&mut self) {
        self.phase = ParserState::Idle;
        self.end_line();
    }

    /// Some bytes were lost here.
    pub fn discard_line(&mut self) {
        self.is_corrupt = true;
        self.line = Answer::default();
    }

    pub fn parse_bytes(&mut self, mut bytes: &[u8]) -> Vec<AgentReply> {
        let mut parsed = Vec::new();
        while let Some(end) = bytes.iter().position(|&byte| byte == b'\n' || byte == DELIMITER) {
            parsed.extend(self.append_to_line(&bytes[..end]));
            if bytes[end] == DELIMITER {
                self.end_line();
                self.is_delimited = true;
            } else {
                parsed.extend(self.parse_line());
                self.end_line();
            }
            bytes = &bytes[end + 1..];
        }
        parsed.extend(self.append_to_line(bytes));
        parsed
    }

    fn append_to_line(&mut self, bytes: &[u8]) -> Option<AgentReply> {
        if self.is_corrupt || self.phase == ParserState::Idle {
            // Nothing is kept while no response is expected. If we start reading in the middle of a line, the line is
            // unusable.
            self.is_corrupt |= !bytes.is_empty();
            return None;
        }
        if self.line.append(bytes, self.limit).is_err() {
            self.discard_line();
            let waited_for = self.phase == ParserState::AwaitingResponse;
            return waited_for.then(|| {
                self.phase = ParserState::Idle;
                AgentReply::TooLong
            });
        }
        None
    }

    fn end_line(&mut self) {
        self.line = Answer::default();
        self.is_delimited = false;
        self.is_corrupt = false;
    }

    fn parse_line(&mut self) -> Option<AgentReply> {
        if self.is_corrupt {
            return None;
        }
        let Ok(Value::Object(mut answer)) = serde_json::from_slice(self.line.text()) else {
            return None;
        };
        let echoes = |id: u64, answer: &serde_json::Map<String, Value>| answer.get("return") == Some(&id.into());
        let parsed = match self.phase {
            ParserState::Idle => return None,
            ParserState::Syncing { id } if self.is_delimited && echoes(id, &answer) => AgentReply::Synced,
            ParserState::Syncing { .. } => return None,
            // A delimited line is the echo of an earlier sync, whatever else it contains.
            ParserState::AwaitingResponse | ParserState::Confirming { .. } if self.is_delimited => return None,
            ParserState::Confirming { id } if echoes(id, &answer) => AgentReply::Confirmed,
            ParserState::AwaitingResponse | ParserState::Confirming { .. } => {
                match (answer.remove("error"), answer.remove("return")) {
                    (Some(error), _) => AgentReply::Response(Err(ErrorReply::from_error(&error))),
                    (None, Some(value)) if self.phase == ParserState::AwaitingResponse => {
                        AgentReply::Response(Ok(value))
                    }
                    (None, _) => return None,
                }
            }
        };
        self.phase = ParserState::Idle;
        Some(parsed)
    }
}

/// Serialises a command.
pub(super) fn encode_command(name: &str, arguments: &Value) -> Vec<u8> {
    let whole = if arguments.is_null() {
        serde_json::json!({ "execute": name })
    } else {
        serde_json::json!({ "execute": name, "arguments": arguments })
    };
    let mut frame = whole.to_string().into_bytes();
    frame.push(b'\n');
    frame
}

#[cfg(test)]
mod tests;
