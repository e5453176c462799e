//! Gets images from outside, or from a disk of a VM. Each pull is an operation.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt;
use plasmavmc_api::ApiError;
use plasmavmc_core::code::Code;
use plasmavmc_core::images::Original;
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::volumes::{announce_image, drop_image};
use plasmavmc_kvm::refused::Refused;
use plasmavmc_storage::fetch;
use plasmavmc_storage::fetch::{Checksum, FetchError};
use plasmavmc_storage::import::{Converted, ImportError, Imported, Pool, SourceFormat, import};
use plasmavmc_store::chain::chain;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Key, Reporter, Running, StoreError, Transaction, failpoint};
use plasmavmc_types::{Image, ImageDigest, ImageName, OperationError, PoolName, Progress, Task, UserName};
use sha2::{Digest, Sha256};
use tokio::io::AsyncWriteExt;
use tokio::sync::MutexGuard;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::Images;
use crate::pools::identity::PoolError;
use crate::pools::storage::Silence;

/// How often a download checks the free space of its pool.
const ROOM_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// An upload checks the free space of its pool after so many bytes.
const CHECK_ROOM_BYTES: u64 = 4 << 20;
/// Free space that a pull leaves in a pool.
pub(super) const KEEP_FREE_BYTES: u64 = 1 << 30;

/// An image to get.
#[derive(Debug)]
pub struct Pull {
    pub image: ImageName,
    pub pool: PoolName,
    pub source: Source,
    pub format: SourceFormat,
    pub user: Option<UserName>,
    /// Whether an image of this name gives way that came from somewhere else.
    pub replaces: bool,
}

impl Pull {
    pub fn task(&self) -> Task {
        let (image, source, pool) = (self.image.clone(), self.source.text().to_owned(), self.pool.clone());
        match &self.source {
            Source::Disk { original, .. } => Task::CreateImage {
                image,
                source,
                pool,
                vm: original.vm,
            },
            Source::Url(_) | Source::Sent { .. } => Task::PullImage { image, source, pool },
        }
    }

    /// Refuses to replace an image unasked. The same content is no replacement: a client may repeat its call. From the
    /// same address, it is a newer version.
    fn refuse_other(&self, view: &ClusterView, digest: ImageDigest) -> Result<(), PullError> {
        let is_newer = |known: &Image| matches!(&self.source, Source::Url(from) if from.url == known.source);
        let gives_way = |known: &Image| self.replaces || known.digest == digest || is_newer(known);
        match view.images.get(&self.image) {
            Some(known) if !gives_way(&known.value) => Err(PullError::Taken(self.image.clone())),
            _ => Ok(()),
        }
    }

    pub(super) fn image(&self, imported: Imported, published: String) -> Image {
        Image {
            name: self.image.clone(),
            digest: imported.digest,
            size_mb: imported.size_mb,
            file_bytes: imported.file_bytes,
            source: self.source.text().to_owned(),
            published,
            user: self.user.clone(),
            created_at_ms: wall_ms(),
            iso: self.format == SourceFormat::Iso,
        }
    }
}

