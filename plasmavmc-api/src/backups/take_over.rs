//! Plans a take-over or a rehearsal on a draft of the cluster, with the rules that the workflow then follows.
//!
//! Must never: change anything; accept a plan in which a VM cannot be restored, or may still run elsewhere unconfirmed.

use std::cmp::Reverse;

use futures::{StreamExt, TryStreamExt, stream};
use plasmavmc_core::admission::stand_ins::draft_networks;
use plasmavmc_core::backups::restored::{self, RestoreMode};
use plasmavmc_core::backups::take_over::{
    SelectedVm, Selection, detach_outdated_disks, file_notes, lan_notes, return_notes,
};
use plasmavmc_core::backups::{boot_test, rehearsal, transfer};
use plasmavmc_core::operations::sites;
use plasmavmc_core::operations::workflow::{WorkflowBuilder, check_admission};
use plasmavmc_core::snapshots::{self, VmDisks};
use plasmavmc_core::view::{ClusterView, HeartbeatAges};
use plasmavmc_core::vms::lifecycle::rejection;
use plasmavmc_core::vms::rules::dependency_levels;
use plasmavmc_proto::api::{TakeOverOptions, TakeOverPlan, TakeOverVm};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Entry, Transaction, new_operation_id};
use plasmavmc_types::{
    Backup, BackupManifest, DesiredPower, DiskTask, HostId, Inventory, LiveRestore, NicNetwork, OperationId, Placement,
    Reason, SettingsRestore, ShortName, SiteAction, VmArrival, VmId, VmRecord, WorkAction, Workflow, WorkflowKind,
};

use super::restore::{check_disks_fit, plan_new_vm, read_manifest};
use super::service::list;
use super::{format_mib, settings};
use crate::{ApiError, Backend, LocalHost};

/// Each needs a process with the index of the repository.
const PARALLEL_READS: usize = 2;

/// All that a plan needs from the repository.
pub struct TakeOver {
    target: ShortName,
    /// No person has asked for it.
    pub is_scheduled: bool,
    options: TakeOverOptions,
    inventory: Inventory,
    /// The backup with the settings.
    source: BackupManifest,
    /// In the order in which they are restored.
    vms: Vec<SavedVm>,
    notes: Vec<String>,
}

struct SavedVm {
    selected: SelectedVm,
    record: VmRecord,
    manifest: Option<BackupManifest>,
    starts: bool,
}

impl SavedVm {
    /// `listed` are the VMs in the newest settings.
    fn new(selected: SelectedVm, manifest: Option<BackupManifest>, listed: &[VmRecord]) -> Result<Self, ApiError> {
        let listed = listed.iter().find(|it| it.id() == selected.vm);
        let record = manifest
            .as_ref()
            .map(settings::backed_up_vm_record)
            .transpose()?
            .or_else(|| listed.cloned());
        let record = record.filter(|it| it.id() == selected.vm).ok_or_else(|| {
            rejection(
                Reason::RepositoryDamaged,
                format!("a backup of VM {} has the settings of another one", selected.vm),
            )
        })?;
        let starts = selected
            .starts
            .unwrap_or(listed.unwrap_or(&record).power() == DesiredPower::On);
        Ok(Self {
            selected,
            record,
            manifest,
            starts,
        })
    }

    fn name(&self) -> String {
        self.record.spec().name.to_string()
    }

    fn backup(&self) -> Option<String> {
        self.selected.backup.as_ref().map(|it| it.id.clone())
    }

    /// The old cluster may still write to disks that are not in a pool.
    fn has_outside_disk(&self) -> bool {
        self.record
            .spec()
            .writable_disks()
            .any(|disk| disk.own_volume().is_none())
    }

    fn to_api(&self, drafted: Result<Vec<String>, ApiError>) -> TakeOverVm {
        TakeOverVm {
            name: self.name(),
            backup: self.backup().unwrap_or_default(),
            backup_at_ms: self.selected.backup.as_ref().map_or(0, Backup::state_at_ms),
            starts: self.starts,
            runs_in: self
                .selected
                .runs_in
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default(),
            problem: drafted.as_ref().err().map(ToString::to_string).unwrap_or_default(),
            notes: drafted.unwrap_or_default(),
        }
    }
}

