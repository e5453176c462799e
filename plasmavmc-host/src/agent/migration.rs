//! Tunnels a live migration between two servers, over their own TLS connection.
//!
//! ```text
//!   QEMU <--socket--> source's server <--ReceiveMemory--> destination's server <--socket--> QEMU
//! ```
//! So no QEMU listens on the network or holds a key. If either server ends, both sockets close, and both QEMUs give up.
//!
//! Must never: keep a socket open after the migration has ended; a QEMU that hangs on it does not answer its monitor.

use std::io;
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream as StdStream;
use std::sync::Arc;
use std::time::Duration;

use chainfire::kv::Kv;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, stream};
use plasmavmc_core::view::ClusterView;
use plasmavmc_kvm::machine::{Machine, MachineDescription, MachineError, MigrationStats, OutgoingMigration};
use plasmavmc_proto::node::{DescribeMachineRequest, DescribeMachineResponse, Memory};
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::{Cache, Transaction, commit, peers, task};
use plasmavmc_types::{Migration, MigrationSide, VmId};
use rustls::ClientConfig;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Response, Status, Streaming};

use super::console::ConsoleHub;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// The most bytes in one message.
const CHUNK_BYTES: usize = 256 * 1024;

#[derive(Debug, thiserror::Error)]
pub enum MigrationError {
    #[error("migration request to host {host} failed: {why}")]
    Peer { host: String, why: String },
    #[error(transparent)]
    Machine(#[from] MachineError),
    #[error("cannot create a socket for QEMU")]
    Socket(#[from] io::Error),
    #[error("{0}")]
    Incompatible(String),
}

/// One migration, for the server of one of its hosts.
#[derive(Debug, Clone)]
pub struct MigrationLink {
    pub cache: Cache,
    pub tls: Arc<ClientConfig>,
    pub kv: Arc<dyn Kv>,
    pub vm: VmId,
    pub migration: Migration,
}

impl MigrationLink {
    async fn call_peer<T, F>(
        &self,
        side: MigrationSide,
        call: impl FnOnce(peers::NodeRpcClient) -> F,
    ) -> Result<T, MigrationError>
    where
        F: Future<Output = Result<Response<T>, Status>> + Send,
    {
        let address = self.cache.read(|view| {
            let (.., address) = peers::vm_host_addresses(view).find(|(host, ..)| *host == side.placement.host)?;
            Some(address.clone())
        });
        let address = address.ok_or_else(|| self.peer_error(side, "the host has left the cluster"))?;
        let answer = peers::call(&self.tls, &address, RESPONSE_TIMEOUT, call).await;
        answer.map_err(|status| self.peer_error(side, &peers::describe_failure(&address, &status)))
    }

    fn peer_error(&self, side: MigrationSide, why: &str) -> MigrationError {
        MigrationError::Peer {
            host: self.cache.read(|view| view.host_name(side.placement.host)),
            why: why.to_owned(),
        }
    }

    /// Asks the source for the configuration of its QEMU.
    pub async fn describe_source(&self) -> Result<MachineDescription, MigrationError> {
        let from = self.migration.from;
        let request = DescribeMachineRequest {
            vm: self.vm.to_string(),
            attempt: from.attempt.to_string(),
        };
        let call = |mut server: peers::NodeRpcClient| async move { server.describe_machine(request).await };
        let answer = self.call_peer(from, call).await?;
        serde_json::from_str(&answer.json).map_err(|error| self.peer_error(from, &error.to_string()))
    }

    /// Sends the memory. Success means that the destination has all of it.
    pub async fn send_memory(
        &self,
        machine: &Machine,
        progress: watch::Sender<MigrationStats>,
    ) -> Result<(), MigrationError> {
        let (socket, reader, writer, closer) = socket_pair()?;
        let first = Memory {
            vm: self.vm.to_string(),
            attempt: self.migration.to.attempt.to_string(),
            data: Vec::new(),
        };
        let chunks = stream::iter([first]).chain(read_chunks(reader));
        let call = |mut server: peers::NodeRpcClient| async move { server.receive_memory(chunks).await };
        let answers = self.call_peer(self.migration.to, call).await?;
        let link = self.clone();
        let _relay = AbortOnDropHandle::new(task::spawn(async move {
            let _closer = closer;
            tokio::select! {
                () = write_chunks(answers, writer) => {}
                () = link.wait_until_ended() => {}
                () = link.wait_until_store_fails() => {}
            }
        }));
        let outgoing = OutgoingMigration {
            socket,
            bandwidth_mb: self.migration.bandwidth_mb,
            progress,
        };
        Ok(machine.send_memory(outgoing).await?)
    }

    /// Without the store, a guest whose memory has been sent could resume on neither host.
    async fn wait_until_store_fails(&self) {
        let timings = self.cache.read(ClusterView::timings);
        let pause = Duration::from_millis(timings.heartbeat_ms);
        // A lease says nothing about that, so this commits nothing, again and again.
        let commits = || async {
            while commit(&*self.kv, Transaction::new()).await.is_err() {
                sleep(pause / 4).await;
            }
        };
        while timeout(Duration::from_millis(timings.freeze_after_ms), commits())
            .await
            .is_ok()
        {
            sleep(pause).await;
        }
    }

    async fn wait_until_ended(&self) {
        let is_active = |view: &ClusterView| {
            let migration = view.vms.get(&self.vm).and_then(|vm| vm.migration.as_ref());
            migration.is_some_and(|stored| stored.value.operation == self.migration.operation)
        };
        let mut revision = self.cache.revision();
        while self.cache.read(is_active) && revision.changed().await.is_ok() {}
    }
}

/// Shuts a socket down in both directions on drop, even if other descriptors refer to it.
struct ShutdownOnDrop(StdStream);

impl Drop for ShutdownOnDrop {
    fn drop(&mut self) {
        // It fails only if QEMU has closed it.
        let _ = self.0.shutdown(Shutdown::Both);
    }
}

/// QEMU's end of a new socket, and ours.
fn socket_pair() -> io::Result<(OwnedFd, OwnedReadHalf, OwnedWriteHalf, ShutdownOnDrop)> {
    let (theirs, ours) = StdStream::pair()?;
    let closer = ShutdownOnDrop(ours.try_clone()?);
    ours.set_nonblocking(true)?;
    let (reader, writer) = UnixStream::from_std(ours)?.into_split();
    Ok((theirs.into(), reader, writer, closer))
}

/// What a QEMU writes, until it closes its socket.
fn read_chunks(reader: OwnedReadHalf) -> impl Stream<Item = Memory> + Send {
    stream::unfold(reader, async |mut reader| {
        let mut data = Vec::with_capacity(CHUNK_BYTES);
        reader.read_buf(&mut data).await.ok().filter(|bytes| *bytes > 0)?;
        let chunk = Memory {
            data,
            ..Memory::default()
        };
        Some((chunk, reader))
    })
}

/// Writes the other server's stream to QEMU until either side ends. QEMU reports a premature end.
async fn write_chunks(mut chunks: Streaming<Memory>, mut writer: OwnedWriteHalf) {
    while let Ok(Some(chunk)) = chunks.message().await {
        if writer.write_all(&chunk.data).await.is_err() {
            return;
        }
    }
}

fn find_machine(machines: &ConsoleHub, vm: &str, attempt: &str) -> Result<Machine, Status> {
    let machine = vm.parse().ok().and_then(|vm| machines.machine(vm).ok());
    let machine = machine.filter(|machine| attempt.parse() == Ok(machine.key().attempt));
    machine.ok_or_else(|| Status::not_found("QEMU exited on that host"))
}

fn precondition_error(error: &impl std::error::Error) -> Status {
    Status::failed_precondition(error_chain(error))
}

/// Answers [`MigrationLink::describe_source`].
pub async fn describe_machine(
    machines: &ConsoleHub,
    request: &DescribeMachineRequest,
) -> Result<DescribeMachineResponse, Status> {
    let machine = find_machine(machines, &request.vm, &request.attempt)?;
    let description = machine.describe().await.map_err(|error| precondition_error(&error))?;
    let json = serde_json::to_string(&description).map_err(|error| precondition_error(&error))?;
    Ok(DescribeMachineResponse { json })
}

/// Answers [`MigrationLink::send_memory`].
pub async fn receive_memory(
    machines: &ConsoleHub,
    mut chunks: Streaming<Memory>,
) -> Result<BoxStream<'static, Result<Memory, Status>>, Status> {
    let first = timeout(RESPONSE_TIMEOUT, chunks.message()).await.unwrap_or(Ok(None))?;
    let first = first.ok_or_else(|| Status::invalid_argument("no VM specified"))?;
    let machine = find_machine(machines, &first.vm, &first.attempt)?;
    let (socket, reader, writer, closer) = socket_pair()?;
    machine
        .receive_memory(socket)
        .await
        .map_err(|error| precondition_error(&error))?;
    let relay = AbortOnDropHandle::new(task::spawn(async move {
        let _closer = closer;
        write_chunks(chunks, writer).await;
    }));
    let answers = read_chunks(reader).map(move |chunk| {
        // Keeps the relay alive for as long as the response stream.
        let _ = &relay;
        Ok(chunk)
    });
    Ok(answers.boxed())
}
