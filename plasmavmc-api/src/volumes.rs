//! `plasmavmc.VolumeService`. Volumes are files in the pools, so each host is asked for its own.
//!
//! Must never: delete a volume that a VM references.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use plasmavmc_core::access::scope::Scope;
use plasmavmc_core::pools::is_caretaker;
use plasmavmc_core::replicas::record::detached_volumes;
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::lifecycle::rejection;
use plasmavmc_core::vms::volumes::{VolumeOwner, owner_of};
use plasmavmc_proto::api::volume_service_server::VolumeService;
use plasmavmc_proto::api::{
    DeleteVolumeRequest, DeleteVolumeResponse, ListVolumesRequest, ListVolumesResponse, MoveVmDisksRequest, Operation,
    PoolVolume,
};
use plasmavmc_store::peers::{NodeRpcClient, call, vm_host_addresses};
use plasmavmc_types::{Address, PoolName, Reason, ShortName, VmId, Volume};
use tonic::{Code, Request, Response, Status};

use crate::caller::scope_of;
use crate::error::{ApiError, RpcResult, to_rpc_result};
use crate::vms::removed_volumes::holders;
use crate::{Api, Member, find_optional_host};

/// How long a host may take to scan its pools. Its own timeout for hung storage is shorter.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the [`FirstHost`] may take to remove a volume, which can take many commands. Less than a client waits.
const FIRST_DELETE_TIMEOUT: Duration = Duration::from_secs(25);

/// The server of a host.
#[derive(Debug)]
struct HostEndpoint {
    host: String,
    address: Address,
}

/// The hosts that may have volumes: this one, or all if none is named.
fn host_endpoints(view: &ClusterView, host: &str) -> Result<Vec<HostEndpoint>, ApiError> {
    let only = find_optional_host(view, host)?;
    let selected = vm_host_addresses(view).filter(|(id, ..)| only.is_none_or(|only| only == *id));
    let peers = selected.map(|(_, host, address)| HostEndpoint {
        host: host.to_string(),
        address: address.clone(),
    });
    Ok(peers.collect())
}

pub(crate) async fn list(
    member: &Member,
    scope: &Scope,
    request: ListVolumesRequest,
) -> Result<ListVolumesResponse, ApiError> {
    let backend = &member.backend;
    backend.catch_up().await?;
    if !request.pool.is_empty() {
        let pool = PoolName::new(request.pool.as_str())?;
        if !backend.read_view(|view| view.has_pool(&pool)) {
            return Err(ApiError::PoolNotFound(pool));
        }
    }
    let peers = backend.read_view(|view| host_endpoints(view, &request.host))?;
    let answers = peers.iter().map(|peer| {
        let request = request.clone();
        let ask = |mut server: NodeRpcClient| async move { server.list_volumes(request).await };
        call(&member.tls.client_config, &peer.address, RESPONSE_TIMEOUT, ask)
    });
    let answers = join_all(answers).await;
    // The records are read after the files: a file is created only after the record of its VM.
    backend.catch_up().await?;
    let mut listed = merge_listings(peers.into_iter().zip(answers));
    backend.read_view(|view| {
        let is_seen = |volume: &PoolVolume| listed_vm(volume).is_some_and(|vm| scope.can_see_vm(view, vm));
        listed.volumes.retain(|volume| !scope.is_limited() || is_seen(volume));
        listed
            .volumes
            .iter_mut()
            .for_each(|volume| annotate_owner(view, volume));
    });
    Ok(listed)
}

