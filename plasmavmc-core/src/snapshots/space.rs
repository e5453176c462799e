//! Frees the space that layers hold, before a pool is so full that guests are paused and replicas are dropped.
//!
//! What a guest overwrites after a seal is stored twice, until that seal is released and merged.
//!
//! ```text
//!   space gets short --> seal and merge early --> still short --> give up pins: backup bases, then checkpoints
//!   nearly none is left --> a backup or a resync that keeps merges away ends, and is tried again later
//! ```
//! Must never: release a snapshot, the seal of a running operation, or the checkpoint of a replica that is in the set.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::{HostId, OperationId, PoolName, ReplicaState, RestorePoints, VmId, VmSpec};

use super::seals::TrustedSeals;
use super::{disk_operations, edit_restore_points, restorable_snapshots, restore_points};
use crate::disk_space::{FilesystemSpace, check_replica_space};
use crate::problem::{BySubject, Cause, LONG_DELAY_MS, Problem};
use crate::replicas::ReplicaSet;
use crate::stored::Key;
use crate::transaction::Transaction;
use crate::view::{ClusterView, VmView};

/// Less than this is not worth a seal or a pin.
const MIN_GAIN_BYTES: u64 = 16 << 20;
/// Changes are sealed when they reach this fraction of the headroom. The rest is for the merge, and for what the guest
/// writes meanwhile.
const SEAL_DIVISOR: u64 = 4;
/// Pins are given up when the headroom is less than this fraction of what they hold, because a long merge must begin
/// earlier.
const RELEASE_DIVISOR: u64 = 8;

/// With less headroom than this for each replicated VM, or than its disks if they are smaller, the status warns.
const WORKING_SPACE_MB: u64 = 1024;

/// Whether to seal and merge now, whatever the clock says and however busy the guest is.
pub fn is_seal_urgent(changed_bytes: u64, headroom_bytes: u64) -> bool {
    changed_bytes >= MIN_GAIN_BYTES.max(headroom_bytes / SEAL_DIVISOR)
}

/// Whether a merge may let its lower layer grow by this much. Only a small one may use the reserve of the pool, because
/// guests are paused and replicas are dropped when that is reached.
pub fn has_room_for_merge(growth_bytes: u64, space: FilesystemSpace) -> bool {
    let spare_bytes = space.headroom_bytes().max(MIN_GAIN_BYTES.min(space.free_bytes));
    growth_bytes.saturating_add(growth_bytes / 4) <= spare_bytes
}

/// Changes whenever the headroom shrinks by about a sixth. The layers in that pool are then looked at again.
pub fn headroom_level(space: FilesystemSpace) -> u32 {
    ((space.headroom_bytes().max(MIN_GAIN_BYTES) as f64).log2() * 4.0) as u32
}

/// Whether to give up pins that hold this much space. A full backup or a full resync is better than a paused guest.
pub fn is_release_due(held_bytes: u64, space: FilesystemSpace) -> bool {
    held_bytes >= MIN_GAIN_BYTES && space.headroom_bytes() < space.reserve_bytes().max(held_bytes / RELEASE_DIVISOR)
}

/// Whether a backup or a resync has to end, so that merges can free this much space. Its work is lost, so this comes
/// later than [`is_release_due`], and only if the guests can then go on.
pub fn must_give_way(held_bytes: u64, space: FilesystemSpace) -> bool {
    let merged = FilesystemSpace {
        free_bytes: space.free_bytes.saturating_add(held_bytes),
        ..space
    };
    held_bytes >= MIN_GAIN_BYTES
        && space.headroom_bytes() < held_bytes / RELEASE_DIVISOR
        && merged.headroom_bytes() >= MIN_GAIN_BYTES
}

/// Why a backup or a resync has ended after [`must_give_way`].
pub fn give_way_message(held_bytes: u64, space: FilesystemSpace) -> String {
    format!(
        "it was ended so that the guest is not paused: a pool of the VM has only {} MiB free, and {} MiB that the \
         guest has overwritten cannot be freed while the disks are being copied. Free more space than that, enlarge \
         the pool, or let the guest write less",
        space.free_bytes >> 20,
        held_bytes >> 20
    )
}

