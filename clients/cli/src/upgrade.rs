//! `plasmavmc cluster upgrade`: chooses a version or sends a file to the hosts, and follows the operation that installs it.

use futures::stream;
use plasmavmc_proto::api::host_package::State;
use plasmavmc_proto::api::upgrade_service_client::UpgradeServiceClient;
use plasmavmc_proto::api::{
    ClusterStatus, ClusterStatusRequest, FindPackageRequest, FinishUpgradeRequest, GetHostRequest, Host, HostPackage,
    ListHostsRequest, PackageRequest, SendPackageRequest, UpgradeClusterRequest, host, operation,
};
use sha2::{Digest, Sha256};

use crate::args::UpgradeArgs;
use crate::context::Context;
use crate::failure::Failure;
use crate::progress;
use crate::progress::ProgressLine;
use crate::vms::{confirm, is_interactive};

const CHUNK_BYTES: usize = 256 * 1024;

const UNREACHABLE_MESSAGE: &str = "the host is unreachable, so nothing was installed. To skip it, specify the other hosts with \
     --host";

const WAY_BACK_NOTE: &str = "you can go back with --back. If the new server of a host does not start, install the old \
     version on that host with apt-get first";

pub async fn run(context: &Context, args: UpgradeArgs) -> Result<(), Failure> {
    if !args.yes && !is_interactive() {
        return Err(Failure::Usage(
            "an upgrade requires confirmation, but no terminal is available: add --yes".to_owned(),
        ));
    }
    let status = context.call("get the cluster status", ClusterStatusRequest {}).await?;
    if args.finish {
        return finish(context, &status, args.yes).await;
    }
    let hosts = select_hosts(context, &status, &args).await?;
    let names: Vec<&str> = hosts.iter().map(|host| host.name.as_str()).collect();
    let names = names.join(", ");
    let ask = |what: String| {
        if !args.back {
            context.print_note(WAY_BACK_NOTE);
        }
        if args.yes {
            Ok(())
        } else {
            confirm(&format!("Install {what} as root on {names}?"))
        }
    };
    let (mut sha256, mut version) = (String::new(), args.to.clone().unwrap_or_default());
    if let Some(path) = &args.file {
        let file = tokio::fs::read(path).await;
        let file = file.map_err(|error| Failure::io(format!("read {}", path.display()), error))?;
        sha256 = hex::encode(Sha256::digest(&file));
        ask(format!("{} (SHA-256 {sha256})", path.display()))?;
        for host in &hosts {
            let sent = send_package(context, host, &file, &sha256, args.back).await;
            version = sent.map_err(|failure| upload_error(host, failure))?.version;
        }
    } else {
        if args.back && version.is_empty() {
            version = previous_version(&status)?;
        }
        if let Some(host) = hosts.first().filter(|_| version.is_empty()) {
            let mut line = ProgressLine::new(&context.screen);
            line.set_message(format!("{}: reading the apt repository", host.name));
            let newest = context
                .client
                .call_slow("upgrade", FindPackageRequest { id: host.id.clone() })
                .await;
            version = newest.map_err(|failure| upload_error(host, failure))?.version;
        }
        ask(format!("version {version}"))?;
    }
    let request = UpgradeClusterRequest {
        version: if sha256.is_empty() {
            version.clone()
        } else {
            String::new()
        },
        sha256,
        hosts: hosts.iter().map(|host| host.id.clone()).collect(),
        drain: args.drain,
        force: args.force,
        allow_older: args.back,
        wait: false,
        request_id: context.request_id(),
    };
    match progress::wait_for_operation(context, context.call("upgrade", request).await?).await {
        Ok(ended) => context.print(&ended, || format!("version {version} is running on {names}"))?,
        Err(failure) => return Err(failed_host_error(context, &failure).await.unwrap_or(failure)),
    }
    note_new_features(context).await;
    Ok(())
}

async fn note_new_features(context: &Context) {
    let status = context.call("get the cluster status", ClusterStatusRequest {}).await;
    if status.is_ok_and(|it| it.hosts_feature_level > it.feature_level) {
        context
            .print_note("to use its new features (after that, you cannot go back): plasmavmc cluster upgrade --finish");
    }
}

fn previous_version(status: &ClusterStatus) -> Result<String, Failure> {
    let none = "there is no upgrade to take back: there was none, it was finished or taken back already, a host \
                has joined since, or the hosts came from different versions. To name a version, add --to";
    let version = Some(status.previous_version.clone()).filter(|it| !it.is_empty());
    version.ok_or_else(|| Failure::Usage(none.to_owned()))
}

