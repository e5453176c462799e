//! Removing a host from the cluster: first everything stored about it, then its member of the store. Only the first step
//! compares, and the second cannot be undone. A removal that ends between them is completed by repeating it.
//!
//! Must never: remove a host that may run a VM, or one that continues as if it were a member. Only the operator can
//! confirm that a silent host runs nothing; the removal is the durable record of that confirmation.

use chainfire::proto::cluster_server::Cluster as _;
use chainfire::service::ClusterService as MemberService;
use plasmavmc_api::volumes::find_unlisted_volume;
use plasmavmc_api::{ApiError, ClusterError, Member, find_host};
use plasmavmc_core::failover::protection::has_quorum;
use plasmavmc_core::images::unstarted_clone;
use plasmavmc_core::view::{ClusterView, HeartbeatAges, Stored};
use plasmavmc_core::vms::visible;
use plasmavmc_core::vms::visible::HostState;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::peers::member_addresses;
use plasmavmc_store::{Key, Transaction, commit};
use plasmavmc_types::{Decision, HostId, HostRecord, Session};

use super::reachability;

/// The most VMs that a refusal names.
const MAX_LISTED_VMS: usize = 5;

pub async fn remove_host(place: &Member, host: &str, is_dead: bool) -> Result<(), ApiError> {
    match find_removable(place, host, is_dead).await {
        Ok(candidate) => remove_found(place, &candidate, is_dead).await,
        Err(not_found @ ApiError::HostNotFound(_)) => match leftover_member(place, host).await? {
            Some(member) => remove_raft_member(place, &member).await,
            None => Err(not_found),
        },
        Err(refusal) => Err(refusal),
    }
}

pub(super) async fn find_removable(place: &Member, host: &str, is_dead: bool) -> Result<RemovableHost, ApiError> {
    let backend = &place.backend;
    backend.catch_up().await?;
    let candidate = backend.read_with_heartbeats(|view, heartbeat_ages| {
        check_removable(view, heartbeat_ages, backend.host, host, is_dead)
    })?;
    let record = &candidate.record.value;
    if !is_dead
        && !record.is_witness()
        && let Some(volume) = find_unlisted_volume(place).await?
    {
        let host = record.name().to_string();
        let vms = format!("possibly the only copy of volume {volume}, which was removed from its VM");
        let remedy = "with this host online, delete the volume, or migrate the VM there and add the volume to it again";
        return Err(ClusterError::HostHasVms { host, vms, remedy }.into());
    }
    Ok(candidate)
}

pub(super) async fn remove_found(place: &Member, candidate: &RemovableHost, is_dead: bool) -> Result<(), ApiError> {
    let backend = &place.backend;
    let (id, record) = (candidate.record.value.id(), &candidate.record.value);
    let address = record.cluster_address().map(ToString::to_string).unwrap_or_default();
    if record.is_witness()
        && !reachability::reachable_members(&place.node, std::slice::from_ref(&address))
            .await
            .is_empty()
    {
        let host = record.name().to_string();
        return Err(ClusterError::HostAlive { host }.into());
    }
    let mut members = raft_members(place).await?;
    check_quorum_without(place, &members, &address).await?;
    members.retain(|member| member.address == address);
    let text = match is_dead {
        true => format!("host {} was removed: an operator declared it dead", record.name()),
        false => format!("host {} was removed", record.name()),
    };
    let decision = Decision::new(wall_ms(), "remove", None, Some(id), text);
    let report = backend.read_view(|view| view.device_reports.get(&id).cloned());
    // Compare with the state in which the host was found dead, since that may have changed.
    let write = Transaction::new()
        .with_decision(decision)
        .expect(Key::HostRecord(id), candidate.record.revision)
        .expect_unchanged(Key::Session(id), candidate.session.as_ref())
        .delete(Key::HostRecord(id))
        .delete(Key::Session(id))
        .delete(Key::Closing(id))
        .delete(Key::Heartbeat(id))
        .expect_unchanged(Key::DeviceReport(id), report.as_ref())
        .delete(Key::DeviceReport(id));
    let committed = commit(&*backend.kv, write).await?;
    backend.wait_for_revision(committed.revision).await?;
    tracing::info!(host = %record.name(), %id, "removed from the cluster");
    for member in &members {
        remove_raft_member(place, member).await?;
    }
    Ok(())
}

/// A host that may be removed, as it was read.
pub(super) struct RemovableHost {
    record: Stored<HostRecord>,
    session: Option<Stored<Session>>,
}

