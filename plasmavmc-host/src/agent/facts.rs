//! What this host reports in its heartbeats: its usage, and what it has.
//!
//! Facts are collected by their own task, never while a heartbeat is due: a pool whose storage hangs must not stop the
//! heartbeats of a healthy host.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use plasmavmc_core::view::ClusterView;
use plasmavmc_disks::pools::Present;
use plasmavmc_disks::pools::storage::{ANSWERS_WITHIN, Place, Silence};
use plasmavmc_net::uplink;
use plasmavmc_store::Cache;
use plasmavmc_store::clock::boottime_ms;
use plasmavmc_types::{
    BridgeName, Capacity, HostFacts, HostId, PoolId, PoolName, VmName, VmSpec, VmSpecFields, is_made_by_people,
};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use super::heartbeat::Load;
use super::named_files::Files;
use super::prepare::Provisioner;
use super::probe;
use super::probe::Probes;
use super::vms::Books;

const KIB_PER_MIB: u64 = 1024;
/// Texts in a heartbeat are truncated to this length.
const MAX_TEXT_BYTES: usize = 500;
const MAX_LIST: usize = 64;
/// Facts are collected again at this interval, and whenever one of them is known to have changed.
const FACTS_EVERY: Duration = Duration::from_secs(30);
/// Interval of the checks for due probes of shared pools, and for new links: people who create a bridge want to start a
/// VM on it at once.
const PROBES_EVERY: Duration = Duration::from_secs(1);
const INTERFACES: &str = "/sys/class/net";

/// Calculates the capacity of a host from its size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CapacityRule {
    /// Number of vcpus for each processor.
    pub vcpus_per_cpu: u32,
    /// Processors reserved for the host itself.
    pub reserve_vcpus: u32,
    /// Share of the memory that VMs may use; more than 100 overcommits it.
    pub memory_percent: u32,
    /// Memory reserved for the host itself.
    pub reserve_memory_mb: u64,
}

impl Default for CapacityRule {
    fn default() -> Self {
        Self {
            vcpus_per_cpu: 16,
            reserve_vcpus: 0,
            memory_percent: 100,
            reserve_memory_mb: 512,
        }
    }
}

impl CapacityRule {
    /// At least one of each, so that a host without free capacity can still report itself.
    pub fn apply(self, cpus: u32, memory_mb: u64) -> Capacity {
        let cpus = cpus.saturating_sub(self.reserve_vcpus);
        let memory_mb = memory_mb.saturating_sub(self.reserve_memory_mb);
        Capacity {
            vcpus: cpus.saturating_mul(self.vcpus_per_cpu).max(1),
            memory_mb: (memory_mb.saturating_mul(u64::from(self.memory_percent)) / 100).max(1),
        }
    }

    /// The capacity of this host.
    pub fn own(self) -> Capacity {
        let cpus = std::thread::available_parallelism().map_or(1, |cpus| u32::try_from(cpus.get()).unwrap_or(u32::MAX));
        let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
        self.apply(cpus, memory_mb(&meminfo).unwrap_or(0))
    }
}

fn memory_mb(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kib / KIB_PER_MIB)
}

/// Collects the content of the heartbeats.
#[derive(Debug)]
pub struct Inventory {
    provisioner: Arc<Provisioner>,
    probes: Probes,
    files: Files,
    cache: Cache,
    books: watch::Receiver<Books>,
}

impl Inventory {
    pub fn new(provisioner: Arc<Provisioner>, probes: Probes, cache: Cache, books: watch::Receiver<Books>) -> Self {
        Self {
            provisioner,
            probes,
            files: Files::new(),
            cache,
            books,
        }
    }

    /// The content of the first heartbeat. It is complete, so that a restarted server offers what it offered before.
    pub async fn first(&mut self) -> Load {
        let provisioner = Arc::clone(&self.provisioner);
        // Hanging storage delays this only once, however many checks follow.
        let pools = provisioner.pools().places().map(|(_, place)| place);
        let pools: Vec<Place> = pools.collect();
        let _ = tokio::join!(self.probe(), provisioner.storage.answers(&pools));
        self.files.look(&self.cache).await;
        Load {
            facts: self.look(&[]).await,
            ..Load::default()
        }
    }

