//! Everything that is stored, declared once.
//!
//! Each line of the table below says what is stored under which key, and where [`ClusterView`] shows it. The keys, the
//! values, their bytes and the access to the view are generated from it. To store something new, write its type and a
//! line here.
//!
//! Values are stored as JSON. Fields that a newer version has added survive a write by this one: see [`unknown`].

use std::collections::BTreeMap;
use std::mem;
use std::num::NonZeroU16;

use plasmavmc_types::{
    BackupPlan, BackupTarget, Closing, Decision, Device, DeviceReport, Environment, Heartbeat, HostId, HostRecord,
    Image, ImageDigest, ImageName, Migration, Network, NetworkAddress, Operation, OperationId, Placement, PoolName,
    PoolStamps, ReplicaRecord, RequestId, RestorePoints, Session, ShortName, TokenId, UserName, VmId, VmName, VmNumber,
    VmRecord, VmStatus,
};

use crate::view::{ClusterView, Stored};

mod table;
pub mod unknown;

use table::{place, stored};

pub use crate::audit::{AuditRecord, CallOutcome};
pub use crate::certificate_record::CertificateRecord;
pub use crate::values::{
    Alerts, ApiToken, CephClient, CephSource, ClusterConfig, DecisionId, DeletedVm, DroppedImage, JoinTokenRecord,
    KeptDisks, KeyRotation, KeyRotationStep, Login, LoginKind, LoginOwner, MailConfig, OidcConfig, OidcSubject,
    PlacementMode, PoolRecord, QuorumRecovery, QuotaAmounts, RemoteStorage, RequestRecord, SingletonId, Totp, User,
    UserScope,
};

stored! {
    /// The settings of the cluster.
    Config(SingletonId) = ClusterConfig, "/cluster/", "", in config;
    HostRecord(HostId) = HostRecord, "/hosts/", "/record", in hosts.record;
    /// The host's right to write.
    Session(HostId) = Session, "/hosts/", "/session", in hosts.session;
    /// The first step of a fence.
    Closing(HostId) = Closing, "/hosts/", "/closing", in hosts.closing;
    Heartbeat(HostId) = Heartbeat, "/hosts/", "/heartbeat", in hosts.heartbeat;
    VmRecord(VmId) = VmRecord, "/vms/", "/record", in vms.record;
    Placement(VmId) = Placement, "/vms/", "/placement", in vms.placement;
    Status(VmId) = VmStatus, "/vms/", "/status", in vms.status;
    /// Which hosts have a replica of the VM's disks, and which replicas are in sync.
    Replicas(VmId) = ReplicaRecord, "/vms/", "/replicas", in vms.replicas;
    /// A live migration in progress.
    Migration(VmId) = Migration, "/vms/", "/migration", in vms.migration;
    /// The snapshots and the last backups of the VM.
    Snapshots(VmId) = RestorePoints, "/vms/", "/restore-points", in vms.restore_points;
    /// Shows whether a pool with replicas was restored from a backup.
    PoolStamps(HostId) = PoolStamps, "/pool-stamps/", "", in pool_stamps;
    /// The VM that has this name.
    Name(VmName) = VmId, "/names/", "", in names;
    /// The VM that has this number.
    Number(VmNumber) = VmId, "/vmids/", "", in numbers;
    Network(ShortName) = Network, "/networks/", "", in networks;
    /// The VM that has this address of a private network.
    Address(NetworkAddress) = VmId, "/addresses/", "", in addresses;
    /// The VM that this port is forwarded to on all hosts.
    ExposedPort(NonZeroU16) = VmId, "/exposed-ports/", "", in exposed_ports;
    Image(ImageName) = Image, "/images/", "", in images;
    /// An image whose files the hosts remove.
    DroppedImage(ImageDigest) = DroppedImage, "/dropped-images/", "", in dropped_images;
    /// The disks of a deleted VM that were kept.
    KeptDisks(VmId) = KeptDisks, "/kept-disks/", "", in kept_disks;
    Request(RequestId) = RequestRecord, "/requests/", "", in requests;
    Operation(OperationId) = Operation, "/operations/", "", in operations;
    Decision(DecisionId) = Decision, "/decisions/", "", in decisions;
    Token(TokenId) = JoinTokenRecord, "/tokens/", "", in tokens;
    /// A remote user of the API.
    User(UserName) = User, "/users/", "", in users;
    /// Who did what.
    Audit(DecisionId) = AuditRecord, "/audit/", "", in audit;
    /// Objects that were declared together.
    Environment(ShortName) = Environment, "/environments/", "", in environments;
    /// The logins of browsers, and links that lead to one.
    Login(TokenId) = Login, "/logins/", "", in logins;
    Alerts(SingletonId) = Alerts, "/alerts/", "", in alerts;
    BackupTarget(ShortName) = BackupTarget, "/backup-targets/", "", in backup_targets;
    BackupPlan(ShortName) = BackupPlan, "/backup-plans/", "", in backup_plans;
    Pool(PoolName) = PoolRecord, "/pools/", "", in pools;
    /// The certificate for browsers, with its key.
    Certificate(SingletonId) = CertificateRecord, "/certificate/", "", in certificate;
    /// A USB or PCI device that VMs can have.
    Device(ShortName) = Device, "/devices/", "", in devices;
    /// Not part of the heartbeat, because a witness has devices, too.
    DeviceReport(HostId) = DeviceReport, "/host-devices/", "", in device_reports;
    /// The provider of single sign-on, with the secret of the client.
    Oidc(SingletonId) = OidcConfig, "/oidc/", "", in oidc;
    /// The QEMUs that may write to the VM's disks on Ceph. It outlives the VM until they have ended.
    CephClients(VmId) = Vec<CephClient>, "/ceph-clients/", "", in ceph_clients;
    /// A VM whose files the hosts remove.
    DeletedVm(VmId) = DeletedVm, "/deleted-vms/", "", in deleted_vms;
}

