//! Keeps a version that does not fit the cluster's feature level from running on this host.
//!
//! The level is copied into a file. So `--check-config` and the package's `preinst` refuse such a version while the
//! server that fits still runs.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use plasmavmc_api::Backend;
use plasmavmc_core::view::ClusterView;
use plasmavmc_host::agent::instance::write_json;
use plasmavmc_kvm::pool_fs::if_exists;
use plasmavmc_store::SingletonId;
use plasmavmc_types::FeatureLevel;
use tokio::time::sleep;

use crate::config::Directories;

const FILE: &str = "feature-level";
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub enum FeatureLevelError {
    #[error("{0}")]
    Mismatch(String),
    #[error("cannot read {0}: {1}. Remove that file, and the server writes it again")]
    Unreadable(PathBuf, io::Error),
    #[error("cannot remove {0}: {1}")]
    Remove(PathBuf, io::Error),
}

fn read(state: &Path) -> io::Result<Option<FeatureLevel>> {
    let bytes = if_exists(std::fs::read(state.join(FILE)))?;
    Ok(bytes.map(|bytes| serde_json::from_slice(&bytes)).transpose()?)
}

/// Compares this version with the level that this host has last seen.
pub fn check_saved(directories: &Directories) -> Result<(), FeatureLevelError> {
    if !directories.has_cluster_state() {
        return Ok(());
    }
    let state = &directories.state;
    let saved = read(state).map_err(|error| FeatureLevelError::Unreadable(state.join(FILE), error))?;
    let mismatch = saved.and_then(|level| FeatureLevel::CURRENT.mismatch(level));
    mismatch.map_or(Ok(()), |why| Err(FeatureLevelError::Mismatch(why)))
}

/// For a store from a backup, which may have an earlier level.
pub fn forget_saved(state: &Path) -> Result<(), FeatureLevelError> {
    let file = state.join(FILE);
    let removed = if_exists(std::fs::remove_file(&file));
    removed
        .map(drop)
        .map_err(|error| FeatureLevelError::Remove(file, error))
}

/// Saves each level of the cluster. Returns only if this version does not fit it.
pub async fn follow(backend: &Backend, state: &Path) -> FeatureLevelError {
    let stored = |view: &ClusterView| Some(view.config.get(&SingletonId)?.value.feature_level);
    let mut unsaved = None;
    loop {
        // A server that replays the log passes through the earlier levels.
        let caught_up = backend.catch_up().await;
        if let Some(level) = caught_up.ok().and_then(|()| backend.read_view(stored)) {
            let saved = match read(state) {
                Ok(saved) if saved == Some(level) => Ok(()),
                _ => write_json(&state.join(FILE), &level),
            };
            if let Some(why) = FeatureLevel::CURRENT.mismatch(level) {
                return FeatureLevelError::Mismatch(why);
            }
            // A full disk is no reason to stop serving. It is a problem of its own, and this is tried again.
            match saved {
                Ok(()) => drop(
                    backend
                        .wait_for(|view| stored(view).filter(|next| *next != level))
                        .await,
                ),
                Err(error) if unsaved.replace(level) != Some(level) => {
                    tracing::warn!(%error, "cannot save the feature level, so apt may not refuse an older version");
                }
                Err(_) => {}
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use plasmavmc_api::simulated::SimulatedCluster;
    use plasmavmc_store::{ClusterConfig, Key, Transaction};
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_server_saves_the_level_and_ends_at_one_that_it_does_not_have() {
        let (cluster, state) = (SimulatedCluster::with_hosts(0).await, tempfile::tempdir().unwrap());
        let mut following = Box::pin(follow(&cluster.backend, state.path()));
        assert!(timeout(10 * RETRY_INTERVAL, &mut following).await.is_err());
        assert_eq!(read(state.path()).unwrap(), Some(FeatureLevel::CURRENT));

        let config = cluster.cache.cluster_config().unwrap();
        let feature_level = FeatureLevel(FeatureLevel::CURRENT.0 + 1);
        let raised = ClusterConfig {
            feature_level,
            ..config.value
        };
        let write = Transaction::new().expect(Key::CONFIG, config.revision).put(raised);
        cluster.commit_txn(write).await;
        let ended = timeout(10 * RETRY_INTERVAL, following).await.unwrap();
        assert!(ended.to_string().contains("install the version"), "{ended}");
        assert_eq!(read(state.path()).unwrap(), Some(feature_level));
        assert!(cluster.cache.format_mismatch().is_some());
    }

    #[test]
    fn the_package_refuses_the_same_levels() {
        let state = tempfile::tempdir().unwrap();
        let script = include_str!("../../../packaging/debian/preinst");
        let script = script.replace("/var/lib/plasmavmc", state.path().to_str().unwrap());
        let is_accepted = || {
            let mut shell = std::process::Command::new("sh");
            shell.args(["-c", &script, "preinst", "upgrade"]);
            shell.output().unwrap().status.success()
        };
        assert!(is_accepted());
        std::fs::create_dir(state.path().join("chainfire")).unwrap();
        std::fs::write(state.path().join("chainfire/identity.json"), "").unwrap();
        for level in (0..FeatureLevel::CURRENT.0 + 3).map(FeatureLevel) {
            write_json(&state.path().join(FILE), &level).unwrap();
            assert_eq!(
                is_accepted(),
                FeatureLevel::CURRENT.mismatch(level).is_none(),
                "{level}"
            );
        }
    }
}
