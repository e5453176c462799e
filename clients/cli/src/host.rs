//! `plasmavmc host`.

use std::time::{Duration, Instant};

use plasmavmc_proto::api::prepare_host_shutdown_request::Vms;
use plasmavmc_proto::api::{
    ActivateHostRequest, DrainHostRequest, GetHostDetailsRequest, GetHostRequest, GetHostTelemetryRequest, Host,
    ListHostsRequest, ListVmsRequest, PredictHostLossRequest, PrepareHostShutdownRequest, Replication,
    SetHostZoneRequest, Vm, host, vm,
};
use tokio::time::{sleep, timeout};

use crate::args::{HostCommand, ShutdownVmPolicy};
use crate::context::Context;
use crate::failure::Failure;
use crate::migration::POLL_INTERVAL;
use crate::progress::{ProgressLine, run_until_ctrl_c};
use crate::show::{host_details_text, host_loss_table, host_text, hosts_table, millis, print_warning, usage_text};
use crate::vms::snapshots;
use crate::{migration, power};

/// Extra time for killed VMs to exit and for the cluster to record it.
const VM_EXIT_GRACE: Duration = Duration::from_secs(30);

/// If all machines shut down at once, the witness has to see that the hosts still need its vote.
const WITNESS_DELAY: Duration = Duration::from_secs(5);

pub async fn run(context: &Context, command: HostCommand) -> Result<(), Failure> {
    let client = &context.client;
    match command {
        HostCommand::List { stale } => {
            let hosts = client.call("list hosts", ListHostsRequest { stale }).await?.hosts;
            context.print_table(&hosts, hosts_table)
        }
        HostCommand::Get { host } => {
            let action = format!("get host {host}");
            print_host(context, &client.call(&action, GetHostRequest { id: host }).await?)
        }
        HostCommand::Details { host } => {
            let action = format!("get the details of host {host}");
            let details = client.call(&action, GetHostDetailsRequest { id: host }).await?;
            context.print(&details, || host_details_text(&details, &context.screen))
        }
        HostCommand::Drain {
            host,
            maintenance,
            parallel,
            no_migrate,
        } => {
            let request = DrainHostRequest {
                id: host,
                maintenance,
                migrations: Some(if no_migrate { 0 } else { parallel.into() }),
            };
            let remains = format!(
                "the drain continues. To cancel it: plasmavmc host activate {}",
                request.id
            );
            let host = run_until_ctrl_c(context, &remains, drain(context, request)).await?;
            print_host(context, &host)?;
            if !no_migrate {
                let name = &host.name;
                context.print_note(&format!(
                    "\n\
                     {name} is empty. To return it to service: plasmavmc host activate {name}, \
                     then plasmavmc cluster balance"
                ));
            }
            warn_about_replicas(context, &host.name).await?;
            warn_about_snapshots(context, &host.name).await
        }
        HostCommand::PrepareShutdown {
            host,
            this_host: _,
            vms,
            migrate_for,
            guest_timeout,
            no_wait,
        } => prepare_shutdown(context, host, vms, [migrate_for, guest_timeout], no_wait).await,
        HostCommand::Usage { host } => {
            let usage = client
                .call(
                    &format!("get the usage of host {host}"),
                    GetHostTelemetryRequest { id: host },
                )
                .await?;
            context.print(&usage, || usage_text("host", &usage, context.screen.colours))
        }
        HostCommand::SetZone { zone, hosts } => set_zone(context, &zone, hosts).await,
        HostCommand::Reboot(args) => power::switch_host(context, args, false).await,
        HostCommand::Poweroff(args) => power::switch_host(context, args, true).await,
        HostCommand::Activate { host } => {
            let action = format!("activate host {host}");
            print_host(context, &client.call(&action, ActivateHostRequest { id: host }).await?)
        }
    }
}

async fn set_zone(context: &Context, zone: &str, hosts: Vec<String>) -> Result<(), Failure> {
    let mut changed = Vec::new();
    for id in hosts {
        let (action, zone) = (format!("set the zone of host {id}"), zone.to_owned());
        changed.push(context.call(&action, SetHostZoneRequest { id, zone }).await?);
    }
    context.print_table(&changed, hosts_table)
}

pub async fn simulate_failure(context: &Context, host: Option<String>, zone: Option<String>) -> Result<(), Failure> {
    let (is_zone, id) = (zone.is_some(), zone.or(host).unwrap_or_default());
    let action = format!("simulate the failure of {id}");
    let loss = context.call(&action, PredictHostLossRequest { id, is_zone }).await?;
    if !loss.warning.is_empty() {
        print_warning(&loss.warning);
    }
    context.print_table(&loss.vms, host_loss_table)
}

