//! What this host does for the API of any server, including its own.

mod authority;
mod connect;
mod console;
mod guests;
mod images;
mod service;
mod telemetry;
mod upgrade;
mod volumes;

use plasmavmc_disks::operations::repository_error;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_identity::Keyring;
use plasmavmc_proto::api;
use plasmavmc_storage::backups::{Request, Worker};
use plasmavmc_types::{Backup, PoolName, Repository, Role, Saved, VmId};
use tonic::Streaming;

use crate::agent::pool_volumes::PoolVolumes;
use crate::agent::{ConsoleHub, Installer};
use plasmavmc_api::images::Expected;
use plasmavmc_api::{ApiError, Backend, LocalHost};
use plasmavmc_disks::images::Images;

pub use service::NodeService;

/// The parts are behind a trait object, which halves the time to compile the calls: see [`plasmavmc_api::Member`].
pub struct Host(Box<dyn Deref<Target = HostParts> + Send + Sync>);

#[derive(Debug)]
pub struct HostParts {
    pub backend: Backend,
    pub node: chainfire::node::Node,
    pub keys: Arc<Keyring>,
    pub consoles: ConsoleHub,
    pub installer: Installer,
    /// `None` on a witness.
    pub images: Option<Images>,
    /// `None` on a witness.
    pub volumes: Option<PoolVolumes>,
    /// `None` on a witness.
    pub departure: Option<crate::agent::LocalDeparture>,
    /// `None` on a witness.
    pub keepers: Option<crate::agent::Keepers>,
    /// `None` on a witness.
    pub disks: Option<plasmavmc_disks::layers::Disks>,
    pub packages: crate::package::Packages,
}

impl From<HostParts> for Host {
    fn from(parts: HostParts) -> Self {
        Self(Box::new(Box::new(parts)))
    }
}

impl Deref for Host {
    type Target = HostParts;

    fn deref(&self) -> &HostParts {
        &self.0
    }
}

impl fmt::Debug for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.deref().fmt(f)
    }
}

#[tonic::async_trait]
impl LocalHost for Host {
    fn runs(&self, vm: VmId) -> bool {
        self.consoles.machine(vm).is_ok()
    }

    fn latest_telemetry(&self, vm: VmId) -> Option<api::agent::Telemetry> {
        telemetry::latest(self, vm)
    }

    fn all_telemetry(&self) -> Vec<(String, api::agent::Telemetry)> {
        telemetry::all_here(self)
    }

    async fn power_off_guests(&self, until_ms: u64) -> Option<usize> {
        match &self.departure {
            Some(departure) => departure.request(until_ms).await,
            None => Some(0),
        }
    }

    fn http_client(&self, url: &str, timeout: Duration) -> Option<ureq::Agent> {
        plasmavmc_storage::fetch::agent(url, timeout).ok()
    }

    fn has_pool(&self, pool: &PoolName) -> bool {
        self.images.as_ref().is_some_and(|images| images.has_pool(pool))
    }

    fn image_offers(&self) -> Result<Vec<api::Offer>, ApiError> {
        let offers = self.images.as_ref().ok_or(ApiError::Witness)?.catalogue().offers();
        Ok(offers
            .map(|offer| api::Offer {
                name: offer.name.to_string(),
                title: offer.title.clone(),
                url: offer.url.clone(),
                user: offer.user.to_string(),
            })
            .collect())
    }

    fn expected_image(&self, request: &api::PullImageRequest) -> Result<Expected, ApiError> {
        images::expected(self, request)
    }

    async fn import_image(
        &self,
        backend: &Backend,
        role: Role,
        file: Streaming<api::ImportImageRequest>,
    ) -> Result<api::Operation, ApiError> {
        images::import(self, backend, file, role).await
    }

    async fn create_repository(&self, repository: &Repository) -> Result<(), ApiError> {
        Worker::start(repository, Request::Create)
            .await
            .map_err(repository_error)?
            .receive()
            .await
            .map_err(repository_error)
            .map(drop)
    }

    async fn list_backups(&self, repository: &Repository) -> Result<Vec<Backup>, ApiError> {
        Worker::start(repository, Request::List)
            .await
            .map_err(repository_error)?
            .backups()
            .await
            .map_err(repository_error)
    }

    async fn describe_backup(&self, repository: &Repository, id: String) -> Result<Saved, ApiError> {
        Worker::start(repository, Request::Read { id, with_disks: false })
            .await
            .map_err(repository_error)?
            .saved()
            .await
            .map_err(repository_error)
    }

    async fn delete_backup(&self, repository: &Repository, id: String) -> Result<(), ApiError> {
        Worker::start(repository, Request::Delete { id })
            .await
            .map_err(repository_error)?
            .done()
            .await
            .map_err(repository_error)
    }
}