/// A volume that was removed from a VM and that no host lists, as `POOL/FILE`. So a host that is offline may have it.
pub async fn find_unlisted_volume(member: &Member) -> Result<Option<String>, ApiError> {
    let mut removed: Vec<(VmId, Volume)> = Vec::new();
    member.backend.read_view(|view| {
        for (id, _) in view.vms.iter().filter(|(_, vm)| !vm.is_deleted()) {
            let volumes = detached_volumes(view, *id).into_iter();
            removed.extend(volumes.filter(|it| !view.is_shared_pool(&it.pool)).map(|it| (*id, it)));
        }
    });
    if !removed.is_empty() {
        let listed = list(member, &Scope::All, ListVolumesRequest::default()).await?;
        removed.retain(|(vm, volume)| holders(&listed, *vm, volume).is_empty());
    }
    Ok(removed
        .first()
        .map(|(vm, volume)| format!("{}/{}", volume.pool, volume.file_name(*vm))))
}

/// The VM that a listed volume was created for.
fn listed_vm(volume: &PoolVolume) -> Option<VmId> {
    let parsed = match split_aside_name(&volume.pool, &volume.name) {
        Some((file, _)) => parse_aside_file(&volume.pool, file),
        None => parse_volume_file(&volume.pool, &volume.name),
    };
    parsed.map(|(_, vm)| vm)
}

/// Combines the answers of all hosts. Hosts that share a pool all report its volumes. Files that two hosts have moved
/// aside differ even if they have the same name, so each is listed and deleted as `FILE@HOST`.
fn merge_listings(
    answers: impl Iterator<Item = (HostEndpoint, Result<ListVolumesResponse, Status>)>,
) -> ListVolumesResponse {
    let mut volumes = BTreeMap::<(String, String), PoolVolume>::new();
    let (mut missing, mut missing_by_host) = (Vec::new(), BTreeMap::new());
    for (HostEndpoint { host, .. }, answer) in answers {
        let earlier = missing.len();
        match answer {
            Ok(listing) => {
                for mut volume in listing.volumes {
                    if volume.is_aside {
                        volume.name = format!("{}@{host}", volume.name);
                    }
                    let id = (volume.pool.clone(), volume.name.clone());
                    let (disk, size_mb, used_bytes) = (volume.disk.clone(), volume.size_mb, volume.used_bytes);
                    let known = volumes.entry(id).or_insert(volume);
                    if known.size_mb == 0 {
                        (known.size_mb, known.used_bytes) = (size_mb, used_bytes);
                    }
                    known.hosts.push(host.clone());
                    if !disk.is_empty() {
                        known.disk = disk;
                    }
                }
                missing.extend(listing.missing.into_iter().map(|why| format!("host {host}: {why}")));
            }
            Err(status) if status.code() == tonic::Code::Unavailable => {
                missing.push(format!("host {host} does not respond"))
            }
            Err(status) => missing.push(format!("host {host}: {}", status.message())),
        }
        missing_by_host.extend(missing.get(earlier).map(|why| (host, why.clone())));
    }
    ListVolumesResponse {
        volumes: volumes.into_values().collect(),
        missing,
        missing_by_host,
    }
}

/// Adds what the store knows about a volume.
fn annotate_owner(view: &ClusterView, volume: &mut PoolVolume) {
    if volume.is_aside {
        let name = listed_vm(volume).and_then(|vm| {
            let kept = view.kept_disks.get(&vm).map(|kept| &kept.value.vm_name);
            view.vm_record(vm).map(|record| &record.spec().name).or(kept)
        });
        volume.vm = name.map(ToString::to_string).unwrap_or_default();
        return;
    }
    let open = std::mem::take(&mut volume.disk);
    let Some((known, created_for)) = parse_volume_file(&volume.pool, &volume.name) else {
        return;
    };
    let kept = view.kept_disks.get(&created_for);
    let record = view.vm_record(created_for);
    volume.is_raw = kept.is_some_and(|kept| kept.value.raw_volumes.contains(&known))
        || record.is_some_and(|record| record.raw_volumes().contains(&known));
    match owner_of(view, &known, created_for) {
        VolumeOwner::Disk { vm, disk } => (volume.vm, volume.disk) = (vm.to_string(), disk.to_string()),
        VolumeOwner::UefiVars(vm) => (volume.vm, volume.disk) = (vm.to_string(), "UEFI variables".to_owned()),
        // The guest may keep a disk until the next start.
        VolumeOwner::Deleting(vm) | VolumeOwner::Detached(vm) => (volume.vm, volume.disk) = (vm.to_string(), open),
        VolumeOwner::Kept(kept) => {
            volume.vm = kept.vm_name.to_string();
            volume.kept_at_ms = kept.at_ms;
            volume.take_over.clone_from(&kept.options);
        }
        VolumeOwner::Unknown => {}
    }
}

