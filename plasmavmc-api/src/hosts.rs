//! `plasmavmc.HostService`.

use std::num::NonZeroU32;

use plasmavmc_core::devices;
use plasmavmc_core::failover::protection::{FailoverOutcome, has_quorum, simulate_failure};
use plasmavmc_core::migration::{balance, drain};
use plasmavmc_core::operations::{plans, shutdown};
use plasmavmc_core::view::{ClusterView, HeartbeatAges, Stored};
use plasmavmc_core::vms::lifecycle::{Rejection, rejection};
use plasmavmc_proto::api;
use plasmavmc_proto::api::host_service_server::HostService;
use plasmavmc_proto::api::prepare_host_shutdown_request::Vms;
use plasmavmc_proto::api::{
    ActivateHostRequest, DrainHostRequest, GetHostRequest, ListHostsRequest, ListHostsResponse,
    PrepareHostShutdownRequest,
};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::peers::NodeRpcClient;
use plasmavmc_store::{ClusterConfig, Key, SingletonId, Transaction};
use plasmavmc_types::{Departure, DeparturePolicy, HostId, HostMode, HostRecord, Session, Validator, WorkflowKind};
use plasmavmc_types::{Reason, ShortName, VmId};
use tonic::{Request, Response, Status};

use crate::backend::Backend;
use crate::error::{ApiError, ClusterError, RpcResult, to_rpc_result};
use crate::upgrade::{PeerStatus, peer_statuses};
use crate::workflow_call::WorkflowCall;
use crate::{Api, LocalHost, Member, find_host, power, show};

/// Asks a host about itself. Needs no quorum: it is also for clusters that do not work.
async fn ask_host<T, F>(
    member: &Member,
    backend: &Backend,
    name: &str,
    call: impl FnOnce(NodeRpcClient) -> F + Send,
) -> Result<T, ApiError>
where
    F: Future<Output = Result<Response<T>, Status>> + Send,
{
    const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(25);
    if backend.scope.is_limited() {
        return Err(Rejection::needs_all_vm_access("look into a host").into());
    }
    let host = backend.read_view(|view| find_host(view, name))?;
    member.call_host(host, None, TIMEOUT, call).await.map_err(|status| {
        let message = format!("host {name} does not respond: {}", status.message());
        rejection(Reason::HostUnresponsive, message).into()
    })
}

pub async fn list(backend: &Backend, stale: bool) -> Result<ListHostsResponse, ApiError> {
    backend.catch_up_unless_stale(stale).await?;
    let mut hosts: Vec<api::Host> = backend.read_with_heartbeats(|view, heartbeat_ages| {
        let ids = view.hosts.keys();
        ids.filter_map(|id| host_for_caller(backend, view, heartbeat_ages, *id))
            .collect()
    });
    hosts.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(ListHostsResponse { hosts })
}

pub(super) async fn get(backend: &Backend, host: &str) -> Result<api::Host, ApiError> {
    backend.catch_up().await?;
    get_cached(backend, host)
}

fn get_cached(backend: &Backend, host: &str) -> Result<api::Host, ApiError> {
    backend.read_with_heartbeats(|view, heartbeat_ages| {
        let id = find_host(view, host)?;
        host_for_caller(backend, view, heartbeat_ages, id).ok_or_else(|| ApiError::HostNotFound(host.to_owned()))
    })
}

