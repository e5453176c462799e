//! The invariants of disks, checked against the true content of the files.
//!
//! ```text
//!   at every acknowledgement, and     a replica that is recorded as in sync has every flushed write on its disk, and
//!   every change of the record        every acknowledged write unless its host has rebooted since
//!   at every start and migration      the guest finds every acknowledged write; after a cold start, every flushed one
//!   at every step of a merge          the disk has the data of every trusted seal
//!   at every deletion                 enough other replicas remain on live hosts
//!   at the end                        a VM has its number of replicas, all in sync and intact, also while it is off;
//!                                   no rot is left, unless it is reported or had no intact copy to be compared with
//! ```

mod points;

use std::collections::BTreeMap;

use plasmavmc_core::replicas::accept::accept_stale_replica;
use plasmavmc_core::replicas::replica::PoolDiskState;
use plasmavmc_core::replicas::{ReplicaSet, record};
use plasmavmc_core::snapshots::seals::TrustedSeals;
use plasmavmc_core::snapshots::tree::ACTIVE;
use plasmavmc_core::transaction::Transaction;
use plasmavmc_core::view::{ClusterView, VmView};
use plasmavmc_types::{HostId, Incarnation, OperationId, PauseCause, ReplicaRecord, ReplicaState, VmId};

use super::BLOCKS_PER_VM;
use super::backup::BackupContent;
use super::io::{IoError, IoRequest};
use crate::store::TxnAuthor;
use crate::world::World;
use crate::world::host::{SimHost, SimRunState};

const RULE_NO_LOST_WRITE: &str = "no lost write";

/// What the guest of one VM may find on its disks.
#[derive(Debug, Clone)]
pub struct WriteLedger {
    /// The values of each block since its last flushed one.
    history: [Vec<u64>; BLOCKS_PER_VM],
    /// The index of the last acknowledged value in each history.
    acknowledged: [usize; BLOCKS_PER_VM],
    /// The newest incarnation that has read the disks.
    incarnation: Option<Incarnation>,
    read_at_start: Vec<u64>,
    /// When the replica of a host was marked as surplus.
    surplus_since_ms: BTreeMap<HostId, u64>,
    /// The content at each seal, in each backup, and before each replacement.
    seals: BTreeMap<OperationId, [u64; BLOCKS_PER_VM]>,
    backups: BTreeMap<OperationId, BackupContent>,
    replaced: BTreeMap<OperationId, [Vec<u64>; BLOCKS_PER_VM]>,
    has_rotted: bool,
    /// Rot was copied up and then sent or merged before a comparison was possible, or its intact copy was gone, or it
    /// came during the merge that removed its layer.
    may_keep_rot: bool,
}

impl Default for WriteLedger {
    fn default() -> Self {
        Self {
            history: std::array::from_fn(|_| vec![0]),
            acknowledged: [0; BLOCKS_PER_VM],
            incarnation: None,
            read_at_start: Vec::new(),
            surplus_since_ms: BTreeMap::new(),
            seals: BTreeMap::new(),
            backups: BTreeMap::new(),
            replaced: BTreeMap::new(),
            has_rotted: false,
            may_keep_rot: false,
        }
    }
}

impl WriteLedger {
    fn has_flushed_writes(&self, data: &[u64; BLOCKS_PER_VM]) -> bool {
        (0..BLOCKS_PER_VM).all(|block| self.history[block].contains(&data[block]))
    }

    fn has_acked_writes(&self, data: &[u64; BLOCKS_PER_VM]) -> bool {
        (0..BLOCKS_PER_VM).all(|block| self.history[block][self.acknowledged[block]..].contains(&data[block]))
    }

    fn acknowledge_write(&mut self, block: usize, value: u64) {
        self.acknowledged[block] = self.history[block]
            .iter()
            .rposition(|other| *other == value)
            .unwrap_or(0);
    }
}

fn in_sync_hosts(record: &ReplicaRecord) -> Vec<HostId> {
    let replicas = record
        .replicas
        .iter()
        .filter(|(_, replica)| replica.state == ReplicaState::InSync);
    replicas.map(|(host, _)| *host).collect()
}

/// Whether a member of the set counts as in sync again, although its host has rebooted.
pub(super) fn accepts_reboot(set: &ReplicaSet<'_>, next: &ReplicaRecord) -> bool {
    let (old, new) = (in_sync_hosts(&set.replicas.value), in_sync_hosts(next));
    let mut members = old.iter().filter(|host| new.contains(host));
    members.any(|host| set.replicas.value.replicas[host].boot != next.replicas[host].boot)
}