async fn finish(context: &Context, status: &ClusterStatus, is_confirmed: bool) -> Result<(), Failure> {
    if !is_confirmed {
        confirm("Finish the upgrade? If that raises the feature level, you can no longer go back.")?;
    }
    let answer = context.call("finish the upgrade", FinishUpgradeRequest {}).await?;
    context.print(&answer, || match answer.feature_level {
        level if level == status.feature_level => {
            format!("there is nothing to finish: the feature level stays {level}")
        }
        level => format!("the cluster has feature level {level} now"),
    })
}

/// An error that names the host on which the upgrade failed, and whether it is still drained.
async fn failed_host_error(context: &Context, failure: &Failure) -> Option<Failure> {
    let Failure::Operation { operation } = failure else {
        return None;
    };
    let item = operation
        .items
        .iter()
        .find(|item| item.state() != operation::State::Done)?;
    let request = GetHostRequest {
        id: item.subject.clone(),
    };
    let host = context.call("get the host", request).await.ok()?;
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
async fn select_hosts(context: &Context, status: &ClusterStatus, args: &UpgradeArgs) -> Result<Vec<Host>, Failure> {
    let client = &context.client;
    let named = &args.hosts;
    let mut hosts = client.call("list hosts", ListHostsRequest::default()).await?.hosts;
    let mut ids = Vec::new();
    for name in named {
        ids.push(client.call("upgrade", GetHostRequest { id: name.clone() }).await?.id);
    }
    hosts.retain(|host| named.is_empty() || ids.contains(&host.id));
    let is_unreachable = |host: &&Host| !status.members.iter().any(|it| it.name == host.name && it.is_reachable);
    if let Some(host) = hosts.iter().find(is_unreachable) {
        // A server that has never started has not reported its version either, so the host still shows the old one.
        let known = [
            args.to.as_deref().unwrap_or_default(),
            &status.previous_version,
            &host.version,
        ];
        let old_version = known.into_iter().find(|it| !it.is_empty()).unwrap_or_default();
        return Err(upgrade_error(host, &unreachable_text(args.back, old_version)));
    }
    Ok(hosts)
}

/// Only its server can install a package on a host. `old_version` is empty if it is not known.
fn unreachable_text(goes_back: bool, old_version: &str) -> String {
    if !goes_back {
        return UNREACHABLE_MESSAGE.to_owned();
    }
    let version = if old_version.is_empty() {
        "OLD_VERSION"
    } else {
        old_version
    };
    format!(
        "{UNREACHABLE_MESSAGE}. If its new server does not start, run this on it: sudo apt-get install plasmavmc={version}"
    )
}

async fn send_package(
    context: &Context,
    host: &Host,
    file: &[u8],
    sha256: &str,
    allow_older: bool,
) -> Result<HostPackage, Failure> {
    let request = PackageRequest {
        id: host.name.clone(),
        sha256: sha256.to_owned(),
        version: String::new(),
        allow_older,
    };
    let existing = context.call("upgrade", request.clone()).await?;
    if matches!(existing.state(), State::Installing | State::Runs) {
        return Ok(existing);
    }
    let mut line = ProgressLine::new(&context.screen);
    line.set_message(format!("{}: uploading and verifying the package", host.name));
    let mut package = Some(request);
    let chunks = file
        .chunks(CHUNK_BYTES)
        .chain([&[][..]])
        .map(|data| SendPackageRequest {
            package: package.take(),
            data: data.to_vec(),
        });
    let chunks = stream::iter(chunks.collect::<Vec<_>>());
    // The server responds only after the whole file, which exceeds the default call timeout.
    let channel = context.client.connect("upgrade");
    let answer = UpgradeServiceClient::new(channel.await?).send_package(chunks).await;
    Ok(answer
        .map_err(|status| Failure::from_status("upgrade", &status))?
        .into_inner())
}

/// The error for a failed package upload to a host.
fn upload_error(host: &Host, failure: Failure) -> Failure {
    match failure {
        Failure::NoServerAvailable { .. } => upgrade_error(host, UNREACHABLE_MESSAGE),
        Failure::Rejected { action, mut answer } => {
            // The reason only says that the call was forwarded.
            answer.reason.clear();
            Failure::Rejected { action, answer }
        }
        other => other,
    }
}

fn upgrade_error(host: &Host, problem: &str) -> Failure {
    Failure::Upgrade {
        host: host.name.clone(),
        problem: problem.to_owned(),
        is_drained: false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_way_back_for_an_unreachable_host_is_a_command_with_the_old_version() {
        assert!(unreachable_text(true, "0.1.0").ends_with("sudo apt-get install plasmavmc=0.1.0"));
        assert!(unreachable_text(true, "").ends_with("plasmavmc=OLD_VERSION"));
        assert_eq!(unreachable_text(false, "0.1.0"), UNREACHABLE_MESSAGE);
    }
}
