//! Follows the console of a VM of the drill, from host to host.

use std::time::Duration;

use futures::stream;
use plasmavmc_core::operations::drill::guest::{Boot, GuestLog};
use plasmavmc_core::view::ClusterView;
use plasmavmc_proto::api::{ConsoleInput, ConsoleOutput};
use plasmavmc_types::{HostId, Reason, VmId};
use tokio::time::{Instant, sleep, timeout};
use tonic::Streaming;

use super::{CALL_TIMEOUT, STEP_TIMEOUT};
use crate::{ApiError, Member};

const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long [`Guest::read`] waits for output.
const READ_TIMEOUT: Duration = Duration::from_millis(250);

pub struct Guest<'a> {
    member: &'a Member,
    vm: VmId,
    console: Option<(HostId, Streaming<ConsoleOutput>)>,
    /// Whether the last output was new when it came.
    is_live: bool,
    pub log: GuestLog,
}

impl<'a> Guest<'a> {
    pub fn new(member: &'a Member, vm: VmId) -> Self {
        Self {
            member,
            vm,
            console: None,
            is_live: false,
            log: GuestLog::default(),
        }
    }

    /// Takes the next output, or returns without any after a moment.
    pub async fn read(&mut self) {
        let (member, vm) = (self.member, self.vm);
        let placed = move |view: &ClusterView| view.vms.get(&vm)?.host();
        let connected = self.console.as_ref().map(|(host, _)| *host);
        let host = connected.or_else(|| member.backend.read_view(placed));
        // A connection to a dead host hangs for longer than a failover takes.
        let moved = member.backend.wait_for(|view| (placed(view) != host).then_some(()));
        let is_open = tokio::select! {
            biased;
            is_open = self.read_from(host) => is_open,
            _ = moved => false,
        };
        if !is_open {
            (self.console, self.is_live) = (None, false);
            self.log.interrupt();
            sleep(RETRY_DELAY).await;
        }
    }

    /// Returns whether the console is open.
    async fn read_from(&mut self, host: Option<HostId>) -> bool {
        let Some((_, console)) = &mut self.console else {
            let Some(host) = host else { return false };
            let first = ConsoleInput {
                id: self.vm.to_string(),
                ..ConsoleInput::default()
            };
            let opened = self
                .member
                .call_host(host, None, CALL_TIMEOUT, |mut server| async move {
                    server.console(stream::iter([first])).await
                });
            // A VM has no console between two starts. Whoever waits for the guest has a deadline.
            self.console = opened.await.ok().map(|console| (host, console));
            return self.console.is_some();
        };
        match timeout(READ_TIMEOUT, console.message()).await {
            Ok(Ok(Some(output))) => {
                if output.lost_bytes > 0 {
                    self.log.interrupt();
                }
                self.is_live = !output.is_history;
                self.log.feed(&output.data);
                true
            }
            Ok(_) => false,
            Err(_) => true,
        }
    }

    /// Waits until the newest boot passes a test, or has failed.
    async fn until(&mut self, is_wanted: impl Fn(&Boot) -> bool + Send) -> Result<Boot, ApiError> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        while Instant::now() < deadline {
            self.read().await;
            let is_decided = |boot: &&Boot| boot.failure.is_some() || self.is_live && is_wanted(boot);
            if let Some(boot) = self.log.newest().filter(is_decided) {
                return Ok(boot.clone());
            }
        }
        let message = format!("the guest has not written for {} s", STEP_TIMEOUT.as_secs());
        Err(Reason::DrillFailed.error(message).into())
    }

    /// Waits until the guest has flushed a write after this one, and returns its boot and the number of that write.
    pub async fn write_after(&mut self, write: u32) -> Result<(u32, u32), ApiError> {
        // The console may have output that nobody has read for a while.
        (self.console, self.is_live) = (None, false);
        self.log.interrupt();
        let boot = self.until(|boot| boot.flushed > Some(write)).await?;
        match boot.failure {
            Some(failure) => Err(Reason::DrillFailed
                .error(format!("the guest reports: {failure}"))
                .into()),
            None => Ok((boot.id, boot.flushed.unwrap_or_default())),
        }
    }

    /// Waits until another boot than this one has written.
    pub async fn boot_after(&mut self, boot: u32) -> Result<Boot, ApiError> {
        self.until(|it| it.id != boot && it.flushed.is_some()).await
    }

    /// The last write that a boot is known to have flushed.
    pub fn flushed_by(&self, boot: u32) -> u32 {
        self.log.boot(boot).and_then(|it| it.flushed).unwrap_or_default()
    }
}
