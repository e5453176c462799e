//! Runs a VM from its backup, while that is copied into the pool.
//!
//! ```text
//!   guest -> VOLUME --NBD--> this server -> a worker -> repository           first
//!                            VOLUME.part-* <- another worker <-+
//!   guest -> VOLUME -> VOLUME.layer-TAG                                      once that is whole
//! ```
//! The guest's writes are in VOLUME from the start. Its header names a layer that does not exist yet, so all other work
//! on the disk fails. While this server or the repository is away, the guest's reads wait.
//!
//! Must never: answer a read with anything but the backup's data.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use crate::backup_worker::BackupWorker;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use plasmavmc_backup_protocol::CHUNK_BYTES;
use plasmavmc_core::backups::is_temporary_vm;
use plasmavmc_core::operations::replace::pending_rename;
use plasmavmc_core::snapshots;
use plasmavmc_core::view::{ClusterView, VmView};
use plasmavmc_kvm::channel::Listener;
use plasmavmc_kvm::file;
use plasmavmc_kvm::images::layers;
use plasmavmc_kvm::nbd::NbdSession;
use plasmavmc_store::chain::error_chain;
use plasmavmc_types::{Disk, FileKind, LiveRestore, OperationId, VmId};
use tokio::net::UnixStream;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::pacer::Pacer;
use super::{DiskManager, DisksError, VmPaths, discard_part_on_error, open_chains};

/// Less than QEMU needs to start. It would wait a second before it connects again.
const LISTEN_INTERVAL: Duration = Duration::from_millis(20);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// A crash loses what was copied in this time.
const SAVE_INTERVAL: Duration = Duration::from_secs(3);
const CACHED_CHUNKS: usize = 128;

struct Restorer {
    disks: DiskManager,
    vm: VmId,
    record: LiveRestore,
    /// In the names of unfinished layers. In a shared pool, an earlier host may still write its own.
    incarnation: u64,
    reader: Mutex<ChunkReader>,
}

#[derive(Default)]
struct ChunkReader {
    worker: Option<BackupWorker>,
    /// The disk, the offset and the data. Newest first.
    cache: VecDeque<(String, u64, Vec<u8>)>,
}

impl DiskManager {
    /// Runs a task for each live restore on this host, until it is dropped.
    pub(super) async fn run_live_restores(&self) {
        let local = |(id, vm): (&VmId, &VmView)| {
            let record = vm.live_restore().filter(|_| vm.host() == Some(self.host))?;
            Some((
                (*id, record.operation, vm.placement.as_ref()?.value.incarnation.get()),
                record.clone(),
            ))
        };
        let restores = || self.with_view(|view| view.vms.iter().filter_map(local).collect());
        let restore = |(vm, _, incarnation): (VmId, OperationId, u64), record: LiveRestore| {
            let restorer = Restorer {
                disks: self.clone(),
                vm,
                record,
                incarnation,
                reader: Mutex::default(),
            };
            restorer.run()
        };
        self.supervise(restores, restore).await;
    }
}

impl Restorer {
    async fn run(self) {
        let copy = async {
            while let Err(error) = self.copy_and_switch().await {
                self.report_and_wait(&error).await;
            }
        };
        // The first read of the guest does not have to wait for the worker to start.
        let warm_up = async {
            if let Some(disk) = self.record.sizes.keys().next() {
                let _ = self.read_chunk(disk, 0).await;
            }
        };
        tokio::join!(copy, warm_up, self.serve());
    }

    async fn edit_record(&self, change: impl Fn(&mut Option<LiveRestore>) + Sync) -> Result<(), DisksError> {
        self.disks
            .commit_change(|view| {
                let stored = view
                    .vms
                    .get(&self.vm)
                    .filter(|vm| vm.host() == Some(self.disks.host))
                    .and_then(VmView::live_restore);
                let before = stored
                    .filter(|stored| stored.operation == self.record.operation)
                    .cloned();
                let mut after = before.clone();
                change(&mut after);
                Ok((after != before)
                    .then(|| snapshots::edit_restore_points(view, self.vm, |points| points.live_restore = after))
                    .flatten())
            })
            .await
    }

    /// The restore goes on without a quorum, and the next report repeats this one.
    async fn report(&self, change: impl Fn(&mut LiveRestore) + Sync) {
        let _ = self.edit_record(|record| record.iter_mut().for_each(&change)).await;
    }

    async fn report_and_wait(&self, error: &DisksError) {
        self.report(|record| record.problem = Some(error_chain(error))).await;
        sleep(RETRY_INTERVAL).await;
    }

    async fn start_worker(&self) -> Result<BackupWorker, DisksError> {
        let target = &self.record.target;
        let repository = self
            .disks
            .with_view(|view| Some(view.backup_targets.get(target)?.value.repository.clone()));
        let repository =
            repository.ok_or_else(|| DisksError::Peer(format!("backup target {target} was removed: add it again")))?;
        let setup = &self.disks.context.backup_workers;
        Ok(BackupWorker::open_backup(&repository, setup, &self.record.backup)
            .await?
            .0)
    }

    fn runtime_file(&self, name: &str) -> PathBuf {
        self.disks.context.kvm.vms.join(self.vm.to_string()).join(name)
    }

