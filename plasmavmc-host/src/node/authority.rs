//! Each host's part of a cluster key rotation: it accepts the new CA, and reports which one it uses.
//!
//! Must never: accept a CA that the store does not record as the offered one.

use plasmavmc_api::ApiError;
use plasmavmc_identity::Authority;
use plasmavmc_proto::node::{AuthorityRequest, AuthorityResponse};
use plasmavmc_store::KeyRotationStep;
use plasmavmc_store::chain::error_chain;

use super::LocalNode;

pub async fn handle_key_rotation(local: &LocalNode, request: &AuthorityRequest) -> Result<AuthorityResponse, ApiError> {
    if !request.ca_key.is_empty() {
        let offered = Authority::from_pem(&request.ca_certificate, &request.ca_key);
        let offered =
            offered.map_err(|problem| ApiError::invalid_field("ca_key", format!("was rejected: {problem}")))?;
        local.backend.catch_up().await?;
        trust_offered_ca(local, offered)?;
    }
    Ok(AuthorityResponse {
        shown: local.keys.active_ca().fingerprint().to_string(),
    })
}

fn trust_offered_ca(local: &LocalNode, offered: Authority) -> Result<(), ApiError> {
    let fingerprint = offered.fingerprint().to_string();
    // Locked before the store is looked at, so that an earlier offer never replaces a later one.
    let mut held = local.keys.lock();
    let change = local.backend.cache.read(|view| view.settings().key_change);
    if !change.is_some_and(|change| change.step == KeyRotationStep::Offered && change.authority == fingerprint) {
        return Err(ApiError::Contended { tries: 1 });
    }
    held.trust_next_ca(offered)
        .map_err(|error| ApiError::CannotStoreKey(error_chain(&error)))
}
