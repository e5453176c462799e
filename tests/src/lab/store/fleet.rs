//! Members on the hosts of a lab, one per host.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use parking_lot::Mutex;

use super::MemberEnv;
use super::client::MemberClient;
use super::readiness::{ExpectedCluster, await_agreement};
use crate::lab::build::find_program;
use crate::lab::hosts::{Lab, LabHost, Process, Program};

const PORT: u16 = 7400;
/// The timeout of administrative calls.
const ADMIN_CALL_TIMEOUT: Duration = Duration::from_secs(5);
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// How a member starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StartMode<'a> {
    Init,
    Join(&'a [usize]),
    /// With the identity in its directory.
    Restart,
}

/// The state of one host.
#[derive(Debug, Default)]
struct MemberSlot {
    process: Option<Process>,
    /// Whether this host's member belongs to the cluster, running or not.
    enrolled: bool,
}

/// Members on the hosts of a lab.
#[derive(Debug)]
pub struct StoreCluster<'lab> {
    lab: &'lab Lab,
    binary: PathBuf,
    env: MemberEnv,
    slots: Vec<Mutex<MemberSlot>>,
}

impl<'lab> StoreCluster<'lab> {
    /// Bootstraps a cluster on the first `voters` hosts and waits until all agree. Other hosts are spare.
    pub async fn bootstrap(lab: &'lab Lab, voters: usize, env: MemberEnv) -> anyhow::Result<Self> {
        let fleet = Self {
            lab,
            binary: find_program("CHAINFIRE_BIN", "chainfire")?,
            env,
            slots: lab.hosts().iter().map(|_| Mutex::default()).collect(),
        };
        fleet.launch_member(0, StartMode::Init)?;
        let alone = ExpectedCluster {
            voters: 1,
            same_state: false,
        };
        fleet.await_converged(alone, START_TIMEOUT).await?;
        for host in 1..voters {
            fleet.join(host)?;
        }
        let whole = ExpectedCluster {
            voters,
            same_state: false,
        };
        fleet.await_converged(whole, START_TIMEOUT).await?;
        Ok(fleet)
    }

    /// Applies to the members that start from now on.
    pub fn set_env(&mut self, env: MemberEnv) {
        self.env = env;
    }

