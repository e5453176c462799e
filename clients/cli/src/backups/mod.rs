//! `plasmavmc backup`.

mod files;
mod plans;
mod site;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{
    AddBackupTargetRequest, AddBackupTargetResponse, AgentPolicy, BackupState, CheckBackupTargetRequest,
    ConfirmBackupKeyRequest, CreateBackupRequest, DeleteBackupRequest, GetBackupSettingsRequest,
    ListBackupStatesRequest, ListBackupsRequest, Operation, RemoveBackupTargetRequest, RestoreBackupRequest,
    StartVmRequest, TestBackupRequest, UpdateBackupTargetRequest, VmBackup,
};
use plasmavmc_types::{Reason, Temporary};

use crate::args::{
    BackupCommand, BackupSelector, BootMilestone, RepositoryAccessArgs, RestoreArgs, SftpArgs, TargetCommand,
    UpdateTargetArgs, WaitArgs,
};
use crate::context::Context;
use crate::failure::{ExitKind, Failure, operation_subject};
use crate::show::{age, backup_states_table, backups_table, now_ms, short_id, targets_table};
use crate::vms::{confirm, fetch_vm, read_text, snapshots, wait_for_milestone};
use crate::{password, progress};

pub async fn run(context: &Context, command: BackupCommand) -> Result<(), Failure> {
    let (client, screen) = (&context.client, &context.screen);
    match command {
        BackupCommand::Target(command) => run_target_command(context, command).await,
        BackupCommand::Plan(command) => plans::run(context, command).await,
        BackupCommand::Status => {
            let states = fetch_backup_states(context).await?;
            screen.print_list(&states, || backup_states_table(&states, screen.colours, now_ms()))
        }
        BackupCommand::Create { vms, all, target, wait } => {
            create_backups(context, vms, all, &target.target, wait).await
        }
        BackupCommand::List { vm, target } => {
            let backups = fetch_backups(context, vm.unwrap_or_default(), target.target).await?;
            screen.print_list(&backups, || backups_table(&backups, screen.colours, now_ms()))
        }
        BackupCommand::Test { vm, target, wait } => {
            let request = TestBackupRequest {
                id: vm.clone(),
                target: target.target,
                request_id: context.request_id(),
            };
            let operation = client.call(&format!("test the backup of vm {vm}"), request).await?;
            wait_and_report(context, operation, wait).await
        }
        BackupCommand::Restore(args) => restore(context, args).await,
        BackupCommand::Files { which, path } => files::list(context, &which, path).await,
        BackupCommand::Cp {
            which,
            path,
            destination,
        } => files::copy(context, &which, path, destination).await,
        BackupCommand::Open(which) => open_as_temporary_vm(context, &which).await,
        BackupCommand::TakeOver(args) => site::take_over(context, args).await,
        BackupCommand::Rehearse(args) => site::rehearse(context, args).await,
        BackupCommand::HandOver { vm, target, wait } => site::hand_over(context, vm, target.target, wait).await,
        BackupCommand::Reclaim(args) => site::reclaim(context, args).await,
        BackupCommand::Delete { backup, target, yes } => {
            if !yes {
                confirm(&format!("Permanently delete backup {backup}?"))?;
            }
            let request = DeleteBackupRequest {
                id: backup.clone(),
                target: target.target,
            };
            client.call_slow("delete the backup", request).await?;
            screen.print_note(&format!("deleted backup {backup}"));
            Ok(())
        }
    }
}

async fn wait_and_report(context: &Context, operation: Operation, wait: WaitArgs) -> Result<(), Failure> {
    progress::wait_or_detach(context, operation, wait, |ended| {
        format!("{}: {}", operation_subject(ended), ended.step)
    })
    .await
}

async fn fetch_backup_states(context: &Context) -> Result<Vec<BackupState>, Failure> {
    let request = ListBackupStatesRequest::default();
    Ok(context.call("get the backup status", request).await?.states)
}