#[derive(Debug)]
pub enum Source {
    Url(Download),
    /// A file that a client has sent.
    Sent {
        file: Received,
        from: String,
    },
    /// A disk of a VM, on this host.
    Disk {
        original: Box<Original>,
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

impl Source {
    fn text(&self) -> &str {
        match self {
            Self::Url(download) => &download.url,
            Self::Sent { from, .. } | Self::Disk { from, .. } => from,
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum PullError {
    #[error("pool {0} not found, or its host is unreachable")]
    NoPool(PoolName),
    #[error(transparent)]
    Pool(#[from] PoolError),
    #[error(
        "image {0} is already being pulled or created: wait for that operation to finish, or \
         cancel it"
    )]
    UnderWay(ImageName),
    #[error("a different image named {0} already exists: choose another name, or replace the image")]
    Taken(ImageName),
    #[error("{0}: try again when the storage responds, or specify another pool")]
    Silent(#[from] Silence),
    #[error(transparent)]
    Fetch(#[from] FetchError),
    #[error(transparent)]
    Import(#[from] ImportError),
    #[error(transparent)]
    Disk(#[from] Refused),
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
        let (code, reason) = match self {
            Self::Operation(error) => return error.clone(),
            Self::Fetch(FetchError::WrongChecksum { .. }) => (Code::FailedPrecondition, "WRONG_CHECKSUM"),
            Self::Fetch(_) => (Code::Unavailable, "NOT_DOWNLOADED"),
            Self::Import(_) => (Code::FailedPrecondition, "IMAGE_REFUSED"),
            Self::Disk(_) => (Code::FailedPrecondition, "DISK_NOT_READ"),
            Self::Taken(_) => (Code::FailedPrecondition, "IMAGE_NAME_TAKEN"),
            _ => (Code::Aborted, "NOT_PULLED"),
        };
        code.error(reason, chain(self))
    }
}

/// The right to write the partial file of an image. The thread of a cancelled download keeps it until it has ended.
struct Turn {
    images: Images,
    image: ImageName,
}

impl Turn {
    async fn take(images: &Images, image: &ImageName) -> Self {
        let mut changes = images.0.pulling.subscribe();
        while !images
            .0
            .pulling
            .send_if_modified(|pulling| pulling.insert(image.clone()))
        {
            changes.changed().await.expect("the sender is part of the images");
        }
        Self {
            images: images.clone(),
            image: image.clone(),
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.images
            .0
            .pulling
            .send_if_modified(|pulling| pulling.remove(&self.image));
    }
}

/// A file that a client has sent, in the pool where it will be imported. Dropping it removes the file.
#[derive(Debug)]
pub struct Received(PathBuf);

impl Drop for Received {
    fn drop(&mut self) {
        // If this fails, the cleaner removes it later.
        let _ = std::fs::remove_file(&self.0);
    }
}

/// A file that a client is sending.
#[derive(Debug)]
pub struct Upload {
    images: Images,
    pool: PoolName,
    received: Received,
    file: tokio::fs::File,
    bytes: u64,
    announced_bytes: u64,
    hash: Sha256,
    sha256: Option<Checksum>,
}

impl Upload {
    pub async fn write(&mut self, data: Vec<u8>) -> Result<(), PullError> {
        let before = self.bytes;
        self.bytes += data.len() as u64;
        if self.bytes > self.announced_bytes {
            return Err(self.wrong_size());
        }
        // Guests and other uploads take space meanwhile.
        if (before == 0 || before / CHECK_ROOM_BYTES != self.bytes / CHECK_ROOM_BYTES)
            && let (pool, room_bytes) = self.images.room(&self.pool).await?
            && room_bytes < self.announced_bytes - before
        {
            return Err(ImportError::NoRoom { pool }.into());
        }
        if self.sha256.is_some() {
            self.hash.update(&data);
        }
        let written = self.file.write_all(&data).await;
        written.map_err(|source| file_error(&self.received.0, source))
    }

    /// Checks that the file is complete, and the one that was meant.
    pub async fn finish(mut self) -> Result<Received, PullError> {
        let flushed = self.file.flush().await;
        flushed.map_err(|source| file_error(&self.received.0, source))?;
        if self.bytes != self.announced_bytes {
            return Err(self.wrong_size());
        }
        let found = Checksum::of_hash(&self.hash.finalize());
        match self.sha256.filter(|expected| *expected != found) {
            None => Ok(self.received),
            Some(expected) => Err(PullError::Checksum { expected, found }),
        }
    }

    fn wrong_size(&self) -> PullError {
        let (expected, found) = (self.announced_bytes, self.bytes);
        PullError::Size { expected, found }
    }
}

pub(super) fn file_error(path: &Path, source: std::io::Error) -> PullError {
    let path = path.to_owned();
    PullError::File { path, source }
}

impl Images {
    /// Opens a file for a client to send.
    pub async fn receive(
        &self,
        pool: &PoolName,
        announced_bytes: u64,
        sha256: Option<Checksum>,
    ) -> Result<Upload, PullError> {
        let (directory, room_bytes) = self.room(pool).await?;
        let path = directory.join(self.partial(&format!("upload-{}", Uuid::new_v4())));
        if announced_bytes > room_bytes {
            let found = std::io::Error::from(std::io::ErrorKind::StorageFull);
            return Err(file_error(&path, found));
        }
        let mut options = tokio::fs::OpenOptions::new();
        let opened = options.write(true).create_new(true).mode(0o600).open(&path).await;
        let file = opened.map_err(|source| file_error(&path, source))?;
        Ok(Upload {
            images: self.clone(),
            pool: pool.clone(),
            received: Received(path),
            file,
            bytes: 0,
            announced_bytes,
            hash: Sha256::new(),
            sha256,
        })
    }

    /// Carries out the operation that was stored for a pull.
    pub async fn run(self, running: Running, pull: Pull) {
        let work = self.pull(&running, &pull).map_err(|error| error.to_operation_error());
        // The record of the operation has the outcome.
        let _ = running.run(work).await;
    }

    async fn pull(&self, running: &Running, pull: &Pull) -> Result<String, PullError> {
        let (path, published) = match &pull.source {
            Source::Sent { file, .. } => (file.0.clone(), String::new()),
            Source::Disk { original, .. } => return self.read_disk(running, pull, original).await,
            Source::Url(wanted) => self.obtain(pull, wanted.clone(), &running.reporter).await?,
        };
        running.reporter.step("verifying and converting", 0);
        let naming = self.0.files.lock().await;
        let (directory, _) = self.room(&pull.pool).await?;
        let pool = Pool {
            directory: &directory,
            keep_free_bytes: KEEP_FREE_BYTES,
        };
        let advance = |progress| advance(&running.reporter, progress);
        let converted = import(&self.0.qemu_img, &path, pull.format, pool, advance).await?;
        // The source is not needed any more. If this fails, the cleaner removes it later.
        let _ = tokio::fs::remove_file(&path).await;
        self.publish(running, pull, converted, published, naming).await
    }

    /// Gives a converted image its name in the pool, and writes its record together with the end of the operation.
    pub(super) async fn publish(
        &self,
        running: &Running,
        pull: &Pull,
        converted: Converted,
        published: String,
        _naming: MutexGuard<'_, ()>,
    ) -> Result<String, PullError> {
        let digest = converted.digest();
        let announce = |view: &ClusterView| {
            pull.refuse_other(view, digest)?;
            Ok(announce_image(view, digest, running.id, wall_ms()))
        };
        running.commit::<PullError>(announce).await?;
        let image = pull.image(failpoint::IMPORT.around(converted.publish()).await?, published);
        running
            .complete(format!("image {} is ready", image.name), |view| {
                put_image(view, Transaction::new(), pull, &image)
            })
            .await
    }

    /// Downloads a file into the pool. Returns its path, and the publisher's checksum.
    async fn obtain(&self, pull: &Pull, wanted: Download, report: &Reporter) -> Result<(PathBuf, String), PullError> {
        report.step("downloading", 0);
        let turn = Turn::take(self, &pull.image).await;
        let (directory, room_bytes) = self.room(&pull.pool).await?;
        let path = directory.join(self.partial(pull.image.as_str()));
        // An earlier download may have left a part, which takes no more room.
        let part = tokio::fs::metadata(&path).await;
        let max_bytes = room_bytes + part.map_or(0, |part| part.len());
        tokio::select! {
            downloaded = download(wanted, path.clone(), max_bytes, report.clone(), turn) => {
                Ok((path, downloaded?))
            }
            full = self.runs_full(&pull.pool) => {
                // If this fails, the cleaner removes it later.
                let _ = tokio::fs::remove_file(&path).await;
                Err(full)
            }
        }
    }

    /// Returns when the guests need the space of a pool that is left.
    async fn runs_full(&self, pool: &PoolName) -> PullError {
        loop {
            sleep(ROOM_CHECK_INTERVAL).await;
            if let Ok((pool, 0)) = self.room(pool).await {
                return ImportError::NoRoom { pool }.into();
            }
        }
    }

    /// The directory of a pool, and how much an image may take there.
    pub(super) async fn room(&self, pool: &PoolName) -> Result<(PathBuf, u64), PullError> {
        let no_pool = || PullError::NoPool(pool.clone());
        let place = self.0.pools.place_of(pool).ok_or_else(no_pool)?;
        let space = self.0.storage.space(&place).await?.ok_or_else(no_pool)?;
        // Without its file system, the directory is an empty one on another disk.
        let (pools, name) = (Arc::clone(&self.0.pools), pool.clone());
        let settles = tokio::task::spawn_blocking(move || pools.settle(&name));
        tokio::select! {
            silence = self.0.storage.falls_silent(std::slice::from_ref(&place)) => return Err(silence.into()),
            settled = settles => settled.map_err(|stopped| file_error(&place.directory, stopped.into()))??,
        }
        Ok((place.directory, space.free_bytes.saturating_sub(KEEP_FREE_BYTES)))
    }
}

/// Another host may have got an image of this name since the pull began, so this checks again what it replaces.
fn put_image(view: &ClusterView, write: Transaction, pull: &Pull, image: &Image) -> Result<Transaction, PullError> {
    pull.refuse_other(view, image.digest)?;
    let known = view.images.get(&image.name);
    let mut write = write
        .expect_seen(Key::Image(image.name.clone()), known)
        .put(image.clone());
    if let Some(dropped) = view.dropped_images.get(&image.digest) {
        let key = Key::DroppedImage(image.digest);
        write = write.expect(key.clone(), dropped.revision).delete(key);
    }
    Ok(match known.filter(|known| known.value.digest != image.digest) {
        Some(known) => drop_image(view, write, &known.value, wall_ms()),
        None => write,
    })
}

pub(super) fn advance(report: &Reporter, progress: Progress) -> ControlFlow<()> {
    report.set_progress(progress);
    ControlFlow::Continue(())
}

/// Downloads on a thread of its own, and returns the publisher's checksum.
async fn download(
    wanted: Download,
    into: PathBuf,
    max_bytes: u64,
    report: Reporter,
    turn: Turn,
) -> Result<String, PullError> {
    let dropped = CancellationToken::new();
    let _stops_thread = dropped.clone().drop_guard();
    let path = into.clone();
    let downloads = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        let list = wanted.checksums.as_deref();
        let published = list
            .map(|list| fetch::published_checksum(list, &wanted.url))
            .transpose()?;
        let checksum = wanted.checksum.or(published);
        let wanted = fetch::Wanted {
            url: &wanted.url,
            checksum: checksum.as_ref(),
            max_bytes,
        };
        fetch::fetch(wanted, &into, &|progress| {
            if dropped.is_cancelled() {
                ControlFlow::Break(())
            } else {
                advance(&report, progress)
            }
        })?;
        Ok::<_, FetchError>(checksum.map(|checksum| checksum.to_string()).unwrap_or_default())
    });
    let downloaded = downloads.await.map_err(|stopped| file_error(&path, stopped.into()))?;
    Ok(downloaded?)
}

impl From<PullError> for ApiError {
    fn from(error: PullError) -> Self {
        let (code, reason) = match &error {
            PullError::NoPool(_) => (tonic::Code::NotFound, "POOL_NOT_FOUND"),
            PullError::UnderWay(_) => (tonic::Code::Aborted, "UNDER_WAY"),
            PullError::Size { .. } | PullError::Checksum { .. } => (tonic::Code::InvalidArgument, "WRONG_FILE"),
            _ => (tonic::Code::Unavailable, "NOT_PULLED"),
        };
        let message = chain(&error);
        ApiError::Pull { code, reason, message }
    }
}

#[cfg(test)]
mod tests {
    use plasmavmc_store::{Entry, samples};

    use super::*;

    #[test]
    fn an_image_that_came_from_elsewhere_meanwhile_is_replaced_only_if_that_was_asked_for() {
        let (mut view, known) = (ClusterView::default(), samples::image());
        view.put(Entry::from(known.clone()), 1);
        let other = ImageDigest::new([1; 32]);
        let elsewhere = "https://example.org/x";
        for (name, url, digest, replaces, is_written) in [
            (known.name.as_str(), elsewhere, other, false, false),
            (known.name.as_str(), elsewhere, other, true, true),
            (known.name.as_str(), elsewhere, known.digest, false, true),
            (known.name.as_str(), known.source.as_str(), other, false, true),
            ("new", elsewhere, other, false, true),
        ] {
            let pull = Pull {
                image: ImageName::new(name).unwrap(),
                pool: PoolName::new("default").unwrap(),
                source: Source::Url(Download {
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
                ..known.clone()
            };
            let written = put_image(&view, Transaction::new(), &pull, &image);
            assert_eq!(written.is_ok(), is_written, "{name} {url} {replaces}");
        }
    }
}
