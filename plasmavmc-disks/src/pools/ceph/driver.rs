//! Volumes as RBD images, and their seals as RBD snapshots. [`FileKind`] has the names of the images.
//!
//! ```text
//!   VOLUME.VM@TAG          a seal
//!   image-DIGEST@base      an image of the cluster
//!   plasmavmc.VM           an object with the firmware state
//!   plasmavmc.deleted-ID   a volume that was deleted, until its space is free
//! ```
//! A revert makes a clone instead of a rollback. That takes no time, and a host that has lost the VM cannot destroy
//! anything by finishing it late. A clone with too many ancestors is flattened before it replaces the volume, while
//! nobody has it open.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::content::{DiskReader, DiskTools, DiskWriter};
use crate::pools::ceph::{Ceph, CephError, if_found};
use futures::TryFutureExt;
use plasmavmc_core::ceph::{MAX_ANCESTORS, should_flatten};
use plasmavmc_core::snapshots::seals::TrustedSeals;
use plasmavmc_kvm::argv::VmResources;
use plasmavmc_kvm::images::DiskContent;
use plasmavmc_kvm::layers::{LayerChain, PreparedSeal};
use plasmavmc_kvm::refused::{PreflightError, PreflightReason};
use plasmavmc_types::{Disk, FileKind, OperationId, VmId, Volume, is_file_of_vm, is_tag};

use crate::pools::directory::DirectoryDriver;
use crate::pools::driver::{DriverError, PoolDriver, Result, Seal, VolumeInfo};

/// No volume and no image of the cluster can have such a name.
pub const DISCARDED_PREFIX: &str = "plasmavmc.deleted-";
/// How long a caller waits for the space of a volume that it has deleted.
const DISCARD_WAIT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub struct CephDriver {
    pub ceph: Ceph,
    /// For this host's copy of the firmware state.
    pub files: DirectoryDriver,
}

/// `IMAGE` or `IMAGE@SNAPSHOT`.
fn image_name(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}

pub fn firmware_object(vm: VmId) -> String {
    format!("plasmavmc.{vm}")
}

impl CephDriver {
    /// The volume, and the images that it was before.
    async fn generations(&self, volume: &Path) -> Result<Vec<String>> {
        let name = image_name(volume);
        let is_generation = |it: &String| it == name || FileKind::Former.parse(it).is_some_and(|it| it.base == name);
        Ok(self.ceph.images().await?.into_iter().filter(is_generation).collect())
    }

    /// The volumes of a VM that have an image of this kind and with this tag.
    async fn volumes_with(&self, vm: VmId, kind: FileKind, tag: &str) -> Result<Vec<String>> {
        let images = self.ceph.images().await?;
        let names = images.iter().filter_map(|image| kind.parse(image));
        let wanted = names.filter(|it| it.id == tag && it.base.ends_with(&FileKind::Volume.name("", vm)));
        Ok(wanted.map(|it| it.base.to_owned()).collect())
    }

    async fn trusted_seals(&self, volume: &Path, trusted: &TrustedSeals) -> Result<Vec<(OperationId, Seal)>> {
        let mut found = Vec::new();
        for image in self.generations(volume).await? {
            for snapshot in self.ceph.snapshots(&image).await? {
                let seal = Seal {
                    volume: volume.to_owned(),
                    path: volume.with_file_name(format!("{image}@{}", snapshot.name)),
                    layers: Vec::new(),
                    size_bytes: snapshot.size_bytes,
                };
                found.extend(trusted.tags.get(&snapshot.name).map(|id| (*id, seal)));
            }
        }
        Ok(found)
    }

    async fn size_bytes(&self, field: &str, path: &Path) -> Result<u64> {
        let missing = || {
            PreflightError::new(
                field,
                PreflightReason::Missing {
                    path: self.display_path(path),
                },
            )
        };
        Ok(self.ceph.size_bytes(image_name(path)).await?.ok_or_else(missing)?)
    }

    fn display_path(&self, path: &Path) -> PathBuf {
        format!("rbd:{}/{}", self.ceph.0.pool, image_name(path)).into()
    }