impl Key {
    /// The key of the cluster's settings.
    pub const CONFIG: Self = Self::Config(SingletonId);

    /// Whether any server may change single fields of the value. The other values are always written as a whole by
    /// their owner, so unknown fields of an earlier value are not kept.
    pub fn is_patchable(&self) -> bool {
        match self {
            Self::Config(_)
            | Self::HostRecord(_)
            | Self::VmRecord(_)
            | Self::Network(_)
            | Self::Image(_)
            | Self::Operation(_)
            | Self::Token(_)
            | Self::User(_)
            | Self::Alerts(_)
            | Self::Oidc(_)
            | Self::Snapshots(_)
            | Self::BackupTarget(_)
            | Self::BackupPlan(_)
            | Self::Pool(_)
            | Self::Device(_)
            | Self::Certificate(_)
            | Self::Environment(_) => true,
            Self::Session(_)
            | Self::Closing(_)
            | Self::Heartbeat(_)
            | Self::Placement(_)
            | Self::Status(_)
            | Self::Replicas(_)
            | Self::Migration(_)
            | Self::PoolStamps(_)
            | Self::CephClients(_)
            | Self::DeviceReport(_)
            | Self::Name(_)
            | Self::Number(_)
            | Self::Address(_)
            | Self::ExposedPort(_)
            | Self::DroppedImage(_)
            | Self::KeptDisks(_)
            | Self::DeletedVm(_)
            | Self::Request(_)
            | Self::Decision(_)
            | Self::Login(_)
            | Self::Audit(_) => false,
        }
    }

    /// Parses a key; `None`: it is not one of ours. Each key has only one valid spelling, so that two texts never mean
    /// the same key: an id could also be written with capitals, a number with a plus.
    pub fn parse(key: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(key).ok()?;
        Self::read(text).filter(|key| key.to_string() == text)
    }
}

impl From<ClusterConfig> for Entry {
    fn from(config: ClusterConfig) -> Self {
        Self::Config(SingletonId, config)
    }
}

impl From<HostRecord> for Entry {
    fn from(record: HostRecord) -> Self {
        Self::HostRecord(record.id(), record)
    }
}

impl From<VmRecord> for Entry {
    fn from(record: VmRecord) -> Self {
        Self::VmRecord(record.id(), record)
    }
}

impl From<Network> for Entry {
    fn from(network: Network) -> Self {
        Self::Network(network.name.clone(), network)
    }
}

impl From<Image> for Entry {
    fn from(image: Image) -> Self {
        Self::Image(image.name.clone(), image)
    }
}

impl From<Environment> for Entry {
    fn from(environment: Environment) -> Self {
        Self::Environment(environment.name.clone(), environment)
    }
}

impl From<Operation> for Entry {
    fn from(operation: Operation) -> Self {
        Self::Operation(operation.id, operation)
    }
}

fn insert_or_remove<K: Ord + Clone, V>(map: &mut BTreeMap<K, V>, id: &K, value: Option<V>) -> Option<V> {
    match value {
        Some(value) => map.insert(id.clone(), value),
        None => map.remove(id),
    }
}

/// Replaces one part of a larger value, which exists as long as it has any part.
fn replace_part<K: Ord + Clone, W: Default + PartialEq, V>(
    map: &mut BTreeMap<K, W>,
    id: &K,
    part: impl FnOnce(&mut W) -> &mut Option<V>,
    value: Option<V>,
) -> Option<V> {
    let whole = map.entry(id.clone()).or_default();
    let before = mem::replace(part(whole), value);
    if *whole == W::default() {
        map.remove(id);
    }
    before
}

#[cfg(test)]
mod tests;
