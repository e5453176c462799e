//! Finds out when a guest is ready for the VMs that depend on it, as its `ready_when` says: by its port or its script,
//! every second until it is so, once in each boot.
//!
//! Must never: write to the store for each try; start a script again while it still runs; connect to another machine
//! because the guest says that it has that address.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use plasmavmc_core::view::VmView;
use plasmavmc_core::vms::ready::way;
use plasmavmc_kvm::machine::Machine;
use plasmavmc_kvm::qga::{Exec, ExecEnd};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Cache, task};
use plasmavmc_types::{AgentHealth, AttemptId, BridgeName, ReadyWhen, VmId};
use tokio::net::TcpSocket;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use super::Vms;
use super::health::{anew, executes};
use super::work::News;

const TRY_EVERY: Duration = Duration::from_secs(1);
const CONNECTS_WITHIN: Duration = Duration::from_secs(1);
/// Nobody can end a script in a guest. So one that hangs is started again only after this time.
const SCRIPT_ENDS_WITHIN: Duration = Duration::from_secs(600);

/// What is known about a machine. Dropping it ends the task that asks.
#[derive(Debug, Default)]
pub struct Ready {
    /// What it was asked for, and since when that has been so.
    pub known: Option<(ReadyWhen, u64)>,
    /// What it is asked for, and the task that does it.
    asking: Option<(ReadyWhen, AbortHandle)>,
}

impl Drop for Ready {
    fn drop(&mut self) {
        if let Some((_, asking)) = &self.asking {
            asking.abort();
        }
    }
}

impl Vms {
    /// Takes over what the previous server process stored, unless the specification may have changed since.
    pub(super) fn recall_ready(&mut self, vm: VmId, attempt: AttemptId) {
        let told = self.parts.cache.read(|view| {
            let known = view.vms.get(&vm)?;
            let (record, status) = (&known.record.as_ref()?.value, &known.status.as_ref()?.value);
            let is_current = status.attempt == attempt && status.generation == record.generation().get();
            let when = record.spec().ready_when.clone().filter(|_| is_current);
            when.zip(status.ready_since_ms)
        });
        if let Some(holding) = self.holding_of(vm, attempt) {
            holding.ready.known = told;
            holding.refresh();
        }
    }

    /// Asks for what the specification says now. If that has changed, an earlier answer no longer counts.
    pub(super) fn mind_ready(&mut self, vm: VmId, wanted: Option<&ReadyWhen>) {
        let Some(holding) = self.entries.get_mut(&vm).and_then(|entry| entry.holding.as_mut()) else {
            return;
        };
        let asked = holding.ready.asking.as_ref().map(|(when, _)| when);
        if asked == wanted {
            return;
        }
        if asked.is_some() {
            holding.ready = Ready::default();
            holding.refresh();
        }
        if let (Some(when), Some(machine)) = (wanted, &holding.machine) {
            let (attempt, news, ending) = (machine.key().attempt, self.news.clone(), self.ending.clone());
            let guest = Guest {
                vm,
                machine: machine.clone(),
                cache: self.parts.cache.clone(),
                when: when.clone(),
            };
            let asked = when.clone();
            // What was recalled may be about an earlier specification.
            let known = holding.ready.known.as_ref().filter(|(asked, _)| asked == when);
            let since_ms = known.map(|(_, since_ms)| *since_ms);
            let following = follow(guest, since_ms, move |since_ms| {
                let (news, ready) = (news.clone(), (asked.clone(), since_ms));
                // An error means that the loop has ended.
                async move { drop(news.send(News::Ready { vm, attempt, ready }).await) }
            });
            let task = self.tasks.spawn(task::boxed(async move {
                tokio::select! {
                    () = ending.cancelled() => {}
                    () = following => {}
                }
            }));
            holding.ready.asking = Some((when.clone(), task.abort_handle()));
        }
    }

    /// Notes an answer, unless it is about an earlier specification.
    pub(super) fn note_ready(&mut self, vm: VmId, attempt: AttemptId, (asked, since_ms): (ReadyWhen, Option<u64>)) {
        let Some(holding) = self.holding_of(vm, attempt) else {
            return;
        };
        if holding.ready.asking.as_ref().is_some_and(|(when, _)| *when == asked) {
            holding.ready.known = since_ms.map(|since_ms| (asked, since_ms));
            holding.refresh();
            self.dirty.insert(vm);
        }
    }
}

struct Guest {
    vm: VmId,
    machine: Machine,
    cache: Cache,
    when: ReadyWhen,
}

/// Asks until the guest is ready, and again after each reset, until the machine is gone. Calls `told` when the answer
/// changes.
async fn follow<F: Future<Output = ()>>(guest: Guest, mut since_ms: Option<u64>, told: impl Fn(Option<u64>) -> F) {
    let mut state = guest.machine.state();
    let mut resets = state.borrow().resets;
    while executes(&mut state).await {
        let now = state.borrow_and_update().resets;
        if now != resets {
            resets = now;
            if since_ms.take().is_some() {
                told(None).await;
            }
        }
        if since_ms.is_some() {
            anew(&mut state, resets).await;
            continue;
        }
        let is_ready = tokio::select! {
            is_ready = guest.is_ready() => is_ready,
            () = anew(&mut state, resets) => continue,
        };
        // An answer from before a reset says nothing about the guest that runs now.
        if is_ready && state.borrow().resets == resets {
            since_ms = Some(wall_ms());
            told(since_ms).await;
            continue;
        }
        tokio::select! {
            () = sleep(TRY_EVERY) => {}
            () = anew(&mut state, resets) => {}
        }
    }
}

impl Guest {
    /// Whether the guest agent answered when it was last checked.
    fn has_agent(&self) -> bool {
        self.cache.read(|view| {
            let status = view.vms.get(&self.vm).and_then(VmView::current_status);
            status.is_some_and(|status| status.value.agent == AgentHealth::Responding)
        })
    }

    async fn is_ready(&self) -> bool {
        match &self.when {
            ReadyWhen::Port(port) => {
                let Ok(way) = self.cache.read(|view| way(view, self.vm, *port)) else {
                    return false;
                };
                for address in way.addresses {
                    let guest = SocketAddr::new(address, port.get());
                    if connect(guest, way.bridge.as_ref()).await.is_ok() {
                        return true;
                    }
                }
                false
            }
            ReadyWhen::Script(script) => {
                // An agent does one thing at a time, and one that is absent keeps the check of its health waiting.
                if !self.has_agent() {
                    return false;
                }
                let program = Exec {
                    path: "/bin/sh".to_owned(),
                    args: vec!["-c".to_owned(), script.clone()],
                    env: Vec::new(),
                    input: Vec::new(),
                    output_limit_bytes: 0,
                };
                let outcome = self.machine.agent().exec(&program, SCRIPT_ENDS_WITHIN).await;
                outcome.is_ok_and(|outcome| outcome.end == ExecEnd::Exited(0))
            }
        }
    }
}

/// Opens a connection, and closes it again.
async fn connect(guest: SocketAddr, bridge: Option<&BridgeName>) -> io::Result<()> {
    let socket = match guest {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    if let Some(bridge) = bridge {
        socket.bind_device(Some(bridge.as_str().as_bytes()))?;
    }
    timeout(CONNECTS_WITHIN, socket.connect(guest)).await??;
    Ok(())
}