/// The pools of this host that respond.
pub type PoolSpaces = BTreeMap<PoolName, FilesystemSpace>;

/// The fullest pool of a VM: on this host, or on another one in its set, as far as heartbeats tell.
pub fn fullest_pool(view: &ClusterView, vm: VmId, local: &PoolSpaces) -> Option<FilesystemSpace> {
    let set = ReplicaSet::for_vm(view, vm);
    let mut all = Vec::<FilesystemSpace>::new();
    for pool in view.vm_record(vm)?.spec().own_pools() {
        all.extend(local.get(&pool));
        let others = set.iter().flat_map(|set| set.set_members_except(set.primary()));
        let heartbeats = others.filter_map(|(host, _)| view.hosts.get(&host)?.heartbeat.as_ref());
        let places = heartbeats.filter_map(|last| last.value.facts.pool_places.get(&pool));
        all.extend(places.map(|place| reported_space(place.size_mb, place.free_mb)));
    }
    all.into_iter().min_by_key(|space| space.headroom_bytes())
}

fn reported_space(size_mb: u64, free_mb: u64) -> FilesystemSpace {
    FilesystemSpace {
        total_bytes: size_mb.saturating_mul(1 << 20),
        free_bytes: free_mb.saturating_mul(1 << 20),
    }
}

/// `None`: the host does not report the size of this pool.
fn pool_space(view: &ClusterView, host: HostId, pool: &PoolName) -> Option<FilesystemSpace> {
    let facts = &view.hosts.get(&host)?.heartbeat.as_ref()?.value.facts;
    let place = facts.pool_places.get(pool).filter(|place| place.size_mb > 0)?;
    Some(reported_space(place.size_mb, place.free_mb))
}

/// The hosts that keep the disks of a VM with replicas.
fn replica_hosts<'a>(set: &ReplicaSet<'a>) -> impl Iterator<Item = HostId> + use<'a> {
    let is_replicated = !set.is_deleted() && set.spec().is_some_and(VmSpec::is_replicated);
    let replicas = set.replicas.value.replicas.iter();
    let kept = replicas.filter(move |(_, it)| is_replicated && !it.is_surplus && it.state != ReplicaState::Diverged);
    kept.map(|(host, _)| *host)
}

/// The sizes in MiB of the replicated VMs in each pool of each host.
fn replicated_sizes(view: &ClusterView) -> BTreeMap<(HostId, PoolName), Vec<u64>> {
    let mut sizes = BTreeMap::<_, Vec<u64>>::new();
    for set in view.vms.keys().filter_map(|vm| ReplicaSet::for_vm(view, *vm)) {
        let Some(spec) = set.spec() else { continue };
        for (host, pool) in replica_hosts(&set).flat_map(|host| spec.own_pools().into_iter().map(move |it| (host, it)))
        {
            let size_mb = spec.size_mb_in(&pool);
            sizes.entry((host, pool)).or_default().push(size_mb);
        }
    }
    sizes
}

/// The part of a pool's headroom that counts for the checkpoints of one VM. A host that comes back resyncs all its VMs at
/// once, so all their changes together get no more than half of it.
pub fn headroom_share(set: &ReplicaSet<'_>, headroom_bytes: u64) -> u64 {
    let pools = set.spec().map(VmSpec::own_pools).unwrap_or_default();
    let count_on = |host: HostId| {
        let all = set.view.vms.keys().filter_map(|vm| ReplicaSet::for_vm(set.view, *vm));
        let there = all
            .filter(|other| other.replica(host).is_some())
            .filter_map(|other| other.spec());
        there.filter(|spec| !spec.own_pools().is_disjoint(&pools)).count() as u64
    };
    let neighbours = replica_hosts(set).map(count_on).max().unwrap_or_default();
    headroom_bytes / (2 * neighbours).max(SEAL_DIVISOR) * SEAL_DIVISOR
}

