//! Which VMs a take-over or a rehearsal brings from a repository, and from which backups.
//!
//! Must never: choose by the clocks of two clusters where a claim says which backup is right.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::{
    Author, Backup, Disk, DiskLocation, Inventory, NicNetwork, Owner, Reason, ShortName, VmId, VmRecord, VmSpec,
};

use super::{backup_state, transfer};
use crate::replicas::join_with_and;
use crate::replicas::record::{check_disk_change, check_no_leftover_replica};
use crate::stored::Key;
use crate::transaction::Transaction;
use crate::view::ClusterView;
use crate::vms::lifecycle::{Rejection, rejection};

const IS_HERE: &str = "it is in this cluster already";

#[derive(Debug, Clone, Copy)]
pub struct Selection<'a> {
    pub view: &'a ClusterView,
    pub target: &'a ShortName,
    pub inventory: &'a Inventory,
    /// Only what the repository had at this time.
    pub at_ms: Option<u64>,
    /// Names or ids. Empty: all.
    pub only: &'a [String],
    pub except: &'a [String],
    pub is_rehearsal: bool,
    /// A host of the cluster that is meant, or empty.
    pub of_host: &'a str,
    pub now_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SelectedVm {
    pub vm: VmId,
    /// `None`: it has no disks.
    pub backup: Option<Backup>,
    /// The other cluster in which it may still run.
    pub runs_in: Option<Author>,
    /// Whether it is to run, if a claim says that.
    pub starts: Option<bool>,
    /// An interrupted take-over has restored it already.
    pub has_arrived: bool,
}

pub fn is_own(view: &ClusterView, backup: &Backup) -> bool {
    backup
        .author
        .as_ref()
        .is_some_and(|author| author.cluster == view.settings().id)
}

impl<'a> Selection<'a> {
    fn backups(&self) -> impl DoubleEndedIterator<Item = &'a Backup> + use<'a> {
        let at_ms = self.at_ms.unwrap_or(u64::MAX);
        self.inventory
            .backups
            .iter()
            .filter(move |it| it.created_at_ms.max(it.received_at_ms.unwrap_or(0)) <= at_ms)
    }

    /// The other clusters that have written the latest backup of some VM.
    fn other_clusters(&self) -> BTreeSet<String> {
        let authors: BTreeMap<_, _> = self
            .backups()
            .filter_map(|it| it.author.as_ref())
            .map(|it| (it.cluster, it))
            .collect();
        let vms: BTreeSet<VmId> = self.backups().map(|it| it.vm).collect();
        let latest = vms
            .into_iter()
            .filter_map(|vm| self.latest(vm))
            .filter(|it| !is_own(self.view, it));
        latest
            .filter_map(|it| Some(authors.get(&it.author.as_ref()?.cluster)?.to_string()))
            .collect()
    }

