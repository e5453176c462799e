//! Creates an image from the disk of a VM, including the data of its backing images.

use std::ops::ControlFlow;
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::AtomicU64;

use plasmavmc_kvm::images::DiskContent;
use plasmavmc_kvm::tool::Tool;
use plasmavmc_sandbox::Access;
use plasmavmc_types::Progress;
use rustix::process::Resource;

use super::convert::convert;
use super::partial::{IMAGE_FILE, PartialImage};
use super::{
    ConvertedImage, ImportError, SourceFormat, TargetPool, acquire_import_slot, blocking_with_timeout,
    supervise_conversion, sync_and_hash, watch_free_space,
};

/// What the tables of an image may take, besides a hundredth of its data.
const METADATA_BYTES: u64 = 8 << 20;

/// Converts a disk that nobody writes to a plain qcow2 image in the pool, without a backing file. The caller publishes
/// it. `progress` is as for [`super::import`].
pub async fn flatten(
    qemu_img: &Path,
    disk: &DiskContent,
    pool: TargetPool<'_>,
    progress: impl Fn(Progress) -> ControlFlow<()> + Send,
) -> Result<ConvertedImage, ImportError> {
    let directory = pool.directory.to_owned();
    let partial = blocking_with_timeout(pool.directory, move || acquire_import_slot(&directory)).await?;
    let percent = AtomicU64::new(0);
    let work = async {
        tokio::select! {
            written = write_flat_image(qemu_img, disk, &partial, pool, &percent) => written?,
            error = watch_free_space(&partial, pool) => return Err(error),
        }
        sync_and_hash(partial, SourceFormat::Qcow2, pool.directory).await
    };
    supervise_conversion(work, &percent, disk.size_bytes, pool, progress).await
}

async fn write_flat_image(
    qemu_img: &Path,
    disk: &DiskContent,
    partial: &PartialImage,
    pool: TargetPool<'_>,
    percent: &AtomicU64,
) -> Result<(), ImportError> {
    // The header may have been changed since the size was read.
    let max_bytes = disk.size_bytes.saturating_add(disk.size_bytes / 100 + METADATA_BYTES);
    let tool = Tool::job(qemu_img)
        .limit(Resource::Fsize, max_bytes)
        .files(&disk.files, Access::Read)
        .with_ceph(disk.ceph.as_ref())
        .own_file(partial.directory.join(IMAGE_FILE), Access::Write);
    let mut command = tool.command().await.map_err(|source| ImportError::Program { source })?;
    command.stdin(Stdio::null());
    let converted = convert(command, &disk.node, "qcow2", partial, percent).await;
    match converted.map_err(|source| ImportError::io("run qemu-img in", pool.directory, source))? {
        None => Ok(()),
        Some(stderr) if stderr.contains("No space left") => {
            let pool = pool.directory.to_owned();
            Err(ImportError::NoSpace { pool })
        }
        Some(stderr) => Err(ImportError::Failed { stderr }),
    }
}
