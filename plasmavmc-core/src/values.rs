//! What is stored besides the data of plasmavmc-types.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::num::NonZeroU32;
use std::path::PathBuf;
use std::str::FromStr;

use plasmavmc_types::{
    AttemptId, FirmwarePart, Generation, HostId, HostName, Incarnation, LabelKey, LabelValue, OperationId, PoolName,
    PortRanges, Role, ShortName, SshKey, Timings, TokenId, UserName, VmId, VmName, Volume,
};
use serde::{Deserialize, Serialize};

/// Every host has this pool.
pub const DEFAULT_POOL: &str = "default";
/// The kind of a decision that says what a VM waits for.
pub const WAIT_DECISION_KIND: &str = "wait";
/// The kind of a decision that says what a host could not remove from a pool.
pub(crate) const LEFTOVER_DECISION_KIND: &str = "leftover";
/// The kind of the decision that a VM is not started again after a revert or a restore.
pub(crate) const GIVE_UP_DECISION_KIND: &str = "give-up";
/// The kind of the decision that a scrub has repaired damage.
pub(crate) const REPAIR_DECISION_KIND: &str = "repair";
/// The kind of the decision that a replica deletes its old data, to make room for a resync.
pub(crate) const DISCARD_DECISION_KIND: &str = "discard";
/// The kind of the decision that the shutdown of a host has killed a guest.
pub(crate) const SHUTDOWN_KILL_DECISION_KIND: &str = "shutdown-kill";

/// The id of a value that exists once in a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SingletonId;

impl fmt::Display for SingletonId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("config")
    }
}

impl FromStr for SingletonId {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        if text == "config" { Ok(Self) } else { Err(()) }
    }
}

/// The settings of the cluster, written when it is founded.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ClusterConfig {
    pub feature_level: plasmavmc_types::FeatureLevel,
    pub id: plasmavmc_types::ClusterId,
    pub timings: Timings,
    pub placement: PlacementMode,
    pub recovery: QuorumRecovery,
    /// New guests with cloud-init get these if none are given for them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ssh_keys: Vec<SshKey>,
    /// The last rotation of the cluster's key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_change: Option<KeyRotation>,
    /// How many VMs the controller migrates in an hour at most, to balance the hosts. `None`: it does not balance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub balance_per_hour: Option<NonZeroU32>,
}

/// The progress of a rotation of the cluster's key: see [`crate::rekey`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyRotation {
    /// The fingerprint of the new authority.
    pub authority: String,
    pub step: KeyRotationStep,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyRotationStep {
    Offered,
    Shown,
    Done,
}

/// How VMs are distributed over hosts that fit equally.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PlacementMode {
    #[default]
    Spread,
    Pack,
}

/// Records that the cluster lost its majority and continued with the data of one member or of a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct QuorumRecovery {
    /// Higher than that of every earlier recovery; 0: there was none.
    pub generation: u32,
    pub at_ms: u64,
}

/// Generations count minutes from the start of 2026, because a backup does not know of the recoveries after it.
const RECOVERY_EPOCH_MS: u64 = 1_767_225_600_000;
const MINUTE_MS: u64 = 60_000;

impl QuorumRecovery {
    /// The next recovery.
    #[must_use]
    pub fn next(self, now_ms: u64) -> Self {
        let minutes = now_ms.saturating_sub(RECOVERY_EPOCH_MS) / MINUTE_MS;
        let by_clock = u32::try_from(minutes).unwrap_or(u32::MAX);
        Self {
            generation: by_clock.max(self.generation.saturating_add(1)),
            at_ms: now_ms,
        }
    }

    /// Below all incarnations that are assigned from now on.
    pub fn incarnation_floor(self) -> Incarnation {
        Incarnation::generation_floor(self.generation)
    }
}

/// Records that a call was carried out, so that a retry gets the same response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestRecord {
    /// The hash of the request: the same id with other content is a mistake of the caller.
    pub content_sha256: [u8; 32],
    pub vm: Option<VmId>,
    pub operation: Option<OperationId>,
    /// Of the VM after an update.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation: Option<Generation>,
    pub at_ms: u64,
}

/// A token that allows some hosts to join. Only a hash of its secret is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinTokenRecord {
    pub secret_sha256: [u8; 32],
    pub expires_at_ms: u64,
    pub uses_left: u32,
}

