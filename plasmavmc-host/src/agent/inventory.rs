//! What this host reports in its heartbeats: its usage and its inventory.
//!
//! Facts are collected by their own task, never while a heartbeat is due: a pool whose storage hangs must not stop the
//! heartbeats of a healthy host.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use plasmavmc_core::session::REFRESH_INTERVAL_MS;
use plasmavmc_core::view::ClusterView;
use plasmavmc_disks::pools::AvailablePools;
use plasmavmc_disks::pools::storage::{PROBE_TIMEOUT, RemoteStatus, StorageLocation, StorageUnresponsive};
use plasmavmc_net::uplink;
use plasmavmc_store::clock::boottime_ms;
use plasmavmc_types::{
    BridgeName, HostCapacity, HostId, HostInfo, PoolId, PoolName, VmName, VmSpec, VmSpecFields, is_unmanaged_bridge,
};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::cluster_pools::ClusterPools;
use super::heartbeat::HeartbeatPayload;
use super::instance::HostInstance;
use super::limitations::Limitations;
use super::ports::{self, PortStatus};
use super::prepare::Provisioner;
use super::probe;
use super::probe::SharedPoolProbes;
use super::referenced_files::ReferencedFiles;
use super::vms::HostUsage;
use crate::drives::DriveWatcher;
use plasmavmc_core::drives::DriveProblem;

const KIB_PER_MIB: u64 = 1024;
/// Texts in a heartbeat are truncated to this length.
const MAX_TEXT_BYTES: usize = 500;
const MAX_LIST_LEN: usize = 64;
/// Facts are collected again at this interval, and whenever one of them is known to have changed. That is just before the
/// next heartbeat is due, so that the new free space does not cost one more.
const COLLECT_INTERVAL: Duration = Duration::from_millis(REFRESH_INTERVAL_MS - 3000);
/// Interval of the checks for due probes of shared pools, and for new links: people who create a bridge want to start a
/// VM on it at once.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const SYS_CLASS_NET: &str = "/sys/class/net";

/// Calculates the capacity of a host from its size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OvercommitPolicy {
    /// Number of vcpus for each processor.
    pub vcpus_per_cpu: u32,
    /// Processors reserved for the host itself.
    pub reserve_vcpus: u32,
    /// Share of the memory that VMs may use; more than 100 overcommits it.
    pub memory_percent: u32,
    /// Memory reserved for the host itself.
    pub reserve_memory_mb: u64,
}

impl Default for OvercommitPolicy {
    fn default() -> Self {
        Self {
            vcpus_per_cpu: 16,
            reserve_vcpus: 0,
            memory_percent: 100,
            reserve_memory_mb: 512,
        }
    }
}

impl OvercommitPolicy {
    /// At least one of each, so that a host without free capacity can still report itself.
    pub fn allocatable(self, cpus: u32, memory_mb: u64) -> HostCapacity {
        let cpus = cpus.saturating_sub(self.reserve_vcpus);
        let memory_mb = memory_mb.saturating_sub(self.reserve_memory_mb);
        HostCapacity {
            vcpus: cpus.saturating_mul(self.vcpus_per_cpu).max(1),
            memory_mb: (memory_mb.saturating_mul(u64::from(self.memory_percent)) / 100).max(1),
        }
    }

    /// The capacity of this host.
    pub fn local_capacity(self) -> HostCapacity {
        let cpus = std::thread::available_parallelism().map_or(1, |cpus| u32::try_from(cpus.get()).unwrap_or(u32::MAX));
        let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
        self.allocatable(cpus, memory_mb(&meminfo).unwrap_or(0))
    }
}

fn memory_mb(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kib / KIB_PER_MIB)
}

/// Collects the content of the heartbeats.
#[derive(Debug)]
pub struct InventoryCollector {
    provisioner: Arc<Provisioner>,
    pools: ClusterPools,
    probes: SharedPoolProbes,
    files: ReferencedFiles,
    limitations: Limitations,
    ports: watch::Receiver<PortStatus>,
    port_prober: JoinHandle<Option<()>>,
    drives: watch::Receiver<Vec<DriveProblem>>,
    _drive_watcher: AbortOnDropHandle<()>,
    usage: watch::Receiver<HostUsage>,
}