    async fn read_ranges(&self, disk: &Disk, resources: &VmResources, since: Option<&str>) -> Result<DiskReader> {
        let image = image_name(resources.disk_path(disk)?);
        let list = |size_bytes: u64| {
            self.ceph
                .changed_blocks(image, size_bytes, since)
                .map_err(DriverError::from)
        };
        DiskTools::open_listed(disk, resources, list).await
    }
}

#[tonic::async_trait]
impl PoolDriver for CephDriver {
    async fn list(&self) -> Result<Vec<VolumeInfo>> {
        let images = self.ceph.usage().await?;
        let volume = |(name, size_bytes, _): &(String, u64, u64)| {
            let (volume, vm) = Volume::from_file_name(&self.files.pool, name)?;
            let parts = images.iter().filter(|(other, ..)| other.starts_with(name));
            Some(VolumeInfo {
                volume,
                vm,
                aside_name: None,
                size_bytes: Some(*size_bytes),
                used_bytes: parts.map(|(.., used_bytes)| used_bytes).sum(),
            })
        };
        Ok(images.iter().filter_map(volume).collect())
    }

    async fn list_quickly(&self) -> Result<Vec<VolumeInfo>> {
        let images = self.ceph.images().await?;
        let volumes = images
            .iter()
            .filter_map(|name| Volume::from_file_name(&self.files.pool, name));
        let unmeasured = |(volume, vm)| VolumeInfo {
            volume,
            vm,
            aside_name: None,
            size_bytes: None,
            used_bytes: 0,
        };
        Ok(volumes.map(unmeasured).collect())
    }

    async fn exists(&self, volume: &Path) -> Result<bool> {
        Ok(self.ceph.is_listed(image_name(volume)).await?)
    }

    async fn check_unused(&self, volume: &Path) -> Result<()> {
        // An image that is half removed is listed, but nobody can open it.
        if if_found(self.ceph.watchers(image_name(volume)).await)?.is_none_or(|it| it.is_empty()) {
            return Ok(());
        }
        let path = self.display_path(volume);
        Err(PreflightError::new("it", PreflightReason::InUse { path }).into())
    }

    async fn create(&self, field: &str, disk: &Disk, resources: &VmResources) -> Result<()> {
        let volume = resources.disk_path(disk)?;
        if self.exists(volume).await? {
            return Ok(());
        }
        // Under another name until it is complete.
        let partial = FileKind::New.name(image_name(volume), "");
        self.ceph.remove(&partial).await?;
        if let Some(image) = disk.backing.first() {
            let field = format!("{field}.backing[0].location");
            if resources.ceph(&image.location) != Some(&self.ceph.0) || !disk.has_cluster_image() {
                return Err(PreflightError::new(field, PreflightReason::NotInCeph).into());
            }
            let (base, _) = resources.resolve_image(&field, &image.location)?;
            self.ceph.clone_snapshot(image_name(base), &partial).await?;
        } else {
            self.ceph.create(&partial, disk.size_mb << 20).await?;
        }
        self.ceph.rename(&partial, image_name(volume)).await?;
        self.grow(&format!("{field}.size_mb"), disk, resources).await
    }

    async fn grow(&self, field: &str, disk: &Disk, resources: &VmResources) -> Result<()> {
        let volume = resources.disk_path(disk)?;
        let (found_bytes, requested_bytes) = (self.size_bytes(field, volume).await?, disk.size_mb << 20);
        if found_bytes > requested_bytes {
            let path = self.display_path(volume);
            let reason = PreflightReason::SizeMismatch {
                path,
                requested_bytes,
                found_bytes,
            };
            return Err(PreflightError::new(field, reason).into());
        }
        if found_bytes < requested_bytes {
            self.ceph.grow(image_name(volume), requested_bytes).await?;
        }
        Ok(())
    }

