//! `plasmavmc.BackupService`, and the job that writes a backup.

use std::time::Duration;

use plasmavmc_core::problem::{BySubject, Problem};
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::{backups, points, restored};
use plasmavmc_proto::api::backup_service_server::BackupService;
use plasmavmc_proto::api::{
    self, AddBackupTargetRequest, AddBackupTargetResponse, BackupSettings, CheckBackupTargetRequest,
    ConfirmBackupKeyRequest, CreateBackupRequest, DeleteBackupPlanRequest, DeleteBackupRequest, DeleteBackupResponse,
    GetBackupSettingsRequest, ListBackupStatesRequest, ListBackupStatesResponse, ListBackupsRequest,
    ListBackupsResponse, Operation, RemoveBackupTargetRequest, RestoreBackupRequest, RestoreSettingsRequest,
    RestoreSettingsResponse, TestBackupRequest, VmBackup,
};
use plasmavmc_storage::backup::{Backup, Frame, NewBackup, Request as Ask, Worker};
use plasmavmc_storage::content::{Reader, is_zero};
use plasmavmc_types::{BackupState, DiskWork, LastBackup, RepositoryWork, ShortName, Task, VmId, VmRecord};
use tokio::time::{Instant, sleep_until, timeout};
use tonic::{Request, Response, Status};

use super::jobs::{DiskJob, begin, begin_for};
use super::{disks_of, mib, restore, settings, targets};
use crate::api::requests::Asked;
use crate::api::{Api, ApiError, Backend};
use crate::clock::wall_ms;
use crate::host_agent::disks::{DisksError, Sealed, SealedDisk};
use crate::peers;
use crate::store::Transaction;

/// As restic shows ids.
pub const SHORT_ID: usize = 8;
/// How long a backup waits for a VM that starts or stops.
const STEADY_WITHIN: Duration = Duration::from_secs(60);

pub async fn write(job: &DiskJob, vm: VmId, target: &ShortName, plan: Option<&ShortName>) -> Result<String, ApiError> {
    let (backend, disks) = (job.backend(), disks_of(&job.place)?);
    let repository = targets::repository(backend, target)?;
    let last = backend
        .cache
        .read(|view| points::of(view, vm).backups.remove(target)?.last);
    job.step("seals its disks", 0);
    // A plan may find a VM that has just been started. If it takes longer, the seal says so.
    let _ = timeout(
        STEADY_WITHIN,
        backend.wait_for(|view| points::is_steady(view, vm).then_some(())),
    )
    .await;
    let sealed = disks.seal(vm, job.id, false).await?;
    let mut files = disks.small_files(vm, &sealed.spec).await?;
    files.extend(backend.cache.read(|view| settings::files(view, vm, &sealed.spec))?);
    let new = NewBackup {
        vm,
        name: sealed.spec.name.to_string(),
        plan: plan.cloned(),
        consistency: sealed.consistency.word().to_owned(),
        created_at_ms: sealed.at_ms,
        sizes: sealed
            .disks
            .iter()
            .map(|(name, disk)| (name.clone(), disk.size_bytes))
            .collect(),
        parent: last.as_ref().map(|last| last.id.clone()),
    };
    job.step(format!("opens target {target}"), 0);
    // A backup must not rely on data that pruning is about to delete.
    backend.catch_up().await?;
    backend
        .wait_for(|view| (!backups::is_pruned(view, target)).then_some(()))
        .await?;
    let mut writer = Worker::start(&repository, Ask::Write(new)).await?;
    let before = writer.sizes().await?;
    let since = |name: &str, disk: &SealedDisk| {
        backups::changes_since(last.as_ref()?, &disk.disk, disk.size_bytes, before.get(name).copied())
    };
    let readers = disks.read(&sealed, since).await?;
    let read_bytes = readers.iter().map(|(_, reader, _)| reader.left_bytes()).sum();
    job.step(format!("sends its disks to {target}"), read_bytes);
    for (name, data) in files {
        writer.send(&Frame::File(name), &data).await?;
    }
    for (name, reader, is_incremental) in readers {
        writer.send(&Frame::Disk { name, is_incremental }, &[]).await?;
        send_blocks(job, reader, &mut writer).await?;
    }
    let backup = writer.finish().await?;
    let volume = |(name, disk): (&String, &SealedDisk)| Some((name.clone(), disk.disk.own_volume()?));
    let last = LastBackup {
        id: backup.id.clone(),
        created_at_ms: backup.created_at_ms,
        job: job.id,
        volumes: sealed.disks.iter().filter_map(volume).collect(),
    };
    job.commit(|view| {
        Ok(edit_state(view, vm, target, |state| {
            note_success(view, state, &last, plan)
        }))
    })
    .await?;
    expire(job, vm, target, plan).await?;
    let problem = backend
        .cache
        .read(|view| Some(view.backup_targets.get(target)?.value.problem.clone()));
    Ok(summary(&backup, read_bytes, &sealed, problem.unwrap_or_default()))
}

