//! A server that dies at every step of its work, and is restarted.
//!
//! The test arms one failpoint of a server, and a client takes a VM through its whole lifecycle, repeating every
//! request without a response. When the server dies, it is restarted with no failpoint armed. The test passes if every
//! step ends as without the crash, no VM ever has two QEMUs, and nothing is left at the end.
//!
//! ```text
//!   arm NAME ──▶ create ▸ pause ▸ resume ▸ reset ▸ update ▸ restart ▸ stop ▸ start ▸ delete ──▶ no debris
//!                  └── died here? started again, unarmed; the same request once more
//! ```
//! Failpoints in the handling of images have a lifecycle of their own, and those in the handling of failed hosts need
//! three hosts (`together`).

mod images;
mod life;
mod persistent;
mod together;

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::{DeleteImageRequest, ListImagesRequest};
use serde::Serialize;

use crate::lab::cluster::node::SPARE_POOL;
use crate::lab::cluster::{LoopbackCluster, Programs, Sandbox};
use life::GuestKind;
use persistent::RetryingClient;
pub use together::run as run_together;

/// The environment variable that arms a failpoint of the server.
pub const FAILPOINT_ENV: &str = "PLASMAVMC_FAILPOINT";

/// Which failpoints to test, and how many times each is passed before it kills.
#[derive(Debug, Clone, clap::Args)]
pub struct Failpoints {
    /// Only failpoints with these prefixes, separated by commas
    #[arg(long, value_delimiter = ',')]
    pub only: Vec<String>,
    /// Skip failpoints with these prefixes
    #[arg(long, value_delimiter = ',')]
    pub except: Vec<String>,
    /// Die at the first, the second ... time a failpoint is reached, up to this one
    #[arg(long, default_value_t = 4)]
    pub hits: u32,
    /// Only the failpoints after each step, and no more of a lifecycle than leads to them
    #[arg(long)]
    pub quick: bool,
}

/// Failpoints that need a guest with an agent.
const GUEST_FAILPOINTS: [&str; 3] = ["stop-", "reboot-", "power-"];

/// Failpoints in the handling of images.
const IMAGE_FAILPOINTS: [&str; 4] = ["engine-", "import-", "copy-", "clean-"];

/// Failpoints in the handling of failed hosts, which a single host does not reach. See `together`.
const CLUSTER_FAILPOINTS: [&str; 6] = ["closing-", "fence-", "failover-", "freeze-", "thaw-", "leave-"];

impl Failpoints {
    fn is_selected(&self, name: &str) -> bool {
        let begins = |list: &[String]| list.iter().any(|start| name.starts_with(start.as_str()));
        // Nothing changes between two steps: a death before one is a death after the previous one.
        let is_new = !self.quick || name.ends_with("-after");
        is_new && (self.only.is_empty() || begins(&self.only)) && !begins(&self.except)
    }

    /// The chosen failpoints that need a cluster, or the others.
    fn names(&self, of_clusters: bool) -> Result<Vec<String>> {
        let listed = Command::new(Programs::with_failpoints()?.server)
            .arg("--list-failpoints")
            .output()?;
        ensure!(
            listed.status.success(),
            "the server does not list its failpoints: {listed:?}"
        );
        let all = String::from_utf8(listed.stdout)?;
        let is_of_clusters = |name: &str| CLUSTER_FAILPOINTS.iter().any(|start| name.starts_with(start));
        // The system tests of migrations reach these.
        let all = all.lines().filter(|name| !name.starts_with("migration-"));
        let chosen = all.filter(|name| self.is_selected(name) && is_of_clusters(name) == of_clusters);
        Ok(chosen.map(str::to_owned).collect())
    }
}

/// The result, as one JSON object.
#[derive(Debug, Default, Serialize)]
pub struct Report {
    pub cases: u32,
    /// How many times a server died, by failpoint and by step of the VM's lifecycle.
    pub deaths: BTreeMap<String, BTreeMap<String, u32>>,
    /// Failpoints that no case reached.
    pub never_reached: Vec<String>,
    pub violations: Vec<String>,
    pub slowest_s: f64,
    pub seconds: f64,
}

impl Report {
    pub fn is_success(&self) -> bool {
        self.violations.is_empty() && self.cases > 0 && self.never_reached.is_empty()
    }
}

