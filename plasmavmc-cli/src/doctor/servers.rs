//! Checks the connection to the cluster: every server of the list, every port that its members announce, and what its
//! hosts report about themselves.

use std::time::{Duration, Instant};

use plasmavmc_proto::api::{ClusterStatusRequest, Host, ListHostsRequest, host};
use tokio::net::TcpStream;

use super::Finding;
use crate::context::Context;
use crate::failure::{ExitKind, Failure, LOGIN_HINT};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

pub async fn findings(context: &Context) -> Vec<Finding> {
    let mut findings = Vec::new();
    for server in context.client.servers() {
        findings.push(check_port("server", server.address()).await);
    }
    let status = match context.call("get the cluster status", ClusterStatusRequest {}).await {
        Ok(status) => status,
        Err(failure) => {
            findings.push(status_error_finding(&failure));
            return findings;
        }
    };
    findings.push(match status.has_quorum {
        true => Finding::good("cluster", format!("has quorum, leader: {}", status.leader)),
        false => Finding::bad("cluster", "no quorum: changes are not possible")
            .with_remedy("see which members are missing: plasmavmc cluster members"),
    });
    if status.version != env!("CARGO_PKG_VERSION") {
        let message = format!(
            "server version {}, client version {}",
            status.version,
            env!("CARGO_PKG_VERSION")
        );
        findings.push(Finding::note("version", message));
    }
    for warning in &status.warnings {
        findings.push(Finding::warning("cluster", warning));
    }
    for member in &status.members {
        findings.push(check_port(&format!("member {}", member.name), &member.address).await);
    }
    findings.extend(check_hosts(context).await);
    findings
}

fn status_error_finding(failure: &Failure) -> Finding {
    // Nothing is wrong with a host that was just installed.
    if failure.reason().as_deref() == Some("NOT_IN_A_CLUSTER") {
        return Finding::note("cluster", "this host is not in a cluster yet")
            .with_remedy("plasmavmc cluster init on the first host, plasmavmc cluster join on the others");
    }
    let remedy = match failure.exit_kind() {
        ExitKind::Denied => LOGIN_HINT,
        _ => "start plasmavmc-server, specify another server with --server, or check only this machine with --local",
    };
    Finding::bad("cluster", failure.to_string()).with_remedy(remedy)
}

async fn check_hosts(context: &Context) -> Vec<Finding> {
    let hosts = match context.call("list hosts", ListHostsRequest { stale: true }).await {
        Ok(answer) => answer.hosts,
        Err(failure) => return vec![Finding::warning("hosts", failure.to_string())],
    };
    let mut findings = Vec::new();
    for host in &hosts {
        findings.extend(host_findings(host));
        for address in &host.addresses {
            findings.push(check_port(&format!("host {}", host.name), address).await);
        }
    }
    findings
}

fn host_findings(host: &Host) -> Vec<Finding> {
    let check = format!("host {}", host.name);
    let mut findings = Vec::new();
    if !matches!(host.state(), host::State::Alive | host::State::Witness) {
        let message = "no heartbeats received: the server is down or unreachable from the other hosts";
        findings.push(Finding::bad(&check, message));
    }
    if host.accelerator.starts_with("kvm") {
        findings.push(Finding::good(&check, format!("accelerator {}", host.accelerator)));
    } else if !host.accelerator.is_empty() {
        let message = format!(
            "accelerator {}: VMs are emulated and much slower than with KVM",
            host.accelerator
        );
        findings.push(Finding::warning(&check, message));
    }
    findings.extend(
        host.warnings
            .iter()
            .chain(&host.limitations)
            .map(|warning| Finding::warning(&check, warning)),
    );
    findings
}

/// Whether the port accepts connections from this machine.
async fn check_port(check: &str, address: &str) -> Finding {
    let begun = Instant::now();
    match tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
        Ok(Ok(_)) => {
            let ms = begun.elapsed().as_secs_f64() * 1000.0;
            Finding::good(check, format!("{address} is reachable ({ms:.1} ms)"))
        }
        Ok(Err(error)) => Finding::bad(check, format!("{address}: {error}"))
            .with_remedy("check that the server is running and that no firewall blocks the port"),
        Err(_) => Finding::bad(check, format!("{address} did not respond"))
            .with_remedy("check that the host is powered on and that no firewall blocks the port"),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use tonic::{Code, Status};
    use tonic_types::{ErrorDetails, StatusExt};

    use super::*;
    use crate::doctor::CheckStatus;

    #[test]
    fn a_host_without_a_cluster_is_healthy_and_told_how_to_get_one() {
        let refused = |reason: &str| {
            let details = ErrorDetails::with_error_info(reason, "plasmavmc", HashMap::<String, String>::new());
            let status = Status::with_error_details(Code::FailedPrecondition, "why", details);
            status_error_finding(&Failure::from_status("ask", &status))
        };
        let new = refused("NOT_IN_A_CLUSTER");
        assert_eq!(new.verdict, CheckStatus::Note);
        assert!(new.remedy.contains("plasmavmc cluster init"), "{new:?}");
        assert_eq!(refused("OTHER").verdict, CheckStatus::Bad);
    }

    #[tokio::test]
    async fn a_port_that_listens_is_told_from_one_that_does_not() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        assert_eq!(check_port("x", &address).await.verdict, CheckStatus::Good);
        drop(listener);
        assert_eq!(check_port("x", &address).await.verdict, CheckStatus::Bad);
    }

    #[test]
    fn a_host_says_what_is_wrong_with_it() {
        let host = Host {
            name: "h1".to_owned(),
            state: host::State::Silent.into(),
            accelerator: "tcg: the probe hung".to_owned(),
            warnings: vec!["an unknown QEMU runs".to_owned()],
            ..Host::default()
        };
        let verdicts: Vec<CheckStatus> = host_findings(&host).iter().map(|finding| finding.verdict).collect();
        assert_eq!(verdicts, [CheckStatus::Bad, CheckStatus::Warning, CheckStatus::Warning]);
    }
}
