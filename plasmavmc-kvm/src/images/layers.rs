//! The files that a volume consists of.
//!
//! ```text
//!   VOLUME               what the guest writes; its header names the newest sealed layer, if there is one
//!   VOLUME.layer-TAG     a sealed layer; its header names the next one, or the image
//!   VOLUME.overlay-TAG   about to become VOLUME, when that is sealed
//!   VOLUME.next-TAG      about to replace VOLUME
//!   VOLUME.part-TAG      a layer that a resync or a live restore is writing
//!   VOLUME.sync-TAG      replaces VOLUME when a resync is complete
//! ```
//! The headers are the only record of the chain, so that one rename changes it. Only the tag in a header counts: it
//! can lead to no file but a layer of the same volume.
//!
//! All functions here access a pool, so they may hang with its storage.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{backing_name, make, read_header};
use crate::argv::VolumeLayer;
use crate::pool_fs::{self, if_exists};

pub const LAYER_INFIX: &str = ".layer-";
pub const OVERLAY_INFIX: &str = ".overlay-";
pub const NEXT_INFIX: &str = ".next-";
pub const PART_INFIX: &str = ".part-";
pub const SYNC_INFIX: &str = ".sync-";
/// Also ends a chain that has a cycle.
pub const MAX_LAYERS: usize = 64;
const TAG_BYTES: std::ops::RangeInclusive<usize> = 32..=33;

/// The path of another file of a volume. `kind` is one of the constants of this module.
pub fn sibling_path(volume: &Path, kind: &str, tag: &str) -> PathBuf {
    let mut name = volume.as_os_str().to_owned();
    name.push(format!("{kind}{tag}"));
    name.into()
}

/// An unfinished layer. `key` has 16 characters and identifies its content; everything below `offset` is flushed.
pub fn part_path(volume: &Path, key: &str, offset: u64) -> PathBuf {
    sibling_path(volume, PART_INFIX, &format!("{key}{offset:016x}"))
}

/// Whether the backing layer of a volume has this tag, and does not exist.
pub fn lacks_backing_layer(volume: &Path, tag: &str) -> bool {
    let backing = backing_name(volume).ok().flatten().map(PathBuf::from);
    backing.is_some_and(|name| parse_tag(&name, LAYER_INFIX) == Some(tag))
        && !sibling_path(volume, LAYER_INFIX, tag).exists()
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
    read_chain_from(volume, volume)
}

/// The backing file that a qcow2 volume or a layer names. A file that has lost its header, or this name, is damaged,
/// and ends no chain.
pub fn layer_backing(layer: &Path) -> io::Result<Option<PathBuf>> {
    let header = read_header(layer)?.ok_or_else(|| damaged("it has no qcow2 header"))?;
    let is_erased = header.backing.as_deref().map_or(header.has_backing_format, |name| {
        let is_garbage = name.is_empty() || name.contains(['\0', char::REPLACEMENT_CHARACTER]);
        is_garbage && parse_tag(Path::new(name), LAYER_INFIX).is_none()
    });
    if is_erased {
        return Err(damaged("its header has lost the name of its backing file"));
    }
    Ok(header.backing.map(PathBuf::from))
}

fn damaged(problem: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem)
}

/// Any file of a volume, and then its backing layers.
pub fn read_chain_from(volume: &Path, first: &Path) -> io::Result<Vec<VolumeLayer>> {
    let mut layers = Vec::new();
    let mut path = first.to_owned();
    while layers.len() < MAX_LAYERS {
        let named = |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));
        let found = path.symlink_metadata().map_err(named)?;
        if !found.is_file() {
            return Err(named(damaged("not a regular file")));
        }
        let below = layer_backing(&path).map_err(named)?;
        let inode = found.ino();
        layers.push(VolumeLayer { path, inode });
        match below.as_deref().and_then(|below| parse_tag(below, LAYER_INFIX)) {
            Some(tag) => path = sibling_path(volume, LAYER_INFIX, tag),
            None => return Ok(layers),
        }
    }
    Err(damaged(&format!("the disk has more than {MAX_LAYERS} layers")))
}

/// Maps the tag of every layer to the tag of its backing layer. The volume itself has the empty tag. A file without a
/// valid header, or a symbolic link in its place, is its own backing layer, so no chain through it ends. Leaves out the
/// hard link of an unfinished seal.
pub fn read_tree(volume: &Path) -> io::Result<BTreeMap<String, Option<String>>> {
    let active = volume.metadata()?.ino();
    let mut tree = BTreeMap::new();
    for path in list_sibling_files(volume, LAYER_INFIX)?
        .into_iter()
        .chain([volume.to_owned()])
    {
        let found = path.symlink_metadata()?;
        if found.is_dir() || path != volume && found.ino() == active {
            continue;
        }
        let tag_of = |path: &Path| parse_tag(path, LAYER_INFIX).map(str::to_owned);
        let tag = tag_of(&path).unwrap_or_default();
        if !found.is_file() {
            tree.insert(tag.clone(), Some(tag));
            continue;
        }
        let below = match layer_backing(&path) {
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Some(tag.clone()),
            backing => backing?.and_then(|name| tag_of(&name)),
        };
        tree.insert(tag, below);
    }
    Ok(tree)
}