/// Adds a VM to a draft, so that the next ones find its memory, name and addresses taken.
fn occupy(draft: &mut ClusterView, record: &VmRecord, host: HostId, starts: bool) -> Result<(), ApiError> {
    let revision = draft.revision.max(1);
    Transaction::new().create_vm(record.clone()).apply_to(draft, revision);
    if starts {
        draft.put(Entry::from(record.with_desired_power(DesiredPower::On)?), revision);
    }
    draft.put(Entry::Placement(record.id(), Placement::first(host)), revision);
    Ok(())
}

impl TakeOver {
    pub async fn read(
        host: &dyn LocalHost,
        backend: &Backend,
        target: &str,
        options: TakeOverOptions,
    ) -> Result<Self, ApiError> {
        let (target, inventory) = list(host, backend, target).await?;
        let view = backend.read_view(ClusterView::clone);
        let selection = Selection {
            view: &view,
            inventory: &inventory,
            at_ms: Some(options.at_ms).filter(|at_ms| *at_ms > 0),
            only: &options.vms,
            except: &options.except,
            is_rehearsal: options.is_rehearsal,
            of_host: &options.of_host,
            target: &target,
            now_ms: wall_ms(),
        };
        let stored = view.backup_targets.get(&target);
        let is_watched = stored.is_some_and(|it| it.value.watch.is_some());
        let newest = selection.source(options.is_rehearsal && !is_watched)?;
        let (_, source) = read_manifest(host, backend, target.as_str(), &newest.id).await?;
        let listed = settings::backed_up_vms(&source)?;
        let (selected, mut notes) = selection.select(newest, &listed)?;
        let reads = Vec::from_iter(selected.into_iter().map(|selected| async {
            let manifest = match &selected.backup {
                Some(backup) if backup.id == newest.id => Some(source.clone()),
                Some(backup) => Some(read_manifest(host, backend, target.as_str(), &backup.id).await?.1),
                None => None,
            };
            SavedVm::new(selected, manifest, &listed)
        }));
        let mut vms: Vec<SavedVm> = stream::iter(reads).buffered(PARALLEL_READS).try_collect().await?;
        for vm in &mut vms {
            if options.is_rehearsal {
                vm.starts |= !options.vms.is_empty();
                vm.selected.runs_in = None;
            } else {
                vm.starts &= !options.no_start && !vm.has_outside_disk();
            }
        }
        let off = vms.extract_if(.., |vm| options.is_rehearsal && !vm.starts);
        notes.extend(off.map(|vm| {
            format!(
                "VM {} is left out: it was stopped. Name it to rehearse it anyway",
                vm.name()
            )
        }));
        let levels = dependency_levels(&Vec::from_iter(vms.iter().map(|vm| &vm.record)));
        // A stopped VM needs a host with room, too, and leaves that room to the others.
        vms.sort_by_key(|vm| {
            (
                vm.starts,
                levels.get(&vm.record.id()).copied(),
                Reverse(vm.record.spec().priority),
                vm.name(),
            )
        });
        Ok(Self {
            target,
            is_scheduled: false,
            options,
            inventory,
            source,
            vms,
            notes,
        })
    }

    pub fn preview(&self, view: &ClusterView, ages: &HeartbeatAges) -> Result<TakeOverPlan, ApiError> {
        Ok(self.plan(WorkflowBuilder::new(&mut new_operation_id), view, ages)?.0)
    }

    pub fn workflow(
        &self,
        items: WorkflowBuilder<'_>,
        view: &ClusterView,
        ages: &HeartbeatAges,
    ) -> Result<Workflow, ApiError> {
        let (plan, workflow) = self.plan(items, view, ages)?;
        if let Some(TakeOverVm { name, problem, .. }) = plan.vms.iter().find(|vm| !vm.problem.is_empty()) {
            let message = format!(
                "nothing was changed, because VM {name} cannot be restored: {problem}. Resolve that, or leave the VM out"
            );
            return Err(rejection(Reason::TakeOverBlocked, message).into());
        }
        match plan.vms.iter().find(|vm| !vm.runs_in.is_empty()) {
            Some(vm) if !self.options.cluster_is_dead => Err(transfer::owner_may_run(&vm.name, &vm.runs_in).into()),
            _ if self.options.is_rehearsal && plan.vms.is_empty() => {
                Err(rejection(Reason::TakeOverBlocked, "there is no VM to rehearse".to_owned()).into())
            }
            _ => Ok(workflow),
        }
    }

