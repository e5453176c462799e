//! What this host does for the API of any server, including its own.

mod authority;
mod browse;
mod connect;
mod console;
mod details;
mod drill;
mod guests;
mod history;
mod images;
mod listings;
mod power;
mod report;
mod service;
mod telemetry;
mod upgrade;
mod volumes;

use plasmavmc_api::transfer::TransferStream;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

use plasmavmc_backup_protocol::WorkerRequest;
use plasmavmc_disks::backup_worker::{BackupWorker, WorkerSetup};
use plasmavmc_identity::Keyring;
use plasmavmc_images::catalogue::Catalogue;
use plasmavmc_images::import::SourceFormat;
use plasmavmc_kvm::machine::QemuPhase;
use plasmavmc_proto::api;
use plasmavmc_store::chain::error_chain;
use plasmavmc_types::{BackupManifest, Claim, Inventory, PoolName, Repository, Role, VmDefaults, VmId};
use tonic::Streaming;

use crate::agent::pool_volumes::PoolVolumes;
use crate::agent::{ConsoleHub, GuestAgentInstaller};
use plasmavmc_api::images::ExpectedImage;
use plasmavmc_api::{ApiError, Backend, LocalHost};
use plasmavmc_disks::images::ImageManager;

pub use details::HostInspector;
pub use drill::clean_up as clean_up_after_drills;
pub use history::UsageRecorder;
pub use listings::BackupListings;
pub use service::NodeService;

/// The parts are behind a trait object, which halves the time to compile the calls: see [`plasmavmc_api::Member`].
pub struct LocalNode(Box<dyn Deref<Target = LocalNodeInner> + Send + Sync>);

#[derive(Debug)]
pub struct LocalNodeInner {
    pub backend: Backend,
    pub node: chainfire::node::Node,
    pub keys: Arc<Keyring>,
    pub consoles: ConsoleHub,
    pub backup_listings: BackupListings,
    pub installer: GuestAgentInstaller,
    pub devices: crate::devices::HostDevices,
    /// `None` on a witness.
    pub images: Option<ImageManager>,
    /// `None` on a witness.
    pub volumes: Option<PoolVolumes>,
    /// `None` on a witness.
    pub departure: Option<crate::agent::LocalShutdown>,
    /// `None` on a witness.
    pub keepers: Option<crate::agent::Keepers>,
    /// `None` on a witness.
    pub disks: Option<plasmavmc_disks::layers::DiskManager>,
    /// `None` on a witness.
    pub session_refusal: Option<tokio::sync::watch::Receiver<Option<String>>>,
    pub packages: crate::package::PackageInstaller,
    pub recorder: UsageRecorder,
    pub inspector: HostInspector,
    pub power_command: Option<std::path::PathBuf>,
}

impl LocalNode {
    /// A witness has no cache.
    fn worker_setup(&self) -> WorkerSetup {
        let disks = self.disks.as_ref();
        disks.map(|it| it.context.backup_workers.clone()).unwrap_or_default()
    }

    fn find_vm(&self, reference: &str) -> Result<VmId, ApiError> {
        self.backend.cache.read(|view| self.backend.find_vm(view, reference))
    }
}

impl From<LocalNodeInner> for LocalNode {
    fn from(parts: LocalNodeInner) -> Self {
        Self(Box::new(Box::new(parts)))
    }
}

impl Deref for LocalNode {
    type Target = LocalNodeInner;

    fn deref(&self) -> &LocalNodeInner {
        &self.0
    }
}

impl fmt::Debug for LocalNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.deref().fmt(f)
    }
}

#[tonic::async_trait]
impl LocalHost for LocalNode {
    fn runs_vm(&self, vm: VmId) -> bool {
        self.consoles.machine(vm).is_ok()
    }

    fn latest_telemetry(&self, vm: VmId) -> Option<api::agent::Telemetry> {
        telemetry::latest_report(self, vm)
    }

    fn all_telemetry(&self) -> Vec<(String, api::agent::Telemetry)> {
        telemetry::list(self)
    }

