//! Reboots hosts and powers them off. If the host that runs the item goes down, another one continues it.
//!
//! ```text
//! host      check the cluster --> evacuate --> reboot --> wait for the host and the replicas --> return the VMs
//! cluster   all guests power off --> the operation ends --> all hosts power off
//! ```

use std::time::{Duration, Instant};

use futures::future::join_all;
use plasmavmc_core::operations::shutdown::ReturnStep;
use plasmavmc_core::operations::{self, shutdown, upgrade};
use plasmavmc_core::view::ClusterView;
use plasmavmc_core::vms::visible::{self, HostState};
use plasmavmc_proto::api::PrepareHostShutdownRequest;
use plasmavmc_proto::node::SwitchPowerRequest;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_types::{Departure, DeparturePolicy, HostBoot, HostId, HostMode, HostPower, Reason, WorkAction};

use super::item::{ItemContext, is_timeout};
use super::upgrade::{DISK_COPY_TIMEOUT, migrate_vms_back};
use crate::error::ApiError;
use crate::hosts;
use crate::power::{current_boot, shutdown_blocker, switch};
use crate::upgrade::{host_loss_risk, peer_statuses};

/// Servers with much memory take minutes to reach their boot loader.
const BOOT_TIMEOUT: Duration = Duration::from_secs(900);
const NOT_BACK: &str = "the host has not come back from its reboot yet";
/// For a server that is restarting.
const REACH_TIMEOUT: Duration = Duration::from_secs(10);
const RESUME_TIMEOUT: Duration = Duration::from_secs(60);
const MIGRATION_TIMEOUT_MS: u64 = 1_800_000;
/// For a QEMU that was killed at the deadline to be reported.
const EXIT_TIMEOUT_MS: u64 = 30_000;

pub async fn switch_host(item: &ItemContext<'_>, mut power: HostPower) -> Result<String, ApiError> {
    let outcome = item.run_interruptible(evacuate_and_switch(item, &mut power)).await;
    // A host that is still on returns to service. One that stays away raises an alert.
    let is_rebooting = power.is_reboot && power.is_evacuated && is_cancelled(&outcome);
    if power.guests.is_some() && !is_rebooting && outcome.as_ref().is_err_and(is_final) {
        cancel_departure(item, power.boot.host, false).await?;
    }
    match outcome {
        Err(ApiError::Failed(mut error)) if error != operations::cancelled_error() => {
            error.message += &power.remarks;
            Err(error.into())
        }
        outcome => outcome.map(|result| result + &power.remarks),
    }
}

async fn evacuate_and_switch(item: &ItemContext<'_>, power: &mut HostPower) -> Result<String, ApiError> {
    let (host, is_repeated) = (power.boot.host, power.is_evacuated);
    if !power.is_evacuated {
        evacuate(item, power).await?;
    }
    if item
        .backend
        .read_view(|view| view.departure(host).is_some_and(|it| it.stage_ms > 0))
    {
        return Err(Reason::HostPower.error("the whole cluster is shutting down").into());
    }
    if !power.is_reboot {
        if power_off(item, &power.boot).await?.is_none() && !is_repeated {
            let message = "the host went offline before it could be powered off";
            return Err(Reason::HostPower.error(message).into());
        }
        return Ok("powering off".to_owned());
    }
    item.report_progress("rebooting");
    let reboot = || async {
        let request = SwitchPowerRequest {
            boot_id: power.boot.boot_id.clone(),
            power_off_after: String::new(),
        };
        match switch(item.member, host, request).await {
            Ok(None) => Ok(Err(NOT_BACK.to_owned())),
            // A host that is already rebooting may refuse.
            Err(error) if !is_repeated => Err(error),
            _ => Ok(Ok(())),
        }
    };
    item.poll_until(BOOT_TIMEOUT, reboot).await?;
    await_return(item, power).await?;
    Ok("rebooted".to_owned())
}

/// Whether nobody will repeat or continue the item after this error.
fn is_final(error: &ApiError) -> bool {
    match error {
        ApiError::Failed(error) => !operations::workflow::is_transient_error(error),
        error => matches!(error, ApiError::Rejected(_)),
    }
}

async fn evacuate(item: &ItemContext<'_>, power: &mut HostPower) -> Result<(), ApiError> {
    let host = power.boot.host;
    if power.guests.is_none() {
        if !power.force {
            await_dispensable(item, host).await?;
        }
        power.guests = Some(item.backend.read_view(|view| {
            shutdown::live_vms(view)
                .filter(|(.., on)| *on == host)
                .map(|(vm, ..)| vm)
                .collect()
        }));
        item.checkpoint(WorkAction::HostPower(power.clone())).await?;
    }
    if current_boot(item.member, host)
        .await?
        .is_none_or(|boot| boot == power.boot.boot_id)
    {
        let request = PrepareHostShutdownRequest {
            id: host.to_string(),
            timeout_ms: power.guest_timeout_ms,
            migrate_ms: Some(MIGRATION_TIMEOUT_MS),
            ..Default::default()
        };
        hosts::prepare_shutdown(&item.backend, &peer_statuses(item.member).await?, request).await?;
        await_guests(item, &[host], MIGRATION_TIMEOUT_MS + power.guest_timeout_ms).await?;
    }
    power.remarks = killed_remark(item, &[host]);
    // Until this is stored, a cancellation returns the host to service.
    let evacuated = HostPower {
        is_evacuated: true,
        ..power.clone()
    };
    item.checkpoint(WorkAction::HostPower(evacuated)).await?;
    power.is_evacuated = true;
    Ok(())
}