/// The volume with this file, and the VM that it was created for.
pub fn parse_volume_file(pool: &str, file: &str) -> Option<(Volume, VmId)> {
    Volume::from_file_name(&PoolName::new(pool).ok()?, file)
}

/// The same for a file that was moved aside.
pub fn parse_aside_file(pool: &str, file: &str) -> Option<(Volume, VmId)> {
    Volume::from_aside_name(&PoolName::new(pool).ok()?, file)
}

/// The file and the host in the listed name of a file that was moved aside.
fn split_aside_name<'a>(pool: &str, name: &'a str) -> Option<(&'a str, &'a str)> {
    let (file, host) = name.split_once('@')?;
    (!host.is_empty() && parse_aside_file(pool, file).is_some()).then_some((file, host))
}

/// The host that has to delete a volume before the others are asked.
#[derive(Debug)]
enum FirstHost {
    /// Only its answer counts: to other hosts, an image that is being removed looks open in a program.
    Caretaker(String),
    /// The host of the VM from which the volume was removed. Only it knows whether the guest has released the disk, so
    /// that the other hosts may close their replicas of it, and only it can free the name.
    OfVm(String),
}

async fn delete(member: &Member, request: DeleteVolumeRequest) -> Result<(), ApiError> {
    let backend = &member.backend;
    backend.catch_up().await?;
    let aside = split_aside_name(&request.pool, &request.name);
    let (file, only_host) = aside.unwrap_or((request.name.as_str(), ""));
    let (peers, first, is_name_taken) = backend.read_view(|view| {
        if aside.is_none() {
            check_unused(view, &request)?;
        }
        let caretaker = caretaker_name(view, &request.pool).map(FirstHost::Caretaker);
        let first = caretaker.or_else(|| find_detached(view, &request).map(FirstHost::OfVm));
        let parsed = parse_volume_file(&request.pool, &request.name);
        let is_name_taken = parsed.is_some_and(|(volume, vm)| detached_volumes(view, vm).contains(&volume));
        Ok::<_, ApiError>((host_endpoints(view, only_host)?, first, is_name_taken))
    })?;
    let ask = |address: Address, limit: Duration| {
        let request = DeleteVolumeRequest {
            pool: request.pool.clone(),
            name: file.to_owned(),
        };
        let send = |mut server: NodeRpcClient| async move { server.delete_volume(request).await };
        async move { call(&member.tls.client_config, &address, limit, send).await }
    };
    delete_on_hosts(&request, peers, first, is_name_taken, ask).await
}

/// The name of the VM's host, if the volume of a request was removed from a VM. The status does not count: the volume
/// leaves it when that host has deleted its file, which is before the hosts of the replicas are asked.
pub fn find_detached(view: &ClusterView, request: &DeleteVolumeRequest) -> Option<String> {
    let (volume, vm) = parse_volume_file(&request.pool, &request.name)?;
    let stored = view.vms.get(&vm)?;
    let host = stored.host()?;
    // The file that a move is writing is in no specification yet.
    let is_move_target = stored.disk_move().is_some_and(|record| {
        let mut sources = record.sources.iter().filter_map(|disk| disk.own_volume());
        record.pool == volume.pool && sources.any(|source| source.volume == volume.volume)
    });
    let is_detached = !is_move_target && matches!(owner_of(view, &volume, vm), VolumeOwner::Detached(_));
    is_detached.then(|| view.host_name(host))
}

