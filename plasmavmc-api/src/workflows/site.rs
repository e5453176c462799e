//! The items that move VMs between clusters, and rehearse that. [`plasmavmc_core::backups::transfer`] decides.
//!
//! An operation on disks fails with its server. So an item that is repeated looks at what is stored, and begins a new one.

use std::time::Duration;

use plasmavmc_core::admission::subnets::check_conflicts;
use plasmavmc_core::backups::restored::RestoreMode;
use plasmavmc_core::backups::take_over::detach_outdated_disks;
use plasmavmc_core::backups::transfer::{self, HandOverStep};
use plasmavmc_core::backups::{plans_for_vm, rehearsal};
use plasmavmc_core::operations::action::VmAction;
use plasmavmc_core::operations::sites;
use plasmavmc_core::view::{ClusterView, HeartbeatAges};
use plasmavmc_core::vms::lifecycle::{check_not_transferred, rejection};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Key, Transaction, new_operation_id};
use plasmavmc_types::{
    BackupManifest, Claim, DesiredPower, DiskTask, HostId, Inventory, Network, OperationId, OperationKind, Reason,
    Repository, SettingsRestore, ShortName, SiteAction, Task, TransferState, VmArrival, VmId, VmName, WorkflowKind,
};

use super::item::{ItemContext, PollResult};
use crate::ApiError;
use crate::backups::restore::{await_boot, plan_new_vm, read_manifest};
use crate::backups::submit::disk_task;
use crate::backups::{settings, targets};
use crate::vms::action::VmActionRequest;

const REMOVAL_TIMEOUT: Duration = Duration::from_secs(300);
/// A VM may wait for others that boot from a slow repository.
const START_TIMEOUT_S: u32 = 3600;

pub async fn run(item: &ItemContext<'_>, target: &ShortName, action: &SiteAction) -> Result<String, ApiError> {
    item.backend.catch_up().await?;
    let site = SiteItem { item, target };
    match action {
        SiteAction::Claim(claims) => site.claim(claims).await,
        SiteAction::RestoreSettings(wanted) => site.restore_settings(wanted).await,
        SiteAction::TakeOver(arrival) => site.take_over(arrival).await,
        SiteAction::BackUp { vm } => site.back_up_running(*vm).await,
        SiteAction::HandOver { vm, was_running } => site.hand_over(*vm, *was_running).await,
        SiteAction::EndHandOver { vm, was_running } => site.end_hand_over(*vm, *was_running).await,
        SiteAction::CreateNetworks(networks) => site.create_networks(networks).await,
        SiteAction::Rehearse {
            rehearsal,
            original,
            backup,
            has_disks,
            ..
        } => site.rehearse(*rehearsal, *original, backup, *has_disks).await,
        SiteAction::CheckBoot { vm, has_seen_agent } => {
            item.report_progress("booting");
            let evidence = item
                .run_interruptible(await_boot(&item.backend, *vm, *has_seen_agent))
                .await?;
            Ok(evidence.description().to_owned())
        }
        SiteAction::EndRehearsal { rehearsal, .. } => site.await_removal(*rehearsal).await,
    }
}

struct SiteItem<'a> {
    item: &'a ItemContext<'a>,
    target: &'a ShortName,
}