/// A storage pool that was added through the API: see [`crate::pools`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PoolRecord {
    /// `None`: in the data directory of each host.
    pub directory: Option<PathBuf>,
    pub is_shared: bool,
    /// Empty: all.
    pub hosts: BTreeSet<HostName>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remote: Option<RemoteStorage>,
    /// A random text with which the hosts mark remote storage, so that no other cluster uses it.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub claim: String,
}

/// A storage server to which the hosts connect by themselves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RemoteStorage {
    Ceph(CephSource),
    /// `SERVER:/PATH`
    Nfs(String),
}

/// An RBD pool, and the credentials for it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CephSource {
    pub pool: String,
    /// IP addresses, with or without a port.
    pub monitors: Vec<String>,
    /// Without `client.`
    pub user: String,
    pub key: String,
}

impl fmt::Debug for CephSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{:?}/{}", self.user, self.monitors, self.pool)
    }
}

/// A connection of a QEMU to Ceph, which may write to a disk: see [`crate::ceph`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CephClient {
    pub host: HostId,
    pub attempt: AttemptId,
    pub pool: PoolName,
    /// `IP:0/NONCE`, as Ceph's blocklist takes it.
    pub address: String,
    /// It has lost the disks, and belongs on the blocklist.
    #[serde(default)]
    pub is_fenced: bool,
}

/// A remote user of the API. Only a hash of the secret is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    pub role: Role,
    pub secret_sha256: [u8; 32],
    pub created_at_ms: u64,
    /// 0: never.
    pub expires_at_ms: u64,
    /// The VMs that the user is limited to; `None`: all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only: Option<UserScope>,
    /// For the web page, as a PHC string.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password_hash: Option<String>,
    /// The second factor for logins with the password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub totp: Option<Totp>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tokens: BTreeMap<ShortName, ApiToken>,
    /// Set for a user who logs in by single sign-on: see [`crate::access::oidc`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oidc: Option<OidcSubject>,
}

/// Who a user is at a provider. Unlike a name, it never passes to somebody else.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OidcSubject {
    pub issuer: String,
    pub subject: String,
}

/// The provider of single sign-on.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct OidcConfig {
    pub issuer: String,
    pub client_id: String,
    pub client_secret: String,
    pub name_claim: String,
    pub groups_claim: String,
    /// The role of each group.
    pub roles: BTreeMap<String, Role>,
    /// From the provider's configuration.
    pub authorization_endpoint: String,
    pub token_endpoint: String,
    pub userinfo_endpoint: Option<String>,
    pub scope: String,
}

/// One more secret of a user, for a program: see [`crate::access::tokens`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiToken {
    pub role: Role,
    pub secret_sha256: [u8; 32],
    pub created_at_ms: u64,
    /// 0: never.
    pub expires_at_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totp {
    /// In base32.
    pub secret: String,
    /// The time step of the last code that was used. Each code works once.
    pub last_step: u64,
    /// The wrong codes that came with the right password since the last login: see [`crate::access::totp`].
    #[serde(default)]
    pub wrong_codes: u32,
    #[serde(default)]
    pub locked_until_ms: u64,
}