/// The name of the host that looks after a pool, if it has one.
fn caretaker_name(view: &ClusterView, pool: &str) -> Option<String> {
    let pool = PoolName::new(pool)
        .ok()
        .filter(|pool| view.pool_capabilities(pool).has_caretaker)?;
    let (_, host, _) = vm_host_addresses(view).find(|(id, ..)| is_caretaker(view, &pool, *id))?;
    Some(host.to_string())
}

async fn delete_on_hosts<F>(
    request: &DeleteVolumeRequest,
    mut peers: Vec<HostEndpoint>,
    first: Option<FirstHost>,
    is_name_taken: bool,
    ask: impl Fn(Address, Duration) -> F,
) -> Result<(), ApiError>
where
    F: Future<Output = Result<DeleteVolumeResponse, Status>>,
{
    let mut answers = Vec::new();
    if let Some(FirstHost::Caretaker(host) | FirstHost::OfVm(host)) = &first
        && let Some(index) = peers.iter().position(|peer| peer.host == *host)
    {
        let peer = peers.remove(index);
        let answer = ask(peer.address.clone(), FIRST_DELETE_TIMEOUT).await;
        match answer {
            Err(status) if status.code() == Code::FailedPrecondition => return Err(status.into()),
            Err(status) if status.code() != Code::NotFound => {
                let (name, why) = (&request.name, status.message());
                let message = format!(
                    "host {host} has to delete volume {name} first, and has not confirmed that ({why}). Try again"
                );
                return Err(rejection(Reason::HostsUnresponsive, message).into());
            }
            answer => answers.push((peer, answer)),
        }
    }
    // They are asked also after a caretaker, because the host of the VM must learn that the volume is gone.
    let others = peers.iter().map(|peer| ask(peer.address.clone(), RESPONSE_TIMEOUT));
    let others = join_all(others).await;
    if answers.is_empty() || !matches!(first, Some(FirstHost::Caretaker(_))) {
        answers.extend(peers.into_iter().zip(others));
    }
    match merge_delete_results(request, answers.into_iter()) {
        // The file was lost with a host, or moved aside. Only its name was left, which is free now.
        Err(ApiError::VolumeNotFound { unreachable_hosts, .. }) if is_name_taken && unreachable_hosts.is_empty() => {
            Ok(())
        }
        merged => merged,
    }
}

/// The deletion succeeds if at least one host had the volume.
fn merge_delete_results(
    request: &DeleteVolumeRequest,
    answers: impl Iterator<Item = (HostEndpoint, Result<DeleteVolumeResponse, Status>)>,
) -> Result<(), ApiError> {
    let (mut is_deleted, mut silent) = (false, Vec::new());
    for (HostEndpoint { host, .. }, answer) in answers {
        match answer {
            Ok(DeleteVolumeResponse {}) => is_deleted = true,
            Err(status) => match status.code() {
                Code::NotFound => {}
                Code::FailedPrecondition => return Err(status.into()),
                _ => silent.push(format!("host {host}: {}", status.message())),
            },
        }
    }
    match is_deleted {
        true => Ok(()),
        false => Err(not_found(request, silent)),
    }
}

pub fn not_found(request: &DeleteVolumeRequest, unreachable_hosts: Vec<String>) -> ApiError {
    let DeleteVolumeRequest { pool, name } = request;
    let volume = format!("{pool}/{name}");
    ApiError::VolumeNotFound {
        volume,
        unreachable_hosts,
    }
}

pub fn not_deletable_error(volume: &Volume, code: Code, why: String) -> ApiError {
    let volume = volume.clone();
    ApiError::VolumeNotDeletable { volume, code, why }
}

