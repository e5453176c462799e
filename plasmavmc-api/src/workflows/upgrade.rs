//! Installs a package on one host. [`plasmavmc_core::operations::upgrade`] has the phases. If the host is this one, the
//! new server continues the item.

use std::time::Duration;

use plasmavmc_core::migration::drain;
use plasmavmc_core::operations::upgrade;
use plasmavmc_core::view::{ClusterView, Heard};
use plasmavmc_core::vms::visible;
use plasmavmc_proto::api::host_package::State;
use plasmavmc_proto::api::{HostPackage, PackageRequest};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Key, new_operation_id, peers};
use plasmavmc_types::{HostId, HostMode, HostUpgrade, Operation, UpgradePhase, VmState, WorkAction};

use super::item::{Item, Polled, failed};
use crate::upgrade::{ask_host, peers_of};
use crate::{ApiError, hosts};

const CALL_TIMEOUT: Duration = Duration::from_secs(20);
/// apt-get may have to wait for another one, and to download dependencies.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(900);
/// For a server to start, and for the cluster to notice that.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// A drain copies whole disks.
const COPY_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

pub async fn run(item: &Item<'_>, mut host: HostUpgrade) -> Result<String, ApiError> {
    loop {
        match host.progress.phase {
            UpgradePhase::Check => match package(item, &host).await?.state() {
                State::Runs => return upgraded_already(item, &host),
                State::Absent => return Err(failed("UPGRADE_FAILED", "the host has not received the package")),
                _ => item.poll(RECOVERY_TIMEOUT, || may_restart(item, &host)).await?,
            },
            UpgradePhase::Drain => evacuate(item, host.host).await?,
            UpgradePhase::Install => install(item, &host).await?,
            UpgradePhase::Return => bring_back(item, &host).await?,
            UpgradePhase::Resync => {
                let timeout = if host.progress.evacuated.is_some() {
                    COPY_TIMEOUT
                } else {
                    INSTALL_TIMEOUT
                };
                until_clear(item, timeout, |view, _| {
                    upgrade::missing_replica(view, host.progress.protected.clone())
                })
                .await?;
            }
            UpgradePhase::Done => return Ok(format!("running version {}", package(item, &host).await?.version)),
        }
        host.progress = item.backend.cache.read(|view| upgrade::advance(view, &host));
        item.checkpoint(WorkAction::Upgrade(host.clone())).await?;
    }
}

fn upgraded_already(item: &Item<'_>, host: &HostUpgrade) -> Result<String, ApiError> {
    let is_drained = |view: &ClusterView| {
        view.host_records()
            .any(|it| it.id() == host.host && it.mode() == HostMode::Draining)
    };
    if host.drain && !host.force && item.backend.cache.read(is_drained) {
        return Err(failed(
            "UPGRADE_FAILED",
            "the package is installed, but the host's VMs have not been moved back",
        ));
    }
    Ok("already upgraded".to_owned())
}

async fn until_clear(
    item: &Item<'_>,
    timeout: Duration,
    obstacle: impl Fn(&ClusterView, &Heard) -> Option<String> + Sync,
) -> Result<(), ApiError> {
    item.poll(timeout, || async {
        Ok(item.backend.look(&obstacle).map_or(Ok(()), Err))
    })
    .await
}

fn request(host: &HostUpgrade) -> PackageRequest {
    PackageRequest {
        id: host.host.to_string(),
        sha256: host.sha256.clone(),
    }
}

async fn package(item: &Item<'_>, host: &HostUpgrade) -> Result<HostPackage, ApiError> {
    let get = || async {
        let call = |mut server: peers::Server| async move { server.get_package(request(host)).await };
        let answer = ask_host(item.member, &host.host.to_string(), CALL_TIMEOUT, call).await;
        Ok(answer
            .map(tonic::Response::into_inner)
            .map_err(|_| "the server is not responding".to_owned()))
    };
    item.poll(RECOVERY_TIMEOUT, get).await
}

