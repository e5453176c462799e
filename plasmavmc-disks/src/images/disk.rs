//! Makes images from the disks of VMs.

use std::sync::Arc;

use plasmavmc_core::images::SourceDisk;
use plasmavmc_core::snapshots::exclusive_image_job;
use plasmavmc_core::snapshots::seals::TrustedSeals;
use plasmavmc_core::snapshots::tree::LayerTree;
use plasmavmc_kvm::argv::VmResources;
use plasmavmc_kvm::images::{DiskContent, QemuImg, layers};
use plasmavmc_kvm::layers::blocking_io;
use plasmavmc_storage::import::{TargetPool, flatten};
use plasmavmc_store::RunningOperation;
use plasmavmc_types::{OperationId, VmId};

use super::pull::{ImagePull, KEEP_FREE_BYTES, PullError, file_error, report_progress};
use super::{ImageCopyError, ImageManager};

impl ImageManager {
    /// Fails while a disk of this VM is read, sealed or replaced.
    pub fn check_disks_idle(&self, vm: VmId) -> Result<(), ImageCopyError> {
        self.deps.cache.read(|view| {
            if let Some(why) = plasmavmc_core::snapshots::start_blocker(view, vm) {
                return Err(ImageCopyError::Busy(why));
            }
            let read = exclusive_image_job(view, vm).and_then(|job| Some((job, job.task.image()?)));
            let Some((job, image)) = read else {
                return Ok(());
            };
            Err(ImageCopyError::CreatingImage {
                image: image.clone(),
                job: job.id,
                progress: job.progress,
            })
        })
    }

    async fn snapshot_content(
        &self,
        source: &SourceDisk,
        seal: OperationId,
        placed: &VmResources,
    ) -> Result<DiskContent, PullError> {
        let location = &source.disk.location;
        let (path, _) = placed.resolve_image("disk", location)?;
        let volume = path.to_owned();
        let trusted = self.deps.cache.read(|view| TrustedSeals::for_vm(view, source.vm));
        let chain = blocking_io(move || {
            let tag = LayerTree(layers::read_tree(&volume)?).find(&trusted, seal);
            let tag = tag.ok_or_else(|| std::io::Error::other("this host does not have the snapshot"))?;
            layers::read_chain_from(&volume, &layers::sibling_path(&volume, layers::LAYER_INFIX, tag))
        });
        let chain = chain.await.map_err(|error| file_error(path, error))?;
        Ok(
            DiskContent::of_sealed_layers(&source.disk, &placed.with_image_files(location, &chain[0].path, &chain))
                .await?,
        )
    }

    pub(super) async fn create_from_disk(
        &self,
        running: &RunningOperation,
        pull: &ImagePull,
        original: &SourceDisk,
    ) -> Result<String, PullError> {
        running.reporter.begin_step("reading the disk", 0);
        let (directory, _) = self.available_space(&pull.pool).await?;
        let (pools, disk) = (Arc::clone(&self.deps.pools), original.clone());
        let places =
            tokio::task::spawn_blocking(move || pools.resolve_paths(disk.vm, &disk.spec, &disk.created_volumes));
        let placed = VmResources {
            images: places.await.map_err(|stopped| file_error(&directory, stopped.into()))?,
            ..VmResources::default()
        };
        let field = format!("disk {}", original.disk.name);
        let qemu_img = QemuImg::find(Some(&self.deps.qemu_img)).await?;
        // A seal or a merge renames files. None begins while this operation is stored, but one may be under way.
        drop(self.vm_locks.lock(original.vm).await);
        let content = match original.seal {
            Some(seal) => self.snapshot_content(original, seal, &placed).await?,
            None => qemu_img.disk_content(&field, &original.disk, &placed).await?,
        };
        let pool = TargetPool {
            directory: &directory,
            keep_free_bytes: KEEP_FREE_BYTES,
        };
        let advance = |progress| report_progress(&running.reporter, progress);
        let converted = flatten(&self.deps.qemu_img, &content, pool, advance).await?;
        let naming = self.publish_lock.lock().await;
        self.publish(running, pull, converted, String::new(), naming).await
    }
}