/// Refuses to delete a volume that a VM has, and says which command removes it.
pub fn check_unused(view: &ClusterView, request: &DeleteVolumeRequest) -> Result<(), ApiError> {
    let found = parse_volume_file(&request.pool, &request.name)
        .or_else(|| find_disk_volume(view, &request.pool, &request.name));
    let (volume, created_for) = found.ok_or_else(|| not_found(request, Vec::new()))?;
    let why = match owner_of(view, &volume, created_for) {
        VolumeOwner::Disk { vm, disk } => {
            format!("it is disk {disk} of VM {vm}. Remove the disk from the VM, or delete the VM")
        }
        VolumeOwner::UefiVars(vm) => {
            format!("it holds the UEFI variables of VM {vm}, which needs them to boot. It is deleted with the VM")
        }
        VolumeOwner::Deleting(vm) => format!("VM {vm} is still being deleted: wait for the deletion to finish"),
        VolumeOwner::Detached(_) | VolumeOwner::Kept(_) | VolumeOwner::Unknown => return Ok(()),
    };
    Err(not_deletable_error(&volume, Code::FailedPrecondition, why))
}

/// Finds a VM's disk by volume name. Users omit the VM id that is part of the file name.
fn find_disk_volume(view: &ClusterView, pool: &str, volume: &str) -> Option<(Volume, VmId)> {
    let volume = Volume {
        pool: PoolName::new(pool).ok()?,
        volume: ShortName::new(volume).ok()?,
    };
    let is_owner = |vm: &VmId| matches!(owner_of(view, &volume, *vm), VolumeOwner::Disk { .. });
    let vm = view.vms.keys().copied().find(is_owner)?;
    Some((volume, vm))
}

#[tonic::async_trait]
impl VolumeService for Api {
    async fn move_vm_disks(&self, request: Request<MoveVmDisksRequest>) -> RpcResult<Operation> {
        Ok(tonic::Response::new(
            crate::backups::submit::move_disks(&self.backend(&request)?, request.into_inner()).await?,
        ))
    }

    async fn list_volumes(&self, request: Request<ListVolumesRequest>) -> RpcResult<ListVolumesResponse> {
        let scope = scope_of(&request);
        to_rpc_result(list(&*self.member()?, &scope, request.into_inner()).await)
    }

    async fn delete_volume(&self, request: Request<DeleteVolumeRequest>) -> RpcResult<DeleteVolumeResponse> {
        delete(&*self.member()?, request.into_inner()).await?;
        Ok(Response::new(DeleteVolumeResponse {}))
    }
}

#[cfg(test)]
mod tests {
    use plasmavmc_core::stored::Entry;
    use plasmavmc_store::samples::{host_id, short_name, vm_id, vm_record};
    use plasmavmc_types::{Disk, DiskLocation, Placement};

    use super::*;

    fn answers<T>(given: Vec<(&str, Result<T, Status>)>) -> Vec<(HostEndpoint, Result<T, Status>)> {
        let peer = |host: &str| HostEndpoint {
            host: host.to_owned(),
            address: "h1:50052".parse().unwrap(),
        };
        given.into_iter().map(|(host, answer)| (peer(host), answer)).collect()
    }

    #[test]
    fn what_hosts_share_is_listed_once_and_a_host_that_is_silent_is_named() {
        let listing = |missing: &[&str]| {
            let volume = PoolVolume {
                pool: "nas".to_owned(),
                name: "root.7".to_owned(),
                ..PoolVolume::default()
            };
            Ok(ListVolumesResponse {
                volumes: vec![volume],
                missing: missing.iter().map(ToString::to_string).collect(),
                ..Default::default()
            })
        };
        let silent = Err(Status::unavailable("it is off"));
        let listed = merge_listings(
            answers(vec![
                ("h1", listing(&[])),
                ("h2", listing(&["a pool hangs"])),
                ("h3", silent),
            ])
            .into_iter(),
        );
        assert_eq!(listed.volumes.len(), 1);
        assert_eq!(listed.volumes[0].hosts, ["h1", "h2"]);
        assert_eq!(listed.missing, ["host h2: a pool hangs", "host h3 does not respond"]);
        let is_missing = ["h1", "h2", "h3", "h"].map(|host| listed.missing_by_host.contains_key(host));
        assert_eq!(is_missing, [false, true, true, false]);
    }