/// The same for a volume with this image. If the name of a backing layer is damaged, its layer looks like a lowest one,
/// and those below like unused ones. So among several lowest layers, one that names another image counts as damaged.
pub fn read_checked_tree(volume: &Path, image: Option<&Path>) -> io::Result<BTreeMap<String, Option<String>>> {
    let mut tree = read_tree(volume)?;
    if tree.values().filter(|below| below.is_none()).count() > 1 {
        for (tag, below) in tree.iter_mut().filter(|(_, below)| below.is_none()) {
            let path = if tag.is_empty() {
                volume.to_owned()
            } else {
                sibling_path(volume, LAYER_INFIX, tag)
            };
            if layer_backing(&path)?.is_some_and(|name| name.file_name() != image.and_then(Path::file_name)) {
                *below = Some(tag.clone());
            }
        }
    }
    Ok(tree)
}

/// The files of one kind that a volume has, whether its chain uses them or not.
pub fn list_sibling_files(volume: &Path, kind: &str) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in pool_fs::read_dir(volume.parent().unwrap_or(volume))? {
        let path = entry?.path();
        if parse_tag(&path, kind).is_some_and(|tag| sibling_path(volume, kind, tag) == path) {
            found.push(path);
        }
    }
    Ok(found)
}

/// The space that a volume takes, with its layers.
pub fn used_bytes(volume: &Path) -> io::Result<u64> {
    Ok(volume.metadata()?.blocks() * 512 + sibling_bytes(volume))
}

/// The space that the layers of a volume take.
pub fn sibling_bytes(volume: &Path) -> u64 {
    let layers = [LAYER_INFIX, PART_INFIX, SYNC_INFIX]
        .into_iter()
        .flat_map(|kind| list_sibling_files(volume, kind).unwrap_or_default());
    let blocks = layers.filter_map(|layer| Some(layer.metadata().ok()?.blocks()));
    blocks.sum::<u64>().saturating_mul(512)
}

/// Renames a file, durably.
pub fn rename_durably(from: &Path, to: &Path) -> io::Result<()> {
    pool_fs::rename(from, to)?;
    sync_parent(to)
}

pub fn sync_parent(file: &Path) -> io::Result<()> {
    pool_fs::open(file.parent().unwrap_or(file))?.sync_all()
}

/// Makes later reads see what is on the disk. After a failed flush, the kernel keeps the pages that it could not write,
/// but never tries them again.
pub fn drop_page_cache(file: &Path) -> io::Result<()> {
    let file = pool_fs::open(file)?;
    Ok(rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed)?)
}

/// Removes a file, unless somebody else has.
pub fn remove_if_exists(file: &Path) -> io::Result<()> {
    if_exists(pool_fs::remove_file(file)).map(drop)
}

/// Removes the layers of a volume that is gone.
pub fn remove_all(volume: &Path) -> io::Result<()> {
    remove_siblings(
        volume,
        &[LAYER_INFIX, OVERLAY_INFIX, NEXT_INFIX, PART_INFIX, SYNC_INFIX],
    )
}

/// Removes the files of these kinds.
pub fn remove_siblings(volume: &Path, kinds: &[&str]) -> io::Result<()> {
    kinds.iter().try_for_each(|kind| {
        list_sibling_files(volume, kind)?
            .iter()
            .try_for_each(|file| remove_if_exists(file))
    })
}

/// Removes the files of a seal that ended before its overlay became the volume.
pub fn remove_unfinished_seal(volume: &Path) -> io::Result<()> {
    // First, so that a host that has stalled in the middle of a seal cannot put an overlay on a layer that is gone.
    remove_siblings(volume, &[OVERLAY_INFIX])?;
    let partial = format!(".{}{OVERLAY_INFIX}", volume.file_name().unwrap_or_default().display());
    make::remove_stale_partials(volume.parent().unwrap_or(volume), partial.as_ref(), Duration::ZERO);
    for layer in list_sibling_files(volume, LAYER_INFIX)? {
        if layer.symlink_metadata()?.ino() == volume.metadata()?.ino() {
            remove_if_exists(&layer)?;
        }
    }
    Ok(())
}

/// Creates a hard link, unless `to` exists.
pub fn hard_link_if_absent(from: &Path, to: &Path) -> io::Result<()> {
    match pool_fs::hard_link(from, to) {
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
    use std::fs;

    use super::*;

    #[test]
    fn a_partial_overlay_is_removed_only_with_the_unused_files_of_its_own_volume() {
        let pool = tempfile::tempdir().unwrap();
        let partial = |volume| format!(".{volume}{OVERLAY_INFIX}{}.partial.0", "a".repeat(32));
        let files = ["web".to_owned(), partial("web"), partial("web2")].map(|name| pool.path().join(name));
        for file in &files {
            fs::write(file, [0; 512]).unwrap();
        }
        remove_unfinished_seal(&files[0]).unwrap();
        assert_eq!(files.map(|file| file.exists()), [true, false, true]);
    }

    #[test]
    fn a_link_in_place_of_a_partial_image_is_passed_over() {
        let (pool, host) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        pool_fs::register(pool.path());
        let (volume, decoy) = (pool.path().join("web"), host.path().join("new"));
        std::os::unix::fs::symlink(&decoy, pool.path().join(".web.partial.0")).unwrap();
        make::PartialImage::create(&volume, 512).unwrap().commit().unwrap();
        assert!(volume.symlink_metadata().unwrap().is_file() && !decoy.exists());
    }
}
