//! `plasmavmc cluster upgrade`: installs a package host by host.
//!
//! ```text
//!   all hosts   get the package, and check it
//!   each host   [drain] -> install -> server and guard run it -> the cluster is as before -> [VMs come back]
//! ```
//! This command keeps no state: each host says whether it runs the package. The server that it talks to restarts on the
//! way, so every wait goes on while nobody answers.
//!
//! Must never: begin with a host before the cluster has recovered from the last one.

use std::future::ready;
use std::time::{Duration, Instant};

use futures::stream;
use plasmavmc_proto::api::host_package::State;
use plasmavmc_proto::api::upgrade_service_client::UpgradeServiceClient;
use plasmavmc_proto::api::{
    ActivateHostRequest, ClusterStatusRequest, DrainHostRequest, GetHostRequest, GetVmRequest, Host, HostPackage,
    ListHostsRequest, PackageRequest, SendPackageRequest, Vm, host, vm,
};
use sha2::{Digest, Sha256};
use tokio::time::sleep;

use crate::args::UpgradeArgs;
use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::host::{drain, vms_on};
use crate::migrations::{LOOK_EVERY, migrate};
use crate::progress::{StepLine, interruptible};
use crate::vm::{confirm, is_asked};

const PIECE_BYTES: usize = 256 * 1024;
/// apt-get may have to wait for another one, and to download what the package needs.
const INSTALLS_WITHIN: Duration = Duration::from_secs(900);
/// For a server to start, and for the cluster to notice that.
const RECOVERS_WITHIN: Duration = Duration::from_secs(60);
/// After a drain, whole disks are copied.
const REPLICATES_WITHIN: Duration = Duration::from_secs(6 * 3600);

const IS_AWAY: &str = "it does not answer, so nothing was installed. To go on without it, name the others with --host";

/// What a wait finds: its result, or what it still waits for.
type Awaited<T> = Result<Result<T, String>, Failure>;

struct Upgrade<'a> {
    context: &'a Context,
    sha256: String,
    /// The hosts that are to be upgraded, in their order.
    hosts: Vec<Host>,
    is_forced: bool,
}

pub async fn run(context: &Context, args: UpgradeArgs) -> Result<(), Failure> {
    if !args.yes && !is_asked() {
        return Err(Failure::Usage(
            "an upgrade cannot be undone, and there is no terminal to ask at: add --yes".to_owned(),
        ));
    }
    let file = tokio::fs::read(&args.file).await;
    let file = file.map_err(|error| Failure::io(format!("read {}", args.file.display()), error))?;
    let upgrade = Upgrade {
        context,
        sha256: Sha256::digest(&file).iter().map(|byte| format!("{byte:02x}")).collect(),
        hosts: in_order(context, &args.hosts).await?,
        is_forced: args.force,
    };
    let names: Vec<&str> = upgrade.hosts.iter().map(|host| host.name.as_str()).collect();
    if !args.yes {
        let (file, sha256) = (args.file.display(), &upgrade.sha256);
        confirm(&format!(
            "Install {file} (SHA-256 {sha256}) as root on {}?",
            names.join(", ")
        ))?;
    }
    let remains =
        "an installation that has begun goes on, and no other one begins. Run this command again for the rest";
    let packages = interruptible(context, remains, upgrade.of_all(&file, args.drain)).await?;
    let version = packages.first().map_or("", |it| &it.version);
    let done = format!("version {version} runs on {}", names.join(", "));
    context.screen.list(&packages, || done)
}

/// Witnesses first, because nothing runs there. The leader last, so that there is only one election.
async fn in_order(context: &Context, named: &[String]) -> Result<Vec<Host>, Failure> {
    let client = &context.client;
    let mut hosts = client.ask("list hosts", ListHostsRequest::default()).await?.hosts;
    let mut ids = Vec::new();
    for name in named {
        ids.push(client.ask("upgrade", GetHostRequest { id: name.clone() }).await?.id);
    }
    hosts.retain(|host| named.is_empty() || ids.contains(&host.id));
    let status = client.ask("ask how the cluster is", ClusterStatusRequest {}).await?;
    let is_away = |host: &&Host| !status.members.iter().any(|it| it.name == host.name && it.is_reachable);
    if let Some(host) = hosts.iter().find(is_away) {
        return Err(problem(host, IS_AWAY));
    }
    hosts.sort_by_key(|host| (host.state() != host::State::Witness, host.name == status.leader));
    Ok(hosts)
}

