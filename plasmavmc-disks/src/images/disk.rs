//! Makes images from the disks of VMs.

use std::sync::Arc;

use futures::future::BoxFuture;
use plasmavmc_core::images::SourceDisk;
use plasmavmc_core::snapshots::exclusive_image_operation;
use plasmavmc_core::snapshots::seals::TrustedSeals;
use plasmavmc_images::import::{TargetPool, flatten};
use plasmavmc_kvm::argv::VmResources;
use plasmavmc_kvm::images::{DiskContent, QemuImg};
use plasmavmc_store::RunningOperation;
use plasmavmc_types::{OperationError, VmId};

use super::pull::{ImagePull, KEEP_FREE_BYTES, PullError, file_error, report_progress};
use super::{ImageCopyError, ImageManager};
use crate::pools::driver::{DriverError, Drivers, check_seal_files};

impl ImageManager {
    /// Fails while a disk of this VM is read, sealed or replaced, and while another cluster may run it.
    pub fn check_disks_idle(&self, vm: VmId) -> Result<(), ImageCopyError> {
        self.deps.cache.read(|view| {
            if let Some(why) = plasmavmc_core::snapshots::start_blocker(view, vm)
                .or_else(|| plasmavmc_core::backups::transfer::start_blocker(view, vm))
            {
                return Err(ImageCopyError::Busy(why));
            }
            let read =
                exclusive_image_operation(view, vm).and_then(|operation| Some((operation, operation.task.image()?)));
            let Some((operation, image)) = read else {
                return Ok(());
            };
            Err(ImageCopyError::CreatingImage {
                image: image.clone(),
                operation: operation.id,
                progress: operation.progress,
            })
        })
    }

    async fn disk_content(&self, source: &SourceDisk, placed: &VmResources) -> Result<DiskContent, DriverError> {
        let drivers = Drivers {
            pools: Arc::clone(&self.deps.pools),
            qemu_img: QemuImg::find(Some(&self.deps.qemu_img)).await?,
        };
        let disk = &source.disk;
        if !disk.location.is_volume() {
            return Ok(drivers
                .qemu_img
                .disk_content(&format!("disk {}", disk.name), disk, placed)
                .await?);
        }
        let (driver, mut seal) = (drivers.for_disk(disk)?, None);
        if let Some(id) = source.seal {
            let trusted = self.deps.cache.read(|view| TrustedSeals::for_vm(view, source.vm));
            let volume = placed.resolve_image("disk", &disk.location)?.0;
            let found = driver.find_seal(volume, &trusted, id).await?;
            if found.is_none() {
                check_seal_files(volume, &trusted, id).await?;
            }
            seal = Some(found.ok_or_else(|| std::io::Error::other("this host does not have the snapshot"))?);
        }
        driver.content(disk, placed, seal.as_ref()).await
    }

    pub(super) async fn create_from_disk(
        &self,
        running: &RunningOperation,
        pull: &ImagePull,
        original: &SourceDisk,
        verify: BoxFuture<'static, Result<(), OperationError>>,
    ) -> Result<String, PullError> {
        running.reporter.begin_step("verifying the disk", 0);
        let (directory, _) = self.available_space(&pull.pool).await?;
        let (pools, disk) = (Arc::clone(&self.deps.pools), original.clone());
        let places =
            tokio::task::spawn_blocking(move || pools.resolve_paths(disk.vm, &disk.spec, &disk.created_volumes));
        let placed = VmResources {
            images: places.await.map_err(|stopped| file_error(&directory, stopped.into()))?,
            ..VmResources::default()
        };
        // A seal or a merge renames files. None begins while this operation is stored, but one may be under way.
        drop(self.vm_locks.lock(original.vm).await);
        let content = self
            .disk_content(original, &placed)
            .await
            .map_err(|error| match error {
                DriverError::Refused(refused) => refused.into(),
                other => file_error(&directory, std::io::Error::other(other)),
            })?;
        content.check_fits(&original.disk)?;
        verify.await?;
        running.reporter.begin_step("reading the disk", 0);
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
