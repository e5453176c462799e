//! A bidirectional stream of requests to the server of another host.

use std::time::Duration;

use plasmavmc_proto::node::ListeningRequest;
use plasmavmc_store::peers::{self, NodeRpcClient};
use plasmavmc_types::HostId;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Response, Status, Streaming};

use super::{DiskManager, DisksError};

const PING_TIMEOUT: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const SEND_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug)]
pub(crate) struct PeerStream<Q, R> {
    requests: mpsc::Sender<Q>,
    responses: Streaming<R>,
}

impl From<Status> for DisksError {
    fn from(status: Status) -> Self {
        let text = match status.code() {
            Code::Unimplemented => "the other host runs an older version: upgrade it",
            _ if std::error::Error::source(&status).is_some() => {
                tracing::debug!(%status, "the connection to a host failed");
                "the connection was lost"
            }
            _ => status.message(),
        };
        Self::Peer(text.to_owned())
    }
}

impl DiskManager {
    pub(crate) async fn call_host<T, F>(
        &self,
        host: HostId,
        call: impl FnOnce(NodeRpcClient) -> F,
    ) -> Result<T, DisksError>
    where
        F: Future<Output = Result<Response<T>, Status>> + Send,
    {
        let client = peers::bulk_client(&self.tls, &self.host_address(host)?)?;
        Ok(peers::await_response(CONNECT_TIMEOUT, call(client)).await?)
    }

    /// Fails unless the server of a host answers at once.
    pub(crate) async fn ping_host(&self, host: HostId) -> Result<(), DisksError> {
        let call = |mut client: NodeRpcClient| async move { client.listening(ListeningRequest {}).await };
        let address = self.host_address(host)?;
        let answer = peers::call(&self.tls, &address, PING_TIMEOUT, call).await;
        answer
            .map(drop)
            .map_err(|status| DisksError::Peer(peers::describe_failure(&address, &status)))
    }

    pub(crate) fn host_address(&self, host: HostId) -> Result<plasmavmc_types::Address, DisksError> {
        let found = self.with_view(|view| Some(peers::vm_host_addresses(view).find(|(id, ..)| *id == host)?.2.clone()));
        found.ok_or_else(|| DisksError::Peer("the host has left the cluster".to_owned()))
    }
}

pub(crate) async fn next_message<T>(stream: &mut Streaming<T>, limit: Duration) -> Result<T, DisksError> {
    let late = |_| DisksError::Peer(format!("no response within {} s", limit.as_secs()));
    let message = timeout(limit, stream.message()).await.map_err(late)??;
    message.ok_or_else(|| DisksError::Peer("the other host cancelled the request".to_owned()))
}

pub(crate) fn invalid_message() -> DisksError {
    DisksError::Peer("the other host sent an invalid message".to_owned())
}

pub(crate) fn parse_id<T: std::str::FromStr>(text: &str) -> Result<T, DisksError> {
    text.parse().map_err(|_| invalid_message())
}

impl<Q, R> PeerStream<Q, R> {
    pub async fn open<F>(
        disks: &DiskManager,
        host: HostId,
        first: Q,
        call: impl FnOnce(NodeRpcClient, ReceiverStream<Q>) -> F,
    ) -> Result<Self, DisksError>
    where
        F: Future<Output = Result<Response<Streaming<R>>, Status>> + Send,
    {
        let (requests, queued) = mpsc::channel(2);
        // The queue is empty.
        let _ = requests.try_send(first);
        let responses = disks.call_host(host, |client| call(client, queued.into())).await?;
        Ok(Self { requests, responses })
    }

    /// Only while no response is due.
    pub async fn send(&mut self, request: Q) -> Result<(), DisksError> {
        tokio::select! {
            biased;
            response = next_message(&mut self.responses, SEND_TIMEOUT) => response.and(Err(invalid_message())),
            Ok(()) = self.requests.send(request) => Ok(()),
        }
    }

    pub async fn receive(&mut self, limit: Duration) -> Result<R, DisksError> {
        next_message(&mut self.responses, limit).await
    }
}