async fn predict_host_loss(
    member: &Member,
    backend: &Backend,
    request: &api::PredictHostLossRequest,
) -> Result<api::PredictHostLossResponse, ApiError> {
    let mut voters = peer_statuses(member).await?;
    voters.retain(|peer| peer.is_voter);
    backend.read_with_heartbeats(|view, heartbeat_ages| {
        let lost = &match request.is_zone {
            true => hosts_of_zone(view, &request.id)?,
            false => vec![find_host(view, &request.id)?],
        };
        let online = voters.iter().filter(|peer| peer.has_joined && !lost.contains(&peer.host)).count();
        let fates = simulate_failure(view, heartbeat_ages, lost, (voters.len(), online)).into_iter();
        let predictions = fates
            .filter(|(vm, _)| backend.scope.can_see_vm(view, *vm))
            .map(|(vm, fate)| fate_to_api(view, lost, vm, fate))
            .map(|fate| api::VmFate {
                text: backend.scope.redact_text(view, &fate.text),
                ..fate
            });
        let mut vms: Vec<_> = predictions.collect();
        vms.sort_by(|one, other| one.vm.cmp(&other.vm));
        let warning = if has_quorum(voters.len(), online) {
            ""
        } else {
            "Quorum would be lost: no changes and no failover. Only unprotected VMs on the other hosts would keep running."
        }
        .to_owned();
        Ok(api::PredictHostLossResponse { vms, warning })
    })
}

fn hosts_of_zone(view: &ClusterView, zone: &str) -> Result<Vec<HostId>, Rejection> {
    let hosts = view
        .host_records()
        .filter(|record| record.zone().is_some_and(|it| it.as_str() == zone));
    let hosts: Vec<_> = hosts.map(HostRecord::id).collect();
    if hosts.is_empty() {
        let message = format!("no host is in zone {zone:?}: the list of hosts shows their zones");
        return Err(rejection(Reason::ZoneNotFound, message));
    }
    Ok(hosts)
}

async fn set_zone(backend: &Backend, request: &api::SetHostZoneRequest) -> Result<api::Host, ApiError> {
    let mut checks = Validator::new("request");
    let zone = Some(request.zone.as_str()).filter(|zone| !zone.is_empty());
    let zone = zone.and_then(|zone| checks.ok_or_record("zone", ShortName::new(zone)));
    checks.into_result(())?;
    update_record(backend, &request.id, |record, _, _| {
        Ok(record.clone().with_zone(zone.clone()))
    })
    .await
}

fn fate_to_api(view: &ClusterView, lost: &[HostId], vm: VmId, fate: FailoverOutcome) -> api::VmFate {
    let own = view.vms.get(&vm).and_then(|vm| vm.host());
    let (host, text) = match fate {
        FailoverOutcome::StartsOn(host) => (Some(host), "restarts within seconds".to_owned()),
        FailoverOutcome::StartsAfterNfsLease(host, why) => {
            let text = "restarts once the NFS server releases the locks of the failed host, after 90 s by default";
            (Some(host), format!("{text}: they are not revoked, because {why}"))
        }
        FailoverOutcome::Waits(why) => (None, format!("waits for its host: {why}")),
        FailoverOutcome::NoQuorum => (None, "does not run until quorum is restored".to_owned()),
        FailoverOutcome::LosesReplica => (own, "stays on its host, but loses its replica".to_owned()),
        FailoverOutcome::LosesDevices => (own, "stays on its host".to_owned()),
    };
    let devices = host.zip(view.vm_record(vm));
    let devices = devices.map(|(host, record)| devices::lost_with_hosts(view, record.spec(), lost, host));
    let lost_devices: Vec<String> = devices.into_iter().flatten().map(String::from).collect();
    api::VmFate {
        vm: view.vm_name(vm),
        host: host.map(|host| view.host_name(host)).unwrap_or_default(),
        text: lost_devices
            .iter()
            .fold(text, |text, name| format!("{text}, without device {name}")),
        lost_devices,
    }
}

/// The host as the caller sees it. The texts meant for its operators may name any VM.
fn host_for_caller(
    backend: &Backend,
    view: &ClusterView,
    heartbeat_ages: &HeartbeatAges,
    id: HostId,
) -> Option<api::Host> {
    let mut host = show::host(view, heartbeat_ages, id)?;
    if backend.scope.is_limited() {
        host.warnings.clear();
        host.limitations.clear();
        host.fence_reason.clear();
        return Some(host);
    }
    let leaving = drain::vm_states(view, heartbeat_ages, id, wall_ms())
        .into_iter()
        .map(|(vm, fate)| {
            let (state, text) = match fate {
                drain::DrainState::Migrating(step) => (api::leaving_vm::State::Migrates, step),
                drain::DrainState::Queued => (api::leaving_vm::State::Waits, String::new()),
                drain::DrainState::Blocked(why) => (api::leaving_vm::State::Stays, why),
            };
            let (vm, state) = (view.vm_name(vm), state.into());
            api::LeavingVm { vm, state, text }
        });
    host.leaving = leaving.collect();
    if view
        .hosts
        .get(&id)
        .is_some_and(|it| it.is_witness() || it.departure().is_some())
    {
        host.needed_by = shutdown::blocking_vms(view);
        host.killed_vms = shutdown::killed_vms(view, &[id]);
    }
    Some(host)
}

