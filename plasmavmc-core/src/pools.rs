//! Storage pools that are objects of the cluster: which ones may be added and removed, and which ones a host has.
//!
//! Must never: turn a system directory into a pool, because every operator can read the files of a pool as images.

use core::net::{IpAddr, SocketAddr};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Component, Path, PathBuf};

use plasmavmc_types::{
    Decision, DiskLocation, HostId, HostInfo, PoolName, Reason, VmId, VmRecord, Volume, is_file_of_vm, is_plain_name,
    parse_nfs_export,
};

use crate::admission::AdmissionError;
use crate::snapshots::disk_operations;
use crate::stored::{CephSource, Entry, Key, PoolRecord, RemoteStorage};
use crate::transaction::Transaction;
pub use crate::values::DEFAULT_POOL;
use crate::values::LEFTOVER_DECISION_KIND;
use crate::view::{ClusterView, VmView};
use crate::vms::lifecycle::{Rejection, rejection};

/// Heartbeats report at most 64 pools, including those of the configuration file.
const MAX_POOLS: usize = 32;
const MAX_DIRECTORY_BYTES: usize = 200;
/// Not in the data directory, where `rm -r` would reach the NAS.
const NFS_MOUNTS: &str = "/mnt/plasmavmc";
/// The directory of a pool in its export. It does not exist while the export is not mounted.
const NFS_POOL_DIRECTORY: &str = "plasmavmc-pool";
const MAX_MONITORS: usize = 16;
const SYSTEM_DIRECTORIES: [&str; 13] = [
    "/bin",
    "/boot",
    "/dev",
    "/etc",
    "/lib",
    "/lib64",
    "/proc",
    "/root",
    "/run",
    "/sbin",
    "/sys",
    "/usr",
    "/var/spool",
];

impl PoolRecord {
    pub fn is_for_host(&self, view: &ClusterView, host: HostId) -> bool {
        let record = view.host_record(host).filter(|record| !record.is_witness());
        record.is_some_and(|record| self.hosts.is_empty() || self.hosts.contains(record.name()))
    }

    pub fn entry(&self, name: &PoolName) -> Entry {
        Entry::Pool(name.clone(), self.clone())
    }

    /// Whether this request describes a pool that exists. It need not repeat the key.
    pub fn describes(&self, existing: &Self) -> bool {
        let mut requested = self.clone();
        requested.claim.clone_from(&existing.claim);
        if let (Some(RemoteStorage::Ceph(given)), Some(RemoteStorage::Ceph(known))) =
            (&mut requested.remote, &existing.remote)
            && given.key.is_empty()
        {
            given.key.clone_from(&known.key);
        }
        requested == *existing
    }

    /// Whether both are one pool, perhaps before and after an [`update`].
    pub fn is_same_pool(&self, other: &Self) -> bool {
        let is_same_storage = match (&self.remote, &other.remote) {
            (Some(RemoteStorage::Ceph(one)), Some(RemoteStorage::Ceph(another))) => one.pool == another.pool,
            (one, another) => one == another,
        };
        is_same_storage
            && (&self.directory, self.is_shared, &self.hosts, &self.claim)
                == (&other.directory, other.is_shared, &other.hosts, &other.claim)
    }

    /// The monitors, user and key of this request, if nothing else distinguishes it from a Ceph pool that exists.
    pub fn ceph_update(&self, existing: &Self) -> Option<&CephSource> {
        let requested = Self {
            claim: existing.claim.clone(),
            ..self.clone()
        };
        match &self.remote {
            Some(RemoteStorage::Ceph(source)) if requested.is_same_pool(existing) => Some(source),
            _ => None,
        }
    }
}

/// The directory of a pool on NFS. Its parent is the mount point.
pub fn nfs_directory(name: &PoolName) -> PathBuf {
    [NFS_MOUNTS, name.as_str(), NFS_POOL_DIRECTORY].iter().collect()
}

impl RemoteStorage {
    /// The first invalid field, and what is wrong with it.
    pub fn problem(&self) -> Option<(&'static str, &'static str)> {
        match self {
            Self::Nfs(export) => parse_nfs_export(export)
                .is_none()
                .then_some(("nfs", "must be SERVER:/PATH, such as 192.168.1.9:/volume1/vms")),
            Self::Ceph(source) => source.problem(),
        }
    }

