//! What the cluster stores about a VM besides its status: the desired state, and the host it is placed on.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::conversions::checked_newtype;
use crate::invalid::Validator;
use crate::{DiskFormat, Generation, HostId, Incarnation, ValidationError, VmId, VmNumber, VmSpec, Volume};

/// Bounds the size of a record.
const MAX_FORMER_RAW_VOLUMES: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DesiredPower {
    #[default]
    On,
    Off,
}

/// The desired state of a VM. Every change creates a new generation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "VmRecordFields", into = "VmRecordFields")]
pub struct VmRecord(VmRecordFields);

checked_newtype!(VmRecord(VmRecordFields), from_fields);

/// The fields of a record, to be filled in freely and then checked by [`VmRecord::from_fields`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmRecordFields {
    pub id: VmId,
    pub number: VmNumber,
    pub spec: VmSpec,
    pub power: DesiredPower,
    pub generation: Generation,
    /// A tombstone: the VM was deleted, and the record stays until nothing of the VM can run.
    pub deleted: bool,
    /// For a tombstone: the volumes of the VM are kept.
    pub keeps_disks: bool,
    /// By the wall clock of the host that received the call.
    pub created_at_ms: u64,
    /// Raw volumes that the VM could write in earlier generations: see [`VmRecord::raw_volumes`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub former_raw_volumes: BTreeSet<Volume>,
    /// Allows the cluster to delete the VM. It is set only with the creation, and [`VmRecord::with_spec`] clears it for good.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub temporary: Option<Temporary>,
}

/// Why the cluster has created a VM for itself, and so when it deletes that VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Temporary {
    /// Until its restore test or rehearsal has ended.
    RestoreTest,
    /// Until its drill has ended.
    Drill,
    /// People copy files from it.
    OpenedBackup { expires_at_ms: u64 },
}

impl Temporary {
    /// The value of this label and of the next one is the id of the VM.
    pub const RESTORE_TEST_LABEL: &'static str = "backup-test";
    pub const OPENED_BACKUP_LABEL: &'static str = "backup-open";
    pub const DRILL_LABEL: &'static str = "plasmavmc-drill";

    /// The label by which users recognize such a VM.
    pub const fn label(self) -> &'static str {
        match self {
            Self::RestoreTest => Self::RESTORE_TEST_LABEL,
            Self::Drill => Self::DRILL_LABEL,
            Self::OpenedBackup { .. } => Self::OPENED_BACKUP_LABEL,
        }
    }

    /// Whether a user has given the VM this specification to keep it.
    fn is_ended_by(self, spec: &VmSpec) -> bool {
        spec.deletion_protection || spec.labels.keys().all(|key| key.as_str() != self.label())
    }
}

impl VmRecordFields {
    /// The first generation of a VM with desired power on, without a creation time.
    pub fn new(id: VmId, number: VmNumber, spec: VmSpec) -> Self {
        Self {
            id,
            number,
            spec,
            power: DesiredPower::On,
            generation: Generation::FIRST,
            deleted: false,
            keeps_disks: false,
            created_at_ms: 0,
            former_raw_volumes: BTreeSet::new(),
            temporary: None,
        }
    }
}

fn raw_volumes_of(spec: &VmSpec) -> BTreeSet<Volume> {
    spec.raw_disks().filter_map(|disk| disk.own_volume()).collect()
}

impl VmRecord {
    /// A new VM with desired power on, without a creation time.
    pub fn create(id: VmId, number: VmNumber, spec: VmSpec) -> Result<Self, ValidationError> {
        Self::from_fields(VmRecordFields::new(id, number, spec))
    }

