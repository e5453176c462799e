//! Parses the agent's responses, without a channel.
//!
//! Must never: accept a line as a response if it began before the last sync was echoed, or buffer more of a line than
//! the limit.

use serde_json::Value;

use super::answer::{Limit, Line};
use crate::qmp::Refusal;

/// A byte that no JSON text contains: it ends any incomplete line.
pub(super) const MARK: u8 = 0xFF;

/// What we are waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Idle,
    Syncing {
        id: u64,
    },
    Answering,
    /// We sent a command that has no response on success, followed by a sync.
    Confirming {
        id: u64,
    },
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Heard {
    /// The agent is there, and all responses to earlier commands have been read.
    Synced,
    Answer(Result<Value, Refusal>),
    /// The command before the confirming sync was not refused.
    Confirmed,
    /// The response exceeds the limit.
    TooLong,
}

pub(super) struct Conversation {
    phase: Phase,
    line: Line,
    /// The line began with a mark.
    marked: bool,
    /// The line cannot be parsed: it is too long, or its beginning is missing.
    spoilt: bool,
    limit: Limit,
}

impl Conversation {
    pub fn new() -> Self {
        Self {
            phase: Phase::Idle,
            line: Line::default(),
            marked: false,
            spoilt: false,
            limit: Limit::SMALL,
        }
    }

    /// Returns the sync to send. Everything before its echo belongs to earlier commands.
    pub fn sync(&mut self, id: u64) -> Vec<u8> {
        self.phase = Phase::Syncing { id };
        self.limit = Limit::SMALL;
        let mut frame = vec![MARK];
        frame.extend(command("guest-sync-delimited", &serde_json::json!({ "id": id })));
        frame
    }

    /// A command was sent, and its response is the next line.
    pub fn expect_answer(&mut self, limit: Limit) {
        self.limit = limit;
        self.phase = Phase::Answering;
    }

    /// A command is sent that has a response only if it is refused. Returns the sync to send after it.
    pub fn confirm(&mut self, id: u64) -> Vec<u8> {
        self.phase = Phase::Confirming { id };
        command("guest-sync", &serde_json::json!({ "id": id }))
    }

    /// Stops waiting for a response.
    pub fn give_up(&mut self) {
        self.phase = Phase::Idle;
    }

    /// The connection was replaced by a new one.
    pub fn restart(&mut self) {
        self.phase = Phase::Idle;
        self.end_line();
    }

    /// Some bytes were lost here.
    pub fn lost(&mut self) {
        self.spoilt = true;
        self.line = Line::default();
    }

    pub fn receive(&mut self, mut bytes: &[u8]) -> Vec<Heard> {
        let mut heard = Vec::new();
        while let Some(end) = bytes.iter().position(|&byte| byte == b'\n' || byte == MARK) {
            heard.extend(self.append(&bytes[..end]));
            if bytes[end] == MARK {
                self.end_line();
                self.marked = true;
            } else {
                heard.extend(self.understand());
                self.end_line();
            }
            bytes = &bytes[end + 1..];
        }
        heard.extend(self.append(bytes));
        heard
    }

    fn append(&mut self, bytes: &[u8]) -> Option<Heard> {
        if self.spoilt || self.phase == Phase::Idle {
            // Nothing is kept while no response is expected. If we start reading in the middle of a line, the line is
            // unusable.
            self.spoilt |= !bytes.is_empty();
            return None;
        }
        if !self.line.append(bytes, self.limit) {
            self.lost();
            let waited_for = self.phase == Phase::Answering;
            return waited_for.then(|| {
                self.phase = Phase::Idle;
                Heard::TooLong
            });
        }
        None
    }

    fn end_line(&mut self) {
        self.line = Line::default();
        self.marked = false;
        self.spoilt = false;
    }

    fn understand(&mut self) -> Option<Heard> {
        if self.spoilt {
            return None;
        }
        let Ok(Value::Object(mut answer)) = serde_json::from_slice(&self.line.text) else {
            return None;
        };
        let echoes = |id: u64, answer: &serde_json::Map<String, Value>| answer.get("return") == Some(&id.into());
        let heard = match self.phase {
            Phase::Idle => return None,
            Phase::Syncing { id } if self.marked && echoes(id, &answer) => Heard::Synced,
            Phase::Syncing { .. } => return None,
            // A marked line is the echo of an earlier sync, whatever else it contains.
            Phase::Answering | Phase::Confirming { .. } if self.marked => return None,
            Phase::Confirming { id } if echoes(id, &answer) => Heard::Confirmed,
            Phase::Answering | Phase::Confirming { .. } => match (answer.remove("error"), answer.remove("return")) {
                (Some(error), _) => Heard::Answer(Err(Refusal::from_error(&error))),
                (None, Some(value)) if self.phase == Phase::Answering => Heard::Answer(Ok(value)),
                (None, _) => return None,
            },
        };
        self.phase = Phase::Idle;
        Some(heard)
    }
}

/// Serialises a command.
pub(super) fn command(name: &str, arguments: &Value) -> Vec<u8> {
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
