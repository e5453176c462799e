//! When a host verifies the file of an image against its digest, and what users are told about the result.

use std::collections::BTreeSet;

use plasmavmc_types::{Disk, DiskLocation, ImageDigest, PoolName, Reason, ShortName, VmId, VmSpec, Volume};
use serde::{Deserialize, Serialize};

use crate::view::ClusterView;
use crate::vms::lifecycle::{Rejection, rejection};

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// For the file of an image that was deleted, whose size is no longer recorded.
const MAX_DELETED_IMAGE_BYTES: u64 = 1 << 40;

/// The result of a scrub of one file. It is stored in the file's pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageScrub {
    pub at_ms: u64,
    pub health: ImageHealth,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ImageHealth {
    Intact,
    Repaired,
    Damaged {
        /// Why the repair has failed. It is not stored, because no text from a pool is shown to users.
        #[serde(skip)]
        why: Option<String>,
    },
}

impl ImageHealth {
    pub fn is_damaged(&self) -> bool {
        matches!(self, Self::Damaged { .. })
    }

    /// What has happened, and what to do. `image` is a phrase like "image debian-12".
    pub fn describe(&self, image: &str, pool: &PoolName) -> Option<String> {
        match self {
            Self::Intact => None,
            Self::Repaired => Some(format!(
                "{image} in pool {pool} was damaged and has been repaired. Check the drives of that pool, and restart \
                 the VMs that use the image: they may have read damaged data. Their backups since the last \
                 clean scrub may contain it, so the next ones read the whole disks"
            )),
            Self::Damaged { why } => Some(format!(
                "{image} in pool {pool} is damaged and not repaired. Check the drives of that pool. Start a host that \
                 has the image, or pull or import the same file again. Otherwise, restore its VMs from backups that \
                 are older than the damage. To go on with the damaged data, back up each of its VMs, delete the image, \
                 and restore each backup as a new VM{}",
                why.as_ref()
                    .map(|why| format!(". The repair has failed: {why}"))
                    .unwrap_or_default()
            )),
        }
    }
}

/// The file at this location, if its name has a digest. People may put other files into a pool that begin like it.
fn image_file(location: &DiskLocation) -> Option<Volume> {
    let DiskLocation::Volume { pool, volume } = location else {
        return None;
    };
    let digits = volume.as_str().strip_prefix(ImageDigest::VOLUME_PREFIX)?;
    let digest: ImageDigest = format!("{digits:0<64}").parse().ok()?;
    (digest.volume_name() == *volume).then(|| Volume {
        pool: pool.clone(),
        volume: volume.clone(),
    })
}

/// The files of the images that the disks of a VM are clones of.
pub fn files_of_vm(spec: &VmSpec) -> BTreeSet<Volume> {
    files_of_disks(&spec.disks)
}

pub fn files_of_disks(disks: &[Disk]) -> BTreeSet<Volume> {
    let bases = disks.iter().flat_map(|disk| &disk.backing);
    bases.filter_map(|base| image_file(&base.location)).collect()
}

/// The VMs that have a backup, and a disk that is a clone of this file.
pub fn backed_up_clones(view: &ClusterView, image: &Volume) -> Vec<VmId> {
    let has_backup = |vm: &VmId| {
        let points = view.vms.get(vm).and_then(|it| it.restore_points.as_ref());
        points.is_some_and(|it| it.value.backups.values().any(|state| state.last.is_some()))
    };
    let clones = view
        .vm_records()
        .filter(|record| files_of_vm(record.spec()).contains(image));
    clones.map(|record| record.id()).filter(has_backup).collect()
}

/// The names of the files that hosts verify. VMs may use an image that was deleted long ago.
pub fn files_in_use(view: &ClusterView) -> BTreeSet<ShortName> {
    let listed = view.images.values().map(|image| image.value.digest.volume_name());
    let named = view.vm_records().flat_map(|record| record.spec().disk_locations());
    let named = named.filter_map(image_file).map(|file| file.volume);
    listed.chain(named).collect()
}

/// When the image with this file was last pulled or imported, on any host.
pub fn pulled_at_ms(view: &ClusterView, volume: &ShortName) -> Option<u64> {
    let images = view.images.values().map(|image| &image.value);
    let images = images.filter(|image| image.digest.volume_name() == *volume);
    images.map(|image| image.created_at_ms).max()
}

/// A larger file of this name is damaged. Reading it to its end could take for ever.
pub fn max_file_bytes(view: &ClusterView, volume: &ShortName) -> u64 {
    let mut images = view.images.values().map(|image| &image.value);
    let image = images.find(|image| image.digest.volume_name() == *volume);
    image.map_or(MAX_DELETED_IMAGE_BYTES, |image| image.file_bytes)
}