    /// Makes a record from its fields, for example from stored ones, and checks them.
    pub fn from_fields(fields: VmRecordFields) -> Result<Self, ValidationError> {
        let mut checks = Validator::new("VM record");
        let VmRecordFields { id, spec, .. } = &fields;
        for (index, dependency) in spec.depends_on.iter().enumerate() {
            checks.require(dependency.vm != *id, format!("depends_on[{index}].vm"), || {
                "is the VM itself".to_owned()
            });
        }
        for (field, vms) in spec.affinity.vms_by_rule() {
            for (index, vm) in vms.iter().enumerate() {
                checks.require(vm != id, format!("{field}[{index}]"), || "is the VM itself".to_owned());
            }
        }
        checks.require(fields.deleted || !fields.keeps_disks, "keeps_disks", || {
            "is set, but the VM is not deleted".to_owned()
        });
        let is_dead_and_on = fields.deleted && fields.power == DesiredPower::On;
        checks.require(!is_dead_and_on, "power", || "is on, but the VM is deleted".to_owned());
        checks.require(fields.generation >= Generation::FIRST, "generation", || {
            "is 0".to_owned()
        });
        checks.into_result(Self(fields))
    }

    pub fn created_at_ms(&self) -> u64 {
        self.0.created_at_ms
    }

    pub fn id(&self) -> VmId {
        self.0.id
    }

    pub fn number(&self) -> VmNumber {
        self.0.number
    }

    pub fn spec(&self) -> &VmSpec {
        &self.0.spec
    }

    pub fn power(&self) -> DesiredPower {
        self.0.power
    }

    pub fn generation(&self) -> Generation {
        self.0.generation
    }

    pub fn is_deleted(&self) -> bool {
        self.0.deleted
    }

    /// The raw volumes that the guest can write, or ever could. They must stay raw: the guest may have written a qcow2
    /// header, which QEMU would trust.
    pub fn raw_volumes(&self) -> BTreeSet<Volume> {
        &raw_volumes_of(self.spec()) | &self.0.former_raw_volumes
    }

    /// A temporary VM that gets deletion protection or loses its label becomes an ordinary one, without that label.
    pub fn with_spec(&self, mut spec: VmSpec) -> Result<Self, ValidationError> {
        let mut temporary = self.0.temporary;
        if let Some(ended) = temporary.take_if(|it| it.is_ended_by(&spec)) {
            spec = spec.edit(|fields| fields.labels.retain(|key, _| key.as_str() != ended.label()))?;
        }
        let raw = self.raw_volumes();
        let mut checks = Validator::new("VM change");
        for (index, disk) in spec.disks.iter().enumerate() {
            let backing = disk.backing.iter().map(|image| (&image.location, image.format));
            for (location, format) in std::iter::once((&disk.location, disk.format)).chain(backing) {
                let is_raw = raw.iter().any(|volume| volume.matches_location(location));
                checks.require(!is_raw || format == DiskFormat::Raw, format!("disks[{index}].format"), || {
                    format!(
                        "is qcow2, but {location} is raw, and the format of a volume cannot change. Use another volume \
                         name for a new disk, or clone the VM to convert this one"
                    )
                });
            }
        }
        let former = &raw - &raw_volumes_of(&spec);
        checks.require_max_entries("removed raw disks", former.len(), MAX_FORMER_RAW_VOLUMES);
        checks.into_result(())?;
        self.next_generation(|fields| {
            fields.spec = spec;
            fields.former_raw_volumes = former;
            fields.temporary = temporary;
        })
    }

    /// See [`VmRecordFields::temporary`].
    #[must_use]
    pub fn into_temporary(mut self, temporary: Temporary) -> Self {
        self.0.temporary = Some(temporary);
        self
    }

    pub fn temporary(&self) -> Option<Temporary> {
        self.0.temporary
    }

    pub fn with_desired_power(&self, power: DesiredPower) -> Result<Self, ValidationError> {
        self.next_generation(|fields| fields.power = power)
    }

    /// The tombstone of this VM.
    pub fn delete(&self) -> Result<Self, ValidationError> {
        self.next_generation(|fields| (fields.power, fields.deleted) = (DesiredPower::Off, true))
    }

    /// This tombstone, with the VM's volumes kept.
    #[must_use]
    pub fn with_disks_kept(mut self) -> Self {
        self.0.keeps_disks = self.0.deleted;
        self
    }

    /// Whether the volumes of this VM are to be removed.
    pub fn deletes_disks(&self) -> bool {
        self.0.deleted && !self.0.keeps_disks
    }

