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

use chainfire::kv::KvLimits;
use chainfire::node::{ClusterRecovery, FormerMember, RecoverError as StoreError, resume_recovery};
use changes::{RecoveryPlanError, parse_view, recovery_writes};
use plasmavmc_core::view::ClusterView;
use plasmavmc_identity::{Authority, Keyring};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_types::ValidationError;
use rustls::ClientConfig;

use crate::cluster::feature_level::{self, FeatureLevelError};
use crate::cluster::{
    AdvertisedAddresses, HostIdentity, IdentityError, ip_to_advertise, load_or_generate_authority, own_host_record,
};
use crate::config::{Config, RecoverFlags};
use crate::serve::{DataDirError, claim_directory, load_identity};

#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Tls(#[from] plasmavmc_identity::IdentityError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Changes(#[from] RecoveryPlanError),
    #[error(transparent)]
    FeatureLevel(#[from] FeatureLevelError),
    #[error(
        "recovery refused: {reachable} of the {voters} voters responded ({names}) and form a \
         majority with this member: start this server instead, and no data is lost"
    )]
    MajorityReachable {
        reachable: usize,
        voters: usize,
        names: String,
    },
    #[error(
        "nothing was changed. If the other members are permanently powered off, confirm with:\n  \
         {0} --i-accept-that-what-only-the-lost-members-knew-is-lost"
    )]
    NotAccepted(String),
    #[error("the listen address cannot be advertised: specify the address for clients with --advertise")]
    Advertise(#[from] ValidationError),
    #[error("{0} contains no cluster data: specify the data directory of a surviving member, or --backup")]
    NoMember(PathBuf),
}

/// Runs the command, and reports on standard output.
pub async fn recover(config: &Config, flags: &RecoverFlags) -> Result<(), RecoverError> {
    let root = &config.directories.chainfire;
    if flags.backup.is_none() && !config.directories.has_cluster_state() {
        return Err(RecoverError::NoMember(config.directories.state.clone()));
    }
    let _claim = claim_directory(config)?;
    let identity = load_identity(config)?;
    if let Some(cluster) = resume_recovery(root)? {
        print_next_steps(&identity, &cluster, &[]);
        return Ok(());
    }
    let survivor = match &flags.backup {
        Some(file) => ClusterRecovery::from_backup(file, root)?,
        None => ClusterRecovery::from_member(root, KvLimits::default()).await?,
    };
    let view = parse_view(&survivor.key_values()?)?;
    let authority = Authority::load(&config.directories.tls)?;
    let lacks_keys = authority.is_none();
    let tls = authority.map(|authority| peer_client_tls(config, &identity, authority));
    let reachable = survivor.reachable_members(tls.transpose()?).await?;
    let members = survivor.members()?;
    print_plan(&survivor, &members, &reachable, &view, &identity);
    if lacks_keys {
        println!(
            "Cannot contact the other members, because this host does not have the keys of the \
             old cluster. If another host still has them, copy its directory to {} first.",
            config.directories.tls.display()
        );
    }
    check_majority_lost(&members, &reachable)?;
    if !flags.accept {
        return Err(RecoverError::NotAccepted(command_line(config, flags)));
    }
    let ip = ip_to_advertise(identity.address).await;
    let addresses = AdvertisedAddresses::from_config(config, SocketAddr::new(ip, config.server.listen.port()), ip)?;
    let own = own_host_record(&identity, &addresses)?;
    let changes = recovery_writes(&view, &own, wall_ms())?;
    // Before the store, because a member without keys does not start.
    load_or_generate_authority(&config.directories.tls)?;
    identity.save_address(&config.directories.state, ip)?;
    if flags.backup.is_some() {
        feature_level::forget_saved(&config.directories.state)?;
    }
    let cluster = survivor.recover(identity.name.as_str(), addresses.cluster.as_str(), changes)?;
    let lost: Vec<&str> = lost_hosts(&view, &identity);
    print_next_steps(&identity, &cluster, &lost);
    Ok(())
}

/// TLS settings for calling the other members. An untrusted member would count as lost, and during a key rotation
/// members may present another CA.
fn peer_client_tls(
    config: &Config,
    identity: &HostIdentity,
    authority: Authority,
) -> Result<Arc<ClientConfig>, plasmavmc_identity::IdentityError> {
    let tls = authority.host_tls(identity.host_id, &[])?;
    Keyring::open(&config.directories.tls, authority, tls.clone())?;
    Ok(tls.client_config)
}

/// Refuses if a majority is available: the member that continues could have started with the others, and a backup would
/// replace them all.
fn check_majority_lost(members: &[FormerMember], reachable: &[FormerMember]) -> Result<(), RecoverError> {
    let voters = members.iter().filter(|member| member.is_voter).count();
    let theirs = reachable.iter().filter(|member| member.is_voter).count();
    let own = members
        .iter()
        .filter(|member| member.is_local && member.is_voter)
        .count();
    if theirs == 0 || (theirs + own) * 2 <= voters {
        return Ok(());
    }
    let names: Vec<&str> = reachable.iter().map(|member| member.name.as_str()).collect();
    Err(RecoverError::MajorityReachable {
        reachable: theirs,
        voters,
        names: names.join(", "),
    })
}

fn lost_hosts<'a>(view: &'a ClusterView, identity: &HostIdentity) -> Vec<&'a str> {
    let others = view.host_records().filter(|record| record.id() != identity.host_id);
    others.map(|record| record.name().as_str()).collect()
}

fn print_plan(
    survivor: &ClusterRecovery,
    members: &[FormerMember],
    reachable: &[FormerMember],
    view: &ClusterView,
    identity: &HostIdentity,
) {
    println!(
        "cluster {}, local data up to revision {}",
        survivor.cluster_id(),
        survivor.revision()
    );
    for member in members {
        let state = match member {
            member if member.is_local => "this member, will be kept",
            member if reachable.contains(member) => "REACHABLE",
            _ => "unreachable",
        };
        println!("  member {} {} at {}: {state}", member.id, member.name, member.address);
    }
    let at = |id| view.vms.values().filter(|vm| vm.host() == Some(id)).count();
    for record in view.host_records() {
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

fn print_next_steps(identity: &HostIdentity, cluster: &str, lost: &[&str]) {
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

    fn member(id: u64, is_voter: bool) -> FormerMember {
        FormerMember {
            id,
            name: format!("h{id}"),
            address: format!("127.0.0.{id}:1"),
            is_voter,
            is_local: id == 1,
        }
    }

    fn check(voters: u64, reachable: &[u64], is_refused: bool) {
        let mut members: Vec<_> = (1..=voters).map(|id| member(id, true)).collect();
        members.push(member(9, false));
        let reachable: Vec<_> = members.iter().filter(|m| reachable.contains(&m.id)).cloned().collect();
        assert_eq!(
            check_majority_lost(&members, &reachable).is_err(),
            is_refused,
            "{reachable:?}"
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
