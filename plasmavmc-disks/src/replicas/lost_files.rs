//! Notices that files of this host's replica are gone. Nothing else would: the programs that have them open keep
//! writing to them, and those of a stopped VM are not used at all.
//!
//! It runs beside the keeper, which must not wait for a disk while its guest runs.
//!
//! Must never: take an error, or a pool that is not mounted, for a file that is gone.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_core::replicas::ReplicaSet;
use plasmavmc_core::snapshots::scrub;
use plasmavmc_core::view::ClusterView;
use plasmavmc_store::WriteError;
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::clock::{next_tick, wall_ms};
use plasmavmc_types::VmId;
use tokio::time::{sleep, timeout_at};

use super::files::ReplicaFiles;
use super::{KeeperDeps, KeeperError, KeeperShared};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Work that keeps failing must not make it spin.
const MIN_PAUSE: Duration = Duration::from_secs(1);

/// Runs until it is dropped.
pub(super) async fn watch(deps: Arc<KeeperDeps>, vm: VmId, shared: Arc<KeeperShared>) -> Infallible {
    let mut requests = deps.disks.file_check_requests();
    loop {
        // The sender lives as long as `deps`.
        let _ = timeout_at(next_tick(CHECK_INTERVAL), requests.changed()).await;
        match check(&deps, vm).await {
            Ok(()) => *shared.file_check_problem.lock() = None,
            Err(KeeperError::Io(error)) => {
                let problem = format!("the files of its replica cannot be checked: {error}");
                *shared.file_check_problem.lock() = Some(problem);
            }
            Err(KeeperError::Write(WriteError::Conflict)) => requests.mark_changed(),
            // The host reports a pool that fails, and a store that it cannot reach.
            Err(error) => tracing::debug!(%vm, error = %error_chain(&error), "check of a replica's files postponed"),
        }
        sleep(MIN_PAUSE).await;
    }
}

async fn check(deps: &Arc<KeeperDeps>, vm: VmId) -> Result<(), KeeperError> {
    let current_view = || deps.cache.read(|view| view.subset_for_vm(vm));
    if find_loss(deps, &current_view(), vm).await?.is_none() {
        return Ok(());
    }
    // A merge renames layers, so only a look with the lock counts. Asking for the lock interrupts that merge.
    let lock = deps.context.vm_locks.lock(vm).await;
    deps.disks.sync_cache().await?;
    let view = current_view();
    let Some(why) = find_loss(deps, &view, vm).await? else {
        return Ok(());
    };
    drop(lock);
    let set = ReplicaSet::for_vm(&view, vm);
    if let Some(write) = set.and_then(|set| scrub::report_lost_files(&set, deps.host, &why, wall_ms())) {
        deps.commit(write).await?;
        tracing::warn!(%vm, why, "this host has lost its replica");
    }
    Ok(())
}

async fn find_loss(deps: &Arc<KeeperDeps>, view: &ClusterView, vm: VmId) -> Result<Option<String>, KeeperError> {
    let Some(set) = ReplicaSet::for_vm(view, vm) else {
        return Ok(None);
    };
    let expected = scrub::expected_volumes(&set, deps.host);
    match set.replica(deps.host).zip(set.created_spec()) {
        Some((replica, spec)) if !expected.is_empty() => {
            let files = ReplicaFiles::find(deps, vm, spec).await?;
            files.find_lost_file(replica.id, expected).await
        }
        _ => Ok(None),
    }
}
