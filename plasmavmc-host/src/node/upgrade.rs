//! Receives a package for this host.

use futures::StreamExt;
use plasmavmc_api::upgrade::open_package_stream;
use plasmavmc_proto::api::{HostPackage, SendPackageRequest};
use tonic::{Response, Status, Streaming};

use super::LocalNode;
use crate::package::PackageError;

/// For another server.
pub async fn receive(
    local: &LocalNode,
    pieces: Streaming<SendPackageRequest>,
) -> Result<Response<HostPackage>, Status> {
    let (package, pieces) = open_package_stream(pieces).await?;
    to_response(
        local
            .packages
            .receive(&package.sha256, pieces.map(|piece| piece.data))
            .await,
    )
}

pub fn to_response(result: Result<HostPackage, PackageError>) -> Result<Response<HostPackage>, Status> {
    result
        .map(Response::new)
        .map_err(|error| Status::failed_precondition(error.to_string()))
}