impl World {
    fn write_ledger_mut(&mut self, vm: VmId) -> &mut WriteLedger {
        self.checker.ledgers.entry(vm).or_default()
    }

    pub(super) fn report_disk_violation(&mut self, rule: &'static str, site: usize, vm: VmId, text: &str) {
        self.report_violation(
            rule,
            format!("{} on {}: {text}", self.vm_name(vm), self.sites[site].name),
        );
    }

    pub(super) fn has_rotted(&self, vm: VmId) -> bool {
        self.checker.ledgers.get(&vm).is_some_and(|it| it.has_rotted)
    }

    pub(super) fn note_rot(&mut self, vm: VmId) {
        self.write_ledger_mut(vm).has_rotted = true;
        self.counts.rotted += 1;
    }

    pub(super) fn excuse_rot(&mut self, vm: VmId) {
        let is_new = !std::mem::replace(&mut self.write_ledger_mut(vm).may_keep_rot, true);
        self.counts.rot_excused += u64::from(is_new);
    }

    /// These guests never change a buffer during a write, so a comparison has to decide every difference.
    pub(super) fn check_difference(&mut self, site: usize, vm: VmId) {
        if !self.write_ledger_mut(vm).may_keep_rot && self.counts.accepted_losses == 0 {
            self.report_disk_violation("equal seals", site, vm, "two hosts differ at a seal, and neither loses");
        }
    }

    pub(super) fn check_sealed_data(&mut self, site: usize, vm: VmId, trusted: &TrustedSeals) {
        let Some(layers) = self.sites[site].storage.files.get(&vm).map(|file| &file.layers) else {
            return;
        };
        let newest = layers.tree.0.get(ACTIVE).into_iter().flatten();
        let mut tags = trusted
            .tags
            .keys()
            .chain(newest)
            .filter(|tag| !layers.tree.chain(tag).is_empty());
        if let Some(tag) = tags.find(|tag| layers.durable_values(tag) != layers.files[*tag].sealed_values) {
            let text = format!("layer {tag} has changed: {layers:?}");
            self.report_disk_violation("sealed data stays", site, vm, &text);
        }
    }

    /// Rot that an in-sync replica still has, although it is neither reported nor excused.
    fn hidden_rot(&self, set: &ReplicaSet<'_>) -> Option<String> {
        self.checker
            .ledgers
            .get(&set.vm)
            .filter(|it| it.has_rotted && !it.may_keep_rot)?;
        let copies = self.sites.iter().filter(|site| set.is_in_sync(site.host));
        let copies = Vec::from_iter(copies.filter_map(|site| Some((site, site.storage.files.get(&set.vm)?))));
        let has_intact = copies.iter().any(|(_, file)| !file.has_rot() && file.damage.is_none());
        let is_alone = copies.len() < 2;
        let mut rotten = copies.iter().filter(|(_, file)| file.has_rot());
        let (site, file) = rotten.find(|(site, _)| has_intact || !is_alone && !set.is_damaged(site.host))?;
        Some(format!("{} has rot on {}: {file:?}", self.vm_name(set.vm), site.name))
    }

    /// The VMs of a host whose disks have no other copy, and no replica record or soon none, because they are moved.
    pub(super) fn unreplicated_vms(&self, site: usize) -> Vec<VmId> {
        let host = self.sites[site].host;
        let is_unreplicated = |stored: &VmView| match &stored.replicas {
            Some(record) => stored.is_switching_pools() && in_sync_hosts(&record.value) == [host],
            None => true,
        };
        let vms = self.store.latest_view().vms.iter();
        vms.filter(|(vm, it)| self.checker.ledgers.contains_key(vm) && it.host() == Some(host) && is_unreplicated(it))
            .map(|(vm, _)| *vm)
            .collect()
    }

    /// Without replicas, a VM keeps only what it has flushed.
    pub(super) fn forget_unflushed_writes(&mut self, site: usize) {
        for vm in self.unreplicated_vms(site) {
            self.write_ledger_mut(vm).acknowledged = [0; BLOCKS_PER_VM];
        }
    }

    /// The same holds if the host of its last replica has rebooted before the record is removed.
    pub fn note_end_of_replication(&mut self, before: &ClusterView, vm: VmId) {
        let Some(set) = ReplicaSet::for_vm(before, vm) else {
            return;
        };
        let site = &self.sites[self.site_index(set.primary())];
        if set.replica(site.host).is_some_and(|it| it.boot != Some(site.boot)) {
            self.write_ledger_mut(vm).acknowledged = [0; BLOCKS_PER_VM];
        }
    }