/// Whether to scrub a file now. One that was never scrubbed was verified when it was written. With `interval_days` 0,
/// only files that were found damaged are scrubbed.
pub fn is_due(
    last: Option<&ImageScrub>,
    written_at_ms: u64,
    pulled_at_ms: Option<u64>,
    interval_days: u32,
    now_ms: u64,
) -> bool {
    let at_ms = last.map_or(written_at_ms, |last| last.at_ms);
    // A wrong clock may have left a time in the far future.
    let age_ms = now_ms.abs_diff(at_ms);
    match last.map(|last| &last.health) {
        None | Some(ImageHealth::Intact) => interval_days > 0 && age_ms >= u64::from(interval_days) * DAY_MS,
        // A clean scrub ends the warning.
        Some(ImageHealth::Repaired) => age_ms >= DAY_MS,
        // A host that has the image may be back, or may have just got it.
        Some(ImageHealth::Damaged { .. }) => {
            age_ms >= HOUR_MS || pulled_at_ms.is_some_and(|pulled_ms| at_ms < pulled_ms && pulled_ms <= now_ms)
        }
    }
}

impl ImageScrub {
    /// Whether this result is more recent than another one. A time in the far future counts as old.
    pub fn is_newer_than(&self, other: &Self, now_ms: u64) -> bool {
        now_ms.abs_diff(self.at_ms) < now_ms.abs_diff(other.at_ms)
    }
}

/// Adds what was found in the images of a VM to the outcome of its scrub.
pub fn extend_outcome(
    outcome: Result<String, Rejection>,
    findings: &[String],
    is_damaged: bool,
) -> Result<String, Rejection> {
    let extend = |text: &String| [std::slice::from_ref(text), findings].concat().join("; ");
    match outcome {
        Ok(text) | Err(Rejection { message: text, .. }) if is_damaged => {
            Err(rejection(Reason::DiskDamaged, extend(&text)))
        }
        Ok(text) => Ok(extend(&text)),
        Err(failure) => Err(Rejection {
            message: extend(&failure.message),
            ..failure
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1000 * DAY_MS;
    const DAMAGED: ImageHealth = ImageHealth::Damaged { why: None };

    fn scrub(health: ImageHealth, age_ms: u64) -> ImageScrub {
        let at_ms = NOW_MS - age_ms;
        ImageScrub { at_ms, health }
    }

    #[test]
    fn an_image_is_due_after_its_interval_and_sooner_after_damage() {
        use ImageHealth::{Intact, Repaired};
        let future = ImageScrub {
            at_ms: u64::MAX,
            health: Intact,
        };
        assert!(scrub(Intact, DAY_MS).is_newer_than(&future, NOW_MS));
        // The file was written 30 days ago.
        for (last, pulled_at_ms, days, expected) in [
            (None, None, 31, false),
            (None, None, 30, true),
            (None, None, 0, false),
            (Some(scrub(Intact, 6 * DAY_MS)), Some(NOW_MS), 7, false),
            (Some(scrub(Intact, 7 * DAY_MS)), None, 7, true),
            (Some(future), None, 7, true),
            (Some(scrub(Repaired, HOUR_MS)), None, 30, false),
            (Some(scrub(Repaired, DAY_MS)), None, 0, true),
            (Some(scrub(DAMAGED, HOUR_MS)), None, 0, true),
            (Some(scrub(DAMAGED, 10)), Some(NOW_MS - 20), 30, false),
            (Some(scrub(DAMAGED, 10)), Some(NOW_MS - 5), 30, true),
            (Some(scrub(DAMAGED, 10)), Some(NOW_MS + 5), 30, false),
        ] {
            let found = is_due(last.as_ref(), NOW_MS - 30 * DAY_MS, pulled_at_ms, days, NOW_MS);
            assert_eq!(found, expected, "{last:?} {pulled_at_ms:?} {days}");
        }
    }

    #[test]
    fn only_a_file_whose_name_has_a_digest_is_scrubbed() {
        let real = ImageDigest::new([0xab; 32]).volume_name();
        for (name, expected) in [(real.as_str(), true), ("image-2024", false), ("debian", false)] {
            let location = DiskLocation::Volume {
                pool: PoolName::new("default").unwrap(),
                volume: ShortName::new(name).unwrap(),
            };
            assert_eq!(image_file(&location).is_some(), expected, "{name}");
        }
    }

    #[test]
    fn a_stored_result_reads_back_without_its_text() {
        let why = Some("no space".to_owned());
        let stored = serde_json::to_string(&scrub(ImageHealth::Damaged { why }, 0)).unwrap();
        assert_eq!(stored, r#"{"at_ms":86400000000,"health":{"damaged":{}}}"#);
        assert_eq!(serde_json::from_str::<ImageScrub>(&stored).unwrap(), scrub(DAMAGED, 0));
    }

    #[test]
    fn a_damaged_image_fails_the_scrub_of_its_vm() {
        let failed = |reason, text: &str| Err(rejection(reason, text.to_owned()));
        for (outcome, is_damaged, expected) in [
            (Ok("a".to_owned()), false, Ok("a; b".to_owned())),
            (Ok("a".to_owned()), true, failed(Reason::DiskDamaged, "a; b")),
            (failed(Reason::DisksFail, "a"), false, failed(Reason::DisksFail, "a; b")),
            (
                failed(Reason::DisksFail, "a"),
                true,
                failed(Reason::DiskDamaged, "a; b"),
            ),
        ] {
            assert_eq!(extend_outcome(outcome, &["b".to_owned()], is_damaged), expected);
        }
    }
}