    fn is_same_storage(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Ceph(one), Self::Ceph(other)) => {
                one.pool == other.pool && one.monitors.iter().any(|it| other.monitors.contains(it))
            }
            _ => self == other,
        }
    }
}

impl std::fmt::Display for RemoteStorage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Ceph(source) => write!(f, "Ceph pool {}", source.pool),
            Self::Nfs(export) => write!(f, "NFS export {export}"),
        }
    }
}

impl CephSource {
    fn problem(&self) -> Option<(&'static str, &'static str)> {
        const PLAIN: &str = "must consist of letters, digits, dots, hyphens and underscores";
        let is_address = |text: &String| text.parse::<IpAddr>().is_ok() || text.parse::<SocketAddr>().is_ok();
        let is_base64 = |it: char| it.is_ascii_alphanumeric() || "+/=".contains(it);
        if !is_plain_name(&self.pool) {
            Some(("ceph.pool", PLAIN))
        } else if !(1..=MAX_MONITORS).contains(&self.monitors.len()) || !self.monitors.iter().all(is_address) {
            let expected =
                "must be 1 to 16 IP addresses, such as 10.0.0.1 or 10.0.0.1:3300: `ceph mon dump` lists them";
            Some(("ceph.monitors", expected))
        } else if !is_plain_name(&self.user) {
            Some(("ceph.user", PLAIN))
        } else if !(20..=128).contains(&self.key.len()) || !self.key.chars().all(is_base64) {
            Some((
                "ceph.key",
                "must be the key of the Ceph user, as `ceph auth get-key` prints it",
            ))
        } else {
            None
        }
    }
}

/// Refuses invalid settings, and storage that is another pool already.
fn check_remote(view: &ClusterView, name: &PoolName, remote: &RemoteStorage) -> Result<(), AdmissionError> {
    if let Some((field, problem)) = remote.problem() {
        return Err(AdmissionError::field(field, problem));
    }
    let is_same = |other: &&PoolName| view.remote_storage(other).is_some_and(|it| it.is_same_storage(remote));
    match view.pools.keys().filter(|other| *other != name).find(is_same) {
        Some(other) => {
            let message = format!("{remote} is already pool {other}");
            Err(rejection(Reason::NameTaken, message).into())
        }
        None => Ok(()),
    }
}

/// Adds a pool. `None`: it exists already.
pub fn create(view: &ClusterView, name: &PoolName, pool: &PoolRecord) -> Result<Option<Transaction>, AdmissionError> {
    let taken = |message| Err(rejection(Reason::NameTaken, message).into());
    match view.pools.get(name) {
        Some(existing) if pool.describes(&existing.value) => return Ok(None),
        Some(existing) if existing.value.remote.is_some() && pool.remote.is_some() => {
            let remedy =
                "its storage and hosts cannot be changed. For the monitors or the key of Ceph, update the pool";
            return taken(format!("pool {name} already exists with other settings: {remedy}"));
        }
        Some(_) => return taken(format!("pool {name} already exists: choose another name")),
        None => {}
    }
    if view.pools.len() >= MAX_POOLS {
        let message = format!("a cluster can have at most {MAX_POOLS} pools: remove one first");
        return Err(rejection(Reason::TooManyPools, message).into());
    }
    pool.remote
        .iter()
        .try_for_each(|remote| check_remote(view, name, remote))?;
    if let Some(problem) = directory_problem(pool) {
        return Err(AdmissionError::field("directory", problem));
    }
    let runs_vms = |host: &str| view.host_named(host).is_some_and(|id| pool.is_for_host(view, id));
    if let Some(host) = pool.hosts.iter().find(|host| !runs_vms(host.as_str())) {
        let problem = format!("contains {host}, which is not a host that runs VMs");
        return Err(AdmissionError::field("hosts", problem));
    }
    let shares_a_host = |other: &PoolRecord| {
        other.hosts.is_empty() || pool.hosts.is_empty() || other.hosts.iter().any(|host| pool.hosts.contains(host))
    };
    let mut others = view.pools.iter().filter(|(_, other)| shares_a_host(&other.value));
    let overlaps = |other: &Path| {
        let own = pool.directory.as_deref();
        own.is_some_and(|own| own.starts_with(other) || other.starts_with(own))
    };
    if let Some((other, _)) = others.find(|(_, it)| it.value.directory.as_deref().is_some_and(overlaps)) {
        return Err(AdmissionError::field(
            "directory",
            format!("overlaps with that of pool {other}"),
        ));
    }
    for (host, facts) in host_reports(view, pool) {
        let (is_online, host) = (view.open_session_epoch(host).is_some(), view.host_name(host));
        if facts.pools.contains(name) || facts.absent_pools.contains(name) {
            return taken(match is_online {
                true => format!("host {host} already has a pool {name}: choose another name"),
                false => {
                    format!("host {host} had a pool {name} when it went offline: bring it back, or choose another name")
                }
            });
        }
        let mut places = facts.pool_places.iter();
        if let Some((other, _)) = places.find(|(_, place)| overlaps(&place.directory)) {
            let problem = format!("overlaps with that of pool {other} on {host}");
            return Err(AdmissionError::field("directory", problem));
        }
    }
    let write = Transaction::new().expect_absent(Key::Pool(name.clone()));
    Ok(Some(write.put(pool.entry(name))))
}

