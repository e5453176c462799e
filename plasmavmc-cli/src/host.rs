//! `plasmavmc host` and `plasmavmc pool`.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use futures::{StreamExt, stream};
use plasmavmc_proto::api::prepare_host_shutdown_request::Vms;
use plasmavmc_proto::api::{
    ActivateHostRequest, DrainHostRequest, GetHostRequest, Host, ListHostsRequest, ListVmsRequest, MigrateVmRequest,
    Pool, PredictHostLossRequest, PrepareHostShutdownRequest, Replication, Vm, host, vm,
};
use tokio::sync::Mutex;

use crate::args::{HostCommand, LeavingVms, PoolCommand};
use crate::context::Context;
use crate::failure::Failure;
use crate::progress::{self, StepLine};
use crate::show::{fates_table, host_text, hosts_table, pools_table};

/// Extra time until killed VMs are gone and the cluster knows it.
const GRACE: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(500);

pub async fn run(context: &Context, command: HostCommand) -> Result<(), Failure> {
    let client = &context.client;
    match command {
        HostCommand::List { stale } => {
            let hosts = client.ask("list hosts", ListHostsRequest { stale }).await?.hosts;
            context
                .screen
                .list(&hosts, || hosts_table(&hosts, context.screen.colours))
        }
        HostCommand::Get { host } => {
            let doing = format!("look at host {host}");
            show(context, &client.ask(&doing, GetHostRequest { id: host }).await?)
        }
        HostCommand::Drain {
            host,
            maintenance,
            parallel,
            no_migrate,
        } => {
            let doing = format!("drain host {host}");
            let mut host = client.ask(&doing, DrainHostRequest { id: host, maintenance }).await?;
            if !no_migrate {
                migrate_all(context, &host.name, parallel).await?;
                host = wait_until_empty(context, host, Duration::ZERO).await?;
            }
            show(context, &host)?;
            note_replicas(context, &host.name).await
        }
        HostCommand::PrepareShutdown {
            host,
            this_host: _,
            vms,
            within,
            no_wait,
        } => prepare_shutdown(context, host, vms, within, no_wait).await,
        HostCommand::Activate { host } => {
            let doing = format!("activate host {host}");
            show(context, &client.ask(&doing, ActivateHostRequest { id: host }).await?)
        }
    }
}

pub async fn predict_loss(context: &Context, host: String) -> Result<(), Failure> {
    let doing = format!("predict the loss of host {host}");
    let fates = context
        .client
        .ask(&doing, PredictHostLossRequest { id: host })
        .await?
        .vms;
    context
        .screen
        .list(&fates, || fates_table(&fates, context.screen.colours))
}

pub async fn run_pools(context: &Context, command: PoolCommand) -> Result<(), Failure> {
    let PoolCommand::List { stale } = command;
    let hosts = context
        .client
        .ask("list pools", ListHostsRequest { stale })
        .await?
        .hosts;
    let mut pools: Vec<Pool> = hosts.into_iter().flat_map(|host| host.pool_places).collect();
    pools.sort_by(|a, b| (&a.name, &a.host).cmp(&(&b.name, &b.host)));
    context
        .screen
        .list(&pools, || pools_table(&pools, context.screen.colours))
}

/// Without a host, it is the host of the contacted server.
async fn prepare_shutdown(
    context: &Context,
    host: Option<String>,
    vms: LeavingVms,
    within: Duration,
    no_wait: bool,
) -> Result<(), Failure> {
    if host.is_none() {
        context.client.only_server("--this-host")?;
    }
    let doing = match &host {
        Some(host) => format!("prepare the shutdown of host {host}"),
        None => "prepare the shutdown of this host".to_owned(),
    };
    let request = PrepareHostShutdownRequest {
        id: host.unwrap_or_default(),
        vms: match vms {
            LeavingVms::Move => Vms::Move,
            LeavingVms::Stay => Vms::Stay,
        }
        .into(),
        timeout_ms: u64::try_from(within.as_millis()).unwrap_or(u64::MAX),
    };
    let mut host = context.client.ask(&doing, request).await?;
    if !no_wait && host.mode() == host::Mode::ShuttingDown {
        host = wait_until_empty(context, host, within).await?;
    }
    show(context, &host)
}