async fn plan_balance(backend: &Backend) -> Result<api::BalancePlan, ApiError> {
    if backend.scope.is_limited() {
        return Err(Rejection::needs_all_vm_access("balance the hosts").into());
    }
    backend.catch_up().await?;
    Ok(backend.read_with_heartbeats(|view, heartbeat_ages| {
        let moves = balance::propose_moves(view, heartbeat_ages)
            .into_iter()
            .map(|it| api::BalanceMove {
                vm: view.vm_name(it.vm),
                from: view.host_name(it.from),
                to: view.host_name(it.to),
                copies_disks: it.sends_disks,
                gain: it.reason,
            });
        api::BalancePlan {
            moves: moves.collect(),
            moves_per_hour: view.settings().balance_per_hour.map_or(0, NonZeroU32::get),
        }
    }))
}

async fn set_balancing(backend: &Backend, moves_per_hour: u32) -> Result<api::BalancePlan, ApiError> {
    let mut checks = Validator::new("balancing");
    checks.require_range("moves_per_hour", moves_per_hour, 0..=MAX_MOVES_PER_HOUR);
    checks.into_result(())?;
    let change = backend.change(|view| {
        let stored = view.config.get(&SingletonId).ok_or(ApiError::Starting)?;
        let next = ClusterConfig {
            balance_per_hour: NonZeroU32::new(moves_per_hour),
            ..stored.value.clone()
        };
        let write = Transaction::new().expect(Key::CONFIG, stored.revision);
        Ok((next != stored.value).then(|| write.put(next)))
    });
    change.await?;
    plan_balance(backend).await
}

/// Activating a host also cancels its prepared shutdown.
pub(super) async fn set_mode(
    backend: &Backend,
    host: &str,
    mode: HostMode,
    migrations: u8,
) -> Result<api::Host, ApiError> {
    update_record(backend, host, |record, _, _| {
        let next = record.with_mode(mode).with_parallel_migrations(migrations);
        let host = record.name().to_string();
        match mode {
            HostMode::Active => Ok(next.with_departure(None)),
            _ if record.is_witness() => Err(ClusterError::HostIsWitness { host }.into()),
            _ => Ok(next),
        }
    })
    .await
}

/// The default time for guests to power off.
const DEFAULT_SHUTDOWN_TIMEOUT_MS: u64 = 90_000;
/// The default time for VMs to migrate before that.
const DEFAULT_MIGRATION_TIMEOUT_MS: u64 = 60_000;
const MAX_MIGRATIONS: u32 = 16;
const MAX_MOVES_PER_HOUR: u32 = 60;
/// Guests need some time to power off.
const MIN_SHUTDOWN_TIMEOUT_MS: u64 = 1000;
const MAX_SHUTDOWN_TIMEOUT_MS: u64 = 24 * 3600 * 1000;

fn parse_timeout_ms(requested_ms: u64, checks: &mut Validator) -> u64 {
    let timeout_ms = match requested_ms {
        0 => DEFAULT_SHUTDOWN_TIMEOUT_MS,
        given => given,
    };
    checks.require_range(
        "timeout_ms",
        timeout_ms,
        MIN_SHUTDOWN_TIMEOUT_MS..=MAX_SHUTDOWN_TIMEOUT_MS,
    );
    timeout_ms
}

