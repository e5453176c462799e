//! Finds the ports that a firewall blocks between hosts.
//!
//! Each host tries the ports of the others ([`probe_targets`]) in turn, and reports in its heartbeats which of them keep
//! failing ([`ProbeRounds`]). [`problems`] turns these reports into texts.
//!
//! Must never: blame a firewall for a host that is down, or for a server that restarts.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::{Address, HostId, HostPort, PortPurpose, PortReport, VXLAN_PORT, WIREGUARD_PORT};

use crate::problem::{BySubject, Problem, SHORT_DELAY_MS};
use crate::quorum::VoterReports;
use crate::replicas::join_with_and;
use crate::rotation::Rotation;
use crate::view::{ClusterView, HeartbeatAges};
use crate::vms::visible::{self, HostState};

/// A port is blocked after this many consecutive failures while its host was in contact.
const BLOCKED_AFTER_FAILURES: u32 = 3;
/// A host is warned when the disks that it has would take this share of its replica ports.
const NEARLY_FULL_PERCENT: usize = 90;

/// A port to try.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProbeTarget {
    pub port: HostPort,
    /// For a UDP port, the cluster address of the host: only its IP address counts.
    pub address: Address,
}

/// The ports of other hosts that this one needs. Of a witness that is only the port for leases: the list of members shows
/// whether it is reachable otherwise.
pub fn probe_targets(view: &ClusterView, voters: &VoterReports, me: HostId) -> Vec<ProbeTarget> {
    let private = view.networks.values().filter_map(|network| network.value.as_private());
    let tunnels = private.map(|network| match network.encrypted {
        true => PortPurpose::EncryptedNetworks,
        false => PortPurpose::PrivateNetworks,
    });
    let tunnels: BTreeSet<PortPurpose> = tunnels.collect();
    let mut targets = Vec::new();
    for record in view.host_records().filter(|record| record.id() != me) {
        let host = record.id();
        let Some(cluster) = record.cluster_address() else {
            continue;
        };
        let target = |purpose, address| ProbeTarget {
            port: HostPort { host, purpose },
            address,
        };
        if voters.answering.contains_key(cluster.as_str()) {
            targets.push(target(PortPurpose::Leases, cluster.clone()));
        }
        let Some(report) = view.port_report(host) else { continue };
        let mut addresses = vec![(PortPurpose::Cluster, cluster.clone())];
        let replicas = report
            .replica_probe
            .and_then(|probe| probe.to_string().parse::<Address>().ok());
        addresses.extend(replicas.map(|address| (PortPurpose::Replicas, address)));
        if report.answers_udp {
            addresses.extend(tunnels.iter().map(|purpose| (*purpose, cluster.clone())));
        }
        targets.extend(addresses.into_iter().map(|(purpose, address)| target(purpose, address)));
    }
    targets
}

/// What a host remembers between its rounds of probes.
#[derive(Debug)]
pub struct ProbeRounds {
    rotation: Rotation,
    /// For each port that failed in the last round: how often it has failed while its host was in contact.
    failures: BTreeMap<HostPort, u32>,
}

impl ProbeRounds {
    pub fn new(me: HostId) -> Self {
        Self {
            rotation: Rotation::after(me),
            failures: BTreeMap::new(),
        }
    }

    /// The targets of the hosts whose turn it is, and those that failed in the last round.
    pub fn next_round(&mut self, mut targets: Vec<ProbeTarget>) -> Vec<ProbeTarget> {
        let hosts = targets.iter().map(|target| target.port.host).collect();
        let round = self.rotation.next_round(&hosts);
        targets.retain(|target| round.contains(&target.port.host) || self.failures.contains_key(&target.port));
        targets
    }