/// The pools that are too full for their replicated VMs, before any replica is dropped. `is_open` tells whether the
/// problem with a key has an alert, which then lasts until there is somewhat more space.
pub fn problems(view: &ClusterView, is_open: impl Fn(&str) -> bool) -> BySubject<Problem> {
    let problem = |((host, pool), sizes_mb): ((HostId, PoolName), Vec<u64>)| {
        view.open_session_epoch(host)?;
        let (name, space) = (view.host_name(host), pool_space(view, host, &pool)?);
        let (free_mb, spare_mb) = (space.free_bytes >> 20, space.headroom_bytes() >> 20);
        let key = format!("replica space in {pool} on {name}");
        let needed_mb: u64 = sizes_mb.iter().map(|size_mb| WORKING_SPACE_MB.min(*size_mb)).sum();
        let text = format!(
            "pool {pool} on {name} has {free_mb} MiB free, which is {spare_mb} MiB above its reserve, and its replicated \
             VMs need {needed_mb} MiB for checkpoints, resyncs and failovers. They get slower, and may lose their replica \
             there. Free some space, enlarge the pool, or move disks to another one that both of their hosts have"
        );
        let margin_mb = if is_open(&key) { needed_mb / 4 } else { 0 };
        (spare_mb < needed_mb + margin_mb)
            .then(|| (key, Problem::with_delay(LONG_DELAY_MS, text).because(Cause::LowSpace)))
    };
    replicated_sizes(view).into_iter().filter_map(problem).collect()
}

/// Refuses disks that are added or grown, if one host of the VM has no room for them, and another has, or has twice as
/// much. The first would lose its replica long before the guest notices. Otherwise, pools are thin.
pub fn check_growth(view: &ClusterView, vm: VmId, new: &VmSpec) -> Option<String> {
    let set = ReplicaSet::for_vm(view, vm).filter(|_| new.is_replicated())?;
    new.own_pools().into_iter().find_map(|pool| {
        let (old_mb, new_mb) = (set.spec()?.size_mb_in(&pool), new.size_mb_in(&pool));
        let room = |host: HostId| {
            let space = pool_space(view, host, &pool).filter(|_| set.has_open_session(host))?;
            let room_mb = old_mb.saturating_add(space.headroom_bytes() >> 20);
            Some((room_mb.min(space.total_bytes >> 20), host))
        };
        let rooms = BTreeSet::from_iter(replica_hosts(&set).filter_map(room));
        let ((least_mb, fullest), (most_mb, emptiest)) = (*rooms.first()?, *rooms.last()?);
        (new_mb > old_mb.max(least_mb) && (new_mb <= most_mb || least_mb < most_mb / 2)).then(|| {
            format!(
                "would have {new_mb} MiB in pool {pool}. {} has room for {most_mb} MiB, but {} for only {least_mb} MiB, and \
                 each keeps a replica: free some space there, choose a smaller size, or set the replicas to 1",
                view.host_name(emptiest),
                view.host_name(fullest)
            )
        })
    })
}

/// Why a host cannot hold the data of a backup, beside what live restores have yet to copy. It is not known how the
/// data of a VM is spread over several pools.
pub fn check_restore(view: &ClusterView, host: HostId, spec: &VmSpec, data_bytes: u64) -> Option<String> {
    let pools = spec.own_pools();
    let pool = pools.first().filter(|_| pools.len() == 1 && data_bytes > 0)?;
    let left_bytes = |vm: &VmView| {
        let (restore, record) = (vm.live_restore()?, &vm.record.as_ref()?.value);
        let is_there = record.spec().own_pools() == pools && (vm.host() == Some(host) || view.is_shared_pool(pool));
        let is_copied = record.temporary().is_none();
        (is_there && is_copied).then(|| restore.data_bytes.saturating_sub(restore.copied_bytes))
    };
    let other_bytes = view.vms.values().filter_map(left_bytes).fold(0, u64::saturating_add);
    let why = check_replica_space(pool_space(view, host, pool)?, data_bytes.saturating_add(other_bytes))?;
    let others = if other_bytes > 0 {
        " with the VMs that are restored before it"
    } else {
        ""
    };
    Some(format!("pool {pool} on {} {why}{others}", view.host_name(host)))
}

