//! The server's side of the process that works on a repository.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use plasmavmc_core::vms::lifecycle::{Rejection, rejection};
use plasmavmc_kvm::answer::{self, AnswerLimit};
use plasmavmc_kvm::cgroups;
use plasmavmc_kvm::launcher::LaunchCommandExt;
use plasmavmc_kvm::pool_fs;
use plasmavmc_kvm::preflight::host_memory_mb;
use plasmavmc_sandbox::ChildSetup;
use plasmavmc_store::clock::next_tick;
use plasmavmc_types::{Inventory, Reason, Repository, RepositoryFault, RepositoryFaults};
use rustix::process::Resource;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::time::error::Elapsed;
use tokio::time::{sleep_until, timeout};

use plasmavmc_backup_protocol::{
    Backup, BackupError, BackupManifest, CACHE_KEEP_FREE_BYTES, MAX_PAYLOAD_BYTES, WorkerFrame, WorkerRequest,
};

const WORKER_PROGRAM: &str = "plasmavmc-backup";
/// A worker sends a keepalive every few seconds, but may have to wait for a processor.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// Enough for a list of 80,000 backups. Strings are cut, because error messages end up in the store.
const HEADER_LIMIT: AnswerLimit = AnswerLimit {
    string_bytes: 8 << 10,
    ..AnswerLimit::new(40 << 20, 1_200_000)
};
/// For all files of a backup together.
const MAX_MANIFEST_BYTES: usize = 2 * MAX_PAYLOAD_BYTES;
const MAX_MANIFEST_FILES: usize = 1024;
const CACHE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The faults that workers have found and that are not stored yet, by the address of their repository. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct FaultInbox(Arc<Mutex<BTreeMap<String, RepositoryFaults>>>);

impl FaultInbox {
    pub fn add(&self, url: &str, faults: impl IntoIterator<Item = RepositoryFault>) {
        self.0.lock().entry(url.to_owned()).or_default().extend(faults);
    }

    pub fn take(&self) -> BTreeMap<String, RepositoryFaults> {
        std::mem::take(&mut self.0.lock())
    }
}

/// What a host gives to its workers.
#[derive(Debug, Clone, Default)]
pub struct WorkerSetup {
    /// The directory for copies of the metadata of repositories. `None`: everything is read from the target.
    pub cache: Option<PathBuf>,
    pub faults: FaultInbox,
}

impl WorkerSetup {
    /// For work that has to show what the target itself has.
    pub fn without_cache(&self) -> Self {
        Self {
            cache: None,
            faults: self.faults.clone(),
        }
    }
}

/// One request to a repository. Dropping it kills the process, which does the repository no harm.
#[derive(Debug)]
pub struct BackupWorker {
    _child: Child,
    input: ChildStdin,
    output: WorkerOutput,
}

#[derive(Debug)]
struct WorkerOutput {
    pipe: BufReader<ChildStdout>,
    url: String,
    faults: FaultInbox,
}

impl WorkerOutput {
    /// `None`: the frame was no answer.
    async fn read(&mut self) -> Result<Option<(WorkerFrame, Vec<u8>)>, Rejection> {
        match read_frame(&mut self.pipe).await? {
            (WorkerFrame::Alive, _) => {}
            (WorkerFrame::Fault(fault), _) => self.faults.add(&self.url, [fault]),
            answer => return Ok(Some(answer)),
        }
        Ok(None)
    }

    async fn next_answer(&mut self) -> Result<(WorkerFrame, Vec<u8>), Rejection> {
        loop {
            if let Some(answer) = self.read().await? {
                return Ok(answer);
            }
        }
    }
}

impl BackupWorker {
    pub async fn start(
        repository: &Repository,
        setup: &WorkerSetup,
        request: WorkerRequest,
    ) -> Result<Self, Rejection> {
        let child = Self::spawn().await.map_err(worker_error)?;
        let mut worker = Self::connect(child, &repository.url, &setup.faults).map_err(worker_error)?;
        let request = WorkerFrame::Request {
            repository: repository.clone(),
            cache: setup.cache.clone(),
            request,
        };
        worker.send(&request, &[]).await?;
        Ok(worker)
    }

    /// Starts the program, which is beside this one.
    async fn spawn() -> io::Result<Child> {
        let program = std::env::current_exe()?.with_file_name(WORKER_PROGRAM);
        if !program.is_file() {
            return Err(io::Error::other(format!("{} is not installed", program.display())));
        }
        worker_command(&program)?
            .arg("worker")
            // With it, rustic puts a backtrace into each of its messages.
            .env_remove("RUST_BACKTRACE")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .launch()
            .await
    }

