//! `plasmavmc.UpgradeService`: passes each call on to the host that it is about.

use std::future::ready;
use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use plasmavmc_proto::api::upgrade_service_server::UpgradeService;
use plasmavmc_proto::api::{HostPackage, Operation, PackageRequest, SendPackageRequest, UpgradeClusterRequest};
use tokio::time::timeout;
use tonic::{Code, Request, Response, Status, Streaming};

use super::caller::OnlyRead;
use super::workflows::calls;
use super::{Api, ApiError, Member, find_host};
use crate::package::PackageError;
use crate::peers;

const ANSWERS_WITHIN: Duration = Duration::from_secs(20);
/// For a whole package, and its checks.
const SENT_WITHIN: Duration = Duration::from_secs(1800);

/// The first message of a package, and all messages until the stream ends or breaks.
async fn opened(
    mut pieces: Streaming<SendPackageRequest>,
) -> Result<(PackageRequest, impl Stream<Item = SendPackageRequest> + Send + use<>), ApiError> {
    let first = timeout(ANSWERS_WITHIN, pieces.message())
        .await
        .unwrap_or(Ok(None))?
        .unwrap_or_default();
    let package = first.package.clone().ok_or_else(|| ApiError::Field {
        field: "package".to_owned(),
        problem: "is missing in the first message".to_owned(),
    })?;
    let rest = pieces.scan((), |(), piece| ready(piece.ok()));
    Ok((package, stream::iter([first]).chain(rest)))
}

/// For another server.
pub async fn receive_here(
    place: &Member,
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

/// Calls the cluster port of a host, also if it is this one.
pub async fn ask_host<F>(
    place: &Member,
    host: &str,
    within: Duration,
    call: impl FnOnce(peers::Server) -> F,
) -> Result<Response<HostPackage>, Status>
where
    F: Future<Output = Result<Response<HostPackage>, Status>> + Send,
{
    // The upgrade restarts this server too, and for a moment after that its cache is empty.
    place.backend.catch_up().await?;
    let (host, address) = place.backend.cache.read(|view| {
        let id = find_host(view, host)?;
        let found = peers::members(view).find(|(member, ..)| *member == id);
        let (_, name, address) = found.ok_or_else(|| ApiError::HostNotFound(host.to_owned()))?;
        Ok::<_, ApiError>((name.to_string(), address.clone()))
    })?;
    let status = match peers::ask(&place.tls.connects, &address, within, call).await {
        Ok(package) => return Ok(Response::new(HostPackage { host, ..package })),
        Err(status) => status,
    };
    let (code, why) = match status.code() {
        Code::Unimplemented => (
            Code::FailedPrecondition,
            "its version is too old for this: install the package there by hand",
        ),
        Code::FailedPrecondition => (Code::FailedPrecondition, status.message()),
        _ => (Code::Unavailable, status.message()),
    };
    let message = format!("host {host}: {why}");
    Err(ApiError::Elsewhere { code, message }.into())
}

#[tonic::async_trait]
impl UpgradeService for Api {
    async fn upgrade_cluster(&self, request: Request<UpgradeClusterRequest>) -> Result<Response<Operation>, Status> {
        calls::upgrade(self, request).await
    }

    async fn send_package(
        &self,
        request: Request<Streaming<SendPackageRequest>>,
    ) -> Result<Response<HostPackage>, Status> {
        let (package, pieces) = opened(request.into_inner()).await?;
        let call = |mut server: peers::Server| async move { server.send_package(pieces).await };
        ask_host(&*self.place()?, &package.id, SENT_WITHIN, call).await
    }

    async fn install_package(&self, request: Request<PackageRequest>) -> Result<Response<HostPackage>, Status> {
        let package = request.get_ref().clone();
        let call = |mut server: peers::Server| async move { server.install_package(package).await };
        ask_host(&*self.place()?, &request.get_ref().id, ANSWERS_WITHIN, call).await
    }

    async fn get_package(&self, request: Request<PackageRequest>) -> Result<Response<HostPackage>, Status> {
        let package = request.get_ref().clone();
        let call = |mut server: peers::Server| async move { server.get_package(package).await };
        let mut answer = ask_host(&*self.place()?, &request.get_ref().id, ANSWERS_WITHIN, call).await?;
        answer.extensions_mut().insert(OnlyRead);
        Ok(answer)
    }
}
