//! Caches the outcomes of trials until this host reboots.
//!
//! A trial takes up to two seconds, and its outcome changes only with the host, the boot, QEMU, the machine type or the
//! CPU model: the key consists of all of these. If the file
//! cannot be read or written, the only consequence may be another trial.

use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::tool::resolve_program;

/// A host has few machine types and CPU models; beyond this limit the oldest entry is removed.
const MAX_ENTRIES: usize = 64;
/// Our file is never larger than this; a larger one was written by another program.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// What an outcome depends on, apart from the boot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeCacheKey {
    program: PathBuf,
    /// Device, inode, size and change time in nanoseconds: another QEMU at the same path differs in these.
    identity: (u64, u64, u64, i128),
    machine: String,
    cpu: String,
}

impl ProbeCacheKey {
    /// `None` if the program cannot be found. The trial then reports the error properly.
    pub fn new(program: &Path, machine: &str, cpu: &str) -> Option<Self> {
        let program = resolve_program(program);
        let file = std::fs::metadata(&program).ok()?;
        let changed_ns = i128::from(file.mtime()) * 1_000_000_000 + i128::from(file.mtime_nsec());
        Some(Self {
            identity: (file.dev(), file.ino(), file.size(), changed_ns),
            program,
            machine: machine.to_owned(),
            cpu: cpu.to_owned(),
        })
    }
}

/// Identifies this boot of this host.
pub fn boot_id() -> Option<String> {
    let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(id.trim().to_owned())
}

#[derive(Debug, Serialize, Deserialize)]
struct ProbeCache<T> {
    boot_id: String,
    entries: Vec<(ProbeCacheKey, T)>,
}

/// Returns the outcome for this key from `file`, if it was recorded since this boot.
pub fn lookup<T: DeserializeOwned>(file: &Path, boot_id: &str, key: &ProbeCacheKey) -> Option<T> {
    let content = load(file, boot_id)?;
    let (_, outcome) = content.entries.into_iter().rfind(|(known, _)| known == key)?;
    Some(outcome)
}

/// Adds an outcome to `file`, and removes those of earlier boots.
pub fn insert<T: Serialize + DeserializeOwned>(
    file: &Path,
    boot_id: &str,
    key: ProbeCacheKey,
    outcome: T,
) -> std::io::Result<()> {
    let mut content = load(file, boot_id).unwrap_or(ProbeCache {
        boot_id: boot_id.to_owned(),
        entries: Vec::new(),
    });
    content.entries.retain(|(known, _)| *known != key);
    content.entries.push((key, outcome));
    let surplus = content.entries.len().saturating_sub(MAX_ENTRIES);
    content.entries.drain(..surplus);
    let directory = file.parent().unwrap_or(Path::new("."));
    std::fs::create_dir_all(directory)?;
    // Replaces the file atomically, because another process may be reading it.
    let mut whole = tempfile::NamedTempFile::new_in(directory)?;
    whole.write_all(&serde_json::to_vec(&content)?)?;
    whole.persist(file)?;
    Ok(())
}

fn load<T: DeserializeOwned>(file: &Path, boot_id: &str) -> Option<ProbeCache<T>> {
    if std::fs::metadata(file).ok()?.len() > MAX_FILE_BYTES {
        return None;
    }
    let content: ProbeCache<T> = serde_json::from_slice(&std::fs::read(file).ok()?).ok()?;
    (content.boot_id == boot_id).then_some(content)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::accel::KvmProbeOutcome;

    fn recall(file: &Path, boot_id: &str, key: &ProbeCacheKey) -> Option<KvmProbeOutcome> {
        super::lookup(file, boot_id, key)
    }

    fn key(directory: &Path, cpu: &str) -> ProbeCacheKey {
        ProbeCacheKey::new(&directory.join("qemu"), "q35", cpu).unwrap()
    }

    fn directory_with_a_program() -> tempfile::TempDir {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("qemu"), "one").unwrap();
        directory
    }

    #[test]
    fn an_outcome_is_recalled_for_its_key_and_boot_only() {
        let directory = directory_with_a_program();
        let file = directory.path().join("deep/accel.json");
        insert(&file, "boot-1", key(directory.path(), "max"), KvmProbeOutcome::Reset).unwrap();
        insert(&file, "boot-1", key(directory.path(), "host"), KvmProbeOutcome::Ran).unwrap();
        assert_eq!(
            recall(&file, "boot-1", &key(directory.path(), "max")),
            Some(KvmProbeOutcome::Reset)
        );
        assert_eq!(
            recall(&file, "boot-1", &key(directory.path(), "host")),
            Some(KvmProbeOutcome::Ran)
        );
        assert_eq!(recall(&file, "boot-1", &key(directory.path(), "qemu64")), None);
        assert_eq!(recall(&file, "boot-2", &key(directory.path(), "host")), None);
        std::fs::write(directory.path().join("qemu"), "another").unwrap();
        assert_eq!(recall(&file, "boot-1", &key(directory.path(), "host")), None);
    }

    #[test]
    fn a_spoilt_file_is_no_answer_and_is_replaced() {
        let directory = directory_with_a_program();
        let file = directory.path().join("accel.json");
        for spoilt in [&b"{\"boot_id\":"[..], b"", b"\xff\xff", b"[]"] {
            std::fs::write(&file, spoilt).unwrap();
            assert_eq!(recall(&file, "boot", &key(directory.path(), "max")), None);
            insert(&file, "boot", key(directory.path(), "max"), KvmProbeOutcome::Ran).unwrap();
            assert_eq!(
                recall(&file, "boot", &key(directory.path(), "max")),
                Some(KvmProbeOutcome::Ran)
            );
        }
    }

    #[test]
    fn the_file_is_bounded_and_forgets_the_oldest() {
        let directory = directory_with_a_program();
        let file = directory.path().join("accel.json");
        for number in 0..=MAX_ENTRIES {
            insert(
                &file,
                "boot",
                key(directory.path(), &number.to_string()),
                KvmProbeOutcome::Ran,
            )
            .unwrap();
        }
        assert_eq!(recall(&file, "boot", &key(directory.path(), "0")), None);
        assert!(recall(&file, "boot", &key(directory.path(), "1")).is_some());
    }
}
