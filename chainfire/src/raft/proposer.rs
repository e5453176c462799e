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
use openraft::errors::{ClientWriteError, ForwardReason};
use openraft::impls::ProgressResponder;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Raft;
use super::network::PeerPool;
use crate::disk::DiskMonitor;
use crate::kv::KvError;
use crate::log::MAX_ENTRY_BYTES;
use crate::metrics::{RaftMetrics, gauge_value};
use crate::proto;
use crate::state::{CommandResult, encode_commands};
use crate::types::{EncodedCommands, MemberId, WatchReceiver};
use crate::wire::{self, CallKind};

/// Per queue. A second entry in progress would split commands that could share one sync and one message.
const MAX_LEADER_BATCHES: usize = 1;
const MAX_FOLLOWER_BATCHES: usize = 8;
/// A batch is full when it reaches either limit.
const MAX_BATCH_COMMANDS: usize = 512;
const MAX_BATCH_BYTES: usize = 256 << 10;
/// The largest command that counts as small.
const SMALL_COMMAND_BYTES: usize = 16 << 10;
/// The size limit of one proposal. An entry that exceeds the limit of the log would stop the log.
const MAX_PROPOSAL_BYTES: usize = MAX_ENTRY_BYTES / 2;
/// How often an entry records how far each member has synced the log.
const SYNC_POSITION_INTERVAL: Duration = Duration::from_millis(200);

/// Hands commands to the proposer.
#[derive(Debug, Clone)]
pub struct ProposalQueue {
    small: mpsc::Sender<PendingProposal>,
    large: mpsc::Sender<PendingProposal>,
    call_timeout: Duration,
    limit: usize,
}

#[derive(Debug)]
struct PendingProposal {
    commands: Vec<proto::Command>,
    bytes: usize,
    deadline: Instant,
    reply: oneshot::Sender<Result<Vec<CommandResult>, KvError>>,
}

impl ProposalQueue {
    /// Proposes commands as one unit and waits until they are committed and applied on the leader.
    pub async fn submit(&self, commands: Vec<proto::Command>) -> Result<Vec<CommandResult>, KvError> {
        use prost::Message;
        let sizes = || commands.iter().map(Message::encoded_len);
        let bytes = sizes().sum();
        if bytes > MAX_PROPOSAL_BYTES {
            let limit = MAX_PROPOSAL_BYTES;
            return Err(KvError::TxnTooLarge { bytes, limit });
        }
        let is_small = sizes().all(|bytes| bytes <= SMALL_COMMAND_BYTES);
        let queue = if is_small { &self.small } else { &self.large };
        let (reply, answered) = oneshot::channel();
        let pending = PendingProposal {
            bytes,
            commands,
            deadline: Instant::now() + self.call_timeout,
            reply,
        };
        queue.try_send(pending).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => KvError::Overloaded { limit: self.limit },
            mpsc::error::TrySendError::Closed(_) => shutdown_error(),
        })?;
        answered.await.unwrap_or_else(|_| {
            Err(KvError::OutcomeUnknown {
                reason: "this member is stopping".to_owned(),
            })
        })
    }

    /// Proposes one command.
    pub async fn submit_one(&self, command: proto::command::Command) -> Result<CommandResult, KvError> {
        let command = proto::Command { command: Some(command) };
        let mut answers = self.submit(vec![command]).await?;
        answers.pop().ok_or_else(|| KvError::Internal {
            reason: "no response to a command".to_owned(),
        })
    }
}

fn shutdown_error() -> KvError {
    KvError::Unavailable {
        reason: "shutting down".to_owned(),
    }
}

/// The tasks behind [`ProposalQueue`].
pub struct Proposer {
    pub id: MemberId,
    pub raft: Raft,
    pub peers: Arc<PeerPool>,
    pub disk: Arc<DiskMonitor>,
    pub metrics: Arc<RaftMetrics>,
    /// When an entry last recorded how far each member has synced the log.
    pub progress_recorded_at: Mutex<Option<Instant>>,
}

impl Proposer {
    /// Starts the tasks on the current runtime.
    pub fn spawn(self, call_timeout: Duration, limit: usize, stop: CancellationToken) -> ProposalQueue {
        let proposer = Arc::new(self);
        let start = |queued: &Gauge| {
            let (queue, waiting) = mpsc::channel(limit);
            tokio::spawn(Arc::clone(&proposer).run(waiting, queued.clone(), stop.clone()));
            queue
        };
        ProposalQueue {
            small: start(&proposer.metrics.queued),
            large: start(&proposer.metrics.queued_large),
            call_timeout,
            limit,
        }
    }

