//! Calls to one member. Every call has a deadline, and every failure says whether the call may still have been
//! executed.

use std::time::Duration;

use chainfire::kv::{Event, EventKind, Key, KeyValue, Revision, Value};
use chainfire::proto;
use chainfire::proto::cluster_client::ClusterClient;
use chainfire::proto::kv_client::KvClient;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status, Streaming};

use crate::lab::history::CasCondition;

/// The metadata key of the machine-readable reason.
const REASON_KEY: &str = "chainfire-reason";
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Why a call failed.
#[derive(Debug, Clone)]
pub struct CallFailure {
    /// The reason that the member gave; empty if no member answered.
    pub reason: String,
    pub message: String,
}

impl CallFailure {
    /// Nothing was changed only if a member gave a reason other than an unknown outcome.
    pub fn may_have_happened(&self) -> bool {
        self.reason.is_empty() || self.reason == "OUTCOME_UNKNOWN"
    }

    fn timed_out(timeout: Duration) -> Self {
        Self {
            reason: String::new(),
            message: format!("no answer within {timeout:?}"),
        }
    }

    fn malformed(message: &str) -> Self {
        Self {
            reason: String::new(),
            message: message.to_owned(),
        }
    }
}

impl From<Status> for CallFailure {
    fn from(status: Status) -> Self {
        // A timeout or a broken connection may carry metadata from another layer, which guarantees nothing.
        let vouched = status.code() != Code::DeadlineExceeded || status.metadata().contains_key(REASON_KEY);
        let reason = status
            .metadata()
            .get(REASON_KEY)
            .and_then(|reason| reason.to_str().ok());
        Self {
            reason: reason.filter(|_| vouched).unwrap_or_default().to_owned(),
            message: format!("{:?}: {}", status.code(), status.message()),
        }
    }
}

impl std::fmt::Display for CallFailure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}", self.reason, self.message)
    }
}

impl std::error::Error for CallFailure {}

/// All pages of one listing.
#[derive(Debug, Clone)]
pub struct Listing {
    pub revision: Revision,
    pub rows: Vec<KeyValue>,
}

/// A client of one member with its own connection, which it opens when needed and reopens after a failure.
#[derive(Debug, Clone)]
pub struct MemberClient {
    pub address: String,
    kv: KvClient<Channel>,
    cluster: ClusterClient<Channel>,
    timeout: Duration,
}

