//! Notices a pool that was restored from a backup, or replaced: see [`plasmavmc_types::PoolStamps`].
//!
//! Must never: increment the stamp of such a pool while a record still trusts the content of its replicas.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_core::replicas::replica::{PoolDiskState, is_trusted};
use plasmavmc_core::view::ClusterView;
use plasmavmc_kvm::pool_fs::{self, if_exists};
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::{Entry, Key, Transaction};
use plasmavmc_types::{PoolName, Replica, VmSpec};
use tokio::sync::Mutex;
use tokio::time::sleep;

use super::{KeeperDeps, KeeperError, run_blocking};
use crate::pools::identity::replace_synced;

/// A backup that is younger than this may not be noticed.
const INCREMENT_INTERVAL: Duration = Duration::from_secs(60);
const STAMP_FILE: &str = ".plasmavmc/stamp";

#[derive(Debug)]
pub(super) struct PoolStamper {
    deps: Arc<KeeperDeps>,
    /// One increment at a time, so that a stamp never decreases.
    increment_lock: Mutex<()>,
}

impl PoolStamper {
    pub fn new(deps: Arc<KeeperDeps>) -> Self {
        let increment_lock = Mutex::default();
        Self { deps, increment_lock }
    }

    pub async fn run(&self) {
        loop {
            sleep(INCREMENT_INTERVAL).await;
            for pool in self.deps.cache.read(|view| self.pools_with_replicas(view, |_| true)) {
                if let Err(error) = self.increment(&pool).await {
                    tracing::debug!(%pool, error = %error_chain(&error), "failed to update the pool stamp");
                }
            }
        }
    }

    /// The pools in which this host has matching replicas.
    fn pools_with_replicas(&self, view: &ClusterView, is_selected: impl Fn(&Replica) -> bool) -> BTreeSet<PoolName> {
        let pools = view.vms.values().filter_map(|vm| {
            let replica = vm.replicas.as_ref()?.value.replicas.get(&self.deps.host)?;
            let record = vm.record.as_ref().filter(|_| is_selected(replica))?;
            Some(record.value.spec().own_pools())
        });
        pools.flatten().collect()
    }

    /// Whether a pool is as the store knows it.
    pub async fn verify_stamp(&self, pool: &PoolName) -> Result<PoolDiskState, KeeperError> {
        // The store first, because the pool may get ahead of it meanwhile.
        let stored = self.deps.cache.read(|view| {
            let stamps = view.pool_stamps.get(&self.deps.host)?;
            stamps.value.get(pool).copied()
        });
        let (_, found) = self.read_stamp(pool).await?;
        Ok(PoolDiskState::from_stamps(found, stored.unwrap_or_default()))
    }

    async fn read_stamp(&self, pool: &PoolName) -> Result<(PathBuf, u64), KeeperError> {
        let (context, pool) = (Arc::clone(&self.deps.context), pool.clone());
        run_blocking(move || {
            context.pools().ensure_id(&pool)?;
            let path = context.pools().mounted_dir(&pool)?.join(STAMP_FILE);
            let text = if_exists(pool_fs::read_to_string(&path))?.unwrap_or_default();
            Ok((path, text.trim().parse().unwrap_or_default()))
        })
        .await
    }

    /// Increments the stamps of all pools of a VM.
    pub async fn increment_all(&self, spec: &VmSpec) -> Result<(), KeeperError> {
        for pool in spec.own_pools() {
            self.increment(&pool).await?;
        }
        Ok(())
    }

    /// Makes all earlier backups of a pool recognizable.
    async fn increment(&self, pool: &PoolName) -> Result<(), KeeperError> {
        let _alone = self.increment_lock.lock().await;
        let host = self.deps.host;
        let (seen, is_relied_on) = self.deps.cache.read(|view| {
            let is_relied_on = self.pools_with_replicas(view, is_trusted).contains(pool);
            (view.pool_stamps.get(&host).cloned(), is_relied_on)
        });
        let mut stamps = seen.as_ref().map(|seen| seen.value.clone()).unwrap_or_default();
        let stamp = stamps.entry(pool.clone()).or_default();
        let (path, found) = self.read_stamp(pool).await?;
        if is_relied_on && PoolDiskState::from_stamps(found, *stamp) == PoolDiskState::Replaced {
            return Err(KeeperError::Restored(pool.clone()));
        }
        *stamp = found.max(*stamp).saturating_add(1);
        let text = stamp.to_string();
        run_blocking(move || Ok(replace_synced(&path, text.as_bytes())?)).await?;
        let write = Transaction::new().expect_unchanged(Key::PoolStamps(host), seen.as_ref());
        self.deps.commit(write.put(Entry::PoolStamps(host, stamps))).await?;
        Ok(())
    }
}