impl InventoryCollector {
    pub fn new(
        provisioner: Arc<Provisioner>,
        pools: ClusterPools,
        host: HostId,
        instance: &HostInstance,
        usage: watch::Receiver<HostUsage>,
        stop: &CancellationToken,
    ) -> Self {
        let (ports, port_prober) = ports::start(host, provisioner.cache.clone(), &provisioner.config, stop.clone());
        let (problems, drives) = watch::channel(Vec::new());
        let watcher = DriveWatcher::new(provisioner.pools().clone(), &provisioner.config.state_dir);
        Self {
            drives,
            _drive_watcher: AbortOnDropHandle::new(plasmavmc_store::task::spawn(watcher.run(problems))),
            ports,
            port_prober,
            probes: SharedPoolProbes::new(host, instance.life.nonce, provisioner.pools()),
            provisioner,
            pools,
            files: ReferencedFiles::new(),
            limitations: Limitations::default(),
            usage,
        }
    }

    /// The content of the first heartbeat. It is complete, so that a restarted server offers what it offered before.
    pub async fn initial_payload(&mut self) -> HeartbeatPayload {
        let provisioner = Arc::clone(&self.provisioner);
        self.pools.connect_accepted(&provisioner.storage).await;
        // Hanging storage delays this only once, however many checks follow.
        let pools = provisioner.pools().locations().map(|(_, location)| location);
        let pools: Vec<StorageLocation> = pools.collect();
        let _ = tokio::join!(
            Self::probe_shared_pools(&mut self.probes, &provisioner),
            provisioner.storage.check_responsive(&pools),
            self.files.refresh(&provisioner.cache)
        );
        HeartbeatPayload {
            facts: self.collect(&[]).await,
            ..HeartbeatPayload::default()
        }
    }

