//! A client for a remote store: [`Kv`] over gRPC, on any member of a cluster.
//!
//! Every call has a deadline. The client prefers the member that responded last, and tries the next one when that
//! member does not serve. Reads are retried until the deadline. A write is retried only if the error says that nothing
//! was changed; otherwise the call fails with [`KvError::OutcomeUnknown`]. A write must never be retried on a guess,
//! because it could then be carried out twice.

mod endpoints;
mod retry;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use endpoints::Endpoints;
use prost::Message;

use crate::kv::{
    Consistency, GetResult, Key, Kv, KvError, RangePage, RangeQuery, Revision, Txn, TxnResult, Value, WatchStream,
};
use crate::proto;
use crate::proto::kv_client::KvClient;
use crate::transport::{AddressError, ConnectOptions};
use crate::wire::{CallKind, MAX_REQUEST_BYTES};

/// The maximum size of a response. Deleting a whole prefix is one revision and therefore one watch message, however
/// many keys there were: this limit protects against nonsense and is not a limit of the store.
const MAX_RESPONSE_BYTES: usize = 256 * 1024 * 1024;

/// The timeouts of a client.
#[derive(Debug, Clone)]
pub struct ClientOptions {
    /// The timeout of a whole call, including retries.
    pub timeout: Duration,
    /// The timeout of one attempt of a read, before the client tries another member.
    pub read_attempt_timeout: Duration,
    /// How long a watch tries to resume before it ends with the last error.
    pub resume_timeout: Duration,
    pub connect: ConnectOptions,
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(5),
            read_attempt_timeout: Duration::from_secs(2),
            resume_timeout: Duration::from_secs(60),
            connect: ConnectOptions::default(),
        }
    }
}

/// A client of one cluster. Clones share its connections, one to each member.
#[derive(Debug, Clone)]
pub struct Client {
    inner: Arc<ClientInner>,
}

#[derive(Debug)]
struct ClientInner {
    endpoints: Endpoints,
    options: ClientOptions,
}

impl Client {
    /// Creates a client for the members at these addresses. It connects on first use. Must be called inside a runtime.
    pub fn new<A: AsRef<str>>(
        addresses: impl IntoIterator<Item = A>,
        options: ClientOptions,
    ) -> Result<Self, AddressError> {
        let endpoints = Endpoints::new(addresses, &options.connect)?;
        Ok(Self {
            inner: Arc::new(ClientInner { endpoints, options }),
        })
    }
}

fn kv_client(channel: tonic::transport::Channel) -> KvClient<tonic::transport::Channel> {
    KvClient::new(channel)
        .max_decoding_message_size(MAX_RESPONSE_BYTES)
        .max_encoding_message_size(MAX_REQUEST_BYTES)
}

/// Checks the request size here, because a member rejects a request that is too large without reading it, and cannot
/// return the reason.
fn check_request_size(request: &impl Message) -> Result<(), KvError> {
    let bytes = request.encoded_len();
    if bytes > MAX_REQUEST_BYTES {
        return Err(KvError::TxnTooLarge {
            bytes,
            limit: MAX_REQUEST_BYTES,
        });
    }
    Ok(())
}

#[async_trait]
impl Kv for Client {
    async fn get(&self, key: Key, consistency: Consistency) -> Result<GetResult, KvError> {
        let request = proto::GetRequest {
            key,
            stale: consistency == Consistency::Stale,
        };
        check_request_size(&request)?;
        let response = self
            .call(CallKind::Read, |channel| {
                let request = request.clone();
                async move { kv_client(channel).get(request).await }
            })
            .await?;
        Ok(response.into())
    }

    async fn range(&self, query: RangeQuery) -> Result<RangePage, KvError> {
        let request = proto::RangeRequest::from(query);
        check_request_size(&request)?;
        let response = self
            .call(CallKind::Read, |channel| {
                let request = request.clone();
                async move { kv_client(channel).range(request).await }
            })
            .await?;
        Ok(response.into())
    }

    async fn txn(&self, txn: Txn) -> Result<TxnResult, KvError> {
        let request = proto::TxnRequest::from(txn);
        check_request_size(&request)?;
        let response = self
            .call(CallKind::Write, |channel| {
                let request = request.clone();
                async move { kv_client(channel).txn(request).await }
            })
            .await?;
        // The transaction was carried out, but this version cannot read the response.
        TxnResult::try_from(response).map_err(|error| KvError::OutcomeUnknown {
            reason: format!("invalid response: {error}"),
        })
    }

    async fn watch(&self, prefix: Key, from: Revision) -> Result<WatchStream, KvError> {
        watch::open(self.clone(), prefix, from).await
    }

    async fn put(&self, key: Key, value: Value) -> Result<Revision, KvError> {
        let request = proto::PutRequest { key, value };
        check_request_size(&request)?;
        let response = self
            .call(CallKind::Write, |channel| {
                let request = request.clone();
                async move { kv_client(channel).put(request).await }
            })
            .await?;
        Ok(response.revision)
    }
}

#[cfg(test)]
mod tests;
