//! Everything that is stored, as one value. Every decision is based on it.
//!
//! Each part has the revision at which it was read, so that a transaction can compare it. If something changes in
//! between, the transaction fails, and the decision is made again.

use std::collections::BTreeMap;
use std::num::NonZeroU16;

use plasmavmc_types::{
    BackupPlan, BackupTarget, BridgeName, Closing, Decision, Departure, DesiredPower, Device, DeviceReport, DiskCopy,
    DiskMove, DiskMovePhase, Environment, Epoch, Heartbeat, HostId, HostInfo, HostName, HostRecord, Image, ImageDigest,
    ImageName, InterfaceName, LiveRestore, Migration, Network, NetworkAddress, NetworkKind, Nic, NicNetwork,
    ObservedState, Operation, OperationId, Placement, PoolCapabilities, PoolName, PoolStamps, PortReport,
    ReplicaRecord, RequestId, RestorePoints, Session, ShortName, Timings, TokenId, UserName, VmId, VmName, VmNumber,
    VmRecord, VmRef, VmStatus,
};

use crate::audit::AuditRecord;
use crate::certificate_record::CertificateRecord;
use crate::quorum::VoterReports;
use crate::values::{
    Alerts, CephClient, ClusterConfig, DecisionId, DeletedVm, DroppedImage, JoinTokenRecord, KeptDisks, Login,
    OidcConfig, PoolRecord, RemoteStorage, RequestRecord, SingletonId, User,
};

/// A value with the revision of its last change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stored<T> {
    pub value: T,
    /// The revision of the store at which it last changed.
    pub revision: u64,
}

impl<T> Stored<T> {
    pub fn new(value: T, revision: u64) -> Self {
        Self { value, revision }
    }
}

/// The revision of a value that may be missing: 0 means that it is absent, as in the comparisons of the store.
pub fn revision_of<T>(stored: Option<&Stored<T>>) -> u64 {
    stored.map_or(0, |stored| stored.revision)
}

/// One VM. The record may be missing while the rest is being removed.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct VmView {
    pub record: Option<Stored<VmRecord>>,
    pub placement: Option<Stored<Placement>>,
    pub status: Option<Stored<VmStatus>>,
    /// Only if the disks are replicated.
    pub replicas: Option<Stored<ReplicaRecord>>,
    pub migration: Option<Stored<Migration>>,
    pub restore_points: Option<Stored<RestorePoints>>,
}

impl VmView {
    /// Why the VM must not run in this cluster.
    pub fn transfer(&self) -> Option<&plasmavmc_types::SiteTransfer> {
        self.restore_points
            .as_ref()?
            .value
            .transfer
            .as_ref()
            .filter(|_| !self.is_deleted())
    }

    /// The host that it is placed on.
    pub fn host(&self) -> Option<HostId> {
        Some(self.placement.as_ref()?.value.host)
    }

    pub fn is_deleted(&self) -> bool {
        self.record.as_ref().is_some_and(|record| record.value.is_deleted())
    }

    pub fn is_desired_on(&self) -> bool {
        self.record.as_ref().map(|record| record.value.power()) == Some(DesiredPower::On)
    }

    /// Whether any host has created volumes for it.
    pub fn has_volumes(&self) -> bool {
        self.status.as_ref().is_some_and(|it| !it.value.volumes.is_empty())
    }

    /// For each kept disk that the VM has yet to take over, the deleted VM that had it.
    pub fn awaited_kept_disks(&self) -> impl Iterator<Item = VmId> {
        let disks = self.record.iter().flat_map(|record| &record.value.spec().disks);
        disks.filter_map(move |disk| {
            let (from, volume) = (disk.kept_from?, disk.own_volume()?);
            let is_taken = self
                .status
                .as_ref()
                .is_some_and(|it| it.value.volumes.contains(&volume));
            (!is_taken).then_some(from)
        })
    }

    /// Whether the VM is placed on this host, or is migrating to it.
    pub fn involves_host(&self, host: HostId) -> bool {
        self.host() == Some(host) || self.migration_to(host).is_some()
    }

