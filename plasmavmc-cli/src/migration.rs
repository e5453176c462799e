//! Migrations of several VMs: those that empty a host, and `plasmavmc cluster balance`.

use std::time::{Duration, Instant};

use plasmavmc_proto::api::host::Mode;
use plasmavmc_proto::api::leaving_vm::State;
use plasmavmc_proto::api::{
    BalanceHostsRequest, BalancePlan, GetHostRequest, Host, LeavingVm, ListHostsRequest, ListOperationsRequest,
    PlanBalanceRequest, SetBalancingRequest,
};

use crate::context::Context;
use crate::failure::Failure;
use crate::progress::{self, StepLine};
use crate::show::moves_table;

pub const LOOK_EVERY: Duration = Duration::from_millis(500);
/// The leader begins the next migration at once, unless its version is too old for that.
const BEGINS_WITHIN: Duration = Duration::from_secs(60);

/// Shows how the cluster migrates the VMs of a host. Returns the host when only VMs are left that stay.
pub async fn follow(context: &Context, mut host: Host) -> Result<Host, Failure> {
    let mut line = StepLine::new(&context.screen);
    let doing = format!("follow the migrations from host {}", host.name);
    let mut advanced = Instant::now();
    loop {
        let moving: Vec<&LeavingVm> = host.leaving.iter().filter(|vm| vm.state() != State::Stays).collect();
        let Some(first) = moving.first() else { return Ok(host) };
        if first.state() == State::Migrates {
            advanced = Instant::now();
        } else if advanced.elapsed() > BEGINS_WITHIN {
            let why = "the leader did not start a migration. Its version may be too old".to_owned();
            let doing = format!("draining host {}", host.name);
            return Err(Failure::BrokeOff { doing, why });
        }
        let left = format!("migrating the VMs of {}, {} left", host.name, moving.len());
        line.say(match context.screen.is_live && first.state() == State::Migrates {
            true => format!("{left}; {}: {}", first.vm, first.text),
            false => left,
        });
        tokio::time::sleep(LOOK_EVERY).await;
        let next = context
            .client
            .ask(&doing, GetHostRequest { id: host.id.clone() })
            .await?;
        let has_left = |vm: &&&LeavingVm| next.leaving.iter().all(|other| other.vm != vm.vm);
        for vm in moving.iter().filter(has_left) {
            advanced = Instant::now();
            if let Some(text) = outcome(context, &vm.vm).await {
                line.above(|| context.screen.note(&text));
            }
        }
        host = next;
    }
}

/// How the migration of a VM has ended that was given to another host. `None`: it has left in another way.
async fn outcome(context: &Context, vm: &str) -> Option<String> {
    let request = ListOperationsRequest {
        vm: vm.to_owned(),
        include_ended: true,
        page_size: 1,
        page_token: String::new(),
    };
    let newest = context
        .client
        .ask("get the operation", request)
        .await
        .ok()?
        .operations
        .pop();
    let ended = progress::to_end_silently(context, newest.filter(|it| it.kind == "migrate")?).await;
    Some(ended.map_or_else(|failure| failure.to_string(), |it| format!("{vm}: {}", it.step)))
}

pub async fn balance(context: &Context, apply: bool, per_hour: Option<u32>) -> Result<(), Failure> {
    let (client, screen) = (&context.client, &context.screen);
    let plan: BalancePlan = match per_hour {
        Some(moves_per_hour) => {
            client
                .ask("configure automatic balancing", SetBalancingRequest { moves_per_hour })
                .await?
        }
        None => client.ask("get the balancing plan", PlanBalanceRequest {}).await?,
    };
    screen.one(&plan, || match plan.moves.as_slice() {
        [] => "no migration would improve the balance".to_owned(),
        moves => moves_table(moves, screen.colours),
    })?;
    if apply {
        let request = BalanceHostsRequest {
            wait: false,
            request_id: context.request_id(),
        };
        progress::to_end(context, client.ask("balance the hosts", request).await?).await?;
    } else if plan.moves_per_hour > 0 {
        let most = plan.moves_per_hour;
        screen.note(&format!(
            "automatic balancing is enabled, with up to {most} migrations per hour"
        ));
    } else if per_hour.is_some() {
        screen.note("automatic balancing is disabled");
    } else if !plan.moves.is_empty() {
        screen.note("\nNothing was moved. To apply this plan: plasmavmc cluster balance --apply");
    }
    let hosts = client.ask("list hosts", ListHostsRequest::default()).await?.hosts;
    for name in hosts
        .iter()
        .filter(|host| host.mode() != Mode::Active)
        .map(|host| &host.name)
    {
        screen.note(&format!(
            "{name} accepts no VMs until you run: plasmavmc host activate {name}"
        ));
    }
    Ok(())
}
