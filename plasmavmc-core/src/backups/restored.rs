//! VMs that are created with disks that already have data: from a backup, or from another system.
//!
//! Their host writes the disks first. Then one transaction creates the VM as if it had run there and was stopped, so
//! that no host ever creates blank disks for it.
//!
//! Must never: let a copy of a VM use what only the original may have: its addresses, its ports, or files of a host.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::{
    AgentPolicy, AttemptId, BackupState, DISKS_BY_ID, DeviceBus, Disk, DiskLocation, FirmwarePart, HaPolicy, HostId,
    LabelKey, LabelValue, LiveRestore, MacAddress, Network, NetworkAddress, NicNetwork, ObservedState, OperationId,
    Placement, PoolName, ReadyCondition, Reason, Replica, ReplicaEpoch, ReplicaRecord, RestartPolicy, RestorePoints,
    ShortName, Temporary, ValidationError, VmId, VmName, VmNumber, VmRecord, VmSpec, VmSpecFields, VmStatus,
    VmStatusFields,
};

use crate::devices::disks;
use crate::networks::addresses::assign_addresses;
use crate::placement::{ClusterLoad, Scheduler};
use crate::snapshots;
use crate::stored::{Entry, Key};
use crate::transaction::Transaction;
use crate::values::DEFAULT_POOL;
use crate::view::{ClusterView, HeartbeatAges, Stored, VmView};
use crate::vms::hardware::substitute_machine_type;
use crate::vms::lifecycle::{Rejection, rejection};
use crate::vms::rules::dependency_levels;

/// Where the numbers of new VMs begin.
const FIRST_VM_NUMBER: u32 = 100;
/// Bounds the size of the record of a VM that is restored again and again.
const MAX_FORMER_IDS: usize = 32;

/// What kind of VM a restore creates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestoreMode {
    /// The VM itself, which the cluster no longer has.
    Original,
    /// Another VM, which may run beside the original.
    Copy,
    /// A VM without a network, which only shows that the guest boots.
    Test,
    /// A VM without a network, from which people copy files.
    Open,
    /// A VM in the networks of this rehearsal.
    Rehearsal(OperationId),
}

/// A specification that fits this cluster, and what had to change for that.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AdaptedSpec {
    pub spec: VmSpec,
    pub notes: Vec<String>,
}

impl AdaptedSpec {
    /// Drops the rules that limit where the VM may run. Preferences stay.
    pub fn drop_affinity(&mut self) -> Result<(), ValidationError> {
        let spec = self.spec.edit(|fields| {
            drop_host_devices(fields, &mut self.notes);
            fields.affinity.hosts.clear();
            fields.affinity.apart_from.clear();
            fields.affinity.together_with.clear();
        })?;
        if spec != self.spec {
            self.notes.push("its placement rules are dropped".to_owned());
        }
        self.spec = spec;
        Ok(())
    }
}