/// Changes the monitors, the user or the key of a Ceph pool. Empty fields of `changes` keep their value.
/// `None`: nothing changes.
pub fn update(
    view: &ClusterView,
    name: &PoolName,
    changes: &CephSource,
) -> Result<Option<Transaction>, AdmissionError> {
    if !view.has_pool(name) {
        return Err(rejection(Reason::PoolNotFound, format!("pool {name} not found")).into());
    }
    let (Some(existing), Some(RemoteStorage::Ceph(known))) = (view.pools.get(name), view.remote_storage(name)) else {
        let problem = format!("cannot be set, because {name} is not a Ceph pool");
        return Err(AdmissionError::field("ceph", problem));
    };
    if !changes.pool.is_empty() && changes.pool != known.pool {
        return Err(AdmissionError::field(
            "ceph.pool",
            "cannot be changed: add another pool, and move the disks",
        ));
    }
    let mut source = known.clone();
    if !changes.monitors.is_empty() {
        source.monitors.clone_from(&changes.monitors);
    }
    if !changes.user.is_empty() {
        source.user.clone_from(&changes.user);
    }
    if !changes.key.is_empty() {
        source.key.clone_from(&changes.key);
    } else if source.user != known.user {
        return Err(AdmissionError::field("ceph.key", "is required for another user"));
    }
    if source == *known {
        return Ok(None);
    }
    let remote = RemoteStorage::Ceph(source);
    check_remote(view, name, &remote)?;
    let updated = PoolRecord {
        remote: Some(remote),
        ..existing.value.clone()
    };
    Ok(Some(
        Transaction::new().put_if_revision(existing.revision, updated.entry(name)),
    ))
}

fn directory_problem(pool: &PoolRecord) -> Option<&'static str> {
    let Some(directory) = &pool.directory else {
        return (pool.is_shared && pool.remote.is_none())
            .then_some("is required for a shared pool: specify where the hosts mount it");
    };
    let is_plain = directory.is_absolute()
        && directory.parent().is_some()
        && directory.components().all(|part| part != Component::ParentDir)
        && !directory.to_string_lossy().contains(char::is_control);
    if !is_plain {
        Some("must be an absolute path, such as /mnt/ssd/vms")
    } else if directory.as_os_str().len() > MAX_DIRECTORY_BYTES {
        Some("must be at most 200 bytes long")
    } else {
        is_system_directory(directory).then_some("must not be in a system directory: choose one below /mnt or /srv")
    }
}

pub fn is_system_directory(directory: &Path) -> bool {
    SYSTEM_DIRECTORIES.iter().any(|system| directory.starts_with(system))
}

/// The pools that a VM names, and both ends of a move of its disks.
fn used_pools<'a>(view: &'a ClusterView, record: &'a VmRecord) -> BTreeSet<&'a PoolName> {
    let mut pools = record.spec().pools();
    if let Some(moving) = view.vms.get(&record.id()).and_then(VmView::disk_move) {
        pools.insert(&moving.pool);
        pools.extend(moving.sources.iter().filter_map(|disk| match &disk.location {
            DiskLocation::Volume { pool, .. } => Some(pool),
            DiskLocation::File { .. } => None,
        }));
    }
    pools
}