/// Waits until the host is empty, if its VMs migrate. Fails if one stays.
pub async fn drain(context: &Context, request: DrainHostRequest) -> Result<Host, Failure> {
    let (started, migrates) = (Instant::now(), request.migrations != Some(0));
    let host = context.call(&format!("drain host {}", request.id), request).await?;
    if !migrates {
        return Ok(host);
    }
    let name = host.name.clone();
    let follows = timeout(
        context.timeout.unwrap_or(Duration::MAX),
        migration::follow_drain(context, host),
    );
    let Ok(host) = follows.await else {
        let vms = active_vms_on_host(context, &name)
            .await?
            .into_iter()
            .map(|vm| vm.name)
            .collect();
        let waited = Some(started.elapsed());
        return Err(Failure::DrainIncomplete {
            host: name,
            vms,
            waited,
        });
    };
    let host = host?;
    if host.leaving.is_empty() {
        return wait_until_empty(context, host, Duration::ZERO).await;
    }
    for vm in &host.leaving {
        context.print_note(&vm.text);
    }
    Err(Failure::DrainIncomplete {
        host: host.name,
        vms: host.leaving.into_iter().map(|vm| vm.vm).collect(),
        waited: None,
    })
}

/// `host` defaults to the host of the contacted server.
async fn prepare_shutdown(
    context: &Context,
    host: Option<String>,
    vms: ShutdownVmPolicy,
    [migrate_for, within]: [Duration; 2],
    no_wait: bool,
) -> Result<(), Failure> {
    if host.is_none() {
        context.client.require_single_server("--this-host")?;
    }
    let action = match &host {
        Some(host) => format!("prepare the shutdown of host {host}"),
        None => "prepare the shutdown of this host".to_owned(),
    };
    let request = PrepareHostShutdownRequest {
        id: host.unwrap_or_default(),
        vms: match vms {
            ShutdownVmPolicy::Move => Vms::Move,
            ShutdownVmPolicy::Stay => Vms::Stay,
        }
        .into(),
        timeout_ms: millis(within),
        migrate_ms: Some(millis(migrate_for)),
        local: false,
    };
    let mut host = match context.call(&action, request.clone()).await {
        Err(Failure::NoServerAvailable { .. }) if request.id.is_empty() => {
            return power_off_locally(context, &action, request, (!no_wait).then_some(within)).await;
        }
        answer => answer?,
    };
    let is_witness = host.state() == host::State::Witness;
    if !no_wait && is_witness {
        sleep(WITNESS_DELAY).await;
    }
    if !no_wait && (is_witness || host.mode() == host::Mode::ShuttingDown) {
        let remains = format!(
            "the host's VMs are still being moved or stopped. To cancel: plasmavmc host activate {}",
            host.name
        );
        let evacuation = wait_for_evacuation(context, host, request, migrate_for + within);
        host = run_until_ctrl_c(context, &remains, evacuation).await?;
    }
    if !host.killed_vms.is_empty() {
        context.print_note(&format!(
            "killed because they did not shut down: {}. Check that these guests obey the power button, or give them \
             more time with --guest-timeout",
            host.killed_vms.join(", ")
        ));
    }
    print_host(context, &host)
}

/// Without a quorum nothing can be stored or moved, but guests can still power off. Waits for them up to `within`.
async fn power_off_locally(
    context: &Context,
    action: &str,
    request: PrepareHostShutdownRequest,
    within: Option<Duration>,
) -> Result<(), Failure> {
    let request = PrepareHostShutdownRequest { local: true, ..request };
    let started = Instant::now();
    let mut line = ProgressLine::new(&context.screen);
    let left = loop {
        let left = context.call(action, request.clone()).await?.vms;
        if left == 0 || within.is_none_or(|within| started.elapsed() > within + VM_EXIT_GRACE) {
            break left;
        }
        line.set_message(format!("no quorum; waiting for guests to power off: {left}"));
        sleep(POLL_INTERVAL).await;
    };
    drop(line);
    context.print_note(&format!(
        "the cluster has no quorum, so no VM was moved. A shutdown request was sent to the guests \
         on this host; still running: {left}"
    ));
    Ok(())
}