    /// Keeps `load` up to date until `stop` is cancelled. The locks in shared pools are held for as long as this runs.
    pub async fn keep(mut self, load: watch::Sender<Load>, stop: CancellationToken) {
        let mut every = tokio::time::interval(PROBES_EVERY);
        every.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut looked: Option<Instant> = None;
        let mut network_warnings = self.provisioner.networks.warnings();
        loop {
            let warnings = self.books.borrow().warnings.clone();
            let is_tick = tokio::select! {
                () = stop.cancelled() => return,
                Ok(()) = self.books.changed() => false,
                _ = every.tick() => true,
            };
            let has_links = |load: &Load| {
                let now = links();
                (&load.facts.bridges, &load.facts.uplink) == (&now.bridges, &now.uplink)
            };
            let is_news =
                is_tick && (self.probe().await | self.files.look(&self.cache).await || !has_links(&load.borrow()));
            let before = mem::replace(&mut network_warnings, self.provisioner.networks.warnings());
            let is_news = is_news || network_warnings != before;
            let is_time = looked.is_none_or(|looked| looked.elapsed() >= FACTS_EVERY);
            let known = self.books.borrow_and_update().clone();
            let facts = match is_news || is_time || known.warnings != warnings {
                true => Some(self.look(&known.warnings).await),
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
    }

    /// Returns the available pools, and warnings about the others. A pool whose storage hangs does not affect the
    /// others.
    async fn look_at_pools(&self) -> Present {
        let shared: Arc<BTreeSet<PoolName>> = Arc::new(self.probes.passed().cloned().collect());
        let told = Arc::new(self.cache.read(|view| pools_told(view, self.probes.host())));
        let looks = self.provisioner.pools().one_by_one().map(async |(place, pool)| {
            self.provisioner.storage.answers(&[place]).await?;
            let (shared, told) = (Arc::clone(&shared), Arc::clone(&told));
            let look = tokio::task::spawn_blocking(move || pool.present(&shared, &told));
            // A pool that starts to hang only now counts as absent; the next check reports it.
            let present = tokio::time::timeout(ANSWERS_WITHIN, look).await;
            Ok::<_, Silence>(present.ok().and_then(Result::ok).unwrap_or_default())
        });
        let mut present = Present::default();
        for looked in join_all(looks).await {
            match looked {
                Ok(pool) => present.add(pool),
                Err(silence) => present
                    .warnings
                    .push(format!("{silence}: the pool is unavailable until it responds")),
            }
        }
        present.pools.truncate(MAX_LIST);
        present
    }

    /// Facts that contain only the accelerator, and what guests can get with it.
    async fn look_at_processor(&self, warnings: &mut Vec<String>) -> HostFacts {
        let mut facts = HostFacts::default();
        let Some(spec) = usual_vm() else { return facts };
        match self.provisioner.accelerator_for(&spec).await {
            Err(error) => {
                facts.accelerator = cut(&format!("none: {error}"));
                facts.kvm_problem = Some(cut(&format!("KVM does not work: {error}")));
            }
            Ok(verdict) => {
                facts.accelerator = cut(&format!("{}: {}", verdict.accelerator, verdict.reason));
                facts.kvm_problem = verdict.is_fallback.then(|| {
                    cut(&format!(
                        "KVM does not work, so VMs are emulated and slow (set accel = tcg to \
                         accept this): {}",
                        verdict.reason
                    ))
                });
                match self.provisioner.processor(verdict.accelerator).await {
                    Ok(processor) => facts.processor = Some(processor),
                    Err(error) => warnings.push(format!(
                        "cannot detect the supported CPU models, so live migration might fail: \
                         {error}"
                    )),
                }
            }
        }
        warnings.extend(facts.kvm_problem.clone());
        facts
    }

    async fn probe(&mut self) -> bool {
        let cache = &self.cache;
        let read = |pool: &PoolName, me| cache.read(|view| probe::alive(view, pool, me));
        self.probes.look(boottime_ms(), read).await
    }

    /// Collects all facts. The state of shared pools comes from the probes. `warnings` are further warnings for people.
    async fn look(&self, warnings: &[String]) -> HostFacts {
        let present = self.look_at_pools().await;
        let mut all_warnings = present.warnings;
        all_warnings.extend(self.probes.warnings());
        all_warnings.extend(self.provisioner.networks.warnings());
        all_warnings.extend(warnings.iter().cloned());
        let HostFacts {
            accelerator,
            kvm_problem,
            processor,
            ..
        } = self.look_at_processor(&mut all_warnings).await;
        let is_there = |pool: &&PoolName| present.pools.contains(pool);
        let shared_by_all = self.probes.passed().filter(is_there);
        let HostFacts { bridges, uplink, .. } = links();
        let config = &self.provisioner.config;
        let is_absent = |pool: &&PoolName| !present.pools.contains(pool);
        HostFacts {
            absent_pools: config.pools.keys().filter(is_absent).take(MAX_LIST).cloned().collect(),
            shared_pools: shared_by_all.take(MAX_LIST).cloned().collect(),
            pool_ids: present.ids.into_iter().take(MAX_LIST).collect(),
            pool_places: present.places.into_iter().take(MAX_LIST).collect(),
            pools: present.pools,
            bridges,
            uplink,
            files: self.files.present().to_vec(),
            accelerator,
            kvm_problem,
            processor,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            warnings: all_warnings.iter().take(MAX_LIST).map(|text| cut(text)).collect(),
        }
    }
}

/// The pool ids that other hosts report for the pools they share.
fn pools_told(view: &ClusterView, me: HostId) -> BTreeMap<PoolName, PoolId> {
    let others = view.hosts.iter().filter(|(id, _)| **id != me);
    let heartbeats = others.filter_map(|(_, known)| known.heartbeat.as_ref());
    let told = heartbeats.flat_map(|heartbeat| &heartbeat.value.facts.pool_ids);
    told.map(|(pool, id)| (pool.clone(), *id)).collect()
}

/// A VM with default settings, to probe the accelerator with.
fn usual_vm() -> Option<VmSpec> {
    VmSpec::new(VmSpecFields::new(VmName::new("usual").ok()?, 1, 64)).ok()
}

/// Facts that contain only the links that VMs can be connected to.
pub(super) fn links() -> HostFacts {
    HostFacts {
        bridges: bridges(Path::new(INTERFACES)),
        uplink: uplink(),
        ..HostFacts::default()
    }
}

/// The bridges that people made.
fn bridges(class_net: &Path) -> Vec<BridgeName> {
    let interfaces = std::fs::read_dir(class_net).into_iter().flatten().flatten();
    let bridges = interfaces.filter(|interface| interface.path().join("bridge").is_dir());
    let names = bridges.filter_map(|bridge| BridgeName::new(bridge.file_name().into_string().ok()?).ok());
    let mut names: Vec<BridgeName> = names.filter(is_made_by_people).collect();
    names.sort_unstable();
    names.truncate(MAX_LIST);
    names
}

/// Puts a warning before all others.
pub(super) fn warn_first(facts: &mut HostFacts, text: &str) {
    facts.warnings.insert(0, cut(text));
    facts.warnings.truncate(MAX_LIST);
}

fn cut(text: &str) -> String {
    let mut end = text.len().min(MAX_TEXT_BYTES);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capacity_follows_from_size_and_is_never_zero() {
        let rule = CapacityRule {
            vcpus_per_cpu: 4,
            reserve_vcpus: 1,
            memory_percent: 50,
            reserve_memory_mb: 1000,
        };
        let check = |cpus, memory_mb, expected: (u32, u64)| {
            let capacity = rule.apply(cpus, memory_mb);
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
        assert_eq!(cut("short"), "short");
        assert_eq!(cut(&"ä".repeat(300)).len(), MAX_TEXT_BYTES);
    }
}