    fn plan(
        &self,
        mut items: WorkflowBuilder<'_>,
        view: &ClusterView,
        ages: &HeartbeatAges,
    ) -> Result<(TakeOverPlan, Workflow), ApiError> {
        let author = self.source.backup.author.as_ref();
        let mut plan = TakeOverPlan {
            source: author.map_or_else(|| "an unknown cluster".to_owned(), ToString::to_string),
            notes: self.notes.clone(),
            vms: Vec::new(),
        };
        let kind = if self.options.is_rehearsal {
            self.plan_rehearsal(&mut items, view.clone(), ages, &mut plan)?;
            WorkflowKind::Rehearsal
        } else {
            self.plan_take_over(&mut items, view, ages, &mut plan)?;
            WorkflowKind::TakeOver
        };
        let workflow = items.build(kind, self.subject(), self.vms.len());
        // If a rehearsal is running, that is the cause of whatever else is in the way.
        check_admission(view, &workflow, None)?;
        Ok((plan, workflow))
    }

    fn subject(&self) -> String {
        sites::subject(self.vms.iter().map(SavedVm::name).collect())
    }

    fn action(&self, action: SiteAction) -> WorkAction {
        WorkAction::Site(self.target.clone(), action)
    }

    fn networks(&self) -> impl Iterator<Item = &NicNetwork> {
        self.vms
            .iter()
            .flat_map(|vm| &vm.record.spec().nics)
            .map(|nic| &nic.network)
    }

    fn settings(&self, view: &ClusterView) -> SettingsRestore {
        let source = &self.source.backup;
        let named = self.networks().filter_map(|network| match network {
            NicNetwork::Named(name) => Some(name.clone()),
            _ => None,
        });
        let earlier = self
            .inventory
            .backups
            .iter()
            .filter(|it| it.author == source.author && it.created_at_ms <= source.created_at_ms);
        SettingsRestore {
            backup: source.id.clone(),
            vms: self.vms.iter().map(|vm| vm.record.id()).collect(),
            only_networks: (!self.options.vms.is_empty()).then(|| named.collect()),
            with_users: restored::restores_users(view, self.options.with_users),
            known_plan: earlier.rev().find_map(|it| it.plan.parse().ok()),
        }
    }

    fn plan_take_over(
        &self,
        items: &mut WorkflowBuilder<'_>,
        view: &ClusterView,
        ages: &HeartbeatAges,
        plan: &mut TakeOverPlan,
    ) -> Result<(), ApiError> {
        let (mut draft, wanted, id) = (view.clone(), self.settings(view), items.new_id());
        let (mut entries, skipped) = settings::select_entries(view, &self.source, &self.target, &wanted)?;
        // Those without disks get their lines in the plan like the others.
        entries.retain(|entry| !matches!(entry, Entry::VmRecord(_, record) if record.spec().own_volumes().is_empty()));
        plan.notes
            .extend(settings::draft_entries(&mut draft, &entries, wanted.with_users)?);
        plan.notes.extend(skipped);
        let (mut claims, mut arrivals) = (Vec::new(), Vec::new());
        for vm in &self.vms {
            let arrival = VmArrival {
                vm: vm.record.id(),
                backup: vm.backup().filter(|_| !vm.selected.has_arrived),
                is_live: !self.options.copies_first,
                starts: vm.starts,
                may_discard: self.options.discard_undo,
            };
            plan.vms.push(vm.to_api(self.draft_arrival(&mut draft, ages, vm)));
            if !vm.selected.has_arrived {
                claims.extend(transfer::new_claims(view, &self.inventory, id, &arrival, wall_ms()));
            }
            arrivals.push((vm.name(), arrival));
        }
        if !claims.is_empty() {
            items.add_next_stage(self.subject(), self.action(SiteAction::Claim(claims)));
        }
        items.add_next_stage("settings", self.action(SiteAction::RestoreSettings(wanted)));
        let starting = sites::starting_vms(&arrivals);
        for (shown, (_, arrival)) in plan.vms.iter_mut().zip(&arrivals) {
            if arrival.starts
                && let Some(needed) = sites::absent_dependency(&draft, &starting, arrival.vm)
            {
                let name = draft.vm_name(needed);
                shown
                    .notes
                    .push(format!("it starts once VM {name} runs in this cluster"));
            }
        }
        sites::add_arrivals(items, &draft, &self.target, arrivals);
        Ok(())
    }