/// The specification of a VM that is made from a backup. `saved` are the names of the disks that the backup has.
pub fn adapt_spec(
    view: &ClusterView,
    (old, saved): (&VmSpec, &BTreeSet<String>),
    (vm, name): (VmId, &VmName),
    mode: RestoreMode,
) -> Result<AdaptedSpec, ValidationError> {
    let mut notes = Vec::new();
    let spec = old.edit(|fields| {
        fields.name = name.clone();
        adapt_disks(view, fields, saved, mode, &mut notes);
        drop_unavailable_disks(view, fields, (vm, saved.is_empty()), &mut notes);
        replace_removed_pools(view, fields, saved, &mut notes);
        if mode != RestoreMode::Original {
            assign_new_identity(fields, vm);
        }
        match mode {
            RestoreMode::Test => isolate_temporary_vm(fields, vm, Temporary::RESTORE_TEST_LABEL),
            RestoreMode::Open => isolate_temporary_vm(fields, vm, Temporary::OPENED_BACKUP_LABEL),
            RestoreMode::Rehearsal(id) => {
                let nics = std::mem::take(&mut fields.nics);
                isolate_temporary_vm(fields, vm, Temporary::RESTORE_TEST_LABEL);
                fields.nics = nics;
                super::rehearsal::connect(view, id, old, fields, &mut notes);
            }
            RestoreMode::Original | RestoreMode::Copy => {}
        }
        drop_unknown_hosts(view, fields, &mut notes);
        drop_unavailable_devices(view, fields, (vm, mode), &mut notes);
        adapt_nics(view, fields, vm, mode, &mut notes);
        for flag in fields.cpu.flags.extract_if(.., |flag| !flag.is_known()) {
            notes.push(format!("the unknown CPU flag {flag} was removed"));
        }
        if let Some(substitute) = substitute_machine_type(view, &fields.machine) {
            notes.push(format!(
                "no host has machine type {}: {substitute} is used instead",
                fields.machine
            ));
            fields.machine = substitute;
        }
        let disks = fields.disks.iter().map(|disk| &disk.name);
        let devices = disks.chain(fields.cdroms.iter().map(|drive| &drive.name));
        let devices: Vec<_> = devices
            .chain(fields.nics.iter().map(|nic| &nic.name))
            .cloned()
            .collect();
        fields.boot_order.retain(|name| devices.contains(name));
    })?;
    let spec = assign_addresses(view, &spec, Some(vm), 0)?;
    Ok(AdaptedSpec { spec, notes })
}

fn has_image(view: &ClusterView, file: &DiskLocation) -> bool {
    let DiskLocation::Volume { volume, .. } = file else {
        return false;
    };
    view.images
        .values()
        .any(|image| image.value.digest.volume_name() == *volume)
}

fn adapt_disks(
    view: &ClusterView,
    fields: &mut VmSpecFields,
    saved: &BTreeSet<String>,
    mode: RestoreMode,
    notes: &mut Vec<String>,
) {
    fields.disks.retain(|disk| {
        // A forged backup may list a file or a device of the host among its disks.
        let stays = match disk.own_volume() {
            Some(_) => saved.contains(disk.name.as_str()),
            None => mode == RestoreMode::Original,
        };
        if !stays {
            notes.push(format!("disk {} is not in the backup and is skipped", disk.name));
        }
        stays
    });
    for disk in fields
        .disks
        .iter_mut()
        .filter(|disk| saved.contains(disk.name.as_str()))
    {
        disk.kept_from = None;
        // A backup has all data of a disk. It shares an image again only if the cluster still has that one.
        if !matches!(disk.backing.as_slice(), [image] if disk.image.is_some() && has_image(view, &image.location)) {
            disk.backing.clear();
            disk.image = None;
        }
    }
    for drive in &mut fields.cdroms {
        let is_gone = drive.image.as_ref().is_some_and(|image| !has_image(view, image));
        if let Some(iso) = drive.iso.take_if(|_| is_gone) {
            notes.push(format!(
                "drive {} is empty, because the cluster has no image named {iso}",
                drive.name
            ));
            drive.image = None;
        }
    }
}

/// A backup outlives the pool that its VM was in, and the only host that had that pool.
fn replace_removed_pools(
    view: &ClusterView,
    fields: &mut VmSpecFields,
    saved: &BTreeSet<String>,
    notes: &mut Vec<String>,
) {
    let Some(default) = PoolName::new(DEFAULT_POOL).ok().filter(|pool| view.has_pool(pool)) else {
        return;
    };
    let disks = fields
        .disks
        .iter_mut()
        .filter(|disk| saved.contains(disk.name.as_str()));
    let disks = disks.flat_map(|disk| {
        let images = disk.backing.iter_mut().map(|image| &mut image.location);
        images.chain([&mut disk.location])
    });
    let drives = fields.cdroms.iter_mut().filter(|drive| drive.iso.is_some());
    let is_online = |host| view.open_session_epoch(host).is_some();
    let mut removed = BTreeSet::new();
    for location in disks.chain(drives.filter_map(|drive| drive.image.as_mut())) {
        if let DiskLocation::Volume { pool, .. } = location
            && !view.has_pool_on(pool, is_online)
        {
            removed.insert(std::mem::replace(pool, default.clone()));
        }
    }
    notes.extend(
        removed
            .iter()
            .map(|pool| format!("pool {default} is used, because no online host has pool {pool}")),
    );
}

