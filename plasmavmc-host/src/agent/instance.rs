//! The instance of this host: one boot of one machine, identified by a nonce.
//!
//! The file holds the nonce and the id of the boot in which it was generated. After a reboot, the server generates a
//! new nonce and keeps the earlier instances in the file, each with the hardware it ran on. So a rebooted host can
//! prove that an old session was its own, which [`plasmavmc_core::session`] requires. If it cannot, because too much
//! hardware is new or the file was lost, the operator can declare an instance over.
//!
//! Must never happen: two boots, or two machines, with the same nonce.

use std::io;
use std::io::Write;
use std::path::{Path, PathBuf};

use plasmavmc_types::{BootId, InstanceNonce};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::hardware::HardwareIds;

const MAX_PAST_BOOTS: usize = 32;
const MAX_FILE_BYTES: u64 = 64 * 1024;
#[derive(Debug, thiserror::Error)]
pub enum InstanceError {
    #[error("cannot {action} {}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    #[error("{} does not contain a valid boot ID", path.display())]
    NoBootId { path: PathBuf },
    #[error("cannot take over instance {nonce}: it is the current boot of this host")]
    IsCurrentInstance { nonce: InstanceNonce },
}

/// One run of a host, from one boot to the next.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostBoot {
    pub boot_id: BootId,
    pub nonce: InstanceNonce,
    /// Distinguishes this machine from another one with a copy of its disk.
    pub hardware: HardwareIds,
}

/// The current run of this host, and the earlier ones, oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostInstance {
    pub life: HostBoot,
    pub past: Vec<HostBoot>,
    /// Instances of this host that the operator declared retired: nothing of them runs on any machine.
    pub over: Vec<InstanceNonce>,
}

impl HostInstance {
    /// Whether the instance with this nonce is known to have ended: it was an earlier boot of this same machine, or the
    /// operator declared it retired.
    pub fn supersedes(&self, nonce: InstanceNonce, boot_id: BootId) -> bool {
        if self.over.contains(&nonce) {
            return true;
        }
        let is_match =
            |life: &&HostBoot| life.nonce == nonce && life.boot_id == boot_id && boot_id != self.life.boot_id;
        let earlier = self.past.iter().find(is_match);
        earlier.is_some_and(|life| life.hardware.is_same_machine(&self.life.hardware))
    }