    /// Keeps `load` up to date until `stop` is cancelled. The locks in shared pools are held for as long as this runs.
    pub async fn run(mut self, load: watch::Sender<HeartbeatPayload>, stop: CancellationToken) {
        let mut ticker = tokio::time::interval(PROBE_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut looked: Option<Instant> = None;
        let mut polled_warnings = self.polled_warnings();
        let mut remote = self.provisioner.storage.watch_remote();
        loop {
            let warnings = self.usage.borrow().warnings.clone();
            let is_tick = tokio::select! {
                () = stop.cancelled() => break,
                Ok(()) = self.usage.changed() => false,
                _ = ticker.tick() => true,
            };
            let has_links = |load: &HeartbeatPayload| {
                let now = detect_links();
                (&load.facts.bridges, &load.facts.uplink) == (&now.bridges, &now.uplink)
            };
            let has_changed = is_tick
                && (self.refresh_pools().await
                    | Self::probe_shared_pools(&mut self.probes, &self.provisioner).await
                    | self.files.refresh(&self.provisioner.cache).await
                    | self.provisioner.has_space_changed.swap(false, Ordering::Relaxed)
                    || !has_links(&load.borrow()));
            let before = mem::replace(&mut polled_warnings, self.polled_warnings());
            let has_new_key = self.provisioner.networks.wireguard_key() != load.borrow().facts.wireguard_key;
            let has_changed = has_changed || polled_warnings != before || has_new_key;
            let has_changed = has_changed | remote.borrow_and_update().has_changed();
            let has_changed = has_changed || self.ports.has_changed().unwrap_or(false);
            let is_time = looked.is_none_or(|looked| looked.elapsed() >= COLLECT_INTERVAL);
            let known = self.usage.borrow_and_update().clone();
            let facts = match has_changed || is_time || known.warnings != warnings {
                true => Some(self.collect(&known.warnings).await),
                false => None,
            };
            if facts.is_some() {
                looked = Some(Instant::now());
            }
            load.send_modify(|load| {
                load.usage = known.usage;
                if let Some(facts) = facts {
                    load.facts = facts;
                }
            });
        }
        // The runtime has already reported a panic of the task.
        let _ = self.port_prober.await;
    }

    /// Returns the available pools, and warnings about the others. A pool whose storage hangs does not affect the
    /// others.
    async fn scan_pools(&self) -> AvailablePools {
        let shared: Arc<BTreeSet<PoolName>> = Arc::new(self.probes.verified_pools().cloned().collect());
        let me = self.probes.host();
        let reported = Arc::new(self.provisioner.cache.read(|view| reported_pool_ids(view, me)));
        let scans = self.provisioner.pools().split_by_pool().map(async |(location, pool)| {
            // The first heartbeat has already waited for the connection. Its result causes another scan.
            self.provisioner.storage.space_if_connected(&location).await?;
            let (shared, reported) = (Arc::clone(&shared), Arc::clone(&reported));
            let scan = tokio::task::spawn_blocking(move || pool.scan_available(&shared, &reported));
            // A pool that starts to hang only now counts as absent; the next check reports it.
            let present = tokio::time::timeout(PROBE_TIMEOUT, scan).await;
            Ok::<_, StorageUnresponsive>(present.ok().and_then(Result::ok).unwrap_or_default())
        });
        let mut present = AvailablePools::default();
        for looked in join_all(scans).await {
            match looked {
                Ok(pool) => present.merge(pool),
                Err(silence) => present.warnings.push(silence.pool_warning()),
            }
        }
        for info in present.locations.values_mut() {
            if let Some(RemoteStatus::Ceph { space, health }) = self.provisioner.storage.remote_status(&info.directory)
            {
                (info.size_mb, info.free_mb) = space.map_or((0, 0), |it| (it.total_bytes >> 20, it.free_bytes >> 20));
                info.health = health;
            }
        }
        present.pools.truncate(MAX_LIST_LEN);
        present
    }

    /// Facts that contain only the accelerator, and what guests can get with it.
    async fn detect_processor(&self, warnings: &mut Vec<String>) -> HostInfo {
        let mut facts = HostInfo::default();
        let Some(spec) = default_vm_spec() else { return facts };
        match self.provisioner.choose_accelerator(&spec).await {
            Err(error) => {
                facts.accelerator = truncate_text(&format!("none: {error}"));
                facts.kvm_problem = Some(truncate_text(&format!("KVM does not work: {error}")));
            }
            Ok(verdict) => {
                facts.accelerator = truncate_text(&format!("{}: {}", verdict.accelerator, verdict.reason));
                facts.kvm_problem = verdict.is_fallback.then(|| {
                    truncate_text(&format!(
                        "KVM does not work, so VMs are emulated and slow (set accel = tcg to accept this): {}",
                        verdict.reason
                    ))
                });
                match self.provisioner.detect_features(verdict.accelerator).await {
                    Ok(features) => {
                        facts.processor = Some(features.processor);
                        facts.machine_versions = features.machine_versions;
                    }
                    Err(error) => warnings.push(format!(
                        "cannot detect the supported CPU models, so live migration might fail: {error}"
                    )),
                }
            }
        }
        warnings.extend(facts.kvm_problem.clone());
        facts
    }

    async fn refresh_pools(&mut self) -> bool {
        let has_changed = self.pools.refresh(self.probes.host(), &self.provisioner).await;
        if has_changed {
            self.probes.follow(self.provisioner.pools());
        }
        has_changed
    }

    async fn probe_shared_pools(probes: &mut SharedPoolProbes, provisioner: &Provisioner) -> bool {
        let cache = &provisioner.cache;
        let read = |pool: &PoolName, me| cache.read(|view| probe::live_peers(view, pool, me));
        probes.check_if_due(boottime_ms(), read).await
    }

    /// The warnings whose changes nothing announces.
    fn polled_warnings(&self) -> Vec<String> {
        let (provisioner, host) = (&self.provisioner, self.probes.host());
        let problems = self.drives.borrow().clone();
        let drives = problems
            .iter()
            .map(|it| provisioner.cache.read(|view| it.warning(view, host)));
        [
            drives.collect(),
            provisioner.networks.warnings(),
            provisioner.images.warnings(),
        ]
        .concat()
    }

    /// Collects all facts. The state of shared pools comes from the probes. `warnings` are further warnings for people.
    async fn collect(&mut self, warnings: &[String]) -> HostInfo {
        let present = self.scan_pools().await;
        let mut all_warnings = present.warnings;
        let problems = self.pools.problems.iter();
        all_warnings.extend(problems.map(|(pool, why)| format!("pool {pool} is unavailable: {why}")));
        all_warnings.extend(self.probes.warnings());
        all_warnings.extend(self.polled_warnings());
        let mut ports = self.ports.borrow_and_update().clone();
        ports.report.blocked.truncate(MAX_LIST_LEN);
        all_warnings.extend(ports.warning);
        all_warnings.extend(warnings.iter().cloned());
        let processor_facts = self.detect_processor(&mut all_warnings).await;
        all_warnings.truncate(MAX_LIST_LEN);
        let is_present = |pool: &&PoolName| present.pools.contains(pool);
        let always_shared = present
            .pools
            .iter()
            .filter(|pool| self.provisioner.pools().capabilities(pool).is_always_shared);
        let shared_by_all = self.probes.verified_pools().filter(is_present).chain(always_shared);
        let HostInfo { bridges, uplink, .. } = detect_links();
        let known = self.pools.local_pools();
        let known: BTreeSet<&PoolName> = known.keys().chain(self.pools.problems.keys()).collect();
        let absent = known.into_iter().filter(|pool| !is_present(pool));
        let mut facts = HostInfo {
            absent_pools: absent.take(MAX_LIST_LEN).cloned().collect(),
            shared_pools: shared_by_all.take(MAX_LIST_LEN).cloned().collect(),
            pool_ids: present.ids.into_iter().take(MAX_LIST_LEN).collect(),
            pool_places: present.locations.into_iter().take(MAX_LIST_LEN).collect(),
            pools: present.pools,
            bridges,
            uplink,
            wireguard_key: self.provisioner.networks.wireguard_key(),
            ports: Some(ports.report),
            files: self.files.present().to_vec(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            warnings: all_warnings.iter().map(|text| truncate_text(text)).collect(),
            ..processor_facts
        };
        let limitations = self
            .limitations
            .collect(self.provisioner.kvm.qemu.program(), &facts)
            .await;
        facts.limitations = limitations
            .iter()
            .take(MAX_LIST_LEN)
            .map(|text| truncate_text(text))
            .collect();
        facts
    }
}

/// The pool ids that other hosts report for the pools they share.
fn reported_pool_ids(view: &ClusterView, me: HostId) -> BTreeMap<PoolName, PoolId> {
    let others = view.hosts.iter().filter(|(id, _)| **id != me);
    let heartbeats = others.filter_map(|(_, known)| known.heartbeat.as_ref());
    let reported = heartbeats.flat_map(|heartbeat| &heartbeat.value.facts.pool_ids);
    reported.map(|(pool, id)| (pool.clone(), *id)).collect()
}

/// A VM with default settings, to probe the accelerator with.
fn default_vm_spec() -> Option<VmSpec> {
    VmSpec::new(VmSpecFields::new(VmName::new("usual").ok()?, 1, 64)).ok()
}

/// Facts that contain only the links that VMs can be connected to.
pub(super) fn detect_links() -> HostInfo {
    HostInfo {
        bridges: bridges(Path::new(SYS_CLASS_NET)),
        uplink: uplink(),
        ..HostInfo::default()
    }
}

/// The bridges that administrators created.
fn bridges(class_net: &Path) -> Vec<BridgeName> {
    let interfaces = std::fs::read_dir(class_net).into_iter().flatten().flatten();
    let bridges = interfaces.filter(|interface| interface.path().join("bridge").is_dir());
    let names = bridges.filter_map(|bridge| BridgeName::new(bridge.file_name().into_string().ok()?).ok());
    let mut names: Vec<BridgeName> = names.filter(is_unmanaged_bridge).collect();
    names.sort_unstable();
    names.truncate(MAX_LIST_LEN);
    names
}

/// Puts a warning before all others.
pub(super) fn prepend_warning(facts: &mut HostInfo, text: &str) {
    facts.warnings.insert(0, truncate_text(text));
    facts.warnings.truncate(MAX_LIST_LEN);
}

fn truncate_text(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_TEXT_BYTES)].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capacity_follows_from_size_and_is_never_zero() {
        let rule = OvercommitPolicy {
            vcpus_per_cpu: 4,
            reserve_vcpus: 1,
            memory_percent: 50,
            reserve_memory_mb: 1000,
        };
        let check = |cpus, memory_mb, expected: (u32, u64)| {
            let capacity = rule.allocatable(cpus, memory_mb);
            assert_eq!((capacity.vcpus, capacity.memory_mb), expected);
        };
        check(8, 9000, (28, 4000));
        check(1, 900, (1, 1));
        assert_eq!(memory_mb("MemFree: 1 kB\nMemTotal:       2097152 kB\n"), Some(2048));
        assert_eq!(memory_mb("what"), None);
    }

    #[test]
    fn only_bridges_that_people_made_are_told() {
        let net = tempfile::tempdir().unwrap();
        for device in ["br1/bridge", "br0/bridge", "eth0", "pn3/bridge", "pb30/bridge"] {
            std::fs::create_dir_all(net.path().join(device)).unwrap();
        }
        let names: Vec<String> = bridges(net.path()).iter().map(ToString::to_string).collect();
        assert_eq!(names, ["br0", "br1"]);
    }

    #[test]
    fn long_texts_are_cut_between_characters() {
        assert_eq!(truncate_text("short"), "short");
        assert_eq!(truncate_text(&"ä".repeat(300)).len(), MAX_TEXT_BYTES);
    }
}