impl SiteItem<'_> {
    fn view<T>(&self, read: impl FnOnce(&ClusterView) -> T) -> T {
        self.item.backend.read_view(read)
    }

    fn repository(&self) -> Result<Repository, ApiError> {
        targets::repository(&self.item.backend, self.target.as_str())
    }

    async fn inventory(&self) -> Result<Inventory, ApiError> {
        let repository = self.repository()?;
        self.item
            .run_interruptible(self.item.member.local.list_backups(&repository))
            .await
    }

    async fn manifest(&self, backup: &str) -> Result<BackupManifest, ApiError> {
        let read = read_manifest(
            &*self.item.member.local,
            &self.item.backend,
            self.target.as_str(),
            backup,
        );
        Ok(self.item.run_interruptible(read).await?.1)
    }

    /// Each of those operations has a deadline.
    async fn await_other_operations(&self, vm: VmId) -> Result<(), ApiError> {
        if self.view(|view| transfer::has_open_operation(view, vm)) {
            self.item.report_progress("waiting for another operation on its disks");
        }
        let ended = self
            .item
            .backend
            .wait_for(|view| (!transfer::has_open_operation(view, vm)).then_some(()));
        self.item.run_interruptible(ended).await
    }

    async fn run_operation(
        &self,
        choose: impl Fn(&ClusterView, &HeartbeatAges) -> Result<(Task, HostId), ApiError> + Sync,
    ) -> Result<String, ApiError> {
        let id = new_operation_id();
        let begun = self.item.begin_child_operation(id, |view, ages| {
            let (task, host) = choose(view, ages)?;
            self.item.backend.admit_operation(view, id, task, host)
        });
        begun.await?;
        self.item.await_child(id).await
    }

    async fn run_on_disks(&self, vm: VmId, work: DiskTask) -> Result<String, ApiError> {
        self.run_operation(|view, _| Ok((disk_task(view, vm, work.clone())?, self.item.backend.host)))
            .await
    }

    async fn create_from_backup(
        &self,
        vm: VmId,
        name: &VmName,
        backup: &str,
        work: DiskTask,
    ) -> Result<String, ApiError> {
        let saved = self.manifest(backup).await?;
        self.run_operation(|view, ages| {
            let (host, ..) = plan_new_vm(view, ages, (vm, name), &work, &saved)?;
            Ok((
                Task::Disks {
                    vm,
                    name: name.clone(),
                    work: work.clone(),
                },
                host,
            ))
        })
        .await
    }

    /// The operation gets the id of the item, and is not waited for.
    async fn begin_start(&self, vm: VmId) -> Result<(), ApiError> {
        let id = self.item.record.id;
        self.item
            .begin_child_operation(id, |view, ages| {
                let action = VmAction {
                    timeout_s: START_TIMEOUT_S,
                    ..VmAction::new(vm, transfer::wake_action(view, vm))
                };
                Ok(action.begin(view, ages, id, wall_ms())?)
            })
            .await
    }

    async fn write_claims(&self, claims: Vec<Claim>) -> Result<(), ApiError> {
        self.item.report_progress("writing the owner to the repository");
        self.item
            .run_interruptible(self.item.member.local.write_claims(&self.repository()?, claims))
            .await
    }

    async fn claim(&self, claims: &[Claim]) -> Result<String, ApiError> {
        for claim in claims {
            self.item
                .commit(|view, _| Ok(transfer::begin_return(view, self.target, claim)))
                .await?;
        }
        self.write_claims(claims.to_vec()).await?;
        Ok("this cluster is the owner".to_owned())
    }

    async fn restore_settings(&self, wanted: &SettingsRestore) -> Result<String, ApiError> {
        let saved = self.manifest(&wanted.backup).await?;
        let (entries, _) = self.view(|view| settings::select_entries(view, &saved, self.target, wanted))?;
        for entry in &entries {
            self.item
                .commit(|view, _| Ok(settings::restore_or_skip(view, &entries, entry, wanted.with_users)?.0))
                .await?;
        }
        Ok("done".to_owned())
    }

    async fn take_over(&self, arrival: &VmArrival) -> Result<String, ApiError> {
        let VmArrival { vm, starts, .. } = *arrival;
        if let Some(backup) = &arrival.backup {
            self.await_other_operations(vm).await?;
            self.bring_disks(arrival, backup).await?;
        }
        self.settle(arrival).await?;
        if starts {
            // Its pause may just have begun. That ends by its deadline.
            let is_pausing = |view: &ClusterView| {
                view.open_operations(vm)
                    .iter()
                    .any(|it| it.value.lifecycle_kind() == Some(OperationKind::Pause))
            };
            self.item
                .backend
                .wait_for(|view| (!is_pausing(view)).then_some(()))
                .await?;
            self.begin_start(vm).await?;
        }
        Ok(arrival
            .backup
            .as_ref()
            .map_or_else(|| "done".to_owned(), |backup| format!("from backup {backup:.8}")))
    }

    async fn settle(&self, arrival: &VmArrival) -> Result<(), ApiError> {
        let vm = arrival.vm;
        let (is_take_over, claimed_at_ms) = self.view(|view| {
            let workflow = self.item.running.owned_record(view)?.value.workflow();
            let is_take_over = workflow.is_some_and(|it| it.kind == WorkflowKind::TakeOver);
            Ok::<_, ApiError>((is_take_over, workflow.and_then(|it| sites::claimed_at_ms(it, vm))))
        })?;
        // A reclaim has just written its claims, and may have no repository.
        let inventory = if is_take_over {
            Some(self.inventory().await?)
        } else {
            None
        };
        self.item
            .commit(|view, _| {
                let stored = view
                    .vms
                    .get(&vm)
                    .ok_or_else(|| ApiError::VmNotFound(self.item.record.subject.clone()))?;
                if arrival.backup.is_some() {
                    check_not_transferred(stored)?;
                }
                let was_away = is_take_over || stored.transfer().is_some();
                let arrived_at_ms = was_away.then(|| claimed_at_ms.unwrap_or_else(wall_ms));
                Ok(match &inventory {
                    Some(inventory) => transfer::end_take_over(view, inventory, vm, self.target, arrived_at_ms),
                    None => transfer::settle(view, vm, self.target, arrived_at_ms),
                })
            })
            .await?;
        if let Some(inventory) = &inventory {
            self.view(|view| {
                transfer::check_owner(view, inventory, vm, "it was claimed meanwhile, and stays stopped here")
            })?;
        }
        Ok(())
    }

    async fn bring_disks(&self, arrival: &VmArrival, id: &str) -> Result<(), ApiError> {
        let VmArrival { vm, is_live, .. } = *arrival;
        let (target, backup) = (self.target.clone(), id.to_owned());
        if self.view(|view| !view.vms.contains_key(&vm)) {
            let work = DiskTask::Recreate {
                target,
                backup,
                start: false,
                succeeds: false,
                is_live,
                drops_affinity: false,
            };
            self.create_from_backup(vm, &self.item.record.subject.parse()?, id, work)
                .await?;
        } else if self.view(|view| matches!(transfer::state(view, vm), Some(TransferState::Returning { .. }))) {
            let saved = settings::backed_up_vm_record(&self.manifest(id).await?)?;
            let stop = VmActionRequest::for_vm(vm, OperationKind::Stop { force: true });
            self.item.run_vm_action(new_operation_id(), stop).await?;
            self.item
                .commit(|view, _| match view.vm_record(vm) {
                    Some(record) => Ok(detach_outdated_disks(view, record, saved.spec())?),
                    None => Ok(None),
                })
                .await?;
            self.run_on_disks(
                vm,
                DiskTask::Restore {
                    target,
                    backup,
                    is_live,
                    may_discard: arrival.may_discard,
                },
            )
            .await?;
        }
        Ok(())
    }

    async fn back_up_running(&self, vm: VmId) -> Result<String, ApiError> {
        self.await_other_operations(vm).await?;
        // Without a plan, it would never expire.
        let plan = self.view(|view| {
            let plans = plans_for_vm(view, view.vm_record(vm)?);
            Some(
                plans
                    .into_iter()
                    .find(|(_, plan)| plan.target == *self.target)?
                    .0
                    .clone(),
            )
        });
        self.run_on_disks(
            vm,
            DiskTask::Backup {
                target: self.target.clone(),
                plan,
            },
        )
        .await
    }

    async fn hand_over(&self, vm: VmId, was_running: bool) -> Result<String, ApiError> {
        let Self { item, target } = *self;
        loop {
            self.await_other_operations(vm).await?;
            match self.view(|view| transfer::next_hand_over_step(view, vm, target))? {
                HandOverStep::BlockStarts => {
                    item.commit(|view, _| Ok(transfer::block_starts(view, vm, target, was_running)?))
                        .await?
                }
                HandOverStep::BackUp => {
                    self.run_on_disks(
                        vm,
                        DiskTask::Backup {
                            target: target.clone(),
                            plan: None,
                        },
                    )
                    .await?;
                }
                HandOverStep::Verify { backup } => {
                    item.report_progress("verifying the last backup");
                    item.run_interruptible(item.member.local.verify_backup(&self.repository()?, backup.clone()))
                        .await?;
                    item.commit(|view, _| Ok(transfer::begin_release(view, vm, target, item.record.id, &backup)))
                        .await?;
                }
                HandOverStep::Release { claim, backup } => {
                    self.release(
                        claim,
                        &VmArrival {
                            vm,
                            backup: Some(backup),
                            is_live: false,
                            starts: was_running,
                            may_discard: false,
                        },
                    )
                    .await?;
                    item.commit(|view, _| Ok(transfer::end_release(view, vm, target)))
                        .await?;
                }
                HandOverStep::Done => return Ok("released".to_owned()),
            }
        }
    }

    async fn release(&self, id: OperationId, state: &VmArrival) -> Result<(), ApiError> {
        let inventory = self.inventory().await?;
        match self.view(|view| transfer::release_claim(view, &inventory, id, state, wall_ms()))? {
            Some(claim) => self.write_claims(vec![claim]).await,
            None => Ok(()),
        }
    }

    async fn end_hand_over(&self, vm: VmId, was_running: bool) -> Result<String, ApiError> {
        self.item
            .commit(|view, _| Ok(transfer::abort_hand_over(view, vm)))
            .await?;
        if !was_running || !self.view(|view| transfer::starts_after_hand_over(view, vm)) {
            return Ok("the VM keeps its disks here".to_owned());
        }
        self.item
            .run_vm_action(self.item.record.id, VmActionRequest::for_vm(vm, OperationKind::Start))
            .await?;
        Ok("the VM runs here again".to_owned())
    }

    async fn create_networks(&self, networks: &[Network]) -> Result<String, ApiError> {
        for network in networks {
            self.item
                .commit(|view, _| {
                    if view.networks.get(&network.name).is_some_and(|it| it.value == *network) {
                        return Ok(None);
                    }
                    check_conflicts(view, network)?;
                    let number = |it: &Network| it.as_private().map(|private| private.number);
                    if view
                        .networks
                        .values()
                        .any(|it| it.value.name == network.name || number(&it.value) == number(network))
                    {
                        return Err(rejection(
                            Reason::NetworkConflict,
                            "another network was created meanwhile: try again".to_owned(),
                        )
                        .into());
                    }
                    // Whoever creates a network writes the settings, so that no two get the same number.
                    let write = Transaction::new()
                        .expect(Key::CONFIG, view.revision_of(&Key::CONFIG))
                        .put(view.settings());
                    Ok(Some(write.create(network.clone())))
                })
                .await?;
        }
        Ok(format!("{} isolated", networks.len()))
    }

    async fn rehearse(
        &self,
        id: OperationId,
        original: VmId,
        backup: &str,
        has_disks: bool,
    ) -> Result<String, ApiError> {
        let vm = original.copy_for(id);
        let name = rehearsal::copy_name(vm, &self.item.record.subject)?;
        self.await_other_operations(vm).await?;
        if self.view(|view| view.vms.contains_key(&vm)) {
            self.begin_start(vm).await?;
        } else if has_disks {
            let work = DiskTask::Open {
                target: self.target.clone(),
                backup: backup.to_owned(),
                rehearsal: Some(id),
            };
            self.create_from_backup(vm, &name, backup, work).await?;
        } else {
            let saved = settings::backed_up_vms(&self.manifest(backup).await?)?;
            let old = saved
                .iter()
                .find(|it| it.id() == original)
                .ok_or_else(|| ApiError::VmNotFound(original.to_string()))?;
            self.item
                .commit(|view, _| {
                    let (record, _) = settings::diskless_record(view, old, (vm, &name), RestoreMode::Rehearsal(id))?;
                    Ok(Some(
                        Transaction::new().create_vm(record.with_desired_power(DesiredPower::On)?),
                    ))
                })
                .await?;
        }
        Ok(format!("as VM {name}"))
    }

    async fn await_removal(&self, id: OperationId) -> Result<String, ApiError> {
        let check = |view: &ClusterView| -> PollResult<String> {
            let mut vms = self.item.running.owned_record(view)?.value.task.vms();
            let vm = vms
                .find(|(vm, _)| view.vms.contains_key(vm))
                .map(|(vm, _)| format!("deleting VM {}", view.vm_name(vm)));
            let network = rehearsal::stand_ins(view)
                .find(|(.., it)| it.rehearsal == id)
                .map(|(name, ..)| format!("deleting network {name}"));
            Ok(vm
                .or(network)
                .map_or_else(|| Ok("its VMs and networks are removed".to_owned()), Err))
        };
        self.item
            .poll_until(REMOVAL_TIMEOUT, || async { self.view(check) })
            .await
    }
}
