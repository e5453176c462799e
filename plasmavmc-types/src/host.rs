//! What the cluster stores of a host: its record, its session and its heartbeat.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::address::Address;
use crate::conversions::checked_fields;
use crate::cpu_features::CpuFeatureSet;
use crate::invalid::Validator;
use crate::{
    BootId, BridgeName, CpuModel, Epoch, HostId, HostName, InstanceNonce, InterfaceName, MachineType, MachineVersion,
    PoolId, PoolName, PortReport, ShortName, Software, Timings, ValidationError,
};

const MAX_ADDRESSES: usize = 8;
const MIN_LEASE_MS: u64 = 100;
const MAX_LEASE_MS: u64 = 600_000;
const MAX_FAILOVER_MS: u64 = 3_600_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HostMode {
    #[default]
    Active,
    /// Its VMs are moving away; it gets no new ones.
    Draining,
    /// The host runs no VMs on purpose, so it raises no alarm.
    Maintenance,
}

/// What happens to the VMs of a host that is about to be switched off, after their guests have powered off.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeparturePolicy {
    /// VMs that fit on other hosts start there. The rest wait for this host.
    Move,
    /// All VMs wait for this host.
    Stay,
}

/// Marks a host that is about to be shut down or rebooted. Its VMs power off, but their desired power state stays on.
/// The departure applies only to the host instance that it names, so it ends when the host comes back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Departure {
    pub instance: InstanceNonce,
    pub leaving: DeparturePolicy,
    /// Deadline by the wall clock. VMs that still run then are killed.
    pub until_ms: u64,
    /// Until this time, guests keep running while the controller migrates them. It writes 0 once no migratable VM is
    /// left.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub migrate_until_ms: u64,
    /// Set if the whole cluster shuts down: the time that each level of dependencies gets to power off.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub stage_ms: u64,
    /// The hosts that stay are no quorum. Their VMs give up HA, which would otherwise freeze them.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub ends_quorum: bool,
}

pub(crate) fn is_zero<T: Default + PartialEq>(number: &T) -> bool {
    *number == T::default()
}

/// A host of the cluster. Written by operators and by the controller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "StoredHost", into = "StoredHost")]
pub struct HostRecord(StoredHost);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct StoredHost {
    id: HostId,
    name: HostName,
    addresses: Vec<Address>,
    mode: HostMode,
    cluster_address: Option<Address>,
    witness: bool,
    departure: Option<Departure>,
    #[serde(default, skip_serializing_if = "is_zero")]
    migrations: u8,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    zone: Option<ShortName>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    software: Option<Software>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    previous_software: Option<Software>,
}

impl HostRecord {
    pub fn new(id: HostId, name: HostName, addresses: Vec<Address>) -> Result<Self, ValidationError> {
        StoredHost {
            id,
            name,
            addresses,
            mode: HostMode::Active,
            cluster_address: None,
            witness: false,
            departure: None,
            migrations: 0,
            zone: None,
            software: None,
            previous_software: None,
        }
        .try_into()
    }

    /// The address at which the other servers reach this host.
    pub fn cluster_address(&self) -> Option<&Address> {
        self.0.cluster_address.as_ref()
    }

    #[must_use]
    pub fn with_cluster_address(mut self, address: Option<Address>) -> Self {
        self.0.cluster_address = address;
        self
    }

    /// Whether the host is a witness: it only votes in the store, runs no VMs, has no session and sends no heartbeats.
    pub fn is_witness(&self) -> bool {
        self.0.witness
    }

    #[must_use]
    pub fn with_witness(mut self, witness: bool) -> Self {
        self.0.witness = witness;
        self
    }

    /// The last departure that was requested. Whether it is still valid depends on the host's current session.
    pub fn departure(&self) -> Option<&Departure> {
        self.0.departure.as_ref()
    }

    #[must_use]
    pub fn with_departure(mut self, departure: Option<Departure>) -> Self {
        self.0.departure = departure;
        self
    }

    /// How many running VMs the controller migrates away at a time while the host is drained. 0: they stay.
    pub fn parallel_migrations(&self) -> u8 {
        self.0.migrations
    }

