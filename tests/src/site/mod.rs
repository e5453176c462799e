//! Two clusters that share only a repository: a home, and one far host with an append-only REST server.

mod frequent;
mod moves;
mod scripted;

use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use serde_json::Value;

use crate::lab::cluster::{NamespaceCluster, until};
use crate::lab::hosts::Process;
use crate::snapshots::run_script;
use crate::walk::cheap_key::make_cheap;

const LINK_MBIT: u32 = 20;
const TIMEOUT: Duration = Duration::from_secs(180);
const FUNCTIONS: &str = r#"
tiny() {
    plasmavmc vm create "$@" --vcpus 1 --memory 64M --agent none --display none --kernel $LAB/kernel -q \
        --disk name=a,serial=a,size=16M,pool=default --disk name=b,serial=b,size=16M,pool=default
}
is() { says " $1 +$2 " plasmavmc vm list; }
is_copied() { [[ $(plasmavmc vm get $1) != *'reading from backup'* ]]; }
fingerprint() { find repo -type f -not -path '*/locks/*' -exec sha256sum {} + | sort; }
"#;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Case {
    /// The home loses power at random moments, is taken over, and returns.
    Fires,
    /// A VM moves back and forth while servers are killed.
    HandOvers,
    /// The requests of a backup, in a repository with many.
    History,
    /// A guest writes more than the link carries.
    SlowLink,
    /// Two VMs that need each other are rehearsed, by hand and by a watch.
    Rehearsal,
    /// Somebody has all keys of the home.
    Attack,
    /// The main paths once, and what is refused.
    Commands,
    /// The home has forgotten that it owned a VM which was taken over.
    Forgotten,
    /// Two VMs that have changed at the far site come home, the dependent one first.
    WayHome,
    /// One host of the home survives, without a quorum.
    Survivor,
}

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    pub case: Case,
    /// How many fires or hand-overs
    #[arg(long, default_value_t = 10)]
    pub rounds: usize,
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
}

struct Sites<'a> {
    cluster: &'a NamespaceCluster,
    /// The index of the far host. All before it are the home.
    far: usize,
    /// Its log has a line for each request.
    rest_server: Process,
}

/// Returns the figures of a case. Whatever is wrong with a guest or a command fails it.
pub fn run(options: &Options) -> Result<Value> {
    let home_hosts = if matches!(
        options.case,
        Case::Fires | Case::HandOvers | Case::SlowLink | Case::Survivor
    ) {
        3
    } else {
        1
    };
    let cluster = NamespaceCluster::build_rebootable(home_hosts + 1)?;
    cluster.run(async || {
        let sites = Sites::form(&cluster, home_hosts).await?;
        match options.case {
            Case::Fires => moves::fires(&sites, options).await,
            Case::HandOvers => moves::hand_overs(&sites, options).await,
            Case::History => frequent::history(&sites).await,
            Case::SlowLink => frequent::slow_link(&sites).await,
            Case::Rehearsal => scripted::rehearsal(&sites).await,
            Case::Attack => scripted::attack(&sites).await,
            Case::Commands => scripted::commands(&sites).await,
            Case::Forgotten => scripted::forgotten(&sites).await,
            Case::WayHome => scripted::way_home(&sites).await,
            Case::Survivor => moves::survivor(&sites).await,
        }
    })
}

impl<'a> Sites<'a> {
    async fn form(cluster: &'a NamespaceCluster, far: usize) -> Result<Self> {
        let (lab, address) = (cluster.lab().directory(), cluster.lab()[far].ipv4());
        cluster.start_server(far, &["--init", "--memory-percent=40"])?;
        if far == 1 {
            cluster.init().await?;
        } else {
            cluster.form_first(far).await?;
        }
        cluster.until_formed(far, 1).await?;
        cluster.lab().limit_inbound(far, LINK_MBIT)?;
        std::fs::write(lab.join("kernel"), plasmavmc_tiny::KERNEL)?;
        let serve = format!(
            "tc qdisc add dev eth0 root tbf rate {LINK_MBIT}mbit burst 32k latency 50ms && exec rclone serve restic -vv \
             --config /dev/null --append-only --cache-objects=false --addr {address}:8000 {}/repo",
            lab.display()
        );
        let rest_server = cluster.spawn_program(far, Path::new("bash"), &["-c", &serve])?;
        let sites = Self {
            cluster,
            far,
            rest_server,
        };
        let key = sites
            .at_home(&format!(
                "soon bash -c '</dev/tcp/{address}/8000'
             plasmavmc backup target add far rest:http://{address}:8000/ --append-only --off-site | tee key
             plasmavmc backup target confirm far <key"
            ))
            .await?;
        make_cheap(&lab.join("repo"), key.trim())?;
        Ok(sites)
    }

    async fn on(&self, host: usize, script: &str) -> Result<String> {
        run_script(self.cluster, host, &format!("{FUNCTIONS}{script}")).await
    }

    async fn at_home(&self, script: &str) -> Result<String> {
        self.on(0, script).await
    }

    async fn far_away(&self, script: &str) -> Result<String> {
        self.on(self.far, script).await
    }

    async fn add_far_target(&self) -> Result<String> {
        self.far_away("plasmavmc backup target add home $LAB/repo --key-file key --append-only")
            .await
    }

    async fn list(&self, command: &str) -> Result<Vec<Value>> {
        Ok(serde_json::from_str(
            &self.at_home(&format!("plasmavmc -o json {command}")).await?,
        )?)
    }

    /// Compresses time. The API refuses intervals under a minute.
    async fn back_up_every(&self, seconds: u64) -> Result<()> {
        self.at_home("plasmavmc backup plan set often --every 1m --no-test")
            .await?;
        until("the shorter interval", TIMEOUT, async || {
            for host in 0..self.far {
                // Only the leader takes it.
                let _ = self
                    .cluster
                    .client(host)?
                    .edit_stored("/backup-plans/often", |plan| plan["every_s"] = seconds.into())
                    .await;
            }
            self.at_home(&format!("says ' {seconds}s ' plasmavmc backup plan list"))
                .await
                .map(drop)
        })
        .await
    }
}

/// JSON may have a large number as a string.
fn number(value: &Value) -> u64 {
    value.as_u64().or_else(|| value.as_str()?.parse().ok()).unwrap_or(0)
}
