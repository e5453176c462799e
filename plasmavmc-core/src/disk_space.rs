//! How much space a pool keeps free, so that guests with growing disks cannot fill a disk for everyone.
//!
//! ```text
//!   free:  0 ....... kept free ....... enough again ......... total
//!            VMs wait  |  VMs stay as they are  |  VMs run
//! ```
//! By default, pools share their file system with the cluster's store, which refuses writes with less than 64 MiB free.
//! Pools keep more than that free, because the reason for a pause is written before the pause.

use std::collections::BTreeMap;

use plasmavmc_types::{PoolName, VmId, VmSpec};

const MIB: u64 = 1 << 20;
/// The file system is divided into this many parts, and one of them is kept free...
const RESERVE_DIVISOR: u64 = 10;
/// ...but no less than this...
const MIN_RESERVE_BYTES: u64 = 96 * MIB;
/// ...and no more than this.
const MAX_RESERVE_BYTES: u64 = 1 << 30;

/// The file system of a pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FilesystemSpace {
    pub total_bytes: u64,
    pub free_bytes: u64,
}

impl FilesystemSpace {
    /// With less free space than this, VMs with growing disks wait.
    pub fn reserve_bytes(self) -> u64 {
        (self.total_bytes / RESERVE_DIVISOR).clamp(MIN_RESERVE_BYTES, MAX_RESERVE_BYTES)
    }

    /// With this much free space they resume. It is somewhat more, or they would have to wait again at once.
    pub fn resume_threshold_bytes(self) -> u64 {
        self.reserve_bytes() + self.reserve_bytes() / 4
    }

    /// How much can be written before the pool is too full for a replica, and nearly too full for a guest.
    pub fn headroom_bytes(self) -> u64 {
        self.free_bytes.saturating_sub(self.resume_threshold_bytes())
    }

    /// Whether the headroom has changed so much that other hosts must not wait for the next regular report.
    pub fn differs_much_from(self, reported: Self) -> bool {
        let (now, before) = (self.headroom_bytes(), reported.headroom_bytes());
        now.abs_diff(before) > (now.max(before) / 4).max(16 * MIB)
    }

    /// Whether VMs with growing disks have to wait; `was_low`: they wait already.
    pub fn is_low(self, was_low: bool) -> bool {
        let needed = if was_low {
            self.resume_threshold_bytes()
        } else {
            self.reserve_bytes()
        };
        self.free_bytes < needed
    }
}

/// Why a pool cannot hold a replica that will grow by this many bytes. Completes a sentence that begins with the pool.
pub fn check_replica_space(space: FilesystemSpace, missing_bytes: u64) -> Option<String> {
    let needed = missing_bytes.saturating_add(space.resume_threshold_bytes());
    let (free_mb, needed_mb) = (space.free_bytes / MIB, needed.div_ceil(MIB));
    (space.free_bytes < needed).then(|| format!("has insufficient space: {free_mb} MiB free, {needed_mb} MiB required"))
}

/// Completes a sentence that begins with the pool.
impl std::fmt::Display for FilesystemSpace {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (free, needed) = (self.free_bytes / MIB, self.resume_threshold_bytes().div_ceil(MIB));
        write!(f, "has {free} MiB free and needs {needed} MiB")
    }
}

/// Whether the disks of a VM may grow in their pools.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum VmSpaceStatus {
    /// Not known, or a write has just found that there is no space after all.
    Unknown,
    Enough,
    /// A message with the pool and its free space.
    Low(String),
}

/// The result of the last check of a pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PoolSpaceStatus {
    Enough,
    /// `allocated`: how much space each file in the pool uses already, by file name.
    Low {
        space: FilesystemSpace,
        allocated: BTreeMap<String, u64>,
    },
}

/// The pools of a host that have responded.
pub type PoolSpaceMap = BTreeMap<PoolName, PoolSpaceStatus>;