    async fn rename(&self, from: &Path, to: &Path) -> Result<()> {
        // Of several VMs that ask for a kept volume, only one gets it. Its former images follow.
        if !self.exists(to).await? {
            self.ceph.rename(image_name(from), image_name(to)).await?;
        }
        for image in self.generations(from).await? {
            if let Some(former) = FileKind::Former.parse(&image) {
                let renamed = FileKind::Former.name(image_name(to), former.id);
                self.ceph.rename(&image, &renamed).await?;
            }
        }
        Ok(())
    }

    async fn remove(&self, volume: &Path) -> Result<()> {
        // The volume itself is last, so that it is listed until all is gone.
        for image in self.generations(volume).await?.iter().rev() {
            self.ceph.remove(image).await?;
        }
        Ok(())
    }

    async fn discard(&self, volume: &Path) -> Result<()> {
        // A full pool makes a rename wait, but may allow a removal.
        if self.ceph.is_full().await? {
            return self.remove(volume).await;
        }
        let mut discarded = Vec::new();
        for image in self.generations(volume).await?.iter().rev() {
            let name = format!("{DISCARDED_PREFIX}{}", uuid::Uuid::new_v4().simple());
            match self.ceph.rename(image, &name).await {
                Ok(()) => discarded.push(name),
                // An image that is half removed cannot be renamed.
                Err(_) => self.ceph.remove(image).await?,
            }
        }
        let ceph = self.ceph.clone();
        let removal = tokio::spawn(async move {
            for image in discarded {
                // The caretaker of the pool tries again, and reports a failure.
                let _ = ceph.remove(&image).await;
            }
        });
        let _ = tokio::time::timeout(DISCARD_WAIT, removal).await;
        Ok(())
    }

    async fn remove_vm(&self, vm: VmId) -> Result<()> {
        let images = self.ceph.images().await?;
        for image in images.iter().rev().filter(|image| is_file_of_vm(image, vm)) {
            self.ceph.remove(image).await?;
        }
        self.ceph.remove_object(&firmware_object(vm)).await?;
        self.files.remove_vm(vm).await
    }

    async fn seal_offline(&self, _: &Disk, volume: &Path, tag: &str) -> Result<()> {
        Ok(self
            .ceph
            .create_snapshot(&format!("{}@{tag}", image_name(volume)))
            .await?)
    }

    async fn prepare_seal(&self, open: &LayerChain, tag: &str) -> Result<PreparedSeal> {
        Ok(open.prepare_internal_snapshot(tag).await?)
    }

    async fn seals(&self, volume: &Path, trusted: &TrustedSeals) -> Result<BTreeSet<OperationId>> {
        Ok(self
            .trusted_seals(volume, trusted)
            .await?
            .into_iter()
            .map(|(id, _)| id)
            .collect())
    }

    async fn find_seal(&self, volume: &Path, trusted: &TrustedSeals, seal: OperationId) -> Result<Option<Seal>> {
        let mut seals = self.trusted_seals(volume, trusted).await?.into_iter();
        Ok(seals.find(|(id, _)| *id == seal).map(|(_, seal)| seal))
    }

    async fn prune(&self, volume: &Path, trusted: &TrustedSeals, operations: &BTreeSet<String>) -> Result<()> {
        for image in self.generations(volume).await? {
            let former = FileKind::Former.parse(&image).map(|name| name.id);
            if former.is_some_and(|tag| operations.contains(tag)) {
                continue;
            }
            // Snapshots with other names belong to Ceph's administrator.
            let is_unused = |name: &String| is_tag(name) && !trusted.tags.contains_key(name);
            let names = self
                .ceph
                .snapshots(&image)
                .await?
                .into_iter()
                .map(|snapshot| snapshot.name);
            let (unused, kept): (Vec<_>, Vec<_>) = names.partition(is_unused);
            for name in unused {
                self.ceph.remove_snapshot(&format!("{image}@{name}")).await?;
            }
            // Shrinking it would free space earlier. But `rbd du` of Ceph 16 then crashes, for the whole pool.
            if former.is_some() && kept.is_empty() {
                self.ceph.remove(&image).await?;
            }
        }
        Ok(())
    }

    async fn open_reader(&self, disk: &Disk, resources: &VmResources) -> Result<DiskReader> {
        self.read_ranges(disk, resources, None).await
    }

