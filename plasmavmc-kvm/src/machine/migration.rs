//! Live migration: QEMU sends its memory into a socket, and another one reads it from a socket. The caller carries the
//! bytes between the two, in both directions. If it closes a socket, that QEMU gives up, even if it hangs.
//!
//! ```text
//!   source        describe ------------------> send --------------------> killed, or stay
//!   destination            launch -> receive --------> has the memory --> arrive, or killed
//! ```
//! Only the success of [`Machine::send_memory`] proves that the destination has everything. After a failure, QEMU resumes the
//! guest by itself, unless it had finished just then.
//!
//! Must never: resume a guest because of what a QEMU reports. The caller knows which of the two owns it.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::os::fd::OwnedFd;
use std::time::Duration;

use plasmavmc_types::{DiskBus, QemuRunState, VmSpec};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::context::{MachineContext, query_status};
use super::error::MachineError;
use super::handle::{ActionOutput, Machine, MachineCommand};
use super::{MachineAction, actions, timeouts};
use crate::argv::{Accelerator, IncomingLayout, disk_device_id};
use crate::qmp::{Qmp, QmpEvents};
use crate::runtime::StartRecord;

const MIB: u64 = 1024 * 1024;
/// QEMU's own default would limit the rate to 1 Gbit/s.
const UNLIMITED_BANDWIDTH_MB: u64 = 1 << 20;
/// The name under which QEMU knows the socket.
const MIGRATION_FD_NAME: &str = "migration";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A migration that has sent nothing for so long has failed.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// QEMU pauses the guest once it expects to send the rest within the first of these times. If the guest changes its
/// memory too fast for that, the limit doubles every few passes, up to the second.
const DOWNTIME_RANGE_MS: [u64; 2] = [30, 1920];
const PASSES_PER_DOWNTIME_STEP: u64 = 2;
/// The passes allowed at the maximum downtime, while QEMU throttles the guest more and more.
const PASSES_AT_MAX_DOWNTIME: u64 = 10;

/// What another host has to know to start a QEMU that can take the memory of this one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineDescription {
    /// With the devices that were added and removed since the start.
    pub spec: VmSpec,
    pub incoming: IncomingLayout,
    pub accelerator: Accelerator,
    /// With KVM, it is that of the host for every CPU model.
    vendor: String,
    /// The bits that the guest reads with CPUID, by leaf and register.
    features: BTreeMap<String, u64>,
}

impl MachineDescription {
    /// Why a guest that runs in this QEMU could crash in the other one. QEMU itself does not check this.
    pub fn incompatibility(&self, other: &Self) -> Option<String> {
        if self.accelerator != other.accelerator {
            return Some("only one of the two hosts uses KVM for this VM".to_owned());
        }
        if self.vendor != other.vendor {
            let (from, to) = (&self.vendor, &other.vendor);
            return Some(format!(
                "the CPU vendors differ ({from} and {to}), which could crash the guest: use a cold migration, which restarts it"
            ));
        }
        let lacking = self.features.iter().filter_map(|(word, bits)| {
            let lacks = bits & !other.features.get(word).copied().unwrap_or_default();
            (lacks != 0).then(|| format!("{word} {lacks:#x}"))
        });
        let lacking = lacking.reduce(|all, next| format!("{all}, {next}"))?;
        let remedy = match &self.spec.cpu.model {
            Some(model) => format!("Change or unset cpu.model (currently {model}), and restart the VM once"),
            None => "Restart the VM once to switch to a CPU model that all hosts support".to_owned(),
        };
        Some(format!(
            "the CPU lacks features that are exposed to the guest (CPUID {lacking}). {remedy}"
        ))
    }
}

/// How to send the memory.
#[derive(Debug)]
pub struct OutgoingMigration {
    pub socket: OwnedFd,
    pub bandwidth_mb: Option<NonZeroU64>,
    pub progress: watch::Sender<MigrationStats>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MigrationStats {
    pub sent_mb: u64,
    pub remaining_mb: u64,
    pub rate_mb: u64,
    /// How often QEMU has scanned for dirty pages.
    pub passes: u64,
    /// The expected downtime if the rest were sent now.
    pub expected_pause_ms: u64,
}

#[derive(Debug)]
pub(super) enum MigrationCommand {
    Describe,
    Receive(OwnedFd),
    Send(OutgoingMigration),
    Resume { from: QemuRunState, stays_paused: bool },
}

impl Machine {
    /// Waits for a short action first, such as a device change.
    async fn request_migration_step(&self, step: MigrationCommand) -> Result<ActionOutput, MachineError> {
        let mut state = self.state();
        // If it stays busy, the request fails with the name of the running action.
        let _ = timeout(timeouts::COMMAND, state.wait_for(|state| state.action.is_none())).await;
        self.send_command(MachineCommand::Migrate(step)).await
    }

