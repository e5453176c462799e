//! `plasmavmc.BackupService`.

use plasmavmc_core::backups::live_restore;
use plasmavmc_core::backups::restored;
use plasmavmc_core::backups::targets::{confirm_key, delete_plan, find_target, remove_target};
use plasmavmc_core::backups::transfer;
use plasmavmc_core::operations::plans::in_dependency_order;
use plasmavmc_core::operations::sites::{Reclaim, hand_over_workflow};
use plasmavmc_core::problem::{BySubject, Problem};
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::lifecycle::{Rejection, rejection};
use plasmavmc_core::vms::lifecycle::{check_not_restoring, check_not_transferred};
use plasmavmc_core::{backups, snapshots};
use plasmavmc_proto::api;
use plasmavmc_proto::api::backup_service_server::BackupService;
use plasmavmc_proto::api::{
    AddBackupTargetRequest, AddBackupTargetResponse, BackupSettings, CheckBackupTargetRequest, ConfirmBackupKeyRequest,
    CreateBackupRequest, DeleteBackupPlanRequest, DeleteBackupRequest, DeleteBackupResponse, GetBackupSettingsRequest,
    ListBackupStatesRequest, ListBackupStatesResponse, ListBackupsRequest, ListBackupsResponse, Operation,
    RemoveBackupTargetRequest, RestoreBackupRequest, TestBackupRequest, VmBackup,
};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Transaction, peers};
use plasmavmc_types::{
    Backup, BackupState, DiskTask, Inventory, Reason, RepositoryTask, ShortName, Task, TransferState, VmRecord,
};
use tonic::{Request, Response};

use super::submit::{submit, submit_for_vm};
use super::take_over::TakeOver;
use super::{parse_name, plans, restore, targets};
use crate::error::{RpcResult, to_rpc_result};
use crate::requests::IdempotencyKey;
use crate::workflow_call::{WorkflowCall, select_vms};
use crate::{Api, ApiError, Backend, LocalHost};

pub async fn list(host: &dyn LocalHost, backend: &Backend, target: &str) -> Result<(ShortName, Inventory), ApiError> {
    backend.catch_up().await?;
    let (name, target) = backend.read_view(|view| find_target(view, target))?;
    Ok((name, host.list_backups(&target.repository).await?))
}

/// Reads nothing of the backup, so it also deletes one that is damaged, and forgets one that is missing.
async fn delete(host: &dyn LocalHost, backend: &Backend, target: &str, prefix: &str) -> Result<(), ApiError> {
    let (name, inventory) = list(host, backend, target).await?;
    let (_, target) = backend.read_view(|view| find_target(view, name.as_str()))?;
    let matching = Vec::from_iter(inventory.backups.iter().filter(|it| it.id.starts_with(prefix)));
    let id = match matching[..] {
        _ if prefix.is_empty() => None,
        [] => backups::faults::find_missing(&target, prefix),
        [backup] => {
            backend.read_view(|view| check_deletion(view, &name, &inventory, backup))?;
            Some(backup.id.clone())
        }
        _ => None,
    };
    let not_found = || {
        rejection(
            Reason::BackupNotFound,
            format!("backup {prefix:.64} not found in the repository"),
        )
    };
    let id = id.ok_or_else(not_found)?;
    host.delete_backup(&target.repository, id.clone()).await?;
    let forget = |state: &mut BackupState| {
        state.last.take_if(|last| last.id == id);
        state.booted.take_if(|booted| booted.id == id);
    };
    let forget_in_vm = |view: &ClusterView| {
        let vm = view.vms.keys().find(|vm| {
            let state = backups::backup_state(view, **vm, &name);
            state.last.is_some_and(|it| it.id == id) || state.booted.is_some_and(|it| it.id == id)
        })?;
        Some(backups::edit_backup_state(view, *vm, &name, forget))
    };
    backend.change(|view| Ok(forget_in_vm(view))).await?;
    backend
        .change(|view| Ok(backups::faults::record_deletion(view, &name, &id)))
        .await
}

fn check_deletion(
    view: &ClusterView,
    target: &ShortName,
    inventory: &Inventory,
    backup: &Backup,
) -> Result<(), Rejection> {
    let vm = restored::current_vm_id(view, backup.vm);
    let remedy = "only its owner deletes its backups. If that cluster is gone, use 'restic forget --prune'";
    transfer::check_owner(view, inventory, vm, remedy)?;
    view.vms.get(&vm).map_or(Ok(()), check_not_transferred)?;
    let mut readers = live_restore::reading_from(view, target).filter(|(_, restore)| restore.backup == backup.id);
    readers.try_for_each(|(record, _)| check_not_restoring(&view.vms[&record.id()]))
}