async fn fetch_backups(context: &Context, id: String, target: String) -> Result<Vec<VmBackup>, Failure> {
    let request = ListBackupsRequest { id, target };
    Ok(context.client.call_slow("list the backups", request).await?.backups)
}

/// Continues after a failure, and fails at the end. With a single item, its failure is returned unchanged.
async fn for_each_vm<T>(
    context: &Context,
    items: Vec<(String, T)>,
    work: impl AsyncFn(&str, T) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let (is_single, mut failed) = (items.len() == 1, Vec::new());
    for (vm, item) in items {
        match work(&vm, item).await {
            Ok(()) => {}
            Err(failure) if is_single || failure.exit_kind() == ExitKind::Interrupted => return Err(failure),
            Err(failure) => {
                context.screen.print_error(&failure);
                failed.push(vm);
            }
        }
    }
    if failed.is_empty() {
        return Ok(());
    }
    let (message, exit_kind) = (format!("failed for {}", failed.join(", ")), ExitKind::Failed);
    Err(Failure::Backups { message, exit_kind })
}

async fn create_backups(
    context: &Context,
    mut vms: Vec<String>,
    all: bool,
    target: &str,
    wait: WaitArgs,
) -> Result<(), Failure> {
    if all {
        let names: BTreeSet<String> = fetch_backup_states(context)
            .await?
            .into_iter()
            .map(|state| state.vm_name)
            .collect();
        vms.extend(names);
    }
    let back_up = async |vm: &str, ()| {
        let request = CreateBackupRequest {
            id: vm.to_owned(),
            target: target.to_owned(),
            request_id: context.vm_request_id(vm),
        };
        match context.call(&format!("back up vm {vm}"), request).await {
            // It has never run.
            Err(Failure::Rejected { answer, .. }) if all && answer.is(Reason::NoDisks) => Ok(()),
            started => wait_and_report(context, started?, wait).await,
        }
    };
    for_each_vm(context, vms.into_iter().map(|vm| (vm, ())).collect(), back_up).await
}

/// The selected backup, and whether its VM still exists.
async fn find_backup(context: &Context, which: &BackupSelector) -> Result<(VmBackup, bool), Failure> {
    let vm = &which.vm;
    let backups = fetch_backups(context, vm.clone(), which.target.target.clone()).await?;
    let existing = match fetch_vm(context, "get the VM", vm).await {
        Err(failure) if failure.exit_kind() == ExitKind::NotFound => None,
        found => Some(found?.id),
    };
    let is_match = |backup: &VmBackup| {
        let id = which.backup.as_ref();
        id.is_none_or(|id| !id.is_empty() && backup.id.starts_with(id))
    };
    // An earlier VM may have had the same name.
    let exists = |backup: &VmBackup| existing.as_ref() == Some(&backup.vm_id);
    let best = backups.into_iter().filter(is_match).max_by_key(exists);
    let id = which.backup.as_ref().map(|id| format!(" {id}")).unwrap_or_default();
    let backup = best.ok_or_else(|| Failure::Backups {
        message: format!("backup{id} of {vm} not found: 'plasmavmc backup list' shows the available backups"),
        exit_kind: ExitKind::NotFound,
    })?;
    let id = short_id(&backup.id);
    let age = age(now_ms(), backup.created_at_ms);
    let exists = exists(&backup);
    context.print_note(&format!("backup {id} of {} is {age} old", backup.vm_name));
    Ok((backup, exists))
}

