//! The cluster settings included in every backup: user configuration, and nothing host-specific.
//!
//! Must never: replace something that this cluster has, or let somebody in again whom it has removed.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_core::admission::subnets::allocate_private_network;
use plasmavmc_core::backups;
use plasmavmc_core::backups::restored;
use plasmavmc_core::backups::restored::{RestoreMode, SavedNetworks};
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::lifecycle::rejection;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Entry, Key, SingletonId, Transaction};
use plasmavmc_types::{
    BackupManifest, BackupPlan, Network, NetworkKind, Reason, SettingsRestore, ShortName, VmId, VmName, VmRecord,
    VmSpec,
};
use serde_json::Value;

use super::restore::new_vm_record;
use crate::ApiError;
use crate::vms::vm_record;

const VM_FILE: &str = "vm.json";
/// Values by their keys, as `plasmavmc kv` shows them.
const CLUSTER_FILE: &str = "cluster.json";

/// The files that describe a VM, whose disks were sealed with this specification, and its cluster.
pub fn metadata_files(view: &ClusterView, vm: VmId, spec: &VmSpec) -> Result<[(String, Vec<u8>); 2], ApiError> {
    let record = vm_record(view, vm)?.with_spec(spec.clone())?;
    let vms = view
        .vm_records()
        .filter(|record| !record.is_deleted() && !backups::is_temporary_vm(record));
    let networks = view
        .networks
        .keys()
        .filter(|name| backups::rehearsal::stand_ins(view).all(|(other, ..)| other != *name));
    let keys = [Key::CONFIG, Key::Alerts(SingletonId), Key::Oidc(SingletonId)]
        .into_iter()
        .chain(networks.cloned().map(Key::Network))
        .chain(view.pools.keys().cloned().map(Key::Pool))
        .chain(view.devices.keys().cloned().map(Key::Device))
        .chain(view.images.keys().cloned().map(Key::Image))
        .chain(view.users.keys().cloned().map(Key::User))
        .chain(view.environments.keys().cloned().map(Key::Environment))
        .chain(view.backup_plans.keys().cloned().map(Key::BackupPlan))
        .chain(vms.map(|record| Key::VmRecord(record.id())));
    // Not the targets: who can read one of them must not get the keys of the others.
    let value = |key: Key| {
        Some((
            key.to_string(),
            serde_json::from_slice(&view.get(&key)?.value.encode()).ok()?,
        ))
    };
    let values: BTreeMap<String, Value> = keys.filter_map(value).collect();
    let internal = |error: serde_json::Error| ApiError::Internal(error.to_string());
    let vm_file = serde_json::to_vec_pretty(&record).map_err(internal)?;
    let cluster_file = serde_json::to_vec_pretty(&values).map_err(internal)?;
    Ok([(VM_FILE.to_owned(), vm_file), (CLUSTER_FILE.to_owned(), cluster_file)])
}

fn parse_file<T: serde::de::DeserializeOwned>(saved: &BackupManifest, file: &str) -> Result<T, ApiError> {
    let bytes = saved.files.get(file).map(Vec::as_slice).unwrap_or_default();
    serde_json::from_slice(bytes)
        .map_err(|error| rejection(Reason::RepositoryDamaged, format!("{file}: {error}")).into())
}

/// Refuses a backup that may use features which this cluster would ignore.
pub fn check_feature_level(view: &ClusterView, saved: &BackupManifest) -> Result<(), ApiError> {
    // If the file is damaged, those who need it say so. The disks can still be restored.
    let values = parse_file::<Value>(saved, CLUSTER_FILE).unwrap_or_default();
    match serde_json::from_value(values[Key::CONFIG.to_string()]["feature_level"].clone()) {
        Ok(level) => Ok(plasmavmc_core::versions::require_level(view, "this backup", level)?),
        Err(_) => Ok(()),
    }
}

pub fn backed_up_vm_record(saved: &BackupManifest) -> Result<VmRecord, ApiError> {
    parse_file(saved, VM_FILE)
}

/// The networks that the cluster had when the backup was made.
pub fn backed_up_networks(saved: &BackupManifest) -> Result<SavedNetworks, ApiError> {
    let mut networks = SavedNetworks::default();
    for (key, value) in parse_file::<BTreeMap<String, Value>>(saved, CLUSTER_FILE)? {
        if let Some(Key::Network(name)) = Key::parse(key.as_bytes()) {
            match serde_json::from_value::<Network>(value) {
                Ok(network) => networks.readable.push(network),
                Err(_) => networks.unreadable.push(name),
            }
        }
    }
    Ok(networks)
}

