//! `plasmavmc-server recover`: the majority of the cluster is lost permanently, and one member continues with its data
//! as a new cluster. The data can also come from a backup.
//!
//! Offline: the server of this directory is stopped. Explicit: without the operator's consent, the command only reports
//! what it would do.
//!
//! Must never: continue while the other members could; begin without reporting what may be lost; let the old members
//! back in.

mod changes;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use chainfire::kv::Limits;
use chainfire::node::{KnownMember, RecoverError as StoreError, Survivor, finish_begun};
use changes::{ChangesError, changes, read};
use plasmavmc_core::view::ClusterView;
use plasmavmc_identity::{Authority, Keyring};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_types::Invalid;
use rustls::ClientConfig;

use crate::cluster::{Addresses, HostIdentity, IdentityError, authority_in, own_ip, own_record};
use crate::config::{Config, RecoverFlags};
use crate::serve::{GroundError, claim_directory, identity_of};

#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    #[error(transparent)]
    Ground(#[from] GroundError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Tls(#[from] plasmavmc_identity::IdentityError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Changes(#[from] ChangesError),
    #[error(
        "recovery refused: {answering} of the {voters} voters responded ({who}) and form a \
         majority with this member: start this server instead, and no data is lost"
    )]
    Majority {
        answering: usize,
        voters: usize,
        who: String,
    },
    #[error(
        "nothing was changed. If the other members are permanently powered off, confirm with:\n  \
         {0} --i-accept-that-what-only-the-lost-members-knew-is-lost"
    )]
    NotAccepted(String),
    #[error("the listen address cannot be advertised: specify the address for clients with --advertise")]
    Advertise(#[from] Invalid),
    #[error(
        "{0} contains no cluster data: specify the data directory of a surviving member, or \
         --backup"
    )]
    NoMember(PathBuf),
}

/// Runs the command, and reports on standard output.
pub async fn recover(config: &Config, flags: &RecoverFlags) -> Result<(), RecoverError> {
    let root = &config.directories.chainfire;
    if flags.backup.is_none() && !config.directories.is_member() {
        return Err(RecoverError::NoMember(config.directories.state.clone()));
    }
    let _claim = claim_directory(config)?;
    let identity = identity_of(config)?;
    if let Some(cluster) = finish_begun(root)? {
        say_done(&identity, &cluster, &[]);
        return Ok(());
    }
    let survivor = match &flags.backup {
        Some(file) => Survivor::of_backup(file, root)?,
        None => Survivor::of_member(root, Limits::default()).await?,
    };
    let known = read(&survivor.values()?)?;
    let authority = Authority::load(&config.directories.tls)?;
    let is_blind = authority.is_none();
    let tls = authority.map(|authority| connects(config, &identity, authority));
    let answering = survivor.answering(tls.transpose()?).await?;
    let members = survivor.members()?;
    say_plan(&survivor, &members, &answering, &known, &identity);
    if is_blind {
        println!(
            "Cannot contact the other members, because this host does not have the keys of the \
             old cluster. If another host still has them, copy its directory to {} first.",
            config.directories.tls.display()
        );
    }
    refuse_majority(&members, &answering)?;
    if !flags.accept {
        return Err(RecoverError::NotAccepted(command_line(config, flags)));
    }
    let ip = own_ip(identity.address).await;
    let addresses = Addresses::of(config, SocketAddr::new(ip, config.server.listen.port()), ip)?;
    let own = own_record(&identity, &addresses)?;
    let changes = changes(&known, &own, wall_ms())?;
    // Before the store, because a member without keys does not start.
    authority_in(&config.directories.tls)?;
    identity.keep_address(&config.directories.state, ip)?;
    let cluster = survivor.recover(identity.name.as_str(), addresses.cluster.as_str(), changes)?;
    let lost: Vec<&str> = lost_hosts(&known, &identity);
    say_done(&identity, &cluster, &lost);
    Ok(())
}

/// For connections to the other members. They count as lost if this host does not trust them, and while the key of the
/// cluster is replaced, they may show another one.
fn connects(
    config: &Config,
    identity: &HostIdentity,
    authority: Authority,
) -> Result<Arc<ClientConfig>, plasmavmc_identity::IdentityError> {
    let tls = authority.host_tls(identity.host_id, &[])?;
    Keyring::open(&config.directories.tls, authority, tls.clone())?;
    Ok(tls.connects)
}

