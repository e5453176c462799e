//! What has to wait while the key of the cluster is replaced.

use plasmavmc_core::view::ClusterView;
use plasmavmc_store::{KeyStep, TheCluster};

use crate::ClusterError;

/// Refuses what would give the key of the cluster to a host, or its fingerprint to a user, while it is replaced.
pub fn refuse_meanwhile(view: &ClusterView) -> Result<(), ClusterError> {
    let change = view
        .config
        .get(&TheCluster)
        .and_then(|config| config.value.key_change.as_ref());
    match change.is_some_and(|change| change.step != KeyStep::Done) {
        true => Err(ClusterError::KeyChangeUnderWay),
        false => Ok(()),
    }
}