    async fn power_off_guests(&self, until_ms: u64) -> Option<usize> {
        match &self.departure {
            Some(departure) => departure.request(until_ms).await,
            None => Some(0),
        }
    }

    async fn pause_guest(&self, vm: VmId) -> Result<(), ApiError> {
        let Ok(machine) = self.consoles.machine(vm) else {
            return Ok(());
        };
        let is_running = matches!(machine.state().borrow().phase, QemuPhase::Running);
        if is_running {
            let paused = machine.pause().await;
            paused.map_err(|error| ApiError::Internal(error_chain(&error)))?;
        }
        Ok(())
    }

    fn http_client(&self, url: &str, timeout: Duration) -> Option<ureq::Agent> {
        plasmavmc_images::fetch::http_client(url, timeout).ok()
    }

    fn has_pool(&self, pool: &PoolName) -> bool {
        self.images.as_ref().is_some_and(|images| images.has_pool(pool))
    }

    fn image_catalogue(&self) -> Result<Vec<api::Offer>, ApiError> {
        let offers = self.images.as_ref().ok_or(ApiError::Witness)?.catalogue().images();
        Ok(offers
            .map(|offer| api::Offer {
                name: offer.name.to_string(),
                title: offer.title.clone(),
                url: offer.url.clone(),
                user: offer.user.to_string(),
                iso: offer.format == SourceFormat::Iso,
                unverified: offer.checksums.is_none() && offer.sha256.is_none(),
            })
            .collect())
    }

    fn image_defaults(&self, image: &str) -> VmDefaults {
        let built_in = || Catalogue::load(None).ok();
        let catalogue = self.images.as_ref().map(|it| it.catalogue().clone()).or_else(built_in);
        let defaults = || Some(catalogue?.find(&image.parse().ok()?)?.vm.clone());
        defaults().unwrap_or_default()
    }

    fn expected_image(&self, request: &api::PullImageRequest) -> Result<ExpectedImage, ApiError> {
        images::expected_image(self, request)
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
        Ok(BackupWorker::run_request(repository, &WorkerSetup::default(), WorkerRequest::Create).await?)
    }

    async fn open_repository(&self, repository: &Repository) -> Result<(), ApiError> {
        Ok(BackupWorker::run_request(repository, &WorkerSetup::default(), WorkerRequest::Open).await?)
    }

    async fn discard_repository(&self, repository: &Repository) -> Result<(), ApiError> {
        Ok(BackupWorker::run_request(repository, &WorkerSetup::default(), WorkerRequest::Discard).await?)
    }

    async fn list_backups(&self, repository: &Repository) -> Result<Inventory, ApiError> {
        let owned = repository.clone();
        let setup = self.worker_setup();
        let list = async move { Ok(BackupWorker::list(&owned, &setup).await?) };
        self.backup_listings.share(repository, list).await
    }

    async fn describe_backup(&self, repository: &Repository, id: String) -> Result<BackupManifest, ApiError> {
        Ok(BackupWorker::open_backup(repository, &self.worker_setup(), &id)
            .await?
            .1)
    }

    async fn browse_backup(
        &self,
        repository: &Repository,
        request: api::BrowseBackupRequest,
    ) -> Result<TransferStream<api::BrowseBackupResponse>, ApiError> {
        browse::open(repository, &self.worker_setup(), request).await
    }

    async fn write_claims(&self, repository: &Repository, claims: Vec<Claim>) -> Result<(), ApiError> {
        Ok(BackupWorker::run_request(repository, &self.worker_setup(), WorkerRequest::Claim(claims)).await?)
    }

    async fn verify_backup(&self, repository: &Repository, id: String) -> Result<(), ApiError> {
        Ok(BackupWorker::run_request(
            repository,
            &self.worker_setup().without_cache(),
            WorkerRequest::Verify { id },
        )
        .await?)
    }

    async fn delete_backup(&self, repository: &Repository, id: String) -> Result<(), ApiError> {
        Ok(BackupWorker::run_request(repository, &WorkerSetup::default(), WorkerRequest::Delete { id }).await?)
    }
}
