//! Describes the replication state of a VM to users.

use plasmavmc_types::{HostId, Replica, ReplicaState};

use super::{MIN_REPLICAS, ReplicaSet};

/// `a, b and c`.
pub fn join_with_and(names: &[String]) -> String {
    match names {
        [first @ .., last] if !first.is_empty() => format!("{} and {last}", first.join(", ")),
        _ => names.concat(),
    }
}

/// Whether the disks would survive the loss of a host, and what the VM waits for if it cannot run. `clock` formats the
/// time at which a replica fell out of sync.
pub fn describe_replication(set: &ReplicaSet<'_>, clock: impl Fn(u64) -> String) -> String {
    if set.is_restoring() && set.is_in_sync(set.primary()) {
        return "not protected: the replica syncs after the live restore".to_owned();
    }
    let name = |host: HostId| set.view.host_name(host);
    let replicas = &set.replicas.value.replicas;
    let in_sync: Vec<String> = replicas
        .keys()
        .copied()
        .filter(|host| set.is_in_sync(*host))
        .map(name)
        .collect();
    if in_sync.len() >= MIN_REPLICAS {
        let is_unreadable = |host: &HostId| set.is_member(*host) && set.is_unreadable(*host);
        if let Some(host) = replicas.keys().copied().find(is_unreadable) {
            return format!("not protected: the replica on {} cannot be opened", name(host));
        }
        let damaged: Vec<String> = replicas
            .keys()
            .copied()
            .filter(|host| set.is_damaged(*host))
            .map(name)
            .collect();
        if !damaged.is_empty() {
            return format!(
                "not protected: a scrub found damaged data on {}",
                join_with_and(&damaged)
            );
        }
        let degraded = set
            .missing_redundancy()
            .map(|text| format!("; {text}"))
            .unwrap_or_default();
        return format!("protected: in sync on {}{degraded}", join_with_and(&in_sync));
    }
    let first = if let [only] = in_sync.as_slice() {
        format!("not protected: only {only} is in sync")
    } else {
        let in_set = replicas
            .iter()
            .filter(|(_, replica)| replica.state == ReplicaState::InSync);
        let (online, offline): (Vec<HostId>, Vec<HostId>) = in_set
            .map(|(host, _)| *host)
            .partition(|host| set.has_open_session(*host));
        let [online, offline] =
            [online, offline].map(|hosts| join_with_and(&hosts.into_iter().map(name).collect::<Vec<_>>()));
        match (online.is_empty(), offline.is_empty()) {
            (true, true) => "no replica is in sync".to_owned(),
            (true, false) => format!("waiting for {offline}"),
            (false, true) => format!("will start on {online} from a crash-consistent replica"),
            (false, false) => format!(
                "waiting for {offline}; otherwise starts on {online} from a crash-consistent replica in a few minutes"
            ),
        }
    };
    let others = replicas.iter().filter_map(|(host, replica)| {
        if replica.state == ReplicaState::Diverged && set.is_unreadable(*host) {
            return Some(format!("replica on {} cannot be opened and is rebuilt", name(*host)));
        }
        Some(describe_replica(&name(*host), replica, &clock)? + &describe_progress(set, replica).unwrap_or_default())
    });
    let is_alone = replicas.len() < set.desired_count();
    let alone = is_alone.then(|| {
        "waiting for a host for another replica: this requires an online host with the VM's pools and networks"
            .to_owned()
    });
    let all: Vec<String> = [first].into_iter().chain(others).chain(alone).collect();
    all.join("; ")
}

fn describe_progress(set: &ReplicaSet<'_>, replica: &Replica) -> Option<String> {
    let progress = set.view.vms.get(&set.vm)?.restore_points.as_ref()?.value.resync?;
    (replica.state == ReplicaState::Syncing && replica.export == progress.export).then(|| {
        format!(
            " ({} MiB sent, at least {} MiB left)",
            progress.sent_bytes >> 20,
            progress.left_bytes >> 20
        )
    })
}

/// `None`: it was already listed as in sync.
fn describe_replica(host: &str, replica: &Replica, clock: &impl Fn(u64) -> String) -> Option<String> {
    match replica.state {
        ReplicaState::InSync => None,
        ReplicaState::OutOfSync if replica.left_at_ms == 0 => Some(format!("replica on {host} is out of sync")),
        ReplicaState::OutOfSync => Some(format!(
            "replica on {host} is out of sync since {}",
            clock(replica.left_at_ms)
        )),
        ReplicaState::Syncing if replica.is_incomplete => {
            Some(format!("replica on {host} is incomplete until its first sync ends"))
        }
        ReplicaState::Syncing => Some(format!(
            "replica on {host} is out of sync since {}, and a resync has started",
            clock(replica.left_at_ms)
        )),
        ReplicaState::Diverged => Some(format!("replica on {host} might have newer data and is preserved")),
    }
}