    fn connect(mut child: Child, url: &str, faults: &FaultInbox) -> io::Result<Self> {
        let pipes = child.stdin.take().zip(child.stdout.take());
        let (input, output) = pipes.ok_or(io::Error::from(io::ErrorKind::BrokenPipe))?;
        Ok(Self {
            _child: child,
            input,
            output: WorkerOutput {
                pipe: BufReader::new(output),
                url: url.to_owned(),
                faults: faults.clone(),
            },
        })
    }

    /// Carries out a request without an answer.
    pub async fn run_request(
        repository: &Repository,
        setup: &WorkerSetup,
        request: WorkerRequest,
    ) -> Result<(), Rejection> {
        match Self::start(repository, setup, request).await?.receive_frame().await?.0 {
            WorkerFrame::Done => Ok(()),
            other => Err(unexpected_frame(&other)),
        }
    }

    /// Waits while the worker is behind. If its target hangs, it ends, and this returns why.
    pub async fn send(&mut self, frame: &WorkerFrame, data: &[u8]) -> Result<(), Rejection> {
        let written = async {
            self.input.write_all(&frame.encode_header(data)?).await?;
            self.input.write_all(data).await
        };
        tokio::pin!(written);
        loop {
            // Unlike reading a whole frame, filling the buffer is cancel-safe.
            tokio::select! {
                biased;
                written = &mut written => if written.is_ok() { return Ok(()) } else { break },
                filled = timeout(IDLE_TIMEOUT, self.output.pipe.fill_buf()) => {
                    filled.map_err(timeout_error)?.map_err(worker_error)?;
                }
            }
            if let Some((other, _)) = self.output.read().await? {
                return Err(unexpected_frame(&other));
            }
        }
        Err(unexpected_frame(&self.output.next_answer().await?.0))
    }

    pub async fn receive_frame(&mut self) -> Result<(WorkerFrame, Vec<u8>), Rejection> {
        self.output.next_answer().await
    }

    pub async fn list(repository: &Repository, setup: &WorkerSetup) -> Result<Inventory, Rejection> {
        match Self::start(repository, setup, WorkerRequest::List)
            .await?
            .receive_frame()
            .await?
            .0
        {
            WorkerFrame::Inventory(inventory) => Ok(inventory),
            other => Err(unexpected_frame(&other)),
        }
    }

    pub async fn read_sizes(&mut self) -> Result<BTreeMap<String, u64>, Rejection> {
        match self.receive_frame().await?.0 {
            WorkerFrame::Sizes(sizes) => Ok(sizes),
            other => Err(unexpected_frame(&other)),
        }
    }

    /// Returns all of a backup except its disks, and a worker that reads those.
    pub async fn open_backup(
        repository: &Repository,
        setup: &WorkerSetup,
        id: &str,
    ) -> Result<(Self, BackupManifest), Rejection> {
        let mut worker = Self::start(repository, setup, WorkerRequest::Read { id: id.to_owned() }).await?;
        let manifest = worker.read_manifest().await?;
        Ok((worker, manifest))
    }

    async fn read_manifest(&mut self) -> Result<BackupManifest, Rejection> {
        let backup = self.read_backup().await?;
        let (sizes, mut files) = (self.read_sizes().await?, BTreeMap::new());
        let mut total_bytes = 0;
        for _ in 0..=MAX_MANIFEST_FILES {
            match self.receive_frame().await? {
                (WorkerFrame::File(name), data) => {
                    total_bytes += name.len() + data.len();
                    files.insert(name, data);
                }
                (WorkerFrame::Done, _) => return Ok(BackupManifest { backup, sizes, files }),
                (other, _) => return Err(unexpected_frame(&other)),
            }
            if total_bytes > MAX_MANIFEST_BYTES {
                break;
            }
        }
        Err(repository_error(BackupError::Damaged(format!(
            "beside its disks, the backup has more than {MAX_MANIFEST_FILES} files or {} MiB",
            MAX_MANIFEST_BYTES >> 20
        ))))
    }

    /// Asks for the blocks of a disk from this offset on, after [`Self::open_backup`].
    pub async fn request_blocks(&mut self, disk: &str, from: u64) -> Result<(), Rejection> {
        let disk = disk.to_owned();
        self.send(&WorkerFrame::Blocks { disk, from }, &[]).await
    }

    /// The next block that was asked for, and its offset.
    pub async fn next_block(&mut self) -> Result<Option<(u64, Vec<u8>)>, Rejection> {
        match self.receive_frame().await? {
            (WorkerFrame::Block(start), data) => Ok(Some((start, data))),
            (WorkerFrame::Done, _) => Ok(None),
            (other, _) => Err(unexpected_frame(&other)),
        }
    }