    fn is_qemu_superseded(&mut self, site: usize, vm: VmId) -> bool {
        self.sites[site].live_qemu(vm).map(|qemu| qemu.incarnation) < self.write_ledger_mut(vm).incarnation
    }

    pub(super) fn record_io_request(&mut self, site: usize, vm: VmId, request: IoRequest) {
        if let IoRequest::Write { block, value } = request
            && !self.is_qemu_superseded(site, vm)
        {
            self.write_ledger_mut(vm).history[block].push(value);
        }
    }

    pub(super) fn record_io_ack(&mut self, site: usize, vm: VmId, request: IoRequest) {
        if self.is_qemu_superseded(site, vm) {
            // A write may have reached the new host before the failover.
            if let IoRequest::Write { value, .. } = request
                && !self.write_ledger_mut(vm).read_at_start.contains(&value)
            {
                self.report_disk_violation("one writer", site, vm, "a superseded QEMU acknowledges a write");
            }
            return;
        }
        let ledger = self.write_ledger_mut(vm);
        match request {
            IoRequest::Write { block, value } => ledger.acknowledge_write(block, value),
            IoRequest::Flush => {
                for block in 0..BLOCKS_PER_VM {
                    ledger.history[block].drain(..std::mem::take(&mut ledger.acknowledged[block]));
                }
            }
        }
        self.counts.acknowledged += 1;
        self.check_in_sync(vm);
    }

    /// A guest boots, or arrives by migration, and relies from now on on what it reads.
    pub fn check_disks_at_start(&mut self, site: usize, vm: VmId) {
        let Some(file) = self.sites[site].storage.files.get(&vm).cloned() else {
            return;
        };
        if self.is_qemu_superseded(site, vm) {
            return;
        }
        let incarnation = self.sites[site].live_qemu(vm).map(|qemu| qemu.incarnation);
        let has_replicas = ReplicaSet::for_vm(self.store.latest_view(), vm).is_some();
        let ledger = self.write_ledger_mut(vm);
        if !ledger.has_flushed_writes(&file.cached) || has_replicas && !ledger.has_acked_writes(&file.cached) {
            let text = format!("the guest reads {:?}, expected {ledger:?}", file.cached);
            return self.report_disk_violation(RULE_NO_LOST_WRITE, site, vm, &text);
        }
        ledger.incarnation = incarnation;
        ledger.read_at_start.extend(file.cached);
        for block in 0..BLOCKS_PER_VM {
            ledger.acknowledge_write(block, file.cached[block]);
            ledger.history[block].truncate(ledger.acknowledged[block] + 1);
        }
    }

    fn check_in_sync(&mut self, vm: VmId) {
        let known = ReplicaSet::for_vm(self.store.latest_view(), vm).filter(|known| !known.is_deleted());
        let (Some(known), Some(ledger)) = (known, self.checker.ledgers.get(&vm)) else {
            return;
        };
        let points = known.view.vms[&vm].restore_points.as_ref();
        if points.is_some_and(|points| points.value.replacing.is_some()) {
            return;
        }
        let stale = self.sites.iter().find_map(|site| {
            let replica = known
                .replica(site.host)
                .filter(|replica| replica.state == ReplicaState::InSync)?;
            let file = site
                .storage
                .files
                .get(&vm)
                .filter(|_| site.storage.disk_state() == PoolDiskState::Unchanged)?;
            let has_cache = site.powered && replica.boot == Some(site.boot);
            let is_stale =
                !ledger.has_flushed_writes(&file.durable) || has_cache && !ledger.has_acked_writes(&file.cached);
            is_stale.then(|| (site.index, format!("{file:?} counts as in sync, expected {ledger:?}")))
        });
        if let Some((site, text)) = stale {
            self.report_disk_violation(RULE_NO_LOST_WRITE, site, vm, &text);
        }
    }

