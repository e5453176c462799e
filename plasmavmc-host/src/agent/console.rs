//! The serial consoles of the VMs on this host, for clients that read or type, their screens, and what their guests
//! report.
//!
//! A slow reader delays nobody: each reader has its own position in the scroll-back buffer, and [`ConsoleChunk::Missed`]
//! reports how much output it missed.
//!
//! Must never: keep a console open that its machine has released.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use plasmavmc_disks::context::Machines;
use plasmavmc_kvm::channel::{ConsoleChunk, ConsoleWatcher, SendError, SocketError};
use plasmavmc_kvm::guests::GuestHealthReport;
use plasmavmc_kvm::machine::Machine;
use plasmavmc_kvm::telemetry::Telemetry;
use plasmavmc_store::task;
use plasmavmc_types::VmId;
use tokio::net::UnixStream;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// Timeout for guests that do not read their console.
const INPUT_TIMEOUT: Duration = Duration::from_secs(5);
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub enum ConsoleError {
    #[error("the VM is not running on its host")]
    NotRunning { vm: VmId },
    #[error("the console of VM {vm} closed: QEMU exited")]
    Ended { vm: VmId },
    #[error("failed to send input to the console of VM {vm}")]
    Send {
        vm: VmId,
        #[source]
        source: SendError,
    },
    #[error("the VM has no display; set its display to vnc and restart the VM")]
    NoScreen { vm: VmId },
    #[error("cannot connect to the display of the VM")]
    Screen(#[source] SocketError),
}

/// The consoles of this host's machines. Clones share the same state.
#[derive(Debug, Clone, Default)]
pub struct ConsoleHub {
    pub(super) machines: Machines,
    /// What the last check of a guest has found, if its agent answered.
    health_checks: Arc<Mutex<BTreeMap<VmId, GuestHealthReport>>>,
}

impl ConsoleHub {
    pub(super) fn add_machine(&self, vm: VmId, machine: Machine) {
        self.machines.lock().insert(vm, machine);
    }

    pub(super) fn remove_machine(&self, vm: VmId) {
        self.machines.lock().remove(&vm);
        self.health_checks.lock().remove(&vm);
    }

    pub(super) fn clear(&self) {
        self.machines.lock().clear();
        self.health_checks.lock().clear();
    }

    /// The machine of a VM on this host.
    pub fn machine(&self, vm: VmId) -> Result<Machine, ConsoleError> {
        let machines = self.machines.lock();
        machines.get(&vm).cloned().ok_or(ConsoleError::NotRunning { vm })
    }

    pub fn record_health(&self, vm: VmId, health: &GuestHealthReport) {
        let machines = self.machines.lock();
        if health.agent_responded() && machines.contains_key(&vm) {
            self.health_checks.lock().insert(vm, health.clone());
        }
    }

    pub fn last_health(&self, vm: VmId) -> Option<GuestHealthReport> {
        self.health_checks.lock().get(&vm).cloned()
    }

    /// Attaches to the console of a VM on this host. The buffered output comes first, then new output.
    pub fn attach(&self, vm: VmId) -> Result<AttachedConsole, ConsoleError> {
        let machines = self.machines.lock();
        let machine = machines.get(&vm).ok_or(ConsoleError::NotRunning { vm })?;
        Ok(AttachedConsole {
            watcher: machine.channels().console.watch(),
            writer: ConsoleWriter {
                vm,
                hub: self.clone(),
                attempt: machine.key().attempt,
            },
        })
    }

    /// What the guest of a VM on this host reports; `None` if it has reported nothing.
    pub fn telemetry<T>(&self, vm: VmId, read: impl FnOnce(&Telemetry) -> Option<T>) -> Option<T> {
        read(&self.machine(vm).ok()?.channels().telemetry)
    }

    /// Creates a hub with a task that samples each QEMU's resource usage until `stop`.
    pub(super) fn with_sampler(stop: CancellationToken) -> Self {
        let hub = Self::default();
        task::spawn(hub.clone().sample_usage_loop(stop));
        hub
    }

    async fn sample_usage_loop(self, stop: CancellationToken) {
        while stop.run_until_cancelled(sleep(SAMPLE_INTERVAL)).await.is_some() {
            let machines: Vec<Machine> = self.machines.lock().values().cloned().collect();
            // The kernel may block a reader while a process changes its memory map.
            let sampled = spawn_blocking(move || {
                for machine in machines {
                    let state = machine.state().borrow().clone();
                    let telemetry = &machine.channels().telemetry;
                    telemetry.sample_process(state.pid, state.spec.vcpus, state.spec.memory_mb);
                }
            });
            stop.run_until_cancelled(sampled).await;
        }
    }

    /// The VMs that run on this host.
    pub fn vms(&self) -> Vec<VmId> {
        self.machines.lock().keys().copied().collect()
    }

    /// Connects to the screen of a VM on this host, which is a VNC server.
    pub fn connect_vnc(&self, vm: VmId) -> Result<UnixStream, ConsoleError> {
        let connected = self.machine(vm)?.connect_vnc();
        connected.map_err(|error| match error {
            SocketError::Missing { .. } => ConsoleError::NoScreen { vm },
            error => ConsoleError::Screen(error),
        })
    }
}

/// A client of a console, which reads and may type.
#[derive(Debug)]
pub struct AttachedConsole {
    watcher: ConsoleWatcher,
    writer: ConsoleWriter,
}

impl AttachedConsole {
    /// The next output; `None` once the console has ended. Cancel-safe.
    pub async fn next_output(&mut self) -> Option<ConsoleChunk> {
        self.watcher.next().await
    }

    /// A handle to type with, independent of reading.
    pub fn writer(&self) -> ConsoleWriter {
        self.writer.clone()
    }
}

/// Types into the console of one start of a VM.
#[derive(Debug, Clone)]
pub struct ConsoleWriter {
    vm: VmId,
    hub: ConsoleHub,
    attempt: plasmavmc_types::AttemptId,
}

impl ConsoleWriter {
    /// Returns when QEMU has received the bytes, or an error if it has not.
    pub async fn send(&self, bytes: Vec<u8>) -> Result<(), ConsoleError> {
        let vm = self.vm;
        let machine = self.hub.machines.lock().get(&vm).cloned();
        // Input for one start of the guest must not reach the next one.
        let machine = machine.filter(|machine| machine.key().attempt == self.attempt);
        let machine = machine.ok_or(ConsoleError::Ended { vm })?;
        let sent = machine.channels().console.write(bytes, INPUT_TIMEOUT).await;
        sent.map_err(|source| ConsoleError::Send { vm, source })
    }
}