    /// The hosts that have a replica of its disks, in any state.
    pub fn replica_hosts(&self) -> impl Iterator<Item = HostId> {
        let replicas = self.replicas.iter().filter(|_| self.placement.is_some());
        replicas.flat_map(|it| it.value.replicas.keys().copied())
    }

    /// The migration, unless the VM's placement has changed since it began.
    pub fn current_migration(&self) -> Option<&Stored<Migration>> {
        let placement = self.placement.as_ref()?;
        let migration = self.migration.as_ref()?;
        (migration.value.from.placement == placement.value).then_some(migration)
    }

    pub fn migration_to(&self, host: HostId) -> Option<&Stored<Migration>> {
        self.current_migration()
            .filter(|migration| migration.value.to.placement.host == host)
    }

    pub fn live_restore(&self) -> Option<&LiveRestore> {
        let restore = self.restore_points.as_ref()?.value.live_restore.as_ref();
        restore.filter(|_| self.record.as_ref().is_some_and(|record| !record.value.is_deleted()))
    }

    pub fn disk_move(&self) -> Option<&DiskMove> {
        self.record.as_ref().filter(|record| !record.value.is_deleted())?;
        self.restore_points.as_ref()?.value.disk_move.as_ref()
    }

    /// Whether a move of its disks needs the VM without replicas and without a lease.
    pub fn is_switching_pools(&self) -> bool {
        self.disk_move()
            .is_some_and(|record| record.phase != DiskMovePhase::Copying)
    }

    pub fn disk_copy(&self) -> Option<&DiskCopy> {
        self.restore_points.as_ref()?.value.disk_copy.as_ref()
    }

    /// Whether a migration has given the VM to its host, and the guest may not execute there yet.
    pub fn is_arriving(&self) -> bool {
        self.current_status()
            .is_some_and(|status| status.value.state == ObservedState::Migrating)
    }

    /// See [`ReplicaRecord::handover`].
    pub fn handover(&self) -> Option<HostId> {
        self.replicas.as_ref()?.value.handover
    }

    /// Whether the VM is leased by its current claim, so that it may be started elsewhere once its host is fenced.
    pub fn is_leased(&self) -> bool {
        self.current_status().is_some_and(|status| status.value.leased)
    }

    /// The status, if it belongs to the current placement. The status of an earlier host says nothing about now.
    pub fn current_status(&self) -> Option<&Stored<VmStatus>> {
        let placement = self.placement.as_ref()?;
        self.status
            .as_ref()
            .filter(|status| status.value.incarnation == placement.value.incarnation)
    }

