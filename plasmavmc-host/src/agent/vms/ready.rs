//! Probes whether a guest is ready for the VMs that depend on it: checks the port or script of its `ready_when` every
//! second until it succeeds, once per boot.
//!
//! Must never: write to the store for each try; start a script again while it still runs; connect to another machine
//! because the guest says that it has that address.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use plasmavmc_core::view::VmView;
use plasmavmc_core::vms::ready::route_to_guest;
use plasmavmc_kvm::machine::Machine;
use plasmavmc_kvm::qga::{ExecExit, GuestExec};
use plasmavmc_store::Cache;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_types::{AgentHealth, AttemptId, BridgeName, ReadyCondition, VmId};
use tokio::net::TcpSocket;
use tokio::time::{sleep, timeout};

use super::VmManager;
use super::health::{wait_for_reset_or_stop, wait_until_running};
use super::work::{HostEvent, WatcherHandle, spawn_watcher};

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A script in a guest cannot be killed, so one that hangs is started again only after this time.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(600);

/// The readiness of a machine. Dropping it aborts the probe.
#[derive(Debug, Default)]
pub struct ReadinessState {
    /// The condition that is met, and since when.
    pub passed: Option<(ReadyCondition, u64)>,
    /// The condition being probed, and the task that probes it.
    probe: Option<(ReadyCondition, WatcherHandle)>,
}

impl VmManager {
    /// Takes over what the previous server process stored, unless the specification may have changed since.
    pub(super) fn restore_readiness(&mut self, vm: VmId, attempt: AttemptId) {
        let told = self.deps.cache.read(|view| {
            let known = view.vms.get(&vm)?;
            let (record, status) = (&known.record.as_ref()?.value, &known.status.as_ref()?.value);
            let is_current = status.attempt == attempt && status.generation == record.generation().get();
            let when = record.spec().ready_when.clone().filter(|_| is_current);
            when.zip(status.ready_since_ms)
        });
        if let Some(tracked) = self.tracked_machine(vm, attempt) {
            tracked.ready.passed = told;
            tracked.refresh();
        }
    }

    /// Probes the condition in the current specification. If it has changed, the earlier result is discarded.
    pub(super) fn update_readiness_probe(&mut self, vm: VmId, desired: Option<&ReadyCondition>) {
        let Some(tracked) = self.entries.get_mut(&vm).and_then(|entry| entry.tracked.as_mut()) else {
            return;
        };
        let probed = tracked.ready.probe.as_ref().map(|(when, _)| when);
        if probed == desired {
            return;
        }
        if probed.is_some() {
            tracked.ready = ReadinessState::default();
            tracked.refresh();
        }
        if let (Some(when), Some(machine)) = (desired, &tracked.machine) {
            let (attempt, events) = (machine.key().attempt, self.events.clone());
            let guest = ReadinessProbe {
                vm,
                machine: machine.clone(),
                cache: self.deps.cache.clone(),
                when: when.clone(),
            };
            let probed = when.clone();
            // The restored result may be for an earlier specification.
            let known = tracked.ready.passed.as_ref().filter(|(probed, _)| probed == when);
            let since_ms = known.map(|(_, since_ms)| *since_ms);
            let following = probe_loop(guest, since_ms, move |since_ms| {
                let (events, ready) = (events.clone(), (probed.clone(), since_ms));
                // An error means that the loop has ended.
                async move { drop(events.send(HostEvent::Readiness { vm, attempt, ready }).await) }
            });
            tracked.ready.probe = Some((when.clone(), spawn_watcher(&self.tasks, &self.cancel, following)));
        }
    }

    /// Records a probe result, unless it is for an earlier specification.
    pub(super) fn on_readiness(
        &mut self,
        vm: VmId,
        attempt: AttemptId,
        (probed, since_ms): (ReadyCondition, Option<u64>),
    ) {
        let Some(tracked) = self.tracked_machine(vm, attempt) else {
            return;
        };
        if tracked.ready.probe.as_ref().is_some_and(|(when, _)| *when == probed) {
            tracked.ready.passed = since_ms.map(|since_ms| (probed, since_ms));
            tracked.refresh();
            self.dirty.insert(vm);
        }
    }
}

struct ReadinessProbe {
    vm: VmId,
    machine: Machine,
    cache: Cache,
    when: ReadyCondition,
}

/// Probes until the guest is ready, and again after each reset, until the machine exits. Reports each change to the
/// callback.
async fn probe_loop<F: Future<Output = ()>>(
    guest: ReadinessProbe,
    mut since_ms: Option<u64>,
    told: impl Fn(Option<u64>) -> F,
) {
    let mut state = guest.machine.state();
    let mut resets = state.borrow().resets;
    while wait_until_running(&mut state).await {
        let now = state.borrow_and_update().resets;
        if now != resets {
            resets = now;
            if since_ms.take().is_some() {
                told(None).await;
            }
        }
        if since_ms.is_some() {
            wait_for_reset_or_stop(&mut state, resets).await;
            continue;
        }
        let is_ready = tokio::select! {
            is_ready = guest.is_ready() => is_ready,
            () = wait_for_reset_or_stop(&mut state, resets) => continue,
        };
        // An answer from before a reset says nothing about the guest that runs now.
        if is_ready && state.borrow().resets == resets {
            since_ms = Some(wall_ms());
            told(since_ms).await;
            continue;
        }
        tokio::select! {
            () = sleep(PROBE_INTERVAL) => {}
            () = wait_for_reset_or_stop(&mut state, resets) => {}
        }
    }
}

impl ReadinessProbe {
    /// Whether the guest agent answered when it was last checked.
    fn has_agent(&self) -> bool {
        self.cache.read(|view| {
            let status = view.vms.get(&self.vm).and_then(VmView::current_status);
            status.is_some_and(|status| status.value.agent == AgentHealth::Responding)
        })
    }

    async fn is_ready(&self) -> bool {
        match &self.when {
            ReadyCondition::Port(port) => {
                let Ok(way) = self.cache.read(|view| route_to_guest(view, self.vm, *port)) else {
                    return false;
                };
                for address in way.addresses {
                    let guest = SocketAddr::new(address, port.get());
                    if probe_tcp_port(guest, way.bridge.as_ref()).await.is_ok() {
                        return true;
                    }
                }
                false
            }
            ReadyCondition::Script(script) => {
                // Agent commands run one at a time, so a command to an absent agent would block the health check.
                if !self.has_agent() {
                    return false;
                }
                let program = GuestExec {
                    path: "/bin/sh".to_owned(),
                    args: vec!["-c".to_owned(), script.clone()],
                    input: Vec::new(),
                    output_limit_bytes: 0,
                };
                let outcome = self.machine.agent().exec(&program, SCRIPT_TIMEOUT).await;
                outcome.is_ok_and(|outcome| outcome.end == ExecExit::Exited(0))
            }
        }
    }
}

/// Opens a connection, and closes it again.
async fn probe_tcp_port(guest: SocketAddr, bridge: Option<&BridgeName>) -> io::Result<()> {
    let socket = match guest {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    if let Some(bridge) = bridge {
        socket.bind_device(Some(bridge.as_str().as_bytes()))?;
    }
    timeout(CONNECT_TIMEOUT, socket.connect(guest)).await??;
    Ok(())
}