/// When only settings are restored, the host of a whole disk may not have joined yet.
fn drop_unavailable_disks(
    view: &ClusterView,
    fields: &mut VmSpecFields,
    (vm, is_settings): (VmId, bool),
    notes: &mut Vec<String>,
) {
    fields.disks.retain(|disk| {
        let is_gone = !is_settings && disk.whole_disk_id().is_some_and(|id| disks::find(view, id).is_none());
        let why = match disks::other_owner(view, disk, vm) {
            Some(owner) => format!("it belongs to VM {owner}"),
            None if is_gone => "no host that is online has it".to_owned(),
            None => return true,
        };
        notes.push(format!("disk {} is left out, because {why}", disk.name));
        false
    });
}

/// A device belongs to one VM.
fn drop_unavailable_devices(
    view: &ClusterView,
    fields: &mut VmSpecFields,
    (vm, mode): (VmId, RestoreMode),
    notes: &mut Vec<String>,
) {
    for (bus, list) in [
        (DeviceBus::Usb, &mut fields.usb_devices),
        (DeviceBus::Pci, &mut fields.pci_devices),
    ] {
        let is_available = |name: &ShortName| {
            mode == RestoreMode::Original
                && view.devices.get(name).is_some_and(|device| device.value.bus == bus)
                && crate::devices::owner(view, name).is_none_or(|owner| owner == vm)
        };
        for device in list.extract_if(.., |device| !is_available(&device.name)) {
            notes.push(format!("device {} is left out", device.name));
        }
    }
}

/// The original keeps its cards, so that a network that is not set up yet does not cost it its MAC address.
fn adapt_nics(view: &ClusterView, fields: &mut VmSpecFields, vm: VmId, mode: RestoreMode, notes: &mut Vec<String>) {
    for nic in fields
        .nics
        .extract_if(.., |nic| mode == RestoreMode::Copy && !view.can_connect_anywhere(nic))
    {
        notes.push(format!(
            "network card {} is left out, because no host has its network",
            nic.name
        ));
    }
    for nic in &mut fields.nics {
        let is_unavailable = |it: &NetworkAddress| {
            let fits = |network: &Network| {
                network
                    .as_private()
                    .is_some_and(|private| private.check_address(it.address).is_none())
            };
            view.addresses.get(it).is_some_and(|owner| owner.value != vm)
                || view.networks.get(&it.network).is_some_and(|it| !fits(&it.value))
        };
        if let Some(old) = nic.reserved_address().filter(is_unavailable) {
            nic.address = None;
            notes.push(format!(
                "network card {} gets another address, because {old} is not available",
                nic.name
            ));
        }
        let taken: Vec<_> = nic
            .shared_addresses()
            .filter(|it| view.addresses.contains_key(it))
            .collect();
        for NetworkAddress { address, .. } in taken {
            nic.extra_addresses.retain(|extra| *extra != address);
            notes.push(format!(
                "the extra address {address} is left out, because another VM has it"
            ));
        }
    }
}

fn assign_new_identity(fields: &mut VmSpecFields, vm: VmId) {
    // The MAC addresses are derived from the random VM id, so they are the same each time this restore is evaluated.
    let [.., a, b, c] = *vm.as_uuid().as_bytes();
    for (number, nic) in (0..).zip(&mut fields.nics) {
        nic.mac = MacAddress::in_qemu_range([a, b, c.wrapping_add(number)]);
        (nic.address, nic.static_ip) = (None, None);
        nic.extra_addresses.clear();
    }
    fields.exposed_ports.clear();
    fields.deletion_protection = false;
}