impl MemberClient {
    /// The timeout applies to each call. Must be called on a runtime.
    pub fn new(address: &str, timeout: Duration) -> Result<Self, tonic::transport::Error> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))?.connect_timeout(CONNECT_TIMEOUT);
        Ok(Self::with_channel(address, endpoint.connect_lazy(), timeout))
    }

    /// A client on an existing connection.
    pub fn with_channel(address: &str, channel: Channel, timeout: Duration) -> Self {
        Self {
            address: address.to_owned(),
            kv: KvClient::new(channel.clone()),
            cluster: ClusterClient::new(channel),
            timeout,
        }
    }

    async fn with_timeout<T>(&self, call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, CallFailure> {
        match tokio::time::timeout(self.timeout, call).await {
            Ok(answer) => Ok(answer?.into_inner()),
            Err(_) => Err(CallFailure::timed_out(self.timeout)),
        }
    }

    pub async fn get(&self, key: &Key, stale: bool) -> Result<(Revision, Option<KeyValue>), CallFailure> {
        let request = proto::GetRequest {
            key: key.clone(),
            stale,
        };
        let answer = self.with_timeout(self.kv.clone().get(request)).await?;
        Ok((answer.revision, answer.kv.map(row_from_proto)))
    }

    /// Lists everything under a prefix, `page` keys at a time (0: the member's default).
    pub async fn list(&self, prefix: &Key, page: u32, stale: bool) -> Result<Listing, CallFailure> {
        let mut listing = Listing {
            revision: 0,
            rows: Vec::new(),
        };
        loop {
            let request = proto::RangeRequest {
                prefix: prefix.clone(),
                after: listing.rows.last().map(|row| row.key.clone()).unwrap_or_default(),
                limit: page,
                revision: listing.revision,
                stale,
                keys_only: false,
            };
            let answer = self.with_timeout(self.kv.clone().range(request)).await?;
            if listing.revision != 0 && answer.revision != listing.revision {
                return Err(CallFailure::malformed(
                    "a page came from another revision than the one asked for",
                ));
            }
            listing.revision = answer.revision;
            if answer.more && answer.kvs.is_empty() {
                return Err(CallFailure::malformed("an empty page says that more follows"));
            }
            listing.rows.extend(answer.kvs.into_iter().map(row_from_proto));
            if !answer.more {
                return Ok(listing);
            }
        }
    }

    pub async fn put(&self, key: &Key, value: &Value) -> Result<Revision, CallFailure> {
        let request = put(key, value);
        Ok(self.with_timeout(self.kv.clone().put(request)).await?.revision)
    }

    pub async fn delete(&self, key: &Key) -> Result<(Revision, bool), CallFailure> {
        let request = proto::DeleteRequest {
            key: key.clone(),
            prefix: false,
        };
        let answer = self.with_timeout(self.kv.clone().delete(request)).await?;
        Ok((answer.revision, answer.deleted > 0))
    }

    /// Writes several keys as one transaction.
    pub async fn put_all(&self, puts: &[(Key, Value)]) -> Result<Revision, CallFailure> {
        let ops = puts.iter().map(|(key, value)| proto::Op {
            op: Some(proto::op::Op::Put(put(key, value))),
        });
        let request = proto::TxnRequest {
            compares: Vec::new(),
            success: ops.collect(),
            failure: Vec::new(),
        };
        Ok(self.with_timeout(self.kv.clone().txn(request)).await?.revision)
    }

    /// Writes if the guard holds. Returns the revision and whether it wrote.
    pub async fn compare_and_swap(
        &self,
        key: &Key,
        guard: &CasCondition,
        value: &Value,
    ) -> Result<(Revision, bool), CallFailure> {
        let target = match guard {
            CasCondition::Revision(revision) => proto::compare::Target::ModRevision(*revision),
            CasCondition::Value(value) => proto::compare::Target::Value(value.clone()),
        };
        let request = proto::TxnRequest {
            compares: vec![proto::Compare {
                key: key.clone(),
                relation: proto::compare::Relation::Equal.into(),
                target: Some(target),
            }],
            success: vec![proto::Op {
                op: Some(proto::op::Op::Put(put(key, value))),
            }],
            failure: Vec::new(),
        };
        let answer = self.with_timeout(self.kv.clone().txn(request)).await?;
        Ok((answer.revision, answer.succeeded))
    }

    /// Watches a prefix from a revision on.
    pub async fn watch(&self, prefix: &Key, from: Revision) -> Result<OpenWatch, CallFailure> {
        let request = proto::WatchRequest {
            prefix: prefix.clone(),
            from_revision: from,
        };
        let stream = self.with_timeout(self.kv.clone().watch(request)).await?;
        Ok(OpenWatch { stream })
    }

    pub async fn status(&self) -> Result<proto::StatusResponse, CallFailure> {
        self.with_timeout(self.cluster.clone().status(proto::StatusRequest {}))
            .await
    }

    pub async fn remove_member(&self, member_id: u64) -> Result<(), CallFailure> {
        let request = proto::MemberRemoveRequest { member_id };
        self.with_timeout(self.cluster.clone().member_remove(request))
            .await
            .map(drop)
    }

    /// Makes the member take a snapshot and truncate its log.
    pub async fn snapshot(&self) -> Result<(), CallFailure> {
        let request = proto::TriggerSnapshotRequest {};
        self.with_timeout(self.cluster.clone().trigger_snapshot(request))
            .await
            .map(drop)
    }
}

/// Why a watch returned no message.
#[derive(Debug)]
pub enum WatchEnd {
    /// No message arrived in the given time.
    Idle,
    Failed(CallFailure),
}

impl WatchEnd {
    /// Whether the watcher must list again because it cannot resume.
    pub fn lost_history(&self) -> bool {
        matches!(self, Self::Failed(failure) if failure.reason == "COMPACTED" || failure.reason == "SLOW_WATCHER")
    }
}

/// An open watch.
#[derive(Debug)]
pub struct OpenWatch {
    stream: Streaming<proto::WatchResponse>,
}

impl OpenWatch {
    /// Returns the next message: events, and the revision below which everything has been sent.
    pub async fn next(&mut self, idle: Duration) -> Result<(Vec<Event>, Revision), WatchEnd> {
        match tokio::time::timeout(idle, self.stream.message()).await {
            Err(_) => Err(WatchEnd::Idle),
            Ok(Err(status)) => Err(WatchEnd::Failed(status.into())),
            Ok(Ok(None)) => Err(WatchEnd::Failed(CallFailure::malformed("the watch ended"))),
            Ok(Ok(Some(batch))) => {
                let events = batch.events.into_iter().filter_map(event_from_proto).collect();
                Ok((events, batch.next_revision))
            }
        }
    }
}

fn put(key: &Key, value: &Value) -> proto::PutRequest {
    proto::PutRequest {
        key: key.clone(),
        value: value.clone(),
    }
}

fn row_from_proto(kv: proto::KeyValue) -> KeyValue {
    KeyValue {
        key: kv.key,
        value: kv.value,
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
    }
}

fn event_from_proto(event: proto::Event) -> Option<Event> {
    let kind = match event.kind() {
        proto::event::Kind::Put => EventKind::Put,
        proto::event::Kind::Delete => EventKind::Delete,
    };
    Some(Event {
        kind,
        kv: row_from_proto(event.kv?),
    })
}
