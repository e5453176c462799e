//! Checks the connection to the cluster: every server of the list, every port that its members announce, and what its
//! hosts report about themselves.

use std::time::{Duration, Instant};

use plasmavmc_proto::api::{ClusterStatusRequest, Host, ListHostsRequest, host};
use tokio::net::TcpStream;

use super::{Finding, Verdict};
use crate::context::Context;
use crate::failure::{Exit, Failure, LOG_IN};

const CONNECT_WITHIN: Duration = Duration::from_secs(2);

pub async fn findings(context: &Context) -> Vec<Finding> {
    let mut findings = Vec::new();
    for server in context.client.servers() {
        findings.push(port("server", server.address()).await);
    }
    let status = match context
        .client
        .ask("get the cluster status", ClusterStatusRequest {})
        .await
    {
        Ok(status) => status,
        Err(failure) => {
            findings.push(without_status(&failure));
            return findings;
        }
    };
    findings.push(match status.has_quorum {
        true => Finding::good("cluster", format!("has quorum, leader: {}", status.leader)),
        false => Finding::new("cluster", Verdict::Bad, "no quorum: changes are not possible")
            .with("see which members are missing: plasmavmc cluster members"),
    });
    if status.version != env!("CARGO_PKG_VERSION") {
        let says = format!(
            "server version {}, client version {}",
            status.version,
            env!("CARGO_PKG_VERSION")
        );
        findings.push(Finding::new("version", Verdict::Note, says));
    }
    for warning in &status.warnings {
        findings.push(Finding::new("cluster", Verdict::Warning, warning));
    }
    for member in &status.members {
        findings.push(port(&format!("member {}", member.name), &member.address).await);
    }
    findings.extend(hosts(context).await);
    findings
}

fn without_status(failure: &Failure) -> Finding {
    // Nothing is wrong with a host that was just installed.
    if failure.reason().as_deref() == Some("NOT_IN_A_CLUSTER") {
        return Finding::new("cluster", Verdict::Note, "this host is not in a cluster yet")
            .with("plasmavmc cluster init on the first host, plasmavmc cluster join on the others");
    }
    let remedy = match failure.exit() {
        Exit::Denied => LOG_IN,
        _ => {
            "start plasmavmc-server, specify another server with --server, or check only this \
             machine with --local"
        }
    };
    Finding::new("cluster", Verdict::Bad, failure.to_string()).with(remedy)
}

async fn hosts(context: &Context) -> Vec<Finding> {
    let hosts = match context.client.ask("list hosts", ListHostsRequest { stale: true }).await {
        Ok(answer) => answer.hosts,
        Err(failure) => return vec![Finding::new("hosts", Verdict::Warning, failure.to_string())],
    };
    let mut findings = Vec::new();
    for host in &hosts {
        findings.extend(of_host(host));
        for address in &host.addresses {
            findings.push(port(&format!("host {}", host.name), address).await);
        }
    }
    findings
}

fn of_host(host: &Host) -> Vec<Finding> {
    let check = format!("host {}", host.name);
    let mut findings = Vec::new();
    if host.state() != host::State::Alive {
        let says = "no heartbeats received: the server is down or unreachable from the other hosts";
        findings.push(Finding::new(&check, Verdict::Bad, says));
    }
    if host.accelerator.starts_with("kvm") {
        findings.push(Finding::good(&check, format!("accelerator {}", host.accelerator)));
    } else if !host.accelerator.is_empty() {
        let says = format!(
            "accelerator {}: VMs are emulated and much slower than with KVM",
            host.accelerator
        );
        findings.push(Finding::new(&check, Verdict::Warning, says));
    }
    findings.extend(
        host.warnings
            .iter()
            .map(|warning| Finding::new(&check, Verdict::Warning, warning)),
    );
    findings
}

/// Whether the port accepts connections from this machine.
async fn port(check: &str, address: &str) -> Finding {
    let begun = Instant::now();
    match tokio::time::timeout(CONNECT_WITHIN, TcpStream::connect(address)).await {
        Ok(Ok(_)) => {
            let ms = begun.elapsed().as_secs_f64() * 1000.0;
            Finding::good(check, format!("{address} is reachable ({ms:.1} ms)"))
        }
        Ok(Err(error)) => Finding::new(check, Verdict::Bad, format!("{address}: {error}"))
            .with("check that the server is running and that no firewall blocks the port"),
        Err(_) => Finding::new(check, Verdict::Bad, format!("{address} did not respond"))
            .with("check that the host is powered on and that no firewall blocks the port"),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use tonic::{Code, Status};
    use tonic_types::{ErrorDetails, StatusExt};

    use super::*;

    #[test]
    fn a_host_without_a_cluster_is_healthy_and_told_how_to_get_one() {
        let refused = |reason: &str| {
            let details = ErrorDetails::with_error_info(reason, "plasmavmc", HashMap::<String, String>::new());
            let status = Status::with_error_details(Code::FailedPrecondition, "why", details);
            without_status(&Failure::refused("ask", &status))
        };
        let new = refused("NOT_IN_A_CLUSTER");
        assert_eq!(new.verdict, Verdict::Note);
        assert!(new.remedy.contains("plasmavmc cluster init"), "{new:?}");
        assert_eq!(refused("OTHER").verdict, Verdict::Bad);
    }

    #[tokio::test]
    async fn a_port_that_listens_is_told_from_one_that_does_not() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        assert_eq!(port("x", &address).await.verdict, Verdict::Good);
        drop(listener);
        assert_eq!(port("x", &address).await.verdict, Verdict::Bad);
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
        let verdicts: Vec<Verdict> = of_host(&host).iter().map(|finding| finding.verdict).collect();
        assert_eq!(verdicts, [Verdict::Bad, Verdict::Warning, Verdict::Warning]);
    }
}