fn isolate_temporary_vm(fields: &mut VmSpecFields, vm: VmId, label: &str) {
    let plain = VmSpecFields::new(fields.name.clone(), 1, 1);
    fields.nics.clear();
    (fields.allowed_ports, fields.allowed_outgoing) = (None, None);
    fields.affinity = plain.affinity;
    fields.depends_on.clear();
    fields.labels = LabelKey::new(label)
        .ok()
        .zip(LabelValue::new(vm.to_string()).ok())
        .into_iter()
        .collect();
    (fields.ha, fields.replicas, fields.restart) = (HaPolicy::Off, 1, RestartPolicy::Never);
    (fields.start_delay_s, fields.start_paused, fields.priority) = (0, false, 0);
    // Without a network, nobody can connect to a port. The guest's list of sockets shows whether it listens.
    if let Some(ReadyCondition::Port(port)) = fields.ready_when {
        let script = format!(
            "cat /proc/net/tcp /proc/net/tcp6 | grep -Eq ':{:04X} 0+:0000 0A '",
            port.get()
        );
        fields.ready_when = (fields.agent != AgentPolicy::None).then_some(ReadyCondition::Script(script));
    }
}

fn drop_unknown_hosts(view: &ClusterView, fields: &mut VmSpecFields, notes: &mut Vec<String>) {
    if view.hosts.len() == 1 && !fields.affinity.apart_from.is_empty() {
        fields.affinity.apart_from.clear();
        notes.push("the rule that keeps it apart from other VMs is dropped, because there is only one host".to_owned());
    }
    if !matches!(fields.affinity.hosts.as_slice(), [only] if view.host_named(only.as_str()).is_some()) {
        drop_host_devices(fields, notes);
    }
    for hosts in [&mut fields.affinity.hosts, &mut fields.affinity.prefer_hosts] {
        let gone = hosts.extract_if(.., |host| view.host_named(host.as_str()).is_none());
        notes.extend(gone.map(|host| format!("the affinity rule for host {host} is dropped: host not found")));
    }
}

/// On another host, `/dev/sdb` is another disk. Only a pin to one host ensures that a VM returns to the same host.
fn drop_host_devices(fields: &mut VmSpecFields, notes: &mut Vec<String>) {
    let is_ambiguous = |disk: &mut Disk| match &disk.location {
        DiskLocation::File { path } => path.starts_with("/dev") && !path.starts_with(DISKS_BY_ID),
        DiskLocation::Volume { .. } => false,
    };
    for Disk { name, location, .. } in fields.disks.extract_if(.., is_ambiguous) {
        fields.boot_order.retain(|device| *device != name);
        notes.push(format!(
            "disk {name} is left out, because {location} is another device on another host: check it, and add it again"
        ));
    }
}

pub fn check_name_free(view: &ClusterView, name: &VmName) -> Result<(), Rejection> {
    if view.names.contains_key(name) {
        let message = format!("VM {name} already exists: choose another name");
        return Err(rejection(Reason::VmConflict, message));
    }
    Ok(())
}

/// Refuses a new VM that collides with another one, or whose network is missing.
pub fn check_no_conflicts(view: &ClusterView, vm: VmId, spec: &VmSpec) -> Result<(), Rejection> {
    let name = &spec.name;
    check_name_free(view, name)?;
    let is_missing = |nic: &&plasmavmc_types::Nic| matches!(&nic.network, NicNetwork::Named(name) if !view.networks.contains_key(name));
    let mut ports = spec.exposed_ports.iter().map(|exposed| exposed.port);
    let message = if view.vms.contains_key(&vm) {
        format!(
            "VM {} has the same id, {vm}, or is still being deleted",
            view.vm_name(vm)
        )
    } else if let Some(port) = ports.find(|port| view.exposed_ports.contains_key(port)) {
        format!(
            "forwarded port {port} of VM {name} is used by another VM: free the port, or restore under another name"
        )
    } else if let Some(NicNetwork::Named(network)) = spec.nics.iter().find(is_missing).map(|nic| &nic.network) {
        format!("VM {name} needs network {network}: create that network first")
    } else {
        return Ok(());
    };
    Err(rejection(Reason::VmConflict, message))
}

