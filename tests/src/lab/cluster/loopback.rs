//! A cluster of servers on loopback.

use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use plasmavmc_proto::api::{ListImagesRequest, host};
use rand::RngExt;

use super::client::Client;
use super::formation::FORMATION_TIMEOUT;
use super::node::{API_PORT, CLUSTER_PORT, SPARE_POOL};
use super::{Node, Programs, Sandbox, formation, until};

/// The servers of one cluster. Dropping it ends all of them.
#[derive(Debug)]
pub struct LoopbackCluster {
    // Dropped in this order: first the servers, then everything else that runs in the directory.
    nodes: Vec<Node>,
    programs: Programs,
    sandbox: Sandbox,
}

impl LoopbackCluster {
    /// Initializes a cluster and waits until all members agree.
    pub async fn start(size: usize) -> Result<Self> {
        Self::start_at(Sandbox::new()?, Programs::find()?, size).await
    }

    /// Prepares a cluster without starting anything.
    pub fn prepare_at(sandbox: Sandbox, programs: Programs, size: usize) -> Result<Self> {
        let network = unused_subnet(size)?;
        let plan = |number| {
            Node::new(
                &format!("h{number}"),
                &format!("{network}.{number}"),
                sandbox.directory(),
            )
        };
        Ok(Self {
            nodes: (1..=size).map(plan).collect(),
            programs,
            sandbox,
        })
    }

    pub async fn start_at(sandbox: Sandbox, programs: Programs, size: usize) -> Result<Self> {
        let cluster = Self::prepare_at(sandbox, programs, size)?;
        cluster.form().await.with_context(|| cluster.log_tails())?;
        Ok(cluster)
    }

    /// Starts a prepared cluster.
    pub(crate) async fn form(&self) -> Result<()> {
        formation::init(&self.nodes[0], &self.programs).await?;
        formation::join(&self.nodes, &self.programs, &[]).await
    }

    /// Waits until every node reports the complete cluster.
    pub async fn until_all_formed(&self) -> Result<()> {
        for node in &self.nodes {
            formation::until_formed(node, self.nodes.len()).await?;
        }
        Ok(())
    }

    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    pub fn programs(&self) -> &Programs {
        &self.programs
    }

    pub fn sandbox(&self) -> &Sandbox {
        &self.sandbox
    }

    pub fn directory(&self) -> &Path {
        self.sandbox.directory()
    }

    /// A client of the node with that number, counted from 0.
    pub fn client(&self, index: usize) -> Result<Client> {
        self.nodes.get(index).context("no such node")?.client()
    }

    /// The addresses of all nodes, in the form that `--server` takes.
    pub fn addresses(&self) -> String {
        let addresses: Vec<&str> = self.nodes.iter().map(|node| node.api.as_str()).collect();
        addresses.join(",")
    }

    /// The node of the host with this name.
    pub fn node_by_name(&self, name: &str) -> Result<&Node> {
        let found = self.nodes.iter().find(|node| node.name == name);
        found.with_context(|| format!("no node is called {name:?}"))
    }

    /// All nodes except one.
    pub fn other_nodes(&self, except: &Node) -> Vec<&Node> {
        self.nodes.iter().filter(|node| node.name != except.name).collect()
    }

    /// The leader according to this client's node.
    pub async fn leader(&self, client: &Client) -> Result<&Node> {
        let status = client.status().await?;
        let member = status.members.iter().find(|member| member.role == "leader");
        let name = member.map_or(status.leader.as_str(), |member| member.name.as_str());
        self.node_by_name(name)
    }

    /// Restarts a server on its directory. Returns the time of the start.
    pub fn restart_node(&self, node: &Node, env: &[(&str, &str)]) -> Result<Instant> {
        let started = Instant::now();
        node.start(&self.programs, &[], env)?;
        Ok(started)
    }

    /// Waits until a node answers.
    pub async fn until_serving(&self, node: &Node) -> Result<Client> {
        let client = node.client()?;
        until(&format!("{} to serve", node.name), FORMATION_TIMEOUT, async || {
            if let Some(end) = node.unexpected_exit() {
                return Err(end);
            }
            let status = client.status().await.map_err(|status| status.to_string())?;
            if status.has_quorum {
                Ok(())
            } else {
                Err(format!("{status:?}"))
            }
        })
        .await?;
        Ok(client)
    }