    pub async fn describe(&self) -> Result<MachineDescription, MachineError> {
        let done = self.request_migration_step(MigrationCommand::Describe).await?;
        done.description.map(|it| *it).ok_or(MachineError::Closed)
    }

    /// Lets a QEMU that was started with [`crate::argv::VmResources::incoming`] read the memory. It does so only once, and
    /// ends if that fails.
    pub async fn receive_memory(&self, socket: OwnedFd) -> Result<(), MachineError> {
        self.request_migration_step(MigrationCommand::Receive(socket))
            .await
            .map(drop)
    }

    /// Returns when the other QEMU has all memory. The guest is paused then, and its disks are flushed and unlocked.
    pub async fn send_memory(&self, outgoing: OutgoingMigration) -> Result<(), MachineError> {
        self.request_migration_step(MigrationCommand::Send(outgoing))
            .await
            .map(drop)
    }

    /// Resumes a guest whose memory was received.
    pub async fn resume_destination(&self, stays_paused: bool) -> Result<(), MachineError> {
        self.request_migration_step(MigrationCommand::Resume {
            from: QemuRunState::Paused,
            stays_paused,
        })
        .await
        .map(drop)
    }

    /// Resumes a guest whose memory was sent.
    pub async fn resume_source(&self, stays_paused: bool) -> Result<(), MachineError> {
        self.request_migration_step(MigrationCommand::Resume {
            from: QemuRunState::PostMigrate,
            stays_paused,
        })
        .await
        .map(drop)
    }
}

pub(super) async fn execute_migration_step(
    context: &MachineContext,
    record: &StartRecord,
    step: MigrationCommand,
) -> Result<ActionOutput, MachineError> {
    let qmp = context.qmp(MachineAction::Migrate)?;
    let mut done = ActionOutput::default();
    match step {
        MigrationCommand::Describe => done.description = Some(Box::new(describe(qmp, record).await?)),
        MigrationCommand::Receive(socket) => start_migration(qmp, "migrate-incoming", socket).await?,
        MigrationCommand::Send(outgoing) => {
            if record.spec.has_usb_ports() {
                super::usb::unplug_all(qmp).await?;
            }
            send_memory(qmp, outgoing).await?;
        }
        MigrationCommand::Resume { from, stays_paused } => resume_guest(context, from, stays_paused).await?,
    }
    Ok(done)
}

async fn describe(qmp: &Qmp, record: &StartRecord) -> Result<MachineDescription, MachineError> {
    let get = async |path: &str, property: &str| {
        qmp.execute_io("qom-get", json!({ "path": path, "property": property }))
            .await
    };
    let unexpected = |what: &str| MachineError::Migration(format!("QEMU did not report its {what}"));
    let machine = get("/machine", "type").await?;
    let machine = machine.as_str().and_then(|name| name.strip_suffix("-machine"));
    let mut scsi_ids = BTreeMap::new();
    for disk in record.spec.disks.iter().filter(|disk| disk.bus == DiskBus::VirtioScsi) {
        let device = format!("/machine/peripheral/{}", disk_device_id(&disk.name));
        let id = get(&device, "scsi-id").await?;
        let id = serde_json::from_value(id).map_err(|_| unexpected("SCSI IDs"))?;
        scsi_ids.insert(disk.name.clone(), id);
    }
    let processors = qmp.execute_io("query-cpus-fast", json!({})).await?;
    let first = processors[0]["qom-path"]
        .as_str()
        .ok_or_else(|| unexpected("processors"))?;
    let words = get(first, "feature-words").await?;
    let words = words.as_array().ok_or_else(|| unexpected("CPU features"))?;
    let named = |word: &Value| {
        let [leaf, subleaf, bits] = ["cpuid-input-eax", "cpuid-input-ecx", "features"].map(|key| word[key].as_u64());
        let register = word["cpuid-register"].as_str()?;
        Some((format!("{:#x}.{}.{register}", leaf?, subleaf.unwrap_or(0)), bits?))
    };
    Ok(MachineDescription {
        spec: record.spec.clone(),
        incoming: IncomingLayout {
            machine: machine.ok_or_else(|| unexpected("machine type"))?.to_owned(),
            cpu_model: record.host.cpu_model.clone(),
            slots: record.slots.clone(),
            vhost_net: record.placed.vhost_net,
            scsi_ids,
            disconnected_nics: record.disconnected_nics.clone(),
        },
        accelerator: record.host.accelerator,
        vendor: get(first, "vendor")
            .await?
            .as_str()
            .ok_or_else(|| unexpected("CPU vendor"))?
            .to_owned(),
        features: words.iter().filter_map(named).collect(),
    })
}

async fn start_migration(qmp: &Qmp, command: &str, socket: OwnedFd) -> Result<(), MachineError> {
    // Without the return path, the source reports success although the destination has loaded nothing. Without the late
    // activation, the destination locks the disks before it owns them.
    let capabilities = ["events", "return-path", "late-block-activate", "auto-converge"];
    let capabilities = capabilities.map(|capability| json!({ "capability": capability, "state": true }));
    qmp.execute_io("migrate-set-capabilities", json!({ "capabilities": capabilities }))
        .await?;
    qmp.getfd(MIGRATION_FD_NAME, socket, timeouts::COMMAND).await?;
    qmp.execute_io(command, json!({ "uri": format!("fd:{MIGRATION_FD_NAME}") }))
        .await?;
    Ok(())
}

async fn send_memory(qmp: &Qmp, outgoing: OutgoingMigration) -> Result<(), MachineError> {
    let parameters = json!({
        "max-bandwidth": outgoing.bandwidth_mb.map_or(UNLIMITED_BANDWIDTH_MB, |limit| limit.get().min(UNLIMITED_BANDWIDTH_MB)) * MIB,
        "downtime-limit": DOWNTIME_RANGE_MS[0],
        "cpu-throttle-initial": 30,
        "cpu-throttle-increment": 20,
    });
    qmp.execute_io("migrate-set-parameters", parameters).await?;
    let events = qmp.events();
    start_migration(qmp, "migrate", outgoing.socket).await?;
    monitor_progress(qmp, events, &outgoing.progress).await
}

async fn monitor_progress(
    qmp: &Qmp,
    mut events: QmpEvents,
    progress: &watch::Sender<MigrationStats>,
) -> Result<(), MachineError> {
    let failed = |reason: String| Err(MachineError::Migration(reason));
    let (mut advanced, mut sent_bytes) = (Instant::now(), 0);
    let mut limit = DowntimeLimit::default();
    loop {
        if timeout(POLL_INTERVAL, wait_for_completion(&mut events)).await == Ok(true) {
            return Ok(());
        }
        let answer = qmp.execute("query-migrate", json!({})).await?;
        match answer["status"].as_str() {
            Some("completed") => return Ok(()),
            Some("failed" | "cancelled") => {
                let detail = answer["error-desc"].as_str().map(|detail| format!(" (QEMU: {detail})"));
                let detail = detail.unwrap_or_default();
                return failed(format!(
                    "the connection between the hosts was lost, or one of them aborted the migration{detail}"
                ));
            }
            _ => {}
        }
        let now = MigrationStats::from_qmp_reply(&answer);
        let bytes = answer["ram"]["transferred"].as_u64().unwrap_or(0);
        progress.send_replace(now);
        if bytes != sent_bytes {
            (advanced, sent_bytes) = (Instant::now(), bytes);
        } else if advanced.elapsed() > STALL_TIMEOUT {
            return failed(format!(
                "the destination host has accepted no data for {} s",
                STALL_TIMEOUT.as_secs()
            ));
        }
        let Some(next) = limit.after_passes(now.passes) else {
            return failed(format!(
                "the guest changes its memory faster than the transfer rate of {} MiB/s. Allow \
                 more bandwidth, or try again when the guest is less busy",
                now.rate_mb
            ));
        };
        if next != std::mem::replace(&mut limit, next) {
            qmp.execute_io("migrate-set-parameters", json!({ "downtime-limit": limit.ms }))
                .await?;
        }
    }
}

/// Waits for the end of the migration, and returns whether it has succeeded.
async fn wait_for_completion(events: &mut QmpEvents) -> bool {
    while let Ok(event) = events.next().await {
        let status = event.data.get("status").and_then(Value::as_str);
        match status.filter(|_| event.name == "MIGRATION") {
            Some("completed") => return true,
            Some("failed" | "cancelled") => break,
            _ => {}
        }
    }
    false
}

impl MigrationStats {
    fn from_qmp_reply(answer: &Value) -> Self {
        let ram = |key: &str| answer["ram"][key].as_u64().unwrap_or_default();
        let rate_mbit = answer["ram"]["mbps"].as_f64().unwrap_or_default();
        Self {
            sent_mb: ram("transferred") / MIB,
            remaining_mb: ram("remaining") / MIB,
            rate_mb: (rate_mbit * 1e6 / 8.0 / MIB as f64).round() as u64,
            passes: ram("dirty-sync-count"),
            expected_pause_ms: answer["expected-downtime"].as_u64().unwrap_or_default(),
        }
    }
}

/// The allowed downtime, and up to which pass it applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct DowntimeLimit {
    ms: u64,
    until_pass: u64,
}