    /// The backup whose settings list the VMs: the newest one of another cluster, or with `prefers_own` of this one.
    pub fn source(&self, prefers_own: bool) -> Result<&'a Backup, Rejection> {
        let clusters = self.other_clusters();
        let named = self
            .backups()
            .rfind(|it| it.author.as_ref().is_some_and(|it| it.host == self.of_host));
        if let Some(named) = named.filter(|_| !self.of_host.is_empty()) {
            return Ok(named);
        }
        if !self.of_host.is_empty() || clusters.len() > 1 && self.only.is_empty() && !self.is_rehearsal {
            let message = format!(
                "the repository has VMs of {}: specify the host of the cluster that you mean",
                Vec::from_iter(clusters).join(" and of ")
            );
            return Err(rejection(Reason::TakeOverBlocked, message));
        }
        let preferred = self.backups().rfind(|it| is_own(self.view, it) == prefers_own);
        preferred.or(self.backups().next_back()).ok_or_else(|| {
            let first_ms = self
                .inventory
                .backups
                .iter()
                .map(|it| it.created_at_ms.max(it.received_at_ms.unwrap_or(0)))
                .min();
            let message = match first_ms.zip(self.at_ms) {
                Some((first_ms, at_ms)) => format!(
                    "the first backup arrived in the repository {} after that time: choose a later one",
                    super::format_minutes(first_ms - at_ms)
                ),
                None => "the repository contains no backups".to_owned(),
            };
            rejection(Reason::TakeOverBlocked, message)
        })
    }

    /// The backup that has the state of a VM. Those of an earlier owner may be newer, and still be outdated.
    pub fn latest(&self, vm: VmId) -> Option<&'a Backup> {
        let all = || self.backups().filter(|it| it.vm == vm);
        let Some(claim) = self.inventory.current_claim(vm).filter(|_| self.at_ms.is_none()) else {
            return all().next_back();
        };
        let found = all()
            .rfind(|it| it.claim == Some(claim.id))
            .or_else(|| all().find(|it| Some(&it.id) == claim.backup.as_ref()));
        // After a hand-over, any other backup would lose writes without a word.
        if claim.is_released {
            return found;
        }
        found
            .or_else(|| all().rfind(|it| it.author.as_ref().is_some_and(|it| it.cluster == claim.author.cluster)))
            .or_else(|| all().next_back())
    }

    fn find(&self, saved: &[VmRecord], text: &str) -> Result<VmId, Rejection> {
        let is_meant = |name: &str, vm: VmId| name == text || vm.to_string() == text;
        let listed = saved.iter().find(|it| is_meant(it.spec().name.as_str(), it.id()));
        let backed_up = self.backups().rfind(|it| is_meant(&it.name, it.vm)).map(|it| it.vm);
        let restorable = listed.filter(|it| it.spec().own_volumes().is_empty() || self.latest(it.id()).is_some());
        restorable
            .map(VmRecord::id)
            .or(backed_up)
            .or(listed.map(VmRecord::id))
            .ok_or_else(|| {
                rejection(
                    Reason::TakeOverBlocked,
                    format!("the repository has no backup of a VM {text} from that time"),
                )
            })
    }

    fn is_here(&self, vm: VmId) -> bool {
        self.view.vm_record(vm).is_some_and(|it| !it.is_deleted())
    }

    fn has_arrived(&self, vm: VmId) -> bool {
        self.is_here(vm)
            && transfer::state(self.view, vm).is_none()
            && transfer::other_owner(self.view, self.inventory, vm).is_none()
            && self.inventory.current_claim(vm).is_some()
            && !backup_state(self.view, vm, self.target).is_owned
    }

    /// Why a VM that this cluster has must keep its disks. Only the repository through which it has last moved knows its owner.
    fn reason_to_leave(&self, vm: VmId) -> Option<&'static str> {
        if self.is_rehearsal || !self.is_here(vm) || self.has_arrived(vm) {
            return None;
        }
        let is_offered = |it: Owner<'_>| it.has_released() && it.author.cluster != self.view.settings().id;
        match (
            self.view.vms[&vm].transfer(),
            transfer::other_owner(self.view, self.inventory, vm),
        ) {
            // It may come back another way than it has left, even before this cluster has noticed that.
            (_, Some(owner)) if is_offered(owner) && !self.only.is_empty() => None,
            (Some(left), _) => (left.target != *self.target)
                .then_some("it has left through another target: take it over from that one"),
            (None, Some(_)) if transfer::can_lose(self.view, vm, self.target) => None,
            (None, Some(owner)) if is_offered(owner) => {
                Some("it was handed over, but this cluster has it, too. Name it to replace its disks here")
            }
            (None, Some(_)) => Some("it is in this cluster already. To back it up to this target, reclaim it there"),
            (None, None) => Some(IS_HERE),
        }
    }

    /// Why a VM does not come along with the cluster of `source`.
    fn reason_to_name(&self, vm: VmId, source: &Backup, is_listed: bool) -> Option<&'static str> {
        let is_released = transfer::other_owner(self.view, self.inventory, vm).is_some_and(|it| it.has_released());
        let cluster = |backup: &Backup| backup.author.as_ref().map(|it| it.cluster);
        let has_moved_on = !self.is_here(vm)
            && self.latest(vm).is_some_and(|it| {
                let claim = self.inventory.current_claim(vm);
                cluster(it) != cluster(source) && claim.is_none_or(|claim| claim.backup.as_ref() != Some(&it.id))
            });
        (self.only.is_empty() && !is_released && (!is_listed || has_moved_on))
            .then_some("it was deleted, or has moved to another cluster. Name it to bring it anyway")
    }

    /// `saved` are the VMs in the settings of `source`. Also returns what is left out, and why.
    pub fn select(&self, source: &Backup, saved: &[VmRecord]) -> Result<(Vec<SelectedVm>, Vec<String>), Rejection> {
        let Self { view, inventory, .. } = *self;
        let find_all = |names: &[String]| {
            names
                .iter()
                .map(|it| self.find(saved, it))
                .collect::<Result<BTreeSet<_>, _>>()
        };
        let mut names: BTreeMap<VmId, &str> = self.backups().map(|it| (it.vm, it.name.as_str())).collect();
        names.extend(saved.iter().map(|it| (it.id(), it.spec().name.as_str())));
        let (only, except) = (find_all(self.only)?, find_all(self.except)?);
        let (mut selected, mut notes) = (Vec::new(), Vec::new());
        for (vm, name) in names {
            if except.contains(&vm) || !only.is_empty() && !only.contains(&vm) {
                continue;
            }
            let record = saved.iter().find(|it| it.id() == vm);
            let has_disks = record.is_none_or(|it| !it.spec().own_volumes().is_empty());
            let backup = self.latest(vm).filter(|_| has_disks);
            let (other, claim) = (transfer::other_owner(view, inventory, vm), inventory.current_claim(vm));
            let why = if let Some(why) = self
                .reason_to_leave(vm)
                .or_else(|| self.reason_to_name(vm, source, record.is_some()))
            {
                why
            } else if has_disks && backup.is_none() {
                "its backup is not in the repository. If there are older ones, specify a time"
            } else {
                let unclaimed = source
                    .author
                    .as_ref()
                    .filter(|_| !has_disks && claim.is_none() && !is_own(view, source));
                selected.push(SelectedVm {
                    vm,
                    backup: backup.cloned(),
                    has_arrived: self.has_arrived(vm),
                    runs_in: other
                        .filter(|it| !it.has_released())
                        .map(|it| it.author)
                        .or(unclaimed)
                        .cloned(),
                    starts: claim
                        .filter(|claim| backup.is_some_and(|it| claim.backup.as_ref() == Some(&it.id)))
                        .map(|it| it.starts),
                });
                continue;
            };
            if !only.is_empty() && why != IS_HERE {
                let message = format!("VM {name} cannot be restored: {why}");
                return Err(rejection(Reason::TakeOverBlocked, message));
            }
            notes.push(format!("VM {name} is left out: {why}"));
        }
        notes.extend(self.warnings(source));
        Ok((selected, notes))
    }

    fn warnings(&self, source: &Backup) -> impl Iterator<Item = String> {
        let unreadable = self.inventory.unreadable;
        let damage = (unreadable > 0)
            .then(|| format!("{unreadable} of the repository's snapshots are damaged, and were ignored"));
        let forgery = (self.at_ms.is_some() && source.received_at_ms.is_none()).then(|| {
            "an attacker who has the key can forge the time of a backup. Open the repository as a directory to go by the time \
             of arrival".to_owned()
        });
        let early = self.backups().filter(|it| it.is_from_the_future(self.now_ms)).count();
        let future = (early > 0).then(|| {
            format!(
                "{early} of the backups are dated in the future, and count as the oldest. Check the clock of this host"
            )
        });
        damage.into_iter().chain(forgery).chain(future)
    }
}