    async fn open_changes(
        &self,
        disk: &Disk,
        resources: &VmResources,
        [base, seal]: [&Seal; 2],
    ) -> Result<Option<DiskReader>> {
        let [from, to] = [base, seal].map(|it| image_name(&it.path).split_once('@').unwrap_or_default());
        if from.0 != to.0 {
            return Ok(None);
        }
        self.read_ranges(disk, &seal.resources(disk, resources), Some(from.1))
            .await
            .map(Some)
    }

    async fn content(&self, disk: &Disk, resources: &VmResources, seal: Option<&Seal>) -> Result<DiskContent> {
        let resources = seal.map_or_else(|| resources.clone(), |seal| seal.resources(disk, resources));
        let size_bytes = self.size_bytes("disk", resources.disk_path(disk)?).await?;
        Ok(DiskContent::with_size(disk, &resources, size_bytes).await?)
    }

    async fn create_writer(&self, disk: &Disk, resources: &VmResources) -> Result<DiskWriter> {
        self.ceph
            .create(image_name(resources.disk_path(disk)?), disk.size_mb << 20)
            .await?;
        Ok(DiskTools::open_empty(disk, resources).await?)
    }

    async fn stage_seal(&self, seal: &Seal, tag: &str) -> Result<()> {
        let next = FileKind::Next.path(&seal.volume, tag);
        Ok(self
            .ceph
            .clone_snapshot(image_name(&seal.path), image_name(&next))
            .await?)
    }

    async fn has_replaced(&self, vm: VmId, tag: &str) -> Result<bool> {
        Ok(!self.volumes_with(vm, FileKind::Former, tag).await?.is_empty())
    }

    async fn stage_replaced(&self, vm: VmId, replaced_by: &str, tag: &str) -> Result<()> {
        for volume in self.volumes_with(vm, FileKind::Former, replaced_by).await? {
            let snapshot = format!("{}@{replaced_by}", FileKind::Former.name(&volume, replaced_by));
            self.ceph.create_snapshot(&snapshot).await?;
            self.ceph
                .clone_snapshot(&snapshot, &FileKind::Next.name(&volume, tag))
                .await?;
        }
        Ok(())
    }

    async fn flatten_staged(&self, vm: VmId, tag: &str) -> Result<()> {
        for volume in self.volumes_with(vm, FileKind::Next, tag).await? {
            let image = FileKind::Next.name(volume, tag);
            let ancestors = self.ceph.count_ancestors(&image, MAX_ANCESTORS + 1).await?;
            let size_bytes = self.size_bytes("disk", Path::new(&image)).await?;
            let space = self.ceph.space().await?;
            if should_flatten(ancestors, size_bytes, space) {
                self.ceph.flatten(&image).await?;
            }
        }
        Ok(())
    }

    async fn replace(&self, vm: VmId, tag: &str) -> Result<()> {
        for volume in self.volumes_with(vm, FileKind::Next, tag).await? {
            match self.ceph.rename(&volume, &FileKind::Former.name(&volume, tag)).await {
                // The VM is new, or an earlier attempt has come this far.
                Ok(()) | Err(CephError::NotFound(_) | CephError::Exists(_)) => {}
                Err(error) => return Err(error.into()),
            }
            self.ceph.rename(&FileKind::Next.name(&volume, tag), &volume).await?;
        }
        // The state of a TPM or of UEFI that is switched off is not stored in Ceph.
        self.files.replace(vm, tag).await
    }

    async fn list_staged(&self) -> Result<Vec<(PathBuf, String)>> {
        let staged = |image: String| {
            let next = FileKind::Next.parse(&image)?;
            FileKind::Volume.parse(next.base)?;
            Some((self.files.directory.join(&image), next.id.to_owned()))
        };
        Ok(self.ceph.images().await?.into_iter().filter_map(staged).collect())
    }

    async fn remove_staged(&self, path: &Path) -> Result<()> {
        Ok(self.ceph.remove(image_name(path)).await?)
    }
}