    #[test]
    fn files_that_two_hosts_have_moved_aside_are_listed_apart_with_their_vm() {
        let mut view = ClusterView::default();
        view.put(vm_record(1).into(), 1);
        let file = format!("root.{}.aside-1", vm_id(1));
        let listing = || {
            let volume = PoolVolume {
                pool: "default".to_owned(),
                name: file.clone(),
                is_aside: true,
                ..PoolVolume::default()
            };
            Ok(ListVolumesResponse {
                volumes: vec![volume],
                ..Default::default()
            })
        };
        let listed = merge_listings(answers(vec![("h1", listing()), ("h2", listing())]).into_iter());
        assert_eq!(listed.volumes.len(), 2);
        for (mut volume, host) in listed.volumes.into_iter().zip(["h1", "h2"]) {
            annotate_owner(&view, &mut volume);
            assert_eq!((volume.vm.as_str(), volume.disk.as_str()), ("vm-1", ""));
            assert_eq!(split_aside_name("default", &volume.name), Some((file.as_str(), host)));
        }
        // Neither a disk nor all hosts can be named in this way.
        for name in [format!("root.{}@h1", vm_id(1)), format!("{file}@")] {
            assert_eq!(split_aside_name("default", &name), None);
        }
    }

    #[test]
    fn a_disk_that_the_guest_keeps_is_not_called_removed() {
        let mut view = ClusterView::default();
        view.put(vm_record(1).into(), 1);
        let listing = |disk: &str| {
            let volume = PoolVolume {
                pool: "nas".to_owned(),
                name: format!("data.{}", vm_id(1)),
                disk: disk.to_owned(),
                ..PoolVolume::default()
            };
            Ok(ListVolumesResponse {
                volumes: vec![volume],
                ..Default::default()
            })
        };
        for (on_second, expected) in [("disk1", "disk1"), ("", "")] {
            let mut listed = merge_listings(answers(vec![("h1", listing("")), ("h2", listing(on_second))]).into_iter());
            annotate_owner(&view, &mut listed.volumes[0]);
            let PoolVolume { vm, disk, .. } = &listed.volumes[0];
            assert_eq!((vm.as_str(), disk.as_str()), ("vm-1", expected));
        }
    }

    #[test]
    fn a_volume_is_deleted_if_one_host_had_it() {
        let check = |given: Vec<Result<DeleteVolumeResponse, Status>>, expected: Option<(Code, &str)>| {
            let request = DeleteVolumeRequest {
                pool: "nas".to_owned(),
                name: "root.7".to_owned(),
            };
            let given = given.into_iter().map(|answer| ("h1", answer)).collect();
            let found = merge_delete_results(&request, answers(given).into_iter()).map_err(Status::from);
            match (found, expected) {
                (Ok(()), None) => {}
                (Err(status), Some((code, words))) => {
                    assert_eq!(status.code(), code, "{status:?}");
                    assert!(status.message().contains(words), "{status:?}");
                }
                (found, _) => panic!("{found:?}"),
            }
        };
        let absent = || Err(Status::not_found("it is not here"));
        let silent = || Err(Status::unavailable("it is off"));
        let used = || Err(Status::failed_precondition("a QEMU has it open"));
        check(vec![absent(), Ok(DeleteVolumeResponse {}), silent()], None);
        check(vec![absent()], Some((Code::NotFound, "volume nas/root.7 not found")));
        let unsure = (Code::FailedPrecondition, "might exist on others (host h1: it is off)");
        check(vec![absent(), silent()], Some(unsure));
        check(vec![used()], Some((Code::FailedPrecondition, "a QEMU has it open")));
    }