/// The disks of a VM that comes back which it did not have in the other cluster. Their data is from before it left.
fn outdated_disks(here: &VmSpec, saved: &VmSpec) -> Vec<ShortName> {
    let is_gone = |disk: &&Disk| disk.own_volume().is_some() && saved.disks.iter().all(|it| it.name != disk.name);
    here.disks
        .iter()
        .filter(is_gone)
        .map(|disk| disk.name.clone())
        .collect()
}

/// Removes those disks from the VM, and keeps their volumes. Beside newer disks they could damage the guest's data, as
/// old members of a mirror. `None`: there are none.
pub fn detach_outdated_disks(
    view: &ClusterView,
    record: &VmRecord,
    saved: &VmSpec,
) -> Result<Option<Transaction>, Rejection> {
    let outdated = outdated_disks(record.spec(), saved);
    if outdated.is_empty() {
        return Ok(None);
    }
    let refuse = |why: String| {
        let names = join_with_and(&Vec::from_iter(outdated.iter().map(ToString::to_string)));
        let message = format!("its backup lacks disk {names}, which cannot be removed from the VM here: {why}");
        rejection(Reason::TakeOverBlocked, message)
    };
    let spec = record.spec().edit(|fields| {
        fields.disks.retain(|disk| !outdated.contains(&disk.name));
        fields.boot_order.retain(|name| !outdated.contains(name));
    });
    let spec = spec.map_err(|invalid| refuse(invalid.to_string()))?;
    if let Some(why) = check_disk_change(view, record.id(), &spec) {
        return Err(refuse(format!("the disks {why}")));
    }
    check_no_leftover_replica(view, record.id(), &spec)?;
    let next = record.with_spec(spec).map_err(|invalid| refuse(invalid.to_string()))?;
    let key = Key::VmRecord(record.id());
    let write = Transaction::new().expect(key.clone(), view.revision_of(&key));
    Ok(Some(write.update_vm(record, next)))
}