    /// Lets the next VMs find the space for the disks of this one taken.
    fn occupy_pool(&self, draft: &mut ClusterView, vm: VmId, saved: &BackupManifest) {
        let restore = LiveRestore::new(new_operation_id(), self.target.clone(), saved);
        if let Some(write) = snapshots::edit_restore_points(draft, vm, |points| points.live_restore = Some(restore)) {
            write.apply_to(draft, draft.revision.max(1));
        }
    }

    /// For a VM that this cluster still has, as `record`.
    fn draft_return(
        &self,
        draft: &mut ClusterView,
        ages: &HeartbeatAges,
        vm: &SavedVm,
        record: &VmRecord,
    ) -> Result<Vec<String>, ApiError> {
        let (id, mut notes) = (record.id(), Vec::new());
        if let Some(saved) = vm.manifest.as_ref().filter(|_| !vm.selected.has_arrived) {
            let disks = VmDisks::for_vm(draft, id)?;
            let refuse = |why: &str| Err(rejection(Reason::TakeOverBlocked, why.to_owned()).into());
            if draft.open_session_epoch(disks.host).is_none() {
                return refuse("the host with its old disks is offline");
            }
            if check_disks_fit(draft, &disks, saved).is_err() {
                let describe = |(name, bytes): (&String, &u64)| format!("{name} ({})", format_mib(*bytes));
                let disks = Vec::from_iter(saved.sizes.iter().map(describe)).join(", ");
                return refuse(&format!(
                    "its backup has the disks {disks}: add or grow them here first"
                ));
            }
            // The workflow commits this. Here it only has to be possible.
            drop(detach_outdated_disks(draft, record, vm.record.spec())?);
            if let Some(why) =
                snapshots::space::check_restore(draft, disks.host, record.spec(), saved.backup.data_bytes)
            {
                return refuse(&why);
            }
            let work = DiskTask::Restore {
                target: self.target.clone(),
                backup: saved.backup.id.clone(),
                is_live: true,
                may_discard: self.options.discard_undo,
            };
            snapshots::consent::check(draft, id, &work)?;
            notes.extend(return_notes(record.spec(), vm.record.spec()));
            notes.push("its old disks stay for a day, as the snapshot undo".to_owned());
            let points = snapshots::restore_points(draft, id);
            notes.extend(
                points
                    .snapshots
                    .iter()
                    .map(|it| format!("its snapshot {} is deleted with them", it.name)),
            );
            self.occupy_pool(draft, id, saved);
        }
        if vm.starts && record.power() == DesiredPower::Off {
            let host = restored::choose_host(draft, ages, record, None)?;
            occupy(draft, record, host, true)?;
        }
        Ok(notes)
    }

    /// Returns what is different about the VM here.
    fn draft_arrival(
        &self,
        draft: &mut ClusterView,
        ages: &HeartbeatAges,
        vm: &SavedVm,
    ) -> Result<Vec<String>, ApiError> {
        let (id, name) = (vm.record.id(), &vm.record.spec().name);
        let (target, backup, is_live) = (self.target.clone(), vm.backup().unwrap_or_default(), true);
        if let Some(record) = draft.vm_record(id).filter(|it| !it.is_deleted()).cloned() {
            return self.draft_return(draft, ages, vm, &record);
        }
        let (host, record, mut notes) = match &vm.manifest {
            Some(saved) => {
                let work = DiskTask::Recreate {
                    target,
                    backup,
                    start: vm.starts,
                    succeeds: false,
                    is_live,
                    drops_affinity: false,
                };
                plan_new_vm(draft, ages, (id, name), &work, saved)?
            }
            None => {
                let (record, notes) = settings::diskless_record(draft, &vm.record, (id, name), RestoreMode::Original)?;
                restored::check_vm_encryption(
                    draft,
                    &settings::backed_up_networks(&self.source)?,
                    record.spec(),
                    None,
                    true,
                )?;
                (restored::choose_host(draft, ages, &record, None)?, record, notes)
            }
        };
        notes.extend(
            lan_notes(draft, record.spec())
                .into_iter()
                .chain(file_notes(record.spec())),
        );
        if vm.has_outside_disk() {
            notes.push("it stays stopped, because it has a disk that is in no backup".to_owned());
        }
        if vm.manifest.is_some() && plasmavmc_core::backups::plans_for_vm(draft, &record).is_empty() {
            notes.push("no plan backs it up in this cluster".to_owned());
        }
        occupy(draft, &record, host, vm.starts)?;
        if let Some(saved) = &vm.manifest {
            self.occupy_pool(draft, id, saved);
        }
        Ok(notes)
    }