async fn restore(context: &Context, args: RestoreArgs) -> Result<(), Failure> {
    let (vm, (backup, exists)) = (&args.which.vm, find_backup(context, &args.which).await?);
    if exists && args.new_name.is_none() && !args.yes {
        let question = format!(
            "Replace the disks and snapshots of {vm} with this backup? (--as NAME restores to a new VM instead.)"
        );
        confirm(&question)?;
    }
    let request = RestoreBackupRequest {
        replaces: if exists { backup.vm_id } else { String::new() },
        host_is_dead: args.host_is_dead,
        id: backup.id,
        target: backup.target,
        new_name: args.new_name.unwrap_or_default(),
        host: args.host.unwrap_or_default(),
        start: args.start,
        live: args.live,
        request_id: context.request_id(),
        temporary: false,
        drop_affinity: args.drop_affinity,
        discard_undo: false,
    };
    let send = async |discard_undo| {
        let request = RestoreBackupRequest {
            discard_undo,
            ..request.clone()
        };
        context.client.call_slow(&format!("restore vm {vm}"), request).await
    };
    let operation = snapshots::send_replacement(args.discard_undo, args.yes, send).await?;
    progress::wait_or_detach(context, operation, args.wait, restored_message).await
}

/// Prints only the name of the temporary VM on standard output.
async fn open_as_temporary_vm(context: &Context, which: &BackupSelector) -> Result<(), Failure> {
    let (backup, _) = find_backup(context, which).await?;
    let name = format!("backup-{}", short_id(&backup.id));
    let vm = match fetch_vm(context, "get the VM", &name).await {
        Err(failure) if failure.exit_kind() == ExitKind::NotFound => {
            let request = RestoreBackupRequest {
                id: backup.id,
                target: backup.target,
                new_name: name.clone(),
                temporary: true,
                request_id: context.request_id(),
                ..RestoreBackupRequest::default()
            };
            let started = context.client.call_slow("open the backup", request).await?;
            context.print_note(&progress::wait_for_operation(context, started).await?.step);
            fetch_vm(context, "get the VM", &name).await?
        }
        open_already => open_already?,
    };
    let spec = vm.spec.clone().unwrap_or_default();
    if spec.labels.get(Temporary::OPENED_BACKUP_LABEL) != Some(&vm.id) {
        return Err(Failure::Usage(format!(
            "another VM named {name} already exists: rename it first"
        )));
    }
    // It may have been shut down since it was opened.
    if matches!(vm.state(), State::Stopped | State::Failed) {
        let start = StartVmRequest {
            id: vm.id.clone(),
            ..StartVmRequest::default()
        };
        let starting = context.call(&format!("start vm {name}"), start).await?;
        progress::wait_for_operation(context, starting).await?;
    }
    context.print_note(&format!(
        "  browse files:    plasmavmc guest exec {name} -- ls /etc\n  \
         copy a file:     plasmavmc guest cp {name}:/etc/fstab .\n  \
         without agent:   plasmavmc vm console {name}\n  \
         when done:       plasmavmc vm delete {name} --force"
    ));
    if spec.agent() != AgentPolicy::None {
        wait_for_milestone(context, &name, BootMilestone::Agent).await?;
    }
    context.print(&vm, || name.clone())
}

fn restored_message(ended: &Operation) -> String {
    format!("restored {}: {}", ended.vm_name, ended.step)
}

fn read_file(file: &Option<PathBuf>) -> Result<Option<String>, Failure> {
    file.as_deref().map(read_text).transpose()
}

fn read_credentials(url: &str, sftp: &SftpArgs) -> Result<BTreeMap<String, String>, Failure> {
    let mut credentials = BTreeMap::new();
    if url.starts_with("s3:") {
        for (name, variable) in [
            ("access_key_id", "AWS_ACCESS_KEY_ID"),
            ("secret_access_key", "AWS_SECRET_ACCESS_KEY"),
            ("region", "AWS_DEFAULT_REGION"),
        ] {
            credentials.extend(std::env::var(variable).map(|value| (name.to_owned(), value)));
        }
    }
    for (name, file) in [("ssh_key", &sftp.ssh_key), ("known_hosts", &sftp.known_hosts)] {
        credentials.extend(read_file(file)?.map(|text| (name.to_owned(), text)));
    }
    Ok(credentials)
}

