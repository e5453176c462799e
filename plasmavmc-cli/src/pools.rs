//! `plasmavmc pool`: where hosts keep disks and images.

use plasmavmc_proto::api::{
    CreatePoolRequest, DeletePoolRequest, ListHostsRequest, ListPoolsRequest, Pool, PoolDefinition,
};

use crate::args::PoolCommand;
use crate::context::Context;
use crate::failure::Failure;
use crate::show::pools_table;

pub async fn run(context: &Context, command: PoolCommand) -> Result<(), Failure> {
    match command {
        PoolCommand::List { stale } => list(context, stale).await,
        PoolCommand::Add {
            name,
            path,
            shared,
            host,
        } => {
            let doing = format!("add pool {name}");
            let pool = Some(PoolDefinition {
                name,
                directory: path.unwrap_or_default(),
                shared,
                hosts: host,
                ..PoolDefinition::default()
            });
            let pool = context.call(&doing, CreatePoolRequest { pool }).await?;
            context.print(&pool, || match pool.ready_hosts.as_slice() {
                [] => format!("added pool {}, but no host offers it yet", pool.name),
                hosts => format!("added pool {} on {}", pool.name, hosts.join(", ")),
            })?;
            print_problems(context, &pool);
            Ok(())
        }
        PoolCommand::Remove { name, force } => {
            let request = DeletePoolRequest {
                name: name.clone(),
                force,
            };
            context.call(&format!("remove pool {name}"), request).await?;
            context.print_note(&format!("removed pool {name}; its directories are kept"));
            Ok(())
        }
    }
}

async fn list(context: &Context, stale: bool) -> Result<(), Failure> {
    let hosts = context.call("list pools", ListHostsRequest { stale }).await?.hosts;
    let mut pools: Vec<Pool> = hosts.into_iter().flat_map(|host| host.pool_places).collect();
    pools.sort_by(|a, b| (&a.name, &a.host).cmp(&(&b.name, &b.host)));
    context.print_table(&pools, pools_table)?;
    if !stale {
        for pool in context.call("list pools", ListPoolsRequest {}).await?.pools {
            print_problems(context, &pool);
        }
    }
    Ok(())
}

fn print_problems(context: &Context, pool: &PoolDefinition) {
    for (host, problem) in &pool.problems {
        context.print_note(&format!("pool {} is unavailable on {host}: {problem}", pool.name));
    }
}
