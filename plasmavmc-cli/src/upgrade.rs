//! `plasmavmc cluster upgrade`: sends a package to the hosts, and follows the operation that installs it.

use std::future::ready;

use futures::stream;
use plasmavmc_proto::api::host_package::State;
use plasmavmc_proto::api::upgrade_service_client::UpgradeServiceClient;
use plasmavmc_proto::api::{
    ClusterStatusRequest, GetHostRequest, Host, HostPackage, ListHostsRequest, PackageRequest, SendPackageRequest,
    UpgradeClusterRequest, host, operation,
};
use sha2::{Digest, Sha256};

use crate::args::UpgradeArgs;
use crate::context::Context;
use crate::failure::Failure;
use crate::progress;
use crate::progress::StepLine;
use crate::vms::{confirm, is_asked};

const PIECE_BYTES: usize = 256 * 1024;

const IS_AWAY: &str = "the host is unreachable, so nothing was installed. To skip it, specify the other hosts with \
     --host";

struct Upgrade<'a> {
    context: &'a Context,
    sha256: String,
    /// The hosts that are to be upgraded.
    hosts: Vec<Host>,
}

pub async fn run(context: &Context, args: UpgradeArgs) -> Result<(), Failure> {
    if !args.yes && !is_asked() {
        return Err(Failure::Usage(
            "an upgrade cannot be undone and requires confirmation, but no terminal is available: \
             add --yes"
                .to_owned(),
        ));
    }
    let file = tokio::fs::read(&args.file).await;
    let file = file.map_err(|error| Failure::io(format!("read {}", args.file.display()), error))?;
    let upgrade = Upgrade {
        context,
        sha256: Sha256::digest(&file).iter().map(|byte| format!("{byte:02x}")).collect(),
        hosts: selected(context, &args.hosts).await?,
    };
    let names: Vec<&str> = upgrade.hosts.iter().map(|host| host.name.as_str()).collect();
    if !args.yes {
        let (file, sha256) = (args.file.display(), &upgrade.sha256);
        confirm(&format!(
            "Install {file} (SHA-256 {sha256}) as root on {}?",
            names.join(", ")
        ))?;
    }
    let mut version = String::new();
    for host in &upgrade.hosts {
        version = upgrade
            .send(host, &file)
            .await
            .map_err(|failure| objection(host, failure))?
            .version;
    }
    let request = UpgradeClusterRequest {
        sha256: upgrade.sha256.clone(),
        hosts: upgrade.hosts.iter().map(|host| host.id.clone()).collect(),
        drain: args.drain,
        force: args.force,
        wait: false,
        request_id: context.request_id(),
    };
    match progress::to_end(context, context.client.ask("upgrade", request).await?).await {
        Ok(ended) => context.screen.one(&ended, || {
            format!("version {version} is running on {}", names.join(", "))
        }),
        Err(failure) => Err(failed_host(context, &failure).await.unwrap_or(failure)),
    }
}

/// Names the host at which an upgrade has ended, and whether that is still drained.
async fn failed_host(context: &Context, failure: &Failure) -> Option<Failure> {
    let Failure::Operation { operation } = failure else {
        return None;
    };
    let item = operation
        .items
        .iter()
        .find(|item| item.state() != operation::State::Done)?;
    let host = context
        .client
        .ask(
            "get the host",
            GetHostRequest {
                id: item.subject.clone(),
            },
        )
        .await
        .ok()?;
    Some(Failure::Upgrade {
        is_drained: host.mode() == host::Mode::Draining,
        host: host.name,
        problem: item
            .error
            .as_ref()
            .map_or("the upgrade was cancelled", |error| &error.message)
            .to_owned(),
    })
}

/// Fails if one of the hosts is offline.
async fn selected(context: &Context, named: &[String]) -> Result<Vec<Host>, Failure> {
    let client = &context.client;
    let mut hosts = client.ask("list hosts", ListHostsRequest::default()).await?.hosts;
    let mut ids = Vec::new();
    for name in named {
        ids.push(client.ask("upgrade", GetHostRequest { id: name.clone() }).await?.id);
    }
    hosts.retain(|host| named.is_empty() || ids.contains(&host.id));
    let status = client.ask("get the cluster status", ClusterStatusRequest {}).await?;
    let is_away = |host: &&Host| !status.members.iter().any(|it| it.name == host.name && it.is_reachable);
    if let Some(host) = hosts.iter().find(is_away) {
        return Err(problem(host, IS_AWAY));
    }
    Ok(hosts)
}

impl Upgrade<'_> {
    fn request(&self, host: &Host) -> PackageRequest {
        PackageRequest {
            id: host.name.clone(),
            sha256: self.sha256.clone(),
        }
    }

    async fn get(&self, host: &Host) -> Result<HostPackage, Failure> {
        self.context.client.ask("upgrade", self.request(host)).await
    }

    async fn send(&self, host: &Host, file: &[u8]) -> Result<HostPackage, Failure> {
        let known = self.get(host).await?;
        if matches!(known.state(), State::Installing | State::Runs) {
            return Ok(known);
        }
        let mut line = StepLine::new(&self.context.screen);
        line.say(format!("{}: uploading and verifying the package", host.name));
        let mut package = Some(self.request(host));
        let pieces = file
            .chunks(PIECE_BYTES)
            .chain([&[][..]])
            .map(|data| SendPackageRequest {
                package: package.take(),
                data: data.to_vec(),
            });
        let pieces = stream::iter(pieces.collect::<Vec<_>>());
        // The server answers after the whole file, which takes longer than a call usually may.
        let channel = self
            .context
            .client
            .go_round("upgrade", None, |channel, _| ready(Ok(channel)));
        let answer = UpgradeServiceClient::new(channel.await?).send_package(pieces).await;
        Ok(answer
            .map_err(|status| Failure::refused("upgrade", &status))?
            .into_inner())
    }
}

/// Why a host does not take the package.
fn objection(host: &Host, failure: Failure) -> Failure {
    match failure {
        Failure::Nobody { .. } => problem(host, IS_AWAY),
        Failure::Answered { doing, mut answer } => {
            // It only says that another host has answered.
            answer.reason.clear();
            Failure::Answered { doing, answer }
        }
        other => other,
    }
}

fn problem(host: &Host, problem: &str) -> Failure {
    Failure::Upgrade {
        host: host.name.clone(),
        problem: problem.to_owned(),
        is_drained: false,
    }
}