/// Removes a pool that no VM uses.
pub fn delete(view: &ClusterView, name: &PoolName) -> Result<Transaction, Rejection> {
    let Some(existing) = view.pools.get(name) else {
        let mut reports = view.hosts.values().filter_map(|host| host.heartbeat.as_ref());
        if reports.any(|heartbeat| heartbeat.value.facts.pools.contains(name)) {
            let message = format!("pool {name} is built in, or defined in server.toml on its hosts: remove it there");
            return Err(rejection(Reason::PoolNotManaged, message));
        }
        return Err(rejection(Reason::PoolNotFound, format!("pool {name} not found")));
    };
    if let Some(vm) = view.vm_records().find(|vm| used_pools(view, vm).contains(name)) {
        let vm = &vm.spec().name;
        let message = format!(
            "pool {name} is in use by VM {vm}: move its disks to another pool and wait for that to finish, or delete the VM"
        );
        return Err(rejection(Reason::PoolInUse, message).with_detail("vm", vm));
    }
    Ok(Transaction::new().delete_if_unchanged(Key::Pool(name.clone()), Some(existing)))
}

/// The last reports of the hosts that are to have this pool.
pub fn host_reports<'a>(view: &'a ClusterView, pool: &'a PoolRecord) -> impl Iterator<Item = (HostId, &'a HostInfo)> {
    let hosts = view.hosts.iter().filter(|(id, _)| pool.is_for_host(view, **id));
    hosts.filter_map(|(id, host)| Some((*id, &host.heartbeat.as_ref()?.value.facts)))
}

/// Whether this host does the work in a shared pool that one host should do for all.
pub fn is_caretaker(view: &ClusterView, pool: &PoolName, host: HostId) -> bool {
    let offers = |id: &&HostId| {
        let heartbeat = view.hosts[id].heartbeat.as_ref();
        view.open_session_epoch(**id).is_some() && heartbeat.is_some_and(|it| it.value.facts.pools.contains(pool))
    };
    view.hosts.keys().find(offers) == Some(&host)
}

/// Of the volumes that a deleted VM has left because its host was removed, those that this host has to remove. Other
/// pools are directories, from which every host removes the files of deleted VMs.
pub fn abandoned_volumes(view: &ClusterView, host: HostId, left: &BTreeSet<Volume>) -> BTreeSet<Volume> {
    let is_ours =
        |volume: &&Volume| view.pool_capabilities(&volume.pool).has_caretaker && is_caretaker(view, &volume.pool, host);
    left.iter().filter(is_ours).cloned().collect()
}

/// Whether files with this id may be needed. A restore gives a VM its old id again, and writes its disks before its
/// record.
pub fn is_vm_id_in_use(view: &ClusterView, vm: VmId) -> bool {
    view.vms.contains_key(&vm) || disk_operations(view, vm).next().is_some()
}

/// When a VM was deleted, if its files and processes may be removed. That a VM is unknown proves nothing. Neither
/// does a record from before a recovery of the cluster, which may have forgotten that the VM was restored since.
pub fn deleted_at_ms(view: &ClusterView, vm: VmId) -> Option<u64> {
    let deleted = view.deleted_vms.get(&vm)?.value;
    let is_needed = is_vm_id_in_use(view, vm) || view.kept_disks.contains_key(&vm);
    (deleted.recovery == view.settings().recovery.generation && !is_needed).then_some(deleted.at_ms)
}

/// Tells users about something that this host has failed to remove from a pool. `text` continues a sentence that
/// begins with the host, and says what to do.
pub fn leftover_decision(view: &ClusterView, host: HostId, text: &str, at_ms: u64) -> Decision {
    let text = format!("host {} {text}", view.host_name(host));
    Decision::new(at_ms, LEFTOVER_DECISION_KIND, None, Some(host), text)
}

/// Whether this host has to copy the images out of a pool before the pool is removed.
pub fn copies_images_out(view: &ClusterView, name: &PoolName, pool: &PoolRecord, host: HostId) -> bool {
    // Beside a Ceph pool, each host has files of its own.
    let is_one_directory = pool.is_shared && pool.directory.is_some();
    pool.is_for_host(view, host)
        && view.open_session_epoch(host).is_some()
        && (!is_one_directory || is_caretaker(view, name, host))
}

