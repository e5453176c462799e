//! Makes an image from the disk of a VM, with what the disk has from the images that it is a clone of.
//!
//! The host has made these files, and `kvm::image` has checked them. Only the data in them comes from a guest, so
//! `qemu-img` may read them with the rights of this process.

use std::ops::ControlFlow;
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::AtomicU64;

use plasmavmc_kvm::images::Content;
use plasmavmc_types::Progress;
use tokio::process::Command;
use tokio::time::timeout;

use super::convert::convert;
use super::partial::Partial;
use super::{Converted, ImportError, LOOK, Pool, SourceFormat, blocking, finish, in_time, too_slow, watch};

/// Converts a disk that nobody writes to a plain qcow2 image in the pool, without a backing file. The caller publishes
/// it. `progress` is as for [`super::import`].
pub async fn flatten(
    qemu_img: &Path,
    disk: &Content,
    pool: Pool<'_>,
    progress: impl Fn(Progress) -> ControlFlow<()> + Send,
) -> Result<Converted, ImportError> {
    let directory = pool.directory.to_owned();
    let begun = blocking(move || begin(&directory));
    let partial = timeout(LOOK, begun)
        .await
        .unwrap_or_else(|_| Err(too_slow(pool, LOOK)))?;
    let percent = AtomicU64::new(0);
    let work = async {
        tokio::select! {
            written = write(qemu_img, disk, &partial, pool, &percent) => written?,
            error = watch(&partial, pool) => return Err(error),
        }
        finish(partial, SourceFormat::Qcow2, pool.directory).await
    };
    in_time(work, &percent, disk.size_bytes, pool, progress).await
}

fn begin(pool: &Path) -> Result<Partial, ImportError> {
    let begun = Partial::begin(pool).map_err(|source| ImportError::io("create an image in", pool, source))?;
    begun.ok_or_else(|| ImportError::Busy { pool: pool.to_owned() })
}

async fn write(
    qemu_img: &Path,
    disk: &Content,
    partial: &Partial,
    pool: Pool<'_>,
    percent: &AtomicU64,
) -> Result<(), ImportError> {
    let mut command = Command::new(qemu_img);
    // The error messages are parsed, and only in English.
    command.env("LC_ALL", "C").stdin(Stdio::null());
    let converted = convert(command, &disk.node, "qcow2", partial, percent).await;
    match converted.map_err(|source| ImportError::io("run qemu-img in", pool.directory, source))? {
        None => Ok(()),
        Some(complaint) if complaint.contains("No space left") => {
            let pool = pool.directory.to_owned();
            Err(ImportError::NoRoom { pool })
        }
        Some(complaint) => Err(ImportError::Failed { complaint }),
    }
}
