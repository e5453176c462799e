//! Checks the free space of this host's pools at short intervals, so that VMs whose disks grow are paused before a pool
//! is full.
//!
//! Must never: let a pool that does not answer delay the check of another one; measure the disk below a mount point in
//! place of the pool.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use plasmavmc_core::disk_space::{FilesystemSpace, PoolSpaceMap, PoolSpaceStatus};
use plasmavmc_disks::pools::storage::{PROBE_TIMEOUT, StorageLocation};
use plasmavmc_kvm::pool_fs;
use plasmavmc_store::clock::next_tick;
use plasmavmc_types::PoolName;
use tokio::sync::watch;
use tokio::time::{sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::prepare::Provisioner;

/// A guest on a fast disk writes one gibibyte in this time, which is the space that pools keep free.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Unit of a file's block count, whatever the block size of the file system is.
pub(super) const BLOCK_BYTES: u64 = 512;

/// Publishes changes until `stop` is cancelled.
pub async fn watch_pools(provisioner: Arc<Provisioner>, sender: watch::Sender<PoolSpaceMap>, stop: CancellationToken) {
    let mut changes = provisioner.pools().subscribe();
    loop {
        let pools: BTreeMap<_, _> = provisioner.pools().locations().collect();
        sender.send_modify(|space| space.retain(|pool, _| pools.contains_key(pool)));
        let watches = pools
            .iter()
            .map(|(pool, location)| watch_pool(&provisioner, pool, location.clone(), &sender));
        tokio::select! {
            () = stop.cancelled() => return,
            Ok(()) = changes.changed() => {}
            _ = join_all(watches), if !pools.is_empty() => return,
        }
    }
}

async fn watch_pool(
    provisioner: &Arc<Provisioner>,
    pool: &PoolName,
    location: StorageLocation,
    sender: &watch::Sender<PoolSpaceMap>,
) {
    let (mut was_short, mut reported) = (false, None);
    loop {
        let due = next_tick(POLL_INTERVAL);
        let space = provisioner.storage.volume_space(&location).await.ok().flatten();
        if space.is_some_and(|now| reported.is_none_or(|reported| now.differs_much_from(reported))) {
            provisioner.has_space_changed.store(true, Ordering::Relaxed);
            reported = space;
        }
        let found = measure_pool(provisioner, pool, &location, space, was_short).await;
        if let Some(room) = &found {
            was_short = *room != PoolSpaceStatus::Enough;
        }
        sender.send_if_modified(|pools| {
            let is_new = pools.get(pool) != found.as_ref();
            match found {
                Some(room) => pools.insert(pool.clone(), room),
                None => pools.remove(pool),
            };
            is_new
        });
        sleep_until(due).await;
    }
}

/// `None` if the pool does not answer or is not mounted.
async fn measure_pool(
    provisioner: &Arc<Provisioner>,
    pool: &PoolName,
    location: &StorageLocation,
    space: Option<FilesystemSpace>,
    was_short: bool,
) -> Option<PoolSpaceStatus> {
    let space = space?;
    if !space.is_low(was_short) {
        return Some(PoolSpaceStatus::Enough);
    }
    let (provisioner, pool, directory) = (Arc::clone(provisioner), pool.clone(), location.directory.clone());
    let files =
        tokio::task::spawn_blocking(move || provisioner.pools().is_mounted(&pool).then(|| file_usage(&directory)));
    let allocated = timeout(PROBE_TIMEOUT, files).await.ok()?.ok()??;
    Some(PoolSpaceStatus::Low { space, allocated })
}

/// The space that each file in a directory takes. Files that cannot be read are left out.
fn file_usage(directory: &Path) -> BTreeMap<String, u64> {
    let files = pool_fs::read_dir(directory).into_iter().flatten().flatten();
    let taken = files.filter_map(|file| {
        let blocks = file.metadata().ok()?.blocks();
        Some((file.file_name().into_string().ok()?, blocks * BLOCK_BYTES))
    });
    taken.collect()
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;

    #[test]
    fn a_thin_file_takes_what_was_written() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("full"), vec![1; 1 << 20]).unwrap();
        let thin = File::create(directory.path().join("thin")).unwrap();
        thin.set_len(1 << 20).unwrap();
        File::open(directory.path().join("full")).unwrap().sync_all().unwrap();
        let taken = file_usage(directory.path());
        assert!(taken["full"] >= 1 << 20 && taken["thin"] < 1 << 20, "{taken:?}");
    }
}
