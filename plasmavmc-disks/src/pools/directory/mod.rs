//! Volumes as files in a directory, and their seals as qcow2 layers.

mod replaced;

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::content::{DiskReader, DiskTools, DiskWriter};
use plasmavmc_core::snapshots::seals::TrustedSeals;
use plasmavmc_core::snapshots::tree::LayerTree;
use plasmavmc_kvm::argv::{VmResources, VolumeLayer};
use plasmavmc_kvm::images::layers;
use plasmavmc_kvm::images::{DiskContent, ImageError, QemuImg, check_unused, size_for_display};
use plasmavmc_kvm::layers::{LayerChain, PreparedSeal, blocking_io, seal_offline};
use plasmavmc_kvm::pool_fs::{self, if_exists};
use plasmavmc_kvm::refused::{PreflightError, PreflightReason};
use plasmavmc_types::{Disk, FileKind, OperationId, PoolName, VmId, Volume, staging_tag};
use tokio_util::sync::CancellationToken;

use super::driver::{PoolDriver, Result, Seal, VolumeInfo};
use crate::pools::identity::PoolError;
use crate::pools::{Pools, remove_vm_files_in};

#[derive(Debug)]
pub struct DirectoryDriver {
    pub pools: Arc<Pools>,
    pub qemu_img: QemuImg,
    pub pool: PoolName,
    pub directory: PathBuf,
}

impl DirectoryDriver {
    /// Works on a path on a thread that may hang with the storage. Fails if the pool is not mounted.
    async fn run_io<T: Send + 'static>(
        &self,
        path: &Path,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let (pools, pool, path) = (Arc::clone(&self.pools), self.pool.clone(), path.to_owned());
        // A thread that was blocked must not continue after its caller has given up: a VM may need the volume by then.
        let cancelled = CancellationToken::new();
        let _ends = cancelled.clone().drop_guard();
        let worked = blocking_io(move || {
            Ok(pools.mounted_dir(&pool).and_then(|_| {
                let done = if cancelled.is_cancelled() {
                    Err(io::ErrorKind::Interrupted.into())
                } else {
                    work(&path)
                };
                done.map_err(|source| PoolError::Io { pool, path, source })
            }))
        });
        Ok(worked.await??)
    }

    async fn ensure_id(&self) -> Result<()> {
        let (pools, pool) = (Arc::clone(&self.pools), self.pool.clone());
        Ok(blocking_io(move || Ok(pools.ensure_id(&pool))).await??)
    }

    async fn tree(&self, volume: &Path) -> Result<LayerTree> {
        self.run_io(volume, layers::read_tree).await.map(LayerTree)
    }

    fn replaced_dir(&self, vm: VmId, tag: &str) -> PathBuf {
        self.directory.join(FileKind::Replaced.name(vm, tag))
    }

    fn tools(&self) -> DiskTools {
        DiskTools {
            qemu_img: self.qemu_img.clone(),
        }
    }
}

#[tonic::async_trait]
impl PoolDriver for DirectoryDriver {
    async fn list(&self) -> Result<Vec<VolumeInfo>> {
        let pool = self.pool.clone();
        self.run_io(&self.directory, move |directory| scan_volumes(&pool, directory))
            .await
    }

    async fn exists(&self, volume: &Path) -> Result<bool> {
        self.run_io(volume, |volume| Ok(if_exists(volume.symlink_metadata())?.is_some()))
            .await
    }

    async fn check_unused(&self, volume: &Path) -> Result<()> {
        Ok(check_unused(volume)
            .await
            .map_err(|reason| PreflightError::new("it", reason))?)
    }

    async fn create(&self, field: &str, disk: &Disk, resources: &VmResources) -> Result<()> {
        self.ensure_id().await?;
        let location = format!("{field}.location");
        let (path, _) = resources.resolve_image(&location, &disk.location)?;
        let made = match disk.backing.first() {
            Some(image) => {
                let below = format!("{field}.backing[0].location");
                let base = (resources.resolve_image(&below, &image.location)?.0, image.format);
                let made = self.qemu_img.clone_linked(&below, path, base, Some(disk.size_mb)).await;
                made.map_err(|error| set_error_field(error, field))
            }
            None => self.qemu_img.create(&location, path, disk.format, disk.size_mb).await,
        };
        match made {
            // Another attempt has already created it; preflight checks whether it is the right one.
            Err(ImageError::Refused(PreflightError {
                reason: PreflightReason::Exists { .. },
                ..
            })) => Ok(()),
            made => Ok(made?),
        }
    }

