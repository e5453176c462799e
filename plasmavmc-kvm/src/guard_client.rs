//! The client of the guard: one connection, which is opened again when it breaks.
//!
//! The guard may be killed, upgraded or replaced at any time while its child processes keep running. Its commands are
//! idempotent, so a command without a response is retried once, with the guard that holds the processes then.
//!
//! Every call has a deadline, whatever happens to the guard: if the guard dies under load, it has to be located,
//! started and asked again, and each of these steps may use up its own timeout.
//!
//! Must never happen: a second guard is started while one runs (the guard's own lock prevents it); a process is
//! reported as ended because the guard did not respond; a start is reported as not done although it may have been done.

use std::future::Future;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::time::Duration;

use plasmavmc_guard::client::{CallError, Client, ConnectError, EnsureError, GuardEvents, ensure_running};
use plasmavmc_guard::wire::socket;
use plasmavmc_guard::wire::{ChildInfo, ChildKey, ChildPhase, ExitReason, GuardRefusal, Lease, SpawnRequest};
use plasmavmc_types::Epoch;
use rustix::io::Errno;
use rustix::process::{Signal, pidfd_send_signal};
use tokio::net::unix::pipe;
use tokio::sync::Mutex;
use tokio::time::Instant;

/// The kernel notifies the guard and us of a process's end at the same time; the guard may be a moment behind.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// For a whole call: a command that fails, the start of a guard, and the retry.
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// The same for starting a process, which the guard itself gives up after 10 s.
const SPAWN_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
pub enum GuardClientError {
    #[error("no guard is running and none can be started: {0}")]
    NoGuard(#[from] EnsureError),
    #[error(transparent)]
    Call(#[from] CallError),
    /// The command may have been carried out: list the guard's processes to find out.
    #[error("the result of the request is unknown: the guard is unreachable")]
    OutcomeUnknown(#[source] Box<GuardClientError>),
    #[error("the guard did not respond within {} s; the request might still complete", after.as_secs_f32())]
    TimedOut { after: Duration },
    #[error("cannot monitor process {pid}")]
    Watch {
        pid: i32,
        #[source]
        source: std::io::Error,
    },
}

impl GuardClientError {
    /// The guard's refusal, if it refused.
    pub fn refusal(&self) -> Option<&GuardRefusal> {
        match self {
            Self::Call(CallError::Refused(refusal)) => Some(refusal),
            _ => None,
        }
    }

    /// Whether the guard is gone or does not respond, whatever the request was.
    pub fn is_unavailable(&self) -> bool {
        match self {
            Self::Call(CallError::Refused(refusal)) => matches!(refusal, GuardRefusal::TooManyClients { .. }),
            // No guard would take a request that cannot be encoded.
            Self::Call(CallError::NotSent(error)) => error.kind() != std::io::ErrorKind::Other,
            Self::Call(CallError::UnexpectedResponse { .. }) | Self::Watch { .. } => false,
            Self::NoGuard(_) | Self::Call(_) | Self::OutcomeUnknown(_) | Self::TimedOut { .. } => true,
        }
    }

    /// Whether a process of this attempt may exist although the command to start it failed with this error.
    pub(crate) fn may_have_started(&self, key: ChildKey) -> bool {
        match self {
            Self::Call(CallError::Refused(GuardRefusal::Busy(process))) => process.key == key,
            Self::NoGuard(_) | Self::Call(CallError::Refused(_) | CallError::NotSent(_)) => false,
            Self::Call(_) | Self::OutcomeUnknown(_) | Self::TimedOut { .. } | Self::Watch { .. } => true,
        }
    }
}

/// Starts and ends processes through the guard.
#[derive(Debug)]
pub struct GuardClient {
    directory: PathBuf,
    program: PathBuf,
    connection: Mutex<Option<Client>>,
}

impl GuardClient {
    /// `directory` is the guard's directory, `program` the guard's executable, which is started if no guard runs.
    pub fn new(directory: PathBuf, program: PathBuf) -> Self {
        Self {
            directory,
            program,
            connection: Mutex::new(None),
        }
    }

    /// Whether no guard runs, not even a hanging one: nothing listens on its socket. In that case the kernel has
    /// already stopped all leased processes.
    pub fn is_guard_gone(&self) -> bool {
        matches!(socket::connect(&self.directory), Err(Errno::CONNREFUSED | Errno::NOENT))
    }

    /// Opens one more connection to the guard that runs now.
    pub fn connect(&self) -> Result<Client, ConnectError> {
        Client::connect(&self.directory)
    }

    /// The PID of the guard, if one runs.
    pub async fn pid(&self) -> Result<Option<i32>, GuardClientError> {
        if self.is_guard_gone() {
            return Ok(None);
        }
        let status = self.call_with_retry(async |client| client.status().await).await?;
        Ok(Some(status.pid))
    }

    async fn connection(&self) -> Result<Client, GuardClientError> {
        let mut kept = self.connection.lock().await;
        if let Some(client) = kept.as_ref() {
            return Ok(client.clone());
        }
        let client = ensure_running(&self.directory, &self.program).await?;
        *kept = Some(client.clone());
        Ok(client)
    }

    async fn call_with_retry<T, F>(&self, call: impl Fn(Client) -> F) -> Result<T, GuardClientError>
    where
        F: Future<Output = Result<T, CallError>>,
    {
        let first = match call(self.connection().await?).await {
            Ok(answer) => return Ok(answer),
            Err(refused @ CallError::Refused(_)) => return Err(refused.into()),
            Err(first) => first,
        };
        *self.connection.lock().await = None;
        let again = async { Ok(call(self.connection().await?).await?) };
        match (again.await, first) {
            (Ok(answer), _) => Ok(answer),
            // A refusal of the retry is a definite answer. If the first command was never sent, only the retry's error
            // counts.
            (Err(error @ GuardClientError::Call(CallError::Refused(_))), _) | (Err(error), CallError::NotSent(_)) => {
                Err(error)
            }
            (Err(error), _) => Err(GuardClientError::OutcomeUnknown(Box::new(error))),
        }
    }

    /// Like `again`, with a timeout for the whole call.
    async fn call_with_timeout<T, F>(
        &self,
        timeout: Duration,
        call: impl Fn(Client) -> F,
    ) -> Result<T, GuardClientError>
    where
        F: Future<Output = Result<T, CallError>>,
    {
        tokio::time::timeout(timeout, self.call_with_retry(call))
            .await
            .unwrap_or(Err(GuardClientError::TimedOut { after: timeout }))
    }

    pub async fn spawn(
        &self,
        order: &SpawnRequest,
        descriptors: &[BorrowedFd<'_>],
    ) -> Result<ChildInfo, GuardClientError> {
        self.call_with_timeout(SPAWN_TIMEOUT, |client| async move {
            client.spawn(order.clone(), descriptors).await
        })
        .await
    }

    pub async fn list(&self) -> Result<Vec<ChildInfo>, GuardClientError> {
        self.call_with_timeout(CALL_TIMEOUT, |client| async move { client.list_children().await })
            .await
    }

    /// Sends SIGKILL. It is no error if the process is already gone.
    pub async fn kill(&self, key: ChildKey) -> Result<(), GuardClientError> {
        match self
            .call_with_timeout(CALL_TIMEOUT, |client| async move { client.kill(key).await })
            .await
        {
            Ok(_) => Ok(()),
            Err(error) if matches!(error.refusal(), Some(GuardRefusal::Unknown { .. })) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Resumes a process that the guard stopped, if the guard finds that the lease is of this epoch and has not
    /// expired.
    pub async fn thaw(&self, key: ChildKey, epoch: Epoch) -> Result<(), GuardClientError> {
        let thawed = self.call_with_timeout(CALL_TIMEOUT, |client| async move { client.thaw(key, epoch).await });
        thawed.await.map(drop)
    }

    /// Puts a running process under the host's lease, or releases it from the lease.
    pub async fn set_lease(&self, key: ChildKey, lease: Option<&Lease>, number: u64) -> Result<(), GuardClientError> {
        let set = self.call_with_timeout(CALL_TIMEOUT, |client| async move {
            client.set_child_lease(key, lease.cloned(), number).await
        });
        set.await.map(drop)
    }

    /// Opens a separate connection to the guard, which is started if none runs. The guard reports on it what it does by
    /// itself. If the connection breaks, the guard has died.
    pub async fn subscribe(&self) -> Result<(Client, GuardEvents), GuardClientError> {
        let client = ensure_running(&self.directory, &self.program).await?;
        let events = client.subscribe().await?;
        Ok((client, events))
    }

    /// Returns a [`ProcessHandle`], which reports when the process ends.
    pub async fn watch_process(&self, process: &ChildInfo) -> Result<ProcessHandle, GuardClientError> {
        let key = process.key;
        let pidfd = self
            .call_with_timeout(CALL_TIMEOUT, |client| async move { client.pidfd(key).await })
            .await?;
        ProcessHandle::new(pidfd).map_err(|source| GuardClientError::Watch {
            pid: process.pid,
            source,
        })
    }

    /// Makes the guard forget a process that has ended.
    pub async fn forget_process(&self, key: ChildKey) -> Result<(), GuardClientError> {
        match self
            .call_with_timeout(
                CALL_TIMEOUT,
                |client| async move { client.collect_exited_child(key).await },
            )
            .await
        {
            Err(error) if !matches!(error.refusal(), Some(GuardRefusal::Unknown { .. })) => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns how an ended process ended, and makes the guard forget it. `Unknown` if the guard does not report it in
    /// time.
    pub async fn reap_process(&self, key: ChildKey, timeout: Duration) -> ExitReason {
        let deadline = Instant::now() + timeout;
        let unknown = ExitReason::Unknown { kill_ordered: false };
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match self
                .call_with_timeout(left, |client| async move { client.collect_exited_child(key).await })
                .await
            {
                Ok(ChildInfo {
                    phase: ChildPhase::Exited(exit),
                    ..
                }) => return exit.reason,
                Ok(_) => return unknown,
                Err(error) if matches!(error.refusal(), Some(GuardRefusal::Unknown { .. })) => return unknown,
                Err(_) if Instant::now() >= deadline => return unknown,
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }
}

/// Reports when a process ends, whichever process is its parent.
#[derive(Debug)]
pub struct ProcessHandle(pipe::Receiver);

impl ProcessHandle {
    pub fn new(pidfd: OwnedFd) -> std::io::Result<Self> {
        // Any tokio type works here that only polls the descriptor for readiness.
        Ok(Self(pipe::Receiver::from_owned_fd_unchecked(pidfd)?))
    }

    /// Sends SIGKILL. It is no error if the process is already gone.
    pub fn kill(&self) -> std::io::Result<()> {
        self.send_signal(Signal::KILL)
    }

    /// The same with SIGTERM.
    pub fn terminate(&self) -> std::io::Result<()> {
        self.send_signal(Signal::TERM)
    }

    /// The same with SIGSTOP.
    pub fn stop(&self) -> std::io::Result<()> {
        self.send_signal(Signal::STOP)
    }

    /// The same with SIGCONT. Never for a QEMU: only the guard thaws those.
    pub fn resume(&self) -> std::io::Result<()> {
        self.send_signal(Signal::CONT)
    }

    fn send_signal(&self, signal: Signal) -> std::io::Result<()> {
        match pidfd_send_signal(&self.0, signal) {
            Ok(()) | Err(Errno::SRCH) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Returns when the process has ended. Safe to drop while it waits.
    pub async fn wait_for_exit(&self) {
        // This fails only when the runtime shuts down, and then no task waits any more.
        if self.0.readable().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
