//! Receives a package for this host.

use futures::StreamExt;
use plasmavmc_api::error::{RpcResult, to_rpc_result};
use plasmavmc_api::upgrade::open_package_stream;
use plasmavmc_proto::api::{HostPackage, SendPackageRequest};
use tonic::{Status, Streaming};

use super::LocalNode;
use crate::package::PackageError;

/// For another server.
pub async fn receive_package(local: &LocalNode, pieces: Streaming<SendPackageRequest>) -> RpcResult<HostPackage> {
    let (package, pieces) = open_package_stream(pieces).await?;
    let data = pieces.map(|piece| piece.data);
    to_response(local.packages.receive(&package, data).await)
}

pub fn to_response(result: Result<HostPackage, PackageError>) -> RpcResult<HostPackage> {
    to_rpc_result(result.map_err(|error| Status::failed_precondition(error.to_string())))
}