    #[must_use]
    pub fn with_parallel_migrations(mut self, migrations: u8) -> Self {
        self.0.migrations = migrations;
        self
    }

    /// The hosts of a zone, such as a rack or a room, may fail together. A host without one fails alone.
    pub fn zone(&self) -> Option<&ShortName> {
        self.0.zone.as_ref()
    }

    #[must_use]
    pub fn with_zone(mut self, zone: Option<ShortName>) -> Self {
        self.0.zone = zone;
        self
    }

    /// What its server has last started with.
    pub fn software(&self) -> Option<&Software> {
        self.0.software.as_ref()
    }

    /// What it had before its last upgrade, unless it has gone back since.
    pub fn previous_software(&self) -> Option<&Software> {
        self.0.previous_software.as_ref()
    }

    #[must_use]
    pub fn with_software(mut self, software: Software) -> Self {
        if self.software() != Some(&software) {
            self.0.previous_software = self.0.software.take().filter(|had| had.is_older_than(&software));
            self.0.software = Some(software);
        }
        self
    }

    /// Takes over what a server says about itself when it starts, and keeps what operators have set.
    #[must_use]
    pub fn refreshed_by(&self, own: &Self) -> Self {
        let own = own.0.clone();
        let next = Self(StoredHost {
            name: own.name,
            addresses: own.addresses,
            cluster_address: own.cluster_address,
            witness: own.witness,
            ..self.0.clone()
        });
        own.software.into_iter().fold(next, Self::with_software)
    }

    pub fn id(&self) -> HostId {
        self.0.id
    }

    pub fn name(&self) -> &HostName {
        &self.0.name
    }

    /// At least one, best first.
    pub fn addresses(&self) -> &[Address] {
        &self.0.addresses
    }

    pub fn mode(&self) -> HostMode {
        self.0.mode
    }

    #[must_use]
    pub fn with_mode(&self, mode: HostMode) -> Self {
        Self(StoredHost { mode, ..self.0.clone() })
    }
}

impl TryFrom<StoredHost> for HostRecord {
    type Error = ValidationError;

    fn try_from(stored: StoredHost) -> Result<Self, ValidationError> {
        let mut checks = Validator::new("host record");
        checks.require(!stored.addresses.is_empty(), "addresses", || "is empty".to_owned());
        checks.require_max_entries("addresses", stored.addresses.len(), MAX_ADDRESSES);
        checks.require_unique(&stored.addresses, |index| format!("addresses[{index}]"));
        checks.into_result(Self(stored))
    }
}

impl From<HostRecord> for StoredHost {
    fn from(record: HostRecord) -> Self {
        record.0
    }
}

/// Gives one instance of a host the right to send heartbeats and to claim VMs. The host opens it, the controller fences
/// it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Session {
    pub epoch: Epoch,
    pub instance: InstanceNonce,
    pub boot_id: BootId,
    pub state: SessionState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SessionState {
    Open,
    /// Ended permanently: the host's leased VMs may be started elsewhere.
    Fenced,
    /// Ended when the cluster was recovered from the loss of its majority. No operator has confirmed yet what happened
    /// to the host's VMs.
    Unconfirmed,
}

impl Session {
    /// This session, marked as fenced.
    #[must_use]
    pub fn fenced(self) -> Self {
        let state = SessionState::Fenced;
        Self { state, ..self }
    }

    pub fn is_open(&self) -> bool {
        self.state == SessionState::Open
    }
}

/// Says that a session is about to end. A voter that has applied it grants that session no lease any more. It has a key of
/// its own, because the writes of the host compare the revision of the session, and it may be taken back.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Closing {
    pub epoch: Epoch,
}

/// The resources that a host offers to VMs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostCapacity {
    pub vcpus: u32,
    pub memory_mb: u64,
}

/// The resources that VMs use on a host now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Usage {
    pub vms: u32,
    pub vcpus: u32,
    pub memory_mb: u64,
}

