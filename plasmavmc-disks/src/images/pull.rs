//! Gets images from outside, or from a disk of a VM. Each pull is an operation.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt;
use futures::future::BoxFuture;
use plasmavmc_core::images::SourceDisk;
use plasmavmc_core::operations::workflow::requester_permissions;
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::volumes::{drop_image, record_pending_image};
use plasmavmc_images::fetch;
use plasmavmc_images::fetch::{Checksum, FetchError};
use plasmavmc_images::import::{ConvertedImage, ImportError, ImportedImage, SourceFormat, TargetPool, import};
use plasmavmc_kvm::pool_fs;
use plasmavmc_kvm::refused::PreflightError;
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Key, ProgressReporter, RunningOperation, StoreError, Transaction, failpoint};
use plasmavmc_types::{
    Code, Image, ImageDigest, ImageName, LabelKey, LabelValue, Operation, OperationError, PoolName, Progress, Reason,
    Task, UserName,
};
use sha2::digest::DynDigest;
use tokio::io::AsyncWriteExt;
use tokio::sync::{MutexGuard, OwnedMutexGuard};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::ImageManager;
use crate::pools::identity::PoolError;
use crate::pools::storage::StorageUnresponsive;

/// How often a download checks the free space of its pool.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// An upload checks the free space of its pool after so many bytes.
const SPACE_CHECK_BYTES: u64 = 4 << 20;
/// Free space that a pull leaves in a pool.
pub(super) const KEEP_FREE_BYTES: u64 = 1 << 30;

/// An image to get.
#[derive(Debug)]
pub struct ImagePull {
    pub image: ImageName,
    pub pool: PoolName,
    pub source: PullSource,
    pub format: SourceFormat,
    pub user: Option<UserName>,
    /// Whether to replace an image of this name that has a different source.
    pub replaces: bool,
}

impl ImagePull {
    pub fn task(&self) -> Task {
        let (image, source, pool) = (
            self.image.clone(),
            self.source.description().to_owned(),
            self.pool.clone(),
        );
        match &self.source {
            PullSource::Disk { original, .. } => Task::CreateImage {
                image,
                source,
                pool,
                vm: original.vm,
                reads_snapshot: original.seal.is_some(),
            },
            PullSource::Url(_) | PullSource::Uploaded { .. } => Task::PullImage { image, source, pool },
        }
    }

    /// Refuses to replace an image unless requested. Identical content is allowed, because a client may retry. So is
    /// the same URL: it is a newer version.
    fn check_may_replace(&self, view: &ClusterView, digest: ImageDigest) -> Result<(), PullError> {
        let is_newer = |existing: &Image| matches!(&self.source, PullSource::Url(from) if from.url == existing.source);
        let is_replaceable = |existing: &Image| self.replaces || existing.digest == digest || is_newer(existing);
        match view.images.get(&self.image) {
            Some(existing) if !is_replaceable(&existing.value) => Err(PullError::NameTaken(self.image.clone())),
            _ => Ok(()),
        }
    }

    pub(super) fn image(&self, imported: ImportedImage, published: String) -> Image {
        Image {
            name: self.image.clone(),
            digest: imported.digest,
            size_mb: imported.size_mb,
            file_bytes: imported.file_bytes,
            source: self.source.description().to_owned(),
            published,
            user: self.user.clone(),
            created_at_ms: wall_ms(),
            iso: self.format == SourceFormat::Iso,
            owner: None,
        }
    }

    /// Limited users download only what publishers offer, which is for everybody.
    fn owner(
        &self,
        view: &ClusterView,
        operation: &Operation,
    ) -> Result<Option<(LabelKey, LabelValue)>, OperationError> {
        if matches!(self.source, PullSource::Url(_)) {
            return Ok(None);
        }
        let (_, scope) = requester_permissions(view, operation.requester.as_ref(), wall_ms())?;
        Ok(scope.label())
    }
}

#[derive(Debug)]
pub enum PullSource {
    Url(Download),
    /// A file that a client has sent.
    Uploaded {
        file: UploadedFile,
        from: String,
    },
    /// A disk of a VM, on this host.
    Disk {
        original: Box<SourceDisk>,
        from: String,
    },
}