    /// Deletes a volume on h1 and h2, which answer with these codes. Returns the success, and who was asked in turn.
    async fn delete_with(first: FirstHost, is_name_taken: bool, [on_h1, on_h2]: [Code; 2]) -> (bool, String) {
        let peer = |host: &str| HostEndpoint {
            host: host.to_owned(),
            address: format!("{host}:1").parse().unwrap(),
        };
        let asked = std::cell::RefCell::new(Vec::new());
        let ask = |address: Address, _: Duration| {
            let host = address.as_str()[..2].to_owned();
            let code = if host == "h1" { on_h1 } else { on_h2 };
            asked.borrow_mut().push(host);
            std::future::ready(match code {
                Code::Ok => Ok(DeleteVolumeResponse {}),
                code => Err(Status::new(code, "no")),
            })
        };
        let (request, peers) = (DeleteVolumeRequest::default(), vec![peer("h1"), peer("h2")]);
        let deleted = delete_on_hosts(&request, peers, Some(first), is_name_taken, ask).await;
        (deleted.is_ok(), asked.into_inner().join(" "))
    }

    #[tokio::test]
    async fn the_caretaker_deletes_a_volume_and_only_then_the_others_are_told() {
        for (code, is_deleted, asked) in [(Code::Ok, true, "h2 h1"), (Code::FailedPrecondition, false, "h2")] {
            let first = FirstHost::Caretaker("h2".to_owned());
            let found = delete_with(first, false, [Code::FailedPrecondition, code]).await;
            assert_eq!(found, (is_deleted, asked.to_owned()), "{code:?}");
        }
    }

    #[tokio::test]
    async fn replicas_of_a_removed_disk_are_deleted_only_after_the_host_of_its_vm_has_agreed() {
        for (code, is_name_taken, is_deleted, asked) in [
            (Code::Ok, true, true, "h2 h1"),
            (Code::NotFound, true, true, "h2 h1"),
            (Code::NotFound, false, false, "h2 h1"),
            (Code::FailedPrecondition, true, false, "h2"),
            (Code::Unavailable, true, false, "h2"),
        ] {
            let first = FirstHost::OfVm("h2".to_owned());
            let found = delete_with(first, is_name_taken, [Code::NotFound, code]).await;
            assert_eq!(found, (is_deleted, asked.to_owned()), "{code:?}");
        }
    }

    #[test]
    fn a_removed_disk_is_still_detached_when_no_status_names_it() {
        let mut view = ClusterView::default();
        view.put(vm_record(1).into(), 1);
        view.put(Entry::Placement(vm_id(1), Placement::first(host_id(1))), 2);
        for (volume, expected) in [("data", true), ("uefi-vars", false)] {
            let request = DeleteVolumeRequest {
                pool: "nas".to_owned(),
                name: format!("{volume}.{}", vm_id(1)),
            };
            assert_eq!(find_detached(&view, &request).is_some(), expected, "{volume}");
        }
    }

    #[test]
    fn a_disk_of_a_vm_is_not_deleted_and_the_refusal_says_how_it_can_be() {
        let location = DiskLocation::Volume {
            pool: PoolName::new("nas").unwrap(),
            volume: short_name("root"),
        };
        let spec = vm_record(1).spec().edit(|fields| {
            fields.disks = vec![Disk::new(short_name("disk0"), location, 8)];
        });
        let mut view = ClusterView::default();
        view.put(vm_record(1).with_spec(spec.unwrap()).unwrap().into(), 1);
        let check = |name: &str, expected: &str| {
            let request = DeleteVolumeRequest {
                pool: "nas".to_owned(),
                name: name.to_owned(),
            };
            let found = check_unused(&view, &request).map_err(|error| error.to_string());
            let found = found.err().unwrap_or_default();
            assert!(
                found.contains(expected) && found.is_empty() == expected.is_empty(),
                "{found}"
            );
        };
        let remedy = "Remove the disk from the VM";
        check(&format!("root.{}", vm_id(1)), remedy);
        check("root", remedy);
        check(&format!("data.{}", vm_id(1)), "");
        check(
            &format!("uefi-vars.{}", vm_id(1)),
            "it holds the UEFI variables of VM vm-1",
        );
        check(&format!("root.{}", vm_id(2)), "");
        check("data", "volume nas/data not found");
    }
}