    /// Records the targets that have failed in a round, and returns the ports that count as blocked.
    pub fn record_round(&mut self, failed: &[ProbeTarget], is_in_contact: impl Fn(HostId) -> bool) -> Vec<HostPort> {
        let count = |target: &ProbeTarget| {
            let before = self.failures.get(&target.port).copied().unwrap_or(0);
            let counts = is_in_contact(target.port.host);
            (target.port, before.saturating_add(u32::from(counts)))
        };
        self.failures = failed.iter().map(count).collect();
        let blocked = self
            .failures
            .iter()
            .filter(|(_, failures)| **failures >= BLOCKED_AFTER_FAILURES);
        blocked.map(|(port, _)| *port).collect()
    }
}

/// Whether a failed probe of this host counts. A witness is never heard, but its port fails only while its server listens.
pub fn is_in_contact(view: &ClusterView, heartbeat_ages: &HeartbeatAges, host: HostId) -> bool {
    is_witness(view, host) || !heartbeat_ages.is_suspect(host, &view.timings())
}

fn is_witness(view: &ClusterView, host: HostId) -> bool {
    view.host_record(host).is_some_and(|record| record.is_witness())
}

/// The ports that are blocked between hosts that are online, and the hosts that are about to run out of replica ports.
pub fn problems(view: &ClusterView, heartbeat_ages: &HeartbeatAges) -> BySubject<Problem> {
    let is_online = |host: HostId| visible::host(view, heartbeat_ages, host).state == HostState::Alive;
    let mut found = BySubject::<Problem>::new();
    let disks = replicated_disks(view);
    let mut reporters: BTreeMap<HostPort, Vec<String>> = BTreeMap::new();
    for &host in view.hosts.keys().filter(|host| is_online(**host)) {
        let Some(report) = view.port_report(host) else { continue };
        let is_running = |port: &&HostPort| is_online(port.host) || is_witness(view, port.host);
        for port in report.blocked.iter().filter(is_running) {
            reporters.entry(*port).or_default().push(view.host_name(host));
        }
        let shortage = describe_shortage(view, host, disks.get(&host).copied().unwrap_or(0), report);
        let shortage = shortage.map(|text| Problem::with_delay(SHORT_DELAY_MS, text));
        found.extend(shortage.map(|problem| (format!("ports/{host}/shortage"), problem)));
    }
    for (port, mut names) in reporters {
        names.sort();
        let subject = format!("ports/{}/{:?}", port.host, port.purpose);
        found.extend(blocked_problem(view, port, &names).map(|problem| (subject, problem)));
    }
    found
}

pub fn blocked_problem(view: &ClusterView, port: HostPort, reporters: &[String]) -> Option<Problem> {
    let (ip, cluster_port) = view
        .host_record(port.host)?
        .cluster_address()?
        .as_str()
        .rsplit_once(':')?;
    let (ports, effect) = match port.purpose {
        PortPurpose::Cluster => (
            format!("TCP port {cluster_port} of {ip}"),
            "migrations, replicas and consoles fail",
        ),
        PortPurpose::Leases => (
            format!("UDP port {cluster_port} of {ip}"),
            "HA VMs may be frozen when another host fails",
        ),
        PortPurpose::Replicas => {
            let report = view.port_report(port.host)?;
            (
                format!("TCP ports {} of {}", describe_range(report), report.replica_probe?.ip()),
                "replicas on that host cannot sync, and VMs with local disks cannot migrate to it",
            )
        }
        PortPurpose::PrivateNetworks => (
            format!("UDP port {VXLAN_PORT} of {ip}"),
            "VMs in private networks cannot reach the VMs on that host",
        ),
        PortPurpose::EncryptedNetworks => (
            format!("UDP port {WIREGUARD_PORT} of {ip}"),
            "VMs in encrypted networks cannot reach the VMs on that host",
        ),
    };
    let text = format!(
        "{} cannot reach host {} at {ports}, so {effect}. A firewall is the likely cause",
        join_with_and(reporters),
        view.host_name(port.host),
    );
    let remedy = format!("Allow {ports} in the firewalls on the hosts and between them");
    Some(Problem::with_delay(SHORT_DELAY_MS, text).with_remedy(remedy))
}

