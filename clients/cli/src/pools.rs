//! `plasmavmc pool`: where hosts keep disks and images.

use std::path::Path;

use plasmavmc_proto::api::{
    CephPool, CreatePoolRequest, DeletePoolRequest, ListHostsRequest, ListPoolsRequest, Pool, PoolDefinition,
    UpdatePoolRequest,
};

use crate::args::{AddPool, PoolCommand};
use crate::context::Context;
use crate::failure::Failure;
use crate::show::pools_table;

pub async fn run(context: &Context, command: PoolCommand) -> Result<(), Failure> {
    match command {
        PoolCommand::List { stale } => list(context, stale).await,
        PoolCommand::Add(pool) => add(context, pool).await,
        PoolCommand::Update {
            name,
            monitors,
            keyring,
        } => update(context, name, monitors, keyring.as_deref()).await,
        PoolCommand::Remove { name, force } => {
            let request = DeletePoolRequest {
                name: name.clone(),
                force,
            };
            context
                .client
                .call_slow(&format!("remove pool {name}"), request)
                .await?;
            context.print_note(&format!("removed pool {name}; its storage was not erased"));
            Ok(())
        }
    }
}

async fn add(context: &Context, args: AddPool) -> Result<(), Failure> {
    let doing = format!("add pool {}", args.name);
    let mut ceph = None;
    if let Some((pool, file)) = args.ceph.zip(args.keyring) {
        let (user, key) = read_keyring(&file)?;
        ceph = Some(CephPool {
            pool,
            monitors: args.monitors,
            user,
            key,
        });
    }
    let pool = Some(PoolDefinition {
        name: args.name,
        directory: args.path.unwrap_or_default(),
        shared: args.shared,
        hosts: args.host,
        nfs: args.nfs.unwrap_or_default(),
        ceph,
        ..PoolDefinition::default()
    });
    if pool
        .as_ref()
        .is_some_and(|pool| pool.ceph.is_some() || !pool.nfs.is_empty())
    {
        context.print_note("waiting for the hosts to connect");
    }
    let pool = context.call(&doing, CreatePoolRequest { pool }).await?;
    context.print(&pool, || match pool.ready_hosts.as_slice() {
        [] => format!("added pool {}, but no host offers it yet", pool.name),
        hosts => format!("added pool {} on {}", pool.name, hosts.join(", ")),
    })?;
    if pool.ceph.is_some() {
        context.print_note(
            "warning: all VMs in this pool share its key, so a guest that breaks out of QEMU can read and write all \
             disks there. It also reaches the network of its host. Give guests that must stay apart their own Ceph \
             pools and users",
        );
        context.print_note(
            "run other clients of this pool, such as rbd-mirror, on machines without VMs: one that opens a disk at the \
             same moment as QEMU on the same host is put on the blocklist with that QEMU",
        );
    }
    print_problems(context, &pool);
    Ok(())
}

async fn update(context: &Context, name: String, monitors: Vec<String>, keyring: Option<&Path>) -> Result<(), Failure> {
    let doing = format!("update pool {name}");
    let (user, key) = keyring.map(read_keyring).transpose()?.unwrap_or_default();
    let ceph = Some(CephPool {
        pool: String::new(),
        monitors,
        user,
        key,
    });
    let pool = context.call(&doing, UpdatePoolRequest { name, ceph }).await?;
    context.print(&pool, || format!("updated pool {}", pool.name))?;
    context.print_note("running VMs keep the old settings until they are restarted or migrated");
    context.print_note("in half a minute, check that the hosts can use the new ones: plasmavmc pool list");
    Ok(())
}

fn read_keyring(file: &Path) -> Result<(String, String), Failure> {
    let text = std::fs::read_to_string(file).map_err(|error| error.to_string());
    text.and_then(|text| parse_keyring(&text))
        .map_err(|why| Failure::action_failed(format!("read the keyring {}", file.display()), why))
}

/// The user and the key.
fn parse_keyring(text: &str) -> Result<(String, String), String> {
    let lines = || text.lines().map(str::trim);
    let users: Vec<&str> = lines()
        .filter_map(|line| line.strip_prefix('[')?.strip_suffix(']'))
        .collect();
    let key = lines().find_map(|line| line.strip_prefix("key")?.trim_start().strip_prefix('='));
    match (users.as_slice(), key) {
        ([user], Some(key)) if user.starts_with("client.") => Ok(((*user).to_owned(), key.trim().to_owned())),
        _ => Err("it must contain one client with its key. Write it with `ceph auth get client.NAME`".to_owned()),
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
    if !pool.health.is_empty() {
        context.print_note(&format!("pool {}: Ceph reports {}", pool.name, pool.health));
    }
}
