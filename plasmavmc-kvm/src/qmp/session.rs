//! The protocol without a socket: bytes and the time go in, bytes and outcomes come out.
//!
//! At most [`MAX_IN_FLIGHT`] commands are unanswered at any time, and the others wait here: if QEMU hangs in an earlier
//! command, those that were not sent are certainly not executed. A command whose deadline has passed keeps its place in
//! the window until its reply comes, because it also keeps its place in QEMU.
//!
//! Must never: reuse an id, report two results for a command, or send a second command with a descriptor before the
//! first one is answered (QEMU stores received descriptors in one place, and the first command that needs one takes
//! it).

use std::collections::{BTreeMap, VecDeque};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Instant;

use serde_json::Value;

use super::event::QmpEvent;
use super::limits::{EVENT_LIMIT, REPLY_LIMIT, reply_limit};
use super::message::QmpMessage;
use super::refusal::ErrorReply;
use crate::answer::{Answer, AnswerLimit, AnswerTooLarge};

/// Enough that QEMU never waits for the next command.
const MAX_IN_FLIGHT: usize = 7;
/// Commands that may wait for a place in the window.
const MAX_QUEUED_COMMANDS: usize = 128;

/// A command to send.
pub(super) struct SessionRequest<T> {
    pub name: String,
    /// An object, or null for none.
    pub arguments: Value,
    pub fd: Option<OwnedFd>,
    /// Out of band: QEMU executes it at once, even while it is busy with others.
    pub is_oob: bool,
    pub deadline: Instant,
    /// Returned with the outcome.
    pub token: T,
}

/// The outcome of a command.
#[derive(Debug, PartialEq)]
pub(super) enum QmpOutcome {
    Answered(Result<Value, ErrorReply>),
    /// Nothing of it was sent.
    NotSent,
    TimedOut,
}

#[derive(Debug, PartialEq)]
pub(super) enum SessionOutput<T> {
    Done {
        token: T,
        outcome: QmpOutcome,
    },
    Event(QmpEvent),
    /// A reply to a command whose outcome has already been reported.
    Late {
        id: u64,
    },
    Stray(String),
}

struct QueuedCommand<T> {
    id: u64,
    limit: AnswerLimit,
    frame: Vec<u8>,
    fd: Option<OwnedFd>,
    is_oob: bool,
    deadline: Instant,
    token: T,
}

struct InFlightCommand<T> {
    limit: AnswerLimit,
    carries_fd: bool,
    /// `None` once the deadline has passed.
    caller: Option<(Instant, T)>,
}

/// The command that is being written.
struct OutgoingFrame {
    id: u64,
    frame: Vec<u8>,
    written: usize,
    fd: Option<OwnedFd>,
}

pub(super) struct QmpSession<T> {
    line: Answer,
    next_id: u64,
    waiting: VecDeque<QueuedCommand<T>>,
    outgoing: Option<OutgoingFrame>,
    in_flight: BTreeMap<u64, InFlightCommand<T>>,
}

impl<T> QmpSession<T> {
    pub fn new() -> Self {
        Self {
            line: Answer::default(),
            next_id: 1,
            waiting: VecDeque::new(),
            outgoing: None,
            in_flight: BTreeMap::new(),
        }
    }

    /// Whether another command may be submitted.
    pub fn has_space(&self) -> bool {
        self.waiting.len() < MAX_QUEUED_COMMANDS
    }

    pub fn enqueue_command(&mut self, request: SessionRequest<T>) {
        let id = self.next_id;
        self.next_id += 1;
        let waiting = QueuedCommand {
            id,
            limit: reply_limit(&request.name),
            frame: frame(&request.name, request.arguments, id, request.is_oob),
            fd: request.fd,
            is_oob: request.is_oob,
            deadline: request.deadline,
            token: request.token,
        };
        match request.is_oob {
            true => self.waiting.push_front(waiting),
            false => self.waiting.push_back(waiting),
        }
    }

    /// Removes waiting commands whose callers have stopped waiting.
    pub fn drop_abandoned_commands(&mut self, is_abandoned: impl Fn(&T) -> bool) {
        self.waiting.retain(|waiting| !is_abandoned(&waiting.token));
    }

    /// The bytes to write now, with the descriptor that has to be sent with the first byte.
    pub fn bytes_to_send(&mut self) -> Option<(&[u8], Option<BorrowedFd<'_>>)> {
        if self.outgoing.is_none() {
            let next = self.dequeue_command()?;
            self.in_flight.insert(
                next.id,
                InFlightCommand {
                    limit: next.limit,
                    carries_fd: next.fd.is_some(),
                    caller: Some((next.deadline, next.token)),
                },
            );
            self.outgoing = Some(OutgoingFrame {
                id: next.id,
                frame: next.frame,
                written: 0,
                fd: next.fd,
            });
        }
        let outgoing = self.outgoing.as_ref()?;
        Some((
            &outgoing.frame[outgoing.written..],
            outgoing.fd.as_ref().map(AsFd::as_fd),
        ))
    }

    fn dequeue_command(&mut self) -> Option<QueuedCommand<T>> {
        let is_oob = self.waiting.front().is_some_and(|next| next.is_oob);
        if self.in_flight.len() >= MAX_IN_FLIGHT && !is_oob {
            return None;
        }
        let fd_in_flight = self.in_flight.values().any(|command| command.carries_fd);
        // The others are never reordered: QEMU executes them in the order in which they were submitted.
        self.waiting.pop_front_if(|next| next.fd.is_none() || !fd_in_flight)
    }

    /// Records that this many bytes from `transmit` were written.
    pub fn mark_sent(&mut self, bytes: usize) {
        if let Some(outgoing) = &mut self.outgoing {
            outgoing.written += bytes;
            outgoing.fd = None;
            if outgoing.written >= outgoing.frame.len() {
                self.outgoing = None;
            }
        }
    }