/// Takes one VM after the other through its lifecycle, each time with another failpoint armed.
pub async fn run(options: &Failpoints) -> Result<Report> {
    let begun = Instant::now();
    let mut report = Report::default();
    let cluster = LoopbackCluster::prepare_at(Sandbox::new()?, Programs::with_failpoints()?, 1)?;
    for node in cluster.nodes() {
        // Images are copied from one pool to the other.
        std::fs::create_dir_all(node.pool(SPARE_POOL))?;
    }
    cluster.form().await.with_context(|| cluster.log_tails())?;
    for name in &options.names(false)? {
        let mut reached = false;
        for hit in 1..=options.hits {
            let case = Instant::now();
            let outcome = test_failpoint(&cluster, name, hit, options.quick).await;
            report.cases += 1;
            report.slowest_s = report.slowest_s.max(case.elapsed().as_secs_f64());
            match outcome {
                Ok(Some(step)) => {
                    reached = true;
                    eprintln!("{name}:{hit}: died in {step}, {:.1} s", case.elapsed().as_secs_f64());
                    let steps = report.deaths.entry(name.to_owned()).or_default();
                    *steps.entry(step.to_owned()).or_default() += 1;
                }
                // If it was not reached this many times, it will not be reached more often.
                Ok(None) => break,
                Err(error) => {
                    reached = true;
                    let violation = format!("{name}:{hit}: {error:#}");
                    eprintln!("{violation}\n{}", cluster.log_tails());
                    report.violations.push(violation);
                    clean_up_cluster(&cluster)
                        .await
                        .context("clearing up after a violation")?;
                }
            }
        }
        if !reached {
            report.never_reached.push(name.to_owned());
        }
    }
    report.seconds = begun.elapsed().as_secs_f64();
    Ok(report)
}

/// Takes a VM through its lifecycle. Returns the step in which the server died, if it did.
async fn test_failpoint(cluster: &LoopbackCluster, name: &str, hit: u32, quick: bool) -> Result<Option<&'static str>> {
    let armed = format!("{name}:{hit}");
    // A host opens only one session in its lifetime.
    if name.starts_with("session-") {
        let cluster = LoopbackCluster::prepare_at(Sandbox::new()?, Programs::with_failpoints()?, 1)?;
        let node = cluster.nodes().first().context("a node")?;
        node.start(cluster.programs(), &["--init"], &[(FAILPOINT_ENV, &armed)])?;
        let client = RetryingClient::new(&cluster, node, quick)?;
        let outcome = run_armed_lifecycle(&cluster, &client, &armed, LifecycleSubject::Vm(GuestKind::Bare)).await;
        return outcome.with_context(|| cluster.log_tails());
    }
    let node = cluster.nodes().first().context("a node")?;
    node.kill();
    cluster.restart_node(node, &[(FAILPOINT_ENV, &armed)])?;
    let begins = |starts: &[&str]| starts.iter().any(|start| name.starts_with(start));
    let subject = if begins(&IMAGE_FAILPOINTS) {
        LifecycleSubject::Image
    } else if begins(&GUEST_FAILPOINTS) {
        LifecycleSubject::Vm(GuestKind::Micro)
    } else {
        LifecycleSubject::Vm(GuestKind::Bare)
    };
    run_armed_lifecycle(cluster, &RetryingClient::new(cluster, node, quick)?, &armed, subject).await
}

/// What goes through its lifecycle.
enum LifecycleSubject {
    Vm(GuestKind),
    Image,
}

async fn run_armed_lifecycle(
    cluster: &LoopbackCluster,
    client: &RetryingClient<'_>,
    armed: &str,
    subject: LifecycleSubject,
) -> Result<Option<&'static str>> {
    // Replaces characters that request ids and names cannot contain.
    let case = armed.replace(':', "-");
    match subject {
        LifecycleSubject::Vm(guest) => life::run_lifecycle(cluster, client, &case, guest).await?,
        LifecycleSubject::Image => images::run_lifecycle(cluster, client, &case).await?,
    }
    Ok(client.crash_step())
}

/// Cleans up, so that one violation does not fail the following cases.
async fn clean_up_cluster(cluster: &LoopbackCluster) -> Result<()> {
    let node = cluster.nodes().first().context("a node")?;
    node.kill();
    cluster.restart_node(node, &[])?;
    let client = cluster.until_serving(node).await?;
    client.activate_host(&node.name).await?;
    for vm in client.list_vms().await? {
        // If a VM cannot be deleted, the following cases report it.
        let _ = client.delete_vm(&vm.id, true).await;
    }
    let images = client.images().list_images(ListImagesRequest::default()).await?;
    for image in images.into_inner().images {
        let request = DeleteImageRequest { name: image.name };
        client.images().delete_image(request).await?;
    }
    let pools = [node.pool("default"), node.pool(SPARE_POOL)].map(std::fs::read_dir);
    let files = pools.into_iter().flatten().flatten().flatten();
    for file in files.filter(|entry| entry.path().is_file()) {
        std::fs::remove_file(file.path())?;
    }
    let cleared = cluster
        .until_no_leftovers(&client, crate::lab::cluster::formation::FORMATION_TIMEOUT)
        .await;
    ensure!(cleared.is_ok(), "{cleared:?}");
    Ok(())
}
