//! What the API needs from its own host and never from another. Everything else goes through the service Node.

use std::time::Duration;

use plasmavmc_proto::api;
use plasmavmc_types::{BackupManifest, Claim, Inventory, PoolName, Repository, Role, VmDefaults, VmId};
use tonic::Streaming;

use crate::images::ExpectedImage;

use crate::{ApiError, Backend};

pub type BackupFileStream = futures::stream::BoxStream<'static, Result<api::BrowseBackupResponse, tonic::Status>>;

/// A trait, so that the API does not depend on QEMU, pools or the backup program.
#[tonic::async_trait]
pub trait LocalHost: std::fmt::Debug + Send + Sync {
    /// Whether the QEMU of a VM is on this host.
    fn runs_vm(&self, vm: VmId) -> bool;
    fn latest_telemetry(&self, vm: VmId) -> Option<api::agent::Telemetry>;
    /// Of all VMs on this host, with their names.
    fn all_telemetry(&self) -> Vec<(String, api::agent::Telemetry)>;
    /// Works without a quorum. Returns how many guests still execute; `None` if the host agent does not answer.
    async fn power_off_guests(&self, until_ms: u64) -> Option<usize>;
    /// Works without a quorum. Does nothing unless the guest runs on this host.
    async fn pause_guest(&self, vm: VmId) -> Result<(), ApiError>;
    /// With the certificates and the proxy of this host. `None`: the URL is not valid.
    fn http_client(&self, url: &str, timeout: Duration) -> Option<ureq::Agent>;
    fn has_pool(&self, pool: &PoolName) -> bool;
    fn image_catalogue(&self) -> Result<Vec<api::Offer>, ApiError>;
    /// What the catalogue says about VMs from this image, or else the general defaults.
    fn image_defaults(&self, image: &str) -> VmDefaults;
    /// Refuses what a pull would refuse, as far as this host can tell.
    fn expected_image(&self, request: &api::PullImageRequest) -> Result<ExpectedImage, ApiError>;
    async fn import_image(
        &self,
        backend: &Backend,
        role: Role,
        file: Streaming<api::ImportImageRequest>,
    ) -> Result<api::Operation, ApiError>;
    async fn create_repository(&self, repository: &Repository) -> Result<(), ApiError>;
    async fn open_repository(&self, repository: &Repository) -> Result<(), ApiError>;
    /// Removes a repository that was just created, and is still empty.
    async fn discard_repository(&self, repository: &Repository) -> Result<(), ApiError>;
    async fn list_backups(&self, repository: &Repository) -> Result<Inventory, ApiError>;
    /// All of a backup except the content of its disks.
    async fn describe_backup(&self, repository: &Repository, id: String) -> Result<BackupManifest, ApiError>;
    async fn browse_backup(
        &self,
        repository: &Repository,
        request: api::BrowseBackupRequest,
    ) -> Result<BackupFileStream, ApiError>;
    /// Fails if another cluster has claimed one of the VMs meanwhile.
    async fn write_claims(&self, repository: &Repository, claims: Vec<Claim>) -> Result<(), ApiError>;
    async fn verify_backup(&self, repository: &Repository, id: String) -> Result<(), ApiError>;
    async fn delete_backup(&self, repository: &Repository, id: String) -> Result<(), ApiError>;
}
