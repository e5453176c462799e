//! The state of the cluster, and what its operators should look at.

use std::time::Duration;

use chainfire::kv::Consistency;
use chainfire::service::ClusterService as MemberService;
use chainfire::wire::CallKind;
use plasmavmc_api::{ApiError, Backend, Member, health};
use plasmavmc_core::access::scope::Scope;
use plasmavmc_core::backups;
use plasmavmc_core::failover::protection;
use plasmavmc_core::failover::protection::{FaultTolerance, Voter};
use plasmavmc_core::health::NOT_FOLLOWING;
use plasmavmc_core::quorum::VoterReports;
use plasmavmc_core::versions;
use plasmavmc_core::view::{ClusterView, HeartbeatAges, HostView};
use plasmavmc_core::vms::visible;
use plasmavmc_core::vms::visible::HostState;
use plasmavmc_proto::api::failure_tolerance::Verdict;
use plasmavmc_proto::api::{ClusterMember, ClusterStatus, FailureTolerance, HostLease, HostLoss, Problem, Unprotected};
use plasmavmc_store::{Key, kv_key, peers};
use plasmavmc_types::{HostId, VmState};

use super::{reachability, rotate};

/// A quorum that takes longer to answer counts as none.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(2);
/// Commits that mostly take longer cause a warning. A failover needs five, one after the other.
const SLOW_COMMIT_MS: f64 = 250.0;

/// Returns the cluster status as visible in this scope.
pub async fn status(local_member: &Member, scope: &Scope) -> Result<ClusterStatus, ApiError> {
    let backend = &local_member.backend;
    let (has_quorum, is_committing) = tokio::join!(
        confirm_quorum(backend),
        health::is_committing(local_member, QUORUM_TIMEOUT)
    );
    let store = raft_status(local_member).await?;
    let witnesses = backend.cache.read(reachability::witness_addresses);
    let isolation = backend.read_with_heartbeats(|_, ages| Isolation::of(&ages.voters, &store, has_quorum));
    let knows_hosts = has_quorum && isolation.is_none();
    // Witnesses have no leases, and without a quorum no host has one.
    let mut probed: Vec<_> = store.members.iter().map(|member| member.address.clone()).collect();
    probed.retain(|address| !knows_hosts || witnesses.contains(address));
    let answering = reachability::reachable_members(&local_member.node, &probed).await;
    let commit_latency_ms = local_member.commits.median_ms();
    let refusing = local_member.health.refusing_members();
    let mut status = backend.read_with_heartbeats(|view, heartbeat_ages| {
        let mut status = status_from_view(view, heartbeat_ages);
        let is_waiting = !(has_quorum && is_committing) && isolation.is_none();
        status.is_store_slow = is_waiting && heartbeat_ages.voters.are_leases_granted(&view.timings());
        status.members = members(view, heartbeat_ages, &store);
        for member in &mut status.members {
            member.is_witness = witnesses.contains(&member.address);
            member.is_reachable |= answering.contains(&member.address);
        }
        let leader = status.members.iter().find(|member| member.role == "leader");
        status.leader = leader.map(|member| member.name.clone()).unwrap_or_default();
        status.answered_by = view.host_name(backend.host);
        add_protection_status(
            &mut status,
            scope,
            view,
            heartbeat_ages,
            *backend.voters.borrow(),
            &refusing,
        );
        let voters = status.members.iter().filter(|member| member.role != "learner");
        let voters: Vec<&str> = voters.map(|member| member.name.as_str()).collect();
        status
            .warnings
            .extend(plasmavmc_core::voters::zone_warning(view, &voters));
        if scope.is_limited() {
            status.warnings.clear();
        }
        status
    });
    if knows_hosts {
        status.problems = problems(local_member, scope, &status.members);
    }
    status.cluster_id = store.cluster_id;
    status.term = store.term;
    status.has_quorum = has_quorum;
    status.is_out_of_touch = isolation.is_some();
    status.tolerance.take_if(|_| !knows_hosts);
    status.leases.retain(|_| isolation.is_none());
    status.version = env!("CARGO_PKG_VERSION").to_owned();
    status.commit_latency_ms = commit_latency_ms;
    let mut warnings = match isolation {
        Some(isolation) => vec![isolation.warning(&status.answered_by, &store.problem)],
        None => store_warnings(&status, &store.problem, &store.repaired),
    };
    warnings.extend(server_warnings(local_member, scope).await);
    warnings.append(&mut status.warnings);
    status.warnings = warnings;
    Ok(status)
}