/// The target through which these VMs, or any that were lost, have left. It may have been removed since.
fn reclaim_target(
    backend: &Backend,
    view: &ClusterView,
    request: &api::ReclaimVmsRequest,
) -> Result<ShortName, ApiError> {
    let named = request.vms.first().map(|vm| backend.find_vm(view, vm)).transpose()?;
    let used = view.vms.iter().find_map(|(id, vm)| {
        let transfer = vm
            .transfer()
            .filter(|it| ["", it.target.as_str()].contains(&request.target.as_str()))?;
        named
            .map_or(matches!(transfer.state, TransferState::Lost { .. }), |named| {
                named == *id
            })
            .then(|| transfer.target.clone())
    });
    used.map_or_else(|| Ok(find_target(view, &request.target)?.0), Ok)
}

fn backup_states(view: &ClusterView, record: &VmRecord, problems: &BySubject<Problem>) -> Vec<api::BackupState> {
    let vm = record.id();
    let plans = backups::plans_for_vm(view, record);
    let mut states = snapshots::restore_points(view, vm).backups;
    let blank = api::BackupState {
        vm_id: vm.to_string(),
        vm_name: record.spec().name.to_string(),
        transfer: view.vms[&vm].transfer().map(ToString::to_string).unwrap_or_default(),
        ..api::BackupState::default()
    };
    let shown = view.backup_targets.keys().filter_map(|target| {
        let names = plans.iter().filter(|(_, plan)| plan.target == *target);
        let names: Vec<&str> = names.map(|(name, _)| name.as_str()).collect();
        let plan = (!names.is_empty()).then(|| names.join(", "));
        let state = states
            .remove(target)
            .or(plan.as_ref().map(|_| BackupState::default()))?;
        let lasting = problems
            .get(&format!("backup {vm} {target}"))
            .map(|problem| problem.text.clone());
        let test_failure = state
            .test_failure
            .map(|failure| format!("restore test failed: {}", failure.text));
        Some(api::BackupState {
            target: target.to_string(),
            plan: plan.unwrap_or_default(),
            last_at_ms: state.last.map_or(0, |last| last.created_at_ms),
            has_only_started: state.booted.as_ref().is_some_and(|booted| booted.has_only_started),
            booted_at_ms: state.booted.map_or(0, |booted| booted.created_at_ms),
            problem: lasting
                .or(state.failure.map(|failure| failure.text))
                .or(test_failure)
                .unwrap_or_default(),
            ..blank.clone()
        })
    });
    let shown: Vec<api::BackupState> = shown.collect();
    if shown.is_empty() { vec![blank] } else { shown }
}

impl Api {
    /// Changes targets or plans, and returns all of them.
    async fn change_backup_settings<E: Into<ApiError>>(
        &self,
        decide: impl Fn(&ClusterView) -> Result<Transaction, E> + Send + Sync,
    ) -> RpcResult<BackupSettings> {
        let backend = &self.member()?.backend;
        backend
            .change(|view| decide(view).map(Some).map_err(Into::into))
            .await?;
        Ok(Response::new(backend.read_view(targets::settings_to_api)))
    }
}

#[tonic::async_trait]
impl BackupService for Api {
    async fn add_backup_target(&self, request: Request<AddBackupTargetRequest>) -> RpcResult<AddBackupTargetResponse> {
        to_rpc_result(targets::add(&*self.member()?, &self.backend(&request)?, request.into_inner()).await)
    }

    async fn update_backup_target(
        &self,
        request: Request<api::UpdateBackupTargetRequest>,
    ) -> RpcResult<api::BackupTarget> {
        to_rpc_result(targets::update(&*self.member()?, &self.backend(&request)?, request.into_inner()).await)
    }

    async fn confirm_backup_key(&self, request: Request<ConfirmBackupKeyRequest>) -> RpcResult<api::BackupTarget> {
        let ConfirmBackupKeyRequest { name, key } = request.get_ref();
        self.change_backup_settings(|view| confirm_key(view, name, key)).await?;
        to_rpc_result(self.member()?.backend.read_view(|view| {
            let (name, target) = find_target(view, name)?;
            Ok::<_, ApiError>(targets::target_to_api(view, &name, &target))
        }))
    }

    async fn remove_backup_target(&self, request: Request<RemoveBackupTargetRequest>) -> RpcResult<BackupSettings> {
        let name = parse_name("name", &request.get_ref().name)?;
        self.change_backup_settings(|view| remove_target(view, &name)).await
    }

