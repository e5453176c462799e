//! Claim files beside the disks of a leased VM. They record which host starts it, and under which incarnation.
//!
//! ```text
//!   <pool>/<vm>.claims/7       {host, instance, boot}: written under a temporary name, synced, then linked
//!                     /8       the highest number wins; claims are never overwritten
//! ```
//! A host that is cut off from the cluster may still reach its storage. If a VM that it holds frozen was started
//! elsewhere, its guard finds a higher number there. This proves that the frozen QEMU may be killed, which releases the
//! locks of the disks. So a host claims a VM before it touches any disk: it has to wait for those locks, and without
//! the claim it could wait forever.
//!
//! Must never: start a VM below the highest number; overwrite a claim; accept another host's claim as ours, or a
//! partial file as a claim (a claim gets its final name only when it is complete and synced, so a crash leaves no
//! partial claim).

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use plasmavmc_guard::claims::parse_claim_number;
use plasmavmc_kvm::pool_fs::{self, if_exists};
use plasmavmc_types::{BootId, FileKind, HostId, Incarnation, InstanceNonce, VmId};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::instance::HostInstance;

/// Number of older claims to keep, for people who investigate what happened.
const MAX_OLD_CLAIMS: usize = 3;
const MAX_CLAIM_BYTES: u64 = 4096;
/// Suffix of an incomplete claim: `7.<unique>.new`. Readers do not parse it as a number.
const TEMP_SUFFIX: &str = "new";

/// The host and the instance that create the claims.
#[derive(Debug)]
pub struct Claimant {
    pub host: HostId,
    pub instance: HostInstance,
}

/// Content of a claim file. Later versions may add fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct ClaimFile {
    host: HostId,
    instance: InstanceNonce,
    boot_id: BootId,
}

/// Why a VM cannot be claimed.
#[derive(Debug, thiserror::Error)]
pub enum ClaimError {
    /// The VM was placed on another host since. Usually this host has not received that update yet, and the error goes
    /// away.
    #[error(
        "{} contains a claim by incarnation {higher}, but this is incarnation {own}: the VM has since been started on \
         another host. If the cluster was restored from a backup and the VM is not running anywhere, remove that file",
        directory.display()
    )]
    Superseded {
        directory: PathBuf,
        own: Incarnation,
        higher: Incarnation,
    },
    /// Each incarnation is given to one host, once, so this error does not go away by itself.
    #[error(
        "{} is claimed by {holder}, not by this instance of this host: the incarnation number was \
         assigned twice. Make sure that the VM is not running there, then remove that file",
        path.display()
    )]
    HeldByOther { path: PathBuf, holder: String },
    #[error("cannot {action} {}", path.display())]
    Io {
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
}

impl ClaimError {
    /// Whether a retry with nothing changed would fail in the same way.
    pub fn is_permanent(&self) -> bool {
        matches!(self, Self::HeldByOther { .. })
    }
}

/// The directories that hold the claims of a VM in these pools. May hang with their storage.
pub fn directories(pools: &[PathBuf], vm: VmId) -> Result<Vec<String>, ClaimError> {
    // Two pools may be the same directory.
    let mut directories = BTreeSet::new();
    for pool in pools {
        let pool = pool_fs::canonicalize_pool(pool).map_err(io_error("find", pool))?;
        directories.insert(claims_dir(&pool, vm));
    }
    let text = |directory: PathBuf| {
        let text = directory.to_str().map(str::to_owned);
        text.ok_or_else(|| io_error("name", &directory)(io::ErrorKind::InvalidFilename.into()))
    };
    directories.into_iter().map(text).collect()
}

impl Claimant {
    /// Claims a VM in these pools, and returns the directories that hold the claims. Accesses the pools, so it may hang
    /// with their storage.
    pub fn claim(&self, pools: &[PathBuf], vm: VmId, own: Incarnation) -> Result<Vec<String>, ClaimError> {
        let directories = directories(pools, vm)?;
        for directory in &directories {
            self.claim_in_directory(Path::new(directory), own)?;
        }
        Ok(directories)
    }