/// The host for a VM that is not stored yet: the best one, or the one that is asked for.
pub fn choose_host(
    view: &ClusterView,
    heartbeat_ages: &HeartbeatAges,
    record: &VmRecord,
    only: Option<HostId>,
) -> Result<HostId, Rejection> {
    choose_host_with_space(view, heartbeat_ages, record, only, 0)
}

/// The same, among the hosts whose pool can hold this much data.
pub fn choose_host_with_space(
    view: &ClusterView,
    heartbeat_ages: &HeartbeatAges,
    record: &VmRecord,
    only: Option<HostId>,
    data_bytes: u64,
) -> Result<HostId, Rejection> {
    let is_meant = |host| only.is_none_or(|only| only == host);
    // A VM that returns with its old id would get the names of these files.
    let kept = view
        .kept_disks
        .get(&record.id())
        .filter(|_| view.vm_record(record.id()).is_none());
    let lack = |host| match kept.is_some_and(|kept| kept.value.host.is_none_or(|on| on == host)) {
        true => Some(format!(
            "{} still has the disks that were kept when the VM was deleted: delete those volumes first",
            view.host_name(host)
        )),
        false => snapshots::space::check_restore(view, host, record.spec(), data_bytes),
    };
    let mut draft = view.clone();
    draft.vms.entry(record.id()).or_default().record = Some(Stored::new(record.clone(), view.revision));
    let (scheduler, loads) = (Scheduler::new(&draft, heartbeat_ages), ClusterLoad::new(&draft));
    let query = scheduler.placement_query(&loads, record.id());
    let chosen = query
        .as_ref()
        .and_then(|query| query.choose_host_where(|host| is_meant(host) && lack(host).is_none()));
    chosen.map(|chosen| chosen.host).ok_or_else(|| {
        let verdicts = query.iter().flat_map(|query| query.evaluate_hosts());
        let verdicts = verdicts.filter(|verdict| is_meant(verdict.host));
        let each: Vec<String> = verdicts
            .map(|it| lack(it.host).unwrap_or_else(|| it.describe()))
            .collect();
        let message = format!("no host can run VM {}: {}", record.spec().name, each.join("; "));
        rejection(Reason::NoHost, message)
    })
}

/// [`choose_host`] for a dry run. Adds the VM and its replicas to a copy of the view, so that the next VM has to fit
/// beside them.
pub fn place_in_draft(
    draft: &mut ClusterView,
    heartbeat_ages: &HeartbeatAges,
    record: VmRecord,
    only: Option<HostId>,
) -> Result<HostId, Rejection> {
    let host = choose_host(draft, heartbeat_ages, &record, only)?;
    let (vm, count, revision) = (record.id(), record.spec().replicas as usize, draft.revision + 1);
    Transaction::new().create_vm(record).apply_to(draft, revision);
    let mut others = {
        let (scheduler, loads) = (Scheduler::new(draft, heartbeat_ages), ClusterLoad::new(draft));
        let query = scheduler.placement_query(&loads, vm);
        query.map(|query| query.replica_candidates()).unwrap_or_default()
    };
    others.retain(|other| *other != host);
    // The host of a replica reserves memory for a failover.
    let in_sync = |host: HostId| {
        let boot = draft.hosts.get(&host)?.session.as_ref()?.value.boot_id;
        Some((host, Replica::in_sync(ReplicaEpoch::FIRST, boot, ReplicaEpoch::FIRST)))
    };
    let replicas = ReplicaRecord {
        epoch: ReplicaEpoch::FIRST,
        live: false,
        clean: true,
        moving: None,
        handover: None,
        replicas: [host]
            .into_iter()
            .chain(others)
            .filter_map(in_sync)
            .take(count)
            .collect(),
    };
    draft.put(Entry::Placement(vm, Placement::first(host)), revision);
    draft.put(Entry::Replicas(vm, replicas), revision);
    Ok(host)
}

