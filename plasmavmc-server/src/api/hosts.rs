//! `plasmavmc.HostService`.

use plasmavmc_core::protection::{Fate, after_loss};
use plasmavmc_core::view::{ClusterView, Heard, Stored, revision_of};
use plasmavmc_core::visible;
use plasmavmc_proto::api::host_service_server::HostService;
use plasmavmc_proto::api::prepare_host_shutdown_request::Vms;
use plasmavmc_proto::api::{
    self, ActivateHostRequest, DrainHostRequest, GetHostRequest, ListHostsRequest, ListHostsResponse,
    PrepareHostShutdownRequest,
};
use plasmavmc_types::{Checks, Departure, HostId, HostMode, HostRecord, Leaving, Session};
use tonic::{Request, Response, Status};

use super::backend::Backend;
use super::error::{ApiError, ClusterError};
use super::{Api, find_host, show};
use crate::clock::wall_ms;
use crate::store::{Key, Transaction};

pub(super) async fn list(backend: &Backend, stale: bool) -> Result<ListHostsResponse, ApiError> {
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
                Fate::StartsOn(host) => (view.host_name(host), "starts again within seconds".to_owned()),
                Fate::Waits(why) => (String::new(), format!("waits for its host: {why}")),
                Fate::LosesReplica => (
                    visible::vm(view, heard, vm).host_name,
                    "stays, and loses the replica of its disks".to_owned(),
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
    }
    Some(host)
}

/// Also cancels a prepared shutdown, since a new mode decides how the whole host is used.
pub(super) async fn set_mode(backend: &Backend, host: &str, mode: HostMode) -> Result<api::Host, ApiError> {
    change(backend, host, |known| {
        let next = known.record.value.with_mode(mode);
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
/// Guests need some time to power off.
const LEAST_MS: u64 = 1000;
const MOST_MS: u64 = 24 * 3600 * 1000;

/// Makes the VMs of a host power off. They move to other hosts or wait for this one, until it boots again.
pub(super) async fn prepare_shutdown(
    backend: &Backend,
    asked: PrepareHostShutdownRequest,
) -> Result<api::Host, ApiError> {
    let leaving = match asked.vms() {
        Vms::Unspecified | Vms::Move => Leaving::Move,
        Vms::Stay => Leaving::Stay,
    };
    let within_ms = if asked.timeout_ms == 0 {
        DEPARTS_WITHIN_MS
    } else {
        asked.timeout_ms
    };
    let mut checks = Checks::of("preparation of a shutdown");
    checks.require_range("timeout_ms", within_ms, LEAST_MS..=MOST_MS);
    checks.finish(())?;
    let host = match asked.id.as_str() {
        "" => backend.host.to_string(),
        named => named.to_owned(),
    };
    let until_ms = wall_ms().saturating_add(within_ms);
    change(backend, &host, |known| {
        let session = known.session.as_ref().filter(|session| session.value.is_open());
        // A witness runs no VMs, and may shut down at any time.
        if known.record.value.is_witness() {
            return Ok(known.record.value.clone());
        }
        let session = session.ok_or_else(|| known.is_not_here())?;
        let departure = Departure {
            instance: session.value.instance,
            leaving,
            until_ms,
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
    next: impl Fn(&Known) -> Result<HostRecord, ApiError>,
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
            Ok((known.record.value != next).then(|| write.put(next)))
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
        let DrainHostRequest { id, maintenance } = request.into_inner();
        let mode = match maintenance {
            true => HostMode::Maintenance,
            false => HostMode::Draining,
        };
        Ok(Response::new(set_mode(&backend, &id, mode).await?))
    }

    async fn prepare_host_shutdown(
        &self,
        request: Request<PrepareHostShutdownRequest>,
    ) -> Result<Response<api::Host>, Status> {
        Ok(Response::new(
            prepare_shutdown(&self.backend(&request)?, request.into_inner()).await?,
        ))
    }

    async fn activate_host(&self, request: Request<ActivateHostRequest>) -> Result<Response<api::Host>, Status> {
        let (backend, id) = (self.backend(&request)?, request.into_inner().id);
        Ok(Response::new(set_mode(&backend, &id, HostMode::Active).await?))
    }
}