    /// Returns a whole chunk, after [`Self::open_backup`].
    pub async fn read_chunk(&mut self, disk: &str, start: u64) -> Result<Vec<u8>, Rejection> {
        let disk = disk.to_owned();
        self.send(&WorkerFrame::Chunk { disk, start }, &[]).await?;
        let block = self.next_block().await?.filter(|(at, _)| *at == start);
        let (_, mut data) = block.ok_or_else(|| unexpected_frame(&WorkerFrame::Done))?;
        data.resize(plasmavmc_backup_protocol::CHUNK_BYTES as usize, 0);
        Ok(data)
    }

    /// Ends a [`WorkerRequest::Write`].
    pub async fn finish_backup(mut self) -> Result<Backup, Rejection> {
        self.send(&WorkerFrame::Done, &[]).await?;
        self.read_backup().await
    }

    async fn read_backup(&mut self) -> Result<Backup, Rejection> {
        match self.receive_frame().await?.0 {
            WorkerFrame::Saved(backup) => Ok(backup),
            other => Err(unexpected_frame(&other)),
        }
    }
}

/// Takes the room back that a worker was to leave for the server's own data. Runs until it is dropped.
pub(crate) async fn limit_cache(setup: &WorkerSetup) {
    let Some(cache) = &setup.cache else {
        return std::future::pending().await;
    };
    let mut has_failed = false;
    loop {
        // A cache that cannot be emptied must not end every later backup.
        let emptied = empty_cache_if_short(cache, CACHE_KEEP_FREE_BYTES / 2, !has_failed).await;
        // The next round tries again, and a full disk fails what needs it.
        if let (Err(error), false) = (&emptied, has_failed) {
            tracing::warn!(%error, "failed to limit the cache of the backups");
        }
        has_failed = emptied.is_err();
        sleep_until(next_tick(CACHE_CHECK_INTERVAL)).await;
    }
}

/// It goes by the free room, because the size of the cache would not include files that are removed but still open.
async fn empty_cache_if_short(cache: &Path, min_room: u64, ends_workers: bool) -> io::Result<()> {
    let is_due = pool_fs::run(cache, move |cache| {
        Ok(pool_fs::room(&cache)? < min_room && pool_fs::read_dir(&cache)?.next().is_some())
    });
    if pool_fs::if_exists(is_due.await)? != Some(true) {
        return Ok(());
    }
    let mut killed = Ok(());
    if ends_workers {
        tracing::warn!(cache = %cache.display(), "the disk is nearly full: ending the backup workers, and emptying their cache");
        killed = cgroups::kill_backup_workers();
    }
    // A worker chooses the depth of the tree, and `pool_fs` refuses a deep one.
    let mut find = Command::new("find");
    find.arg("-H").arg(cache).args(["-xdev", "-mindepth", "1", "-delete"]);
    let status = find.kill_on_drop(true).launch().await?.wait().await?;
    if !status.success() {
        return Err(io::Error::other(format!("cannot empty {}: {status}", cache.display())));
    }
    killed
}

fn memory_limit_mb() -> u64 {
    plasmavmc_backup_protocol::memory_limit_mb(host_memory_mb("/proc/meminfo".as_ref()).unwrap_or(0))
}

/// Only its cgroup ranks a worker behind the guests. Each request derives the key of its repository first, which takes
/// half a second of a processor while a caller waits. With a nice value, that takes ten times as long on a busy host.
fn worker_command(program: &Path) -> io::Result<Command> {
    // It enters its sandbox itself, because that needs access to a target that may hang.
    let setup = ChildSetup {
        cgroup: cgroups::backup_membership_file()?,
        limits: vec![(Resource::Data, memory_limit_mb() << 20)],
        is_job: true,
        ..ChildSetup::default()
    };
    let mut command = Command::new(program);
    setup.apply_to(command.as_std_mut());
    Ok(command)
}

pub fn repository_error(error: BackupError) -> Rejection {
    let reason = match error {
        BackupError::Address(_) | BackupError::NoRepository(_) => Reason::NoRepository,
        BackupError::File(_) => Reason::FileUnreadable,
        BackupError::NotOwner(_) | BackupError::Rival(_) => Reason::NotOwner,
        BackupError::WrongKey => Reason::WrongKey,
        BackupError::NoBackup(_) => Reason::BackupNotFound,
        // Not "unavailable": clients would ask the next server, for the same target.
        BackupError::Hangs(_) | BackupError::Target(_) => Reason::TargetFails,
        BackupError::Damaged(_) | BackupError::Faulty(_) => Reason::RepositoryDamaged,
        BackupError::Worker(_) => Reason::WorkerFailed,
    };
    rejection(reason, error.to_string())
}

