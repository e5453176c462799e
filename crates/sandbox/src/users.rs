//! The users that confined processes run as. They have no accounts.
//!
//! The ids of a VM follow from its UUID, so they are the same on all hosts and need no allocation.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::LazyLock;

use plasmavmc_types::VmId;
use rustix::io::Errno;
use rustix::process::{Gid, Pid, Signal, Uid, kill_process_group};
use rustix::thread::{self, CapabilitySet};
use serde::{Deserialize, Serialize};

/// Above the ids that systemd gives to containers, and below 2^31.
const FIRST_ID: u32 = 0x7000_0000;
const END_ID: u32 = 0x7ffe_0000;
const FIRST_NETWORK_ID: u32 = FIRST_ID + 16;
/// No process runs as this user.
const UNUSED_ID: u32 = FIRST_NETWORK_ID - 1;
/// Networks have numbers up to 9999.
const FIRST_CEPH_ID: u32 = FIRST_NETWORK_ID + 0x4000;
const FIRST_VM_ID: u32 = FIRST_NETWORK_ID + 0x1_0000;
/// The users of all QEMUs, and of the tools of their VMs.
pub const VM_UIDS: Range<u32> = FIRST_VM_ID..END_ID;
/// The users of all confined programs. Each has the group with the same number.
pub const CONFINED_IDS: Range<u32> = FIRST_ID..END_ID;
/// The group that may read the images in pools.
pub const IMAGES_GID: u32 = FIRST_ID;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    pub uid: u32,
    pub gid: u32,
    /// All supplementary groups, for example the one that may open /dev/kvm.
    pub groups: Vec<u32>,
}

/// Whether this process is root, and not in a container that lacks our range of ids.
pub fn can_switch_users() -> bool {
    static ANSWER: LazyLock<bool> = LazyLock::new(|| {
        let needed = CapabilitySet::SETUID | CapabilitySet::SETGID | CapabilitySet::CHOWN | CapabilitySet::KILL;
        let maps_all = |map: String| map.split_whitespace().eq(["0", "0", "4294967295"]);
        thread::capabilities(None).is_ok_and(|sets| sets.effective.contains(needed))
            && std::fs::read_to_string("/proc/self/uid_map").map_or(true, maps_all)
    });
    *ANSWER
}

/// The user and the group of [`User::for_network`].
pub fn name_server_id(network: u16) -> u32 {
    FIRST_NETWORK_ID + u32::from(network)
}

/// The VM that a file of a pool is named after.
pub fn vm_of_file(path: &Path) -> Option<VmId> {
    path.file_name()?
        .to_str()?
        .split('.')
        .skip(1)
        .filter_map(|part| part.parse().ok())
        .last()
}

/// The constructors return `None` if this process cannot switch users.
impl User {
    pub fn with_id(id: u32) -> Option<Self> {
        can_switch_users().then(|| Self {
            uid: id,
            gid: id,
            groups: Vec::new(),
        })
    }

    pub fn for_qemu(vm: VmId) -> Option<Self> {
        let index = vm.as_uuid().as_u128() % u128::from((END_ID - FIRST_VM_ID) / 2);
        Self::with_id(FIRST_VM_ID + 2 * index as u32)
    }

    /// For swtpm, storage daemons and qemu-img. As QEMU's user, they could end its freeze with SIGCONT.
    pub fn for_tools(vm: Option<VmId>) -> Option<Self> {
        let id = vm.and_then(Self::for_qemu).map_or(FIRST_ID, |qemu| qemu.uid) + 1;
        Some(Self {
            groups: vec![IMAGES_GID],
            ..Self::with_id(id)?
        })
    }

    pub fn for_backups() -> Option<Self> {
        Self::with_id(FIRST_ID + 2)
    }

    /// For the programs that have the key of a Ceph pool. They parse nothing that a guest has written. Each pool has a
    /// file `config` of its own, from whose path the user follows.
    pub fn for_ceph(config: &Path) -> Option<Self> {
        let mut hasher = DefaultHasher::new();
        config.hash(&mut hasher);
        Self::with_id(FIRST_CEPH_ID + (hasher.finish() % u64::from(FIRST_VM_ID - FIRST_CEPH_ID)) as u32)
    }

    /// For the DNS and DHCP server of the private network with this number.
    pub fn for_network(number: u16) -> Option<Self> {
        Self::with_id(name_server_id(number))
    }

    /// Runs a check with the file permissions of this user. Only a trial shows what a network file system permits.
    pub fn passes(&self, check: impl FnOnce() -> bool + Send) -> bool {
        let (uid, gid, groups) = self.ids();
        // The real id stays, so that the user's processes cannot signal this thread.
        let trial = || {
            thread::set_thread_groups(&groups)
                .and_then(|()| thread::set_thread_res_gid(None, gid, None))
                .and_then(|()| thread::set_thread_res_uid(None, uid, None))
                .is_ok_and(|()| check())
        };
        std::thread::scope(|scope| scope.spawn(trial).join()).unwrap_or(false)
    }

    /// Kills the processes of this user in a process group. None escapes by forking. Those of other users get no signal, so
    /// the id may have been reused.
    pub fn kill_group(&self, group: Pid) -> io::Result<()> {
        // The kernel lets a thread signal the processes of its real and of its effective user, and lets those of its real
        // user signal it.
        let kill = || -> io::Result<()> {
            thread::set_thread_res_uid(Uid::from_raw(UNUSED_ID), Uid::from_raw(self.uid), None)?;
            match kill_process_group(group, Signal::KILL) {
                Ok(()) | Err(Errno::SRCH | Errno::PERM) => Ok(()),
                Err(errno) => Err(errno.into()),
            }
        };
        let killed = std::thread::scope(|scope| scope.spawn(kill).join());
        killed.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    pub(crate) fn ids(&self) -> (Uid, Gid, Vec<Gid>) {
        let groups = self.groups.iter().copied().map(Gid::from_raw).collect();
        (Uid::from_raw(self.uid), Gid::from_raw(self.gid), groups)
    }
}
