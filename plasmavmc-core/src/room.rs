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
const PARTS: u64 = 10;
/// ...but no less than this...
const LEAST_BYTES: u64 = 96 * MIB;
/// ...and no more than this.
const MOST_BYTES: u64 = 1 << 30;

/// The file system of a pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Space {
    pub total_bytes: u64,
    pub free_bytes: u64,
}

impl Space {
    /// With less free space than this, VMs with growing disks wait.
    pub fn kept_free_bytes(self) -> u64 {
        (self.total_bytes / PARTS).clamp(LEAST_BYTES, MOST_BYTES)
    }

    /// With this much free space they resume. It is somewhat more, or they would have to wait again at once.
    pub fn enough_bytes(self) -> u64 {
        self.kept_free_bytes() + self.kept_free_bytes() / 4
    }

    /// Whether VMs with growing disks have to wait; `was_short`: they wait already.
    pub fn is_short(self, was_short: bool) -> bool {
        let needed = if was_short {
            self.enough_bytes()
        } else {
            self.kept_free_bytes()
        };
        self.free_bytes < needed
    }
}

/// Why a pool cannot take a copy that will grow by this many bytes. Completes a sentence that begins with the pool.
pub fn refuse_copy(space: Space, missing_bytes: u64) -> Option<String> {
    let needed = missing_bytes.saturating_add(space.enough_bytes());
    let (free_mb, needed_mb) = (space.free_bytes / MIB, needed.div_ceil(MIB));
    (space.free_bytes < needed).then(|| format!("has insufficient space: {free_mb} MiB free, {needed_mb} MiB required"))
}

/// Completes a sentence that begins with the pool.
impl std::fmt::Display for Space {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (free, needed) = (self.free_bytes / MIB, self.enough_bytes().div_ceil(MIB));
        write!(f, "has {free} MiB free and needs {needed} MiB")
    }
}

/// Whether the disks of a VM may grow in their pools.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Room {
    /// Not known, or a write has just found that there is no space after all.
    Unknown,
    Enough,
    /// Says which pool has how little space, for people.
    Short(String),
}

/// The result of the last check of a pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PoolRoom {
    Enough,
    /// `taken`: how much space each file in the pool uses already, by file name.
    Short {
        space: Space,
        taken: BTreeMap<String, u64>,
    },
}

/// The pools of a host that have responded.
pub type Pools = BTreeMap<PoolName, PoolRoom>;

/// Whether the disks of a VM may grow; `was_refused`: one of its writes has found no space.
pub fn of_vm(vm: VmId, spec: &VmSpec, pools: &Pools, was_refused: bool) -> Room {
    let mut room = Room::Enough;
    for disk in &spec.disks {
        let Some(volume) = disk.own_volume() else { continue };
        match pools.get(&volume.pool) {
            None => room = Room::Unknown,
            Some(PoolRoom::Enough) => {}
            Some(PoolRoom::Short { space, taken }) => {
                // A file that uses its full size already usually does not grow.
                let size = disk.size_mb.saturating_mul(MIB);
                let grows = taken.get(&volume.file_name(vm)).is_none_or(|taken| *taken < size);
                if grows || was_refused {
                    return Room::Short(format!("pool {} {space}", volume.pool));
                }
            }
        }
    }
    room
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::{Disk, DiskLocation, ShortName, VmName, VmSpecFields};

    use super::*;
    use crate::samples::vm_id;

    #[test]
    fn a_pool_keeps_a_tenth_free_and_a_gibibyte_at_most() {
        let check = |total_mib: u64, kept_mib: u64| {
            let at = |free_bytes| Space {
                total_bytes: total_mib * MIB,
                free_bytes,
            };
            let kept = kept_mib * MIB;
            assert_eq!(at(0).kept_free_bytes(), kept, "{total_mib}");
            assert!(at(kept - 1).is_short(false) && !at(kept).is_short(false));
            // VMs that wait resume only when there is somewhat more space.
            assert!(at(kept * 5 / 4 - 1).is_short(true) && !at(kept * 5 / 4).is_short(true));
        };
        check(160, 96);
        check(1000, 100);
        check(100_000, 1024);
        check(8_000_000, 1024);
        let space = Space {
            total_bytes: 160 * MIB,
            free_bytes: 9 * MIB + 1,
        };
        assert_eq!(space.to_string(), "has 9 MiB free and needs 120 MiB");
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
        let short = |taken_mib: u64| PoolRoom::Short {
            space: Space {
                total_bytes: 160 * MIB,
                free_bytes: 9 * MIB,
            },
            taken: [(format!("small.{}", vm_id(1)), taken_mib * MIB)].into(),
        };
        let check = |disks: Vec<Disk>, taken_mib, was_refused, expected: Room| {
            let mut fields = VmSpecFields::new(VmName::new("vm").unwrap(), 1, 64);
            fields.disks = disks;
            let spec = VmSpec::new(fields).unwrap();
            let pools = [(pool("small"), short(taken_mib)), (pool("large"), PoolRoom::Enough)].into();
            assert_eq!(of_vm(vm_id(1), &spec, &pools, was_refused), expected, "{spec:?}");
        };
        let lack = Room::Short("pool small has 9 MiB free and needs 120 MiB".to_owned());
        let read_only = Disk {
            read_only: true,
            ..disk("small")
        };
        check(vec![disk("large"), disk("small")], 7, false, lack.clone());
        check(vec![disk("small")], 8, false, Room::Enough);
        check(vec![disk("small")], 8, true, lack);
        check(vec![disk("large"), read_only], 0, false, Room::Enough);
        check(vec![disk("large"), disk("silent")], 0, false, Room::Unknown);
        check(Vec::new(), 0, false, Room::Enough);
    }
}