pub fn unexpected_frame(frame: &WorkerFrame) -> Rejection {
    repository_error(frame.unexpected_error())
}

fn worker_error(cause: impl ToString) -> Rejection {
    repository_error(BackupError::Worker(cause.to_string()))
}

fn timeout_error(_: Elapsed) -> Rejection {
    worker_error(format!("no response for {} s", IDLE_TIMEOUT.as_secs()))
}

async fn read_frame(output: &mut (impl AsyncBufRead + Unpin)) -> Result<(WorkerFrame, Vec<u8>), Rejection> {
    let read = async {
        let line = answer::read_line(&mut *output, HEADER_LIMIT).await?.ok_or_else(|| {
            let limit_mb = memory_limit_mb();
            io::Error::other(format!(
                "the process exited. It was killed, has crashed, or needs more than its {limit_mb} MiB of memory"
            ))
        })?;
        let (frame, mut data) = WorkerFrame::parse_header(&line)?;
        output.read_exact(&mut data).await?;
        io::Result::Ok((frame, data))
    };
    let read = timeout(IDLE_TIMEOUT, read).await.map_err(timeout_error)?;
    match read.map_err(worker_error)? {
        (WorkerFrame::Failed(error), _) => Err(repository_error(error)),
        other => Ok(other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_header_without_an_end_is_refused() {
        let mut endless = BufReader::new(tokio::io::repeat(b'['));
        let error = read_frame(&mut endless).await.unwrap_err();
        assert!(error.to_string().contains("the answer has more than"), "{error}");
    }

    #[tokio::test]
    async fn a_manifest_with_too_many_files_is_refused() {
        let backup = Backup {
            id: String::new(),
            vm: "00000000-0000-4000-8000-000000000001".parse().unwrap(),
            name: String::new(),
            plan: String::new(),
            consistency: String::new(),
            created_at_ms: 0,
            sequence: 0,
            data_bytes: 0,
            added_bytes: 0,
            author: None,
            claim: None,
            received_at_ms: None,
        };
        for (count, fits) in [(MAX_MANIFEST_FILES, true), (MAX_MANIFEST_FILES + 1, false)] {
            let mut frames = vec![WorkerFrame::Saved(backup.clone()), WorkerFrame::Sizes(BTreeMap::new())];
            frames.extend((0..count).map(|number| WorkerFrame::File(number.to_string())));
            frames.push(WorkerFrame::Done);
            let answer: Vec<u8> = frames
                .iter()
                .flat_map(|frame| frame.encode_header(&[]).unwrap())
                .collect();
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(file.path(), answer).unwrap();
            let mut cat = Command::new("cat");
            cat.arg(file.path()).stdin(Stdio::piped()).stdout(Stdio::piped());
            let child = cat.kill_on_drop(true).spawn().unwrap();
            let mut worker = BackupWorker::connect(child, "", &FaultInbox::default()).unwrap();
            assert_eq!(worker.read_manifest().await.is_ok(), fits, "{count} files");
        }
    }

    #[tokio::test]
    async fn the_cache_is_emptied_only_if_its_disk_is_short_of_room() {
        let cache = tempfile::tempdir().unwrap();
        let deep = cache.path().join("level/".repeat(100));
        std::fs::create_dir_all(&deep).unwrap();
        empty_cache_if_short(cache.path(), 1, true).await.unwrap();
        assert!(deep.exists());
        empty_cache_if_short(cache.path(), u64::MAX, true).await.unwrap();
        assert_eq!(std::fs::read_dir(cache.path()).unwrap().count(), 0);
        empty_cache_if_short(&deep, u64::MAX, true).await.unwrap();
    }

    #[tokio::test]
    async fn a_worker_is_not_nicer_than_its_server() {
        // Without arguments, it prints its own nice value.
        let worker = worker_command(Path::new("nice")).unwrap().output().await.unwrap();
        let server = Command::new("nice").output().await.unwrap();
        assert!(worker.status.success(), "{worker:?}");
        assert_eq!(worker.stdout, server.stdout);
    }

    #[tokio::test]
    async fn a_worker_has_a_limit_of_memory() {
        let mut command = worker_command(Path::new("sh")).unwrap();
        let output = command.args(["-c", "ulimit -H -d"]).output().await.unwrap();
        let limit_kb: u64 = String::from_utf8_lossy(&output.stdout).trim().parse().unwrap();
        assert_eq!(limit_kb, memory_limit_mb() << 10);
    }
}