/// The number that a VM had, or else the first free one.
pub fn choose_vm_number(view: &ClusterView, preferred: Option<VmNumber>) -> Option<VmNumber> {
    let all = (FIRST_VM_NUMBER..).map_while(|number| VmNumber::new(number).ok());
    preferred
        .into_iter()
        .chain(all)
        .find(|number| !view.numbers.contains_key(number))
}

/// The current id of a backed-up VM, which a restore may have changed.
pub fn current_vm_id(view: &ClusterView, saved: VmId) -> VmId {
    let has_succeeded = |vm: &VmView| {
        vm.restore_points
            .as_ref()
            .is_some_and(|it| it.value.former_ids.contains(&saved))
    };
    let successors = view.vms.iter().filter(|(_, vm)| has_succeeded(vm));
    let newest = successors.max_by_key(|(_, vm)| vm.record.as_ref().map(|record| record.value.created_at_ms()));
    newest.map_or(saved, |(id, _)| *id)
}

/// The ids under which the backups of a VM were made. An id that now stands for another VM is left out.
pub fn ids_in_backups(view: &ClusterView, vm: VmId) -> Vec<VmId> {
    let mut ids = snapshots::restore_points(view, vm).former_ids;
    ids.retain(|id| current_vm_id(view, *id) == vm && view.vm_record(*id).is_none_or(VmRecord::is_deleted));
    ids.push(vm);
    ids
}

/// A VM that a restore replaces with one that has a new id, because its host is dead or still deletes it, or its disks
/// are kept.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplacedVm {
    pub id: VmId,
    /// Its settings, unless it is deleted.
    spec: Option<VmSpec>,
    former_ids: Vec<VmId>,
    arrived_at_ms: Option<u64>,
    backups: BTreeMap<ShortName, BackupState>,
}

impl ReplacedVm {
    pub fn from_view(view: &ClusterView, id: VmId) -> Self {
        let record = view.vm_record(id).filter(|record| !record.is_deleted());
        let points = snapshots::restore_points(view, id);
        Self {
            id,
            spec: record.map(|record| record.spec().clone()),
            former_ids: points.former_ids,
            arrived_at_ms: points.arrived_at_ms,
            backups: points.backups,
        }
    }

    /// What its successor knows about its backups.
    fn inherited_backups(&self, view: &ClusterView) -> BTreeMap<ShortName, BackupState> {
        let mut states = self.backups.clone();
        states.retain(|target, _| view.backup_targets.contains_key(target));
        for state in states.values_mut() {
            state.failure = None;
            // The new disks do not have the seal of that backup, so the next one has to read everything.
            if let Some(last) = &mut state.last {
                last.volumes.clear();
            }
        }
        states
    }

    /// Its current settings, as after any other restore. Only the disks are those of the backup, followed by newer ones,
    /// which [`adapt_spec`] reports as left out.
    pub fn successor_spec(&self, saved: &VmSpec) -> Result<VmSpec, ValidationError> {
        let Some(current) = &self.spec else {
            return Ok(saved.clone());
        };
        current.edit(|fields| {
            let is_saved = |disk: &Disk| {
                saved
                    .disks
                    .iter()
                    .any(|it| it.name == disk.name || it.location == disk.location)
            };
            let is_renamed = |disk: &&Disk| is_saved(disk) && saved.disks.iter().all(|it| it.name != disk.name);
            for renamed in fields.disks.iter().filter(is_renamed) {
                fields.boot_order.retain(|name| *name != renamed.name);
            }
            let newer = fields.disks.iter().filter(|disk| !is_saved(disk));
            fields.disks = saved.disks.iter().chain(newer).cloned().collect();
        })
    }