impl Default for DowntimeLimit {
    fn default() -> Self {
        Self {
            ms: DOWNTIME_RANGE_MS[0],
            until_pass: 2 * PASSES_PER_DOWNTIME_STEP,
        }
    }
}

impl DowntimeLimit {
    /// The limit after so many passes. `None`: the migration does not converge.
    fn after_passes(self, passes: u64) -> Option<Self> {
        if passes <= self.until_pass {
            return Some(self);
        }
        let ms = self.ms * 2;
        let more = if ms == DOWNTIME_RANGE_MS[1] {
            PASSES_AT_MAX_DOWNTIME
        } else {
            PASSES_PER_DOWNTIME_STEP
        };
        let until_pass = passes + more;
        (ms <= DOWNTIME_RANGE_MS[1]).then_some(Self { ms, until_pass })
    }
}

/// Sends `cont` if QEMU is in the expected state after its migration.
async fn resume_guest(
    context: &MachineContext,
    expected: QemuRunState,
    stays_paused: bool,
) -> Result<(), MachineError> {
    const RETRY_INTERVAL: Duration = Duration::from_millis(2);
    let qmp = context.qmp(MachineAction::Migrate)?;
    let deadline = Instant::now() + timeouts::COMMAND;
    loop {
        match query_status(qmp, timeouts::COMMAND).await? {
            // Only `cont` makes QEMU lock its disks again, and store the UEFI variables that it has received.
            state if stays_paused && (state == expected || state == QemuRunState::Running) => {
                let _pausing = context.channels.pause_lock.lock().await;
                qmp.execute_io("cont", json!({})).await?;
                return Ok(qmp.execute_io("stop", json!({})).await.map(drop)?);
            }
            state if state == expected => return actions::cont(context, MachineAction::Migrate).await,
            // No event marks the end of these.
            QemuRunState::FinishMigrate | QemuRunState::InMigrate if Instant::now() < deadline => {
                sleep(RETRY_INTERVAL).await
            }
            QemuRunState::FinishMigrate | QemuRunState::InMigrate => {
                return Err(MachineError::Migration(
                    "QEMU did not complete the migration".to_owned(),
                ));
            }
            _ => return Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::{VmName, VmSpecFields};

    use super::*;

    #[test]
    fn the_pause_may_grow_until_the_migration_is_given_up() {
        let limits = (1..).scan(DowntimeLimit::default(), |limit, passes| {
            *limit = limit.after_passes(passes)?;
            Some(limit.ms)
        });
        let mut limits: Vec<u64> = limits.take(100).collect();
        assert_eq!(limits.len(), 30);
        limits.dedup();
        assert_eq!(limits, [30, 60, 120, 240, 480, 960, 1920]);
    }

    #[test]
    fn a_destination_may_have_more_features_but_not_fewer() {
        let with = |accelerator, bits| MachineDescription {
            spec: VmSpec::new(VmSpecFields::new(VmName::new("web").unwrap(), 1, 64)).unwrap(),
            incoming: IncomingLayout {
                cpu_model: None,
                machine: "pc-q35-7.2".to_owned(),
                slots: crate::argv::PciSlots::default(),
                scsi_ids: BTreeMap::new(),
                vhost_net: false,
                disconnected_nics: Default::default(),
            },
            accelerator,
            vendor: "GenuineIntel".to_owned(),
            features: [("0x1.0.ECX".to_owned(), bits)].into(),
        };
        let source = with(Accelerator::Kvm, 0b011);
        assert_eq!(source.incompatibility(&with(Accelerator::Kvm, 0b111)), None);
        let told = source.incompatibility(&with(Accelerator::Kvm, 0b101)).unwrap();
        assert!(
            told.contains("0x1.0.ECX 0x2") && told.contains("Restart the VM"),
            "{told}"
        );
        assert!(source.incompatibility(&with(Accelerator::Tcg, 0b011)).is_some());
    }
}
