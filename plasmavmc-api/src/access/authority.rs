//! What has to wait while the key of the cluster is replaced.

use plasmavmc_core::view::ClusterView;
use plasmavmc_store::{KeyRotationStep, SingletonId};

use crate::ClusterError;

/// Refuses what would give the key of the cluster to a host, or its fingerprint to a user, while it is replaced.
pub fn check_no_key_rotation(view: &ClusterView) -> Result<(), ClusterError> {
    let change = view
        .config
        .get(&SingletonId)
        .and_then(|config| config.value.key_change.as_ref());
    match change.is_some_and(|change| change.step != KeyRotationStep::Done) {
        true => Err(ClusterError::KeyRotationInProgress),
        false => Ok(()),
    }
}