    fn next_generation(&self, change: impl FnOnce(&mut VmRecordFields)) -> Result<Self, ValidationError> {
        if self.0.deleted {
            return Err(ValidationError::new(
                "VM change",
                "the VM is deleted, which cannot be undone",
            ));
        }
        let next = self.0.generation.next();
        let mut fields = self.0.clone();
        change(&mut fields);
        fields.generation =
            next.ok_or_else(|| ValidationError::new("VM change", "the generation counter is exhausted"))?;
        Self::from_fields(fields)
    }
}

/// The host that a VM is placed on. Only the controller writes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Placement {
    pub host: HostId,
    pub incarnation: Incarnation,
}

impl Placement {
    /// The first placement of a VM.
    pub fn first(host: HostId) -> Self {
        Self {
            host,
            incarnation: Incarnation::FIRST,
        }
    }

    /// The next placement, on the same host or another. It invalidates all claims under this one.
    pub fn next(self, host: HostId) -> Option<Self> {
        self.next_in_generation(0, host)
    }

    /// The first placement of a VM, in a generation of the cluster.
    pub fn first_in_generation(generation: u32, host: HostId) -> Option<Self> {
        let incarnation = Incarnation::from_raw(0).next_in_generation(generation)?;
        Some(Self { host, incarnation })
    }

