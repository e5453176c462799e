//! Blocks some calls during a rotation of the cluster's key.

use plasmavmc_core::view::ClusterView;
use plasmavmc_store::KeyRotationStep;

use crate::ClusterError;

/// Fails during a key rotation. For calls that give the cluster's key to a host, or its fingerprint to a user.
pub fn check_no_key_rotation(view: &ClusterView) -> Result<(), ClusterError> {
    let change = view.settings().key_change;
    match change.is_some_and(|change| change.step != KeyRotationStep::Done) {
        true => Err(ClusterError::KeyRotationInProgress),
        false => Ok(()),
    }
}