async fn server_warnings(local_member: &Member, scope: &Scope) -> Vec<String> {
    let mut warnings = Vec::new();
    let full_disk = local_member.commits.disk_full_error();
    warnings.extend(full_disk.map(|error| format!("changes are blocked: {error}")));
    warnings.extend(rotate::old_key_warning(local_member).await);
    let unreadable = local_member.backend.cache.unreadable_entries();
    let unreadable = unreadable.iter().filter(|_| !scope.is_limited());
    warnings.extend(unreadable.map(|value| {
        format!(
            "this version cannot read the stored value {}: {}",
            value.key, value.problem
        )
    }));
    warnings
}

/// Why this host cannot tell how the others are, although the cluster works.
#[derive(Debug, Clone, Copy)]
enum Isolation {
    LeftBehind,
    /// The store reaches a quorum by TCP, and the leases reach none by UDP.
    NoAnswers,
}

impl Isolation {
    fn of(reports: &VoterReports, store: &chainfire::proto::StatusResponse, has_quorum: bool) -> Option<Self> {
        if reports.is_left_behind {
            return Some(Self::LeftBehind);
        }
        let voters = || store.members.iter().filter(|member| member.voter);
        let silent = voters().filter(|voter| reports.is_silent_member(&voter.address));
        let are_most_silent = silent.count() * 2 > voters().count();
        (has_quorum && are_most_silent).then_some(Self::NoAnswers)
    }

    fn warning(self, host: &str, store_problem: &str) -> String {
        let why = match self {
            Self::LeftBehind if store_problem.is_empty() => NOT_FOLLOWING,
            Self::LeftBehind => store_problem,
            Self::NoAnswers => "the voters do not answer its UDP packets. Allow the cluster port for UDP as for TCP",
        };
        format!(
            "host {host} is out of touch with the others: {why}. It loses its HA VMs if this lasts. Ask another host \
             about the cluster"
        )
    }
}

async fn confirm_quorum(backend: &Backend) -> bool {
    let confirmed = backend.kv.get(kv_key(&Key::CONFIG), Consistency::Linearizable);
    match tokio::time::timeout(QUORUM_TIMEOUT, confirmed).await {
        Ok(Ok(answer)) => backend.wait_for_revision(answer.revision).await.is_ok(),
        Ok(Err(_)) | Err(_) => false,
    }
}

fn problems(member: &Member, scope: &Scope, members: &[ClusterMember]) -> Vec<Problem> {
    for witness in members.iter().filter(|member| member.is_witness) {
        if let Some(host) = member.backend.read_view(|view| view.host_named(&witness.name)) {
            member.health.set_reachable(host, witness.is_reachable);
        }
    }
    let found = health::problems(member);
    member.backend.read_view(|view| health::to_api(view, scope, found))
}

fn status_from_view(view: &ClusterView, heartbeat_ages: &HeartbeatAges) -> ClusterStatus {
    let online =
        known_hosts(view).filter(|(id, _)| visible::host(view, heartbeat_ages, **id).state == HostState::Alive);
    let vms: Vec<_> = view.vms.iter().filter(|(_, vm)| vm.record.is_some()).collect();
    let shown = vms.iter().map(|(id, _)| visible::vm(view, heartbeat_ages, **id).state);
    ClusterStatus {
        hosts_online: saturating_u32(online.count()),
        hosts: saturating_u32(known_hosts(view).filter(|(_, host)| !host.is_witness()).count()),
        witnesses: saturating_u32(known_hosts(view).filter(|(_, host)| host.is_witness()).count()),
        vms: saturating_u32(vms.len()),
        vms_running: saturating_u32(shown.filter(|state| *state == VmState::Running).count()),
        revision: view.revision,
        feature_level: versions::cluster_level(view).0,
        hosts_feature_level: versions::common_level(view).0,
        previous_version: versions::previous_version(view).unwrap_or_default().to_owned(),
        warnings: version_skew_warning(view).into_iter().collect(),
        ..ClusterStatus::default()
    }
}

fn version_skew_warning(view: &ClusterView) -> Option<String> {
    let hosts = view.host_records();
    let versions = hosts.filter_map(|host| Some((host.id(), &host.software()?.version)));
    let versions: Vec<_> = versions.collect();
    let each = versions
        .iter()
        .map(|(id, version)| format!("{} has {version}", view.host_name(*id)));
    let differ = versions.windows(2).any(|pair| pair[0].1 != pair[1].1);
    differ.then(|| {
        format!(
            "the hosts have different versions: {}",
            each.collect::<Vec<_>>().join(", ")
        )
    })
}