/// A file to download.
#[derive(Debug, Clone)]
pub struct Download {
    pub url: String,
    /// The publisher's list of checksums.
    pub checksums: Option<String>,
    pub checksum: Option<Checksum>,
}

impl PullSource {
    fn description(&self) -> &str {
        match self {
            Self::Url(download) => &download.url,
            Self::Uploaded { from, .. } | Self::Disk { from, .. } => from,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum PullError {
    #[error("pool {0} not found, or its host is unreachable")]
    NoPool(PoolName),
    #[error(transparent)]
    Pool(#[from] PoolError),
    #[error("image {0} is already being pulled or created: wait for that operation to finish, or cancel it")]
    InProgress(ImageName),
    #[error("a different image named {0} already exists: choose another name, or replace the image")]
    NameTaken(ImageName),
    #[error("{0}: try again when the storage responds, or specify another pool")]
    Unresponsive(#[from] StorageUnresponsive),
    #[error(transparent)]
    Fetch(#[from] FetchError),
    #[error(transparent)]
    Import(#[from] ImportError),
    #[error(transparent)]
    Disk(#[from] PreflightError),
    #[error("cannot write the file to {}", path.display())]
    File { path: PathBuf, source: std::io::Error },
    #[error("received {found} bytes, expected {expected}: upload the file again")]
    Size { expected: u64, found: u64 },
    #[error("the file has checksum {found}, expected {expected}: it is corrupt or the wrong file")]
    Checksum { expected: Checksum, found: Checksum },
    #[error("cannot store the image record")]
    Store(#[from] StoreError),
    #[error(transparent)]
    Operation(#[from] OperationError),
}

impl PullError {
    fn to_operation_error(&self) -> OperationError {
        let reason = match self {
            Self::Operation(error) => return error.clone(),
            Self::Fetch(FetchError::WrongChecksum { .. }) => Reason::WrongChecksum,
            Self::Fetch(FetchError::NotFound { .. }) => Reason::UrlNotFound,
            Self::Fetch(_) => Reason::NotDownloaded,
            Self::Import(_) => Reason::ImageRefused,
            Self::Disk(_) => Reason::DiskNotRead,
            Self::NameTaken(_) => {
                return Reason::ImageNameTaken
                    .error(error_chain(self))
                    .with_code(Code::FailedPrecondition);
            }
            _ => Reason::NotPulled,
        };
        reason.error(error_chain(self))
    }
}

/// A file that a client has sent, in the pool where it will be imported. Dropping it removes the file.
#[derive(Debug)]
pub struct UploadedFile(PathBuf);

impl Drop for UploadedFile {
    fn drop(&mut self) {
        // If this fails, the cleaner removes it later.
        let _ = pool_fs::remove_file(&self.0);
    }
}

/// A file that a client is sending.
pub struct ImageUpload {
    images: ImageManager,
    pool: PoolName,
    received: UploadedFile,
    file: tokio::fs::File,
    bytes: u64,
    announced_bytes: u64,
    /// The checksum that the client has stated, and the hash of what has arrived.
    check: Option<(Checksum, Box<dyn DynDigest + Send + Sync>)>,
}

impl ImageUpload {
    pub async fn write(&mut self, data: Vec<u8>) -> Result<(), PullError> {
        let before = self.bytes;
        self.bytes += data.len() as u64;
        if self.bytes > self.announced_bytes {
            return Err(self.size_mismatch_error());
        }
        // Guests and other uploads take space meanwhile.
        if (before == 0 || before / SPACE_CHECK_BYTES != self.bytes / SPACE_CHECK_BYTES)
            && let (pool, available_bytes) = self.images.available_space(&self.pool).await?
            && available_bytes < self.announced_bytes - before
        {
            return Err(ImportError::NoSpace { pool }.into());
        }
        if let Some((_, hash)) = &mut self.check {
            hash.update(&data);
        }
        let written = self.file.write_all(&data).await;
        written.map_err(|source| file_error(&self.received.0, source))
    }

    /// Checks that the file is complete, and the one that was meant.
    pub async fn finish(mut self) -> Result<UploadedFile, PullError> {
        let flushed = self.file.flush().await;
        flushed.map_err(|source| file_error(&self.received.0, source))?;
        if self.bytes != self.announced_bytes {
            return Err(self.size_mismatch_error());
        }
        let Some((expected, hash)) = self.check else {
            return Ok(self.received);
        };
        match Checksum::from_hash(&hash.finalize()) {
            found if found == expected => Ok(self.received),
            found => Err(PullError::Checksum { expected, found }),
        }
    }

    fn size_mismatch_error(&self) -> PullError {
        let (expected, found) = (self.announced_bytes, self.bytes);
        PullError::Size { expected, found }
    }
}

pub(super) fn file_error(path: &Path, source: std::io::Error) -> PullError {
    let path = path.to_owned();
    PullError::File { path, source }
}

impl ImageManager {
    /// Opens a file for a client to send.
    pub async fn begin_upload(
        &self,
        pool: &PoolName,
        announced_bytes: u64,
        checksum: Option<Checksum>,
    ) -> Result<ImageUpload, PullError> {
        let (directory, available_bytes) = self.available_space(pool).await?;
        let path = directory.join(self.partial_file_name(&format!("upload-{}", Uuid::new_v4())));
        if announced_bytes > available_bytes {
            let found = std::io::Error::from(std::io::ErrorKind::StorageFull);
            return Err(file_error(&path, found));
        }
        let opened = pool_fs::run(&path, |path| pool_fs::create_new(path, 0o600)).await;
        let file = tokio::fs::File::from_std(opened.map_err(|source| file_error(&path, source))?);
        Ok(ImageUpload {
            images: self.clone(),
            pool: pool.clone(),
            received: UploadedFile(path),
            file,
            bytes: 0,
            announced_bytes,
            check: checksum.map(|checksum| (checksum.clone(), checksum.hasher())),
        })
    }

    /// Runs the stored operation of a pull. `verify` is awaited before the disk of a VM is read.
    pub async fn run_pull(
        self,
        running: RunningOperation,
        pull: ImagePull,
        verify: BoxFuture<'static, Result<(), OperationError>>,
    ) {
        let work = self
            .pull(&running, &pull, verify)
            .map_err(|error| error.to_operation_error());
        // The record of the operation has the outcome.
        let _ = running.run(work).await;
    }

    async fn pull(
        &self,
        running: &RunningOperation,
        pull: &ImagePull,
        verify: BoxFuture<'static, Result<(), OperationError>>,
    ) -> Result<String, PullError> {
        let (path, published) = match &pull.source {
            PullSource::Uploaded { file, .. } => (file.0.clone(), String::new()),
            PullSource::Disk { original, .. } => return self.create_from_disk(running, pull, original, verify).await,
            PullSource::Url(request) => self.download_to_pool(pull, request.clone(), &running.reporter).await?,
        };
        running.reporter.begin_step("verifying and converting", 0);
        let naming = self.publish_lock.lock().await;
        let (directory, _) = self.available_space(&pull.pool).await?;
        let pool = TargetPool {
            directory: &directory,
            keep_free_bytes: KEEP_FREE_BYTES,
        };
        let advance = |progress| report_progress(&running.reporter, progress);
        let converted = import(&self.deps.qemu_img, &path, pull.format, pool, advance).await?;
        // The source is not needed any more. If this fails, the cleaner removes it later.
        let _ = pool_fs::run(&path, pool_fs::remove_file).await;
        self.publish(running, pull, converted, published, naming).await
    }

    /// Gives a converted image its name in the pool, and writes its record together with the end of the operation.
    pub(super) async fn publish(
        &self,
        running: &RunningOperation,
        pull: &ImagePull,
        converted: ConvertedImage,
        published: String,
        _naming: MutexGuard<'_, ()>,
    ) -> Result<String, PullError> {
        let digest = converted.digest();
        let announce = |view: &ClusterView| {
            pull.check_may_replace(view, digest)?;
            Ok(record_pending_image(view, digest, running.id, wall_ms()))
        };
        running.commit::<PullError>(announce).await?;
        let named = Box::pin(self.publish_or_repair(&pull.pool, converted));
        let image = pull.image(failpoint::IMPORT.wrap(named).await?, published);
        // So that it does not depend on this host. If this fails, the first VM that needs it tries again, and says why.
        if !self.deps.pools.capabilities(&pull.pool).has_volume_files {
            let format = if image.iso {
                plasmavmc_types::DiskFormat::Raw
            } else {
                plasmavmc_types::DiskFormat::Qcow2
            };
            let _ = self.ensure_in_pool(&pull.pool, &digest.volume_name(), format).await;
        }
        running
            .commit_and_finish(format!("image {} is ready", image.name), |view| {
                let owner = pull.owner(view, &running.owned_record(view)?.value)?;
                put_image(view, Transaction::new(), pull, &Image { owner, ..image.clone() })
            })
            .await
    }

    /// Downloads a file into the pool. Returns its path, and the publisher's checksum.
    async fn download_to_pool(
        &self,
        pull: &ImagePull,
        request: Download,
        report: &ProgressReporter,
    ) -> Result<(PathBuf, String), PullError> {
        report.begin_step("downloading", 0);
        let lock = self.download_locks.get(pull.image.clone()).lock_owned().await;
        let (directory, available_bytes) = self.available_space(&pull.pool).await?;
        let path = directory.join(self.partial_file_name(pull.image.as_str()));
        // An earlier download may have left a partial file, whose space is already allocated.
        let part = tokio::fs::metadata(&path).await;
        let max_bytes = available_bytes + part.map_or(0, |part| part.len());
        tokio::select! {
            downloaded = download(request, path.clone(), max_bytes, report.clone(), lock) => {
                Ok((path, downloaded?))
            }
            full = self.wait_until_pool_full(&pull.pool) => {
                // If this fails, the cleaner removes it later.
                let _ = pool_fs::run(&path, pool_fs::remove_file).await;
                Err(full)
            }
        }
    }

    /// Returns when the pool has only the space left that is reserved for guests.
    async fn wait_until_pool_full(&self, pool: &PoolName) -> PullError {
        loop {
            sleep(SPACE_CHECK_INTERVAL).await;
            if let Ok((pool, 0)) = self.available_space(pool).await {
                return ImportError::NoSpace { pool }.into();
            }
        }
    }

    /// The directory of a pool, and how much an image may take there.
    pub(super) async fn available_space(&self, pool: &PoolName) -> Result<(PathBuf, u64), PullError> {
        let no_pool = || PullError::NoPool(pool.clone());
        let location = self.deps.pools.location(pool).ok_or_else(no_pool)?;
        let space = self.deps.storage.space(&location).await?.ok_or_else(no_pool)?;
        // If the pool is not mounted, its directory is an empty one on another disk.
        let (pools, name) = (Arc::clone(&self.deps.pools), pool.clone());
        let settles = tokio::task::spawn_blocking(move || pools.ensure_id(&name));
        tokio::select! {
            silence = self.deps.storage.wait_unresponsive(std::slice::from_ref(&location)) => return Err(silence.into()),
            settled = settles => settled.map_err(|stopped| file_error(&location.directory, stopped.into()))??,
        }
        Ok((location.directory, space.free_bytes.saturating_sub(KEEP_FREE_BYTES)))
    }
}

/// Another host may have got an image of this name since the pull began, so this checks again what it replaces.
fn put_image(
    view: &ClusterView,
    write: Transaction,
    pull: &ImagePull,
    image: &Image,
) -> Result<Transaction, PullError> {
    pull.check_may_replace(view, image.digest)?;
    let existing = view.images.get(&image.name);
    let mut write = write
        .expect_unchanged(Key::Image(image.name.clone()), existing)
        .put(image.clone());
    if let Some(dropped) = view.dropped_images.get(&image.digest) {
        let key = Key::DroppedImage(image.digest);
        write = write.expect(key.clone(), dropped.revision).delete(key);
    }
    if let Some(replaced) = existing.filter(|existing| existing.value.digest != image.digest) {
        write = drop_image(view, write, &replaced.value, wall_ms());
    }
    Ok(write)
}

pub(super) fn report_progress(report: &ProgressReporter, progress: Progress) -> ControlFlow<()> {
    report.set_progress(progress);
    ControlFlow::Continue(())
}

/// Downloads on a thread of its own, and returns the publisher's checksum.
async fn download(
    request: Download,
    into: PathBuf,
    max_bytes: u64,
    report: ProgressReporter,
    lock: OwnedMutexGuard<()>,
) -> Result<String, PullError> {
    let dropped = CancellationToken::new();
    let _stops_thread = dropped.clone().drop_guard();
    let path = into.clone();
    let downloads = tokio::task::spawn_blocking(move || {
        let _lock = lock;
        let list = request.checksums.as_deref();
        let published = list
            .map(|list| fetch::published_checksum(list, &request.url))
            .transpose()?;
        let checksum = request.checksum.or(published);
        let request = fetch::FetchRequest {
            url: &request.url,
            checksum: checksum.as_ref(),
            max_bytes,
        };
        fetch::fetch(request, &into, &|progress| {
            if dropped.is_cancelled() {
                ControlFlow::Break(())
            } else {
                report_progress(&report, progress)
            }
        })?;
        Ok::<_, FetchError>(checksum.map(|checksum| checksum.to_string()).unwrap_or_default())
    });
    let downloaded = downloads.await.map_err(|stopped| file_error(&path, stopped.into()))?;
    Ok(downloaded?)
}

#[cfg(test)]
mod tests {
    use plasmavmc_core::stored::{QuotaAmounts, UserScope};
    use plasmavmc_store::{Entry, samples};
    use plasmavmc_types::{PortRanges, Requester, Role};

    use super::*;

    #[test]
    fn the_upload_of_a_limited_user_belongs_to_that_user() {
        let (key, value) = (LabelKey::new("owner").unwrap(), LabelValue::new("bob").unwrap());
        let (mut view, mut bob) = (ClusterView::default(), samples::user());
        bob.only = Some(UserScope {
            key: key.clone(),
            value: value.clone(),
            ports: PortRanges::new("").unwrap(),
            networks: Vec::new(),
            quota: QuotaAmounts::default(),
        });
        view.put(Entry::User(UserName::new("bob").unwrap(), bob), 1);
        view.put(Entry::User(UserName::new("alice").unwrap(), samples::user()), 1);
        let directory = tempfile::tempdir().unwrap();
        let pull = ImagePull {
            image: ImageName::new("base").unwrap(),
            pool: PoolName::new("default").unwrap(),
            source: PullSource::Uploaded {
                file: UploadedFile(directory.path().join("upload")),
                from: "base.img".to_owned(),
            },
            format: SourceFormat::Qcow2,
            user: None,
            replaces: false,
        };
        let owners = [
            ("bob", Some(Some((key, value)))),
            ("alice", Some(None)),
            ("root on h1", Some(None)),
        ];
        for (name, owner) in owners.into_iter().chain([("removed", None)]) {
            let mut operation = samples::pull_image_operation();
            operation.requester = Some(Requester {
                name: name.to_owned(),
                role: Role::Operator,
            });
            assert_eq!(pull.owner(&view, &operation).ok(), owner, "{name}");
        }
    }

    #[test]
    fn an_image_that_came_from_elsewhere_meanwhile_is_replaced_only_if_that_was_asked_for() {
        let (mut view, existing) = (ClusterView::default(), samples::image());
        view.put(Entry::from(existing.clone()), 1);
        let other = ImageDigest::new([1; 32]);
        let elsewhere = "https://example.org/x";
        for (name, url, digest, replaces, is_written) in [
            (existing.name.as_str(), elsewhere, other, false, false),
            (existing.name.as_str(), elsewhere, other, true, true),
            (existing.name.as_str(), elsewhere, existing.digest, false, true),
            (existing.name.as_str(), existing.source.as_str(), other, false, true),
            ("new", elsewhere, other, false, true),
        ] {
            let pull = ImagePull {
                image: ImageName::new(name).unwrap(),
                pool: PoolName::new("default").unwrap(),
                source: PullSource::Url(Download {
                    url: url.to_owned(),
                    checksums: None,
                    checksum: None,
                }),
                format: SourceFormat::Qcow2,
                user: None,
                replaces,
            };
            let image = Image {
                name: pull.image.clone(),
                digest,
                ..existing.clone()
            };
            let written = put_image(&view, Transaction::new(), &pull, &image);
            assert_eq!(written.is_ok(), is_written, "{name} {url} {replaces}");
        }
    }
}
