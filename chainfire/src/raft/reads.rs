//! Linearizable reads: all waiting reads share one quorum round. A read that arrives during a round waits for the next
//! one, since the current round may have begun before a write that the read must see.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::ReadPolicy;
use openraft::errors::{LinearizableReadError, RaftError};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Raft;
use super::network::PeerPool;
use crate::kv::KvError;
use crate::metrics::RaftMetrics;
use crate::state::AppliedState;
use crate::types::MemberId;
use crate::wire::{self, CallKind};

/// The number of concurrent rounds.
const MAX_CONCURRENT_ROUNDS: usize = 2;
/// The maximum number of reads per round.
const MAX_ROUND_READS: usize = 4096;

/// Blocks reads until this member's state is recent enough to serve them.
#[derive(Debug, Clone)]
pub struct ReadBarrier {
    queue: mpsc::Sender<PendingRead>,
    call_timeout: Duration,
    limit: usize,
}

#[derive(Debug)]
struct PendingRead {
    deadline: Instant,
    ready: oneshot::Sender<Result<(), KvError>>,
}

impl ReadBarrier {
    /// Waits until this member has applied everything that was acknowledged before this call.
    pub async fn linearize(&self) -> Result<(), KvError> {
        let (ready, readied) = oneshot::channel();
        let waiting = PendingRead {
            deadline: Instant::now() + self.call_timeout,
            ready,
        };
        self.queue.try_send(waiting).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => KvError::Overloaded { limit: self.limit },
            mpsc::error::TrySendError::Closed(_) => shutdown_error(),
        })?;
        readied.await.unwrap_or_else(|_| Err(shutdown_error()))
    }
}

fn shutdown_error() -> KvError {
    KvError::Unavailable {
        reason: "shutting down".to_owned(),
    }
}

/// The task behind [`ReadBarrier`].
pub struct ReadIndexWorker {
    pub id: MemberId,
    pub raft: Raft,
    pub peers: Arc<PeerPool>,
    pub state: AppliedState,
    pub metrics: Arc<RaftMetrics>,
}

impl ReadIndexWorker {
    pub fn spawn(self, call_timeout: Duration, limit: usize, stop: CancellationToken) -> ReadBarrier {
        let (queue, waiting) = mpsc::channel(limit);
        tokio::spawn(Arc::new(self).run(waiting, stop));
        ReadBarrier {
            queue,
            call_timeout,
            limit,
        }
    }

    async fn run(self: Arc<Self>, mut waiting: mpsc::Receiver<PendingRead>, stop: CancellationToken) {
        let mut in_flight = FuturesUnordered::new();
        let mut round = Vec::new();
        loop {
            let has_capacity = in_flight.len() < MAX_CONCURRENT_ROUNDS;
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                Some(()) = in_flight.next() => {}
                count = waiting.recv_many(&mut round, MAX_ROUND_READS), if has_capacity => {
                    if count == 0 {
                        return;
                    }
                    in_flight.push(Arc::clone(&self).run_quorum_round(std::mem::take(&mut round)));
                }
            }
        }
    }

    async fn run_quorum_round(self: Arc<Self>, reads: Vec<PendingRead>) {
        self.metrics.read_rounds.inc();
        self.metrics.reads.inc_by(reads.len() as u64);
        let Some(deadline) = reads.iter().map(|read| read.deadline).max() else {
            return;
        };
        let outcome = self.wait_for_read_index(deadline).await;
        for read in reads {
            // The caller may have gone away.
            let _ = read.ready.send(outcome.clone());
        }
    }

    async fn wait_for_read_index(&self, deadline: Instant) -> Result<(), KvError> {
        #[cfg(feature = "faults")]
        if crate::faults::stale_reads() {
            return Ok(());
        }
        loop {
            let leader = super::known_leader(&self.raft);
            let tried = leader.as_ref().map(|(id, _)| *id);
            match self.read_index(leader, deadline).await {
                Ok(index) => {
                    let left = deadline.saturating_duration_since(Instant::now());
                    return self.state.wait_applied(index, left).await;
                }
                Err(reason) => super::wait_to_retry(&self.raft, tried, reason, deadline).await?,
            }
        }
    }

    /// Asks the leader for the index that must be applied. This request may always be retried.
    async fn read_index(&self, leader: Option<(MemberId, String)>, deadline: Instant) -> Result<u64, String> {
        match leader {
            None => Err("no leader elected".to_owned()),
            Some((id, _)) if id == self.id => leader_read_index(&self.raft)
                .await
                .map_err(KvError::into_leader_problem),
            Some((id, address)) => {
                // A leader that has just crashed must not block the reads until their deadline.
                let attempt = deadline.min(Instant::now() + Duration::from_millis(500));
                self.peers
                    .read_index(id, &address, attempt)
                    .await
                    .map_err(|status| wire::error_from_status(&status, CallKind::Read).into_leader_problem())
            }
        }
    }
}

/// On the leader: the index that a read must see if it arrived before this call. A quorum confirms it.
pub async fn leader_read_index(raft: &Raft) -> Result<u64, KvError> {
    match raft.get_read_log_id(ReadPolicy::ReadIndex).await {
        Ok((read, _)) => Ok(read.log_id().index),
        Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(error))) => Err(KvError::NoLeader {
            reason: format!(
                "a majority of the voters is required, with only {} reachable",
                error.got.len()
            ),
        }),
        Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(_))) => Err(KvError::NoLeader {
            reason: "this member is not the leader".to_owned(),
        }),
        Err(RaftError::Fatal(fatal)) => Err(KvError::Unavailable {
            reason: fatal.to_string(),
        }),
    }
}
