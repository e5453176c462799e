//! Receives a package for this host.

use futures::StreamExt;
use plasmavmc_api::upgrade::opened;
use plasmavmc_proto::api::{HostPackage, SendPackageRequest};
use tonic::{Response, Status, Streaming};

use super::Host;
use crate::package::PackageError;

/// For another server.
pub async fn receive_here(
    place: &Host,
    pieces: Streaming<SendPackageRequest>,
) -> Result<Response<HostPackage>, Status> {
    let (package, pieces) = opened(pieces).await?;
    answer(
        place
            .packages
            .receive(&package.sha256, pieces.map(|piece| piece.data))
            .await,
    )
}

pub fn answer(found: Result<HostPackage, PackageError>) -> Result<Response<HostPackage>, Status> {
    found
        .map(Response::new)
        .map_err(|error| Status::failed_precondition(error.to_string()))
}