    /// Checks a change of the replica record that has just been committed.
    pub fn check_replica_record(&mut self, before: &ClusterView, by: TxnAuthor, vm: VmId, next: &ReplicaRecord) {
        self.log_replica_record(before, vm, next);
        let Some(known) = ReplicaSet::for_vm(before, vm) else {
            return;
        };
        let (old, new) = (in_sync_hosts(&known.replicas.value), in_sync_hosts(next));
        self.counts.resyncs += u64::from(new.len() > old.len());
        if let TxnAuthor::Keeper(site) = by
            && old != new
            && !known.has_open_session(self.sites[site].host)
        {
            self.report_disk_violation("I6", site, vm, "a fenced host has changed which replicas are in sync");
        }
        // A host may give up the unflushed writes by itself only while no guest is meant to run.
        let may_lose_cache = matches!(by, TxnAuthor::Controller(_)) || !known.is_desired_on();
        if accepts_reboot(&known, next) && !next.clean && may_lose_cache {
            self.counts.cold_starts += 1;
            self.write_ledger_mut(vm).acknowledged = [0; BLOCKS_PER_VM];
        }
        let is_replaced =
            matches!(by, TxnAuthor::Keeper(site) if self.sites[site].storage.disk_state() == PoolDiskState::Replaced);
        if new.is_empty() && !old.is_empty() && !known.is_deleted() && !is_replaced {
            self.report_violation("the last replica stays", format!("{} has none left", self.vm_name(vm)));
        }
        self.counts.handovers += u64::from(next.handover.is_some() && known.handover().is_none());
        let now_ms = self.now_ms;
        for (host, _) in next.replicas.iter().filter(|(_, replica)| replica.is_surplus) {
            self.write_ledger_mut(vm)
                .surplus_since_ms
                .entry(*host)
                .or_insert(now_ms);
        }
        if let (TxnAuthor::Client, [host]) = (by, new.as_slice()) {
            self.record_accepted_loss(self.site_index(*host), vm, &old);
        }
        self.check_in_sync(vm);
    }

    fn log_replica_record(&mut self, before: &ClusterView, vm: VmId, next: &ReplicaRecord) {
        let describe = |record: &ReplicaRecord| {
            let replicas = record.replicas.iter().map(|(host, replica)| {
                let surplus = if replica.is_surplus { " surplus" } else { "" };
                format!("{} {:?}{surplus}", self.host_name(*host), replica.state).to_lowercase()
            });
            format!(
                "replicas of {}: {}",
                self.vm_name(vm),
                replicas.collect::<Vec<_>>().join(", ")
            )
        };
        let text = describe(next);
        if ReplicaSet::for_vm(before, vm).is_some_and(|known| describe(&known.replicas.value) == text) {
            self.log_detail(|| {
                format!(
                    "{text}; live {}, clean {}, moving {}",
                    next.live,
                    next.clean,
                    next.moving.is_some()
                )
            });
        } else {
            self.log_fact(|| text);
        }
    }

    /// An admin recovers a VM from an older replica, after making sure that the hosts with newer data are off.
    pub fn recover_from_replica(&self, vm: VmId, site: usize) -> Option<Transaction> {
        let view = self.falsified_recovery_view();
        let known = ReplicaSet::for_vm(&view, vm).filter(|known| !known.is_deleted())?;
        let newer = in_sync_hosts(&known.replicas.value);
        let is_in_use = |site: &SimHost| site.powered && newer.contains(&site.host) || site.live_qemu(vm).is_some();
        let here = &self.sites[site];
        if self.sites.iter().any(is_in_use) || !here.is_up() || here.storage.disk_state() == PoolDiskState::Replaced {
            return None;
        }
        let id = known
            .replica(here.host)
            .and(here.storage.files.get(&vm))
            .map(|file| file.id);
        accept_stale_replica(&known, here.host, id)
            .ok()
            .map(|change| self.falsify_recovery(change))
    }

    fn record_accepted_loss(&mut self, site: usize, vm: VmId, newer: &[HostId]) {
        self.counts.accepted_losses += 1;
        for other in self.sites.iter_mut().filter(|other| newer.contains(&other.host)) {
            other
                .storage
                .files
                .entry(vm)
                .and_modify(|file| file.must_be_kept = true);
        }
        let storage = &self.sites[site].storage;
        let Some(file) = storage.files.get(&vm).cloned() else {
            return;
        };
        let mut history: [Vec<u64>; BLOCKS_PER_VM] =
            std::array::from_fn(|block| vec![file.durable[block], file.cached[block]]);
        for (block, value) in storage.exports.values().filter_map(|export| export.queued) {
            history[block].push(value);
        }
        let ledger = self.write_ledger_mut(vm);
        ledger.history = history;
        ledger.acknowledged = [1; BLOCKS_PER_VM];
        if file.is_inconsistent {
            self.report_disk_violation("consistent recovery", site, vm, "recovered from an unfinished sync");
        }
    }