    async fn grow(&self, field: &str, disk: &Disk, resources: &VmResources) -> Result<()> {
        let path = resources.disk_path(disk)?;
        self.qemu_img.resize(field, path, disk.format, disk.size_mb).await?;
        Ok(())
    }

    async fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        self.ensure_id().await?;
        let to = to.to_owned();
        self.run_io(from, move |from| {
            if to.symlink_metadata().is_err() {
                layers::rename_volume(from, &to, || pool_fs::rename(from, &to))?;
            }
            layers::sync_parent(&to)
        })
        .await
    }

    async fn remove(&self, volume: &Path) -> Result<()> {
        let name = volume.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if Volume::from_aside_name(&self.pool, name).is_some() {
            return self.run_io(volume, remove_aside).await;
        }
        self.run_io(volume, |volume| {
            layers::remove_if_exists(volume)?;
            layers::sync_parent(volume)?;
            layers::remove_all(volume)
        })
        .await
    }

    async fn remove_vm(&self, vm: VmId) -> Result<()> {
        self.run_io(&self.directory, move |directory| remove_vm_files_in(directory, vm))
            .await
    }

    async fn seal_offline(&self, disk: &Disk, volume: &Path, tag: &str) -> Result<()> {
        Ok(seal_offline(&self.qemu_img, &disk.name, volume, tag).await?)
    }

    async fn prepare_seal(&self, open: &LayerChain, tag: &str) -> Result<PreparedSeal> {
        Ok(open.prepare_seal(&self.qemu_img, tag).await?)
    }

    async fn seals(&self, volume: &Path, trusted: &TrustedSeals) -> Result<BTreeSet<OperationId>> {
        let tree = self.run_io(volume, read_tree_if_exists).await?;
        let seals = trusted.tags.values().copied();
        Ok(seals.filter(|seal| tree.find(trusted, *seal).is_some()).collect())
    }

    async fn find_seal(&self, volume: &Path, trusted: &TrustedSeals, seal: OperationId) -> Result<Option<Seal>> {
        let Some(tag) = self.tree(volume).await?.find(trusted, seal) else {
            return Ok(None);
        };
        let path = FileKind::Layer.path(volume, tag);
        self.run_io(volume, move |volume| {
            Ok(Some(Seal {
                volume: volume.to_owned(),
                layers: layers::read_chain_from(volume, &path)?,
                size_bytes: size_for_display(&path)?,
                path,
            }))
        })
        .await
    }

    async fn open_reader(&self, disk: &Disk, resources: &VmResources) -> Result<DiskReader> {
        Ok(self.tools().open_reader(disk, resources, None).await?)
    }

    async fn open_changes(
        &self,
        disk: &Disk,
        resources: &VmResources,
        [base, seal]: [&Seal; 2],
    ) -> Result<Option<DiskReader>> {
        let [from, to] = [base, seal].map(|it| FileKind::Layer.id_in(&it.path).unwrap_or_default());
        let tree = self.tree(&seal.volume).await?;
        let Some(tags) = tree.difference(from, to) else {
            return Ok(None);
        };
        let tags: Vec<String> = tags.into_iter().map(str::to_owned).collect();
        let changed = self
            .run_io(&seal.volume, move |volume| flush_layers(volume, &tags))
            .await?;
        let resources = seal.resources(disk, resources);
        Ok(Some(self.tools().open_reader(disk, &resources, Some(&changed)).await?))
    }

    async fn content(&self, disk: &Disk, resources: &VmResources, seal: Option<&Seal>) -> Result<DiskContent> {
        Ok(match seal {
            Some(seal) => DiskContent::of_sealed_layers(disk, &seal.resources(disk, resources)).await?,
            None => {
                self.qemu_img
                    .disk_content(&format!("disk {}", disk.name), disk, resources)
                    .await?
            }
        })
    }

    async fn create_writer(&self, disk: &Disk, resources: &VmResources) -> Result<DiskWriter> {
        Ok(self.tools().create_writer(disk, resources).await?)
    }

    async fn stage_seal(&self, seal: &Seal, tag: &str) -> Result<()> {
        let next = FileKind::Next.path(&seal.volume, tag);
        Ok(self.qemu_img.create_overlay(&next, &seal.path, seal.size_bytes).await?)
    }

    async fn has_replaced(&self, vm: VmId, tag: &str) -> Result<bool> {
        self.exists(&self.replaced_dir(vm, tag)).await
    }

    async fn stage_replaced(&self, vm: VmId, replaced_by: &str, tag: &str) -> Result<()> {
        let (kept, tag) = (self.replaced_dir(vm, replaced_by), tag.to_owned());
        self.run_io(&kept, move |kept| replaced::stage_kept_files(kept, &tag))
            .await
    }

    async fn replace(&self, vm: VmId, tag: &str) -> Result<()> {
        let (kept, tag) = (self.replaced_dir(vm, tag), tag.to_owned());
        self.run_io(&self.directory, move |pool| {
            for (next, _) in list_staged(pool)? {
                let name = next.file_name().and_then(|name| FileKind::Next.parse(name.to_str()?));
                if let Some(name) = name.filter(|name| name.id == tag) {
                    replaced::replace_keeping_old(&next, &next.with_file_name(name.base), &kept)?;
                }
            }
            Ok(())
        })
        .await
    }

    async fn list_staged(&self) -> Result<Vec<(PathBuf, String)>> {
        self.run_io(&self.directory, list_staged).await
    }

    async fn remove_staged(&self, path: &Path) -> Result<()> {
        let remove = |path: &Path| {
            if path.is_dir() {
                pool_fs::remove_dir_all(path)
            } else {
                layers::remove_if_exists(path)
            }
        };
        self.run_io(path, remove).await
    }
}