/// The host evacuates on its own, even without a quorum, so this keeps waiting while no server answers. The shutdown
/// kills any VM that still runs when this command exits.
async fn wait_for_evacuation(
    context: &Context,
    host: Host,
    request: PrepareHostShutdownRequest,
    within: Duration,
) -> Result<Host, Failure> {
    let started = Instant::now();
    loop {
        let follows = timeout(
            within.saturating_sub(started.elapsed()),
            migration::follow_drain(context, host.clone()),
        );
        // The wait below reports the outcome.
        let _ = follows.await;
        match wait_until_empty(context, host.clone(), within.saturating_sub(started.elapsed())).await {
            Err(Failure::NoServerAvailable { .. }) if started.elapsed() < within => {
                // The other hosts may have gone down a moment before this one. Nothing can migrate then.
                let local = PrepareHostShutdownRequest {
                    local: true,
                    ..request.clone()
                };
                if request.id.is_empty()
                    && context
                        .call("shut down the guests", local)
                        .await
                        .is_ok_and(|host| host.vms == 0)
                {
                    return Ok(host);
                }
                sleep(POLL_INTERVAL).await;
            }
            ended => return ended,
        }
    }
}

/// Names the VMs that would have no replica if this host were switched off now.
async fn warn_about_replicas(context: &Context, host: &str) -> Result<(), Failure> {
    let needs_it = |vm: &Vm| {
        let elsewhere = |it: &Replication| it.in_sync.iter().filter(|other| *other != host).count();
        vm.replication.as_ref().is_some_and(|it| elsewhere(it) < 2)
            && vm.spec.as_ref().is_some_and(|it| it.replicas > 1)
    };
    let all = active_vms_on_host(context, "").await?.into_iter();
    let names: Vec<String> = all.filter(needs_it).map(|vm| vm.name).collect();
    if !names.is_empty() {
        context.print_note(&format!(
            "without {host}, these VMs have no replica yet: {}. Replicas are created \
             automatically if another host has capacity: 'plasmavmc vm get VM' shows the progress",
            names.join(", ")
        ));
    }
    Ok(())
}

/// Names the snapshots of which a drained host keeps the only copy.
async fn warn_about_snapshots(context: &Context, host: &str) -> Result<(), Failure> {
    // Right after a migration, the replica on the drained host is not in sync.
    let has_copy = |vm: &Vm| vm.replication.is_some();
    for vm in active_vms_on_host(context, "").await?.into_iter().filter(has_copy) {
        for snapshot in snapshots::fetch_all(context, &vm.name).await? {
            if snapshot.hosts == [host] {
                context.print_note(&format!(
                    "{host} still has the only copy of snapshot {} of VM {}",
                    snapshot.name, vm.name
                ));
            }
        }
    }
    Ok(())
}

/// Waits until no VM is left on a host: the VM list shows none there that may run, and the host's own heartbeat
/// confirms it, if it still sends any.
async fn wait_until_empty(context: &Context, mut host: Host, within: Duration) -> Result<Host, Failure> {
    let started = Instant::now();
    let mut line = ProgressLine::new(&context.screen);
    let action = format!("list the remaining VMs on host {}", host.name);
    loop {
        let left = active_vms_on_host(context, &host.name).await?.into_iter();
        let left: Vec<String> = left.map(|vm| vm.name).collect();
        host = context.call(&action, GetHostRequest { id: host.id.clone() }).await?;
        let left = if left.is_empty() { host.needed_by.clone() } else { left };
        if left.is_empty() && (host.vms == 0 || host.state() == host::State::Fenced) {
            return Ok(host);
        }
        if started.elapsed() > within + VM_EXIT_GRACE {
            return Err(Failure::DrainIncomplete {
                host: host.name,
                vms: left,
                waited: Some(started.elapsed()),
            });
        }
        if !left.is_empty() {
            line.set_message(format!("waiting for VMs that need {}: {}", host.name, left.join(", ")));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The VMs that may still run on a host; on any host, if its name is empty.
pub async fn active_vms_on_host(context: &Context, host: &str) -> Result<Vec<Vm>, Failure> {
    use vm::State;
    let live = [
        State::Starting,
        State::Running,
        State::Paused,
        State::Frozen,
        State::Stopping,
        State::Migrating,
        State::Unknown,
    ];
    let request = ListVmsRequest {
        host: host.to_owned(),
        states: live.map(i32::from).to_vec(),
        ..ListVmsRequest::default()
    };
    crate::vms::list_pages(context, &format!("list the VMs of host {host}"), request).await
}

fn print_host(context: &Context, host: &Host) -> Result<(), Failure> {
    context.print(host, || host_text(host))
}
