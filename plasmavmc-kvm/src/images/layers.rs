//! The files that a volume consists of.
//!
//! ```text
//!   VOLUME               what the guest writes; its header names the newest sealed layer, if there is one
//!   VOLUME.layer-TAG     a sealed layer; its header names the next one, or the image
//!   VOLUME.overlay-TAG   about to become VOLUME, when that is sealed
//!   VOLUME.next-TAG      about to replace VOLUME
//! ```
//! The headers are the only record of the chain, so that one rename changes it. Only the tag in a header counts: it
//! can lead to no file but a layer of the same volume.
//!
//! All functions here access a pool, so they may hang with its storage.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{backing_name, make};
use crate::argv::VolumeLayer;

pub const LAYER_INFIX: &str = ".layer-";
pub const OVERLAY_INFIX: &str = ".overlay-";
pub const NEXT_INFIX: &str = ".next-";
/// Also ends a chain that has a cycle.
pub const MAX_LAYERS: usize = 64;
const TAG_BYTES: std::ops::RangeInclusive<usize> = 32..=33;

/// The path of another file of a volume. `kind` is one of the constants of this module.
pub fn sibling_path(volume: &Path, kind: &str, tag: &str) -> PathBuf {
    let mut name = volume.as_os_str().to_owned();
    name.push(format!("{kind}{tag}"));
    name.into()
}

/// The tag in the name of such a file.
pub fn parse_tag<'a>(path: &'a Path, kind: &str) -> Option<&'a str> {
    let (_, tag) = path.to_str()?.rsplit_once(kind)?;
    is_tag(tag).then_some(tag)
}

pub fn is_tag(text: &str) -> bool {
    TAG_BYTES.contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_alphanumeric())
}

/// The volume itself, and then its sealed layers, newest first.
pub fn read_chain(volume: &Path) -> io::Result<Vec<VolumeLayer>> {
    let mut layers = Vec::new();
    let mut path = volume.to_owned();
    while layers.len() < MAX_LAYERS {
        let named = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
        let found = path.symlink_metadata().map_err(named)?;
        if !found.is_file() {
            return Err(named(io::Error::other("not a regular file")));
        }
        let below = backing_name(&path).map_err(named)?.map(PathBuf::from);
        let inode = found.ino();
        layers.push(VolumeLayer { path, inode });
        match below.as_deref().and_then(|below| parse_tag(below, LAYER_INFIX)) {
            Some(tag) => path = sibling_path(volume, LAYER_INFIX, tag),
            None => return Ok(layers),
        }
    }
    Err(io::Error::other(format!("the disk has more than {MAX_LAYERS} layers")))
}

/// The files of one kind that a volume has, whether its chain uses them or not.
pub fn list_sibling_files(volume: &Path, kind: &str) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(volume.parent().unwrap_or(volume))? {
        let path = entry?.path();
        if parse_tag(&path, kind).is_some_and(|tag| sibling_path(volume, kind, tag) == path) {
            found.push(path);
        }
    }
    Ok(found)
}

/// The space that a volume takes, with its layers.
pub fn used_bytes(volume: &Path) -> io::Result<u64> {
    let own = volume.metadata()?.blocks();
    let layers = read_chain(volume).unwrap_or_default().into_iter().skip(1);
    let blocks = layers.filter_map(|layer| Some(layer.path.metadata().ok()?.blocks()));
    Ok((own + blocks.sum::<u64>()).saturating_mul(512))
}

/// Renames a file, durably.
pub fn rename_durably(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_parent(to)
}

pub fn sync_parent(file: &Path) -> io::Result<()> {
    File::open(file.parent().unwrap_or(file))?.sync_all()
}

/// Removes a file, unless somebody else has.
pub fn remove_if_exists(file: &Path) -> io::Result<()> {
    match fs::remove_file(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Removes the layers of a volume that is gone.
pub fn remove_all(volume: &Path) -> io::Result<()> {
    let all = [LAYER_INFIX, OVERLAY_INFIX, NEXT_INFIX].map(|kind| list_sibling_files(volume, kind));
    all.into_iter()
        .try_for_each(|files| files?.iter().try_for_each(|file| remove_if_exists(file)))
}

/// Removes what a chain no longer uses, or never did.
pub fn remove_unused(volume: &Path) -> io::Result<()> {
    // First, so that a host that has stalled in the middle of a seal cannot put an overlay on a layer that is gone.
    list_sibling_files(volume, OVERLAY_INFIX)?
        .iter()
        .try_for_each(|file| remove_if_exists(file))?;
    let partial = format!(".{}{OVERLAY_INFIX}", volume.file_name().unwrap_or_default().display());
    make::remove_stale_partials(volume.parent().unwrap_or(volume), partial.as_ref(), Duration::ZERO);
    let (all, used) = (list_sibling_files(volume, LAYER_INFIX)?, read_chain(volume)?);
    let mut unused = all.iter().filter(|file| !used.iter().any(|layer| layer.path == **file));
    unused.try_for_each(|file| remove_if_exists(file))
}

/// Creates a hard link, unless `to` exists.
pub fn hard_link_if_absent(from: &Path, to: &Path) -> io::Result<()> {
    match fs::hard_link(from, to) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        linked => linked,
    }
}

/// Hard-links the layers of one volume to another volume, and returns them.
pub fn link_layers(from: &Path, to: &Path) -> io::Result<Vec<PathBuf>> {
    let layers = list_sibling_files(from, LAYER_INFIX)?;
    for layer in &layers {
        hard_link_if_absent(
            layer,
            &sibling_path(to, LAYER_INFIX, parse_tag(layer, LAYER_INFIX).unwrap_or_default()),
        )?;
    }
    Ok(layers)
}

/// Gives a volume another name with `rename`. Its layers have both names meanwhile, so a crash loses none.
pub fn rename_volume(from: &Path, to: &Path, rename: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let layers = link_layers(from, to)?;
    sync_parent(to)?;
    rename()?;
    sync_parent(to)?;
    layers.iter().try_for_each(|layer| remove_if_exists(layer))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partial_overlay_is_removed_only_with_the_unused_files_of_its_own_volume() {
        let pool = tempfile::tempdir().unwrap();
        let partial = |volume| format!(".{volume}{OVERLAY_INFIX}{}.partial.0", "a".repeat(32));
        let files = ["web".to_owned(), partial("web"), partial("web2")].map(|name| pool.path().join(name));
        for file in &files {
            fs::write(file, [0; 512]).unwrap();
        }
        remove_unused(&files[0]).unwrap();
        assert_eq!(files.map(|file| file.exists()), [true, false, true]);
    }
}
