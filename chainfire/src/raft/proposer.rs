//! Proposing: one task collects the waiting transactions and combines them into one log entry, so that they share
//! messages and disk syncs. On a follower, the task sends each batch to the leader in one call.
//!
//! ```text
//! submit ─► queue ─► batch ─┬─ leader here ──► log entry ──► answers
//!                           ├─ leader there ─► Propose ────► answers
//!                           └─ no leader ────► wait, until the deadline
//! ```
//! There are two such queues, each with its own task: one for small commands, such as host heartbeats and fences, and
//! one for the others. Under any write load, a small command waits at most for the one large entry in progress, whose
//! size is bounded.
//!
//! A batch that may have been carried out is never sent again. Its callers get the error that the outcome is unknown.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::error::ClientWriteError;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::network::Peers;
use crate::disk::DiskRoom;
use crate::kv::KvError;
use crate::log::MAX_ENTRY_BYTES;
use crate::metrics::{RaftMetrics, gauge_value};
use crate::proto;
use crate::state::{Answer, encode_commands};
use crate::types::{Commands, MemberId, Raft};
use crate::wire::{self, CallKind};

/// Per queue. A second entry in progress would split commands that could share one sync and one message.
const LEADER_BATCHES: usize = 1;
const FOLLOWER_BATCHES: usize = 8;
/// A batch is full when it reaches either limit.
const BATCH_COMMANDS: usize = 512;
const BATCH_BYTES: usize = 256 << 10;
/// The largest command that counts as small.
const SMALL_BYTES: usize = 16 << 10;
/// The size limit of one proposal. An entry that exceeds the limit of the log would stop the log.
const PROPOSAL_BYTES: usize = MAX_ENTRY_BYTES / 2;
/// How often an entry records how far each member has synced the log.
const PROGRESS_EVERY: Duration = Duration::from_millis(200);

/// Hands commands to the proposer.
#[derive(Debug, Clone)]
pub struct Proposals {
    small: mpsc::Sender<Pending>,
    large: mpsc::Sender<Pending>,
    call_deadline: Duration,
    limit: usize,
}

#[derive(Debug)]
struct Pending {
    commands: Vec<proto::Command>,
    bytes: usize,
    deadline: Instant,
    answer: oneshot::Sender<Result<Vec<Answer>, KvError>>,
}

impl Proposals {
    /// Proposes commands as one unit and waits until they are committed and applied on the leader.
    pub async fn submit(&self, commands: Vec<proto::Command>) -> Result<Vec<Answer>, KvError> {
        use prost::Message;
        let sizes = || commands.iter().map(Message::encoded_len);
        let bytes = sizes().sum();
        if bytes > PROPOSAL_BYTES {
            let limit = PROPOSAL_BYTES;
            return Err(KvError::TxnTooLarge { bytes, limit });
        }
        let is_small = sizes().all(|bytes| bytes <= SMALL_BYTES);
        let queue = if is_small { &self.small } else { &self.large };
        let (answer, answered) = oneshot::channel();
        let pending = Pending {
            bytes,
            commands,
            deadline: Instant::now() + self.call_deadline,
            answer,
        };
        queue.try_send(pending).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => KvError::Overloaded { limit: self.limit },
            mpsc::error::TrySendError::Closed(_) => stopping(),
        })?;
        answered.await.unwrap_or_else(|_| {
            Err(KvError::OutcomeUnknown {
                reason: "this member is stopping".to_owned(),
            })
        })
    }

    /// Proposes one command.
    pub async fn submit_one(&self, command: proto::command::Command) -> Result<Answer, KvError> {
        let command = proto::Command { command: Some(command) };
        let mut answers = self.submit(vec![command]).await?;
        answers.pop().ok_or_else(|| KvError::Internal {
            reason: "no response to a command".to_owned(),
        })
    }
}

fn stopping() -> KvError {
    KvError::Unavailable {
        reason: "shutting down".to_owned(),
    }
}

/// The tasks behind [`Proposals`].
pub struct Proposer {
    pub id: MemberId,
    pub raft: Raft,
    pub peers: Arc<Peers>,
    pub disk: Arc<DiskRoom>,
    pub metrics: Arc<RaftMetrics>,
    /// When an entry last recorded how far each member has synced the log.
    pub progress_told: Mutex<Option<Instant>>,
}

impl Proposer {
    /// Starts the tasks on the current runtime.
    pub fn spawn(self, call_deadline: Duration, limit: usize, stop: CancellationToken) -> Proposals {
        let proposer = Arc::new(self);
        let start = |queued: &Gauge| {
            let (queue, waiting) = mpsc::channel(limit);
            tokio::spawn(Arc::clone(&proposer).run(waiting, queued.clone(), stop.clone()));
            queue
        };
        Proposals {
            small: start(&proposer.metrics.queued),
            large: start(&proposer.metrics.queued_large),
            call_deadline,
            limit,
        }
    }