/// Adds backup coverage, leases, and the impact of a host failure.
fn add_protection_status(
    status: &mut ClusterStatus,
    scope: &Scope,
    view: &ClusterView,
    heartbeat_ages: &HeartbeatAges,
    voters: usize,
    refusing: &[HostId],
) {
    let coverage = backups::coverage(view, |vm| scope.can_see_vm(view, vm));
    let overdue = backups::overdue_vms(view, plasmavmc_store::clock::wall_ms()).into_iter();
    status.backups = Some(plasmavmc_proto::api::BackupCoverage {
        vms: coverage.vms,
        backed_up: coverage.backed_up,
        restore_tested: coverage.boot_tested,
        oldest_at_ms: coverage.oldest_ms,
        off_site: coverage.off_site,
        oldest_off_site_at_ms: coverage.oldest_off_site_ms,
        oldest_booted_at_ms: coverage.oldest_booted_ms,
        overdue: saturating_u32(overdue.filter(|vm| scope.can_see_vm(view, *vm)).count()),
    });
    status.heartbeat_ms = view.timings().heartbeat_ms;
    status.other_timings = super::timings::hosts_with_old_timings(view);
    status.freeze_after_ms = view.timings().freeze_after_ms;
    status.failover_after_ms = view.timings().failover_after_ms;
    let leases = protection::leased_vms(view).into_iter().map(|(host, vms)| HostLease {
        host: view.host_name(host),
        leased_vms: saturating_u32(vms.len()),
        left_ms: protection::lease_left_ms(view, heartbeat_ages, host),
    });
    status.leases = leases.collect();
    let mut unprotected = protection::unprotected_vms(view, voters);
    unprotected.retain(|entry| scope.can_see_vm(view, entry.vm));
    let mut losses = protection::capacity_shortfalls(view, heartbeat_ages);
    for loss in &mut losses {
        loss.unplaceable.retain(|vm, _| scope.can_see_vm(view, *vm));
    }
    // A witness has no heartbeats that could be late, so the calls to it must show that it cannot vote.
    let is_failing = |member: &ClusterMember| {
        let host = view.host_named(&member.name);
        heartbeat_ages.voters.is_silent_member(&member.address)
            || host.is_some_and(|host| {
                heartbeat_ages.is_late(host, &view.timings()) || (member.is_witness && refusing.contains(&host))
            })
    };
    let voting = status.members.iter().filter(|member| member.role != "learner");
    let voting: Vec<Voter> = voting
        .map(|member| Voter {
            name: member.name.clone(),
            is_online: member.is_reachable && !is_failing(member),
        })
        .collect();
    status.tolerance = Some(tolerance_to_api(
        view,
        protection::fault_tolerance(&voting, &unprotected, &losses),
    ));
    let unprotected = unprotected.into_iter().map(|entry| Unprotected {
        vm: view.vm_name(entry.vm),
        host: view.host_name(entry.host),
        reason: scope.redact_text(view, &entry.reason),
    });
    status.unprotected = unprotected.collect();
    let losses = losses.into_iter().map(|loss| HostLoss {
        host: view.host_name(loss.host),
        unplaceable: loss.unplaceable.keys().map(|vm| view.vm_name(*vm)).collect(),
    });
    status.losses = losses.collect();
}

fn tolerance_to_api(view: &ClusterView, tolerance: FaultTolerance) -> FailureTolerance {
    let (verdict, hosts, vms) = match tolerance {
        FaultTolerance::Tolerant => (Verdict::Tolerant, Vec::new(), Vec::new()),
        FaultTolerance::TooFewVoters => (Verdict::TooFewVoters, Vec::new(), Vec::new()),
        FaultTolerance::VotersOffline(hosts) => (Verdict::VotersOffline, hosts, Vec::new()),
        FaultTolerance::UnprotectedVms(vms) => (Verdict::UnprotectedVms, Vec::new(), vms),
        FaultTolerance::NoCapacity(loss) => {
            let vms = loss.unplaceable.into_keys().collect();
            (Verdict::NoCapacity, vec![view.host_name(loss.host)], vms)
        }
    };
    FailureTolerance {
        verdict: verdict.into(),
        hosts,
        vms: vms.into_iter().map(|vm| view.vm_name(vm)).collect(),
    }
}

pub fn known_hosts(view: &ClusterView) -> impl Iterator<Item = (&HostId, &HostView)> {
    view.hosts.iter().filter(|(_, host)| host.record.is_some())
}

fn members(
    view: &ClusterView,
    heartbeat_ages: &HeartbeatAges,
    store: &chainfire::proto::StatusResponse,
) -> Vec<ClusterMember> {
    let own = store.member.as_ref().map_or(0, |member| member.id);
    let is_alive = |address: &str| {
        let mut hosts = peers::member_addresses(view).filter(|(.., known)| known.as_str() == address);
        hosts.any(|(id, ..)| visible::host(view, heartbeat_ages, id).state == HostState::Alive)
    };
    let role = |member: &chainfire::proto::Member| match member.id == store.leader_id {
        true => "leader",
        false if member.voter => "voter",
        false => "learner",
    };
    store
        .members
        .iter()
        .map(|member| ClusterMember {
            id: member.id,
            name: member.name.clone(),
            address: member.address.clone(),
            role: role(member).to_owned(),
            is_reachable: member.id == own || is_alive(&member.address),
            is_witness: false,
        })
        .collect()
}