/// The pools that a host should offer, given those that it has. A pool stays as it is while a VM names it: the VM may
/// have been created just as the pool was removed. An update applies in any case.
pub fn desired_on_host(
    view: &ClusterView,
    host: HostId,
    current: &BTreeMap<PoolName, PoolRecord>,
) -> BTreeMap<PoolName, PoolRecord> {
    let stored = view.pools.iter().filter(|(_, pool)| pool.value.is_for_host(view, host));
    let mut desired: BTreeMap<_, _> = stored.map(|(name, pool)| (name.clone(), pool.value.clone())).collect();
    if desired != *current {
        let used: BTreeSet<&PoolName> = view.vm_records().flat_map(|vm| used_pools(view, vm)).collect();
        for (name, pool) in current.iter().filter(|(name, _)| used.contains(name)) {
            if !desired.get(name).is_some_and(|stored| stored.is_same_pool(pool)) {
                desired.insert(name.clone(), pool.clone());
            }
        }
    }
    desired
}

/// Whether a staged or replaced file with this name and tag may belong to another cluster. NFS exports and Ceph pools
/// have one owner, but nothing keeps two clusters from sharing a directory.
pub fn may_be_foreign(view: &ClusterView, pool: &PoolName, name: &str, tag: &str) -> bool {
    if !view.is_shared_pool(pool) || view.remote_storage(pool).is_some() {
        return false;
    }
    let mut vms = view.vms.keys().chain(view.kept_disks.keys());
    let mut operations = view.operations.keys();
    !vms.any(|vm| is_file_of_vm(name, *vm)) && !operations.any(|id| crate::snapshots::tag(*id) == tag)
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::{Disk, DiskMove, DiskMovePhase, DiskTask, HostName, OperationState, ShortName};

    use super::*;
    use crate::samples::{Cluster, host_id, operation_id, vm_id};
    use crate::snapshots::tests::{change, disk, with_disk, with_work};

    fn fast() -> PoolName {
        PoolName::new("fast").unwrap()
    }

    #[test]
    fn in_a_shared_directory_only_the_staged_files_of_a_known_vm_or_operation_are_ours() {
        let shared = Cluster::with_hosts(0).with_host(1, |fields| {
            fields.facts.pools = vec![fast()];
            fields.facts.shared_pools = vec![fast()];
        });
        let cluster = with_work(with_disk(shared, 1, 1), OperationState::Done, DiskTask::Import);
        let is_foreign = |pool: &str, vm, operation| {
            let tag = crate::snapshots::tag(operation_id(operation));
            let name = format!("root.{}.next-{tag}", vm_id(vm));
            may_be_foreign(&cluster.view, &pool.parse().unwrap(), &name, &tag)
        };
        assert!(is_foreign("fast", 9, 9));
        assert!(!is_foreign("fast", 1, 9) && !is_foreign("fast", 9, 1) && !is_foreign("local", 9, 9));
    }

    fn at(directory: &str) -> PoolRecord {
        PoolRecord {
            directory: Some(directory.into()),
            ..PoolRecord::default()
        }
    }

    #[test]
    fn one_host_removes_what_a_deleted_vm_has_left_in_ceph() {
        let local = disk("root").own_volume().unwrap();
        let in_ceph = Volume {
            pool: fast(),
            ..local.clone()
        };
        let mut cluster = Cluster::default();
        for host in [2, 3] {
            cluster = cluster.with_host(host, |it| it.facts.pools = vec![fast(), local.pool.clone()]);
        }
        let source = CephSource {
            pool: "vms".to_owned(),
            monitors: Vec::new(),
            user: String::new(),
            key: String::new(),
        };
        let record = PoolRecord {
            remote: Some(RemoteStorage::Ceph(source)),
            ..PoolRecord::default()
        };
        cluster.view.put(record.entry(&fast()), 1);
        let left = BTreeSet::from([local, in_ceph.clone()]);
        let found = [2, 3].map(|host| abandoned_volumes(&cluster.view, host_id(host), &left));
        assert_eq!(found, [BTreeSet::from([in_ceph]), BTreeSet::new()]);
    }

    #[test]
    fn the_id_of_a_deleted_vm_is_in_use_from_the_beginning_of_its_restore() {
        let restore = |state| {
            let work = DiskTask::Recreate {
                target: ShortName::new("nas").unwrap(),
                backup: "1".to_owned(),
                start: false,
                succeeds: false,
                is_live: false,
                drops_affinity: false,
            };
            with_work(Cluster::with_hosts(1), state, work)
        };
        for (cluster, expected) in [
            (Cluster::with_hosts(1), false),
            (restore(OperationState::Pending), true),
            (restore(OperationState::Done), false),
            (Cluster::with_hosts(1).with_vm(1), true),
        ] {
            assert_eq!(is_vm_id_in_use(&cluster.view, vm_id(1)), expected);
        }
    }

    #[test]
    fn a_pool_is_refused_with_the_reason() {
        let cluster = Cluster::with_hosts(1).with_witness(2);
        let on = |host: String| PoolRecord {
            hosts: [HostName::new(host).unwrap()].into(),
            ..PoolRecord::default()
        };
        let shared = PoolRecord {
            is_shared: true,
            ..PoolRecord::default()
        };
        for (pool, expected) in [
            (at("mnt/ssd"), "absolute path"),
            (at("/"), "absolute path"),
            (at("/mnt/../etc"), "absolute path"),
            (at("//etc/./cron.d"), "system directory"),
            (shared, "required for a shared pool"),
            (on("nobody".to_owned()), "not a host that runs VMs"),
            (on(cluster.view.host_name(host_id(2))), "not a host that runs VMs"),
        ] {
            let error = create(&cluster.view, &fast(), &pool).unwrap_err().to_string();
            assert!(error.contains(expected), "{pool:?}: {error}");
        }
        let configured = cluster.with_host(3, |heartbeat| heartbeat.facts.absent_pools = vec![fast()]);
        let error = create(&configured.view, &fast(), &at("/mnt/ssd")).unwrap_err();
        assert!(error.to_string().contains("already has a pool fast"), "{error}");
    }

    #[test]
    fn the_settings_of_remote_storage_cannot_carry_other_options() {
        let valid = CephSource {
            pool: "vms".to_owned(),
            monitors: vec!["10.0.0.1".to_owned(), "[fd00::1]:3300".to_owned()],
            user: "plasmavmc".to_owned(),
            key: "A".repeat(40),
        };
        let field = |change: fn(&mut CephSource)| {
            let mut source = valid.clone();
            change(&mut source);
            source.problem().map(|(field, _)| field)
        };
        assert_eq!(field(|_| ()), None);
        assert_eq!(field(|it| it.pool = "--conf=/etc".into()), Some("ceph.pool"));
        assert_eq!(field(|it| it.user.push('\n')), Some("ceph.user"));
        assert_eq!(field(|it| it.key.push_str("\nlog_file=x")), Some("ceph.key"));
        assert_eq!(field(|it| it.monitors.clear()), Some("ceph.monitors"));
        assert!(!format!("{valid:?}").contains(&valid.key));
        assert_eq!(parse_nfs_export("[fd00::1]:/a b"), Some(("fd00::1", "/a b")));
        for export in ["nas", "nas:vms", ":/vms", "nas,soft:/vms", "nas:/a\nb"] {
            assert_eq!(parse_nfs_export(export), None, "{export}");
        }
    }

    #[test]
    fn a_host_keeps_a_removed_pool_while_a_vm_names_it() {
        let (mut cluster, pool) = (Cluster::with_hosts(1), at("/mnt/ssd"));
        let created = create(&cluster.view, &fast(), &pool).unwrap().unwrap();
        assert!(created.apply_to(&mut cluster.view, 900));
        assert_eq!(create(&cluster.view, &fast(), &pool), Ok(None));
        for directory in ["/mnt/ssd", "/mnt/ssd/inner", "/mnt"] {
            let twin = create(&cluster.view, &PoolName::new("twin").unwrap(), &at(directory)).unwrap_err();
            assert!(twin.to_string().contains("overlaps with that of pool fast"), "{twin}");
        }
        let current = desired_on_host(&cluster.view, host_id(1), &BTreeMap::new());
        assert_eq!(current, [(fast(), pool)].into());

        let removal = delete(&cluster.view, &fast()).unwrap();
        let mut unused = cluster.view.clone();
        assert!(removal.apply_to(&mut unused, 901));
        assert!(desired_on_host(&unused, host_id(1), &current).is_empty());

        let mut cluster = cluster.with_custom_vm(1, |spec| {
            let volume = ShortName::new("root").unwrap();
            let location = DiskLocation::Volume { pool: fast(), volume };
            spec.disks = vec![Disk::new(ShortName::new("root").unwrap(), location, 16)];
        });
        assert_eq!(
            delete(&cluster.view, &fast()).unwrap_err().reason.as_str(),
            "POOL_IN_USE"
        );
        assert!(removal.apply_to(&mut cluster.view, 2000));
        assert_eq!(desired_on_host(&cluster.view, host_id(1), &current), current);
    }

    #[test]
    fn a_new_key_and_new_monitors_reach_a_host_whose_vms_use_the_pool() {
        let source = |pool: &str, monitor: &str, user: &str, key: &str| CephSource {
            pool: pool.to_owned(),
            monitors: monitor.split_whitespace().map(str::to_owned).collect(),
            user: user.to_owned(),
            key: key.repeat(40),
        };
        let on_ceph = |source: CephSource| PoolRecord {
            is_shared: true,
            remote: Some(RemoteStorage::Ceph(source)),
            claim: "ours".to_owned(),
            ..PoolRecord::default()
        };
        let mut cluster = Cluster::with_hosts(1).with_custom_vm(1, |spec| {
            let volume = ShortName::new("root").unwrap();
            let location = DiskLocation::Volume { pool: fast(), volume };
            spec.disks = vec![Disk::new(ShortName::new("root").unwrap(), location, 16)];
        });
        let twin = PoolName::new("twin").unwrap();
        cluster
            .view
            .put(on_ceph(source("vms", "10.0.0.1", "old", "A")).entry(&fast()), 1);
        cluster
            .view
            .put(on_ceph(source("vms", "10.0.0.9", "old", "A")).entry(&twin), 1);
        let current = desired_on_host(&cluster.view, host_id(1), &BTreeMap::new());
        for (changes, expected) in [
            (source("other", "", "", ""), "cannot be changed"),
            (source("", "", "new", ""), "is required for another user"),
            (source("", "nas", "", ""), "IP addresses"),
            (source("", "10.0.0.9", "", ""), "already pool twin"),
        ] {
            let error = update(&cluster.view, &fast(), &changes).unwrap_err().to_string();
            assert!(error.contains(expected), "{changes:?}: {error}");
        }
        let changes = [source("", "10.0.0.1 10.0.0.2", "", ""), source("", "", "new", "B")];
        for (changes, revision) in changes.iter().zip(900..) {
            let write = update(&cluster.view, &fast(), changes).unwrap().unwrap();
            assert!(write.apply_to(&mut cluster.view, revision));
            assert_eq!(update(&cluster.view, &fast(), changes), Ok(None));
        }
        let desired = desired_on_host(&cluster.view, host_id(1), &current);
        assert_eq!(
            desired[&fast()],
            on_ceph(source("vms", "10.0.0.1 10.0.0.2", "new", "B"))
        );
    }

    #[test]
    fn a_pool_stays_while_disks_move_out_of_it_or_into_it() {
        let default = PoolName::new(DEFAULT_POOL).unwrap();
        let in_fast = crate::snapshots::disk_move::moved_disk(&disk("root"), &fast());
        for (source, pool, phase) in [
            (in_fast, default, DiskMovePhase::Committed),
            (disk("root"), fast(), DiskMovePhase::Copying),
        ] {
            let mut cluster = with_disk(Cluster::with_hosts(1), 1, 1);
            cluster.view.put(at("/mnt/ssd").entry(&fast()), 1);
            assert!(delete(&cluster.view, &fast()).is_ok());
            change(&mut cluster, 1, |points| {
                points.disk_move = Some(DiskMove {
                    operation: operation_id(1),
                    sources: vec![source],
                    pool,
                    phase,
                    problem: None,
                });
            });
            assert_eq!(
                delete(&cluster.view, &fast()).unwrap_err().reason.as_str(),
                "POOL_IN_USE"
            );
        }
    }
}