    /// Waits until this client's node reports a state for a host.
    pub async fn until_host_state(
        &self,
        client: &Client,
        name: &str,
        expected: host::State,
        timeout: Duration,
    ) -> Result<()> {
        until(&format!("host {name} to be {expected:?}"), timeout, async || {
            let hosts = client.list_hosts().await.map_err(|status| status.to_string())?;
            let host = hosts.into_iter().find(|host| host.name == name);
            match host {
                Some(host) if host.state() == expected => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await
    }

    /// Waits until nothing is left after all VMs and images were deleted: no processes, runtime directories, volumes or
    /// operations.
    pub async fn until_no_leftovers(&self, client: &Client, timeout: Duration) -> Result<()> {
        until("no debris", timeout, async || {
            let left = self.leftovers(client).await.map_err(|error| format!("{error:#}"))?;
            if left.is_empty() { Ok(()) } else { Err(left.join("; ")) }
        })
        .await
    }

    pub(crate) async fn leftovers(&self, client: &Client) -> Result<Vec<String>> {
        let mut left: Vec<String> = Vec::new();
        left.extend(client.list_vms().await?.iter().map(super::client::describe_vm));
        let operations = client.open_operations().await?;
        left.extend(operations.iter().map(|operation| format!("open: {operation:?}")));
        let images = client.images().list_images(ListImagesRequest::default()).await?;
        let images = images.into_inner().images.into_iter();
        left.extend(images.map(|image| format!("image {}", image.name)));
        for node in &self.nodes {
            let qemus = self.sandbox.qemus(node.dir());
            left.extend(qemus.iter().map(|pid| format!("{}: QEMU {pid:?}", node.name)));
            for directory in [node.dir().join("run/vms"), node.pool("default"), node.pool(SPARE_POOL)] {
                let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
                // The marker file of a pool stays.
                let entries = entries.filter(|entry| entry.file_name() != ".plasmavmc");
                left.extend(entries.map(|entry| entry.path().display().to_string()));
            }
        }
        Ok(left)
    }

    /// The last lines of all logs.
    pub fn log_tails(&self) -> String {
        formation::log_tails(&self.nodes, 15)
    }
}

/// Runs a test on its own cluster. If it fails, the last lines of all logs are printed.
pub fn with_cluster<F: Future<Output = Result<()>>>(size: usize, test: impl FnOnce(Arc<LoopbackCluster>) -> F) {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("a runtime starts where threads are to be had");
    let outcome = runtime.block_on(async {
        let cluster = Arc::new(LoopbackCluster::start(size).await?);
        let outcome = test(Arc::clone(&cluster)).await;
        outcome
            .inspect_err(|_| crate::lab::stacks::print())
            .with_context(|| cluster.log_tails())
    });
    if let Err(error) = outcome {
        panic!("{error:?}");
    }
}

/// The first three numbers of loopback addresses that no other cluster uses. Every loopback address is local, so
/// clusters need not share ports, and a restarted server finds its own port free.
fn unused_subnet(size: usize) -> Result<String> {
    for _ in 0..100 {
        let mut random = rand::rng();
        let network = format!("127.{}.{}", random.random_range(1..255), random.random_range(0..255));
        let ports = (1..=size).flat_map(|number| [API_PORT, CLUSTER_PORT].map(|port| (number, port)));
        let is_free = |(number, port): (usize, u16)| TcpListener::bind(format!("{network}.{number}:{port}")).is_ok();
        if ports.into_iter().all(is_free) {
            return Ok(network);
        }
    }
    bail!("no free addresses on loopback")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn networks_on_loopback_are_free_and_differ() {
        let networks: std::collections::BTreeSet<_> = (0..20).map(|_| unused_subnet(3).unwrap()).collect();
        assert!(networks.len() > 15, "{networks:?}");
        assert!(
            networks
                .iter()
                .all(|network| network.starts_with("127.") && network != "127.0.0")
        );
    }
}