    async fn run(self: Arc<Self>, mut waiting: mpsc::Receiver<Pending>, queued: Gauge, stop: CancellationToken) {
        let mut under_way = FuturesUnordered::new();
        loop {
            let leading = self.raft.metrics().borrow().current_leader == Some(self.id);
            let room = under_way.len() < if leading { LEADER_BATCHES } else { FOLLOWER_BATCHES };
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                Some(()) = under_way.next() => {}
                first = waiting.recv(), if room => {
                    let Some(first) = first else { return };
                    under_way.push(Arc::clone(&self).carry_out(gather(first, &mut waiting)));
                }
            }
            queued.set(gauge_value(waiting.len()));
        }
    }

    async fn carry_out(self: Arc<Self>, batch: Vec<Pending>) {
        let begun = Instant::now();
        let Some(deadline) = batch.iter().map(|pending| pending.deadline).max() else {
            return;
        };
        let mut counts = Vec::with_capacity(batch.len());
        let mut callers = Vec::with_capacity(batch.len());
        let mut commands = Vec::with_capacity(batch.len());
        for pending in batch {
            counts.push(pending.commands.len());
            callers.push(pending.answer);
            commands.extend(pending.commands);
        }
        let total = commands.len();
        self.metrics.proposals.inc_by(total as u64);
        self.metrics.batches.inc();
        let outcome = self.decide(commands, deadline).await.and_then(|answers| {
            if answers.len() == total {
                return Ok(answers);
            }
            Err(KvError::Internal {
                reason: format!("expected {total} command responses, got {}", answers.len()),
            })
        });
        match outcome {
            Ok(answers) => {
                self.metrics.commit_seconds.observe(begun.elapsed().as_secs_f64());
                let mut answers = answers.into_iter();
                for (count, caller) in counts.into_iter().zip(callers) {
                    // The caller may have gone away.
                    let _ = caller.send(Ok(answers.by_ref().take(count).collect()));
                }
            }
            Err(error) => {
                self.metrics.proposals_failed.inc_by(total as u64);
                for caller in callers {
                    let _ = caller.send(Err(error.clone()));
                }
            }
        }
    }

    /// Gets a batch decided by the current leader.
    async fn decide(&self, commands: Vec<proto::Command>, deadline: Instant) -> Result<Vec<Answer>, KvError> {
        let mut known = self.raft.metrics();
        loop {
            let leader = {
                let metrics = known.borrow_and_update();
                metrics.current_leader.map(|id| {
                    let address = metrics
                        .membership_config
                        .membership()
                        .get_node(&id)
                        .map(|peer| peer.address.clone());
                    (id, address.unwrap_or_default())
                })
            };
            let attempt = match leader {
                Some((id, _)) if id == self.id => self.propose_here(commands.clone(), deadline).await,
                Some((id, address)) => self.propose_there(id, &address, commands.clone(), deadline).await,
                None => Attempt::NotTaken("no leader elected".to_owned()),
            };
            let reason = match attempt {
                Attempt::Decided(outcome) => return outcome,
                Attempt::NotTaken(reason) => reason,
            };
            if let Err(fatal) = &known.borrow().running_state {
                return Err(KvError::Unavailable {
                    reason: fatal.to_string(),
                });
            }
            // Another member may become the leader soon. Retry when that is known, or after a short pause.
            let pause = Instant::now() + Duration::from_millis(100);
            if pause >= deadline {
                return Err(KvError::NoLeader { reason });
            }
            let _ = tokio::time::timeout_at(pause, known.changed()).await;
        }
    }

    async fn propose_here(&self, commands: Vec<proto::Command>, deadline: Instant) -> Attempt {
        if let Err(full) = self.disk.check() {
            return Attempt::Decided(Err(full));
        }
        let entry = Commands(encode_commands(commands, self.progress()));
        let answered = match self.raft.client_write_ff(entry).await {
            Ok(answered) => answered,
            Err(fatal) => {
                return Attempt::Decided(Err(KvError::Unavailable {
                    reason: fatal.to_string(),
                }));
            }
        };
        Attempt::Decided(match tokio::time::timeout_at(deadline, answered).await {
            Ok(Ok(Ok(response))) => Ok(response.data),
            Ok(Ok(Err(ClientWriteError::ForwardToLeader(_)))) => {
                return Attempt::NotTaken("this member is no longer the leader".to_owned());
            }
            Ok(Ok(Err(error))) => Err(KvError::Internal {
                reason: error.to_string(),
            }),
            Ok(Err(_)) => unknown("this member lost leadership during the write"),
            Err(_) => unknown("timed out waiting for a quorum to confirm the write"),
        })
    }

    /// How far each member has synced the log, if the next record is due; see [`super::setback`].
    fn progress(&self) -> Vec<proto::Progress> {
        let mut told = self.progress_told.lock();
        if told.is_some_and(|told| told.elapsed() < PROGRESS_EVERY) {
            return Vec::new();
        }
        *told = Some(Instant::now());
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow();
        let others = metrics.replication.iter().flatten().filter(|(id, _)| **id != self.id);
        // The log of a leader may be ahead of its disk, but its applied entries are not.
        let own = (&self.id, &metrics.last_applied);
        let known = others.chain([own]).filter(|(_, synced)| synced.is_some());
        known
            .map(|(member, synced)| proto::Progress {
                member: *member,
                synced: synced.map(proto::LogId::from),
            })
            .collect()
    }

    async fn propose_there(
        &self,
        id: MemberId,
        address: &str,
        commands: Vec<proto::Command>,
        deadline: Instant,
    ) -> Attempt {
        let mut known = self.raft.server_metrics();
        let replaced = known.wait_for(|metrics| metrics.current_leader.is_some_and(|leader| leader != id));
        let outcome = tokio::select! {
            outcome = self.peers.propose(id, address, commands, deadline) => outcome,
            // Without this, a leader that hangs would block the callers until their deadline.
            Ok(_) = replaced => {
                return Attempt::Decided(unknown("the leader changed during the write"));
            }
        };
        match outcome {
            Ok(reply) => Attempt::Decided(reply.answers.into_iter().map(answer_from_proto).collect()),
            Err(status) => match wire::error_from_status(&status, CallKind::Write) {
                error @ (KvError::NoLeader { .. } | KvError::Unavailable { .. }) => {
                    Attempt::NotTaken(error.to_string())
                }
                error => Attempt::Decided(Err(error)),
            },
        }
    }
}

