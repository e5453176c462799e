//! The file that shows that this host uses a shared pool, and the check of the other hosts' files.
//!
//! The server writes `<pool>/.plasmavmc/<host id>`, and holds its lock for as long as it runs. QEMU uses the same kind
//! of lock on its images (open file description locks), so the probe tests exactly what VMs rely on.
//!
//! Everything here accesses the pool and may hang with its storage. Must never: write without holding the lock (a host
//! that finds the lock free and the file still changing concludes that locks do not work).

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use plasmavmc_disks::pools::identity::METADATA_DIR;
use plasmavmc_kvm::pool_fs::{self, if_exists};
use plasmavmc_types::{FileKind, HostId, InstanceNonce};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::mount;
use super::verdict::{PeerFile, PoolProbeResult, ProbeStamp};

const MAX_FILE_BYTES: u64 = 4096;

/// Content of the file. Later versions may add fields.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct ProbeFileContent {
    host: HostId,
    instance: InstanceNonce,
    writer: Uuid,
    count: u64,
    /// The pool was proven to be shared.
    is_proven: bool,
}

/// This host's file in one pool.
#[derive(Debug)]
pub struct ProbeFile {
    host: HostId,
    instance: InstanceNonce,
    pool: PathBuf,
    writer: Uuid,
    count: u64,
    /// The file, open and locked.
    locked_file: Option<File>,
}

impl ProbeFile {
    pub fn new(host: HostId, instance: InstanceNonce, pool: &Path) -> Self {
        Self {
            host,
            instance,
            pool: pool.to_owned(),
            writer: Uuid::new_v4(),
            count: 0,
            locked_file: None,
        }
    }

    /// Writes this host's file, and checks those of the others; `expected` are the hosts that should have one.
    pub fn probe(
        &mut self,
        others: &BTreeSet<HostId>,
        expected: &BTreeSet<HostId>,
        is_proven: bool,
    ) -> io::Result<PoolProbeResult> {
        let result = self.try_probe(others, expected, is_proven);
        if result.is_err() {
            // The lock may be lost because of the error, so the next check takes it again.
            self.locked_file = None;
        }
        result
    }

    fn try_probe(
        &mut self,
        others: &BTreeSet<HostId>,
        expected: &BTreeSet<HostId>,
        is_proven: bool,
    ) -> io::Result<PoolProbeResult> {
        if let Some(why) = mount::sharing_problem(&self.pool)? {
            self.locked_file = None;
            return Ok(PoolProbeResult::UnsuitableMount(why));
        }
        let directory = self.pool.join(METADATA_DIR);
        let own = directory.join(self.host.to_string());
        let still = self.locked_file.take().filter(|file| is_same_file(file, &own));
        let (file, is_proven) = match still {
            Some(file) => (file, is_proven),
            None => {
                let file = open_probe_file(&directory, &own)?;
                let proven =
                    read_probe_file(&file)?.is_some_and(|content| content.host == self.host && content.is_proven);
                (file, proven)
            }
        };
        // Locks the file even if it is already held: a storage server that was away may have lost the lock.
        if !try_lock(&file)? {
            return Ok(PoolProbeResult::OwnFileLocked);
        }
        self.write(&file, is_proven)?;
        self.locked_file = Some(file);
        let mut seen = read_peer_files(&directory, others)?;
        if expected.iter().any(|host| !seen.contains_key(host)) {
            invalidate_nfs_cache(&directory, self.writer)?;
            seen = read_peer_files(&directory, others)?;
        }
        Ok(PoolProbeResult::Completed {
            is_proven,
            others: seen,
        })
    }

    fn write(&mut self, file: &File, is_proven: bool) -> io::Result<()> {
        self.count += 1;
        let content = ProbeFileContent {
            host: self.host,
            instance: self.instance,
            writer: self.writer,
            count: self.count,
            is_proven,
        };
        let bytes = serde_json::to_vec(&content)?;
        file.write_all_at(&bytes, 0)?;
        file.set_len(bytes.len() as u64)?;
        file.sync_all()
    }
}

/// Whether the open file is still the one at this path: a file system may have been mounted or unmounted there since.
fn is_same_file(file: &File, path: &Path) -> bool {
    let (Ok(open), Ok(named)) = (file.metadata(), pool_fs::metadata(path)) else {
        return false;
    };
    (open.dev(), open.ino()) == (named.dev(), named.ino())
}

fn open_probe_file(directory: &Path, own: &Path) -> io::Result<File> {
    match pool_fs::create_dir(directory, 0o777) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
        _ => {}
    }
    pool_fs::open_or_create(own, 0o644)
}

fn read_peer_files(directory: &Path, others: &BTreeSet<HostId>) -> io::Result<BTreeMap<HostId, PeerFile>> {
    let mut seen = BTreeMap::new();
    for host in others {
        if let Some(file) = if_exists(pool_fs::open(directory.join(host.to_string())))? {
            // The content has to be read before the lock is tested: see the rule in `verdict` about files that do not
            // change.
            let content = read_probe_file(&file)?.filter(|content| content.host == *host);
            let peer_file = PeerFile {
                stamp: content.map(|content| ProbeStamp {
                    instance: content.instance,
                    writer: content.writer,
                    count: content.count,
                }),
                is_locked: is_locked(&file)?,
            };
            seen.insert(*host, peer_file);
        }
    }
    Ok(seen)
}

/// Changes the directory, so that an NFS client reads it again: it caches for up to a minute which files do not exist.
fn invalidate_nfs_cache(directory: &Path, writer: Uuid) -> io::Result<()> {
    let path = directory.join(FileKind::Temporary.name(writer, ""));
    pool_fs::open_or_create(&path, 0o666)?;
    pool_fs::remove_file(&path)
}

/// `None` if the file is only partly written, or has other content.
fn read_probe_file(file: &File) -> io::Result<Option<ProbeFileContent>> {
    let mut bytes = Vec::new();
    file.take(MAX_FILE_BYTES).read_to_end(&mut bytes)?;
    Ok(serde_json::from_slice(&bytes).ok())
}

fn whole_file_lock(kind: libc::c_int) -> libc::flock {
    libc::flock {
        l_type: kind as i16,
        l_whence: libc::SEEK_SET as i16,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    }
}

/// Tries to take the lock. Returns whether it is ours now.
fn try_lock(file: &File) -> io::Result<bool> {
    match fcntl(file, FcntlArg::F_OFD_SETLK(&whole_file_lock(libc::F_WRLCK))) {
        Ok(_) => Ok(true),
        Err(Errno::EAGAIN | Errno::EACCES) => Ok(false),
        Err(errno) => Err(errno.into()),
    }
}

/// Whether another process holds the lock. Takes no lock.
pub(super) fn is_locked(file: &File) -> io::Result<bool> {
    let mut request = whole_file_lock(libc::F_WRLCK);
    fcntl(file, FcntlArg::F_OFD_GETLK(&mut request))?;
    Ok(request.l_type != libc::F_UNLCK as i16)
}

#[cfg(test)]
mod tests;
