//! Keeps the files that a restore or a revert replaces, so that it can be undone.
//!
//! ```text
//!   <pool>/.<vm id>.replaced-TAG/     hard links, under the names that the files had in the pool
//! ```
//! After a revert, the older layers belong to the new disks as well. Nothing is merged into a layer with a second link.
//!
//! All functions here access a pool, so they may block on unresponsive storage. Each can be repeated after a crash.

use std::io;
use std::path::{Path, PathBuf};

use plasmavmc_kvm::images::layers;
use plasmavmc_kvm::images::layers::{LAYER_INFIX, NEXT_INFIX};
use plasmavmc_kvm::pool_fs;
use plasmavmc_types::VmId;

pub const REPLACED_DIR_INFIX: &str = ".replaced-";

pub fn directory(pool: &Path, vm: VmId, tag: &str) -> PathBuf {
    pool.join(format!(".{vm}{REPLACED_DIR_INFIX}{tag}"))
}

/// Renames a staged file into place, and preserves the file that it replaces in the directory `kept`.
pub fn replace_keeping_old(next: &Path, name: &Path, kept: &Path) -> io::Result<()> {
    if name.try_exists()? {
        pool_fs::create_dir_all(kept, 0o700)?;
        let link = kept.join(name.file_name().unwrap_or_default());
        link_with_layers(name, &link)?;
        layers::sync_parent(&link)?;
        layers::sync_parent(kept)?;
        // The state of a TPM.
        if name.is_dir() {
            pool_fs::remove_dir_all(name)?;
        }
    }
    layers::rename_volume(next, name, || pool_fs::rename(next, name))
}

/// Stages the files in `kept` for the job with this tag.
pub fn stage_kept_files(kept: &Path, tag: &str) -> io::Result<()> {
    for entry in pool_fs::read_dir(kept)? {
        let entry = entry?;
        if layers::parse_tag(&entry.path(), LAYER_INFIX).is_none() {
            let next = layers::sibling_path(&kept.with_file_name(entry.file_name()), NEXT_INFIX, tag);
            link_with_layers(&entry.path(), &next)?;
        }
    }
    layers::sync_parent(kept)
}

fn link_with_layers(from: &Path, to: &Path) -> io::Result<()> {
    if from.is_dir() {
        pool_fs::create_dir_all(to, 0o700)?;
        for entry in pool_fs::read_dir(from)? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                layers::hard_link_if_absent(&entry.path(), &to.join(entry.file_name()))?;
            }
        }
        return pool_fs::open(to)?.sync_all();
    }
    layers::link_layers(from, to)?;
    layers::hard_link_if_absent(from, to)
}