    /// A replica that an admin could recover from must be consistent. Recoveries in the middle of a resync are too rare to
    /// wait for.
    pub(super) fn check_recoverable(&mut self, site: usize, vm: VmId) {
        let here = &self.sites[site];
        let replica = ReplicaSet::for_vm(self.store.latest_view(), vm).and_then(|set| set.replica(here.host));
        if replica
            .zip(here.storage.files.get(&vm))
            .is_some_and(|(replica, file)| replica.is_stale() && file.is_inconsistent)
        {
            self.report_disk_violation("consistent recovery", site, vm, "an inconsistent replica is offered");
        }
    }

    pub(super) fn check_file_overwrite(&mut self, site: usize, vm: VmId) {
        if self.sites[site]
            .storage
            .files
            .get(&vm)
            .is_some_and(|file| file.must_be_kept)
        {
            self.report_disk_violation(
                "newer data is kept",
                site,
                vm,
                "the newer replica is destroyed after a recovery",
            );
        }
    }

    /// A surplus replica must outlive a host that was already dead when it became surplus.
    pub(super) fn check_replica_deletion(&mut self, site: usize, known: &ReplicaSet<'_>) {
        let Some(spec) = known.spec().filter(|_| !known.is_deleted()) else {
            return;
        };
        self.check_file_overwrite(site, known.vm);
        let host = self.sites[site].host;
        let since_ms = self.write_ledger_mut(known.vm).surplus_since_ms.remove(&host);
        let remaining = known.set_members_except(host).filter(|(other, _)| {
            self.sites[self.site_index(*other)].powered || self.checker.written_ms.get(other).copied() >= since_ms
        });
        let is_moving = known.view.vms[&known.vm].is_switching_pools();
        if remaining.count() < if is_moving { 1 } else { spec.replicas as usize } {
            self.report_disk_violation(
                "enough replicas",
                site,
                known.vm,
                "a replica is deleted that is still needed",
            );
        }
    }

    /// Whether all up-to-date files of a VM were damaged, or lost with replaced pools, so that it cannot start.
    pub fn has_lost_disks(&self, vm: VmId) -> bool {
        let Some(known) = ReplicaSet::for_vm(self.store.latest_view(), vm).filter(|known| !known.is_deleted()) else {
            return false;
        };
        let has_files = |host: &HostId| self.sites[self.site_index(*host)].storage.can_open(vm);
        self.sites.iter().any(|site| site.storage.has_lost_data)
            && !in_sync_hosts(&known.replicas.value).iter().any(has_files)
    }

    /// Whether a host has the current data of a VM, if its disks are replicated.
    pub fn has_current_disks(&self, vm: VmId, site: &SimHost) -> bool {
        ReplicaSet::for_vm(self.store.latest_view(), vm)
            .is_none_or(|set| in_sync_hosts(&set.replicas.value).contains(&site.host) && site.storage.can_open(vm))
    }

    /// How the replicas of a VM that runs, is paused or is off differ from what the cluster can give it.
    pub fn replica_convergence_gap(&self, vm: VmId) -> Option<String> {
        let view = self.store.latest_view();
        let known = ReplicaSet::for_vm(view, vm)?;
        if let Some(rot) = self.hidden_rot(&known) {
            return Some(rot);
        }
        let site = &self.sites[self.site_index(known.primary())];
        let graph = site.storage.graphs.get(&vm);
        let replicas = &known.replicas.value.replicas;
        let spec = known.spec()?;
        let hosts = self
            .sites
            .iter()
            .filter(|other| other.host == site.host || self.may_hold_replica(vm, other));
        let possible = hosts
            .filter(|other| !other.is_clone)
            .count()
            .min(spec.replicas as usize);
        let is_intact =
            |host: &HostId| known.is_in_sync(*host) && self.sites[self.site_index(*host)].storage.can_open(vm);
        // Beside a damaged primary, any of them may be the only intact one.
        let most = if known.is_damaged(site.host) {
            usize::MAX
        } else {
            spec.replicas as usize
        };
        let is_complete = spec.is_replicated()
            && (possible..=most).contains(&replicas.len())
            && replicas.keys().all(is_intact)
            && known.handover().is_none();
        let is_settled = match site.live_qemu(vm).map(|qemu| qemu.run) {
            // After an error of its only disk, a guest waits for its admin.
            Some(SimRunState::Paused(PauseCause::IoError)) => graph?.error != Some(IoError::Replica),
            Some(_) => is_complete && !graph?.is_halted,
            None => is_complete || known.is_desired_on() || !record::is_at_rest(&view.vms[&vm]),
        };
        (!is_settled).then(|| format!("{} has {:?} and {graph:?}", self.vm_name(vm), known.replicas.value))
    }
}