/// Returns the layers with these tags, and flushes them. A QEMU that died may not have.
pub fn flush_layers(volume: &Path, tags: &[String]) -> io::Result<Vec<VolumeLayer>> {
    let flush = |tag: &String| {
        let path = FileKind::Layer.path(volume, tag);
        pool_fs::open(&path)?.sync_all()?;
        Ok(VolumeLayer {
            inode: path.metadata()?.ino(),
            path,
        })
    };
    tags.iter().map(flush).collect()
}

/// For a seal that was not found: fails with the name of a file that is there, but damaged or a link.
pub async fn check_seal_files(volume: &Path, trusted: &TrustedSeals, seal: OperationId) -> io::Result<()> {
    let (volume, tags) = (volume.to_owned(), trusted.tags.clone());
    blocking_io(move || {
        for (tag, _) in tags.iter().filter(|(_, id)| **id == seal) {
            let first = FileKind::Layer.path(&volume, tag);
            if let Err(error) = layers::read_chain_from(&volume, &first)
                && error.kind() == io::ErrorKind::InvalidData
            {
                return Err(error);
            }
        }
        Ok(())
    })
    .await
}

/// Removes the branches that nobody keeps.
pub fn remove_unused_layers(volume: &Path, image: Option<&Path>, trusted: &TrustedSeals) -> io::Result<()> {
    layers::remove_unfinished_seal(volume)?;
    let tree = LayerTree(layers::read_checked_tree(volume, image)?);
    let remove = |tag| layers::remove_if_exists(&FileKind::Layer.path(volume, tag));
    tree.unused(trusted).into_iter().try_for_each(remove)
}

/// Most errors of a clone are about its base image, and already name that field. The others are about the new disk.
fn set_error_field(error: ImageError, disk: &str) -> ImageError {
    let ImageError::Refused(PreflightError { field, reason }) = error else {
        return error;
    };
    let field = match reason {
        PreflightReason::WouldShrink { .. } => format!("{disk}.size_mb"),
        PreflightReason::NoSpace { .. } | PreflightReason::Exists { .. } => format!("{disk}.location"),
        _ => field,
    };
    ImageError::Refused(PreflightError { field, reason })
}

fn scan_volumes(pool: &PoolName, directory: &Path) -> io::Result<Vec<VolumeInfo>> {
    let mut found = Vec::new();
    for entry in pool_fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        let aside = Volume::from_aside_name(pool, &name);
        let is_aside = aside.is_some();
        let Some((volume, vm)) = aside.or_else(|| Volume::from_file_name(pool, &name)) else {
            continue;
        };
        // The file may have been removed in the meantime. The state of a TPM is a directory.
        let is_listed = entry
            .metadata()
            .is_ok_and(|it| it.is_file() || (is_aside && it.is_dir()));
        let Some(used_bytes) = layers::used_bytes(&entry.path()).ok().filter(|_| is_listed) else {
            continue;
        };
        found.push(VolumeInfo {
            volume,
            vm,
            aside_name: is_aside.then_some(name),
            size_bytes: size_for_display(&entry.path()).ok(),
            used_bytes,
        });
    }
    Ok(found)
}