/// The result of one attempt to propose a batch.
enum Attempt {
    Decided(Result<Vec<Answer>, KvError>),
    /// The batch was certainly not carried out.
    NotTaken(String),
}

fn unknown(reason: &str) -> Result<Vec<Answer>, KvError> {
    Err(KvError::OutcomeUnknown {
        reason: reason.to_owned(),
    })
}

/// Collects waiting proposals until the batch is full. Proposals past their deadline get a timeout error.
fn gather(first: Pending, waiting: &mut mpsc::Receiver<Pending>) -> Vec<Pending> {
    let now = Instant::now();
    let mut batch = Vec::new();
    let (mut commands, mut bytes) = (0, 0);
    let mut next = Some(first);
    while let Some(pending) = next {
        if pending.deadline <= now {
            let _ = pending.answer.send(Err(KvError::Timeout {
                waited_ms: 0,
                reason: "the write was queued for too long".to_owned(),
            }));
        } else {
            commands += pending.commands.len();
            bytes += pending.bytes;
            batch.push(pending);
        }
        let is_full = commands >= BATCH_COMMANDS || bytes >= BATCH_BYTES;
        next = if is_full { None } else { waiting.try_recv().ok() };
    }
    batch
}

/// Encodes an answer for the member that forwarded the command.
pub fn answer_to_proto(answer: Answer) -> proto::CommandAnswer {
    use proto::command_answer::Answer as Wire;
    proto::CommandAnswer {
        answer: Some(match answer {
            Answer::Txn(answer) => Wire::Txn(wire::answer_to_ref(answer)),
            Answer::MemberId(id) => Wire::MemberId(id),
            Answer::Level(level) => Wire::Level(level),
            Answer::Refused(reason) => Wire::Refused(reason),
            Answer::Unknown => Wire::Refused("unsupported command type".to_owned()),
        }),
    }
}

fn answer_from_proto(answer: proto::CommandAnswer) -> Result<Answer, KvError> {
    use proto::command_answer::Answer as Wire;
    match answer.answer {
        Some(Wire::Txn(answer)) => Ok(Answer::Txn(wire::answer_from_ref(answer)?)),
        Some(Wire::MemberId(id)) => Ok(Answer::MemberId(id)),
        Some(Wire::Level(level)) => Ok(Answer::Level(level)),
        Some(Wire::Refused(reason)) => Ok(Answer::Refused(reason)),
        // The command was carried out, but this version cannot read the answer.
        None => Err(KvError::OutcomeUnknown {
            reason: "the leader's response is not supported by this version".to_owned(),
        }),
    }
}