    /// Makes the rules of other VMs, backup plans and environments refer to the successor.
    pub fn redirect_references(
        &self,
        view: &ClusterView,
        successor: VmId,
        mut write: Transaction,
    ) -> Result<Transaction, ValidationError> {
        let renew = |id: &mut VmId| {
            if *id == self.id {
                *id = successor;
            }
        };
        let records = view.vms.values().filter_map(|vm| vm.record.as_ref());
        for record in records.filter(|record| !record.value.is_deleted()) {
            let spec = record.value.spec().edit(|fields| {
                fields
                    .depends_on
                    .iter_mut()
                    .for_each(|dependency| renew(&mut dependency.vm));
                fields.affinity.vms_mut().for_each(renew);
            })?;
            if spec != *record.value.spec() {
                write = write.put_if_revision(record.revision, record.value.with_spec(spec)?);
            }
        }
        for (name, stored) in &view.backup_plans {
            let mut plan = stored.value.clone();
            plan.vm_ids.values_mut().chain(&mut plan.renamed_ids).for_each(renew);
            if plan != stored.value {
                write = write.put_if_revision(stored.revision, Entry::BackupPlan(name.clone(), plan));
            }
        }
        for stored in view.environments.values() {
            let environment = stored.value.map_vm_ids(renew);
            if environment != stored.value {
                write = write.put_if_revision(stored.revision, environment);
            }
        }
        Ok(write)
    }
}

/// Creates a VM on the host on which `operation` has prepared its disks, and these parts of its firmware state.
pub fn create_restored_vm(
    view: &ClusterView,
    record: VmRecord,
    (host, operation): (HostId, OperationId),
    predecessor: Option<&ReplacedVm>,
    live_restore: Option<LiveRestore>,
    firmware: &BTreeSet<FirmwarePart>,
) -> Result<Transaction, ValidationError> {
    let vm = record.id();
    let placement =
        Placement::first_in_generation(view.settings().recovery.generation, host).unwrap_or(Placement::first(host));
    let claim = VmStatus::claim(placement.incarnation, false, AttemptId::from_uuid(operation.as_uuid()))?;
    let status = VmStatus::new(VmStatusFields {
        state: ObservedState::Stopped,
        volumes: record.spec().own_volumes(),
        firmware: firmware & &record.spec().firmware_parts(),
        since_ms: record.created_at_ms(),
        ..claim.into()
    })?;
    let mut points = RestorePoints {
        replacing: Some(operation),
        live_restore,
        ..RestorePoints::default()
    };
    snapshots::note_rollback(&mut points, record.spec(), operation);
    let mut write = Transaction::new();
    if let Some(old) = predecessor {
        let forgotten = (old.former_ids.len() + 1).saturating_sub(MAX_FORMER_IDS);
        points.former_ids = old.former_ids.iter().copied().chain([old.id]).skip(forgotten).collect();
        points.backups = old.inherited_backups(view);
        points.arrived_at_ms = old.arrived_at_ms;
        write = old.redirect_references(view, vm, write)?;
    }
    let write = write
        .expect(Key::Session(host), view.revision_of(&Key::Session(host)))
        .create_vm(record)
        .create(Entry::Placement(vm, placement))
        .create(Entry::Status(vm, status));
    Ok(write.create(Entry::Snapshots(vm, points)))
}

fn is_encrypted(network: &Network) -> bool {
    network.as_private().is_some_and(|private| private.encrypted)
}

/// Whether this cluster has a plain network with the name of one that was encrypted.
fn has_lost_encryption(view: &ClusterView, saved: &Network) -> bool {
    let here = view.networks.get(&saved.name);
    is_encrypted(saved) && here.is_some_and(|here| !is_encrypted(&here.value))
}