impl Upgrade<'_> {
    async fn of_all(&self, file: &[u8], drains: bool) -> Result<Vec<HostPackage>, Failure> {
        let mut packages = Vec::new();
        for host in &self.hosts {
            packages.push(
                self.send(host, file)
                    .await
                    .map_err(|failure| objection(host, failure))?,
            );
        }
        for (host, package) in self.hosts.iter().zip(&mut packages) {
            match package.state() {
                State::Runs if drains && !self.is_forced && host.mode() == host::Mode::Draining => {
                    return Err(Failure::Upgrade {
                        host: host.name.clone(),
                        problem: "it has the package, but its VMs have not come back".to_owned(),
                        is_drained: true,
                    });
                }
                State::Runs => self.context.screen.note(&format!("{}: has it already", host.name)),
                _ => *package = self.of_host(host, drains).await?,
            }
        }
        Ok(packages)
    }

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
        line.say(format!("{}: gets the package, and checks it", host.name));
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

    async fn of_host(&self, host: &Host, drains: bool) -> Result<HostPackage, Failure> {
        let (context, begun) = (self.context, Instant::now());
        let is_drained = drains && host.mode() == host::Mode::Active && host.state() != host::State::Witness;
        let stops = |is_drained| {
            move |failure: Failure| Failure::Upgrade {
                host: host.name.clone(),
                problem: match failure {
                    Failure::Upgrade { problem, .. } => problem,
                    other => other.to_string(),
                },
                is_drained,
            }
        };
        self.until(host, RECOVERS_WITHIN, async || self.cluster_is_whole().await)
            .await?;
        if !self.is_forced {
            self.until(host, RECOVERS_WITHIN, async || self.may_restart(host).await)
                .await?;
        }
        let before = vms_on(context, "").await?;
        let package = self.install(host, is_drained).await.map_err(stops(is_drained))?;
        if is_drained {
            self.bring_back(host, &before).await.map_err(stops(false))?;
        }
        for vm in before.iter().filter(|vm| is_protected(vm)) {
            let within = if is_drained { REPLICATES_WITHIN } else { INSTALLS_WITHIN };
            self.until(host, within, async || self.is_protected(vm).await).await?;
        }
        let (version, seconds) = (&package.version, begun.elapsed().as_secs());
        context
            .screen
            .note(&format!("{}: runs version {version}, after {seconds} s", host.name));
        Ok(package)
    }

    async fn install(&self, host: &Host, drains: bool) -> Result<HostPackage, Failure> {
        let context = self.context;
        if drains {
            let request = DrainHostRequest {
                id: host.name.clone(),
                ..DrainHostRequest::default()
            };
            match drain(context, request).await {
                // They stay as they would without a drain.
                Ok(_) | Err(Failure::StillThere { waited: None, .. }) => {}
                Err(failure) => return Err(failure),
            }
        }
        let vms = vms_on(context, &host.name).await?;
        let install = async |channel, _| {
            UpgradeServiceClient::new(channel)
                .install_package(self.request(host))
                .await
        };
        context.client.go_round("install the package", None, install).await?;
        let mut installs = Instant::now();
        let has_ended = async || match self.get(host).await {
            Ok(package) if package.state() == State::Installing => {
                installs = Instant::now();
                Ok(Err("it installs the package".to_owned()))
            }
            Err(_) if installs.elapsed() > RECOVERS_WITHIN => Err(problem(host, "its server has not come back")),
            other => other.map(Ok),
        };
        self.until(host, INSTALLS_WITHIN, has_ended).await?;
        let package = self
            .until(host, RECOVERS_WITHIN, async || self.runs(host).await)
            .await?;
        let since = Instant::now();
        self.until(host, RECOVERS_WITHIN, async || self.is_heard(host, since).await)
            .await?;
        self.until(host, RECOVERS_WITHIN, async || self.cluster_is_whole().await)
            .await?;
        for vm in vms
            .iter()
            .filter(|vm| matches!(vm.state(), vm::State::Running | vm::State::Paused))
        {
            self.until(host, RECOVERS_WITHIN, async || self.is_unharmed(host, vm).await)
                .await?;
        }
        Ok(package)
    }

    async fn bring_back(&self, host: &Host, before: &[Vm]) -> Result<(), Failure> {
        let request = ActivateHostRequest { id: host.name.clone() };
        self.context.client.ask("end the drain", request).await?;
        for vm in before.iter().filter(|vm| vm.host == host.name) {
            let now = self.vm_now(vm).await?;
            if now.is_some_and(|now| now.state() == vm::State::Running && now.host != host.name) {
                migrate(self.context, &vm.name, &host.name).await?;
            }
        }
        Ok(())
    }

    async fn until<T>(
        &self,
        host: &Host,
        within: Duration,
        mut look: impl AsyncFnMut() -> Awaited<T>,
    ) -> Result<T, Failure> {
        let (begun, mut line) = (Instant::now(), StepLine::new(&self.context.screen));
        loop {
            let waits = match look().await {
                Ok(Ok(found)) => return Ok(found),
                Ok(Err(waits)) => waits,
                Err(failure) if matches!(failure.exit(), Exit::Unavailable | Exit::TimedOut) => {
                    "a server does not answer yet".to_owned()
                }
                Err(failure) => return Err(failure),
            };
            if begun.elapsed() > within {
                return Err(problem(host, &format!("after {} s, {waits}", within.as_secs())));
            }
            line.say(format!("{}: {waits}", host.name));
            sleep(LOOK_EVERY).await;
        }
    }

    async fn runs(&self, host: &Host) -> Awaited<HostPackage> {
        let package = self.get(host).await?;
        match package.state() {
            State::Runs => Ok(Ok(package)),
            State::Installed => Ok(Err(package.problem)),
            State::Failed => Err(problem(host, &package.problem)),
            _ => Err(problem(host, "the installation was interrupted")),
        }
    }

    /// Until its first heartbeat, a host counts as alive because of the last one of the old server.
    async fn is_heard(&self, host: &Host, since: Instant) -> Awaited<()> {
        let passed = since.elapsed();
        let now = self
            .context
            .client
            .ask("look at the host", GetHostRequest { id: host.id.clone() })
            .await?;
        let is_heard = now.state() == host::State::Alive && Duration::from_millis(now.last_heard_ms) < passed;
        Ok(match is_heard || now.state() == host::State::Witness {
            true => Ok(()),
            false => Err("its new server has sent no heartbeat yet".to_owned()),
        })
    }

    /// Whether there is a quorum, and all hosts of this upgrade answer.
    async fn cluster_is_whole(&self) -> Awaited<()> {
        let client = &self.context.client;
        let status = client.ask("ask how the cluster is", ClusterStatusRequest {}).await?;
        let lacks = |host: &&Host| !status.members.iter().any(|it| it.name == host.name && it.is_reachable);
        Ok(match self.hosts.iter().find(lacks) {
            _ if !status.has_quorum => Err("the cluster has no quorum".to_owned()),
            Some(host) => Err(format!("host {} is not in contact", host.name)),
            None => Ok(()),
        })
    }

    /// Whether it would do no harm if this server did not come back. Two hosts without a witness can never afford that.
    async fn may_restart(&self, host: &Host) -> Awaited<()> {
        let status = self
            .context
            .client
            .ask("ask how the cluster is", ClusterStatusRequest {})
            .await?;
        let voters: Vec<_> = status.members.iter().filter(|it| it.role != "learner").collect();
        let others = voters
            .iter()
            .filter(|it| it.is_reachable && it.name != host.name)
            .count();
        if others * 2 <= voters.len() && voters.len() > 2 {
            return Ok(Err(
                "the cluster would have no quorum without it (--force accepts that)".to_owned(),
            ));
        }
        let vms = vms_on(self.context, "").await?;
        let lacking = vms
            .iter()
            .find(|vm| vm.state() == vm::State::Running && lacks_replica(vm));
        Ok(lacking.map_or(Ok(()), |vm| {
            Err(format!(
                "the replica of VM {} is not in sync (--force accepts that)",
                vm.name
            ))
        }))
    }

    /// `None`: somebody has stopped it or deleted it.
    async fn vm_now(&self, vm: &Vm) -> Result<Option<Vm>, Failure> {
        let request = GetVmRequest {
            id: vm.id.clone(),
            ..GetVmRequest::default()
        };
        match self
            .context
            .client
            .ask(&format!("look at VM {}", vm.name), request)
            .await
        {
            Err(failure) if failure.exit() == Exit::NotFound => Ok(None),
            found => Ok(Some(found?).filter(|now| now.power_on && !now.deleting)),
        }
    }

    async fn is_unharmed(&self, host: &Host, before: &Vm) -> Awaited<()> {
        let Some(now) = self.vm_now(before).await? else {
            return Ok(Ok(()));
        };
        match now.state() {
            vm::State::Running | vm::State::Paused if (&now.host, now.pid) == (&before.host, before.pid) => Ok(Ok(())),
            vm::State::Running | vm::State::Paused => Err(problem(
                host,
                &format!("VM {} was restarted or moved meanwhile", now.name),
            )),
            _ => Ok(Err(format!("VM {} does not run: {}", now.name, now.reason))),
        }
    }

    async fn is_protected(&self, before: &Vm) -> Awaited<()> {
        Ok(match self.vm_now(before).await? {
            Some(now) if lacks_replica(&now) => Err(format!("the replica of VM {} is not in sync", now.name)),
            _ => Ok(()),
        })
    }
}

fn is_protected(vm: &Vm) -> bool {
    vm.replication.as_ref().is_some_and(|it| it.in_sync.len() > 1)
}

fn lacks_replica(vm: &Vm) -> bool {
    vm.spec.as_ref().is_some_and(|it| it.copies > 1) && !is_protected(vm)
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