async fn may_restart(item: &Item<'_>, host: &HostUpgrade) -> Polled<()> {
    let peers = peers_of(item.member).await?;
    let voters = || peers.iter().filter(|peer| peer.is_voter);
    let others = voters().filter(|peer| peer.is_online && peer.host != host.host).count();
    let obstacle = item.backend.cache.read(|view| {
        let items = view
            .unfinished_operations()
            .filter_map(Operation::workflow)
            .flat_map(|workflow| &workflow.items);
        let mut upgraded = items.filter_map(|item| match &item.action {
            WorkAction::Upgrade(other) => Some(other.host),
            _ => None,
        });
        let offline = upgraded.find(|host| peers.iter().any(|peer| peer.host == *host && !peer.is_online));
        let risk = upgrade::risk(view, voters().count(), others).filter(|_| !host.force);
        offline
            .map(|host| format!("host {} is offline", view.host_name(host)))
            .or(risk.map(|risk| format!("{risk} (force the upgrade to accept this risk)")))
    });
    Ok(obstacle.map_or(Ok(()), Err))
}

/// VMs that cannot migrate stay, as they would without a drain.
async fn evacuate(item: &Item<'_>, host: HostId) -> Result<(), ApiError> {
    hosts::set_mode(&item.backend, &host.to_string(), HostMode::Draining, drain::AT_A_TIME).await?;
    until_clear(item, COPY_TIMEOUT, |view, heard| {
        let left = drain::fates(view, heard, host, wall_ms())
            .into_iter()
            .filter(|(_, fate)| !matches!(fate, drain::Fate::Stays(_)))
            .count();
        (left > 0).then(|| format!("migrating its VMs, {left} left"))
    })
    .await
}

async fn install(item: &Item<'_>, host: &HostUpgrade) -> Result<(), ApiError> {
    if package(item, host).await?.state() == State::Received {
        let call = |mut server: peers::Server| async move { server.install_package(request(host)).await };
        ask_host(item.member, &host.host.to_string(), CALL_TIMEOUT, call).await?;
    }
    let ended = || async {
        Ok(match package(item, host).await?.state() {
            State::Installing => Err("installing the package".to_owned()),
            _ => Ok(()),
        })
    };
    item.poll(INSTALL_TIMEOUT, ended).await?;
    let runs = || async {
        let package = package(item, host).await?;
        match package.state() {
            State::Runs => Ok(Ok(())),
            State::Installed => Ok(Err(package.problem)),
            State::Failed => Err(failed("UPGRADE_FAILED", package.problem)),
            _ => Err(failed("UPGRADE_FAILED", "the installation was interrupted")),
        }
    };
    item.poll(RECOVERY_TIMEOUT, runs).await?;
    // Until its first heartbeat, the host counts as alive because of the last one of the old server.
    let heartbeat = Key::Heartbeat(host.host);
    let last = item.backend.cache.read(|view| view.revision_of(&heartbeat));
    until_clear(item, RECOVERY_TIMEOUT, |view, heard| {
        if view.revision_of(&heartbeat) == last && !view.hosts.get(&host.host)?.is_witness() {
            return Some("the upgraded server has not sent a heartbeat yet".to_owned());
        }
        upgrade::harmed_guest(view, heard, host)
    })
    .await
}

async fn bring_back(item: &Item<'_>, host: &HostUpgrade) -> Result<(), ApiError> {
    hosts::set_mode(&item.backend, &host.host.to_string(), HostMode::Active, 0).await?;
    for vm in host.progress.evacuated.iter().flatten() {
        // An earlier attempt may have begun the migration.
        item.backend
            .wait_for(|view| view.open_operations(*vm).is_empty().then_some(()))
            .await?;
        let is_away = item.backend.look(|view, heard| {
            visible::vm(view, heard, *vm).state == VmState::Running
                && upgrade::running_at(view, *vm).is_some_and(|(at, _)| at != host.host)
        });
        if is_away {
            item.migrate(new_operation_id(), *vm, Some(host.host), false).await?;
        }
    }
    Ok(())
}
