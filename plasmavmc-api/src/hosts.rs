//! `plasmavmc.HostService`.

use std::num::NonZeroU32;

use plasmavmc_core::failover::protection::{Fate, after_loss};
use plasmavmc_core::migration::{balance, drain};
use plasmavmc_core::operations::plans;
use plasmavmc_core::view::{ClusterView, Heard, Stored, revision_of};
use plasmavmc_core::vms::lifecycle::Rejection;
use plasmavmc_core::vms::visible;
use plasmavmc_proto::api;
use plasmavmc_proto::api::host_service_server::HostService;
use plasmavmc_proto::api::prepare_host_shutdown_request::Vms;
use plasmavmc_proto::api::{
    ActivateHostRequest, DrainHostRequest, GetHostRequest, ListHostsRequest, ListHostsResponse,
    PrepareHostShutdownRequest,
};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{ClusterConfig, Key, TheCluster, Transaction};
use plasmavmc_types::{Checks, Departure, HostId, HostMode, HostRecord, Leaving, Session};
use tonic::{Request, Response, Status};

use crate::backend::Backend;
use crate::error::{ApiError, ClusterError};
use crate::workflow_call::{Answer, Call};
use crate::{Api, LocalHost, find_host, show};

pub async fn list(backend: &Backend, stale: bool) -> Result<ListHostsResponse, ApiError> {
    if !stale {
        backend.catch_up().await?;
    }
    let mut hosts: Vec<api::Host> = backend.look(|view, heard| {
        let ids = view.hosts.keys();
        ids.filter_map(|id| seen(backend, view, heard, *id)).collect()
    });
    hosts.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(ListHostsResponse { hosts })
}

pub(super) async fn get(backend: &Backend, host: &str) -> Result<api::Host, ApiError> {
    backend.catch_up().await?;
    shown(backend, host)
}

fn shown(backend: &Backend, host: &str) -> Result<api::Host, ApiError> {
    backend.look(|view, heard| {
        let id = find_host(view, host)?;
        seen(backend, view, heard, id).ok_or_else(|| ApiError::HostNotFound(host.to_owned()))
    })
}

async fn predict_loss(backend: &Backend, host: &str) -> Result<api::PredictHostLossResponse, ApiError> {
    backend.catch_up().await?;
    let voters = *backend.voters.borrow();
    backend.look(|view, heard| {
        let fates = after_loss(view, heard, find_host(view, host)?, voters).into_iter();
        let told = fates.filter(|(vm, _)| backend.scope.sees(view, *vm)).map(|(vm, fate)| {
            let (host, text) = match fate {
                Fate::StartsOn(host) => (view.host_name(host), "restarts within seconds".to_owned()),
                Fate::Waits(why) => (String::new(), format!("waits for its host: {why}")),
                Fate::LosesReplica => (
                    visible::vm(view, heard, vm).host_name,
                    "stays on its host, but loses its replica".to_owned(),
                ),
            };
            let vm = view.vm_name(vm);
            api::VmFate { vm, host, text }
        });
        Ok(api::PredictHostLossResponse { vms: told.collect() })
    })
}

/// The host as the caller sees it. The texts for those who look after it may name any VM.
fn seen(backend: &Backend, view: &ClusterView, heard: &Heard, id: HostId) -> Option<api::Host> {
    let mut host = show::host(view, heard, id)?;
    if backend.scope.is_limited() {
        host.warnings.clear();
        host.fenced_because.clear();
        return Some(host);
    }
    let leaving = drain::fates(view, heard, id, wall_ms()).into_iter().map(|(vm, fate)| {
        let (state, text) = match fate {
            drain::Fate::Migrates(step) => (api::leaving_vm::State::Migrates, step),
            drain::Fate::Waits => (api::leaving_vm::State::Waits, String::new()),
            drain::Fate::Stays(why) => (api::leaving_vm::State::Stays, why),
        };
        let (vm, state) = (view.vm_name(vm), state.into());
        api::LeavingVm { vm, state, text }
    });
    host.leaving = leaving.collect();
    Some(host)
}

async fn plan_balance(backend: &Backend) -> Result<api::BalancePlan, ApiError> {
    if backend.scope.is_limited() {
        return Err(Rejection::needs_full_view("balance the hosts").into());
    }
    backend.catch_up().await?;
    Ok(backend.look(|view, heard| {
        let moves = balance::propose(view, heard).into_iter().map(|it| api::BalanceMove {
            vm: view.vm_name(it.vm),
            from: view.host_name(it.from),
            to: view.host_name(it.to),
            copies_disks: it.sends_disks,
            gain: it.gain,
        });
        api::BalancePlan {
            moves: moves.collect(),
            moves_per_hour: view.settings().balance_per_hour.map_or(0, NonZeroU32::get),
        }
    }))
}