    pub fn name(&self) -> Option<&VmName> {
        self.record.as_ref().map(|record| &record.value.spec().name)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostView {
    pub record: Option<Stored<HostRecord>>,
    pub session: Option<Stored<Session>>,
    pub closing: Option<Stored<Closing>>,
    pub heartbeat: Option<Stored<Heartbeat>>,
}

impl HostView {
    /// Whether it votes and runs no VMs.
    pub fn is_witness(&self) -> bool {
        self.record.as_ref().is_some_and(|record| record.value.is_witness())
    }

    /// The current departure: it was requested for the instance that the host's session belongs to, whether that
    /// session is still open or not.
    pub fn departure(&self) -> Option<&Departure> {
        let departure = self.record.as_ref()?.value.departure()?;
        let session = self.session.as_ref()?;
        (session.value.instance == departure.instance).then_some(departure)
    }
}

/// All that is stored, at one revision.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ClusterView {
    /// Everything up to this revision is included.
    pub revision: u64,
    /// One at most: see [`Self::settings`].
    pub config: BTreeMap<SingletonId, Stored<ClusterConfig>>,
    pub vms: BTreeMap<VmId, VmView>,
    pub hosts: BTreeMap<HostId, HostView>,
    pub pool_stamps: BTreeMap<HostId, Stored<PoolStamps>>,
    pub pools: BTreeMap<PoolName, Stored<PoolRecord>>,
    pub ceph_clients: BTreeMap<VmId, Stored<Vec<CephClient>>>,
    pub devices: BTreeMap<ShortName, Stored<Device>>,
    pub device_reports: BTreeMap<HostId, Stored<DeviceReport>>,
    pub networks: BTreeMap<ShortName, Stored<Network>>,
    pub addresses: BTreeMap<NetworkAddress, Stored<VmId>>,
    pub exposed_ports: BTreeMap<NonZeroU16, Stored<VmId>>,
    pub images: BTreeMap<ImageName, Stored<Image>>,
    pub dropped_images: BTreeMap<ImageDigest, Stored<DroppedImage>>,
    /// By the id of the deleted VM.
    pub kept_disks: BTreeMap<VmId, Stored<KeptDisks>>,
    pub deleted_vms: BTreeMap<VmId, Stored<DeletedVm>>,
    pub operations: BTreeMap<OperationId, Stored<Operation>>,
    pub decisions: BTreeMap<DecisionId, Stored<Decision>>,
    /// Idempotency records of executed calls.
    pub requests: BTreeMap<RequestId, Stored<RequestRecord>>,
    pub tokens: BTreeMap<TokenId, Stored<JoinTokenRecord>>,
    pub users: BTreeMap<UserName, Stored<User>>,
    pub logins: BTreeMap<TokenId, Stored<Login>>,
    pub alerts: BTreeMap<SingletonId, Stored<Alerts>>,
    pub oidc: BTreeMap<SingletonId, Stored<OidcConfig>>,
    pub certificate: BTreeMap<SingletonId, Stored<CertificateRecord>>,
    pub backup_targets: BTreeMap<ShortName, Stored<BackupTarget>>,
    pub backup_plans: BTreeMap<ShortName, Stored<BackupPlan>>,
    /// Who did what, oldest first.
    pub audit: BTreeMap<DecisionId, Stored<AuditRecord>>,
    pub environments: BTreeMap<ShortName, Stored<Environment>>,
    /// Names and numbers of VMs that exist. Those of a VM that was deleted are free, also while its tombstone waits for
    /// a host on which it may still run.
    pub names: BTreeMap<VmName, Stored<VmId>>,
    pub numbers: BTreeMap<VmNumber, Stored<VmId>>,
}

impl ClusterView {
    /// Whether a host that is still online is shutting down, and takes the quorum with it.
    pub fn is_quorum_ending(&self) -> bool {
        let online = || {
            self.hosts
                .keys()
                .filter(|host| self.open_session_epoch(**host).is_some())
                .map(|host| self.departure(*host))
        };
        // Other hosts may have returned since. It is not stored who votes, but a single absence never ends a quorum of three or more.
        let hosts = self.host_records().count();
        let have_returned = hosts > 2 && online().filter(Option::is_none).count() + 1 == hosts;
        !have_returned && online().flatten().any(|it| it.ends_quorum)
    }

    /// Whether the VMs of this host are about to run on without a quorum.
    pub fn outlives_quorum(&self, host: HostId) -> bool {
        self.departure(host).is_none() && self.is_quorum_ending()
    }

    pub fn departure(&self, host: HostId) -> Option<&Departure> {
        self.hosts.get(&host)?.departure()
    }

    pub fn zone_of(&self, host: HostId) -> Option<&ShortName> {
        self.host_record(host)?.zone()
    }

    /// The settings of the cluster, or the defaults if none are stored.
    pub fn settings(&self) -> ClusterConfig {
        self.config
            .get(&SingletonId)
            .map(|config| config.value.clone())
            .unwrap_or_default()
    }

    pub fn timings(&self) -> Timings {
        self.config
            .get(&SingletonId)
            .map(|config| config.value.timings)
            .unwrap_or_default()
    }

    /// Changes the settings as if they were stored so: for models and simulations.
    pub fn edit_settings(&mut self, change: impl FnOnce(&mut ClusterConfig)) {
        let config = self.config.entry(SingletonId);
        change(&mut config.or_insert_with(|| Stored::new(ClusterConfig::default(), 1)).value);
    }