    async fn run(
        self: Arc<Self>,
        mut waiting: mpsc::Receiver<PendingProposal>,
        queued: Gauge,
        stop: CancellationToken,
    ) {
        let mut in_flight = FuturesUnordered::new();
        loop {
            let leading = self.raft.metrics().borrow_watched().current_leader == Some(self.id);
            let has_capacity = in_flight.len()
                < if leading {
                    MAX_LEADER_BATCHES
                } else {
                    MAX_FOLLOWER_BATCHES
                };
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                Some(()) = in_flight.next() => {}
                first = waiting.recv(), if has_capacity => {
                    let Some(first) = first else { return };
                    in_flight.push(Arc::clone(&self).commit_and_reply(collect_batch(first, &mut waiting)));
                }
            }
            queued.set(gauge_value(waiting.len()));
        }
    }

    async fn commit_and_reply(self: Arc<Self>, batch: Vec<PendingProposal>) {
        let started = Instant::now();
        let Some(deadline) = batch.iter().map(|pending| pending.deadline).max() else {
            return;
        };
        let mut counts = Vec::with_capacity(batch.len());
        let mut callers = Vec::with_capacity(batch.len());
        let mut commands = Vec::with_capacity(batch.len());
        for pending in batch {
            counts.push(pending.commands.len());
            callers.push(pending.reply);
            commands.extend(pending.commands);
        }
        let total = commands.len();
        self.metrics.proposals.inc_by(total as u64);
        self.metrics.batches.inc();
        let outcome = self.commit_batch(commands, deadline).await.and_then(|answers| {
            if answers.len() == total {
                return Ok(answers);
            }
            Err(KvError::Internal {
                reason: format!("expected {total} command responses, got {}", answers.len()),
            })
        });
        match outcome {
            Ok(answers) => {
                self.metrics.commit_seconds.observe(started.elapsed().as_secs_f64());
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

    /// Commits a batch through the current leader.
    async fn commit_batch(
        &self,
        commands: Vec<proto::Command>,
        deadline: Instant,
    ) -> Result<Vec<CommandResult>, KvError> {
        loop {
            let leader = super::known_leader(&self.raft);
            let tried = leader.as_ref().map(|(id, _)| *id);
            let attempt = match leader {
                Some((id, _)) if id == self.id => self.propose_locally(commands.clone(), deadline).await,
                Some((id, address)) => self.forward_to_leader(id, &address, commands.clone(), deadline).await,
                None => ProposalOutcome::NotAccepted("no leader elected".to_owned()),
            };
            match attempt {
                ProposalOutcome::Final(outcome) => return outcome,
                ProposalOutcome::NotAccepted(reason) => {
                    super::wait_to_retry(&self.raft, tried, reason, deadline).await?
                }
            }
        }
    }

    async fn propose_locally(&self, commands: Vec<proto::Command>, deadline: Instant) -> ProposalOutcome {
        if let Err(full) = self.disk.check_free_space() {
            return ProposalOutcome::Final(Err(full));
        }
        let entry = EncodedCommands(encode_commands(commands, self.sync_positions_if_due()));
        let (responder, answered) = ProgressResponder::complete_only();
        if let Err(fatal) = self.raft.client_write_ff(entry, Some(responder)).await {
            let reason = fatal.to_string();
            return ProposalOutcome::Final(Err(KvError::Unavailable { reason }));
        }
        ProposalOutcome::Final(match tokio::time::timeout_at(deadline, answered).await {
            Ok(Ok(Ok(response))) => Ok(response.data),
            Ok(Ok(Err(ClientWriteError::ForwardToLeader(refusal)))) => {
                let reason = match refusal.reason {
                    ForwardReason::LeaseExpired => "the leader cannot reach a majority of the voters",
                    _ => "this member is no longer the leader",
                };
                return ProposalOutcome::NotAccepted(reason.to_owned());
            }
            // Another member may still have the entry, and commit it.
            Ok(Ok(Err(ClientWriteError::LogEntryDiscarded(_)))) | Ok(Err(_)) => {
                outcome_unknown("this member lost leadership during the write")
            }
            Ok(Ok(Err(error))) => Err(KvError::Internal {
                reason: error.to_string(),
            }),
            Err(_) => outcome_unknown("timed out waiting for a quorum to confirm the write"),
        })
    }

    /// How far each member has synced the log, if the next record is due; see [`super::rollback`].
    fn sync_positions_if_due(&self) -> Vec<proto::Progress> {
        let mut recorded_at = self.progress_recorded_at.lock();
        if recorded_at.is_some_and(|recorded_at| recorded_at.elapsed() < SYNC_POSITION_INTERVAL) {
            return Vec::new();
        }
        *recorded_at = Some(Instant::now());
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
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

    async fn forward_to_leader(
        &self,
        id: MemberId,
        address: &str,
        commands: Vec<proto::Command>,
        deadline: Instant,
    ) -> ProposalOutcome {
        let replaced = super::wait_for_status(&self.raft, |metrics| {
            metrics.current_leader.is_some_and(|leader| leader != id)
        });
        let outcome = tokio::select! {
            outcome = self.peers.propose(id, address, commands, deadline) => outcome,
            // Without this, a leader that hangs would block the callers until their deadline.
            true = replaced => {
                return ProposalOutcome::Final(outcome_unknown("the leader changed during the write"));
            }
        };
        match outcome {
            Ok(reply) => ProposalOutcome::Final(reply.answers.into_iter().map(result_from_proto).collect()),
            Err(status) => match wire::error_from_status(&status, CallKind::Write) {
                error @ (KvError::NoLeader { .. } | KvError::Unavailable { .. }) => {
                    ProposalOutcome::NotAccepted(error.into_leader_problem())
                }
                error => ProposalOutcome::Final(Err(error)),
            },
        }
    }
}

/// The result of one attempt to propose a batch.
enum ProposalOutcome {
    Final(Result<Vec<CommandResult>, KvError>),
    /// The batch was definitely not applied, so it can be retried.
    NotAccepted(String),
}

fn outcome_unknown(reason: &str) -> Result<Vec<CommandResult>, KvError> {
    Err(KvError::OutcomeUnknown {
        reason: reason.to_owned(),
    })
}

/// Collects waiting proposals until the batch is full. Proposals past their deadline get a timeout error.
fn collect_batch(first: PendingProposal, waiting: &mut mpsc::Receiver<PendingProposal>) -> Vec<PendingProposal> {
    let now = Instant::now();
    let mut batch = Vec::new();
    let (mut commands, mut bytes) = (0, 0);
    let mut next = Some(first);
    while let Some(pending) = next {
        if pending.deadline <= now {
            let _ = pending.reply.send(Err(KvError::Timeout {
                waited_ms: 0,
                reason: "the write was queued for too long".to_owned(),
            }));
        } else {
            commands += pending.commands.len();
            bytes += pending.bytes;
            batch.push(pending);
        }
        let is_full = commands >= MAX_BATCH_COMMANDS || bytes >= MAX_BATCH_BYTES;
        next = if is_full { None } else { waiting.try_recv().ok() };
    }
    batch
}

/// Encodes an answer for the member that forwarded the command.
pub fn result_to_proto(answer: CommandResult) -> proto::CommandAnswer {
    use proto::command_answer::Answer as Wire;
    proto::CommandAnswer {
        answer: Some(match answer {
            CommandResult::Txn(answer) => Wire::Txn(wire::encode_txn_response(answer)),
            CommandResult::MemberId(id) => Wire::MemberId(id),
            CommandResult::FeatureLevel(level) => Wire::Level(level),
            CommandResult::Refused(reason) => Wire::Refused(reason),
            CommandResult::Unknown => Wire::Refused("unsupported command type".to_owned()),
        }),
    }
}

fn result_from_proto(answer: proto::CommandAnswer) -> Result<CommandResult, KvError> {
    use proto::command_answer::Answer as Wire;
    match answer.answer {
        Some(Wire::Txn(answer)) => Ok(CommandResult::Txn(wire::decode_txn_response(answer)?)),
        Some(Wire::MemberId(id)) => Ok(CommandResult::MemberId(id)),
        Some(Wire::Level(level)) => Ok(CommandResult::FeatureLevel(level)),
        Some(Wire::Refused(reason)) => Ok(CommandResult::Refused(reason)),
        // The command was carried out, but this version cannot read the answer.
        None => Err(KvError::OutcomeUnknown {
            reason: "the leader's response is not supported by this version".to_owned(),
        }),
    }
}
