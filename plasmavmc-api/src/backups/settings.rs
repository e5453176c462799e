//! The cluster settings included in every backup: user configuration, and nothing host-specific.
//!
//! Must never: replace something that this cluster has, or let somebody in again whom it has removed.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_core::backups;
use plasmavmc_core::backups::restored;
use plasmavmc_core::backups::restored::RestoreMode;
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::lifecycle::rejection;
use plasmavmc_proto::api::{MissingVm, RestoreSettingsRequest, RestoreSettingsResponse};
use plasmavmc_store::{Entry, Key, SingletonId, Transaction};
use plasmavmc_types::{BackupManifest, BackupPlan, DesiredPower, Network, Reason, ShortName, VmId, VmRecord, VmSpec};
use serde_json::Value;

use super::restore::{new_vm_record, read_manifest};
use super::service::list;
use crate::vms::vm_record;
use crate::{ApiError, Backend, LocalHost};

const VM_FILE: &str = "vm.json";
/// Values by their keys, as `plasmavmc kv` shows them.
const CLUSTER_FILE: &str = "cluster.json";

/// The files that describe a VM, whose disks were sealed with this specification, and its cluster.
pub fn metadata_files(view: &ClusterView, vm: VmId, spec: &VmSpec) -> Result<[(String, Vec<u8>); 2], ApiError> {
    let record = vm_record(view, vm)?.with_spec(spec.clone())?;
    let vms = view
        .vm_records()
        .filter(|record| !record.is_deleted() && !backups::is_temporary_vm(record));
    let keys = [Key::CONFIG, Key::Alerts(SingletonId), Key::Oidc(SingletonId)]
        .into_iter()
        .chain(view.networks.keys().cloned().map(Key::Network))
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

pub fn backed_up_vm_record(saved: &BackupManifest) -> Result<VmRecord, ApiError> {
    parse_file(saved, VM_FILE)
}

/// The networks that the cluster had when the backup was made.
pub fn backed_up_networks(saved: &BackupManifest) -> Result<Vec<Network>, ApiError> {
    let mut networks = Vec::new();
    for (key, value) in parse_file::<BTreeMap<String, Value>>(saved, CLUSTER_FILE)? {
        if matches!(Key::parse(key.as_bytes()), Some(Key::Network(_))) {
            let network = serde_json::from_value::<Network>(value)
                .map_err(|error| rejection(Reason::RepositoryDamaged, format!("{CLUSTER_FILE}: {key}: {error}")))?;
            networks.push(network);
        }
    }
    Ok(networks)
}

pub async fn restore(
    host: &dyn LocalHost,
    backend: &Backend,
    request: &RestoreSettingsRequest,
) -> Result<RestoreSettingsResponse, ApiError> {
    let (target, all) = list(host, backend, &request.name).await?;
    let Some(newest) = all.last() else {
        let message = format!("backup target {target} contains no backups");
        return Err(rejection(Reason::BackupNotFound, message).into());
    };
    let (_, saved) = read_manifest(host, backend, target.as_str(), &newest.id).await?;
    let (mut entries, mut answer) = (Vec::new(), RestoreSettingsResponse::default());
    for (key, value) in parse_file::<BTreeMap<String, Value>>(&saved, CLUSTER_FILE)? {
        match Key::parse(key.as_bytes()).and_then(|key| key.decode(value.to_string().as_bytes()).ok()) {
            Some(entry) => entries.push(entry),
            None => answer.notes.push(format!("skipped {key}: this version cannot read it")),
        }
    }
    restored::sort_for_restore(&mut entries);
    let (mut settings, mut skipped_plans) = (Vec::new(), Vec::new());
    for entry in entries {
        if let Entry::VmRecord(vm, record) = &entry
            && has_own_disks(&entry)
            && backend.read_view(|view| !view.vms.contains_key(vm))
        {
            let newest = all.iter().rfind(|backup| backup.vm == *vm);
            answer.vms.push(MissingVm {
                name: record.spec().name.to_string(),
                backup: newest.map(|backup| backup.id.clone()).unwrap_or_default(),
                was_on: record.power() == DesiredPower::On,
            });
        }
        match entry {
            Entry::BackupPlan(name, plan) if plan.target != target => skipped_plans.push(format!(
                "skipped backup plan {name}: it uses backup target {}",
                plan.target
            )),
            entry => settings.push(entry),
        }
    }
    let notes = restore_entries(backend, &settings, request.with_users).await?;
    answer.notes.extend(notes);
    answer.notes.extend(skipped_plans);
    Ok(answer)
}

/// Such a VM is restored from a backup of its own.
fn has_own_disks(entry: &Entry) -> bool {
    matches!(entry, Entry::VmRecord(_, record) if !record.spec().own_volumes().is_empty())
}

/// Restores what the cluster lacks, and returns notes for the user. The networks come first, and decide whether the rest
/// may follow.
pub(crate) async fn restore_entries(
    backend: &Backend,
    entries: &[Entry],
    with_users: bool,
) -> Result<Vec<String>, ApiError> {
    let mut notes = Vec::new();
    for entry in entries {
        if matches!(entry, Entry::Network(..)) {
            notes.extend(restore_or_skip(backend, entry, false).await);
        }
    }
    backend.catch_up().await?;
    backend.read_view(|view| restored::check_stays_encrypted(view, entries))?;
    let restores_access = with_users || backend.read_view(restored::is_unused_cluster);
    for entry in entries {
        if !matches!(entry, Entry::Network(..)) && !has_own_disks(entry) {
            notes.extend(restore_or_skip(backend, entry, restores_access).await);
        }
    }
    Ok(notes)
}

async fn restore_or_skip(backend: &Backend, entry: &Entry, restores_access: bool) -> Option<String> {
    let restored = backend
        .change_returning(|view| restore_entry(view, entry, restores_access))
        .await;
    restored.unwrap_or_else(|error| Some(format!("skipped {}: {error}", entry.key())))
}

/// Restores one entry unless the cluster has it, and returns a note for the user.
pub(crate) fn restore_entry(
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
        _ if exists => return Ok((None, None)),
        Entry::Image(name, image) => {
            return Ok((
                None,
                Some(format!(
                    "skipped image {name}: images are not backed up, and no VM needs it. Its source was {}",
                    image.source
                )),
            ));
        }
        Entry::VmRecord(vm, old) => restore_vm(view, *vm, old)?,
        Entry::Pool(name, pool) => {
            match plasmavmc_core::pools::create(view, name, &crate::pools::with_new_claim(pool))? {
                Some(write) => (write, format!("pool {name}")),
                None => return Ok((None, None)),
            }
        }
        Entry::Device(name, _) => (write.create(entry.clone()), format!("device {name}")),
        Entry::User(name, _) => (write.create(entry.clone()), format!("user {name}")),
        Entry::Environment(name, _) => (write.create(entry.clone()), format!("environment {name}")),
        Entry::BackupPlan(name, plan) => restore_plan(name, plan),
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
    Ok((Some(write), Some(format!("restored: {what}"))))
}

fn restore_vm(view: &ClusterView, vm: VmId, old: &VmRecord) -> Result<(Transaction, String), ApiError> {
    let (name, no_disks) = (&old.spec().name, BTreeSet::new());
    let spec = restored::adapt_spec(view, (old.spec(), &no_disks), (vm, name), RestoreMode::Original)?.spec;
    // The old cluster may still write to files that are named by path.
    let (power, what) = match spec.writable_disks().next() {
        Some(_) => (
            DesiredPower::Off,
            "remains stopped because its disks are not managed by the cluster",
        ),
        None => (old.power(), "has no disks"),
    };
    let record = new_vm_record(view, vm, spec, Some(old.number()))?.with_desired_power(power)?;
    Ok((Transaction::new().create_vm(record), format!("VM {name}, which {what}")))
}

/// The old cluster may still be running. With the same plan and VM ids, each would expire the backups of the other.
fn restore_plan(name: &ShortName, plan: &BackupPlan) -> (Transaction, String) {
    let plan = BackupPlan {
        is_disabled: true,
        ..plan.clone()
    };
    let note = format!("backup plan {name}, disabled. Enable it once the old cluster is gone for good");
    (Transaction::new().create(Entry::BackupPlan(name.clone(), plan)), note)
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
        both.is_some_and(|(one, other)| {
            one.number == other.number || one.subnet.contains(&other.subnet) || other.subnet.contains(&one.subnet)
        })
    };
    match others.find(collides) {
        Some(other) => {
            let message = format!("conflicts with network {}", other.name);
            Err(rejection(Reason::NetworkConflict, message).into())
        }
        None => Ok(Some(
            Transaction::new()
                .expect_unchanged(key, view.networks.get(name))
                .put(network.clone()),
        )),
    }
}