    /// A copy of the data about one VM and all hosts, for a decision that must not keep the whole view locked.
    #[must_use]
    pub fn subset_for_vm(&self, vm: VmId) -> Self {
        Self {
            revision: self.revision,
            config: self.config.clone(),
            vms: self.vms.get(&vm).map(|known| (vm, known.clone())).into_iter().collect(),
            hosts: self.hosts.clone(),
            operations: self
                .migration_operation(vm)
                .into_iter()
                .map(|it| (it.value.id, it.clone()))
                .collect(),
            ..Self::default()
        }
    }

    /// The operation of a VM's migration, unless it has ended.
    pub fn migration_operation(&self, vm: VmId) -> Option<&Stored<Operation>> {
        let migration = self.vms.get(&vm)?.migration.as_ref()?;
        let operation = self.operations.get(&migration.value.operation);
        operation.filter(|operation| !operation.value.is_finished())
    }

    pub fn vm_record(&self, vm: VmId) -> Option<&VmRecord> {
        Some(&self.vms.get(&vm)?.record.as_ref()?.value)
    }

    /// Whether the cluster defines this pool, or a host has reported it, also as unavailable.
    pub fn has_pool(&self, pool: &PoolName) -> bool {
        self.has_pool_on(pool, |_| true)
    }

    /// Like [`Self::has_pool`], with the reports of some hosts only.
    pub fn has_pool_on(&self, pool: &PoolName, counts: impl Fn(HostId) -> bool) -> bool {
        let hosts = self.hosts.iter().filter(|(id, _)| counts(**id));
        let mut reports = hosts.filter_map(|(_, host)| Some(&host.heartbeat.as_ref()?.value.facts));
        self.pools.contains_key(pool) || reports.any(|it| it.pools.contains(pool) || it.absent_pools.contains(pool))
    }

    /// The NFS export or the Ceph pool behind a pool.
    pub fn remote_storage(&self, pool: &PoolName) -> Option<&RemoteStorage> {
        self.pools.get(pool)?.value.remote.as_ref()
    }

    /// Whether a pool is on a storage server, even one that is down, or some host reports it as shared.
    pub fn is_shared_pool(&self, pool: &PoolName) -> bool {
        let mut heartbeats = self.hosts.values().filter_map(|host| host.heartbeat.as_ref());
        self.remote_storage(pool).is_some() || heartbeats.any(|it| it.value.facts.shared_pools.contains(pool))
    }

    /// A pool that the cluster does not manage is a directory.
    pub fn pool_capabilities(&self, pool: &PoolName) -> PoolCapabilities {
        match self.remote_storage(pool) {
            Some(RemoteStorage::Ceph(_)) => PoolCapabilities::CEPH,
            Some(RemoteStorage::Nfs(_)) | None => PoolCapabilities::DIRECTORY,
        }
    }

    /// What a host has reported about ports in its last heartbeat.
    pub fn port_report(&self, host: HostId) -> Option<&PortReport> {
        self.hosts.get(&host)?.heartbeat.as_ref()?.value.facts.ports.as_ref()
    }

    pub fn host_record(&self, host: HostId) -> Option<&HostRecord> {
        Some(&self.hosts.get(&host)?.record.as_ref()?.value)
    }

    /// The records of all VMs, with those that are being deleted.
    pub fn vm_records(&self) -> impl Iterator<Item = &VmRecord> {
        let records = self.vms.values().filter_map(|vm| vm.record.as_ref());
        records.map(|record| &record.value)
    }

    pub fn host_records(&self) -> impl Iterator<Item = &HostRecord> {
        let records = self.hosts.values().filter_map(|host| host.record.as_ref());
        records.map(|record| &record.value)
    }

    /// The VM that a reference names, if it exists.
    pub fn find_vm(&self, vm: &VmRef) -> Option<VmId> {
        let id = match vm {
            VmRef::Id(id) => Some(*id),
            VmRef::Number(number) => self.numbers.get(number).map(|vm| vm.value),
            VmRef::Name(name) => self.names.get(name).map(|vm| vm.value),
        }?;
        let known = self.vms.get(&id)?.record.is_some();
        known.then_some(id)
    }