    /// Parses received bytes. After an error the connection cannot be used any more.
    pub fn receive_bytes(
        &mut self,
        mut bytes: &[u8],
        outputs: &mut Vec<SessionOutput<T>>,
    ) -> Result<(), AnswerTooLarge> {
        loop {
            // The id comes last in a reply, so the line may answer any of the commands.
            let limits = self.in_flight.values().map(|command| command.limit);
            let limit = limits.max_by_key(|limit| limit.bytes).unwrap_or(REPLY_LIMIT);
            let Some(rest) = self.line.append_line(bytes, limit)? else {
                return Ok(());
            };
            bytes = rest;
            let line = std::mem::take(&mut self.line);
            let text = line.text().trim_ascii_end();
            if text.is_empty() {
                continue;
            }
            let output = match QmpMessage::from_line(text) {
                QmpMessage::Event(event) => SessionOutput::Event(event),
                QmpMessage::Stray(text) => SessionOutput::Stray(text),
                QmpMessage::Greeting => SessionOutput::Stray("a second greeting".to_owned()),
                QmpMessage::Reply { id, result } => self.handle_reply(id, result),
            };
            if matches!(output, SessionOutput::Event(_) | SessionOutput::Stray(_)) {
                line.check(EVENT_LIMIT)?;
            }
            outputs.push(output);
        }
    }

    fn handle_reply(&mut self, id: u64, result: Result<Value, ErrorReply>) -> SessionOutput<T> {
        // QEMU cannot have answered a command that is not fully written yet; the real reply will come later.
        let being_written = self.outgoing.as_ref().is_some_and(|outgoing| outgoing.id == id);
        if being_written {
            return SessionOutput::Stray(format!("a reply to {id}, which has not been sent yet"));
        }
        match self.in_flight.remove(&id).map(|command| command.caller) {
            Some(Some((_, token))) => SessionOutput::Done {
                token,
                outcome: QmpOutcome::Answered(result),
            },
            Some(None) => SessionOutput::Late { id },
            // A second reply to the same command, or a reply to an id that was never sent.
            None => SessionOutput::Stray(format!("an unexpected reply to {id}")),
        }
    }

    /// The next time at which `expire` has something to do.
    pub fn next_deadline(&self) -> Option<Instant> {
        let waiting = self.waiting.iter().map(|waiting| waiting.deadline);
        let sent = self.in_flight.values().filter_map(|command| command.caller.as_ref());
        waiting.chain(sent.map(|(deadline, _)| *deadline)).min()
    }

    /// Gives each command whose deadline has passed the one that `next` returns, if any.
    pub fn extend_deadlines(&mut self, now: Instant, next: impl Fn(&mut T) -> Option<Instant>) {
        for waiting in self.waiting.iter_mut().filter(|waiting| waiting.deadline <= now) {
            waiting.deadline = next(&mut waiting.token).unwrap_or(waiting.deadline);
        }
        for command in self.in_flight.values_mut() {
            if let Some((deadline, token)) = &mut command.caller
                && *deadline <= now
            {
                *deadline = next(token).unwrap_or(*deadline);
            }
        }
    }

    /// Reports all commands whose deadline has passed.
    pub fn expire_commands(&mut self, now: Instant, outputs: &mut Vec<SessionOutput<T>>) {
        let waiting = std::mem::take(&mut self.waiting).into_iter();
        let (late, in_time): (VecDeque<_>, VecDeque<_>) = waiting.partition(|waiting| waiting.deadline <= now);
        self.waiting = in_time;
        outputs.extend(late.into_iter().map(|waiting| SessionOutput::Done {
            token: waiting.token,
            outcome: QmpOutcome::NotSent,
        }));
        if let Some(outgoing) = &self.outgoing
            && outgoing.written == 0
            && let Some(command) = self.in_flight.get(&outgoing.id)
            && command.caller.as_ref().is_some_and(|(deadline, _)| *deadline <= now)
        {
            let caller = self.in_flight.remove(&outgoing.id).and_then(|command| command.caller);
            self.outgoing = None;
            outputs.extend(caller.map(|(_, token)| SessionOutput::Done {
                token,
                outcome: QmpOutcome::NotSent,
            }));
        }
        for command in self.in_flight.values_mut() {
            if let Some((_, token)) = command.caller.take_if(|(deadline, _)| *deadline <= now) {
                let outcome = QmpOutcome::TimedOut;
                outputs.push(SessionOutput::Done { token, outcome });
            }
        }
    }

    /// All commands that still wait, and whether any part of them was sent.
    pub fn into_pending(self) -> impl Iterator<Item = (T, bool)> {
        let unsent = self
            .outgoing
            .filter(|outgoing| outgoing.written == 0)
            .map(|outgoing| outgoing.id);
        let sent = self.in_flight.into_iter().filter_map(move |(id, command)| {
            let (_, token) = command.caller?;
            Some((token, unsent != Some(id)))
        });
        let waiting = self.waiting.into_iter();
        sent.chain(waiting.map(|waiting| (waiting.token, false)))
    }
}

/// Serialises a command.
fn frame(name: &str, arguments: Value, id: u64, is_oob: bool) -> Vec<u8> {
    let mut command = serde_json::Map::new();
    let key = if is_oob { "exec-oob" } else { "execute" };
    command.insert(key.to_owned(), name.into());
    if !arguments.is_null() {
        command.insert("arguments".to_owned(), arguments);
    }
    command.insert("id".to_owned(), id.into());
    let mut frame = Value::Object(command).to_string().into_bytes();
    frame.push(b'\n');
    frame
}

#[cfg(test)]
mod tests;
