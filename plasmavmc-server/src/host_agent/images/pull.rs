//! Gets images from outside, or from a disk of a VM. Each pull is a job that clients can follow.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use chainfire::kv::Consistency;
use plasmavmc_core::code::Code;
use plasmavmc_core::originals::Original;
use plasmavmc_core::view::{ClusterView, Stored};
use plasmavmc_kvm::refused::Refused;
use plasmavmc_storage::fetch::{self, Checksum, FetchError};
use plasmavmc_storage::import::{ImportError, Imported, Pool, SourceFormat, import};
use plasmavmc_types::{
    Image, ImageDigest, ImageName, Job, OperationId, OperationState, PoolName, Progress, Task, UserName,
};
use sha2::{Digest, Sha256};
use tokio::io::AsyncWriteExt;
use tokio::sync::{OwnedMutexGuard, watch};
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::Images;
use crate::chain::chain;
use crate::clock::wall_ms;
use crate::failpoint;
use crate::host_agent::identity::PoolError;
use crate::host_agent::storage::Silence;
use crate::store::{DroppedImage, Entry, Key, Transaction, WriteError, commit, row};
use crate::task;

/// How often the progress is written down.
const NOTE_EVERY: Duration = Duration::from_secs(1);
/// How often to look for jobs that nobody runs.
const LOOK_EVERY: Duration = Duration::from_secs(5);
const TRIES: u32 = 8;
/// How long a pull waits for the session of its host.
const SESSION_WITHIN: Duration = Duration::from_secs(10);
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
    #[error("there is no pool {0}, or its host cannot be reached: 'plasmavmc pool list' shows those there are")]
    NoPool(PoolName),
    #[error(transparent)]
    Pool(#[from] PoolError),
    #[error("image {0} is being pulled or created right now: wait for the end of that, or cancel it")]
    UnderWay(ImageName),
    #[error("there is another image {0} already: choose another name, or replace it with --replace")]
    Taken(ImageName),
    #[error("this host has no open session: try again in a moment, or ask another server")]
    NoSession,
    #[error("{0}: try again when it answers, or name another pool")]
    Silent(#[from] Silence),
    #[error(transparent)]
    Fetch(#[from] FetchError),
    #[error(transparent)]
    Import(#[from] ImportError),
    #[error(transparent)]
    Disk(#[from] Refused),
    #[error("the file cannot be written to {}", path.display())]
    File { path: PathBuf, source: std::io::Error },
    #[error("the file has {found} bytes so far, but {expected} were announced: send it again")]
    Size { expected: u64, found: u64 },
    #[error("the file has checksum {found}, not {expected}: it is damaged, or another file")]
    Checksum { expected: Checksum, found: Checksum },
    #[error("its record cannot be written")]
    Write(#[from] WriteError),
}

impl PullError {
    fn state(&self) -> OperationState {
        let (code, reason) = match self {
            Self::Fetch(FetchError::Stopped) | Self::Import(ImportError::Stopped) => return OperationState::Cancelled,
            Self::Fetch(FetchError::WrongChecksum { .. }) => (Code::FailedPrecondition, "WRONG_CHECKSUM"),
            Self::Fetch(_) => (Code::Unavailable, "NOT_DOWNLOADED"),
            Self::Import(_) => (Code::FailedPrecondition, "IMAGE_REFUSED"),
            Self::Disk(_) => (Code::FailedPrecondition, "DISK_NOT_READ"),
            Self::Taken(_) => (Code::FailedPrecondition, "NAME_TAKEN"),
            _ => (Code::Aborted, "NOT_PULLED"),
        };
        OperationState::Failed(code.error(reason, chain(self)))
    }
}

/// What a pull does now.
#[derive(Debug, Clone, Default)]
pub(super) struct Report {
    step: String,
    progress: Progress,
}

impl Report {
    pub(super) fn of(step: &str) -> Self {
        Self {
            step: step.to_owned(),
            progress: Progress::default(),
        }
    }
}

/// The right to pull an image. Two pulls would write the same partial file.
struct Turn {
    images: Images,
    image: ImageName,
}

impl Turn {
    fn take(images: &Images, image: &ImageName) -> Result<Self, PullError> {
        if !images.0.pulling.lock().insert(image.clone()) {
            return Err(PullError::UnderWay(image.clone()));
        }
        Ok(Self {
            images: images.clone(),
            image: image.clone(),
        })
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.images.0.pulling.lock().remove(&self.image);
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

    /// Starts to pull an image, and returns the job.
    pub async fn begin(&self, pull: Pull) -> Result<Job, PullError> {
        // A host opens its session a moment after the cluster was founded, and people paste both commands at once.
        let mut rights = self.0.rights.clone();
        let opening = async { rights.wait_for(|rights| rights.session.is_some()).await.ok()?.session };
        let opened = timeout(SESSION_WITHIN, opening).await.ok().flatten();
        let session = opened.ok_or(PullError::NoSession)?;
        if !self.has_pool(&pull.pool) {
            return Err(PullError::NoPool(pull.pool));
        }
        let turn = Turn::take(self, &pull.image)?;
        let now_ms = wall_ms();
        let job = Job {
            id: OperationId::from_uuid(Uuid::new_v4()),
            task: pull.task(),
            state: OperationState::Running,
            step: String::new(),
            progress: Progress::default(),
            created_at_ms: now_ms,
            updated_at_ms: now_ms,
            cancel_requested: false,
            host: self.0.host,
            epoch: session.epoch,
        };
        let mut write = Transaction::new().create(job.clone());
        if let Source::Disk { original, .. } = &pull.source {
            // It is still off.
            write = write.expect(Key::VmRecord(original.vm), original.revision);
        }
        let committed = failpoint::PULL.around(commit(&*self.0.kv, write)).await?;
        let stored = Stored::new(job.clone(), committed.revision);
        let images = self.clone();
        self.0.tasks.spawn(task::boxed(async move {
            let _turn = turn;
            tokio::select! {
                // The next process of this server ends the job.
                () = images.0.stop.cancelled() => {}
                () = images.run(stored, pull) => {}
            }
        }));
        Ok(job)
    }

    async fn run(&self, mut job: Stored<Job>, pull: Pull) {
        let (report, seen) = watch::channel(Report::default());
        // The download has a thread of its own, which ends when this is cancelled.
        let cancel = CancellationToken::new();
        let _ends = cancel.clone().drop_guard();
        let mut work = pin!(self.pull(&pull, report, cancel.clone()));
        let mut every = interval(NOTE_EVERY);
        every.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let outcome = loop {
            tokio::select! {
                outcome = &mut work => break outcome,
                _ = every.tick() => {}
            }
            let Report { step, progress } = seen.borrow().clone();
            let is_news = step != job.value.step || progress != job.value.progress;
            let next = |job: &Job| Job {
                step: step.clone(),
                progress,
                ..job.clone()
            };
            if is_news && let Err(error) = self.note(&mut job, |_, write| Ok(write), next).await {
                tracing::debug!(%error, "the progress of a pull is not written down");
            }
            // The controller ends the job if this host loses its session.
            let is_over = |job: &Stored<Job>| job.value.cancel_requested || job.value.is_ended();
            if self
                .0
                .cache
                .read(|view| view.jobs.get(&job.value.id).is_some_and(is_over))
            {
                cancel.cancel();
            }
        };
        let (ended, left) = match outcome {
            Ok((image, _naming)) => (self.record(&mut job, &pull, &image).await, Some(image)),
            Err(error) => (Err(error), None),
        };
        if let Err(error) = ended {
            tracing::warn!(image = %pull.image, "not pulled: {}", chain(&error));
            self.end(&mut job, &error.state(), left.as_ref()).await;
        }
    }

    /// Ends the jobs of this host that nobody runs: an earlier process of this server began them, or their end could
    /// not be written.
    pub(super) async fn end_left(self) {
        let mut every = interval(LOOK_EVERY);
        every.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let why = "its server stopped during it, or lost contact at its end: ask for it again, and it goes on";
        let state = OperationState::Failed(Code::Aborted.error("HOST_LOST", why));
        loop {
            tokio::select! {
                () = self.0.stop.cancelled() => return,
                _ = every.tick() => {}
            }
            let left: Vec<Stored<Job>> = self.0.cache.read(|view| {
                let pulling = self.0.pulling.lock();
                let open = view.jobs.values().filter(|job| !job.value.is_ended());
                let own = open.filter(|job| job.value.host == self.0.host);
                let is_left = |image: &ImageName| !pulling.contains(image);
                own.filter(|job| job.value.task.image().is_some_and(is_left))
                    .cloned()
                    .collect()
            });
            for mut job in left {
                self.end(&mut job, &state, None).await;
            }
        }
    }

    /// `left` has a file in the pool, and got no record.
    async fn end(&self, job: &mut Stored<Job>, state: &OperationState, left: Option<&Image>) {
        let ended = |job: &Job| Job {
            state: state.clone(),
            ..job.clone()
        };
        let dropped = |view: &ClusterView, write| match left {
            Some(image) => Ok(drop_image(view, write, image)),
            None => Ok(write),
        };
        if let Err(error) = self.note(job, dropped, ended).await {
            tracing::debug!(%error, "the end of a pull is not written down");
        }
    }

    /// Writes the next version of a job, together with what `add` adds. A client may have changed the job meanwhile.
    async fn note(
        &self,
        job: &mut Stored<Job>,
        add: impl Fn(&ClusterView, Transaction) -> Result<Transaction, PullError>,
        next: impl Fn(&Job) -> Job,
    ) -> Result<(), PullError> {
        for _ in 0..TRIES {
            let changed = Job {
                updated_at_ms: wall_ms(),
                ..next(&job.value)
            };
            let write = Transaction::new()
                .expect(Key::Job(changed.id), job.revision)
                .put(changed.clone());
            let write = self.0.cache.read(|view| add(view, write))?;
            match commit(&*self.0.kv, write).await {
                Ok(committed) => {
                    *job = Stored::new(changed, committed.revision);
                    return Ok(());
                }
                Err(WriteError::Raced) => self.read_again(job).await?,
                Err(error) => return Err(error.into()),
            }
        }
        Err(WriteError::Raced.into())
    }

    async fn read_again(&self, job: &mut Stored<Job>) -> Result<(), PullError> {
        self.catch_up().await?;
        let found = self.0.cache.read(|view| view.jobs.get(&job.value.id).cloned());
        // The controller ends it if this host loses its session.
        *job = found
            .filter(|found| !found.value.is_ended())
            .ok_or(PullError::NoSession)?;
        Ok(())
    }

    /// Returns the image, and the lock that keeps its file until the record is written.
    async fn pull(
        &self,
        pull: &Pull,
        report: watch::Sender<Report>,
        cancel: CancellationToken,
    ) -> Result<(Image, OwnedMutexGuard<()>), PullError> {
        let (path, published) = match &pull.source {
            Source::Sent { file, .. } => (file.0.clone(), String::new()),
            Source::Disk { original, .. } => return self.read_disk(pull, original, &report, &cancel).await,
            Source::Url(wanted) => self.obtain(pull, wanted.clone(), &report, &cancel).await?,
        };
        report.send_replace(Report::of("checks and converts it"));
        let naming = self.naming(&cancel).await?;
        let (directory, _) = self.room(&pull.pool).await?;
        let pool = Pool {
            directory: &directory,
            keep_free_bytes: KEEP_FREE_BYTES,
        };
        let advance = |progress| advance(&report, &cancel, progress);
        let converted = import(&self.0.qemu_img, &path, pull.format, pool, advance).await?;
        self.refuse_other(pull, converted.digest()).await?;
        let imported = failpoint::IMPORT.around(converted.publish()).await?;
        // What was downloaded is not needed any more. If this fails, the cleaner removes it later.
        let _ = tokio::fs::remove_file(&path).await;
        Ok((pull.image(imported, published), naming))
    }

    /// Refuses to replace an image unasked, before its file gets a name.
    pub(super) async fn refuse_other(&self, pull: &Pull, digest: ImageDigest) -> Result<(), PullError> {
        if pull.replaces {
            return Ok(());
        }
        self.catch_up().await?;
        self.0.cache.read(|view| pull.refuse_other(view, digest))
    }

    /// The lock for giving an image its name. An import has it for as long as it converts.
    pub(super) async fn naming(&self, cancel: &CancellationToken) -> Result<OwnedMutexGuard<()>, PullError> {
        tokio::select! {
            naming = Arc::clone(&self.0.files).lock_owned() => Ok(naming),
            () = cancel.cancelled() => Err(ImportError::Stopped.into()),
        }
    }

    /// Downloads a file into the pool. Returns its path, and the publisher's checksum.
    async fn obtain(
        &self,
        pull: &Pull,
        wanted: Download,
        report: &watch::Sender<Report>,
        cancel: &CancellationToken,
    ) -> Result<(PathBuf, String), PullError> {
        report.send_replace(Report::of("downloads it"));
        let (directory, room_bytes) = self.room(&pull.pool).await?;
        let path = directory.join(self.partial(pull.image.as_str()));
        // An earlier download may have left a part, which takes no more room.
        let part = tokio::fs::metadata(&path).await;
        let max_bytes = room_bytes + part.map_or(0, |part| part.len());
        tokio::select! {
            downloaded = download(wanted, path.clone(), max_bytes, report.clone(), cancel.clone()) => {
                Ok((path, downloaded?))
            }
            full = self.runs_full(&pull.pool) => {
                cancel.cancel();
                // If this fails, the cleaner removes it later.
                let _ = tokio::fs::remove_file(&path).await;
                Err(full)
            }
        }
    }

    /// Returns when the guests need the space of a pool that is left.
    async fn runs_full(&self, pool: &PoolName) -> PullError {
        loop {
            sleep(NOTE_EVERY).await;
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

    /// Writes the record of an image together with the end of its job. An image of that name that was there is dropped.
    async fn record(&self, job: &mut Stored<Job>, pull: &Pull, image: &Image) -> Result<(), PullError> {
        let done = |job: &Job| Job {
            state: OperationState::Done,
            step: format!("image {} is there", image.name),
            ..job.clone()
        };
        let put = |view: &ClusterView, write| put_image(view, write, pull, image);
        failpoint::RECORD.around(self.note(job, put, done)).await
    }

    /// Waits until the cache shows everything that was written before.
    pub(super) async fn catch_up(&self) -> Result<(), PullError> {
        let answer = self.0.kv.get(row(&Key::CONFIG), Consistency::Linearizable).await;
        let revision = answer.map_err(WriteError::from)?.revision;
        let reached = self.0.cache.reached(revision, NOTE_EVERY * 5).await;
        reached.map_err(|_| PullError::NoSession)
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
        Some(known) => drop_image(view, write, &known.value),
        None => write,
    })
}

/// Lets the hosts remove an image's file, unless another image is the same file.
pub fn drop_image(view: &ClusterView, write: Transaction, image: &Image) -> Transaction {
    let is_same = |other: &Stored<Image>| other.value.digest == image.digest && other.value.name != image.name;
    if view.images.values().any(is_same) {
        return write;
    }
    let key = Key::DroppedImage(image.digest);
    let dropped = DroppedImage { at_ms: wall_ms() };
    write
        .expect_seen(key, view.dropped_images.get(&image.digest))
        .put(Entry::DroppedImage(image.digest, dropped))
}

pub(super) fn advance(
    report: &watch::Sender<Report>,
    cancel: &CancellationToken,
    progress: Progress,
) -> ControlFlow<()> {
    report.send_modify(|report| report.progress = progress);
    match cancel.is_cancelled() {
        true => ControlFlow::Break(()),
        false => ControlFlow::Continue(()),
    }
}

/// Downloads on a thread of its own, and returns the publisher's checksum.
async fn download(
    wanted: Download,
    into: PathBuf,
    max_bytes: u64,
    report: watch::Sender<Report>,
    cancel: CancellationToken,
) -> Result<String, PullError> {
    let path = into.clone();
    let downloads = tokio::task::spawn_blocking(move || {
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
        fetch::fetch(wanted, &into, &|progress| advance(&report, &cancel, progress))?;
        Ok::<_, FetchError>(checksum.map(|checksum| checksum.to_string()).unwrap_or_default())
    });
    let downloaded = downloads.await.map_err(|stopped| file_error(&path, stopped.into()))?;
    Ok(downloaded?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::samples;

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