    pub fn host_named(&self, name: &str) -> Option<HostId> {
        let has_name = |host: &HostId| self.host_record(*host).is_some_and(|it| it.name().as_str() == name);
        self.hosts.keys().copied().find(has_name)
    }

    /// The bridge of each network on this host, whether the bridge exists or not.
    pub fn bridges_on(&self, host: HostId) -> BTreeMap<ShortName, BridgeName> {
        let bridge = |(name, network): (&ShortName, &Stored<Network>)| {
            Some((
                name.clone(),
                network.value.bridge_on_host(self.host_record(host)?.name()),
            ))
        };
        self.networks.iter().filter_map(bridge).collect()
    }

    /// Whether a network card can be connected on a host that reports these facts.
    pub fn has_network(&self, host: &HostName, facts: &HostInfo, network: &NicNetwork) -> bool {
        match network {
            NicNetwork::User => true,
            NicNetwork::Bridge(bridge) => facts.bridges.contains(bridge),
            NicNetwork::Named(name) => {
                let network = self.networks.get(name).map(|network| &network.value);
                network.is_some_and(|network| match &network.kind {
                    NetworkKind::Lan(lan) => {
                        let takes_cards = lan.direct || lan.vlan.is_some();
                        facts.bridges.contains(lan.bridge_on_host(host)) || (takes_cards && facts.uplink.is_some())
                    }
                    // Each host makes its part when the first VM needs it.
                    NetworkKind::Private(_) => true,
                })
            }
        }
    }

    /// Whether a host could attach a card that needs a bridge only directly to its own card.
    pub fn lacks_bridge_for(&self, host: &HostName, facts: &HostInfo, nic: &Nic) -> bool {
        let is_direct = |network| self.direct_uplink(host, facts, network).is_some();
        nic.needs_bridge() && matches!(&nic.network, NicNetwork::Named(network) if is_direct(network))
    }

    /// Whether a host can connect a card.
    pub fn can_connect(&self, host: &HostName, facts: &HostInfo, nic: &Nic) -> bool {
        self.has_network(host, facts, &nic.network) && !self.lacks_bridge_for(host, facts, nic)
    }

    pub(crate) fn host_of_vm_named(&self, name: &VmName) -> Option<HostId> {
        self.vms.get(&self.names.get(name)?.value)?.host()
    }

    /// The bridge that a host needs for a bridged network.
    pub fn required_bridge(&self, host: &HostName, network: &NicNetwork) -> Option<&BridgeName> {
        let NicNetwork::Named(name) = network else { return None };
        match &self.networks.get(name)?.value.kind {
            NetworkKind::Lan(lan) => Some(lan.bridge_on_host(host)),
            NetworkKind::Private(_) => None,
        }
    }

    /// Whether any host can connect a card.
    pub fn can_connect_anywhere(&self, nic: &Nic) -> bool {
        self.hosts.keys().any(|host| self.can_connect_on(*host, nic))
    }

    /// Whether a host could connect a card when it sent its last heartbeat.
    pub fn can_connect_on(&self, host: HostId, nic: &Nic) -> bool {
        let known = self
            .hosts
            .get(&host)
            .and_then(|it| it.record.as_ref().zip(it.heartbeat.as_ref()));
        known.is_some_and(|(record, last)| self.can_connect(record.value.name(), &last.value.facts, nic))
    }

    /// An online host as an operation names it.
    pub(crate) fn runner(&self, host: HostId) -> Option<(HostId, Epoch)> {
        Some((host, self.open_session_epoch(host)?))
    }