/// Whether the disks of a VM may grow; `was_refused`: one of its writes has found no space.
pub fn vm_space_status(vm: VmId, spec: &VmSpec, pools: &PoolSpaceMap, was_refused: bool) -> VmSpaceStatus {
    let mut status = VmSpaceStatus::Enough;
    for disk in &spec.disks {
        let Some(volume) = disk.own_volume() else { continue };
        match pools.get(&volume.pool) {
            None => status = VmSpaceStatus::Unknown,
            Some(PoolSpaceStatus::Enough) => {}
            Some(PoolSpaceStatus::Low { space, allocated }) => {
                // A file that uses its full size already usually does not grow.
                let size = disk.size_mb.saturating_mul(MIB);
                let grows = allocated
                    .get(&volume.file_name(vm))
                    .is_none_or(|allocated| *allocated < size);
                if grows || was_refused {
                    return VmSpaceStatus::Low(format!("pool {} {space}", volume.pool));
                }
            }
        }
    }
    status
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::{Disk, DiskLocation, ShortName, VmName, VmSpecFields};

    use super::*;
    use crate::samples::vm_id;

    #[test]
    fn a_pool_keeps_a_tenth_free_and_a_gibibyte_at_most() {
        let check = |total_mib: u64, kept_mib: u64| {
            let at = |free_bytes| FilesystemSpace {
                total_bytes: total_mib * MIB,
                free_bytes,
            };
            let kept = kept_mib * MIB;
            assert_eq!(at(0).reserve_bytes(), kept, "{total_mib}");
            assert!(at(kept - 1).is_low(false) && !at(kept).is_low(false));
            // VMs that wait resume only when there is somewhat more space.
            assert!(at(kept * 5 / 4 - 1).is_low(true) && !at(kept * 5 / 4).is_low(true));
        };
        check(160, 96);
        check(1000, 100);
        check(100_000, 1024);
        check(8_000_000, 1024);
        let space = FilesystemSpace {
            total_bytes: 160 * MIB,
            free_bytes: 9 * MIB + 1,
        };
        assert_eq!(space.to_string(), "has 9 MiB free and needs 120 MiB");
        let with_free = |mib: u64| FilesystemSpace {
            free_bytes: mib * MIB,
            ..space
        };
        assert!(with_free(150).differs_much_from(space) && space.differs_much_from(with_free(150)));
        assert!(!with_free(130).differs_much_from(space) && !with_free(900).differs_much_from(with_free(1000)));
    }

    #[test]
    fn only_vms_whose_disks_can_grow_in_a_short_pool_have_too_little_room() {
        let pool = |name: &str| PoolName::new(name).unwrap();
        let disk = |name: &str| {
            let location = DiskLocation::Volume {
                pool: pool(name),
                volume: ShortName::new(name).unwrap(),
            };
            Disk::new(ShortName::new(name).unwrap(), location, 8)
        };
        let short = |taken_mib: u64| PoolSpaceStatus::Low {
            space: FilesystemSpace {
                total_bytes: 160 * MIB,
                free_bytes: 9 * MIB,
            },
            allocated: [(format!("small.{}", vm_id(1)), taken_mib * MIB)].into(),
        };
        let check = |disks: Vec<Disk>, taken_mib, was_refused, expected: VmSpaceStatus| {
            let mut fields = VmSpecFields::new(VmName::new("vm").unwrap(), 1, 64);
            fields.disks = disks;
            let spec = VmSpec::new(fields).unwrap();
            let pools = [
                (pool("small"), short(taken_mib)),
                (pool("large"), PoolSpaceStatus::Enough),
            ]
            .into();
            assert_eq!(
                vm_space_status(vm_id(1), &spec, &pools, was_refused),
                expected,
                "{spec:?}"
            );
        };
        let lack = VmSpaceStatus::Low("pool small has 9 MiB free and needs 120 MiB".to_owned());
        let read_only = Disk {
            read_only: true,
            ..disk("small")
        };
        check(vec![disk("large"), disk("small")], 7, false, lack.clone());
        check(vec![disk("small")], 8, false, VmSpaceStatus::Enough);
        check(vec![disk("small")], 8, true, lack);
        check(vec![disk("large"), read_only], 0, false, VmSpaceStatus::Enough);
        check(vec![disk("large"), disk("silent")], 0, false, VmSpaceStatus::Unknown);
        check(Vec::new(), 0, false, VmSpaceStatus::Enough);
    }
}