fn power_options(
    kind: WorkflowKind,
    host: Option<&str>,
    force: bool,
    timeout_ms: u64,
) -> Result<power::PowerOptions<'_>, ApiError> {
    let mut checks = Validator::new("shutdown request");
    let guest_timeout_ms = parse_timeout_ms(timeout_ms, &mut checks);
    Ok(checks.into_result(power::PowerOptions {
        kind,
        host,
        force,
        guest_timeout_ms,
    })?)
}

/// Makes the guests of this host power off, without the store.
async fn shut_down_locally(host: &dyn LocalHost, request: &PrepareHostShutdownRequest) -> Result<api::Host, Status> {
    let mut checks = Validator::new("shutdown request");
    let timeout_ms = parse_timeout_ms(request.timeout_ms, &mut checks);
    checks.require(request.id.is_empty(), "id", || "must be empty with `local`".to_owned());
    checks.into_result(()).map_err(ApiError::from)?;
    let executing = host.power_off_guests(wall_ms() + timeout_ms).await;
    let executing = executing.ok_or_else(|| Status::unavailable("this server has not reconnected to its VMs yet"))?;
    Ok(api::Host {
        vms: executing.try_into().unwrap_or(u32::MAX),
        ..api::Host::default()
    })
}

/// Makes the VMs of a host migrate or power off. They move to other hosts or wait for this one, until it boots again.
pub(super) async fn prepare_shutdown(
    backend: &Backend,
    peers: &[PeerStatus],
    request: PrepareHostShutdownRequest,
) -> Result<api::Host, ApiError> {
    let leaving = match request.vms() {
        Vms::Unspecified | Vms::Move => DeparturePolicy::Move,
        Vms::Stay => DeparturePolicy::Stay,
    };
    let mut checks = Validator::new("shutdown request");
    let timeout_ms = parse_timeout_ms(request.timeout_ms, &mut checks);
    let migrate_ms = request.migrate_ms.unwrap_or(DEFAULT_MIGRATION_TIMEOUT_MS);
    checks.require_range("migrate_ms", migrate_ms, 0..=MAX_SHUTDOWN_TIMEOUT_MS);
    checks.into_result(())?;
    let host = match request.id.as_str() {
        "" => backend.host.to_string(),
        named => named.to_owned(),
    };
    let now_ms = wall_ms();
    update_record(backend, &host, |record, session, view| {
        let session = session.filter(|session| session.value.is_open());
        // A witness runs no VMs, and may shut down at any time.
        if record.is_witness() {
            return Ok(record.clone());
        }
        let host = record.name().to_string();
        let session = session.ok_or(ClusterError::HostOffline { host })?;
        let instance = session.value.instance;
        let earlier = record.departure().filter(|it| it.instance == instance);
        // The shutdown of the operating system asks again, with its own settings.
        if earlier.is_some_and(|it| it.stage_ms > 0) {
            return Ok(record.clone());
        }
        let voters = || peers.iter().filter(|peer| peer.is_voter);
        let staying =
            voters().filter(|peer| peer.has_joined && peer.host != record.id() && view.departure(peer.host).is_none());
        let migrate_until_ms = match earlier {
            _ if leaving == DeparturePolicy::Stay || migrate_ms == 0 => 0,
            // Guests that were already asked to power off must not get a new migration window.
            Some(earlier) => earlier.migrate_until_ms,
            None => now_ms + migrate_ms,
        };
        let departure = Departure {
            instance,
            leaving,
            until_ms: now_ms.max(migrate_until_ms) + timeout_ms,
            migrate_until_ms,
            stage_ms: 0,
            ends_quorum: voters().count() > 1 && !has_quorum(voters().count(), staying.count()),
        };
        Ok(record.clone().with_departure(Some(departure)))
    })
    .await
}