/// How a VM that comes back differs from what it was in the other cluster.
pub fn return_notes(here: &VmSpec, saved: &VmSpec) -> Vec<String> {
    let [ours, theirs] = [here, saved].map(|spec| serde_json::to_value(spec).unwrap_or_default());
    let names = [&ours, &theirs].into_iter().filter_map(|it| it.as_object());
    let names = BTreeSet::from_iter(names.flat_map(|it| it.keys().cloned()));
    // Disks always differ in their pools and images.
    let differs = |name: &String| name != "disks" && ours.get(name) != theirs.get(name);
    let different = Vec::from_iter(names.into_iter().filter(differs));
    let settings = if different.is_empty() {
        "it keeps its settings here".to_owned()
    } else {
        format!(
            "it keeps its settings here, although its backup differs in {}",
            join_with_and(&different)
        )
    };
    let removed = |name| format!("its backup lacks disk {name}, so that is removed from the VM. Its volume is kept");
    let disks = outdated_disks(here, saved).into_iter().map(removed);
    [settings].into_iter().chain(disks).collect()
}

/// The files that a VM names by their paths, and that no backup has.
pub fn file_notes(spec: &VmSpec) -> impl Iterator<Item = String> {
    let files = spec.disk_locations().filter_map(|location| match location {
        DiskLocation::File { path } => Some(path),
        DiskLocation::Volume { .. } => None,
    });
    let boots = spec.direct_boot.iter().flat_map(|it| it.host_files());
    files
        .map(|path| path.as_path())
        .chain(boots.map(|(_, path)| path))
        .map(|path| format!("it starts only on a host that has the file {}", path.display()))
}

/// What a VM leaves behind in the LAN of its old site.
pub fn lan_notes(view: &ClusterView, spec: &VmSpec) -> Vec<String> {
    let is_in_lan = |network: &NicNetwork| match network {
        NicNetwork::Named(name) => view
            .networks
            .get(name)
            .is_some_and(|it| it.value.as_private().is_none()),
        other => *other != NicNetwork::User,
    };
    let cards = spec.nics.iter().filter(|nic| is_in_lan(&nic.network));
    cards
        .map(|nic| match &nic.static_ip {
            Some(ip) => format!(
                "network card {} keeps the address {}, which may not work in this LAN",
                nic.name, ip.address
            ),
            None => format!(
                "network card {} is in this site's LAN, so its address may change",
                nic.name
            ),
        })
        .collect()
}

#[cfg(test)]
mod tests;