/// The settings in a backup, in the order in which they are restored, and notes about those that cannot be read.
fn backed_up_entries(saved: &BackupManifest) -> Result<(Vec<Entry>, Vec<String>), ApiError> {
    let (mut entries, mut notes) = (Vec::new(), Vec::new());
    for (key, value) in parse_file::<BTreeMap<String, Value>>(saved, CLUSTER_FILE)? {
        match Key::parse(key.as_bytes()).and_then(|key| key.decode(value.to_string().as_bytes()).ok()) {
            Some(entry) => entries.push(entry),
            None => notes.push(format!("skipped {key}: this version cannot read it")),
        }
    }
    restored::sort_for_restore(&mut entries);
    Ok((entries, notes))
}

/// All VMs that the cluster had when the backup was made.
pub fn backed_up_vms(saved: &BackupManifest) -> Result<Vec<VmRecord>, ApiError> {
    let records = backed_up_entries(saved)?.0.into_iter().filter_map(|entry| match entry {
        Entry::VmRecord(_, record) => Some(record),
        _ => None,
    });
    Ok(records.collect())
}

pub fn backed_up_plans(saved: &BackupManifest) -> Result<Vec<(ShortName, BackupPlan)>, ApiError> {
    let plans = backed_up_entries(saved)?.0.into_iter().filter_map(|entry| match entry {
        Entry::BackupPlan(name, plan) => Some((name, plan)),
        _ => None,
    });
    Ok(plans.collect())
}

/// The settings that a take-over restores, and notes about the others.
pub fn select_entries(
    view: &ClusterView,
    saved: &BackupManifest,
    target: &ShortName,
    wanted: &SettingsRestore,
) -> Result<(Vec<Entry>, Vec<String>), ApiError> {
    let (mut entries, mut notes) = backed_up_entries(saved)?;
    let old_target = entries.iter().find_map(|entry| match entry {
        Entry::BackupPlan(name, plan) if wanted.known_plan.as_ref() == Some(name) => Some(plan.target.clone()),
        _ => None,
    });
    let is_foreign = !backups::take_over::is_own(view, &saved.backup);
    entries.retain_mut(|entry| {
        let is_missing = view.get(&entry.key()).is_none();
        notes.push(match entry {
            Entry::VmRecord(vm, _) => return wanted.vms.contains(vm),
            Entry::Network(name, _) => return wanted.only_networks.as_ref().is_none_or(|only| only.contains(name)),
            _ if wanted.only_networks.is_some() => return false,
            Entry::BackupPlan(_, plan) if plan.target == *old_target.as_ref().unwrap_or(target) => {
                (plan.target, plan.created_at_ms) = (target.clone(), Some(wall_ms()));
                return true;
            }
            Entry::BackupPlan(name, plan) if is_missing => {
                format!("skipped backup plan {name}: it uses backup target {}", plan.target)
            }
            // A VM would wait for what has stayed at the old site.
            Entry::Pool(name, _) if is_foreign && is_missing => {
                format!("skipped pool {name}: to use one of this name, add it first")
            }
            Entry::Device(name, _) if is_foreign && is_missing => {
                format!("skipped device {name}: to use one of this name, add it first")
            }
            _ => return true,
        });
        false
    });
    Ok((entries, notes))
}

/// Such a VM is restored from a backup of its own.
fn has_own_disks(entry: &Entry) -> bool {
    matches!(entry, Entry::VmRecord(_, record) if !record.spec().own_volumes().is_empty())
}

/// Applies to a draft what the cluster lacks, and returns notes for the user.
pub fn draft_entries(draft: &mut ClusterView, entries: &[Entry], with_users: bool) -> Result<Vec<String>, ApiError> {
    let mut notes = Vec::new();
    for entry in entries {
        let (write, note) = restore_or_skip(draft, entries, entry, with_users)?;
        write.unwrap_or_default().apply_to(draft, draft.revision.max(1));
        notes.extend(note);
    }
    Ok(notes)
}

/// The transaction for one of the `entries`, and its note. Only a VM that would lose its encryption fails it.
pub fn restore_or_skip(
    view: &ClusterView,
    entries: &[Entry],
    entry: &Entry,
    with_users: bool,
) -> Result<(Option<Transaction>, Option<String>), ApiError> {
    if matches!(entry, Entry::VmRecord(..)) {
        restored::check_stays_encrypted(view, entries)?;
    }
    let restored = restore_entry(view, entry, with_users);
    Ok(restored.unwrap_or_else(|error| (None, Some(format!("skipped {}: {error}", entry.key())))))
}