/// The login of a browser, or a link that leads to one: see [`crate::logins`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Login {
    pub owner: LoginOwner,
    pub kind: LoginKind,
    pub secret_sha256: [u8; 32],
    pub expires_at_ms: u64,
    /// The same for the logins of one browser on several servers. They end together.
    pub browser: TokenId,
    /// The fingerprint of the cluster's authority. A new key ends all logins.
    pub authority: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LoginOwner {
    /// The creation time distinguishes it from a later user of the same name.
    User { name: UserName, created_at_ms: u64 },
    /// `root on NAME` or `host NAME`.
    Root(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LoginKind {
    /// Authenticates API calls.
    Browser,
    /// It is exchanged once for a new login.
    Link,
    /// The same, for a browser whose server is lost. The new login ends when the old one would.
    Spare,
    /// Authenticates calls of the Proxmox API only. It can be exchanged for the next one until this time.
    Ticket { renewable_until_ms: u64 },
}

/// Where the cluster reports problems, and which it has reported: see [`crate::alerts`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Alerts {
    pub webhook: Option<String>,
    pub mail: Option<MailConfig>,
    /// The texts of reported, unresolved problems, by subject.
    pub open: BTreeMap<String, String>,
    /// Why the last message did not arrive everywhere.
    pub problem: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ntfy: Option<String>,
    /// The URL of an outside monitor.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub heartbeat: Option<String>,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub heartbeat_problem: String,
}

impl Alerts {
    pub const fn has_destination(&self) -> bool {
        self.webhook.is_some() || self.mail.is_some() || self.ntfy.is_some()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MailConfig {
    pub server: String,
    pub user: String,
    pub password: String,
    pub from: String,
    pub to: Vec<String>,
}

/// The VMs with one label, and their combined quota.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UserScope {
    pub key: LabelKey,
    pub value: LabelValue,
    #[serde(rename = "most")]
    pub quota: QuotaAmounts,
    /// The networks that the user may connect VMs to. Empty: [`UserScope::DEFAULT_NETWORK`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub networks: Vec<ShortName>,
    /// The ports of the hosts that the user may expose.
    #[serde(default, skip_serializing_if = "PortRanges::is_empty")]
    pub ports: PortRanges,
}

impl UserScope {
    pub const DEFAULT_NETWORK: &str = "private";

    pub fn network_names(&self) -> Vec<&str> {
        match self.networks.as_slice() {
            [] => vec![Self::DEFAULT_NETWORK],
            networks => networks.iter().map(ShortName::as_str).collect(),
        }
    }
}

/// Resource usage of a set of VMs, or their quota. In a quota, 0 means unlimited.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct QuotaAmounts {
    pub vms: u64,
    pub memory_mb: u64,
    /// The sum of the requested disk sizes.
    pub disk_mb: u64,
    #[serde(default, skip_serializing_if = "is_unlimited")]
    pub vcpus: u64,
}

fn is_unlimited(quota: &u64) -> bool {
    *quota == 0
}

impl User {
    /// A user who sees all VMs, never expires, and has only this secret.
    pub const fn new(role: Role, secret_sha256: [u8; 32], created_at_ms: u64) -> Self {
        Self {
            role,
            secret_sha256,
            created_at_ms,
            expires_at_ms: 0,
            only: None,
            password_hash: None,
            totp: None,
            tokens: BTreeMap::new(),
            oidc: None,
        }
    }

    /// Whether both have the same role, for the same VMs. Quotas are checked at each change, and do not count.
    pub fn has_same_access(&self, other: &Self) -> bool {
        let label = |user: &Self| user.only.as_ref().map(|only| (only.key.clone(), only.value.clone()));
        self.role == other.role && label(self) == label(other)
    }

    pub fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_at_ms != 0 && self.expires_at_ms <= now_ms
    }
}

/// An image that was deleted or replaced. Each host removes its file as soon as no disk is a clone of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DroppedImage {
    pub at_ms: u64,
    /// The operation that is adding the file. The file is removed only if that ends without a record of the image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unless_added_by: Option<OperationId>,
}

/// Records that a VM was deleted with its disks, for the hosts that have missed that.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeletedVm {
    pub at_ms: u64,
    /// The [`QuorumRecovery::generation`] of the cluster at that time.
    pub recovery: u32,
    /// Backups are found by the id of their VM, so no other VM may get this one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_backups: bool,
}

/// Records that the disks of a deleted VM were kept. Only the hosts know which of them still exist.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptDisks {
    pub vm_name: VmName,
    pub at_ms: u64,
    /// The options of `plasmavmc vm create` that give the disks to a new VM.
    pub options: String,
    /// The host that has them. `None`: they are in shared pools.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<HostId>,
    /// See [`plasmavmc_types::VmRecord::raw_volumes`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub raw_volumes: BTreeSet<Volume>,
    /// The VM's first volume, and the firmware state that goes with it. `None`: it had no such state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub firmware: Option<(Volume, BTreeSet<FirmwarePart>)>,
    /// The pools in which that state may be, in the order in which the VM looked for it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub firmware_pools: Vec<PoolName>,
}

/// The time of a decision or an audit record, by which they are sorted. The salt distinguishes those of the same
/// millisecond.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DecisionId {
    pub at_ms: u64,
    pub salt: u16,
}

impl fmt::Display for DecisionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:020}-{:04x}", self.at_ms, self.salt)
    }
}

impl FromStr for DecisionId {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let (time, salt) = text.split_once('-').ok_or(())?;
        Ok(Self {
            at_ms: time.parse().map_err(drop)?,
            salt: u16::from_str_radix(salt, 16).map_err(drop)?,
        })
    }
}