/// Counts the disks of the VMs that run on the host, too: they become replicas when these VMs move.
/// How many replicated disks each host has.
fn replicated_disks(view: &ClusterView) -> BTreeMap<HostId, usize> {
    let mut disks = BTreeMap::new();
    for vm in view.vms.values() {
        for (host, record) in vm.replica_hosts().filter_map(|host| Some((host, vm.record.as_ref()?))) {
            *disks.entry(host).or_default() += record.value.spec().writable_disks().count();
        }
    }
    disks
}

fn describe_shortage(view: &ClusterView, host: HostId, disks: usize, report: &PortReport) -> Option<String> {
    // One port accepts the probes.
    let capacity = report.replica_ports.len().saturating_sub(1);
    (disks > 0 && disks * 100 >= capacity * NEARLY_FULL_PERCENT).then(|| {
        format!(
            "host {} has {disks} replicated disks, and its TCP ports {} are enough for {capacity}. Further VMs may stay \
             unprotected: widen replica_ports in its server.toml, and open the new ports in its firewall",
            view.host_name(host),
            describe_range(report),
        )
    })
}

fn describe_range(report: &PortReport) -> String {
    format!("{}-{}", report.replica_ports.start(), report.replica_ports.end())
}

#[cfg(test)]
mod tests {
    use plasmavmc_types::{REPLICA_PORTS, Replica, ReplicaEpoch, ReplicaRecord};

    use super::*;
    use crate::samples::{Cluster, host_id, vm_id};
    use crate::stored::Entry;

    fn with_report(cluster: Cluster, host: u32, edit: impl FnOnce(&mut PortReport)) -> Cluster {
        let mut report = PortReport {
            replica_probe: format!("10.1.0.{host}:61255").parse().ok(),
            answers_udp: true,
            ..PortReport::new(REPLICA_PORTS)
        };
        edit(&mut report);
        let address = format!("10.0.0.{host}:50052").parse().ok();
        cluster
            .with_host(host, |heartbeat| heartbeat.facts.ports = Some(report))
            .change_host(host, |record| record.with_cluster_address(address))
    }

    fn three_hosts() -> Cluster {
        (1..=3).fold(Cluster::default(), |cluster, host| with_report(cluster, host, |_| ()))
    }

    fn texts(cluster: &Cluster) -> Vec<String> {
        let problems = problems(&cluster.view, &cluster.heard).into_values();
        problems.map(|problem| problem.text).collect()
    }

    #[test]
    fn a_host_tries_the_ports_that_the_others_answer_at_and_that_are_needed() {
        let tried = |cluster: &Cluster| -> Vec<String> {
            let targets = probe_targets(&cluster.view, &cluster.heard.voters, host_id(1)).into_iter();
            targets
                .map(|it| format!("{:?} {}", it.port.purpose, it.address))
                .collect()
        };
        let cluster = with_report(three_hosts(), 3, |report| *report = PortReport::new(REPLICA_PORTS));
        let mut expected = vec![
            "Cluster 10.0.0.2:50052",
            "Replicas 10.1.0.2:61255",
            "Cluster 10.0.0.3:50052",
        ];
        assert_eq!(tried(&cluster), expected);
        expected.insert(2, "PrivateNetworks 10.0.0.2:50052");
        let mut cluster = cluster.with_private_network("blue", "10.90.1.0/24");
        assert_eq!(tried(&cluster), expected);
        cluster.heard.voters.answering = [("10.0.0.2:50052".to_owned(), true)].into();
        expected.insert(0, "Leases 10.0.0.2:50052");
        assert_eq!(tried(&cluster), expected);
    }

    #[test]
    fn a_port_is_blocked_only_if_it_keeps_failing_while_its_host_is_in_contact() {
        // Each round fails while the host is in contact or not, or succeeds.
        let (fails, is_away, works) = (Some(true), Some(false), None);
        let table: [(&[Option<bool>], bool); 6] = [
            (&[fails, fails], false),
            (&[fails, fails, fails], true),
            (&[fails, fails, fails, is_away], true),
            (&[fails, fails, fails, works], false),
            (&[fails, fails, works, fails], false),
            (&[fails, is_away, is_away, is_away, fails], false),
        ];
        let target = probe_targets(&three_hosts().view, &VoterReports::default(), host_id(1)).remove(0);
        for (rounds, expected) in table {
            let (mut failures, mut blocked) = (ProbeRounds::new(host_id(1)), Vec::new());
            for round in rounds {
                let failed = round.map(|_| target.clone());
                blocked = failures.record_round(failed.as_slice(), |_| *round == fails);
            }
            assert_eq!(blocked == [target.port], expected, "{rounds:?}");
        }
    }

