//! The images in a Ceph pool. Each is an RBD image with one snapshot, of which disks are clones.

use std::collections::BTreeSet;
use std::path::Path;

use crate::content::DiskTools;
use crate::pools::ceph::{Ceph, CephError};
use plasmavmc_kvm::argv::{ImageMedium, ResolvedImage, VmResources};
use plasmavmc_kvm::images::QemuImg;
use plasmavmc_types::{Disk, DiskCache, DiskFormat, DiskLocation, FileKind, Progress, ShortName};

use super::ImageManager;
use crate::pools::BASE_SNAPSHOT;
use crate::pools::driver::DriverError;

pub(super) async fn has_image(ceph: &Ceph, volume: &ShortName) -> Result<bool, CephError> {
    Ok(ceph.size_bytes(&format!("{volume}@{BASE_SNAPSHOT}")).await?.is_some())
}

impl ImageManager {
    /// Converts the file of an image. Several hosts may do this at the same time.
    pub(super) async fn import_into_ceph(
        &self,
        ceph: &Ceph,
        (volume, file, format): (&ShortName, &Path, DiskFormat),
        report: impl Fn(Progress),
    ) -> Result<(), DriverError> {
        let qemu_img = QemuImg::find(Some(&self.deps.qemu_img)).await?;
        let location = DiskLocation::File { path: file.to_owned() };
        let disk = Disk {
            format,
            cache: DiskCache::Writeback,
            ..Disk::new(volume.clone(), location.clone(), 1)
        };
        let mut reader = DiskTools { qemu_img }
            .open_reader(&disk, &VmResources::default(), None)
            .await?;
        let partial = FileKind::Import.name(volume, self.deps.host);
        ceph.remove(&partial).await?;
        ceph.create(&partial, reader.size_bytes()).await?;
        let image = ResolvedImage {
            location,
            path: file.with_file_name(&partial),
            medium: ImageMedium::File,
            layers: Vec::new(),
            ceph: Some(ceph.0.clone()),
        };
        let resources = VmResources {
            images: vec![image],
            ..VmResources::default()
        };
        let mut writer = DiskTools::open_empty(&disk, &resources).await?;
        let total_bytes = reader.remaining_bytes();
        while let Some((start, block)) = reader.next_block().await? {
            writer.write(start, &block).await?;
            let done_bytes = total_bytes - reader.remaining_bytes();
            report(Progress {
                done_bytes,
                total_bytes,
            });
        }
        writer.finish().await?;
        ceph.create_snapshot(&format!("{partial}@{BASE_SNAPSHOT}")).await?;
        match ceph.rename(&partial, volume.as_str()).await {
            Err(CephError::Exists(_)) if has_image(ceph, volume).await? => ceph.remove(&partial).await?,
            // Its removal was interrupted.
            Err(CephError::Exists(_)) => {
                ceph.remove(volume.as_str()).await?;
                ceph.rename(&partial, volume.as_str()).await?;
            }
            renamed => renamed?,
        }
        Ok(())
    }
}

/// Removes these images, and their unfinished imports. Ceph keeps the data of an image until its last clone is gone.
pub(super) async fn remove_images(ceph: &Ceph, unused: &BTreeSet<ShortName>) -> Result<(), CephError> {
    if unused.is_empty() {
        return Ok(());
    }
    let is_unused = |image: &&String| {
        let name = FileKind::Import.parse(image).map_or(image.as_str(), |it| it.base);
        unused.iter().any(|it| it.as_str() == name)
    };
    for image in ceph.images().await?.iter().filter(is_unused) {
        ceph.remove(image).await?;
    }
    Ok(())
}