/// The directory of a pool on a host, and the space on its file system.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolInfo {
    pub directory: PathBuf,
    pub free_mb: u64,
    pub size_mb: u64,
    /// Configured as shared. The pool is treated as shared only after the host has verified that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_declared_shared: bool,
    /// What Ceph says about its health, unless that is HEALTH_OK.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<String>,
    /// The name under which the NFS server of the pool keeps the locks of this host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nfs_client: Option<String>,
}

/// The CPU capabilities that a host offers to guests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CpuCapabilities {
    /// The accelerator and the vendor, such as `kvm GenuineIntel`. Guests migrate only between hosts of one kind.
    pub kind: String,
    /// A digest of all features. Hosts with the same one need no CPU model to exchange guests.
    pub features: String,
    /// Well-known models that it can offer in full, the best one first.
    pub models: Vec<CpuModel>,
    /// The features of the CPU model `max`.
    pub flags: CpuFeatureSet,
}

/// What a host reports about itself in its heartbeats.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct HostInfo {
    pub pools: Vec<PoolName>,
    /// The `pools` whose volumes are the same on every host that has them, so that other hosts can open them.
    pub shared_pools: Vec<PoolName>,
    /// The ids of the shared pools' directories, for hosts that may not have them mounted.
    pub pool_ids: BTreeMap<PoolName, PoolId>,
    pub pool_places: BTreeMap<PoolName, PoolInfo>,
    /// Bridges a VM may be plugged into.
    pub bridges: Vec<BridgeName>,
    /// The uplink NIC, if VMs can be attached to it without a bridge.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uplink: Option<InterfaceName>,
    /// Its public key for encrypted networks, once it has had one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wireguard_key: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ports: Option<PortReport>,
    /// Configured pools that are unavailable now: not mounted, or their storage does not respond.
    pub absent_pools: Vec<PoolName>,
    /// The kernels and CD-ROM images that VMs name by path and that exist on this host.
    pub files: Vec<PathBuf>,
    /// `kvm` or `tcg`, with the reason.
    pub accelerator: String,
    /// Why KVM does not work, unless the host is set to emulate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kvm_problem: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub processor: Option<CpuCapabilities>,
    /// `None` for a QEMU whose distribution names its machine types differently.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub machine_versions: Option<RangeInclusive<MachineVersion>>,
    pub version: String,
    /// Problems that an operator should look at, such as unknown QEMU processes.
    pub warnings: Vec<String>,
    /// Isolation and optimizations that this host cannot provide.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub limitations: Vec<String>,
}

impl HostInfo {
    /// Why a pool is absent, according to the warnings.
    pub fn pool_problem(&self, pool: &PoolName) -> Option<&str> {
        let prefix = format!("pool {pool} is unavailable: ");
        self.warnings.iter().find_map(|warning| warning.strip_prefix(&prefix))
    }

    /// The newest type of the same family, if this host is known to lack `machine`.
    pub fn substitute_for(&self, machine: &MachineType) -> Option<MachineType> {
        let known = self.machine_versions.as_ref()?;
        (!known.contains(&machine.version()?)).then(|| machine.with_version(Some(*known.end())))
    }

    pub fn cpu_features(&self) -> Option<&CpuFeatureSet> {
        Some(&self.processor.as_ref()?.flags)
    }

    pub fn has_kvm(&self) -> bool {
        self.accelerator.starts_with("kvm")
    }
}

/// A heartbeat may be written every second, so its size must be bounded.
const MAX_INFO_ENTRIES: usize = 64;
const MAX_INFO_TEXT_BYTES: usize = 512;

