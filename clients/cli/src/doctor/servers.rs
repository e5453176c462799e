//! Checks the connection to the cluster: every server of the list, every port that its members announce, and what its
//! hosts report about themselves.

use std::time::{Duration, Instant};

use plasmavmc_proto::api::problem::{Goal, Kind};
use plasmavmc_proto::api::{ClusterStatusRequest, Host, ListHostsRequest, Problem};
use plasmavmc_types::Reason;
use tokio::net::TcpStream;

use super::Finding;
use crate::context::Context;
use crate::failure::Failure;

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
        _ if status.is_out_of_touch => {
            let message = format!(
                "host {} answers, but cannot tell how the others are",
                status.answered_by
            );
            Finding::bad("cluster", message).with_remedy("mend what its warning names, or ask another: --server HOST")
        }
        true => Finding::good("cluster", format!("has quorum, leader: {}", status.leader)),
        false if status.is_store_slow => Finding::note("cluster", "a majority of the voters is in contact"),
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
    findings.extend(status.problems.iter().map(problem_finding));
    for warning in &status.warnings {
        findings.push(Finding::warning("cluster", warning));
    }
    for member in &status.members {
        findings.push(check_port(&format!("member {}", member.name), &member.address).await);
    }
    findings.extend(check_hosts(context).await);
    findings
}

fn problem_finding(problem: &Problem) -> Finding {
    let check = match (problem.host.as_str(), problem.vm.as_str()) {
        ("", "") => "cluster".to_owned(),
        ("", vm) => format!("VM {vm}"),
        (host, _) => format!("host {host}"),
    };
    let finding = match (problem.kind(), problem.goal()) {
        (Kind::Planned, _) => Finding::note(&check, &problem.text),
        (Kind::NeedsPerson, Goal::Online | Goal::Power) => Finding::bad(&check, &problem.text),
        _ => Finding::warning(&check, &problem.text),
    };
    finding.with_remedy(&problem.remedy)
}

fn status_error_finding(failure: &Failure) -> Finding {
    // Nothing is wrong with a host that was just installed.
    if failure.reason().as_deref() == Some(Reason::NotInACluster.as_str()) {
        return Finding::note("cluster", "this host is not in a cluster yet")
            .with_remedy("plasmavmc cluster init on the first host, plasmavmc cluster join on the others");
    }
    let mut remedies = failure.remedies();
    remedies.push("to check only this machine, add --local".to_owned());
    Finding::bad("cluster", failure.to_string()).with_remedy(remedies.join("; "))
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
    if host.accelerator.starts_with("kvm") {
        findings.push(Finding::good(&check, format!("accelerator {}", host.accelerator)));
    } else if !host.accelerator.is_empty() {
        let message = format!(
            "accelerator {}: VMs are emulated and much slower than with KVM",
            host.accelerator
        );
        findings.push(Finding::warning(&check, message));
    }
    findings.extend(host.limitations.iter().map(|text| Finding::warning(&check, text)));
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
            .with_remedy("check that the server is running and that no firewall blocks this TCP port"),
        Err(_) => Finding::bad(check, format!("{address} did not respond"))
            .with_remedy("check that the host is powered on and that no firewall blocks this TCP port"),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use tonic::{Code, Status};
    use tonic_types::{ErrorDetails, StatusExt};

    use super::*;
    use crate::doctor::CheckStatus;
    use crate::failure::{FailedAttempt, FailureCause, OTHER_CLUSTER_KEY};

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

    #[test]
    fn only_a_server_that_is_not_there_has_to_be_started() {
        for (why, advice) in [
            ("connection refused", "check that the server is running"),
            (OTHER_CLUSTER_KEY, "ask an admin for a new invitation"),
        ] {
            let finding = status_error_finding(&Failure::NoServerAvailable {
                action: "ask".to_owned(),
                tried: vec![FailedAttempt {
                    server: "h1:50051".to_owned(),
                    cause: FailureCause::Unreachable(why.to_owned()),
                }],
                request_id: None,
            });
            assert!(finding.remedy.starts_with(advice), "{finding:?}");
        }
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
    fn only_a_host_or_a_vm_that_is_down_and_needs_a_person_fails_the_check() {
        let verdict = |kind: Kind, goal: Goal| {
            let problem = Problem {
                kind: kind.into(),
                goal: goal.into(),
                ..Problem::default()
            };
            problem_finding(&problem).verdict
        };
        assert_eq!(verdict(Kind::NeedsPerson, Goal::Online), CheckStatus::Bad);
        assert_eq!(verdict(Kind::NeedsPerson, Goal::Power), CheckStatus::Bad);
        assert_eq!(verdict(Kind::NeedsPerson, Goal::Protected), CheckStatus::Warning);
        assert_eq!(verdict(Kind::Healing, Goal::Power), CheckStatus::Warning);
        assert_eq!(verdict(Kind::Planned, Goal::Online), CheckStatus::Note);
    }
}