    /// The host NIC to which a network's VMs are attached directly, because the host lacks the bridge.
    pub fn direct_uplink<'a>(
        &self,
        host: &HostName,
        facts: &'a HostInfo,
        network: &ShortName,
    ) -> Option<&'a InterfaceName> {
        match &self.networks.get(network)?.value.kind {
            // VMs in a VLAN are always on a bridge.
            NetworkKind::Lan(lan)
                if lan.direct && lan.vlan.is_none() && !facts.bridges.contains(lan.bridge_on_host(host)) =>
            {
                facts.uplink.as_ref()
            }
            _ => None,
        }
    }

    /// All operations that have not ended.
    pub fn unfinished_operations(&self) -> impl Iterator<Item = &Operation> {
        self.operations
            .values()
            .map(|stored| &stored.value)
            .filter(|operation| !operation.is_finished())
    }

    /// The epoch of a host's session, if that is open.
    pub fn open_session_epoch(&self, host: HostId) -> Option<Epoch> {
        let session = &self.hosts.get(&host)?.session.as_ref()?.value;
        session.is_open().then_some(session.epoch)
    }

    /// The lifecycle operations of a VM that have not ended, oldest first.
    pub fn open_operations(&self, vm: VmId) -> Vec<&Stored<Operation>> {
        let mut open: Vec<_> = self
            .operations
            .values()
            .filter(|operation| {
                operation.value.as_lifecycle().is_some_and(|(of, _)| of == vm) && !operation.value.is_finished()
            })
            .collect();
        open.sort_by_key(|operation| (operation.value.created_at_ms, operation.value.id));
        open
    }
}

/// What one server knows about the contact of the hosts, in milliseconds by its own clock.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HeartbeatAges {
    /// How long ago each host was last heard. If that was before the reader's start, the time since then.
    pub age_ms: BTreeMap<HostId, u64>,
    /// How long the reader has been the leader; `None`: it is not.
    pub leading_for_ms: Option<u64>,
    /// How long ago the reader has started.
    pub listening_for_ms: u64,
    pub voters: VoterReports,
}

impl HeartbeatAges {
    /// `written_ms` says how long ago the view got the heartbeat of each host. That counts as hearing it, too, so a host
    /// is online from the moment at which the view shows its session.
    pub fn new(written_ms: BTreeMap<HostId, u64>, voters: VoterReports, listening_for_ms: u64) -> Self {
        let mut age_ms = written_ms;
        for (host, age_ms) in &mut age_ms {
            if let Some(heard_ms) = voters.heard_ms.get(host) {
                *age_ms = (*age_ms).min(*heard_ms);
            }
        }
        Self {
            age_ms,
            leading_for_ms: None,
            listening_for_ms,
            voters,
        }
    }

    /// How many heartbeats may be missed before a host is suspect.
    const MAX_MISSED_HEARTBEATS: u64 = 2;

    /// Whether a host that still counts as alive may be gone: its heartbeat is overdue, or none has arrived since the
    /// reader became the leader. The latter is the case for the host of the previous leader if it has just died.
    pub fn is_suspect(&self, host: HostId, timings: &Timings) -> bool {
        let Some(&ago_ms) = self.age_ms.get(&host) else {
            return true;
        };
        ago_ms > Self::MAX_MISSED_HEARTBEATS * timings.heartbeat_ms
            || self.leading_for_ms.is_some_and(|led_ms| ago_ms > led_ms)
    }

    /// Whether users are shown a host as offline. That is some seconds before the cluster fences it.
    pub fn is_late(&self, host: HostId, timings: &Timings) -> bool {
        let ago_ms = self.age_ms.get(&host);
        ago_ms.is_some_and(|ago_ms| *ago_ms > timings.heartbeat_ms * 5 / 2)
    }

    /// For how long a host has been silent at least.
    pub fn silent_ms(&self, host: HostId) -> u64 {
        self.age_ms.get(&host).copied().unwrap_or(self.listening_for_ms)
    }

    /// Whether the reader became the leader so recently that healthy hosts may not have sent a heartbeat since.
    pub fn is_new_leader(&self, timings: &Timings) -> bool {
        self.leading_for_ms
            .is_some_and(|led_ms| led_ms < Self::MAX_MISSED_HEARTBEATS * timings.heartbeat_ms)
    }
}
