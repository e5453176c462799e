//! Makes images from the disks of VMs.

use std::sync::Arc;

use plasmavmc_core::images::Original;
use plasmavmc_core::snapshots::image_job_of;
use plasmavmc_kvm::argv::Placed;
use plasmavmc_kvm::images::QemuImg;
use plasmavmc_storage::import::{Pool, flatten};
use plasmavmc_store::Running;
use plasmavmc_types::VmId;

use super::pull::{KEEP_FREE_BYTES, Pull, PullError, advance, file_error};
use super::{CopyError, Images};

impl Images {
    /// Fails while a disk of this VM is read, sealed or replaced.
    pub fn check_unread(&self, vm: VmId) -> Result<(), CopyError> {
        self.0.cache.read(|view| {
            if let Some(why) = plasmavmc_core::snapshots::holds_back(view, vm) {
                return Err(CopyError::Busy(why));
            }
            let read = image_job_of(view, vm).and_then(|job| Some((job, job.task.image()?)));
            let Some((job, image)) = read else {
                return Ok(());
            };
            Err(CopyError::Read {
                image: image.clone(),
                job: job.id,
                progress: job.progress,
            })
        })
    }

    pub(super) async fn read_disk(
        &self,
        running: &Running,
        pull: &Pull,
        original: &Original,
    ) -> Result<String, PullError> {
        running.reporter.step("reading the disk", 0);
        let (directory, _) = self.room(&pull.pool).await?;
        let (pools, disk) = (Arc::clone(&self.0.pools), original.clone());
        let places = tokio::task::spawn_blocking(move || pools.place(disk.vm, &disk.spec, &disk.made));
        let placed = Placed {
            images: places.await.map_err(|stopped| file_error(&directory, stopped.into()))?,
            ..Placed::default()
        };
        let field = format!("disk {}", original.disk.name);
        let qemu_img = QemuImg::find(Some(&self.0.qemu_img)).await?;
        let content = qemu_img.content(&field, &original.disk, &placed).await?;
        let pool = Pool {
            directory: &directory,
            keep_free_bytes: KEEP_FREE_BYTES,
        };
        let advance = |progress| advance(&running.reporter, progress);
        let converted = flatten(&self.0.qemu_img, &content, pool, advance).await?;
        let naming = self.0.files.lock().await;
        self.publish(running, pull, converted, String::new(), naming).await
    }
}
