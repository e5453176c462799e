//! Removing a host from the cluster: first its vote, then everything stored about it.
//!
//! Must never: remove a host that may run a VM, or one that continues as if it were a member. Only the operator can
//! confirm that a silent host runs nothing; the removal is the durable record of that confirmation.

use chainfire::service::ClusterService as MemberService;
use plasmavmc_api::{ApiError, ClusterError, Member, find_host};
use plasmavmc_core::images::unstarted_clone;
use plasmavmc_core::view::{ClusterView, HeartbeatAges, Stored};
use plasmavmc_core::vms::visible;
use plasmavmc_core::vms::visible::HostState;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Key, Transaction, commit};
use plasmavmc_types::{Decision, HostId, HostRecord, Session};

use super::reachability;

/// The most VMs that a refusal names.
const MAX_LISTED_VMS: usize = 5;

pub async fn remove_host(place: &Member, host: &str, is_dead: bool) -> Result<(), ApiError> {
    let backend = &place.backend;
    backend.catch_up().await?;
    let candidate = backend.read_with_heartbeats(|view, heartbeat_ages| {
        check_removable(view, heartbeat_ages, backend.host, host, is_dead)
    })?;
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
    remove_raft_member(place, &address).await?;
    let decision = Decision {
        at_ms: wall_ms(),
        kind: "remove".to_owned(),
        vm: None,
        host: Some(id),
        text: match is_dead {
            true => format!("host {} was removed: an operator declared it dead", record.name()),
            false => format!("host {} was removed", record.name()),
        },
        evidence: Vec::new(),
    };
    let report = backend.read_view(|view| view.device_reports.get(&id).cloned());
    // Compare with the state in which the host was found dead, since that may have changed.
    let write = Transaction::new()
        .with_decision(decision)
        .expect(Key::HostRecord(id), candidate.record.revision)
        .expect_unchanged(Key::Session(id), candidate.session.as_ref())
        .delete(Key::HostRecord(id))
        .delete(Key::Session(id))
        .delete(Key::Heartbeat(id))
        .expect_unchanged(Key::DeviceReport(id), report.as_ref())
        .delete(Key::DeviceReport(id));
    let committed = commit(&*backend.kv, write).await?;
    backend.wait_for_revision(committed.revision).await?;
    tracing::info!(host = %record.name(), %id, "removed from the cluster");
    Ok(())
}

/// A host that may be removed, as it was read.
struct RemovableHost {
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
        .filter(|(_, vm)| {
            vm.placement
                .as_ref()
                .is_some_and(|placement| placement.value.host == id)
        })
        .map(|(vm, _)| view.vm_name(*vm))
        .collect();
    let state = visible::host(view, heartbeat_ages, id).state;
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

/// Removes the Raft member at this address, if there is one.
async fn remove_raft_member(place: &Member, address: &str) -> Result<(), ApiError> {
    use chainfire::proto::cluster_server::Cluster as _;
    let service = MemberService::new(place.node.clone());
    let refused = |status: tonic::Status| {
        let reason = status.message().to_owned();
        ApiError::from(ClusterError::Membership { reason })
    };
    let list = tonic::Request::new(chainfire::proto::MemberListRequest {});
    let members = service.member_list(list).await.map_err(refused)?.into_inner().members;
    let Some(member) = members.into_iter().find(|member| member.address == address) else {
        return Ok(());
    };
    let request = chainfire::proto::MemberRemoveRequest { member_id: member.id };
    service
        .member_remove(tonic::Request::new(request))
        .await
        .map_err(refused)?;
    Ok(())
}