/// Refuses if a majority is available: the member that continues could have started with the others, and a backup would
/// replace them all.
fn refuse_majority(members: &[KnownMember], answering: &[KnownMember]) -> Result<(), RecoverError> {
    let voters = members.iter().filter(|member| member.votes).count();
    let theirs = answering.iter().filter(|member| member.votes).count();
    let own = members.iter().filter(|member| member.is_own && member.votes).count();
    if theirs == 0 || (theirs + own) * 2 <= voters {
        return Ok(());
    }
    let names: Vec<&str> = answering.iter().map(|member| member.name.as_str()).collect();
    Err(RecoverError::Majority {
        answering: theirs,
        voters,
        who: names.join(", "),
    })
}

fn lost_hosts<'a>(known: &'a ClusterView, identity: &HostIdentity) -> Vec<&'a str> {
    let others = known.host_records().filter(|record| record.id() != identity.host_id);
    others.map(|record| record.name().as_str()).collect()
}

fn say_plan(
    survivor: &Survivor,
    members: &[KnownMember],
    answering: &[KnownMember],
    known: &ClusterView,
    identity: &HostIdentity,
) {
    println!(
        "cluster {}, local data up to revision {}",
        survivor.cluster_id(),
        survivor.revision()
    );
    for member in members {
        let state = match member {
            member if member.is_own => "this member, will be kept",
            member if answering.contains(member) => "REACHABLE",
            _ => "unreachable",
        };
        println!("  member {} {} at {}: {state}", member.id, member.name, member.address);
    }
    let at = |id| {
        let placements = known.vms.values().filter_map(|vm| vm.placement.as_ref());
        placements.filter(|placement| placement.value.host == id).count()
    };
    for record in known.host_records() {
        let (name, vms) = (record.name(), at(record.id()));
        match record.id() == identity.host_id {
            true => println!("  host {name}: this host, {vms} VMs; HA VMs will restart"),
            false => println!("  host {name}: {vms} VMs, which wait until you remove the host as dead"),
        }
    }
    println!(
        "Recovery creates a new single-member cluster. Acknowledged changes that were not \
         replicated to this member are lost. VMs on unreachable hosts might still be running: \
         make sure that those hosts are powered off. They cannot rejoin with their existing data."
    );
}

fn say_done(identity: &HostIdentity, cluster: &str, lost: &[&str]) {
    println!(
        "recovered: {} now forms cluster {cluster}; the old store was kept in the data directory",
        identity.name
    );
    println!("now start this server as usual; then, for each host that is powered off:");
    for host in lost {
        println!("  plasmavmc cluster remove {host} --dead");
    }
    println!("then join hosts with an empty data directory: plasmavmc cluster token");
}

fn command_line(config: &Config, flags: &RecoverFlags) -> String {
    let dir = config.directories.state.display();
    match &flags.backup {
        Some(file) => format!("plasmavmc-server recover --dir {dir} --backup {}", file.display()),
        None => format!("plasmavmc-server recover --dir {dir}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, votes: bool) -> KnownMember {
        KnownMember {
            id,
            name: format!("h{id}"),
            address: format!("127.0.0.{id}:1"),
            votes,
            is_own: id == 1,
        }
    }

    fn check(voters: u64, answering: &[u64], is_refused: bool) {
        let mut members: Vec<_> = (1..=voters).map(|id| member(id, true)).collect();
        members.push(member(9, false));
        let answering: Vec<_> = members.iter().filter(|m| answering.contains(&m.id)).cloned().collect();
        assert_eq!(
            refuse_majority(&members, &answering).is_err(),
            is_refused,
            "{answering:?}"
        );
    }

    #[test]
    fn nobody_is_recovered_who_has_a_majority() {
        check(3, &[], false);
        check(3, &[2], true);
        check(3, &[9], false);
        check(5, &[2], false);
        check(5, &[2, 3], true);
        check(2, &[], false);
        check(2, &[2], true);
        // A single member needs no recovery, but may have it: an intact store loses nothing.
        check(1, &[], false);
    }
}