/// Writes a new record of a host, decided on its stored data.
pub(super) async fn update_record(
    backend: &Backend,
    host: &str,
    next: impl Fn(&HostRecord, Option<&Stored<Session>>, &ClusterView) -> Result<HostRecord, ApiError> + Send + Sync,
) -> Result<api::Host, ApiError> {
    backend
        .change(|view| {
            let id = find_host(view, host)?;
            let current = view.hosts.get(&id);
            let record = current.and_then(|host| host.record.as_ref());
            let record = record.ok_or_else(|| ApiError::HostNotFound(host.to_owned()))?;
            let session = current.and_then(|host| host.session.as_ref());
            let next = next(&record.value, session, view)?;
            // Of two hosts that leave at the same time, the second has to see the first: it may end the quorum.
            let serialized = match view.get(&Key::CONFIG).filter(|_| next.departure().is_some()) {
                Some(config) => Transaction::new()
                    .expect(Key::CONFIG, config.revision)
                    .put(config.value),
                None => Transaction::new(),
            };
            let write = serialized
                .expect(Key::HostRecord(id), record.revision)
                .expect_unchanged(Key::Session(id), session);
            // A new revision makes the controller try the migrations again that have failed.
            Ok((record.value != next || next.parallel_migrations() > 0).then(|| write.put(next)))
        })
        .await?;
    get_cached(backend, host)
}

#[tonic::async_trait]
impl HostService for Api {
    async fn list_hosts(&self, request: Request<ListHostsRequest>) -> RpcResult<ListHostsResponse> {
        to_rpc_result(list(&self.backend(&request)?, request.get_ref().stale).await)
    }

    async fn get_host(&self, request: Request<GetHostRequest>) -> RpcResult<api::Host> {
        to_rpc_result(get(&self.backend(&request)?, &request.get_ref().id).await)
    }

    async fn predict_host_loss(
        &self,
        request: Request<api::PredictHostLossRequest>,
    ) -> RpcResult<api::PredictHostLossResponse> {
        to_rpc_result(predict_host_loss(&*self.member()?, &self.backend(&request)?, request.get_ref()).await)
    }

    async fn set_host_zone(&self, request: Request<api::SetHostZoneRequest>) -> RpcResult<api::Host> {
        to_rpc_result(set_zone(&self.backend(&request)?, request.get_ref()).await)
    }

    async fn get_host_telemetry(
        &self,
        request: Request<api::GetHostTelemetryRequest>,
    ) -> RpcResult<api::agent::Telemetry> {
        to_rpc_result(
            crate::telemetry::fetch_for_host(&*self.member()?, &self.backend(&request)?, &request.get_ref().id).await,
        )
    }

    async fn get_host_report(&self, request: Request<api::GetHostReportRequest>) -> RpcResult<api::HostReport> {
        let call =
            |mut server: NodeRpcClient| async move { server.get_report(api::GetHostReportRequest::default()).await };
        to_rpc_result(ask_host(&*self.member()?, &self.backend(&request)?, &request.get_ref().id, call).await)
    }

    async fn get_host_details(&self, request: Request<api::GetHostDetailsRequest>) -> RpcResult<api::HostDetails> {
        let call = |mut server: NodeRpcClient| async move {
            server.get_host_details(api::GetHostDetailsRequest::default()).await
        };
        to_rpc_result(ask_host(&*self.member()?, &self.backend(&request)?, &request.get_ref().id, call).await)
    }

    async fn check_host(&self, request: Request<api::CheckHostRequest>) -> RpcResult<api::HostChecks> {
        let call = |mut server: NodeRpcClient| async move { server.check_host(api::CheckHostRequest::default()).await };
        to_rpc_result(ask_host(&*self.member()?, &self.backend(&request)?, &request.get_ref().id, call).await)
    }

    async fn drain_host(&self, request: Request<DrainHostRequest>) -> RpcResult<api::Host> {
        let backend = self.backend(&request)?;
        let DrainHostRequest {
            id,
            maintenance,
            migrations,
        } = request.into_inner();
        let migrations = migrations.unwrap_or(drain::DEFAULT_PARALLELISM.into());
        let mut checks = Validator::new("drain");
        checks.require_range("migrations", migrations, 0..=MAX_MIGRATIONS);
        let migrations = checks
            .into_result(u8::try_from(migrations).unwrap_or(u8::MAX))
            .map_err(ApiError::from)?;
        let mode = match maintenance {
            true => HostMode::Maintenance,
            false => HostMode::Draining,
        };
        to_rpc_result(set_mode(&backend, &id, mode, migrations).await)
    }

