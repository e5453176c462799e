//! Adds, changes and shows backup targets.

use std::num::{NonZeroU32, NonZeroU64};
use std::path::{Component, Path};
use std::time::Duration;

use futures::future::join_all;
use plasmavmc_core::backups;
use plasmavmc_core::backups::targets::find_target;
use plasmavmc_core::pools::is_system_directory;
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::lifecycle::rejection;
use plasmavmc_proto::api;
use plasmavmc_proto::api::{AddBackupTargetRequest, AddBackupTargetResponse, BackupSettings};
use plasmavmc_proto::node::OpenRepositoryRequest;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Entry, Transaction, peers};
use plasmavmc_types::{Address, BackupTarget, Inventory, Reason, Repository, ShortName, TargetWatch};
use rand::distr::{Alphanumeric, SampleString};

use super::parse_name;
use super::plans::{MIN_INTERVAL_S, plan_to_api};
use crate::update_mask::{Update, maskable, paths};
use crate::{ApiError, Backend, LocalHost, Member};

maskable!(api::BackupWatch: max_age_s rehearse_every_s);

/// 190 bits.
const KEY_LENGTH: usize = 32;
/// Leaves time to answer a client with the default timeout.
const OPEN_TIMEOUT: Duration = Duration::from_secs(20);

pub fn repository(backend: &Backend, target: &str) -> Result<Repository, ApiError> {
    Ok(backend.read_view(|view| find_target(view, target))?.1.repository)
}

pub fn target_to_api(view: &ClusterView, name: &ShortName, target: &BackupTarget) -> api::BackupTarget {
    api::BackupTarget {
        name: name.to_string(),
        url: target.repository.redacted_url(),
        is_append_only: target.is_append_only,
        is_off_site: target.is_off_site,
        watch: target.watch.as_ref().map(watch_to_api),
        rehearsed_at_ms: target.rehearsal.as_ref().map_or(0, |it| it.at_ms),
        rehearsal_failure: target
            .rehearsal
            .as_ref()
            .and_then(|it| it.failure.clone())
            .unwrap_or_default(),
        upload_mbit: target.upload_mbit.map_or(0, NonZeroU32::get),
        is_key_confirmed: target.is_key_confirmed,
        problem: backups::target_problem(view, name, target).unwrap_or_default(),
    }
}

pub fn settings_to_api(view: &ClusterView) -> BackupSettings {
    BackupSettings {
        targets: view
            .backup_targets
            .iter()
            .map(|(name, target)| target_to_api(view, name, &target.value))
            .collect(),
        plans: view
            .backup_plans
            .iter()
            .map(|(name, stored)| plan_to_api(view, name, &stored.value))
            .collect(),
    }
}

pub async fn add(
    member: &Member,
    backend: &Backend,
    request: AddBackupTargetRequest,
) -> Result<AddBackupTargetResponse, ApiError> {
    let (name, is_given) = (parse_name("name", &request.name)?, !request.key.is_empty());
    let repository = Repository {
        url: request.url,
        key: if is_given {
            request.key
        } else {
            Alphanumeric.sample_string(&mut rand::rng(), KEY_LENGTH)
        },
        credentials: request.credentials,
    };
    // A repeated request changes nothing.
    let check = |view: &ClusterView| match view.backup_targets.get(&name) {
        Some(existing) if existing.value.repository != repository => {
            let message = format!("backup target {name} already exists: choose another name, or update that target");
            Err(ApiError::from(rejection(Reason::TargetExists, message)))
        }
        existing => Ok(existing.is_none()),
    };
    backend.catch_up().await?;
    let is_new = backend.read_view(check)?;
    ensure_repository(&*member.local, &repository, is_given).await?;
    if !request.force {
        check_other_hosts(member, &repository, !is_given).await?;
    }
    if is_new {
        prepare_vms(&*member.local, backend, &name, &repository, is_given).await?;
    }
    let target = BackupTarget {
        repository: repository.clone(),
        is_append_only: request.is_append_only,
        is_off_site: request.is_off_site,
        upload_mbit: NonZeroU32::new(request.upload_mbit),
        is_key_confirmed: is_given,
        pruned_at_ms: wall_ms(),
        checked_at_ms: Some(wall_ms()),
        ..BackupTarget::default()
    };
    let store = |view: &ClusterView| {
        Ok(check(view)?.then(|| Transaction::new().create(Entry::BackupTarget(name.clone(), target.clone()))))
    };
    backend.change(store).await?;
    Ok(AddBackupTargetResponse {
        target: backend.read_view(|view| Some(target_to_api(view, &name, &view.backup_targets.get(&name)?.value))),
        key: if is_given { String::new() } else { repository.key },
    })
}

/// Comes before the target is stored, so that the first look into it finds the VMs that were taken from this cluster.
async fn prepare_vms(
    host: &dyn LocalHost,
    backend: &Backend,
    name: &ShortName,
    repository: &Repository,
    has_existed: bool,
) -> Result<(), ApiError> {
    let vms = backend.read_view(|view| Vec::from_iter(view.vms.keys().copied()));
    let inventory = if has_existed && !vms.is_empty() {
        host.list_backups(repository).await?
    } else {
        Inventory::default()
    };
    for vm in vms {
        let prepare = |view: &ClusterView| backups::transfer::prepare_for_target(view, &inventory, vm, name);
        if backend.read_view(prepare).is_some() {
            backend.change(|view| Ok(prepare(view))).await?;
        }
    }
    Ok(())
}

fn watch_to_api(watch: &TargetWatch) -> api::BackupWatch {
    api::BackupWatch {
        max_age_s: watch.max_age_s.get(),
        rehearse_every_s: watch.rehearse_every_s.map_or(0, NonZeroU64::get),
    }
}

