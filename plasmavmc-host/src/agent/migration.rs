//! Carries a live migration between two servers, over their own TLS connection.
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

use futures::stream::BoxStream;
use futures::{Stream, StreamExt, stream};
use plasmavmc_core::session::Rights;
use plasmavmc_core::view::ClusterView;
use plasmavmc_kvm::machine::{Description, Machine, MachineError, Outgoing, Progress};
use plasmavmc_proto::node::{DescribeMachineRequest, DescribeMachineResponse, Memory};
use plasmavmc_store::chain::chain;
use plasmavmc_store::clock::boottime_ms;
use plasmavmc_store::{Cache, peers, task};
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

const ANSWERS_WITHIN: Duration = Duration::from_secs(10);
/// The most bytes in one message.
const PIECE_BYTES: usize = 256 * 1024;

#[derive(Debug, thiserror::Error)]
pub enum MigrationError {
    #[error("migration request to host {host} failed: {why}")]
    Peer { host: String, why: String },
    #[error(transparent)]
    Machine(#[from] MachineError),
    #[error("cannot create a socket for QEMU")]
    Socket(#[from] io::Error),
    #[error("{0}")]
    Unfit(String),
}

/// One migration, for the server of one of its hosts.
#[derive(Debug, Clone)]
pub struct Link {
    pub cache: Cache,
    pub tls: Arc<ClientConfig>,
    pub rights: watch::Receiver<Rights>,
    pub vm: VmId,
    pub migration: Migration,
}

impl Link {
    async fn ask<T, F>(&self, side: MigrationSide, call: impl FnOnce(peers::Server) -> F) -> Result<T, MigrationError>
    where
        F: Future<Output = Result<Response<T>, Status>> + Send,
    {
        let address = self.cache.read(|view| {
            let (.., address) = peers::hosts(view).find(|(host, ..)| *host == side.placement.host)?;
            Some(address.clone())
        });
        let address = address.ok_or_else(|| self.refused_by(side, "the host has left the cluster"))?;
        let answer = peers::ask(&self.tls, &address, ANSWERS_WITHIN, call).await;
        answer.map_err(|status| self.refused_by(side, status.message()))
    }

    fn refused_by(&self, side: MigrationSide, why: &str) -> MigrationError {
        MigrationError::Peer {
            host: self.cache.read(|view| view.host_name(side.placement.host)),
            why: why.to_owned(),
        }
    }

    /// Asks the source how its QEMU is built.
    pub async fn description(&self) -> Result<Description, MigrationError> {
        let from = self.migration.from;
        let request = DescribeMachineRequest {
            vm: self.vm.to_string(),
            attempt: from.attempt.to_string(),
        };
        let call = |mut server: peers::Server| async move { server.describe_machine(request).await };
        let answer = self.ask(from, call).await?;
        serde_json::from_str(&answer.json).map_err(|error| self.refused_by(from, &error.to_string()))
    }

    /// Sends the memory. Success means that the destination has all of it.
    pub async fn send(&self, machine: &Machine, progress: watch::Sender<Progress>) -> Result<(), MigrationError> {
        let (socket, reader, writer, closer) = socket_pair()?;
        let first = Memory {
            vm: self.vm.to_string(),
            attempt: self.migration.to.attempt.to_string(),
            data: Vec::new(),
        };
        let pieces = stream::iter([first]).chain(pieces_of(reader));
        let call = |mut server: peers::Server| async move { server.receive_memory(pieces).await };
        let answers = self.ask(self.migration.to, call).await?;
        let link = self.clone();
        let _relay = AbortOnDropHandle::new(task::spawn(async move {
            let _closer = closer;
            tokio::select! {
                () = pour(answers, writer) => {}
                () = link.until_ended() => {}
                () = link.until_out_of_contact() => {}
            }
        }));
        let outgoing = Outgoing {
            socket,
            bandwidth_mb: self.migration.bandwidth_mb,
            progress,
        };
        Ok(machine.send(outgoing).await?)
    }

    /// Without the store, a guest whose memory is sent could go on on neither host.
    async fn until_out_of_contact(&self) {
        loop {
            let left_ms = self.rights.borrow().lease_left_ms(boottime_ms());
            if left_ms == 0 {
                return;
            }
            sleep(Duration::from_millis(left_ms)).await;
        }
    }

    async fn until_ended(&self) {
        let stands = |view: &ClusterView| {
            let migration = view.vms.get(&self.vm).and_then(|vm| vm.migration.as_ref());
            migration.is_some_and(|stored| stored.value.operation == self.migration.operation)
        };
        let mut revision = self.cache.revision();
        while self.cache.read(stands) && revision.changed().await.is_ok() {}
    }
}

/// Ends a socket in both directions, whoever else still has it.
struct Closer(StdStream);

impl Drop for Closer {
    fn drop(&mut self) {
        // It fails only if QEMU has closed it.
        let _ = self.0.shutdown(Shutdown::Both);
    }
}

/// QEMU's end of a new socket, and ours.
fn socket_pair() -> io::Result<(OwnedFd, OwnedReadHalf, OwnedWriteHalf, Closer)> {
    let (theirs, ours) = StdStream::pair()?;
    let closer = Closer(ours.try_clone()?);
    ours.set_nonblocking(true)?;
    let (reader, writer) = UnixStream::from_std(ours)?.into_split();
    Ok((theirs.into(), reader, writer, closer))
}

/// What a QEMU writes, until it closes its socket.
fn pieces_of(reader: OwnedReadHalf) -> impl Stream<Item = Memory> + Send {
    stream::unfold(reader, async |mut reader| {
        let mut data = Vec::with_capacity(PIECE_BYTES);
        reader.read_buf(&mut data).await.ok().filter(|bytes| *bytes > 0)?;
        let piece = Memory {
            data,
            ..Memory::default()
        };
        Some((piece, reader))
    })
}

/// Gives QEMU what the other server sends, until either of them ends. QEMU reports if that was too early.
async fn pour(mut pieces: Streaming<Memory>, mut writer: OwnedWriteHalf) {
    while let Ok(Some(piece)) = pieces.message().await {
        if writer.write_all(&piece.data).await.is_err() {
            return;
        }
    }
}

fn machine_of(machines: &ConsoleHub, vm: &str, attempt: &str) -> Result<Machine, Status> {
    let machine = vm.parse().ok().and_then(|vm| machines.machine(vm).ok());
    let machine = machine.filter(|machine| attempt.parse() == Ok(machine.key().attempt));
    machine.ok_or_else(|| Status::not_found("QEMU exited on that host"))
}

fn refused(error: &impl std::error::Error) -> Status {
    Status::failed_precondition(chain(error))
}

/// Answers [`Link::description`].
pub async fn describe(
    machines: &ConsoleHub,
    asked: &DescribeMachineRequest,
) -> Result<DescribeMachineResponse, Status> {
    let machine = machine_of(machines, &asked.vm, &asked.attempt)?;
    let description = machine.describe().await.map_err(|error| refused(&error))?;
    let json = serde_json::to_string(&description).map_err(|error| refused(&error))?;
    Ok(DescribeMachineResponse { json })
}

/// Answers [`Link::send`].
pub async fn receive(
    machines: &ConsoleHub,
    mut pieces: Streaming<Memory>,
) -> Result<BoxStream<'static, Result<Memory, Status>>, Status> {
    let first = timeout(ANSWERS_WITHIN, pieces.message()).await.unwrap_or(Ok(None))?;
    let first = first.ok_or_else(|| Status::invalid_argument("no VM specified"))?;
    let machine = machine_of(machines, &first.vm, &first.attempt)?;
    let (socket, reader, writer, closer) = socket_pair()?;
    machine.receive(socket).await.map_err(|error| refused(&error))?;
    let relay = AbortOnDropHandle::new(task::spawn(async move {
        let _closer = closer;
        pour(pieces, writer).await;
    }));
    let answers = pieces_of(reader).map(move |piece| {
        // It ends with the answers.
        let _ = &relay;
        Ok(piece)
    });
    Ok(answers.boxed())
}