    #[test]
    fn in_a_large_cluster_the_hosts_are_tried_in_turn_and_a_failed_port_in_every_round() {
        let cluster = (1..=21).fold(Cluster::default(), |cluster, host| with_report(cluster, host, |_| ()));
        let all = probe_targets(&cluster.view, &cluster.heard.voters, host_id(1));
        let (mut rounds, mut tried) = (ProbeRounds::new(host_id(1)), BTreeSet::new());
        for _ in 0..4 {
            let round = rounds.next_round(all.clone());
            assert!(round.len() <= all.len() / 4 + 1 && round.contains(&all[0]), "{round:?}");
            tried.extend(round.iter().map(|target| target.port));
            rounds.record_round(&all[..1], |_| true);
        }
        assert_eq!(tried.len(), all.len());
    }

    #[test]
    fn blocked_ports_are_named_with_their_hosts_while_these_are_online() {
        for (purpose, ports) in [
            (PortPurpose::Cluster, "TCP port 50052 of 10.0.0.3"),
            (PortPurpose::Replicas, "TCP ports 61000-61255 of 10.1.0.3"),
            (PortPurpose::PrivateNetworks, "UDP port 4789 of 10.0.0.3"),
            (PortPurpose::EncryptedNetworks, "UDP port 50051 of 10.0.0.3"),
            (PortPurpose::Leases, "UDP port 50052 of 10.0.0.3"),
        ] {
            let host = host_id(3);
            let blocked = |report: &mut PortReport| report.blocked = vec![HostPort { host, purpose }];
            let cluster = with_report(with_report(three_hosts(), 1, blocked), 2, blocked);
            let check = |cluster: &Cluster, reporters: &str| {
                let (texts, start) = (
                    texts(cluster),
                    format!("{reporters} cannot reach host h3 at {ports}, so "),
                );
                assert!(
                    matches!(&texts[..], [text] if text.starts_with(&start) && text.contains("firewall")),
                    "{texts:?}"
                );
            };
            check(&cluster, "h1 and h2");
            let (_, problem) = problems(&cluster.view, &cluster.heard).pop_first().unwrap();
            assert!(problem.remedy.starts_with(&format!("Allow {ports} ")), "{problem:?}");
            check(&cluster.clone().with_silent_host(1, 60_000), "h2");
            assert!(texts(&cluster.with_silent_host(3, 60_000)).is_empty());
        }
    }

    #[test]
    fn a_host_is_warned_before_its_replica_ports_run_out() {
        let mut cluster = with_report(three_hosts(), 1, |report| report.replica_ports = 61000..=61010);
        let boot = cluster.view.hosts[&host_id(1)].session.as_ref().unwrap().value.boot_id;
        for vm in 1..=9 {
            assert!(texts(&cluster).is_empty(), "before VM {vm}");
            cluster = cluster.with_nfs_vm(vm).with_placement(vm, 2);
            let epoch = ReplicaEpoch::FIRST;
            let record = ReplicaRecord {
                epoch,
                live: true,
                clean: false,
                moving: None,
                handover: None,
                replicas: [(host_id(1), Replica::in_sync(epoch, boot, epoch))].into(),
            };
            cluster
                .view
                .put(Entry::Replicas(vm_id(vm), record), cluster.view.revision);
        }
        let expected = "host h1 has 9 replicated disks, and its TCP ports 61000-61010 are enough for 10.";
        let texts = texts(&cluster);
        assert!(matches!(&texts[..], [text] if text.starts_with(expected)), "{texts:?}");
    }
}