fn parse_watch(watch: api::BackupWatch) -> Result<Option<TargetWatch>, ApiError> {
    if (1..MIN_INTERVAL_S).contains(&watch.max_age_s) {
        return Err(ApiError::invalid_field(
            "watch.max_age_s",
            "must be at least one minute",
        ));
    }
    if (1..3600).contains(&watch.rehearse_every_s) {
        return Err(ApiError::invalid_field(
            "watch.rehearse_every_s",
            "must be at least one hour",
        ));
    }
    Ok(NonZeroU64::new(watch.max_age_s).map(|max_age_s| TargetWatch {
        max_age_s,
        rehearse_every_s: NonZeroU64::new(watch.rehearse_every_s),
        overdue: None,
    }))
}

pub async fn update(
    member: &Member,
    backend: &Backend,
    request: api::UpdateBackupTargetRequest,
) -> Result<api::BackupTarget, ApiError> {
    backend.catch_up().await?;
    let (name, old) = backend.read_view(|view| find_target(view, &request.name))?;
    let watch = request
        .watch
        .map(|watch| Update::new(watch, paths!(request)))
        .transpose()?;
    let mut repository = old.repository.clone();
    repository.credentials.extend(request.credentials);
    repository.credentials.retain(|_, value| !value.is_empty());
    if !request.url.is_empty() {
        repository.url = request.url;
    }
    if repository != old.repository {
        ensure_repository(&*member.local, &repository, true).await?;
        if !request.force {
            check_other_hosts(member, &repository, false).await?;
        }
    }
    let store = |view: &ClusterView| {
        let (_, mut target) = find_target(view, name.as_str())?;
        if ![&old.repository, &repository].contains(&&target.repository) {
            return Err(rejection(
                Reason::Contended,
                format!("backup target {name} was changed meanwhile: try again"),
            )
            .into());
        }
        target.repository = repository.clone();
        target.is_append_only = request.is_append_only.unwrap_or(target.is_append_only);
        target.is_off_site = request.is_off_site.unwrap_or(target.is_off_site);
        target.upload_mbit = request.upload_mbit.map_or(target.upload_mbit, NonZeroU32::new);
        if let Some(update) = &watch {
            let stored = target.watch.as_ref().map_or(update.given, watch_to_api);
            target.watch = parse_watch(update.apply_to(stored))?;
        }
        let shown = target_to_api(view, &name, &target);
        Ok((
            Some(backups::edit_target(view, &name, Transaction::new(), |it| *it = target)),
            shown,
        ))
    };
    backend.change_returning(store).await
}

/// An admin of the cluster is not root on its hosts, and so must not make them write into their own system.
pub(crate) fn check_directory(url: &str) -> Result<(), ApiError> {
    let directory = Path::new(url);
    if !directory.is_absolute() {
        return Ok(());
    }
    let goes_up = directory.components().any(|part| part == Component::ParentDir);
    if goes_up || directory.parent().is_none() || is_system_directory(directory) {
        let problem = "must not contain '..' or be in a system directory: choose one below /mnt or /srv";
        return Err(ApiError::invalid_field("url", problem));
    }
    Ok(())
}

async fn ensure_repository(host: &dyn LocalHost, repository: &Repository, has_key: bool) -> Result<(), ApiError> {
    check_directory(&repository.url)?;
    // A given key implies an existing repository. A typo must not create an empty one.
    let opened = if has_key {
        host.open_repository(repository).await
    } else {
        host.create_repository(repository).await
    };
    match opened {
        Err(ApiError::Rejected(refusal)) if refusal.reason == Reason::WrongKey && !has_key => {
            let message = format!(
                "a repository already exists at {}: specify its key",
                repository.redacted_url()
            );
            Err(rejection(Reason::WrongKey, message).into())
        }
        opened => opened,
    }
}

/// Each host backs up its own VMs, so each must find the repository that this one has opened.
async fn check_other_hosts(member: &Member, repository: &Repository, was_created: bool) -> Result<(), ApiError> {
    let hosts: Vec<(String, Address)> = member.backend.read_view(|view| {
        let hosts = peers::vm_host_addresses(view);
        let others = hosts.filter(|(id, ..)| *id != member.backend.host && view.open_session_epoch(*id).is_some());
        others
            .map(|(_, host, address)| (host.to_string(), address.clone()))
            .collect()
    });
    let answers = hosts.iter().map(|(_, address)| {
        let Repository { url, key, credentials } = repository.clone();
        let request = OpenRepositoryRequest { url, key, credentials };
        let ask = |mut server: peers::NodeRpcClient| async move { server.open_repository(request).await };
        peers::call(&member.tls.client_config, address, OPEN_TIMEOUT, ask)
    });
    let answers = join_all(answers).await.into_iter().zip(&hosts);
    let failed: Vec<_> = answers
        .filter_map(|(answer, (host, _))| Some((host.as_str(), answer.err()?)))
        .collect();
    let Some((_, first)) = failed.first() else {
        return Ok(());
    };
    let names: Vec<&str> = failed.iter().map(|(host, _)| *host).collect();
    let mut message = format!(
        "the backup target was not saved, because it cannot be opened on {}: {}",
        names.join(", "),
        first.message()
    );
    // Nobody has seen the key of a new repository, so it would be in the way of the next attempt.
    if was_created && let Err(error) = member.local.discard_repository(repository).await {
        let url = repository.redacted_url();
        message = format!("{message}. Before you try again, delete the empty repository at {url} ({error})");
    }
    Err(rejection(Reason::TargetUnreachable, message).into())
}