/// A resync takes long but ends by itself. A pause may never end.
async fn await_dispensable(item: &ItemContext<'_>, host: HostId) -> Result<(), ApiError> {
    let is_safe = || async {
        let peers = peer_statuses(item.member).await?;
        Ok(item
            .backend
            .read_view(|view| host_loss_risk(view, &peers, host, upgrade::dependent_vms(view, host)))
            .map_or(Ok(()), Err))
    };
    item.poll_until(DISK_COPY_TIMEOUT, is_safe).await?;
    let is_unblocked = || async {
        let peers = peer_statuses(item.member).await?;
        Ok(item
            .backend
            .read_view(|view| shutdown_blocker(view, &peers, host))
            .map_or(Ok(()), Err))
    };
    item.poll_until(RESUME_TIMEOUT, is_unblocked).await
}

/// Waits until no VM needs these hosts. Activating one of them cancels the operation.
async fn await_guests(item: &ItemContext<'_>, hosts: &[HostId], timeout_ms: u64) -> Result<(), ApiError> {
    let check = || async {
        item.backend.read_view(|view| {
            let mut records = hosts
                .iter()
                .filter(|host| view.open_session_epoch(**host).is_some())
                .filter_map(|host| view.host_record(*host));
            if records.any(|record| record.departure().is_none()) {
                return Err(operations::cancelled_error().into());
            }
            let vms = shutdown::blocking_vms(view);
            Ok(if vms.is_empty() {
                Ok(())
            } else {
                Err(format!("waiting for VMs: {}", vms.join(", ")))
            })
        })
    };
    item.poll_until(Duration::from_millis(timeout_ms + EXIT_TIMEOUT_MS), check)
        .await
}

async fn await_return(item: &ItemContext<'_>, power: &mut HostPower) -> Result<(), ApiError> {
    let host = power.boot.host;
    let is_back = || async {
        let has_joined = item.backend.read_with_heartbeats(|view, heartbeat_ages| {
            let status = visible::host(view, heartbeat_ages, host);
            matches!(status.state, HostState::Alive | HostState::Witness) && !status.is_shutdown_planned
        });
        Ok(match current_boot(item.member, host).await? {
            Some(boot) if boot == power.boot.boot_id => Err("the host is shutting down".to_owned()),
            Some(_) if has_joined => Ok(()),
            _ => Err(NOT_BACK.to_owned()),
        })
    };
    item.poll_until(BOOT_TIMEOUT, is_back).await?;
    // A host that was drained stays empty.
    if item.backend.read_view(|view| {
        view.host_record(host)
            .is_none_or(|record| record.mode() != HostMode::Active)
    }) {
        return Ok(());
    }
    return_vms(item, power).await
}

async fn return_vms(item: &ItemContext<'_>, power: &mut HostPower) -> Result<(), ApiError> {
    let name = |vm| item.backend.read_view(|view| view.vm_name(vm));
    let mut pending = power.guests.clone().unwrap_or_default();
    let (begun, mut have_all_started) = (Instant::now(), true);
    while !pending.is_empty() {
        let next = || async {
            let elapsed_ms = begun.elapsed().as_millis() as u64;
            Ok(item.backend.read_with_heartbeats(|view, heartbeat_ages| {
                shutdown::next_return_step(view, heartbeat_ages, &pending, power.force, elapsed_ms)
            }))
        };
        let vm = match item.poll_until(DISK_COPY_TIMEOUT, next).await? {
            ReturnStep::ReportNotStarted(vm) => {
                have_all_started = false;
                power.remarks += &format!("; VM {} has not started", name(vm));
                vm
            }
            ReturnStep::Return(vm) => {
                match migrate_vms_back(item, power.boot.host, &[vm]).await {
                    Err(error) if is_final(&error) => {
                        power.remarks += &format!("; VM {} has not returned: {error}", name(vm));
                    }
                    outcome => outcome?,
                }
                vm
            }
        };
        pending.retain(|other| *other != vm);
    }
    // The new kernel may be the cause, so no further host is rebooted.
    if !have_all_started {
        return Err(Reason::HostPower.error("rebooted, but not all VMs are running").into());
    }
    Ok(())
}