    fn claim_in_directory(&self, directory: &Path, own: Incarnation) -> Result<(), ClaimError> {
        match pool_fs::create_dir(directory, 0o777) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                return Err(io_error("create", directory)(error));
            }
            // Syncs an existing directory too: the process that created it may have crashed before its sync.
            _ => sync_directory(directory.parent().unwrap_or(Path::new("/")))?,
        }
        check_not_superseded(directory, own)?;
        let path = directory.join(own.to_string());
        let is_made = self.create_claim(directory, &path, own)?;
        sync_directory(directory)?;
        if !is_made {
            self.check_ownership(&path)?;
        }
        // Another host may have created a higher claim meanwhile.
        check_not_superseded(directory, own)?;
        prune(directory, own);
        Ok(())
    }

    /// Returns whether this call created the claim. If not, there already was one.
    fn create_claim(&self, directory: &Path, path: &Path, own: Incarnation) -> Result<bool, ClaimError> {
        let claim = ClaimFile {
            host: self.host,
            instance: self.instance.life.nonce,
            boot_id: self.instance.life.boot_id,
        };
        let unfinished = directory.join(format!("{own}.{}.{TEMP_SUFFIX}", Uuid::new_v4()));
        let write = || -> io::Result<()> {
            let mut file = pool_fs::create_new(&unfinished, 0o666)?;
            file.write_all(&serde_json::to_vec(&claim)?)?;
            file.sync_all()
        };
        let linked = match write() {
            Err(source) => Err(io_error("write", &unfinished)(source)),
            Ok(()) => match pool_fs::hard_link(&unfinished, path) {
                Ok(()) => Ok(true),
                // The claim exists, or a storage server answered a repeated request. The caller checks its content
                // either way.
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
                Err(source) => Err(io_error("create", path)(source)),
            },
        };
        // If this fails, `tidy` removes the file later.
        let _ = pool_fs::remove_file(&unfinished);
        linked
    }

    /// Checks that an existing claim is ours: from this instance, or from an earlier boot of this machine.
    fn check_ownership(&self, path: &Path) -> Result<(), ClaimError> {
        let mut bytes = Vec::new();
        let file = pool_fs::open(path).map_err(io_error("open", path))?;
        file.take(MAX_CLAIM_BYTES)
            .read_to_end(&mut bytes)
            .map_err(io_error("read", path))?;
        let held_by_other = |holder: String| {
            let path = path.to_owned();
            Err(ClaimError::HeldByOther { path, holder })
        };
        let Ok(claim) = serde_json::from_slice::<ClaimFile>(&bytes) else {
            return held_by_other("an unknown host (the file is unreadable)".to_owned());
        };
        let life = &self.instance.life;
        let is_this_boot = claim.instance == life.nonce && claim.boot_id == life.boot_id;
        if claim.host == self.host && (is_this_boot || self.instance.supersedes(claim.instance, claim.boot_id)) {
            return Ok(());
        }
        held_by_other(format!("host {}, instance {}", claim.host, claim.instance))
    }
}

/// Removes the claims of a deleted VM. May hang with the pool's storage.
pub fn remove_all(pool: &Path, vm: VmId) -> io::Result<()> {
    // Every host of the cluster does this, so the directory may be gone already.
    if_exists(pool_fs::remove_dir_all(claims_dir(pool, vm))).map(drop)
}

fn claims_dir(pool: &Path, vm: VmId) -> PathBuf {
    pool.join(FileKind::Claims.name(vm, ""))
}

fn check_not_superseded(directory: &Path, own: Incarnation) -> Result<(), ClaimError> {
    let highest = claimed_incarnations(directory)
        .map_err(io_error("list", directory))?
        .pop_last();
    match highest.map(Incarnation::from_raw).filter(|highest| *highest > own) {
        Some(higher) => Err(ClaimError::Superseded {
            directory: directory.to_owned(),
            own,
            higher,
        }),
        None => Ok(()),
    }
}

/// The numbers of all claims, parsed in the same way as by the guard.
fn claimed_incarnations(directory: &Path) -> io::Result<BTreeSet<u64>> {
    let mut numbers = BTreeSet::new();
    for entry in pool_fs::read_dir(directory)? {
        let entry = entry?;
        if let Some(number) = entry.file_name().to_str().and_then(parse_claim_number)
            && entry.file_type()?.is_file()
        {
            numbers.insert(number);
        }
    }
    Ok(numbers)
}

/// Removes old claims, and incomplete files that crashes left behind. Our own claim exists by now, so no incomplete
/// file up to its number can still become a valid claim. Files that cannot be removed do no harm.
fn prune(directory: &Path, own: Incarnation) {
    let Ok(mut below) = claimed_incarnations(directory) else {
        return;
    };
    below.retain(|number| *number < own.get());
    let surplus = below.len().saturating_sub(MAX_OLD_CLAIMS);
    let old = below
        .iter()
        .take(surplus)
        .map(|number| directory.join(number.to_string()));
    let entries = pool_fs::read_dir(directory).into_iter().flatten().flatten();
    let unfinished = entries.filter(|entry| {
        let name = entry.file_name();
        let number = name.to_str().and_then(temp_file_incarnation);
        number.is_some_and(|number| number <= own.get())
    });
    for path in old.chain(unfinished.map(|entry| entry.path())) {
        if let Err(error) = pool_fs::remove_file(&path) {
            tracing::debug!(file = %path.display(), %error, "failed to remove an old claim");
        }
    }
}

fn temp_file_incarnation(name: &str) -> Option<u64> {
    let (number, rest) = name.split_once('.')?;
    rest.ends_with(TEMP_SUFFIX).then(|| parse_claim_number(number))?
}

fn sync_directory(directory: &Path) -> Result<(), ClaimError> {
    let synced = pool_fs::open(directory).and_then(|open| open.sync_all());
    synced.map_err(io_error("sync", directory))
}

fn io_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> ClaimError {
    let path = path.to_owned();
    move |source| ClaimError::Io { action, path, source }
}

#[cfg(test)]
mod tests;