fn store_warnings(status: &ClusterStatus, problem: &str, repaired: &str) -> Vec<String> {
    let mut warnings = Vec::new();
    let voters: Vec<_> = status
        .members
        .iter()
        .filter(|member| member.role != "learner")
        .collect();
    let reachable = voters.iter().filter(|member| member.is_reachable).count();
    let needed = voters.len() / 2 + 1;
    if status.is_store_slow {
        let on_this_host = match problem {
            "" => String::new(),
            problem => format!(" (on host {}: {problem})", status.answered_by),
        };
        warnings.push(format!(
            "the store is slow: changes wait, your VMs run on. If this lasts, check the disks of the voters, and \
             that they reach each other's cluster port by TCP{on_this_host}"
        ));
    } else if !status.has_quorum {
        warnings.push(format!(
            "no quorum: changes are blocked until {needed} of the {} voters are running and connected ({})",
            voters.len(),
            if problem.is_empty() { "timed out" } else { problem }
        ));
    } else if voters.len() > 1 && reachable == needed {
        warnings.push(format!(
            "{reachable} of {} voters are reachable: if one more fails, the cluster loses quorum",
            voters.len()
        ));
    }
    if voters.len() % 2 == 0 && !voters.is_empty() {
        let remedy = match voters.iter().any(|member| member.is_witness) {
            true => "add a host",
            false => "add a host or a witness",
        };
        let survives = match voters.len() - needed {
            0 => "stops if any one of them fails".to_owned(),
            count => format!("survives the failure of only {count}"),
        };
        warnings.push(format!(
            "with {} voting hosts, the cluster {survives}. For a safer majority, {remedy}",
            voters.len()
        ));
    }
    if status.commit_latency_ms > SLOW_COMMIT_MS {
        warnings.push(format!(
            "a change takes {:.0} ms to commit, which also delays a failover: the disks or the network of the voters \
             are slow",
            status.commit_latency_ms
        ));
    }
    if !repaired.is_empty() {
        warnings.push(format!(
            "this server's copy of the store was rebuilt at startup: {repaired}"
        ));
    }
    warnings
}

fn saturating_u32(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

pub async fn raft_status(member: &Member) -> Result<chainfire::proto::StatusResponse, ApiError> {
    use chainfire::proto::cluster_server::Cluster as _;
    let request = tonic::Request::new(chainfire::proto::StatusRequest {});
    let status = MemberService::new(member.node.clone()).status(request).await;
    let status = status.map_err(|status| chainfire::wire::error_from_status(&status, CallKind::Read))?;
    Ok(status.into_inner())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn voter(id: u64, is_reachable: bool) -> ClusterMember {
        ClusterMember {
            id,
            is_reachable,
            role: "voter".to_owned(),
            ..ClusterMember::default()
        }
    }

    fn check(reachable: &[bool], has_quorum: bool, expected: &[&str]) {
        let members = reachable.iter().zip(1..).map(|(reachable, id)| voter(id, *reachable));
        let status = ClusterStatus {
            members: members.collect(),
            has_quorum,
            freeze_after_ms: 4000,
            commit_latency_ms: 250.0,
            ..ClusterStatus::default()
        };
        let warnings = store_warnings(&status, "", "");
        assert_eq!(warnings.len(), expected.len(), "{warnings:?}");
        for (warning, part) in warnings.iter().zip(expected) {
            assert!(warning.contains(part), "{warning}");
        }
    }

    #[test]
    fn slow_commits_are_told_of() {
        let status = ClusterStatus {
            has_quorum: true,
            freeze_after_ms: 4000,
            commit_latency_ms: 251.0,
            ..ClusterStatus::default()
        };
        let warnings = store_warnings(&status, "", "");
        assert!(
            warnings.iter().any(|warning| warning.contains("251 ms to commit")),
            "{warnings:?}"
        );
    }

    #[test]
    fn a_slow_store_is_not_called_a_lost_quorum() {
        let status = ClusterStatus {
            is_store_slow: true,
            ..ClusterStatus::default()
        };
        let warnings = store_warnings(&status, "", "");
        assert!(
            matches!(&warnings[..], [only] if only.contains("your VMs run on")),
            "{warnings:?}"
        );
    }

    #[test]
    fn a_person_is_told_what_cannot_be_lost() {
        check(&[true], true, &[]);
        check(&[true, true, true], true, &[]);
        check(&[true, true, false], true, &["2 of 3 voters are reachable"]);
        check(&[true, false, false], false, &["no quorum"]);
        check(
            &[true, true],
            true,
            &["2 of 2 voters are reachable", "stops if any one of them fails"],
        );
        check(&[true; 4], true, &["survives the failure of only 1"]);
    }
}
