//! What each kind of pool can do. Code outside of a kind's own modules asks this, and not which kind a pool is.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PoolCapabilities {
    /// Its volumes and images are the files in its directory. Otherwise a storage server has them, and the directory
    /// is on each host, with that host's copies of images and firmware state.
    pub has_volume_files: bool,
    /// Its qcow2 disks consist of layers, which can be copied one by one, merged, and put on top of a backup.
    pub has_layers: bool,
    /// One host measures, sweeps and deletes in it for all, because that is slow or disturbs the others.
    pub has_caretaker: bool,
    /// The connection of each QEMU is stored, so that the storage can be told to refuse it.
    pub fences_by_blocklist: bool,
    /// All hosts that reach it have the same volumes, which no probe has to prove.
    pub is_always_shared: bool,
}

impl PoolCapabilities {
    /// A directory, whether it is local, shared, or on an NFS export.
    pub const DIRECTORY: Self = Self {
        has_volume_files: true,
        has_layers: true,
        has_caretaker: false,
        fences_by_blocklist: false,
        is_always_shared: false,
    };

    pub const CEPH: Self = Self {
        has_volume_files: false,
        has_layers: false,
        has_caretaker: true,
        fences_by_blocklist: true,
        is_always_shared: true,
    };
}
