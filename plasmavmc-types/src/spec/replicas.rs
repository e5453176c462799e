//! Which VMs can have replicas of their disks.

use super::{DiskCache, DiskFormat, VmSpecFields};
use crate::invalid::Validator;

pub(super) const MAX_REPLICAS: u32 = 3;

pub(super) fn one() -> u32 {
    1
}

pub(super) fn is_one(copies: &u32) -> bool {
    *copies == 1
}

pub(super) fn validate_replicas(fields: &VmSpecFields, checks: &mut Validator) {
    checks.require_range("replicas", fields.replicas, 1..=MAX_REPLICAS);
    if fields.replicas <= 1 {
        return;
    }
    for (index, disk) in fields.disks.iter().enumerate().filter(|(_, disk)| !disk.read_only) {
        let field = |name: &str| format!("disks[{index}].{name}");
        checks.require(disk.own_volume().is_some(), field("location"), || {
            "is a host file, but only volumes in pools are replicated".to_owned()
        });
        let is_raw_volume = disk.format == DiskFormat::Raw && disk.own_volume().is_some();
        checks.require(!is_raw_volume, field("format"), || {
            "is raw, but only qcow2 disks are replicated: use qcow2 for a new disk. To convert an existing one, stop \
             and clone the VM. The clone has new addresses and a new TPM"
                .to_owned()
        });
        checks.require(disk.cache != DiskCache::Unsafe, field("cache"), || {
            "is unsafe, which never flushes: a replicated VM requires another cache mode".to_owned()
        });
    }
}