fn note_success(view: &ClusterView, state: &mut BackupState, last: &LastBackup, plan: Option<&ShortName>) {
    (state.last, state.failure) = (Some(last.clone()), None);
    let planned = &mut state.planned_at_ms;
    planned.extend(plan.map(|plan| (plan.clone(), last.created_at_ms)));
    planned.retain(|plan, _| view.backup_plans.contains_key(plan));
}

/// `problem` is that of the target.
fn summary(backup: &Backup, read_bytes: u64, sealed: &Sealed, problem: String) -> String {
    let (id, added) = (&backup.id[..SHORT_ID], mib(backup.added_bytes));
    let mut told = vec![format!("backup {id}: {} read, {added} added", mib(read_bytes))];
    told.push(sealed.consistency.sentence().to_owned());
    let others = sealed
        .spec
        .disks
        .iter()
        .filter(|disk| !sealed.disks.contains_key(disk.name.as_str()));
    told.extend(others.map(|disk| format!("disk {} is left out", disk.name)));
    if !problem.is_empty() {
        told.push(format!("it may not be restorable, because of the target: {problem}"));
    }
    told.join("; ")
}

/// Runs at full speed while the guests of this host leave their disks alone.
async fn send_blocks(job: &DiskJob, mut reader: Reader, writer: &mut Worker) -> Result<(), ApiError> {
    let disks = disks_of(&job.place)?;
    let (mut began, mut used_bytes) = (Instant::now(), disks.guests_storage_bytes());
    while let Some((start, block)) = reader.next().await.map_err(DisksError::from)? {
        let next_at = began + backups::time_for_block(began.elapsed(), disks.backup_percent());
        let data: &[u8] = if is_zero(&block) { &[] } else { &block };
        writer.send(&Frame::Block(start), data).await?;
        job.advance(block.len());
        let before = std::mem::replace(&mut used_bytes, disks.guests_storage_bytes());
        if used_bytes != before {
            sleep_until(next_at).await;
        }
        began = Instant::now();
    }
    Ok(())
}

/// Changes nothing if the VM is deleted.
pub fn edit_state(
    view: &ClusterView,
    vm: VmId,
    target: &ShortName,
    change: impl FnOnce(&mut BackupState),
) -> Transaction {
    points::edit(view, vm, |points| {
        change(points.backups.entry(target.clone()).or_default())
    })
    .unwrap_or_default()
}

async fn expire(job: &DiskJob, vm: VmId, target: &ShortName, plan: Option<&ShortName>) -> Result<(), ApiError> {
    let wanted = job.backend().cache.read(|view| {
        let (plan, target) = (plan?.clone(), &view.backup_targets.get(target)?.value);
        let keep = view
            .backup_plans
            .get(&plan)
            .filter(|_| !target.is_append_only)?
            .value
            .keep;
        Some((target.repository.clone(), Ask::Expire { vm, plan, keep }))
    });
    let Some((repository, request)) = wanted else {
        return Ok(());
    };
    job.step("deletes the backups that its plan no longer keeps", 0);
    let expired = async { Worker::start(&repository, request).await?.done().await };
    expired.await.map_err(|error| {
        let message = format!("the backup was made, but older ones were not deleted: {error}");
        super::refused(plasmavmc_core::code::Code::FailedPrecondition, "NOT_EXPIRED", message)
    })
}

/// The backups in a target, oldest first.
pub async fn list(backend: &Backend, target: &str) -> Result<(ShortName, Vec<Backup>), ApiError> {
    backend.catch_up().await?;
    let (name, target) = backend.cache.read(|view| targets::find(view, target))?;
    let mut backups = Worker::start(&target.repository, Ask::List).await?.backups().await?;
    for backup in &mut backups {
        backup.vm = backend.cache.read(|view| restored::current_id(view, backup.vm));
    }
    Ok((name, backups))
}