    async fn prepare_host_shutdown(&self, request: Request<PrepareHostShutdownRequest>) -> RpcResult<api::Host> {
        let (backend, asked) = (self.backend(&request)?, request.into_inner());
        Ok(Response::new(match asked.local {
            true => shut_down_locally(&*self.member()?.local, &asked).await?,
            false => prepare_shutdown(&backend, &peer_statuses(&*self.member()?).await?, asked).await?,
        }))
    }

    async fn power_host(&self, request: Request<api::PowerHostRequest>) -> RpcResult<api::Operation> {
        let call = WorkflowCall::new(self, "PowerHost", request, |it| (&mut it.request_id, &mut it.wait))?;
        let request = &call.request;
        let kind = if request.power_off {
            WorkflowKind::HostPowerOff
        } else {
            WorkflowKind::HostReboot
        };
        power::submit(
            &*self.member()?,
            &call,
            power_options(kind, Some(&request.id), request.force, request.guest_timeout_ms)?,
        )
        .await
    }

    async fn reboot_cluster(&self, request: Request<api::RebootClusterRequest>) -> RpcResult<api::Operation> {
        let call = WorkflowCall::new(self, "RebootCluster", request, |it| (&mut it.request_id, &mut it.wait))?;
        let options = power_options(
            WorkflowKind::HostReboot,
            None,
            call.request.force,
            call.request.guest_timeout_ms,
        )?;
        power::submit(&*self.member()?, &call, options).await
    }

    async fn shut_down_cluster(&self, request: Request<api::ShutDownClusterRequest>) -> RpcResult<api::Operation> {
        let call = WorkflowCall::new(self, "ShutDownCluster", request, |it| {
            (&mut it.request_id, &mut it.wait)
        })?;
        let options = power_options(WorkflowKind::ClusterShutdown, None, true, call.request.guest_timeout_ms)?;
        power::submit(&*self.member()?, &call, options).await
    }

    async fn run_drill(&self, request: Request<api::RunDrillRequest>) -> RpcResult<api::Operation> {
        let call = WorkflowCall::new(self, "RunDrill", request, |it| (&mut it.request_id, &mut it.wait))?;
        crate::drill::submit(&*self.member()?, &call).await
    }

    async fn get_last_drill(&self, request: Request<api::GetLastDrillRequest>) -> RpcResult<api::Operation> {
        to_rpc_result(crate::drill::last(&self.backend(&request)?).await)
    }

    async fn activate_host(&self, request: Request<ActivateHostRequest>) -> RpcResult<api::Host> {
        let (backend, id) = (self.backend(&request)?, request.into_inner().id);
        to_rpc_result(set_mode(&backend, &id, HostMode::Active, 0).await)
    }

    async fn plan_balance(&self, request: Request<api::PlanBalanceRequest>) -> RpcResult<api::BalancePlan> {
        to_rpc_result(plan_balance(&self.backend(&request)?).await)
    }

    async fn balance_hosts(&self, request: Request<api::BalanceHostsRequest>) -> RpcResult<api::Operation> {
        let call = WorkflowCall::new(self, "BalanceHosts", request, |it| (&mut it.request_id, &mut it.wait))?;
        if call.backend.scope.is_limited() {
            return Err(ApiError::from(Rejection::needs_all_vm_access("balance the hosts")).into());
        }
        call.submit_workflow(|items, view, heartbeat_ages| Ok(plans::balance_workflow(items, view, heartbeat_ages)))
            .await
    }

    async fn set_balancing(&self, request: Request<api::SetBalancingRequest>) -> RpcResult<api::BalancePlan> {
        let moves_per_hour = request.get_ref().moves_per_hour;
        to_rpc_result(set_balancing(&self.backend(&request)?, moves_per_hour).await)
    }
}