    pub fn lab(&self) -> &'lab Lab {
        self.lab
    }

    /// The hosts whose members belong to the cluster.
    pub fn member_hosts(&self) -> Vec<usize> {
        (0..self.slots.len())
            .filter(|host| self.slots[*host].lock().enrolled)
            .collect()
    }

    /// The hosts without a member.
    pub fn spare_hosts(&self) -> Vec<usize> {
        (0..self.slots.len())
            .filter(|host| !self.slots[*host].lock().enrolled)
            .collect()
    }

    /// The data directory of a member, as the test sees it.
    pub fn dir(&self, host: usize) -> PathBuf {
        self.lab[host].disk_from_outside().join("member")
    }

    pub fn process(&self, host: usize) -> anyhow::Result<Process> {
        self.slots[host]
            .lock()
            .process
            .clone()
            .context("the member is not started")
    }

    pub fn address(&self, host: usize) -> String {
        address(&self.lab[host])
    }

    /// A client of the member on a host. Must be called on the lab's runtime.
    pub fn client(&self, host: usize, timeout: Duration) -> anyhow::Result<MemberClient> {
        Ok(MemberClient::new(&self.address(host), timeout)?)
    }

    /// The same, with a generous timeout.
    pub fn admin_client(&self, host: usize) -> anyhow::Result<MemberClient> {
        self.client(host, ADMIN_CALL_TIMEOUT)
    }

    /// Waits until all enrolled members agree.
    pub async fn await_converged(&self, expected: ExpectedCluster, timeout: Duration) -> anyhow::Result<()> {
        let members = self.member_hosts().into_iter().map(|host| self.admin_client(host));
        let members = members.collect::<anyhow::Result<Vec<_>>>()?;
        match await_agreement(&members, expected, timeout).await {
            Ok(_) => Ok(()),
            Err(detail) => anyhow::bail!("{detail}{}", self.log_errors()),
        }
    }

    /// The host of the leader that most members name.
    pub async fn leader(&self) -> Option<usize> {
        let asked = self
            .member_hosts()
            .into_iter()
            .filter_map(|host| self.client(host, Duration::from_millis(300)).ok());
        let clients: Vec<MemberClient> = asked.collect();
        let answers = futures::future::join_all(clients.iter().map(MemberClient::status)).await;
        // A deposed leader still names itself, but with a lower term.
        let newest = answers
            .into_iter()
            .flatten()
            .filter(|status| status.leader_id != 0)
            .max_by_key(|status| status.term)?;
        (0..self.slots.len()).find(|host| self.address(*host) == newest.leader_address)
    }

    /// The id of the member on a host, from its own status.
    pub async fn member_id(&self, host: usize) -> anyhow::Result<u64> {
        let status = self.admin_client(host)?.status().await?;
        Ok(status.member.context("a status names its member")?.id)
    }

    /// Starts a new member with an empty directory. It joins the enrolled ones and becomes a voter.
    pub fn join(&self, host: usize) -> anyhow::Result<()> {
        let others: Vec<usize> = self.member_hosts().into_iter().filter(|other| *other != host).collect();
        self.launch_member(host, StartMode::Join(&others))
    }

    /// Ends the member permanently and deletes its data. Remove it from the cluster first.
    pub fn destroy_member(&self, host: usize) -> anyhow::Result<()> {
        let mut slot = self.slots[host].lock();
        if let Some(process) = slot.process.take() {
            process.kill();
        }
        slot.enrolled = false;
        let data = self.dir(host);
        std::fs::remove_dir_all(&data).with_context(|| format!("removing {}", data.display()))
    }

    /// Sends SIGKILL. Returns false if it was not running.
    pub fn kill(&self, host: usize) -> bool {
        match self.slots[host].lock().process.take() {
            Some(process) => {
                let ran = process.exit_status().is_none();
                process.kill();
                ran
            }
            None => false,
        }
    }

    /// Cuts the power of the host and restores it. Returns false if no member was running.
    pub fn power_cycle(&self, host: usize) -> anyhow::Result<bool> {
        let mut slot = self.slots[host].lock();
        let ran = slot
            .process
            .take()
            .is_some_and(|process| process.exit_status().is_none());
        self.lab[host].power_cut()?;
        self.lab[host].power_on()?;
        Ok(ran)
    }

    pub fn pause(&self, host: usize) {
        if let Some(process) = &self.slots[host].lock().process {
            process.pause();
        }
    }

    pub fn resume(&self, host: usize) {
        if let Some(process) = &self.slots[host].lock().process {
            process.resume();
        }
    }

    /// Restarts the member on its old directory, if it is enrolled and not running.
    pub fn restart(&self, host: usize) -> anyhow::Result<()> {
        let idle = {
            let slot = self.slots[host].lock();
            slot.enrolled
                && slot
                    .process
                    .as_ref()
                    .is_none_or(|process| process.exit_status().is_some())
        };
        if idle {
            self.launch_member(host, StartMode::Restart)
        } else {
            Ok(())
        }
    }

    /// Members that ended unexpectedly, with their last log lines.
    pub fn unexpected_exits(&self) -> Vec<(usize, String)> {
        let gone = |host: &usize| {
            let slot = self.slots[*host].lock();
            let process = slot.process.as_ref()?;
            let status = process.exit_status()?;
            Some((
                *host,
                format!("member on host {host} ended with {status}: {}", process.log_tail(8)),
            ))
        };
        (0..self.slots.len())
            .collect::<Vec<_>>()
            .iter()
            .filter_map(gone)
            .collect()
    }

    /// The problems that the logs of all members report.
    fn log_errors(&self) -> String {
        let trouble = |host: usize| {
            let process = self.slots[host].lock().process.clone()?;
            let (end, trouble) = (process.exit_status(), process.log_errors(4));
            let has_problem = end.is_some() || !trouble.is_empty();
            has_problem.then(|| format!("\nhost {host} (ended: {end:?}): {trouble}"))
        };
        (0..self.slots.len()).filter_map(trouble).collect()
    }

    fn launch_member(&self, host: usize, mode: StartMode<'_>) -> anyhow::Result<()> {
        let address = self.address(host);
        let mut program = Program::new(&self.binary)
            .arg("--dir")
            .arg(self.lab[host].disk().join("member"))
            .args(["--listen", &address, "--advertise", &address])
            .args(["--name", &format!("h{host}")]);
        program = match mode {
            StartMode::Init => program.arg("--init"),
            StartMode::Join(others) => {
                let others: Vec<String> = others.iter().map(|other| self.address(*other)).collect();
                program.args(["--join", &others.join(",")])
            }
            StartMode::Restart => program,
        };
        for (name, value) in &self.env {
            program = program.env(name, value);
        }
        let process = self.lab[host].spawn(&program)?;
        let mut slot = self.slots[host].lock();
        slot.process = Some(process);
        slot.enrolled = true;
        Ok(())
    }
}

fn address(host: &LabHost) -> String {
    format!("{}:{PORT}", host.ipv4())
}