fn states_of(view: &ClusterView, record: &VmRecord, problems: &BySubject<Problem>) -> Vec<api::BackupState> {
    let (vm, plans, mut states) = (
        record.id(),
        backups::plans_of(view, record),
        points::of(view, record.id()).backups,
    );
    let blank = api::BackupState {
        vm_id: vm.to_string(),
        vm_name: record.spec().name.to_string(),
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
            .map(|failure| format!("its test has failed: {}", failure.text));
        Some(api::BackupState {
            target: target.to_string(),
            plan: plan.unwrap_or_default(),
            last_at_ms: state.last.map_or(0, |last| last.created_at_ms),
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
    async fn change_backups(
        &self,
        decide: impl Fn(&ClusterView) -> Result<Transaction, ApiError> + Send + Sync,
    ) -> Result<Response<BackupSettings>, Status> {
        let backend = &self.place()?.backend;
        backend.change(|view| decide(view).map(Some)).await?;
        Ok(Response::new(backend.cache.read(targets::settings)))
    }
}

#[tonic::async_trait]
impl BackupService for Api {
    async fn add_backup_target(
        &self,
        request: Request<AddBackupTargetRequest>,
    ) -> Result<Response<AddBackupTargetResponse>, Status> {
        Ok(Response::new(
            targets::add(&self.backend(&request)?, request.into_inner()).await?,
        ))
    }

    async fn confirm_backup_key(
        &self,
        request: Request<ConfirmBackupKeyRequest>,
    ) -> Result<Response<api::BackupTarget>, Status> {
        let ConfirmBackupKeyRequest { name, key } = request.get_ref();
        self.change_backups(|view| targets::confirm(view, name, key)).await?;
        let (name, target) = self.place()?.backend.cache.read(|view| targets::find(view, name))?;
        Ok(Response::new(targets::shown(&name, &target)))
    }

    async fn remove_backup_target(
        &self,
        request: Request<RemoveBackupTargetRequest>,
    ) -> Result<Response<BackupSettings>, Status> {
        self.change_backups(|view| targets::remove(view, &request.get_ref().name))
            .await
    }

    async fn check_backup_target(
        &self,
        request: Request<CheckBackupTargetRequest>,
    ) -> Result<Response<Operation>, Status> {
        let (backend, request) = (self.backend(&request)?, request.into_inner());
        let choose = |view: &ClusterView| {
            let (target, _) = targets::find(view, &request.name)?;
            let work = RepositoryWork::Check {
                reads_data: request.reads_data,
            };
            // This server may be a witness.
            let hosts = peers::hosts(view).map(|(host, ..)| host);
            let host = hosts.min_by_key(|host| *host != backend.host).unwrap_or(backend.host);
            Ok((Task::Repository { target, work }, host))
        };
        Ok(Response::new(begin(&backend, &Asked::new("", "", &())?, choose).await?))
    }

    async fn set_backup_plan(&self, request: Request<api::BackupPlan>) -> Result<Response<BackupSettings>, Status> {
        self.change_backups(|view| targets::set_plan(view, request.get_ref()))
            .await
    }

    async fn delete_backup_plan(
        &self,
        request: Request<DeleteBackupPlanRequest>,
    ) -> Result<Response<BackupSettings>, Status> {
        self.change_backups(|view| targets::delete_plan(view, &request.get_ref().name))
            .await
    }

    async fn get_backup_settings(
        &self,
        request: Request<GetBackupSettingsRequest>,
    ) -> Result<Response<BackupSettings>, Status> {
        let backend = self.backend(&request)?;
        if backend.scope.is_limited() {
            return Err(ApiError::NeedsFullView("see the targets and plans of backups").into());
        }
        backend.catch_up().await?;
        Ok(Response::new(backend.cache.read(targets::settings)))
    }

    async fn list_backup_states(
        &self,
        request: Request<ListBackupStatesRequest>,
    ) -> Result<Response<ListBackupStatesResponse>, Status> {
        let (backend, id) = (self.backend(&request)?, &request.get_ref().id);
        backend.catch_up().await?;
        let mut states: Vec<api::BackupState> = backend.cache.read(|view| {
            let only = (!id.is_empty()).then(|| backend.find_vm(view, id)).transpose()?;
            let is_meant = |record: &&VmRecord| {
                let is_seen = backend.scope.sees(view, record.id()) && only.is_none_or(|only| only == record.id());
                is_seen && backups::is_worth_saving(record)
            };
            let problems = backups::problems(view, wall_ms());
            Ok::<_, ApiError>(
                view.vm_records()
                    .filter(is_meant)
                    .flat_map(|record| states_of(view, record, &problems))
                    .collect(),
            )
        })?;
        states.sort_by(|one, other| one.vm_name.cmp(&other.vm_name));
        Ok(Response::new(ListBackupStatesResponse { states }))
    }

    async fn create_backup(&self, request: Request<CreateBackupRequest>) -> Result<Response<Operation>, Status> {
        let (backend, mut request) = (self.backend(&request)?, request.into_inner());
        let asked = Asked::new("CreateBackup", &std::mem::take(&mut request.request_id), &request)?;
        let work = |view: &ClusterView| {
            let (target, _) = targets::find(view, &request.target)?;
            backend.scope.refuse_uncounted(view, "make backups")?;
            Ok(DiskWork::Backup { target, plan: None })
        };
        Ok(Response::new(begin_for(&backend, (&asked, &request.id), work).await?))
    }

    async fn list_backups(
        &self,
        request: Request<ListBackupsRequest>,
    ) -> Result<Response<ListBackupsResponse>, Status> {
        let (backend, request) = (self.backend(&request)?, request.into_inner());
        let (target, mut backups) = list(&backend, &request.target).await?;
        backend.cache.read(|view| {
            let id = request.id.as_str();
            let known = backend.find_vm(view, id).ok();
            // Also those of an earlier VM with this name.
            let is_meant = |backup: &Backup| {
                [String::new(), backup.name.clone(), backup.vm.to_string()]
                    .iter()
                    .any(|it| it == id)
            };
            let is_seen = |backup: &Backup| !backend.scope.is_limited() || backend.scope.sees(view, backup.vm);
            backups.retain(|backup| is_seen(backup) && (known == Some(backup.vm) || is_meant(backup)));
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

    async fn delete_backup(
        &self,
        request: Request<DeleteBackupRequest>,
    ) -> Result<Response<DeleteBackupResponse>, Status> {
        let (backend, request) = (self.backend(&request)?, request.into_inner());
        let (target, saved) = restore::describe(&backend, &request.target, &request.id).await?;
        let (vm, id) = (saved.backup.vm, saved.backup.id);
        let repository = targets::repository(&backend, &target)?;
        let deleted = async {
            Worker::start(&repository, Ask::Delete { id: id.clone() })
                .await?
                .done()
                .await
        };
        deleted.await.map_err(ApiError::from)?;
        let forget = |state: &mut BackupState| {
            state.last.take_if(|last| last.id == id);
            state.booted.take_if(|booted| booted.id == id);
        };
        let exists = |view: &ClusterView| points::of(view, vm).backups.contains_key(&target);
        backend
            .change(|view| Ok(exists(view).then(|| edit_state(view, vm, &target, forget))))
            .await?;
        Ok(Response::new(DeleteBackupResponse {}))
    }

    async fn test_backup(&self, request: Request<TestBackupRequest>) -> Result<Response<Operation>, Status> {
        let (backend, mut request) = (self.backend(&request)?, request.into_inner());
        let asked = Asked::new("TestBackup", &std::mem::take(&mut request.request_id), &request)?;
        let work = |view: &ClusterView| {
            let (target, _) = targets::find(view, &request.target)?;
            restore::last_backup(view, backend.find_vm(view, &request.id)?, &target)?;
            backend.scope.refuse_uncounted(view, "test backups")?;
            Ok(DiskWork::Test { target })
        };
        Ok(Response::new(begin_for(&backend, (&asked, &request.id), work).await?))
    }

    async fn restore_backup(&self, request: Request<RestoreBackupRequest>) -> Result<Response<Operation>, Status> {
        Ok(Response::new(
            restore::begin(&self.backend(&request)?, request.into_inner()).await?,
        ))
    }

    async fn restore_settings(
        &self,
        request: Request<RestoreSettingsRequest>,
    ) -> Result<Response<RestoreSettingsResponse>, Status> {
        Ok(Response::new(
            settings::restore(&self.backend(&request)?, &request.get_ref().name).await?,
        ))
    }
}