    async fn check_backup_target(&self, request: Request<CheckBackupTargetRequest>) -> RpcResult<Operation> {
        let (backend, request) = (self.backend(&request)?, request.into_inner());
        let choose = |view: &ClusterView| {
            let (target, _) = find_target(view, &request.name)?;
            let work = RepositoryTask::Check {
                reads_data: request.reads_data,
            };
            // This server may be a witness.
            let hosts = peers::vm_host_addresses(view).map(|(host, ..)| host);
            let host = hosts.min_by_key(|host| *host != backend.host).unwrap_or(backend.host);
            Ok((Task::Repository { target, work }, host))
        };
        to_rpc_result(submit(&backend, &IdempotencyKey::new("", "", &())?, choose).await)
    }

    async fn set_backup_plan(
        &self,
        request: Request<api::SetBackupPlanRequest>,
    ) -> RpcResult<api::SetBackupPlanResponse> {
        to_rpc_result(plans::set(&*self.member()?.local, &self.backend(&request)?, request.get_ref()).await)
    }

    async fn delete_backup_plan(&self, request: Request<DeleteBackupPlanRequest>) -> RpcResult<BackupSettings> {
        let name = parse_name("name", &request.get_ref().name)?;
        self.change_backup_settings(|view| delete_plan(view, &name)).await
    }

    async fn get_backup_settings(&self, request: Request<GetBackupSettingsRequest>) -> RpcResult<BackupSettings> {
        let backend = self.backend(&request)?;
        if backend.scope.is_limited() {
            return Err(ApiError::from(Rejection::needs_all_vm_access("view backup targets and plans")).into());
        }
        backend.catch_up().await?;
        Ok(Response::new(backend.read_view(targets::settings_to_api)))
    }

    async fn list_backup_states(
        &self,
        request: Request<ListBackupStatesRequest>,
    ) -> RpcResult<ListBackupStatesResponse> {
        let (backend, id) = (self.backend(&request)?, &request.get_ref().id);
        backend.catch_up().await?;
        let mut states: Vec<api::BackupState> = backend.read_view(|view| {
            let only = backend.find_optional_vm(view, id)?;
            let matches_filter = |record: &&VmRecord| {
                let is_visible =
                    backend.scope.can_see_vm(view, record.id()) && only.is_none_or(|only| only == record.id());
                is_visible && (backups::has_data_to_back_up(record) || transfer::state(view, record.id()).is_some())
            };
            let problems = backups::problems(view, wall_ms());
            Ok::<_, ApiError>(
                view.vm_records()
                    .filter(matches_filter)
                    .flat_map(|record| backup_states(view, record, &problems))
                    .collect(),
            )
        })?;
        states.sort_by(|one, other| one.vm_name.cmp(&other.vm_name));
        Ok(Response::new(ListBackupStatesResponse { states }))
    }

    async fn create_backup(&self, request: Request<CreateBackupRequest>) -> RpcResult<Operation> {
        let (backend, mut request) = (self.backend(&request)?, request.into_inner());
        let idempotency_key = IdempotencyKey::new("CreateBackup", &std::mem::take(&mut request.request_id), &request)?;
        let work = |view: &ClusterView| {
            let (target, _) = find_target(view, &request.target)?;
            backend.scope.require_no_disk_quota(view, "create backups")?;
            Ok(DiskTask::Backup { target, plan: None })
        };
        to_rpc_result(submit_for_vm(&backend, (&idempotency_key, &request.id), work).await)
    }

    async fn list_backups(&self, request: Request<ListBackupsRequest>) -> RpcResult<ListBackupsResponse> {
        let (backend, request) = (self.backend(&request)?, request.into_inner());
        let (target, Inventory { mut backups, .. }) = list(&*self.member()?.local, &backend, &request.target).await?;
        backend.read_view(|view| {
            backups
                .iter_mut()
                .for_each(|backup| backup.vm = restored::current_vm_id(view, backup.vm));
            let id = request.id.as_str();
            let known = backend.find_vm(view, id).ok();
            // Also those of an earlier VM with this name.
            let matches_filter = |backup: &Backup| {
                [String::new(), backup.name.clone(), backup.vm.to_string()]
                    .iter()
                    .any(|it| it == id)
            };
            let is_visible = |backup: &Backup| !backend.scope.is_limited() || backend.scope.can_see_vm(view, backup.vm);
            backups.retain(|backup| is_visible(backup) && (known == Some(backup.vm) || matches_filter(backup)));
        });
        let shown = |backup: Backup| VmBackup {
            id: backup.id,
            target: target.to_string(),
            vm_id: backup.vm.to_string(),
            vm_name: backup.name,
            created_at_ms: backup.created_at_ms,
            consistency: backup.consistency,
            plan: backup.plan,
            data_bytes: backup.data_bytes,
            added_bytes: backup.added_bytes,
        };
        let backups = backups.into_iter().map(shown).collect();
        Ok(Response::new(ListBackupsResponse { backups }))
    }

