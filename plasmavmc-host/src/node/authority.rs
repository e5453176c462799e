//! The part of a replacement of the cluster's key that every host answers: it takes the new authority, and says which
//! one it uses.
//!
//! Must never: take an authority that the store does not name as the offered one.

use plasmavmc_api::ApiError;
use plasmavmc_identity::Authority;
use plasmavmc_proto::node::{AuthorityRequest, AuthorityResponse};
use plasmavmc_store::KeyStep;
use plasmavmc_store::chain::chain;

use super::Host;

pub async fn answer(place: &Host, request: &AuthorityRequest) -> Result<AuthorityResponse, ApiError> {
    if !request.ca_key.is_empty() {
        let offered = Authority::from_pem(&request.ca_certificate, &request.ca_key);
        let offered = offered.map_err(|problem| ApiError::Field {
            field: "ca_key".to_owned(),
            problem: format!("was rejected: {problem}"),
        })?;
        place.backend.catch_up().await?;
        accept(place, offered)?;
    }
    Ok(AuthorityResponse {
        shown: place.keys.shown().fingerprint().to_string(),
    })
}

fn accept(place: &Host, offered: Authority) -> Result<(), ApiError> {
    let fingerprint = offered.fingerprint().to_string();
    // Locked before the store is looked at, so that an earlier offer never replaces a later one.
    let mut held = place.keys.lock();
    let change = place.backend.cache.read(|view| view.settings().key_change);
    if !change.is_some_and(|change| change.step == KeyStep::Offered && change.authority == fingerprint) {
        return Err(ApiError::Contended { tries: 1 });
    }
    held.accept(offered)
        .map_err(|error| ApiError::CannotStoreKey(chain(&error)))
}