/// Names the VMs that would have no replica if this host were switched off now.
async fn note_replicas(context: &Context, host: &str) -> Result<(), Failure> {
    let needs_it = |vm: &Vm| {
        let elsewhere = |it: &Replication| it.in_sync.iter().filter(|other| *other != host).count();
        vm.replication.as_ref().is_some_and(|it| elsewhere(it) < 2) && vm.spec.as_ref().is_some_and(|it| it.copies > 1)
    };
    let all = vms_on(context, "").await?.into_iter();
    let names: Vec<String> = all.filter(needs_it).map(|vm| vm.name).collect();
    if !names.is_empty() {
        context.screen.note(&format!(
            "without {host}, these VMs have no replica yet: {}. If another host can take it, they get one by themselves: \
             'plasmavmc vm get VM' shows how far that is",
            names.join(", ")
        ));
    }
    Ok(())
}

/// Migrates the VMs of a host, and says what has become of each. Fails if one stays.
async fn migrate_all(context: &Context, host: &str, parallel: u8) -> Result<(), Failure> {
    let begun = Instant::now();
    let mut vms = vms_on(context, host).await?;
    vms.sort_by_key(|vm| Reverse(vm.spec.as_ref().map(|spec| spec.priority)));
    let (all, mut line) = (vms.len(), StepLine::new(&context.screen));
    let turn = Mutex::new(());
    let migrations = stream::iter(vms).map(async |vm| (migrate(context, &vm, &turn).await, vm.name));
    let mut migrations = migrations.buffer_unordered(parallel.into());
    let mut staying = Vec::new();
    for left in (1..=all).rev() {
        line.say(format!("migrating the VMs of {host}: {left} of {all} left"));
        let Some((outcome, name)) = migrations.next().await else {
            break;
        };
        let text = match outcome {
            Ok(step) => format!("{name}: {step}"),
            Err(failure @ Failure::Interrupted { .. }) => return Err(failure),
            Err(failure) => {
                staying.push(name);
                failure.to_string()
            }
        };
        line.above(|| context.screen.note(&text));
    }
    if staying.is_empty() {
        return Ok(());
    }
    Err(Failure::StillThere {
        host: host.to_owned(),
        vms: staying,
        waited: begun.elapsed(),
    })
}

/// Returns the last step of the migration.
async fn migrate(context: &Context, vm: &Vm, turn: &Mutex<()>) -> Result<String, Failure> {
    let request = MigrateVmRequest {
        id: vm.id.clone(),
        request_id: context.request_id_for(&vm.name),
        ..MigrateVmRequest::default()
    };
    // One begins after the other, so that the choice of its host knows where the others go.
    let turn = turn.lock().await;
    let operation = context.client.ask(&format!("migrate {}", vm.name), request).await?;
    drop(turn);
    Ok(progress::to_end_silently(context, operation).await?.step)
}

/// Waits until no VM is left on a host: the VM list shows none there that may run, and the host's own heartbeat
/// confirms it.
async fn wait_until_empty(context: &Context, mut host: Host, within: Duration) -> Result<Host, Failure> {
    let begun = Instant::now();
    let mut line = StepLine::new(&context.screen);
    let doing = format!("see what is left on host {}", host.name);
    loop {
        let left = vms_on(context, &host.name).await?.into_iter();
        let left: Vec<String> = left.map(|vm| vm.name).collect();
        host = context
            .client
            .ask(&doing, GetHostRequest { id: host.id.clone() })
            .await?;
        if left.is_empty() && host.vms == 0 {
            return Ok(host);
        }
        if begun.elapsed() > within + GRACE {
            return Err(Failure::StillThere {
                host: host.name,
                vms: left,
                waited: begun.elapsed(),
            });
        }
        if !left.is_empty() {
            line.say(format!("{} has yet to be rid of {}", host.name, left.join(", ")));
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

/// The VMs that may still run on a host; on any host, if its name is empty.
async fn vms_on(context: &Context, host: &str) -> Result<Vec<Vm>, Failure> {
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
    let mut request = ListVmsRequest {
        host: host.to_owned(),
        states: live.map(i32::from).to_vec(),
        ..ListVmsRequest::default()
    };
    let mut vms = Vec::new();
    loop {
        let doing = format!("list the VMs of host {host}");
        let page = context.client.ask(&doing, request.clone()).await?;
        vms.extend(page.vms);
        if page.next_page_token.is_empty() {
            return Ok(vms);
        }
        request.page_token = page.next_page_token;
    }
}

fn show(context: &Context, host: &Host) -> Result<(), Failure> {
    context.screen.one(host, || host_text(host))
}