    type BrowseBackupStream = crate::local::BackupFileStream;

    async fn browse_backup(&self, request: Request<api::BrowseBackupRequest>) -> RpcResult<Self::BrowseBackupStream> {
        let backend = self.backend(&request)?;
        backend.catch_up().await?;
        let repository = targets::repository(&backend, &request.get_ref().target)?;
        to_rpc_result(
            self.member()?
                .local
                .browse_backup(&repository, request.into_inner())
                .await,
        )
    }

    async fn delete_backup(&self, request: Request<DeleteBackupRequest>) -> RpcResult<DeleteBackupResponse> {
        let (backend, request) = (self.backend(&request)?, request.into_inner());
        delete(&*self.member()?.local, &backend, &request.target, &request.id).await?;
        Ok(Response::new(DeleteBackupResponse {}))
    }

    async fn test_backup(&self, request: Request<TestBackupRequest>) -> RpcResult<Operation> {
        let (backend, mut request) = (self.backend(&request)?, request.into_inner());
        let idempotency_key = IdempotencyKey::new("TestBackup", &std::mem::take(&mut request.request_id), &request)?;
        let work = |view: &ClusterView| {
            let (target, _) = find_target(view, &request.target)?;
            backups::last_backup(view, backend.find_vm(view, &request.id)?, &target)?;
            backend.scope.require_no_disk_quota(view, "test backups")?;
            Ok(DiskTask::Test { target })
        };
        to_rpc_result(submit_for_vm(&backend, (&idempotency_key, &request.id), work).await)
    }

    async fn restore_backup(&self, request: Request<RestoreBackupRequest>) -> RpcResult<Operation> {
        to_rpc_result(
            restore::begin_restore(&*self.member()?.local, &self.backend(&request)?, request.into_inner()).await,
        )
    }

    async fn plan_take_over(&self, request: Request<api::PlanTakeOverRequest>) -> RpcResult<api::TakeOverPlan> {
        let (backend, request) = (self.backend(&request)?, request.into_inner());
        let found = TakeOver::read(
            &*self.member()?.local,
            &backend,
            &request.name,
            request.options.unwrap_or_default(),
        )
        .await?;
        let (view, ages) = backend.read_with_heartbeats(|view, ages| (view.clone(), ages.clone()));
        to_rpc_result(found.preview(&view, &ages))
    }

    async fn take_over(&self, request: Request<api::TakeOverRequest>) -> RpcResult<Operation> {
        let call = WorkflowCall::new(self, "TakeOver", request, |it| (&mut it.request_id, &mut it.wait))?;
        let options = call.request.options.clone().unwrap_or_default();
        let found = TakeOver::read(&*self.member()?.local, &call.backend, &call.request.name, options).await?;
        call.submit_workflow(|items, view, ages| found.workflow(items, view, ages))
            .await
    }

    async fn hand_over_vm(&self, request: Request<api::HandOverVmRequest>) -> RpcResult<Operation> {
        let call = WorkflowCall::new(self, "HandOverVm", request, |it| (&mut it.request_id, &mut it.wait))?;
        call.submit_workflow(|items, view, _| {
            let (target, _) = find_target(view, &call.request.target)?;
            Ok(hand_over_workflow(
                items,
                view,
                call.backend.find_vm(view, &call.request.id)?,
                &target,
            )?)
        })
        .await
    }

    async fn reclaim_vms(&self, request: Request<api::ReclaimVmsRequest>) -> RpcResult<Operation> {
        let call = WorkflowCall::new(self, "ReclaimVms", request, |it| (&mut it.request_id, &mut it.wait))?;
        let (backend, request) = (&call.backend, &call.request);
        backend.catch_up().await?;
        let target = backend.read_view(|view| reclaim_target(backend, view, request))?;
        let mut inventory = None;
        if backend.read_view(|view| view.backup_targets.contains_key(&target)) {
            inventory = Some(list(&*self.member()?.local, backend, target.as_str()).await?.1);
        }
        let reclaim = Reclaim {
            target: &target,
            inventory: inventory.as_ref(),
            force: request.force,
            now_ms: wall_ms(),
        };
        call.submit_workflow(|items, view, _| {
            let vms = if request.vms.is_empty() {
                in_dependency_order(view, |record| reclaim.is_needed(view, record.id()))
            } else {
                select_vms(backend, view, &request.vms, &Default::default())?
            };
            Ok(reclaim.workflow(items, view, &Vec::from_iter(vms.into_iter().map(|(_, record)| record)))?)
        })
        .await
    }
}