fn check_removable(
    view: &ClusterView,
    heartbeat_ages: &HeartbeatAges,
    own: HostId,
    host: &str,
    is_dead: bool,
) -> Result<RemovableHost, ApiError> {
    let id = find_host(view, host)?;
    let host_view = view.hosts.get(&id).cloned().unwrap_or_default();
    let record = host_view
        .record
        .ok_or_else(|| ApiError::HostNotFound(host.to_owned()))?;
    let host = record.value.name().to_string();
    if id == own {
        return Err(ClusterError::CannotRemoveSelf { host }.into());
    }
    let placed: Vec<String> = view
        .vms
        .iter()
        .filter(|(_, vm)| vm.host() == Some(id))
        .map(|(vm, _)| view.vm_name(*vm))
        .collect();
    let state = match visible::host(view, heartbeat_ages, id).state {
        HostState::Silent if may_have_lease(view, heartbeat_ages, id) => HostState::Alive,
        state => state,
    };
    // If the operator confirms that the host is off permanently, none of its VMs runs there: they may start elsewhere.
    let is_dead = is_dead && state != HostState::Alive;
    if !placed.is_empty() && !is_dead {
        let more = placed.len().saturating_sub(MAX_LISTED_VMS);
        let mut vms = placed[..placed.len().min(MAX_LISTED_VMS)].join(", ");
        if more > 0 {
            vms = format!("{vms} and {more} more");
        }
        let remedy = match state {
            HostState::Alive => "first stop the VMs and drain the host, or delete them",
            _ => {
                "bring the host back online so that it can report their state; or, if it is permanently powered off, \
                 remove it as dead: the VMs then start on other hosts that can access their disks"
            }
        };
        return Err(ClusterError::HostHasVms { host, vms, remedy }.into());
    }
    if let Some(clone) = unstarted_clone(view).filter(|_| !is_dead) {
        let vms = format!("possibly the clone {}", clone.spec().name);
        let remedy = "with this host online and drained, start the clone once, or delete it";
        return Err(ClusterError::HostHasVms { host, vms, remedy }.into());
    }
    match (state, is_dead) {
        (HostState::Alive, _) => Err(ClusterError::HostAlive { host }.into()),
        (HostState::Silent, false) => Err(ClusterError::HostUnreachable { host }.into()),
        _ => Ok(RemovableHost {
            record,
            session: host_view.session,
        }),
    }
}

/// A server that the voters do not answer takes every host for silent.
fn may_have_lease(view: &ClusterView, heartbeat_ages: &HeartbeatAges, host: HostId) -> bool {
    let report = heartbeat_ages.voters.sessions.get(&host);
    let silent_ms = report.and_then(|report| report.silent_ms);
    view.open_session_epoch(host).is_some() && silent_ms < Some(view.timings().freeze_after_ms)
}

async fn raft_members(place: &Member) -> Result<Vec<chainfire::proto::Member>, ApiError> {
    let request = tonic::Request::new(chainfire::proto::MemberListRequest {});
    let listed = MemberService::new(place.node.clone()).member_list(request).await;
    let listed = listed.map_err(|status| ClusterError::Membership {
        reason: status.message().to_owned(),
    })?;
    Ok(listed.into_inner().members)
}

/// Refuses to remove a voter that the quorum depends on. The store would refuse as well, but only after the host has lost
/// its records.
async fn check_quorum_without(
    place: &Member,
    members: &[chainfire::proto::Member],
    address: &str,
) -> Result<(), ApiError> {
    let voters = members.iter().filter(|member| member.voter);
    let voters: Vec<String> = voters.map(|member| member.address.clone()).collect();
    let mut responding = reachability::reachable_members(&place.node, &voters).await;
    if !responding.remove(address) || has_quorum(voters.len() - 1, responding.len()) {
        return Ok(());
    }
    let reason = format!(
        "the server at {address} still votes, and only {} of the {} other voters respond. Bring the others back first",
        responding.len(),
        voters.len() - 1
    );
    Err(ClusterError::Membership { reason }.into())
}

/// The member of this name whose host was removed. One that responds may belong to a host that is changing its address.
async fn leftover_member(place: &Member, name: &str) -> Result<Option<chainfire::proto::Member>, ApiError> {
    let members = raft_members(place).await?;
    let found = place.backend.read_view(|view| {
        let has_host = |address: &str| member_addresses(view).any(|(.., known)| known.as_str() == address);
        members
            .into_iter()
            .find(|member| member.name == name && !has_host(&member.address))
    });
    let Some(member) = found else { return Ok(None) };
    let responding = reachability::reachable_members(&place.node, std::slice::from_ref(&member.address)).await;
    if !responding.is_empty() {
        return Err(ClusterError::HostAlive { host: member.name }.into());
    }
    Ok(Some(member))
}

async fn remove_raft_member(place: &Member, member: &chainfire::proto::Member) -> Result<(), ApiError> {
    let request = tonic::Request::new(chainfire::proto::MemberRemoveRequest { member_id: member.id });
    let removed = MemberService::new(place.node.clone()).member_remove(request).await;
    removed.map(drop).map_err(|status| {
        let (name, why) = (&member.name, status.message());
        let reason = format!(
            "the host was removed, but is still a member of the store: {why}. To finish, run: \
             plasmavmc cluster remove {name}"
        );
        ClusterError::Membership { reason }.into()
    })
}
