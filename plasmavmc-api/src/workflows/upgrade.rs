//! Installs a package on one host. [`plasmavmc_core::operations::upgrade`] has the phases. If the host is this one, the
//! new server continues the item.

use std::time::Duration;

use plasmavmc_core::migration::drain;
use plasmavmc_core::operations::upgrade;
use plasmavmc_core::view::{ClusterView, HeartbeatAges};
use plasmavmc_core::vms::visible;
use plasmavmc_proto::api::host_package::State;
use plasmavmc_proto::api::{HostPackage, PackageRequest};
use plasmavmc_store::clock::{millis, wall_ms};
use plasmavmc_store::{new_operation_id, peers};
use plasmavmc_types::{HostId, HostMode, HostUpgrade, Operation, Reason, UpgradePhase, VmId, VmState, WorkAction};
use tokio::time::Instant;

use super::item::{ItemContext, PollResult};
use crate::upgrade::{call_host, host_loss_risk, peer_statuses};
use crate::{ApiError, hosts};

const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// apt-get may have to wait for another one, and to download dependencies.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(900);
const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(1800);
/// For a server to start, and for the cluster to notice that.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// A drain copies whole disks.
pub(super) const DISK_COPY_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

pub async fn download(
    item: &ItemContext<'_>,
    host: HostId,
    version: &str,
    allow_older: bool,
) -> Result<String, ApiError> {
    let request = PackageRequest {
        version: version.to_owned(),
        allow_older,
        ..Default::default()
    };
    let call = |mut server: peers::NodeRpcClient| async move { server.download_package(request).await };
    let downloaded = call_host(item.member, &host.to_string(), DOWNLOAD_TIMEOUT, call).await;
    downloaded.map_err(|status| upgrade_failed(status.message()))?;
    Ok(format!("downloaded and verified version {version}"))
}

pub async fn run(item: &ItemContext<'_>, mut host: HostUpgrade) -> Result<String, ApiError> {
    loop {
        match host.progress.phase {
            UpgradePhase::Check => match package_status(item, &host).await?.state() {
                State::Runs => return handle_already_upgraded(item, &host),
                State::Absent => {
                    return Err(upgrade_failed("the host has not received the package"));
                }
                _ => {
                    item.poll_until(RECOVERY_TIMEOUT, || check_safe_to_restart(item, &host))
                        .await?
                }
            },
            UpgradePhase::Drain => drain_host(item, host.host).await?,
            UpgradePhase::Install => install_package(item, &host).await?,
            UpgradePhase::Return => {
                let name = host.host.to_string();
                hosts::update_record(&item.backend, &name, |record, _, _| Ok(upgrade::end_drain(record))).await?;
                migrate_vms_back(item, host.host, host.progress.evacuated.as_deref().unwrap_or_default()).await?;
            }
            UpgradePhase::Resync => {
                let timeout = if host.progress.evacuated.is_some() {
                    DISK_COPY_TIMEOUT
                } else {
                    INSTALL_TIMEOUT
                };
                wait_until_unblocked(item, timeout, |view, _| {
                    upgrade::missing_replica(view, host.progress.protected.clone())
                })
                .await?;
            }
            UpgradePhase::Done => {
                let version = package_status(item, &host).await?.version;
                let remark = if is_drained(item, host.host) {
                    "; the host is still drained"
                } else {
                    ""
                };
                return Ok(format!("running version {version}{remark}"));
            }
        }
        host.progress = item
            .backend
            .read_view(|view| upgrade::progress_after_phase(view, &host));
        item.checkpoint(WorkAction::Upgrade(host.clone())).await?;
    }
}

fn is_drained(item: &ItemContext<'_>, host: HostId) -> bool {
    item.backend
        .read_view(|view| view.host_record(host).is_some_and(|it| it.mode() == HostMode::Draining))
}

fn handle_already_upgraded(item: &ItemContext<'_>, host: &HostUpgrade) -> Result<String, ApiError> {
    if host.drain && !host.force && is_drained(item, host.host) {
        return Err(upgrade_failed(
            "the package is installed, but the host's VMs have not been moved back",
        ));
    }
    Ok("already upgraded".to_owned())
}

async fn wait_until_unblocked(
    item: &ItemContext<'_>,
    timeout: Duration,
    blocker: impl Fn(&ClusterView, &HeartbeatAges) -> Option<String> + Sync,
) -> Result<(), ApiError> {
    item.poll_until(timeout, || async {
        Ok(item.backend.read_with_heartbeats(&blocker).map_or(Ok(()), Err))
    })
    .await
}

fn package_request(host: &HostUpgrade) -> PackageRequest {
    PackageRequest {
        id: host.host.to_string(),
        sha256: host.sha256.clone(),
        version: host.version.clone(),
        // Only a download or an upload compares the versions.
        allow_older: false,
    }
}

async fn package_status(item: &ItemContext<'_>, host: &HostUpgrade) -> Result<HostPackage, ApiError> {
    let get = || async {
        let call = |mut server: peers::NodeRpcClient| async move { server.get_package(package_request(host)).await };
        let answer = call_host(item.member, &host.host.to_string(), CALL_TIMEOUT, call).await;
        Ok(answer
            .map(tonic::Response::into_inner)
            .map_err(|_| "the server is not responding".to_owned()))
    };
    item.poll_until(RECOVERY_TIMEOUT, get).await
}