pub async fn shut_down_cluster(item: &ItemContext<'_>, all: &[HostBoot], stage_ms: u64) -> Result<String, ApiError> {
    // If the power failed first, this runs again after the next boot.
    let answers = join_all(all.iter().map(|boot| current_boot(item.member, boot.host))).await;
    let is_same = |(boot, answer): &(&HostBoot, _)| matches!(answer, Ok(Some(id)) if *id == boot.boot_id);
    let hosts: Vec<HostId> = item
        .backend
        .read_view(|view| view.host_records().map(|it| it.id()).collect());
    if all.iter().zip(answers).filter(is_same).count() * 2 <= all.len() {
        for host in hosts {
            cancel_departure(item, host, true).await?;
        }
        let message = "most hosts went down before the shutdown was complete";
        return Err(Reason::HostPower.error(message).into());
    }

    let timeout_ms = stage_ms * item.backend.read_view(shutdown::stage_count);
    let until_ms = wall_ms() + timeout_ms;
    for host in &hosts {
        hosts::update_record(&item.backend, &host.to_string(), |record, session, view| {
            let earlier = view.departure(*host).filter(|it| it.stage_ms > 0).copied();
            let new = session.filter(|it| it.value.is_open()).map(|session| Departure {
                instance: session.value.instance,
                leaving: DeparturePolicy::Stay,
                until_ms,
                migrate_until_ms: 0,
                stage_ms,
                ends_quorum: false,
            });
            Ok(record
                .clone()
                .with_departure(earlier.or(new).or(record.departure().copied())))
        })
        .await?;
    }
    let departing: Vec<HostId> = item.backend.read_view(|view| {
        hosts
            .iter()
            .copied()
            .filter(|host| view.departure(*host).is_some())
            .collect()
    });
    let stopped = match item.run_interruptible(await_guests(item, &departing, timeout_ms)).await {
        // Cancelled, or its user was removed, or another host continues. Guests still have time to shut down.
        Err(error) if !is_timeout(&error) => {
            if is_final(&error) {
                for host in hosts {
                    cancel_departure(item, host, true).await?;
                }
            }
            return Err(error);
        }
        outcome => outcome,
    };
    // Even if a QEMU hangs, because a battery may be running out.
    let answers = join_all(hosts.iter().map(|host| power_off_when_reachable(item, *host))).await;
    stopped?;
    let reached: Vec<HostId> = hosts
        .into_iter()
        .zip(answers)
        .filter_map(|(host, answer)| answer.ok().map(|_| host))
        .collect();
    Ok(item.backend.read_view(|view| shutdown_result(view, &reached)) + &killed_remark(item, &departing))
}

fn killed_remark(item: &ItemContext<'_>, hosts: &[HostId]) -> String {
    // A result has little room, and other remarks may follow.
    const MAX_NAMES: usize = 4;
    let vms = item.backend.read_view(|view| shutdown::killed_vms(view, hosts));
    let names = match vms.len() {
        0 => return String::new(),
        1..=MAX_NAMES => vms.join(", "),
        count => format!("{} and {} more", vms[..MAX_NAMES].join(", "), count - MAX_NAMES),
    };
    format!("; killed because they did not shut down: {names}")
}

fn shutdown_result(view: &ClusterView, reached: &[HostId]) -> String {
    let skipped: Vec<String> = view
        .host_records()
        .filter(|it| !reached.contains(&it.id()))
        .map(|it| it.name().to_string())
        .collect();
    if skipped.is_empty() {
        return "the hosts are powering off".to_owned();
    }
    format!(
        "the hosts are powering off, except for {} (offline, or without power_command)",
        skipped.join(", ")
    )
}

async fn power_off_when_reachable(item: &ItemContext<'_>, host: HostId) -> Result<String, ApiError> {
    let attempt = || async {
        let answer = match current_boot(item.member, host).await? {
            Some(boot_id) => power_off(item, &HostBoot { host, boot_id }).await?,
            None => None,
        };
        Ok(answer.ok_or_else(|| "waiting for unreachable hosts".to_owned()))
    };
    item.poll_until(REACH_TIMEOUT, attempt).await
}

async fn power_off(item: &ItemContext<'_>, boot: &HostBoot) -> Result<Option<String>, ApiError> {
    let request = SwitchPowerRequest {
        boot_id: boot.boot_id.clone(),
        power_off_after: item.running.id.to_string(),
    };
    switch(item.member, boot.host, request).await
}

fn is_cancelled<T>(outcome: &Result<T, ApiError>) -> bool {
    matches!(outcome, Err(ApiError::Failed(error)) if *error == operations::cancelled_error())
}

/// An operation on one host leaves the shutdown of the cluster alone, and the other way round.
async fn cancel_departure(item: &ItemContext<'_>, host: HostId, is_cluster: bool) -> Result<(), ApiError> {
    let is_other = |departure: &Departure| (departure.stage_ms > 0) != is_cluster;
    hosts::update_record(&item.backend, &host.to_string(), |record, _, _| {
        Ok(record
            .clone()
            .with_departure(record.departure().copied().filter(is_other)))
    })
    .await
    .map(drop)
}