/// Seals that are kept only to make a later transfer short.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pins {
    /// Without them, the next backup reads the whole disk.
    BackupBases,
    /// Also the checkpoints of replicas that are out of the set. Without them, a resync sends the whole disk.
    All,
}

/// The next backups read the whole disks.
pub fn release_backup_bases(points: &mut RestorePoints) {
    for last in points.backups.values_mut().filter_map(|state| state.last.as_mut()) {
        last.volumes.clear();
    }
}

impl Pins {
    /// What is cheaper to lose comes first.
    pub const IN_ORDER: [Self; 2] = [Self::BackupBases, Self::All];

    fn remove_from(self, points: &mut RestorePoints, set: Option<ReplicaSet<'_>>) {
        release_backup_bases(points);
        if let Some(set) = set.filter(|_| self == Self::All) {
            // The primary's own checkpoint is of use only after a failover.
            let has_replica = set.set_members_except(set.primary()).next().is_some();
            let is_member = |host: HostId| set.replica(host).is_some_and(|it| it.state == ReplicaState::InSync);
            points.checkpoints.retain(|host, _| has_replica && is_member(*host));
        }
    }

    /// The seals that nobody would keep without these pins, and the commit that gives them up. `None`: there are none,
    /// or an operation may be reading them.
    pub fn release(self, view: &ClusterView, vm: VmId) -> Option<(BTreeSet<OperationId>, Transaction)> {
        let mut points = restore_points(view, vm);
        self.remove_from(&mut points, ReplicaSet::for_vm(view, vm));
        let mut kept: BTreeSet<_> = restorable_snapshots(&points)
            .map(|snapshot| snapshot.operation)
            .collect();
        kept.extend(points.checkpoints.values().flatten());
        let trusted = TrustedSeals::for_vm(view, vm).tags.into_values();
        let released: BTreeSet<_> = trusted.filter(|seal| !kept.contains(seal)).collect();
        if released.is_empty() || disk_operations(view, vm).next().is_some() {
            return None;
        }
        let write = edit_restore_points(view, vm, |stored| *stored = points)?;
        let replicas = view.vms.get(&vm)?.replicas.as_ref();
        Some((released, write.expect_unchanged(Key::Replicas(vm), replicas)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Its reserve is 100 MiB, and its guests resume at 125 MiB.
    fn pool(free_mb: u64) -> FilesystemSpace {
        FilesystemSpace {
            total_bytes: 1000 * MIB,
            free_bytes: free_mb * MIB,
        }
    }

    #[test]
    fn a_guest_that_overwrites_its_disk_is_sealed_while_half_of_the_headroom_is_left() {
        for free_mb in [200, 480, 1000] {
            let after = |written_mb: u64| pool(free_mb - written_mb);
            let is_checked = |mb: &u64| headroom_level(after(*mb)) != headroom_level(after(mb - 1));
            let is_due = |mb: &u64| is_seal_urgent(mb * MIB, after(*mb).headroom_bytes());
            let sealed_at = (1..free_mb).filter(is_checked).find(is_due).unwrap();
            assert!(
                after(sealed_at).headroom_bytes() * 2 > pool(free_mb).headroom_bytes(),
                "{free_mb}"
            );
        }
        assert!(!is_seal_urgent(2000 * MIB, 100_000 * MIB) && !is_seal_urgent(MIB, 0));
    }

    #[test]
    fn a_transfer_gives_way_before_guests_are_paused_and_only_if_they_can_then_go_on() {
        assert!(must_give_way(300 * MIB, pool(150)) && !pool(150).is_low(true));
        assert!(must_give_way(300 * MIB, pool(0)));
        assert!(!must_give_way(300 * MIB, pool(200)) && is_release_due(300 * MIB, pool(200)));
        // Something else has filled the pool.
        assert!(!must_give_way(30 * MIB, pool(90)) && !must_give_way(15 * MIB, pool(126)));
    }

    #[test]
    fn pins_are_given_up_before_guests_are_paused_and_only_if_that_frees_space() {
        assert!(is_release_due(300 * MIB, pool(200)) && !pool(200).is_low(true));
        assert!(!is_release_due(300 * MIB, pool(300)));
        assert!(!is_release_due(MIB, pool(0)));
    }
}