impl HostInfo {
    fn validate(&self, checks: &mut Validator) {
        checks.require_max_entries("facts.pools", self.pools.len(), MAX_INFO_ENTRIES);
        checks.require_max_entries("facts.shared_pools", self.shared_pools.len(), MAX_INFO_ENTRIES);
        checks.require_max_entries("facts.pool_ids", self.pool_ids.len(), MAX_INFO_ENTRIES);
        checks.require_max_entries("facts.pool_places", self.pool_places.len(), MAX_INFO_ENTRIES);
        checks.require_max_entries("facts.bridges", self.bridges.len(), MAX_INFO_ENTRIES);
        checks.require_max_entries("facts.absent_pools", self.absent_pools.len(), MAX_INFO_ENTRIES);
        checks.require_max_entries("facts.files", self.files.len(), MAX_INFO_ENTRIES);
        checks.require_max_entries("facts.warnings", self.warnings.len(), MAX_INFO_ENTRIES);
        checks.require_max_entries("facts.limitations", self.limitations.len(), MAX_INFO_ENTRIES);
        let blocked = self.ports.as_ref().map_or(0, |it| it.blocked.len());
        checks.require_max_entries("facts.ports.blocked", blocked, MAX_INFO_ENTRIES);
        let models = self.processor.as_ref().map_or(0, |it| it.models.len());
        checks.require_max_entries("facts.processor.models", models, MAX_INFO_ENTRIES);
        let mut require_short = |field: &str, text: &str| checks.require_max_bytes(field, text, MAX_INFO_TEXT_BYTES);
        require_short("facts.accelerator", &self.accelerator);
        require_short("facts.kvm_problem", self.kvm_problem.as_deref().unwrap_or_default());
        require_short("facts.version", &self.version);
        for (index, file) in self.files.iter().enumerate() {
            require_short(&format!("facts.files[{index}]"), &file.to_string_lossy());
        }
        for (pool, info) in &self.pool_places {
            require_short(&format!("facts.pool_places[{pool}]"), &info.directory.to_string_lossy());
            require_short(
                &format!("facts.pool_places[{pool}].nfs_client"),
                info.nfs_client.as_deref().unwrap_or_default(),
            );
        }
        for (index, warning) in self.warnings.iter().enumerate() {
            require_short(&format!("facts.warnings[{index}]"), warning);
        }
    }
}

/// The fields of a heartbeat, to be filled in freely and then checked by [`Heartbeat::new`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeartbeatFields {
    /// When it was sent, by the wall clock of its host.
    pub at_ms: u64,
    pub epoch: Epoch,
    pub instance: InstanceNonce,
    pub boot_id: BootId,
    /// How long after it has asked for a lease the host may let leased VMs execute.
    pub lease_ms: u64,
    /// How long the host must be silent before it is fenced, even if the cluster's timings have changed since. It asks
    /// for no lease with a longer time than this.
    pub failover_ms: u64,
    pub capacity: HostCapacity,
    pub usage: Usage,
    pub facts: HostInfo,
}

/// A checked heartbeat: what a host has, and the terms of its leases. It is written when that changes, and twice a minute.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "HeartbeatFields", into = "HeartbeatFields")]
pub struct Heartbeat(HeartbeatFields);

checked_fields!(Heartbeat(HeartbeatFields));

impl Heartbeat {
    pub fn new(fields: HeartbeatFields) -> Result<Self, ValidationError> {
        let mut checks = Validator::new("heartbeat");
        checks.require(fields.epoch >= Epoch::FIRST, "epoch", || {
            "is 0, but a heartbeat belongs to an opened session".to_owned()
        });
        checks.require_range("lease_ms", fields.lease_ms, MIN_LEASE_MS..=MAX_LEASE_MS);
        let min_failover_ms = Timings::min_failover_ms(fields.lease_ms);
        let failover_ms = fields.failover_ms;
        checks.require_range("failover_ms", failover_ms, 0..=MAX_FAILOVER_MS);
        checks.require(failover_ms >= min_failover_ms, "failover_ms", || {
            format!(
                "is {failover_ms}, but must be at least {min_failover_ms} with a lease_ms of {}",
                fields.lease_ms
            )
        });
        checks.require(fields.capacity.vcpus > 0, "capacity.vcpus", || "is 0".to_owned());
        checks.require(fields.capacity.memory_mb > 0, "capacity.memory_mb", || {
            "is 0".to_owned()
        });
        fields.facts.validate(&mut checks);
        checks.into_result(Self(fields))
    }

    /// Whether this heartbeat was sent under this session, and the session is still open.
    pub fn is_in_open_session(&self, session: &Session) -> bool {
        session.is_open() && self.epoch == session.epoch && self.instance == session.instance
    }
}

#[cfg(test)]
mod tests;