/// Removes a file or a directory that was moved aside. It goes after its layers, so that it is listed until all is gone.
fn remove_aside(path: &Path) -> io::Result<()> {
    layers::remove_all(path)?;
    if_exists(pool_fs::remove_dir_all(path))?;
    layers::sync_parent(path)
}

/// The prepared and the replaced files in a pool, with the tags of their operations.
fn list_staged(pool: &Path) -> io::Result<Vec<(PathBuf, String)>> {
    let mut found = Vec::new();
    for entry in pool_fs::read_dir(pool)? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        found.extend(staging_tag(&name).map(|tag| (path.clone(), tag.to_owned())));
    }
    Ok(found)
}

/// A volume that does not exist has no layers. One that cannot be read may have any.
fn read_tree_if_exists(volume: &Path) -> io::Result<LayerTree> {
    // A merge may rename a layer at this moment.
    let tree = layers::read_tree(volume).or_else(|_| layers::read_tree(volume));
    Ok(LayerTree(if_exists(tree)?.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_volume_that_cannot_be_read_does_not_count_as_one_without_snapshots() {
        let pool = tempfile::tempdir().unwrap();
        pool_fs::register(pool.path());
        let volume = pool.path().join("web");
        assert!(read_tree_if_exists(&volume).unwrap().0.is_empty());
        std::os::unix::fs::symlink(&volume, &volume).unwrap();
        read_tree_if_exists(&volume).unwrap_err();
    }

    #[test]
    fn no_layer_is_removed_below_one_whose_backing_name_has_become_other_text() {
        let pool = tempfile::tempdir().unwrap();
        pool_fs::register(pool.path());
        let volume = pool.path().join("web");
        let below = FileKind::Layer.path(&volume, "a".repeat(32));
        let trusted = TrustedSeals::for_vm(&Default::default(), VmId::from_uuid(uuid::Uuid::nil()));
        for (backing, stays) in [
            (format!("web.lbyer-{}", "a".repeat(32)), true),
            ("image-1".to_owned(), false),
        ] {
            for (file, backing) in [(&volume, backing.as_str()), (&below, "image-1")] {
                let mut qemu_img = Command::new("qemu-img");
                qemu_img.args(["create", "-qu", "-f", "qcow2", "-F", "qcow2", "-b", backing]);
                assert!(qemu_img.arg(file).arg("1M").status().unwrap().success());
            }
            remove_unused_layers(&volume, Some(&pool.path().join("image-1")), &trusted).unwrap();
            assert_eq!(below.exists(), stays);
        }
    }

    #[tokio::test]
    async fn a_link_in_place_of_a_snapshot_is_named_and_no_layer_below_it_is_removed() {
        let pool = tempfile::tempdir().unwrap();
        pool_fs::register(pool.path());
        let volume = pool.path().join("web");
        let (tag, seal) = ("b".repeat(32), OperationId::from_uuid(uuid::Uuid::new_v4()));
        let below = FileKind::Layer.path(&volume, "a".repeat(32));
        for file in [&volume, &below] {
            let mut qemu_img = Command::new("qemu-img");
            qemu_img.args(["create", "-q", "-f", "qcow2"]).arg(file).arg("1M");
            assert!(qemu_img.status().unwrap().success());
        }
        let trusted = TrustedSeals {
            tags: [(tag.clone(), seal)].into(),
            snapshots: vec![seal],
            backups: Vec::new(),
            checkpoints: Vec::new(),
        };
        // A snapshot that this host has never had is no damage.
        check_seal_files(&volume, &trusted, seal).await.unwrap();

        let link = FileKind::Layer.path(&volume, &tag);
        std::os::unix::fs::symlink("elsewhere", &link).unwrap();
        let error = check_seal_files(&volume, &trusted, seal).await.unwrap_err().to_string();
        assert_eq!(error, format!("{}: not a regular file", link.display()));
        remove_unused_layers(&volume, None, &trusted).unwrap();
        assert!(below.exists());

        // Once the snapshot is deleted, both go.
        let deleted = TrustedSeals {
            snapshots: Vec::new(),
            ..trusted
        };
        remove_unused_layers(&volume, None, &deleted).unwrap();
        assert!(!below.exists() && !link.is_symlink());
    }
}
