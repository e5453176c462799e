//! The files that a volume consists of. [`FileKind`] has their names.
//!
//! The headers are the only record of the chain, so that one rename changes it. Only the tag in a header counts: it
//! can lead to no file but a layer of the same volume.
//!
//! All functions here access a pool, so they may hang with its storage.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use plasmavmc_types::FileKind;

use super::{backing_name, make, read_header};
use crate::argv::VolumeLayer;
use crate::pool_fs::{self, if_exists};

/// Also ends a chain that has a cycle.
pub const MAX_LAYERS: usize = 64;
const CLUSTER_BYTES: u64 = 64 << 10;

/// The path of the layer with this tag. The volume itself has the empty tag.
pub fn layer_path(volume: &Path, tag: &str) -> PathBuf {
    match tag {
        "" => volume.to_owned(),
        tag => FileKind::Layer.path(volume, tag),
    }
}

/// An unfinished layer. `key` has 16 characters and identifies its content; everything below `offset` is flushed.
pub fn part_path(volume: &Path, key: &str, offset: u64) -> PathBuf {
    FileKind::Part.path(volume, format!("{key}{offset:016x}"))
}

/// Whether the backing layer of a volume has this tag, and does not exist.
pub fn lacks_backing_layer(volume: &Path, tag: &str) -> bool {
    let backing = backing_name(volume).ok().flatten().map(PathBuf::from);
    backing.is_some_and(|name| FileKind::Layer.id_in(&name) == Some(tag)) && !FileKind::Layer.path(volume, tag).exists()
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
        is_garbage && FileKind::Layer.id_in(Path::new(name)).is_none()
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
        match below.as_deref().and_then(|below| FileKind::Layer.id_in(below)) {
            Some(tag) => path = FileKind::Layer.path(volume, tag),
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
    for path in list_sibling_files(volume, FileKind::Layer)?
        .into_iter()
        .chain([volume.to_owned()])
    {
        let found = path.symlink_metadata()?;
        if found.is_dir() || path != volume && found.ino() == active {
            continue;
        }
        let tag_of = |path: &Path| FileKind::Layer.id_in(path).map(str::to_owned);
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
            let path = layer_path(volume, tag);
            if layer_backing(&path)?.is_some_and(|name| name.file_name() != image.and_then(Path::file_name)) {
                *below = Some(tag.clone());
            }
        }
    }
    Ok(tree)
}

fn is_sibling(volume: &Path, kind: FileKind, file: &Path) -> bool {
    kind.id_in(file).is_some_and(|tag| kind.path(volume, tag) == file)
}

/// The files of one kind that a volume has, whether its chain uses them or not.
pub fn list_sibling_files(volume: &Path, kind: FileKind) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in pool_fs::read_dir(volume.parent().unwrap_or(volume))? {
        let path = entry?.path();
        if is_sibling(volume, kind, &path) {
            found.push(path);
        }
    }
    Ok(found)
}

/// Whether nothing was ever written to a qcow2 file: it ends with its L1 table, and that is empty.
pub fn is_unwritten(file: &Path) -> io::Result<bool> {
    // The same limit as QEMU's.
    const MAX_L1_BYTES: u64 = 32 << 20;
    let header = read_header(file)?.ok_or_else(|| damaged("it has no qcow2 header"))?;
    let (table, opened) = (header.l1_table, pool_fs::open(file)?);
    if table.end - table.start > MAX_L1_BYTES || opened.metadata()?.len() >= table.end.saturating_add(CLUSTER_BYTES) {
        return Ok(false);
    }
    let mut entries = vec![0; (table.end - table.start) as usize];
    opened.read_exact_at(&mut entries, table.start)?;
    Ok(entries.iter().all(|byte| *byte == 0))
}

pub fn has_subclusters(file: &Path) -> io::Result<bool> {
    Ok(read_header(file)?.is_some_and(|header| header.has_subclusters))
}

/// The size of all clusters that a file has data in, which is what a resync sends. With subclusters, the file takes less
/// space than that. A damaged header is reported by whoever opens the file.
pub fn cluster_bytes(file: &Path) -> io::Result<u64> {
    let found = file.symlink_metadata()?;
    match found.is_file() && has_subclusters(file).unwrap_or_default() {
        true => Ok(found.len()),
        false => Ok(found.blocks() * 512),
    }
}

/// The space that a volume takes, with its layers.
pub fn used_bytes(volume: &Path) -> io::Result<u64> {
    Ok(volume.metadata()?.blocks() * 512 + sibling_bytes(volume))
}

/// The space that the layers of a volume take.
pub fn sibling_bytes(volume: &Path) -> u64 {
    let layers = [FileKind::Layer, FileKind::Part, FileKind::Sync]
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
    use FileKind::{Layer, Next, Overlay, Part, Sync};
    remove_siblings(volume, &[Layer, Overlay, Next, Part, Sync])
}

/// Removes the files of these kinds.
pub fn remove_siblings(volume: &Path, kinds: &[FileKind]) -> io::Result<()> {
    kinds.iter().try_for_each(|kind| {
        list_sibling_files(volume, *kind)?
            .iter()
            .try_for_each(|file| remove_if_exists(file))
    })
}

/// Removes the files of a seal that ended before its overlay became the volume.
pub fn remove_unfinished_seal(volume: &Path) -> io::Result<()> {
    // First, so that a host that has stalled in the middle of a seal cannot put an overlay on a layer that is gone.
    remove_siblings(volume, &[FileKind::Overlay])?;
    let is_overlay = |target: &Path| is_sibling(volume, FileKind::Overlay, target);
    make::remove_stale_partials(volume, is_overlay, Duration::ZERO);
    for layer in list_sibling_files(volume, FileKind::Layer)? {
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
    let layers = list_sibling_files(from, FileKind::Layer)?;
    for layer in &layers {
        let tag = FileKind::Layer.id_in(layer).unwrap_or_default();
        hard_link_if_absent(layer, &FileKind::Layer.path(to, tag))?;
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
        let partial = |volume| format!(".{volume}.overlay-{}.partial.0", "a".repeat(32));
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