/// Restores one entry unless the cluster has it, and returns a note for the user.
fn restore_entry(
    view: &ClusterView,
    entry: &Entry,
    restores_access: bool,
) -> Result<(Option<Transaction>, Option<String>), ApiError> {
    let (key, write) = (entry.key(), Transaction::new());
    let exists = view.get(&key).is_some();
    let (write, what) = match entry {
        Entry::Config(_, old) => {
            let mut config = view.settings();
            if old.ssh_keys.is_empty() || !config.ssh_keys.is_empty() {
                return Ok((None, None));
            }
            config.ssh_keys.clone_from(&old.ssh_keys);
            (
                write.expect(key.clone(), view.revision_of(&key)).put(config),
                "the SSH keys for new VMs".to_owned(),
            )
        }
        Entry::Network(name, network) => {
            let Some(write) = restore_network(view, network)? else {
                return Ok((None, None));
            };
            (write, format!("network {name}"))
        }
        _ if exists || has_own_disks(entry) => return Ok((None, None)),
        Entry::Image(name, image) => {
            return Ok((
                None,
                Some(format!(
                    "skipped image {name}: images are not backed up, and no VM needs it. Its source was {}",
                    image.source
                )),
            ));
        }
        Entry::VmRecord(vm, old) => {
            let name = &old.spec().name;
            let (record, notes) = diskless_record(view, old, (*vm, name), RestoreMode::Original)?;
            let note = (!notes.is_empty()).then(|| format!("restores VM {name}: {}", notes.join("; ")));
            return Ok((Some(write.create_vm(record)), note));
        }
        Entry::Pool(name, pool) => {
            match plasmavmc_core::pools::create(view, name, &crate::pools::with_new_claim(pool))? {
                Some(write) => (write, format!("pool {name}")),
                None => return Ok((None, None)),
            }
        }
        Entry::Device(name, _) => (write.create(entry.clone()), format!("device {name}")),
        Entry::User(name, _) => (write.create(entry.clone()), format!("user {name}")),
        Entry::Environment(name, _) => (write.create(entry.clone()), format!("environment {name}")),
        Entry::BackupPlan(name, _) => (write.create(entry.clone()), format!("backup plan {name}")),
        Entry::Oidc(..) => (
            write.create(entry.clone()),
            "the settings for single sign-on".to_owned(),
        ),
        Entry::Alerts(..) => (write.create(entry.clone()), "the alert settings".to_owned()),
        _ => return Ok((None, None)),
    };
    // These let somebody into the cluster, or into its new VMs.
    if !restores_access && matches!(entry, Entry::User(..) | Entry::Oidc(..) | Entry::Config(..)) {
        let why = "may have been removed on purpose: only a restore with users brings that back";
        return Ok((None, Some(format!("skipped {what}, which {why}"))));
    }
    Ok((Some(write), Some(format!("restores {what}"))))
}

/// The record of a VM that has no disks of its own, or of its copy. It is switched off.
pub fn diskless_record(
    view: &ClusterView,
    old: &VmRecord,
    (vm, name): (VmId, &VmName),
    mode: RestoreMode,
) -> Result<(VmRecord, Vec<String>), ApiError> {
    let adapted = restored::adapt_spec(view, (old.spec(), &BTreeSet::new()), (vm, name), mode)?;
    let record = match mode {
        RestoreMode::Original => new_vm_record(view, vm, adapted.spec, Some(old.number()))?,
        _ => backups::temporary::mark(new_vm_record(view, vm, adapted.spec, None)?, mode),
    };
    Ok((record, adapted.notes))
}

/// A new cluster has default networks. They are replaced if no VM uses them, because the restored VMs have addresses in
/// the old ones. `None`: nothing has to change.
fn restore_network(view: &ClusterView, network: &Network) -> Result<Option<Transaction>, ApiError> {
    let (name, key) = (&network.name, Key::Network(network.name.clone()));
    let uses = |record: &VmRecord| restored::uses_network(record.spec(), name);
    // Bridged networks are kept: their bridges depend on the new hosts.
    let stays =
        |existing: &Network| existing == network || network.as_private().is_none() || view.vm_records().any(uses);
    let existing = view.networks.get(name).map(|existing| &existing.value);
    if existing.is_some_and(stays) {
        return Ok(None);
    }
    let mut others = view
        .networks
        .values()
        .map(|other| &other.value)
        .filter(|other| other.name != *name);
    let collides = |other: &&Network| {
        let both = other.as_private().zip(network.as_private());
        both.is_some_and(|(one, other)| one.subnet.contains(&other.subnet) || other.subnet.contains(&one.subnet))
    };
    let mut renumbered = network.clone();
    if let NetworkKind::Private(private) = &mut renumbered.kind
        && others
            .clone()
            .filter_map(Network::as_private)
            .any(|other| other.number == private.number)
    {
        private.number = allocate_private_network(view)?.number;
    }
    match others.find(collides) {
        Some(other) => {
            let message = format!("conflicts with network {}", other.name);
            Err(rejection(Reason::NetworkConflict, message).into())
        }
        None => Ok(Some(
            Transaction::new()
                .expect_unchanged(key, view.networks.get(name))
                .put(renumbered),
        )),
    }
}