async fn set_balancing(backend: &Backend, moves_per_hour: u32) -> Result<api::BalancePlan, ApiError> {
    let mut checks = Checks::of("balancing");
    checks.require_range("moves_per_hour", moves_per_hour, 0..=MOST_MOVES_PER_HOUR);
    checks.finish(())?;
    let change = backend.change(|view| {
        let stored = view.config.get(&TheCluster).ok_or(ApiError::Starting)?;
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

/// Also cancels a prepared shutdown, since a new mode decides how the whole host is used.
pub(super) async fn set_mode(
    backend: &Backend,
    host: &str,
    mode: HostMode,
    migrations: u8,
) -> Result<api::Host, ApiError> {
    change(backend, host, |known| {
        let next = known.record.value.with_mode(mode).with_migrations(migrations);
        match known.record.value.is_witness() && mode != HostMode::Active {
            true => Err(known.is_witness()),
            false => Ok(if mode == HostMode::Active {
                next.with_departure(None)
            } else {
                next
            }),
        }
    })
    .await
}

/// The default time for guests to power off.
const DEPARTS_WITHIN_MS: u64 = 90_000;
/// The default time for VMs to migrate before that.
const MIGRATES_WITHIN_MS: u64 = 60_000;
const MOST_MIGRATIONS: u32 = 16;
const MOST_MOVES_PER_HOUR: u32 = 60;
/// Guests need some time to power off.
const LEAST_MS: u64 = 1000;
const MOST_MS: u64 = 24 * 3600 * 1000;

fn timeout_ms(asked: &PrepareHostShutdownRequest, checks: &mut Checks) -> u64 {
    let within_ms = match asked.timeout_ms {
        0 => DEPARTS_WITHIN_MS,
        given => given,
    };
    checks.require_range("timeout_ms", within_ms, LEAST_MS..=MOST_MS);
    within_ms
}

/// Makes the guests of this host power off, without the store.
async fn shut_down_locally(host: &dyn LocalHost, asked: &PrepareHostShutdownRequest) -> Result<api::Host, Status> {
    let mut checks = Checks::of("shutdown request");
    let within_ms = timeout_ms(asked, &mut checks);
    checks.require(asked.id.is_empty(), "id", || "must be empty with `local`".to_owned());
    checks.finish(()).map_err(ApiError::from)?;
    let executing = host.power_off_guests(wall_ms() + within_ms).await;
    let executing = executing.ok_or_else(|| Status::unavailable("this server has not reconnected to its VMs yet"))?;
    Ok(api::Host {
        vms: executing.try_into().unwrap_or(u32::MAX),
        ..api::Host::default()
    })
}

/// Makes the VMs of a host migrate or power off. They move to other hosts or wait for this one, until it boots again.
pub(super) async fn prepare_shutdown(
    backend: &Backend,
    asked: PrepareHostShutdownRequest,
) -> Result<api::Host, ApiError> {
    let leaving = match asked.vms() {
        Vms::Unspecified | Vms::Move => Leaving::Move,
        Vms::Stay => Leaving::Stay,
    };
    let mut checks = Checks::of("shutdown request");
    let within_ms = timeout_ms(&asked, &mut checks);
    let migrate_ms = asked.migrate_ms.unwrap_or(MIGRATES_WITHIN_MS);
    checks.require_range("migrate_ms", migrate_ms, 0..=MOST_MS);
    checks.finish(())?;
    let host = match asked.id.as_str() {
        "" => backend.host.to_string(),
        named => named.to_owned(),
    };
    let now_ms = wall_ms();
    change(backend, &host, |known| {
        let session = known.session.as_ref().filter(|session| session.value.is_open());
        // A witness runs no VMs, and may shut down at any time.
        if known.record.value.is_witness() {
            return Ok(known.record.value.clone());
        }
        let session = session.ok_or_else(|| known.is_not_here())?;
        let instance = session.value.instance;
        let earlier = known.record.value.departure().filter(|it| it.instance == instance);
        let migrate_until_ms = match earlier {
            _ if leaving == Leaving::Stay || migrate_ms == 0 => 0,
            // Guests that were asked to power off must not get another time in which they may run.
            Some(earlier) => earlier.migrate_until_ms,
            None => now_ms + migrate_ms,
        };
        let departure = Departure {
            instance,
            leaving,
            until_ms: now_ms.max(migrate_until_ms) + within_ms,
            migrate_until_ms,
        };
        Ok(known.record.value.clone().with_departure(Some(departure)))
    })
    .await
}

/// The stored data of a host that belongs to the cluster.
struct Known {
    record: Stored<HostRecord>,
    session: Option<Stored<Session>>,
}

impl Known {
    fn is_witness(&self) -> ApiError {
        let host = self.record.value.name().to_string();
        ClusterError::HostIsWitness { host }.into()
    }

    fn is_not_here(&self) -> ApiError {
        let host = self.record.value.name().to_string();
        ClusterError::HostIsNotHere { host }.into()
    }
}

/// Writes a new record of a host, decided on its stored data.
async fn change(
    backend: &Backend,
    host: &str,
    next: impl Fn(&Known) -> Result<HostRecord, ApiError> + Send + Sync,
) -> Result<api::Host, ApiError> {
    backend
        .change(|view| {
            let id = find_host(view, host)?;
            let known = view.hosts.get(&id);
            let record = known.and_then(|host| host.record.clone());
            let known = Known {
                record: record.ok_or_else(|| ApiError::HostNotFound(host.to_owned()))?,
                session: known.and_then(|host| host.session.clone()),
            };
            let next = next(&known)?;
            let write = Transaction::new()
                .expect(Key::HostRecord(id), known.record.revision)
                .expect(Key::Session(id), revision_of(known.session.as_ref()));
            // A new revision makes the controller try the migrations again that have failed.
            Ok((known.record.value != next || next.migrations() > 0).then(|| write.put(next)))
        })
        .await?;
    shown(backend, host)
}

#[tonic::async_trait]
impl HostService for Api {
    async fn list_hosts(&self, request: Request<ListHostsRequest>) -> Result<Response<ListHostsResponse>, Status> {
        Ok(Response::new(
            list(&self.backend(&request)?, request.get_ref().stale).await?,
        ))
    }

    async fn get_host(&self, request: Request<GetHostRequest>) -> Result<Response<api::Host>, Status> {
        Ok(Response::new(
            get(&self.backend(&request)?, &request.get_ref().id).await?,
        ))
    }

    async fn predict_host_loss(
        &self,
        request: Request<api::PredictHostLossRequest>,
    ) -> Result<Response<api::PredictHostLossResponse>, Status> {
        Ok(Response::new(
            predict_loss(&self.backend(&request)?, &request.get_ref().id).await?,
        ))
    }

    async fn drain_host(&self, request: Request<DrainHostRequest>) -> Result<Response<api::Host>, Status> {
        let backend = self.backend(&request)?;
        let DrainHostRequest {
            id,
            maintenance,
            migrations,
        } = request.into_inner();
        let migrations = migrations.unwrap_or(drain::AT_A_TIME.into());
        let mut checks = Checks::of("drain");
        checks.require_range("migrations", migrations, 0..=MOST_MIGRATIONS);
        let migrations = checks
            .finish(u8::try_from(migrations).unwrap_or(u8::MAX))
            .map_err(ApiError::from)?;
        let mode = match maintenance {
            true => HostMode::Maintenance,
            false => HostMode::Draining,
        };
        Ok(Response::new(set_mode(&backend, &id, mode, migrations).await?))
    }

    async fn prepare_host_shutdown(
        &self,
        request: Request<PrepareHostShutdownRequest>,
    ) -> Result<Response<api::Host>, Status> {
        let (backend, asked) = (self.backend(&request)?, request.into_inner());
        Ok(Response::new(match asked.local {
            true => shut_down_locally(&*self.place()?.local, &asked).await?,
            false => prepare_shutdown(&backend, asked).await?,
        }))
    }

    async fn activate_host(&self, request: Request<ActivateHostRequest>) -> Result<Response<api::Host>, Status> {
        let (backend, id) = (self.backend(&request)?, request.into_inner().id);
        Ok(Response::new(set_mode(&backend, &id, HostMode::Active, 0).await?))
    }

    async fn plan_balance(
        &self,
        request: Request<api::PlanBalanceRequest>,
    ) -> Result<Response<api::BalancePlan>, Status> {
        Ok(Response::new(plan_balance(&self.backend(&request)?).await?))
    }

    async fn balance_hosts(
        &self,
        request: Request<api::BalanceHostsRequest>,
    ) -> Result<Response<api::Operation>, Status> {
        begin_balance(self, request).await
    }

    async fn set_balancing(
        &self,
        request: Request<api::SetBalancingRequest>,
    ) -> Result<Response<api::BalancePlan>, Status> {
        let moves_per_hour = request.get_ref().moves_per_hour;
        Ok(Response::new(
            set_balancing(&self.backend(&request)?, moves_per_hour).await?,
        ))
    }
}

async fn begin_balance(api: &Api, request: Request<api::BalanceHostsRequest>) -> Answer {
    let call = Call::new(api, "BalanceHosts", request, |it| (&mut it.request_id, &mut it.wait))?;
    if call.backend.scope.is_limited() {
        return Err(ApiError::from(Rejection::needs_full_view("balance the hosts")).into());
    }
    call.begin(|items, view, heard| Ok(plans::balance(items, view, heard)))
        .await
}