pub fn uses_network(spec: &VmSpec, name: &ShortName) -> bool {
    let mut nics = spec.nics.iter();
    nics.any(|nic| matches!(&nic.network, NicNetwork::Named(named) if named == name))
}

/// The networks in the settings of a backup.
#[derive(Debug, Default)]
pub struct SavedNetworks {
    pub readable: Vec<Network>,
    pub unreadable: Vec<ShortName>,
}

/// Returns a note for each network of a restored VM that is or may be encrypted in its backup, but not here. Refuses
/// such a VM if it `starts` before anybody has read them. A VM that is replaced keeps its current cards, so it needs no
/// note.
pub fn check_vm_encryption(
    view: &ClusterView,
    saved: &SavedNetworks,
    spec: &VmSpec,
    predecessor: Option<&ReplacedVm>,
    starts: bool,
) -> Result<Vec<String>, Rejection> {
    if predecessor.is_some_and(|old| old.spec.is_some()) {
        return Ok(Vec::new());
    }
    let mut notes = Vec::new();
    for network in &saved.readable {
        if uses_network(spec, &network.name) && has_lost_encryption(view, network) {
            notes.push(format!(
                "network {} is encrypted in the backup, but not in this cluster, so VM {} would send in plain text",
                network.name, spec.name
            ));
        }
    }
    for name in saved.unreadable.iter().filter(|name| uses_network(spec, name)) {
        if view.networks.get(name).is_some_and(|here| !is_encrypted(&here.value)) {
            notes.push(format!(
                "network {name} is unreadable in the backup, and may have been encrypted. In this cluster, VM {} would \
                 send in plain text",
                spec.name
            ));
        }
    }
    if starts && !notes.is_empty() {
        let message = format!(
            "{}. Restore it stopped and not live, connect it to another network if it needs encryption, and then \
             start it",
            notes.join("; ")
        );
        return Err(rejection(Reason::NetworkNotEncrypted, message));
    }
    Ok(notes)
}

/// Refuses the settings of a cluster if a VM that is missing here had an encrypted network, and would get a plain one
/// of the same name.
pub fn check_stays_encrypted(view: &ClusterView, entries: &[Entry]) -> Result<(), Rejection> {
    for entry in entries {
        let Entry::Network(name, saved) = entry else {
            continue;
        };
        if !has_lost_encryption(view, saved) {
            continue;
        }
        let uses = |record: &VmRecord| uses_network(record.spec(), name);
        let exposed = entries.iter().find_map(|entry| match entry {
            Entry::VmRecord(vm, record) if !view.vms.contains_key(vm) && uses(record) => Some(&record.spec().name),
            _ => None,
        });
        if let Some(vm) = exposed {
            let message = format!(
                "network {name} is encrypted in the backup, but not in this cluster, so VM {vm} would send in plain \
                 text. Connect the VMs of this cluster to another network, delete network {name}, and restore again"
            );
            return Err(rejection(Reason::NetworkNotEncrypted, message));
        }
    }
    Ok(())
}

/// Unasked, users are restored only if nobody uses this cluster yet, so that nobody was locked out of it. A lack of users
/// alone does not show that: the only one may have been removed.
pub fn restores_users(view: &ClusterView, is_requested: bool) -> bool {
    is_requested || view.users.is_empty() && view.vms.is_empty()
}

/// Sorts the settings of a cluster into the order in which they are restored.
///
/// VMs come after their networks, and after their dependencies: a VM does not wait for one that does not exist.
pub fn sort_for_restore(entries: &mut [Entry]) {
    let records = entries.iter().filter_map(|entry| match entry {
        Entry::VmRecord(_, record) => Some(record),
        _ => None,
    });
    let levels = dependency_levels(&Vec::from_iter(records));
    entries.sort_by_key(|entry| match entry {
        Entry::VmRecord(_, record) => levels.get(&record.id()).copied(),
        _ => None,
    });
}

#[cfg(test)]
mod tests;