fn explain_append_only(context: &Context) {
    context.print_note(
        "append-only keeps existing backups from being deleted. Whoever has the key can still add files that make \
         backups and restores fail, until you remove them on the backup server",
    );
}

async fn update_target(context: &Context, args: UpdateTargetArgs) -> Result<(), Failure> {
    let url = args.url.unwrap_or_default();
    let request = UpdateBackupTargetRequest {
        name: args.name,
        credentials: read_credentials(&url, &args.sftp)?,
        url,
        is_append_only: args.append_only,
        is_off_site: args.off_site,
        upload_mbit: args.upload_limit,
        force: args.force,
        watch: None,
        update_mask: None,
    };
    let target = context.client.call_slow("update the backup target", request).await?;
    if args.append_only == Some(true) {
        explain_append_only(context);
    }
    context.print_table(&[target], targets_table)
}

async fn add_target(
    context: &Context,
    name: String,
    url: String,
    access: RepositoryAccessArgs,
) -> Result<AddBackupTargetResponse, Failure> {
    if url.starts_with("sftp:") && access.sftp.known_hosts.is_none() {
        return Err(Failure::Usage(
            "SFTP requires --ssh-key and --known-hosts; get the host keys with 'ssh-keyscan HOST'".to_owned(),
        ));
    }
    let credentials = read_credentials(&url, &access.sftp)?;
    let key = read_file(&access.key_file)?.map(|key| key.trim().to_owned());
    if key.as_deref() == Some("") {
        return Err(Failure::Usage("the key file is empty".to_owned()));
    }
    let request = AddBackupTargetRequest {
        name,
        url,
        key: key.unwrap_or_default(),
        credentials,
        is_append_only: access.append_only,
        is_off_site: access.off_site,
        upload_mbit: access.upload_limit.unwrap_or(0),
        force: access.force,
    };
    let added = context.client.call_slow("add the backup target", request).await?;
    if access.append_only {
        explain_append_only(context);
    }
    Ok(added)
}

async fn run_target_command(context: &Context, command: TargetCommand) -> Result<(), Failure> {
    let (client, screen) = (&context.client, &context.screen);
    match command {
        TargetCommand::Add { name, url, access } => {
            let added = add_target(context, name.clone(), url, access).await?;
            if added.key.is_empty() {
                return screen.print_message(&added, || format!("added backup target {name}"));
            }
            screen.print_note(&format!(
                "Created backup target {name}. Its encryption key is shown only once:"
            ));
            screen.print_message(&added, || added.key.clone())?;
            screen.print_note(&format!(
                "If this cluster is lost, the backups cannot be read without this key. Store it \
                 outside the cluster, then run:\n  \
                 plasmavmc backup target confirm {name}\n  \
                 plasmavmc backup plan set nightly"
            ));
        }
        TargetCommand::Update(args) => update_target(context, args).await?,
        TargetCommand::Watch(args) => site::watch(context, args).await?,
        TargetCommand::Confirm { name } => {
            let key = password::read("Enter your saved copy of the key: ")?.trim().to_owned();
            client
                .call("confirm the key", ConfirmBackupKeyRequest { name, key })
                .await?;
            screen.print_note("key confirmed");
        }
        TargetCommand::List => {
            let settings = client.call("list backup targets", GetBackupSettingsRequest {}).await?;
            context.print_table(&settings.targets, targets_table)?;
        }
        TargetCommand::Check { name, read_data, wait } => {
            let request = CheckBackupTargetRequest {
                name,
                reads_data: read_data,
            };
            wait_and_report(context, client.call("check the backup target", request).await?, wait).await?;
        }
        TargetCommand::Remove { name, yes } => {
            if !yes {
                confirm(&format!(
                    "Remove backup target {name}? You will need your saved key to access its backups again."
                ))?;
            }
            client
                .call("remove the backup target", RemoveBackupTargetRequest { name })
                .await?;
            screen.print_note("removed the backup target; its repository is unchanged");
        }
    }
    Ok(())
}
