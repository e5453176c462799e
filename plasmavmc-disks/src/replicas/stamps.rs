//! Notices a pool that was restored from a backup, or replaced: see [`plasmavmc_types::PoolStamps`].
//!
//! Must never: raise the stamp of such a pool while a record still says something about the content of its copies.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use plasmavmc_core::replicas::replica::{PoolDisk, is_trusted};
use plasmavmc_core::view::ClusterView;
use plasmavmc_store::chain::chain;
use plasmavmc_store::{Entry, Key, Transaction};
use plasmavmc_types::{Copy, PoolName, VmSpec};
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::{KeeperError, Parts, on_disk};
use crate::pools::identity::replace_synced;

/// A backup that is younger than this may not be noticed.
const RAISE_EVERY: Duration = Duration::from_secs(60);
const FILE: &str = ".plasmavmc/stamp";

#[derive(Debug)]
pub(super) struct Stamps {
    parts: Arc<Parts>,
    /// One raise at a time, so that a stamp never goes back.
    raising: Mutex<()>,
}

impl Stamps {
    pub fn new(parts: Arc<Parts>) -> Self {
        let raising = Mutex::default();
        Self { parts, raising }
    }

    pub async fn keep_raising(&self) {
        loop {
            sleep(RAISE_EVERY).await;
            for pool in self.parts.cache.read(|view| self.pools_with(view, |_| true)) {
                if let Err(error) = self.raise(&pool).await {
                    tracing::debug!(%pool, error = %chain(&error), "failed to update the pool stamp");
                }
            }
        }
    }

    /// The pools in which this host has such copies.
    fn pools_with(&self, view: &ClusterView, is_meant: impl Fn(&Copy) -> bool) -> BTreeSet<PoolName> {
        let pools = view.vms.values().filter_map(|vm| {
            let copy = vm.copies.as_ref()?.value.copies.get(&self.parts.host)?;
            let record = vm.record.as_ref().filter(|_| is_meant(copy))?;
            Some(record.value.spec().own_pools())
        });
        pools.flatten().collect()
    }

    /// Whether a pool is as the store knows it.
    pub async fn check(&self, pool: &PoolName) -> Result<PoolDisk, KeeperError> {
        // The store first, because the pool may get ahead of it meanwhile.
        let stored = self.parts.cache.read(|view| {
            let stamps = view.pool_stamps.get(&self.parts.host)?;
            stamps.value.get(pool).copied()
        });
        let (_, found) = self.read(pool).await?;
        Ok(PoolDisk::of(found, stored.unwrap_or_default()))
    }

    async fn read(&self, pool: &PoolName) -> Result<(PathBuf, u64), KeeperError> {
        let (context, pool) = (Arc::clone(&self.parts.context), pool.clone());
        on_disk(move || {
            context.pools().settle(&pool)?;
            let path = context.pools().mounted(&pool)?.join(FILE);
            match fs::read_to_string(&path) {
                Ok(text) => Ok((path, text.trim().parse().unwrap_or_default())),
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok((path, 0)),
                Err(error) => Err(error.into()),
            }
        })
        .await
    }

    /// Raises the stamps of all pools of a VM.
    pub async fn raise_all(&self, spec: &VmSpec) -> Result<(), KeeperError> {
        for pool in spec.own_pools() {
            self.raise(&pool).await?;
        }
        Ok(())
    }

    /// Makes all earlier backups of a pool recognizable.
    async fn raise(&self, pool: &PoolName) -> Result<(), KeeperError> {
        let _alone = self.raising.lock().await;
        let host = self.parts.host;
        let (seen, is_relied_on) = self.parts.cache.read(|view| {
            let is_relied_on = self.pools_with(view, is_trusted).contains(pool);
            (view.pool_stamps.get(&host).cloned(), is_relied_on)
        });
        let mut stamps = seen.as_ref().map(|seen| seen.value.clone()).unwrap_or_default();
        let stamp = stamps.entry(pool.clone()).or_default();
        let (path, found) = self.read(pool).await?;
        if is_relied_on && PoolDisk::of(found, *stamp) == PoolDisk::Replaced {
            return Err(KeeperError::Restored(pool.clone()));
        }
        *stamp = found.max(*stamp).saturating_add(1);
        let text = stamp.to_string();
        on_disk(move || Ok(replace_synced(&path, text.as_bytes())?)).await?;
        let write = Transaction::new().expect_seen(Key::PoolStamps(host), seen.as_ref());
        self.parts.commit(write.put(Entry::PoolStamps(host, stamps))).await?;
        Ok(())
    }
}