    /// Each QEMU of the VM has a new runtime directory, and so needs a new socket.
    async fn serve(&self) {
        let socket = self.runtime_file(file::RESTORE_SOCKET);
        let mut listener: Option<Listener> = None;
        let mut sessions = FuturesUnordered::new();
        loop {
            if listener.is_none() || !socket.exists() {
                sessions.clear();
                drop(listener.take());
                // If this keeps failing, so does the start of the VM.
                listener = self
                    .runtime_file(file::START_RECORD)
                    .exists()
                    .then(|| Listener::bind(&socket).ok())
                    .flatten();
            }
            let has_room = sessions.len() < 2 * self.record.sizes.len();
            tokio::select! {
                Some(stream) = async { listener.as_ref()?.accept().await.ok() }, if has_room => sessions.push(self.serve_client(stream)),
                // QEMU connects again.
                Some(_) = sessions.next() => {}
                () = sleep(LISTEN_INTERVAL) => {}
            }
        }
    }

    async fn serve_client(&self, stream: UnixStream) -> std::io::Result<Infallible> {
        let mut session = NbdSession::accept(stream, &self.record.sizes).await?;
        loop {
            let mut range = session.next_read().await?;
            let mut data = Vec::new();
            let mut has_failed = false;
            while !range.is_empty() {
                let start = range.start - range.start % CHUNK_BYTES;
                let end = range.end.min(start + CHUNK_BYTES);
                match self.read_chunk(&session.export, start).await {
                    Ok(chunk) => {
                        data.extend(&chunk[(range.start - start) as usize..(end - start) as usize]);
                        range.start = end;
                    }
                    Err(error) => {
                        has_failed = true;
                        self.report_and_wait(&error).await;
                    }
                }
            }
            session.reply(&data).await?;
            if has_failed {
                self.report(|record| record.problem = None).await;
            }
        }
    }

    async fn read_chunk(&self, disk: &str, start: u64) -> Result<Vec<u8>, DisksError> {
        let mut reader = self.reader.lock().await;
        if let Some((.., chunk)) = reader.cache.iter().find(|(of, at, _)| of == disk && *at == start) {
            return Ok(chunk.clone());
        }
        // A worker whose request fails or is cancelled is not used again.
        let mut worker = match reader.worker.take() {
            Some(worker) => worker,
            None => self.start_worker().await?,
        };
        let chunk = worker.read_chunk(disk, start).await?;
        reader.worker = Some(worker);
        reader.cache.push_front((disk.to_owned(), start, chunk.clone()));
        reader.cache.truncate(CACHED_CHUNKS);
        Ok(chunk)
    }

    async fn copy_and_switch(&self) -> Result<(), DisksError> {
        let Self { disks, vm, .. } = self;
        // A temporary VM reads only what it needs.
        let is_due = |view: &ClusterView| {
            (!is_temporary_vm(view.vm_record(*vm)?) && pending_rename(view, *vm, disks.host).is_none()).then_some(())
        };
        disks.store.wait_for(is_due).await?;
        let spec = disks.spec(*vm)?;
        let paths = disks.vm_paths(*vm, &spec).await?;
        let restored: Vec<_> = spec
            .disks
            .iter()
            .filter(|disk| self.record.sizes.contains_key(disk.name.as_str()))
            .collect();
        for disk in &restored {
            if paths.0.restoring.contains(&disk.location) {
                self.copy_disk(&paths, disk).await?;
            }
            paths.layers(disk).await?;
        }
        let _lock = disks.context.vm_locks.lock(*vm).await;
        if let Some(machine) = disks.adopted_machine(*vm)? {
            let (qmp, _devices) = machine.borrow_monitor().await?;
            for chain in open_chains(&machine, &qmp, &paths, restored)? {
                chain.attach_sealed_layers().await?;
            }
        }
        self.edit_record(|record| *record = None).await
    }

    /// The name of the unfinished layer says how far it is flushed.
    async fn copy_disk(&self, paths: &VmPaths, disk: &Disk) -> Result<(), DisksError> {
        let volume = paths.volume(disk)?;
        let tag = snapshots::tag(self.record.operation);
        let key = blake3::hash(format!("{tag} {}", self.incarnation).as_bytes()).to_hex()[..16].to_owned();
        let mut saved = paths.resume_part(disk, &key).await?;
        let part = |offset| layers::part_path(&volume, &key, offset);
        let rename =
            async |from: PathBuf, to: PathBuf| paths.run_io(disk, move |_| layers::rename_durably(&from, &to)).await;
        let pools = disk.own_volume().map(|volume| volume.pool).into_iter().collect();
        self.disks.check_space(&pools, 0).await?;
        let mut placed = paths.0.with_image_files(&disk.location, &part(saved), &[]);
        placed.restoring.clear();
        let mut writer = self.disks.disk_tools().resume_writer(disk, &placed, saved).await?;
        let mut worker = self.start_worker().await?;
        worker.request_blocks(disk.name.as_str(), saved).await?;
        let mut pacer = Pacer::new(&self.disks);
        let mut saved_at = Instant::now();
        let mut unreported = 0;
        while let Some((start, data)) = worker.next_block().await? {
            if saved_at.elapsed() > SAVE_INTERVAL && unreported > 0 {
                discard_part_on_error(&part(saved), writer.flush_below(start).await).await?;
                rename(part(saved), part(start)).await?;
                saved = start;
                let bytes = std::mem::take(&mut unreported);
                self.report(|record| {
                    record.copied_bytes += bytes;
                    record.problem = None;
                })
                .await;
                self.disks.check_space(&pools, 0).await?;
                saved_at = Instant::now();
            }
            discard_part_on_error(&part(saved), writer.write(start, &data).await).await?;
            unreported += data.len() as u64;
            pacer.pace().await;
        }
        discard_part_on_error(&part(saved), writer.finish().await).await?;
        let _lock = self.disks.context.vm_locks.lock(self.vm).await;
        rename(part(saved), FileKind::Layer.path(&volume, &tag)).await
    }
}