async fn check_safe_to_restart(item: &ItemContext<'_>, host: &HostUpgrade) -> PollResult<()> {
    let peers = peer_statuses(item.member).await?;
    let blocker = item.backend.read_view(|view| {
        if view.departure(host.host).is_some() {
            return Some("the host is shutting down".to_owned());
        }
        let items = view
            .unfinished_operations()
            .filter_map(Operation::workflow)
            .flat_map(|workflow| &workflow.items);
        let mut upgraded = items.filter_map(|item| match &item.action {
            WorkAction::Upgrade(other) => Some(other.host),
            _ => None,
        });
        let offline = upgraded.find(|host| peers.iter().any(|peer| peer.host == *host && !peer.is_online));
        // The drain itself moves replicas, and the upgrade waits for them at its end.
        let is_before_drain = host.progress.phase == UpgradePhase::Check;
        let vms = view.vms.keys().copied().filter(|_| is_before_drain);
        let risk = host_loss_risk(view, &peers, host.host, vms).filter(|_| !host.force);
        offline
            .map(|host| format!("host {} is offline", view.host_name(host)))
            .or(risk.map(|risk| format!("{risk} (force the upgrade to accept this risk)")))
    });
    Ok(blocker.map_or(Ok(()), Err))
}

/// VMs that cannot migrate stay, as they would without a drain.
async fn drain_host(item: &ItemContext<'_>, host: HostId) -> Result<(), ApiError> {
    hosts::set_mode(
        &item.backend,
        &host.to_string(),
        HostMode::Draining,
        drain::DEFAULT_PARALLELISM,
    )
    .await?;
    wait_until_unblocked(item, DISK_COPY_TIMEOUT, |view, heartbeat_ages| {
        let left = drain::vm_states(view, heartbeat_ages, host, wall_ms())
            .into_iter()
            .filter(|(_, fate)| !matches!(fate, drain::DrainState::Blocked(_)))
            .count();
        (left > 0).then(|| format!("migrating its VMs, {left} left"))
    })
    .await
}

async fn install_package(item: &ItemContext<'_>, host: &HostUpgrade) -> Result<(), ApiError> {
    if package_status(item, host).await?.state() == State::Received {
        // A drain, or an outage of this server, may have taken hours since the first check.
        item.poll_until(RECOVERY_TIMEOUT, || check_safe_to_restart(item, host))
            .await?;
        let call =
            |mut server: peers::NodeRpcClient| async move { server.install_package(package_request(host)).await };
        call_host(item.member, &host.host.to_string(), CALL_TIMEOUT, call).await?;
    }
    let ended = || async {
        Ok(match package_status(item, host).await?.state() {
            State::Installing => Err("installing the package".to_owned()),
            _ => Ok(()),
        })
    };
    item.poll_until(INSTALL_TIMEOUT, ended).await?;
    let runs = || async {
        let package = package_status(item, host).await?;
        match package.state() {
            State::Runs => Ok(Ok(())),
            State::Installed => Ok(Err(package.problem)),
            State::Failed => Err(upgrade_failed(package.problem)),
            _ => Err(upgrade_failed("the installation was interrupted")),
        }
    };
    item.poll_until(RECOVERY_TIMEOUT, runs).await?;
    // The only sign of life of a witness, which sends no heartbeats.
    let has_joined = || async {
        let peers = peer_statuses(item.member).await?;
        let own = peers.iter().find(|peer| peer.host == host.host && peer.has_joined);
        Ok(own
            .map(drop)
            .ok_or_else(|| "the upgraded server has not rejoined the cluster".to_owned()))
    };
    item.poll_until(RECOVERY_TIMEOUT, has_joined).await?;
    // For some seconds, the host counts as alive because the old server was heard.
    let joined = Instant::now();
    wait_until_unblocked(item, RECOVERY_TIMEOUT, |view, heartbeat_ages| {
        let was_heard = heartbeat_ages.silent_ms(host.host) < millis(joined.elapsed());
        if !was_heard && !view.hosts.get(&host.host)?.is_witness() {
            return Some("the upgraded server has not renewed its lease yet".to_owned());
        }
        upgrade::disrupted_guest(view, heartbeat_ages, host)
    })
    .await
}

pub(super) async fn migrate_vms_back(item: &ItemContext<'_>, host: HostId, vms: &[VmId]) -> Result<(), ApiError> {
    for vm in vms {
        // An earlier attempt may have begun the migration.
        item.backend
            .wait_for(|view| view.open_operations(*vm).is_empty().then_some(()))
            .await?;
        let is_away = item.backend.read_with_heartbeats(|view, heartbeat_ages| {
            visible::vm(view, heartbeat_ages, *vm).state == VmState::Running
                && upgrade::running_attempt(view, *vm).is_some_and(|(at, _)| at != host)
        });
        if is_away {
            item.migrate(new_operation_id(), *vm, Some(host), false).await?;
        }
    }
    Ok(())
}

fn upgrade_failed(message: impl Into<String>) -> ApiError {
    Reason::UpgradeFailed.error(message).into()
}