    fn plan_rehearsal(
        &self,
        items: &mut WorkflowBuilder<'_>,
        mut draft: ClusterView,
        ages: &HeartbeatAges,
        plan: &mut TakeOverPlan,
    ) -> Result<(), ApiError> {
        let (rehearsal, saved) = (items.new_id(), settings::backed_up_networks(&self.source)?);
        // Its stand-in has to be encrypted if the original was.
        let is_used = |name: &&ShortName| self.vms.iter().any(|vm| restored::uses_network(vm.record.spec(), name));
        if let Some(name) = saved.unreadable.iter().find(is_used) {
            let message = format!("network {name} is unreadable in the backup: leave out the VMs that use it");
            return Err(rejection(Reason::RepositoryDamaged, message).into());
        }
        let networks = draft_networks(
            &mut draft,
            rehearsal,
            &Vec::from_iter(self.networks()),
            &saved.readable,
            self.is_scheduled,
        )?;
        items.add_next_stage("networks", self.action(SiteAction::CreateNetworks(networks)));
        for saved in &self.vms {
            plan.vms
                .push(saved.to_api(self.draft_copy(&mut draft, ages, rehearsal, saved)));
            let action = SiteAction::Rehearse {
                rehearsal,
                vm: saved.record.id().copy_for(rehearsal),
                original: saved.record.id(),
                backup: saved.backup().unwrap_or_else(|| self.source.backup.id.clone()),
                has_disks: saved.manifest.is_some(),
            };
            items.add_next_stage(saved.name(), self.action(action));
        }
        for saved in &self.vms {
            let vm = saved.record.id().copy_for(rehearsal);
            let has_seen_agent = saved.manifest.as_ref().is_some_and(boot_test::has_seen_agent);
            // All at once, so that each gets its result even if another one fails.
            items
                .add_next_stage(saved.name(), self.action(SiteAction::CheckBoot { vm, has_seen_agent }))
                .stage = self.vms.len() + 1;
        }
        let is_complete = self.options.vms.is_empty() && self.options.except.is_empty() && self.options.at_ms == 0;
        items
            .add_next_stage(
                "the rehearsal",
                self.action(SiteAction::EndRehearsal { rehearsal, is_complete }),
            )
            .is_cleanup = true;
        Ok(())
    }

    fn draft_copy(
        &self,
        draft: &mut ClusterView,
        ages: &HeartbeatAges,
        rehearsal: OperationId,
        vm: &SavedVm,
    ) -> Result<Vec<String>, ApiError> {
        let id = vm.record.id().copy_for(rehearsal);
        let name = rehearsal::copy_name(id, &vm.name())?;
        let (host, record, notes) = match &vm.manifest {
            Some(saved) => {
                let work = DiskTask::Open {
                    target: self.target.clone(),
                    backup: saved.backup.id.clone(),
                    rehearsal: Some(rehearsal),
                };
                plan_new_vm(draft, ages, (id, &name), &work, saved)?
            }
            None => {
                let (record, notes) =
                    settings::diskless_record(draft, &vm.record, (id, &name), RestoreMode::Rehearsal(rehearsal))?;
                (restored::choose_host(draft, ages, &record, None)?, record, notes)
            }
        };
        occupy(draft, &record, host, true).map(|()| notes)
    }
}