    /// As [`Self::next`], with an incarnation above all that were assigned before the cluster was recovered.
    pub fn next_in_generation(self, generation: u32, host: HostId) -> Option<Self> {
        let incarnation = self.incarnation.next_in_generation(generation)?;
        Some(Self { host, incarnation })
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::{Dependency, DependencyCondition, VmName, VmSpecFields};

    fn spec() -> VmSpec {
        VmSpec::new(VmSpecFields::new(VmName::new("a").unwrap(), 1, 64)).unwrap()
    }

    fn id() -> VmId {
        VmId::from_uuid(Uuid::from_u128(1))
    }

    fn record() -> VmRecord {
        VmRecord::create(id(), VmNumber::new(101).unwrap(), spec()).unwrap()
    }

    #[test]
    fn a_new_vm_is_wanted_on() {
        assert_eq!(record().power(), DesiredPower::On);
        assert_eq!(record().generation(), Generation::FIRST);
    }

    #[test]
    fn every_change_is_a_new_generation() {
        let off = record().with_desired_power(DesiredPower::Off).unwrap();
        let bigger = off.with_spec(spec().edit(|f| f.memory_mb = 128).unwrap()).unwrap();
        assert_eq!(bigger.generation(), Generation::from_raw(3));
        assert_eq!((bigger.power(), bigger.spec().memory_mb), (DesiredPower::Off, 128));
    }

    #[test]
    fn a_deleted_vm_is_off_and_stays_deleted() {
        let tombstone = record().delete().unwrap();
        assert!(tombstone.is_deleted());
        assert_eq!(tombstone.power(), DesiredPower::Off);
        assert!(tombstone.with_desired_power(DesiredPower::On).is_err());
        assert!(tombstone.delete().is_err());
        let json = serde_json::to_string(&tombstone).unwrap();
        assert_eq!(serde_json::from_str::<VmRecord>(&json).unwrap(), tombstone);
        assert!(serde_json::from_str::<VmRecord>(&json.replace("\"off\"", "\"on\"")).is_err());
    }

    #[test]
    fn no_vm_waits_for_itself_or_is_placed_by_itself() {
        let check = |change: fn(&mut VmSpecFields), field: &str| {
            let refused = record().with_spec(spec().edit(change).unwrap()).unwrap_err();
            assert!(refused.mentions_field(field), "{refused}");
            assert_eq!(refused.problems().len(), 1, "{refused}");
        };
        let other = VmId::from_uuid(Uuid::from_u128(2));
        check(
            |f| {
                f.depends_on = vec![Dependency {
                    vm: id(),
                    until: DependencyCondition::Running,
                }]
            },
            "depends_on[0].vm",
        );
        check(
            |f| f.affinity.apart_from = vec![VmId::from_uuid(Uuid::from_u128(2)), id()],
            "affinity.apart_from[1]",
        );
        check(|f| f.affinity.together_with = vec![id()], "affinity.together_with[0]");
        check(
            |f| f.affinity.prefer_apart_from = vec![id()],
            "affinity.prefer_apart_from[0]",
        );
        let apart = spec().edit(|f| f.affinity.apart_from = vec![other]).unwrap();
        assert!(record().with_spec(apart).is_ok());
    }

    #[test]
    fn parts_are_checked_all_at_once_and_come_back_as_they_were() {
        let good = VmRecordFields {
            created_at_ms: 17,
            ..record().into()
        };
        let record = VmRecord::from_fields(good.clone()).unwrap();
        assert_eq!(record.created_at_ms(), 17);
        assert_eq!(VmRecordFields::from(record), good);
        let bad = VmRecordFields {
            deleted: true,
            generation: Generation::from_raw(0),
            ..good
        };
        let refused = VmRecord::from_fields(bad).unwrap_err();
        assert!(
            refused.mentions_field("power") && refused.mentions_field("generation"),
            "{refused}"
        );
    }

    #[test]
    fn a_change_keeps_what_it_does_not_change() {
        let before = VmRecord::from_fields(VmRecordFields {
            created_at_ms: 17,
            ..record().into()
        })
        .unwrap();
        let after = before.with_desired_power(DesiredPower::Off).unwrap();
        let expected = VmRecordFields {
            power: DesiredPower::Off,
            generation: Generation::from_raw(2),
            ..before.into()
        };
        assert_eq!(VmRecordFields::from(after), expected);
    }

    #[test]
    fn every_placement_fences_the_one_before() {
        let (one, two) = (
            HostId::from_uuid(Uuid::from_u128(1)),
            HostId::from_uuid(Uuid::from_u128(2)),
        );
        let first = Placement::first(one);
        let second = first.next(two).unwrap();
        let back = second.next(one).unwrap();
        assert!(first.incarnation < second.incarnation && second.incarnation < back.incarnation);
        let last = Placement {
            host: one,
            incarnation: Incarnation::from_raw(u64::MAX),
        };
        assert_eq!(last.next(two), None);
    }

    #[test]
    fn a_raw_volume_never_becomes_qcow2() {
        use crate::{BackingImage, Disk, DiskLocation, PoolName, ShortName, VmName, VmSpecFields};

        let disk = |name: &str, format| {
            let location = DiskLocation::Volume {
                pool: PoolName::new("default").unwrap(),
                volume: ShortName::new(name).unwrap(),
            };
            Disk {
                format,
                ..Disk::new(ShortName::new(name).unwrap(), location, 8)
            }
        };
        let spec = |disks| {
            VmSpec::new(VmSpecFields {
                disks,
                ..VmSpecFields::new(VmName::new("web").unwrap(), 1, 64)
            })
            .unwrap()
        };
        let (raw, qcow2) = (disk("data", DiskFormat::Raw), disk("data", DiskFormat::Qcow2));
        let id = VmId::from_uuid(uuid::Uuid::from_u128(1));
        let attached = VmRecord::create(id, VmNumber::new(100).unwrap(), spec(vec![raw.clone()])).unwrap();
        let removed = attached.with_spec(spec(Vec::new())).unwrap();
        let read_only = Disk {
            read_only: true,
            ..qcow2.clone()
        };
        let clone = Disk {
            backing: vec![BackingImage {
                location: raw.location.clone(),
                format: DiskFormat::Qcow2,
            }],
            ..disk("clone", DiskFormat::Qcow2)
        };
        for record in [attached, removed] {
            for hostile in [&qcow2, &read_only, &clone] {
                let refused = record.with_spec(spec(vec![hostile.clone()])).unwrap_err().to_string();
                assert!(refused.contains("the format of a volume cannot change"), "{refused}");
            }
            record
                .with_spec(spec(vec![raw.clone(), disk("other", DiskFormat::Qcow2)]))
                .unwrap();
        }
    }
}