    /// Loads the instance from the file, or creates a new one if the file is missing or from another boot.
    pub fn load(file: &Path, boot_id: BootId, hardware: HardwareIds) -> Result<Self, InstanceError> {
        let stored = match std::fs::metadata(file).map(|metadata| metadata.len()) {
            Ok(bytes) if bytes <= MAX_FILE_BYTES => std::fs::read(file).map_err(io_error("read", file))?,
            Ok(_) => Vec::new(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(io_error("read", file)(error)),
        };
        let stored = serde_json::from_slice::<Self>(&stored).ok();
        if let Some(same) = stored.as_ref().filter(|stored| stored.life.boot_id == boot_id) {
            return Ok(same.clone());
        }
        let (mut past, mut over) = (Vec::new(), Vec::new());
        if let Some(stored) = stored {
            (past, over) = (stored.past, stored.over);
            past.push(stored.life);
            past.drain(..past.len().saturating_sub(MAX_PAST_BOOTS));
        }
        let nonce = InstanceNonce::from_uuid(Uuid::new_v4());
        let life = HostBoot {
            boot_id,
            nonce,
            hardware,
        };
        let instance = Self { life, past, over };
        instance.store(file)?;
        Ok(instance)
    }

    /// Records in the file that an instance is retired. A running server reads this at its next start.
    pub fn mark_retired(file: &Path, nonce: InstanceNonce) -> Result<(), InstanceError> {
        // Fails if there is no file: in a directory other than the server's, the record would have no effect.
        std::fs::metadata(file).map_err(io_error("read", file))?;
        let mut own = Self::load(file, boot_id()?, HardwareIds::detect())?;
        if nonce == own.life.nonce {
            return Err(InstanceError::IsCurrentInstance { nonce });
        }
        if !own.over.contains(&nonce) {
            own.over.push(nonce);
            own.over.drain(..own.over.len().saturating_sub(MAX_PAST_BOOTS));
        }
        own.store(file)
    }

    /// Syncs the whole file to disk before the nonce is used: otherwise a new nonce would be generated after a crash.
    fn store(&self, file: &Path) -> Result<(), InstanceError> {
        let failed = |source| io_error("write", file)(source);
        let directory = file.parent().unwrap_or(Path::new("."));
        std::fs::create_dir_all(directory).map_err(failed)?;
        write_json(file, self).map_err(failed)
    }
}

/// The id of the boot that this process runs in.
pub fn boot_id() -> Result<BootId, InstanceError> {
    let path = Path::new("/proc/sys/kernel/random/boot_id");
    let text = std::fs::read_to_string(path).map_err(io_error("read", path))?;
    let missing = || InstanceError::NoBootId { path: path.to_owned() };
    text.trim().parse().map_err(|_| missing())
}

/// Replaces a file in the server's own directory: atomically, and so that it survives a power cut.
pub fn write_json(file: &Path, value: &impl Serialize) -> io::Result<()> {
    let new = file.with_added_extension("new");
    let mut open = std::fs::File::create(&new)?;
    open.write_all(&serde_json::to_vec_pretty(value)?)?;
    open.sync_all()?;
    std::fs::rename(&new, file)?;
    std::fs::File::open(file.parent().unwrap_or(Path::new(".")))?.sync_all()
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> InstanceError {
    let path = path.to_owned();
    move |source| InstanceError::Io { action, path, source }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn boot(number: u128) -> BootId {
        BootId::from_uuid(Uuid::from_u128(number))
    }

    fn machine(board_id: &str) -> HardwareIds {
        HardwareIds {
            board_id: Some(board_id.to_owned()),
            ..HardwareIds::default()
        }
    }

    fn here() -> HardwareIds {
        machine("this machine")
    }

    #[test]
    fn a_restarted_server_is_the_same_instance_and_a_rebooted_host_another() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("deep/instance");
        let first = HostInstance::load(&file, boot(1), here()).unwrap();
        assert_eq!(HostInstance::load(&file, boot(1), here()).unwrap(), first);
        let second = HostInstance::load(&file, boot(2), here()).unwrap();
        assert_ne!(second.life.nonce, first.life.nonce);
        assert!(second.supersedes(first.life.nonce, boot(1)));
        assert!(!second.supersedes(second.life.nonce, boot(2)), "that is this life");
        assert!(!second.supersedes(first.life.nonce, boot(9)));
        let third = HostInstance::load(&file, boot(3), here()).unwrap();
        assert!(third.supersedes(first.life.nonce, boot(1)) && third.supersedes(second.life.nonce, boot(2)));
    }

    #[test]
    fn a_copy_of_the_disk_in_another_machine_has_outlived_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("instance");
        let first = HostInstance::load(&file, boot(1), here()).unwrap();
        let copy = HostInstance::load(&file, boot(2), machine("another")).unwrap();
        assert!(!copy.supersedes(first.life.nonce, boot(1)));
        std::fs::remove_file(&file).unwrap();
        let nameless = HostInstance::load(&file, boot(1), HardwareIds::default()).unwrap();
        let reborn = HostInstance::load(&file, boot(2), HardwareIds::default()).unwrap();
        assert!(!reborn.supersedes(nameless.life.nonce, boot(1)));
    }

    #[test]
    fn a_spoilt_file_is_a_new_life_without_a_past() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("instance");
        std::fs::write(&file, b"{\"life\":").unwrap();
        assert!(HostInstance::load(&file, boot(1), here()).unwrap().past.is_empty());
    }

    #[test]
    fn an_instance_is_over_when_its_operator_says_so() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("instance");
        let elsewhere = HostInstance::load(&file, boot(1), machine("another")).unwrap().life;
        let own = HostInstance::load(&file, boot_id().unwrap(), here()).unwrap();
        assert!(!own.supersedes(elsewhere.nonce, boot(1)));
        HostInstance::mark_retired(&file, elsewhere.nonce).unwrap();
        let refused = HostInstance::mark_retired(&file, own.life.nonce);
        assert!(
            matches!(refused, Err(InstanceError::IsCurrentInstance { .. })),
            "{refused:?}"
        );
        for boot_id in [boot_id().unwrap(), boot(2)] {
            let later = HostInstance::load(&file, boot_id, here()).unwrap();
            assert!(later.supersedes(elsewhere.nonce, boot(1)), "{later:?}");
        }
    }
}
