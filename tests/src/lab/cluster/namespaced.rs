//! A cluster whose hosts are namespaces: tests can cut their links and their power.
//!
//! Clients must be created and used inside [`NamespaceCluster::run`], because the hosts are not reachable from elsewhere.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use plasmavmc_proto::api::Host;

use super::client::Client;
use super::formation::FORMATION_TIMEOUT;
use super::node::{CA_DIR, CLUSTER_PORT, Node, SERVER_DIR};
use super::{Programs, formation, until};
use crate::lab::hosts::{HostDiskKind, HungMount, Lab, LabConfig, Process, Program};

/// The name and directory of the shared pool.
pub const SHARED_POOL: &str = "shared";

/// One server on each host of a lab.
#[derive(Debug)]
pub struct NamespaceCluster {
    lab: Arc<Lab>,
    programs: Programs,
    /// The directory of the shared pool, if there is one.
    shared: Option<PathBuf>,
    nodes: Vec<Node>,
}

impl NamespaceCluster {
    /// Creates hosts that are on but run nothing yet.
    pub fn build(size: usize) -> Result<Self> {
        Self::build_with_disks(size, HostDiskKind::Directory)
    }

    /// The same, with per-host boot ids, so that [`Self::boot_host`] looks like a real reboot.
    pub fn build_rebootable(size: usize) -> Result<Self> {
        let cluster = Self::build(size)?;
        cluster.lab.hosts().iter().try_for_each(|host| host.assign_identity())?;
        Ok(cluster)
    }

    /// The same, with pools that lose their page cache in a power cut, and can hang or fill up.
    pub fn build_with_volatile_pools(size: usize) -> Result<Self> {
        Self::build_with_volatile_pools_of(size, 2 << 30)
    }

    pub fn build_with_volatile_pools_of(size: usize, pool_bytes: u64) -> Result<Self> {
        let cluster = Self::build_rebootable(size)?;
        for host in 0..size {
            cluster.lab[host].make_volatile(&cluster.server_dir(host).join("pools/default"), pool_bytes)?;
        }
        Ok(cluster)
    }

    /// The same, with disks of this kind.
    pub fn build_with_disks(size: usize, disk: HostDiskKind) -> Result<Self> {
        let lab = Arc::new(Lab::build(LabConfig { hosts: size, disk })?);
        Ok(Self {
            nodes: (0..size)
                .map(|host| Node::on_host(&format!("h{}", host + 1), &lab, host))
                .collect(),
            lab,
            programs: Programs::find()?,
            shared: None,
        })
    }

    /// The same, with other names than h1, h2 and so on.
    pub fn build_named(names: &[&str], disk: HostDiskKind) -> Result<Self> {
        let mut cluster = Self::build_with_disks(names.len(), disk)?;
        for (node, name) in cluster.nodes.iter_mut().zip(names) {
            node.name = (*name).to_owned();
        }
        Ok(cluster)
    }

    /// The same, with a pool that all hosts share.
    pub fn build_with_pool(size: usize, disk: HostDiskKind) -> Result<Self> {
        let mut cluster = Self::build_with_disks(size, disk)?;
        let directory = cluster.lab.directory().join(SHARED_POOL);
        std::fs::create_dir(&directory).context("making the shared pool")?;
        let pool = |name: &str, kind: &str, path: &Path| {
            format!("[[pool]]\nname = {name:?}\nkind = {kind:?}\npath = {path:?}\n")
        };
        for host in 0..size {
            cluster.nodes[host].config = pool("default", "dir", &cluster.server_dir(host).join("pools/default"))
                + &pool(SHARED_POOL, "shared", &directory);
        }
        cluster.shared = Some(directory);
        Ok(cluster)
    }

    /// Gives each host a second local pool.
    pub fn with_spare_pool(self) -> Result<Self> {
        self.nodes
            .iter()
            .try_for_each(|node| std::fs::create_dir_all(node.pool(super::node::SPARE_POOL)))?;
        Ok(self)
    }

    /// Creates hosts that offer the images of this list, too.
    pub fn build_with_images(size: usize, list: &str) -> Result<Self> {
        Self::build(size)?.with_images(list)
    }

    pub fn with_images(mut self, list: &str) -> Result<Self> {
        let file = self.lab.directory().join("images.toml");
        std::fs::write(&file, list).context("writing the list of images")?;
        for node in &mut self.nodes {
            node.config = format!("[files]\nimages = {file:?}\n");
        }
        Ok(self)
    }

    /// Gives all servers an environment variable that names a file in the directory of the lab.
    pub fn with_file_in_env(self, variable: &'static str, file: &str) -> Self {
        let path = self.lab.directory().join(file).display().to_string();
        self.with_env(variable, &path)
    }

    pub fn with_env(mut self, variable: &'static str, value: &str) -> Self {
        self.nodes
            .iter_mut()
            .for_each(|node| node.env.push((variable, value.to_owned())));
        self
    }

    /// Gives each server a share of the processors. Without cgroups, Linux gives one to each session, and every QEMU
    /// has a session. So all servers and the test would together get only one share.
    pub fn with_server_sessions(mut self) -> Self {
        self.nodes.iter_mut().for_each(|node| node.has_own_session = true);
        self
    }

    /// Lets the servers reboot and power off their hosts: see [`Self::obey_power_command`].
    pub fn with_power_command(mut self) -> Result<Self> {
        for (node, host) in self.nodes.iter_mut().zip(self.lab.hosts()) {
            let script = host.disk_from_outside().join("power");
            std::fs::write(&script, "#!/bin/sh\ntouch \"$0.$1\"\n")?;
            std::fs::set_permissions(&script, std::os::unix::fs::PermissionsExt::from_mode(0o755))?;
            node.config += &format!("[server]\npower_command = {:?}\n", host.disk().join("power"));
        }
        Ok(self)
    }

    /// Waits until a server asks for `reboot` or `poweroff`, and cuts the power of its host, which has to be empty.
    pub async fn obey_power_command(&self, host: usize, verb: &str) -> Result<()> {
        let request = self.lab[host].disk_from_outside().join(format!("power.{verb}"));
        until(verb, 3 * FORMATION_TIMEOUT, async || std::fs::remove_file(&request)).await?;
        anyhow::ensure!(self.qemus(host).is_empty(), "host {host} goes down with running VMs");
        Ok(self.lab[host].power_cut()?)
    }

    /// The directory of the shared pool as the test sees it.
    pub fn shared_pool(&self) -> Result<&Path> {
        self.shared.as_deref().context("the hosts share no pool")
    }

    /// Waits until every host reports that another one has the shared pool, too.
    pub async fn until_pool_shared(&self) -> Result<()> {
        for host in 0..self.lab.hosts().len() {
            let client = self.client(host)?;
            until("the pool to be offered as shared", FORMATION_TIMEOUT, async || {
                let hosts = client.list_hosts().await.map_err(|status| status.to_string())?;
                let shares = |host: &&Host| host.shared_pools.iter().any(|pool| pool == SHARED_POOL);
                match hosts.iter().filter(shares).count() {
                    count if count == self.lab.hosts().len() => Ok(()),
                    _ => Err(format!("{hosts:?}")),
                }
            })
            .await?;
        }
        Ok(())
    }

    pub fn lab(&self) -> &Arc<Lab> {
        &self.lab
    }

    /// Runs code that connects to the hosts.
    pub fn run<T: Send, F: Future<Output = Result<T>>>(&self, work: impl FnOnce() -> F + Send) -> Result<T> {
        let outcome = self.lab.run_with(work).inspect_err(|_| crate::lab::stacks::print());
        outcome.with_context(|| self.log_tails(15))
    }

    /// Initializes the cluster and waits until all hosts have joined.
    pub async fn form(&self) -> Result<()> {
        self.form_with_join_args(&[]).await
    }

    /// The same, with extra arguments for the last host's join, which can make it another kind of member.
    pub async fn form_with_join_args(&self, last: &[&str]) -> Result<()> {
        self.init().await?;
        self.join_others(last).await
    }

    /// The same with the first hosts only.
    pub async fn form_first(&self, members: usize) -> Result<()> {
        self.init().await?;
        formation::join(&self.nodes[..members], &self.programs, &[]).await
    }

    /// Initializes the cluster with only the first host.
    pub async fn init(&self) -> Result<()> {
        formation::init(&self.nodes[0], &self.programs).await
    }

    /// Lets these hosts join the ones before them.
    pub async fn grow(&self, hosts: std::ops::Range<usize>) -> Result<()> {
        let invitation = self.client(0)?.create_invitation(u32::try_from(hosts.len())?).await?;
        for host in hosts {
            self.start_server(host, &["--join", &invitation])?;
            self.until_formed(host, host + 1).await?;
        }
        Ok(())
    }

    /// Lets all other hosts join.
    pub async fn join_others(&self, last: &[&str]) -> Result<()> {
        formation::join(&self.nodes, &self.programs, last).await
    }

    /// Waits until a host reports that this many hosts form one cluster and are alive.
    pub async fn until_formed(&self, observer: usize, hosts: usize) -> Result<()> {
        formation::until_formed(&self.nodes[observer], hosts).await
    }

    /// The same, with servers that have failpoints.
    pub fn build_with_failpoints(size: usize) -> Result<Self> {
        Self::build(size)?.with_failpoints()
    }

    pub fn with_failpoints(mut self) -> Result<Self> {
        self.programs = Programs::with_failpoints()?;
        Ok(self)
    }

    /// Hosts with everything that a migration may meet: a shared pool, failpoints, and reboots.
    pub fn build_for_migrations(size: usize) -> Result<Self> {
        let mut cluster = Self::build_with_pool(size, HostDiskKind::Directory)?;
        cluster.lab.hosts().iter().try_for_each(|host| host.assign_identity())?;
        cluster.programs = Programs::with_failpoints()?;
        Ok(cluster)
    }

    /// Waits until one host receives the next heartbeat of another. From then on it can confirm that the other host was
    /// alive.
    pub async fn until_heartbeats(&self, observer: usize, host: usize) -> Result<()> {
        self.client(observer)?.until_heartbeats(&self.host_name(host)).await
    }

    /// Removes everything that the server of a host without power has stored, so that it can join as a new host.
    pub fn wipe_host(&self, host: usize) -> Result<()> {
        let directory = self.lab[host].disk_from_outside().join(SERVER_DIR);
        match std::fs::remove_dir_all(&directory) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(error).with_context(|| format!("removing {}", directory.display()))
            }
            _ => Ok(()),
        }
    }

    /// Makes the next start of a host without power look like a new boot. All hosts of a lab share the boot of this
    /// machine, so the server would otherwise continue its old boot.
    pub fn reset_instance(&self, host: usize) -> Result<()> {
        let file = self.lab[host].disk_from_outside().join(SERVER_DIR).join("instance");
        std::fs::remove_file(&file).with_context(|| format!("removing {}", file.display()))
    }

    /// Turns a host on as after a real reboot, and starts its server.
    pub fn boot_host(&self, host: usize) -> Result<()> {
        self.lab[host].power_on()?;
        self.lab[host].assign_identity()?;
        self.start_server(host, &[])
    }

    /// The directory of a host's own pool, as the test sees it.
    pub fn local_pool(&self, host: usize) -> PathBuf {
        let volatile = self.lab[host].volatile_from_outside();
        volatile.unwrap_or_else(|| self.dir_from_outside(host).join("pools/default"))
    }

    pub fn dir_from_outside(&self, host: usize) -> PathBuf {
        self.lab[host].disk_from_outside().join(SERVER_DIR)
    }

    /// Starts the server of a host with extra arguments, such as those of the first start.
    pub fn start_server(&self, host: usize, args: &[&str]) -> Result<()> {
        self.start_server_with_env(host, args, &[])
    }

    /// The same, with extra environment variables.
    pub fn start_server_with_env(&self, host: usize, args: &[&str], env: &[(&str, &str)]) -> Result<()> {
        self.nodes[host].start(&self.programs, args, env)
    }

    /// Kills the server of a host, starts it with extra environment variables, and waits until it sees all hosts.
    pub async fn restart_server(&self, host: usize, env: &[(&str, &str)]) -> Result<()> {
        self.server(host).context("a server")?.kill();
        self.start_server_with_env(host, &[], env)?;
        self.until_formed(host, self.nodes.len()).await
    }

    /// Runs a program on a host until it ends, and returns its output.
    pub async fn run_program(
        &self,
        host: usize,
        program: &Path,
        arguments: &[&str],
        timeout: Duration,
    ) -> Result<(bool, String)> {
        let process = self.spawn_program(host, program, arguments)?;
        let words = arguments.join(" ");
        let status = until(&format!("the end of {words:?}"), timeout, async || {
            process.exit_status().ok_or("it runs")
        })
        .await?;
        Ok((status.success(), process.log_tail(40)))
    }

    /// Starts a program on a host, configured to use that host's server.
    pub fn spawn_program(&self, host: usize, program: &Path, arguments: &[&str]) -> Result<Process> {
        let program = Program::new(program)
            .args(arguments)
            .env("PLASMAVMC_SERVER", self.api_address(host))
            .env("PLASMAVMC_AUTHORITY", self.server_dir(host).join(CA_DIR));
        Ok(self.lab[host].spawn(&program)?)
    }

    pub fn programs(&self) -> &Programs {
        &self.programs
    }

    /// Removes the shared pool from one host: its files are no longer found there. Open files stay open.
    pub fn hide_pool(&self, host: usize) -> Result<()> {
        Ok(self.lab[host].hide_directory(self.shared_pool()?)?)
    }

    /// Makes the shared pool hang on one host until the returned value is dropped.
    pub fn hang_pool(&self, host: usize) -> Result<HungMount> {
        Ok(self.lab[host].hang_directory(self.shared_pool()?)?)
    }

    pub fn client(&self, host: usize) -> Result<Client> {
        self.nodes[host].client()
    }

    /// The same, with another timeout for each call.
    pub fn client_with_timeout(&self, host: usize, timeout: Duration) -> Result<Client> {
        Client::with_timeout(&self.api_address(host), &self.ca_dir(host), timeout)
    }

    /// A host's directory with the cluster CA, as the test sees it.
    pub fn ca_dir(&self, host: usize) -> PathBuf {
        self.lab[host].disk_from_outside().join(SERVER_DIR).join(CA_DIR)
    }

    pub fn api_address(&self, host: usize) -> String {
        self.nodes[host].api.clone()
    }

    /// The address of the port for other hosts.
    pub fn member_address(&self, host: usize) -> String {
        format!("{}:{CLUSTER_PORT}", self.lab[host].ipv4())
    }

    pub fn server_dir(&self, host: usize) -> PathBuf {
        self.lab[host].disk().join(SERVER_DIR)
    }

    /// The name of the host with this index.
    pub fn host_name(&self, host: usize) -> String {
        self.nodes[host].name.clone()
    }

    /// The server of a host, if it was started.
    pub fn server(&self, host: usize) -> Option<Process> {
        self.nodes[host].process()
    }

    /// The processes of a host that run this program, with their ids on this machine.
    pub fn program_pids(&self, host: usize, program: &str) -> Vec<u32> {
        // The kernel keeps only 15 bytes of the name.
        let name = &program[..program.len().min(15)];
        let is_it = |pid: &u32| {
            let comm = std::fs::read_to_string(format!("/proc/{pid}/comm"));
            comm.is_ok_and(|comm| comm.trim_end() == name)
        };
        self.lab[host].processes().into_iter().filter(is_it).collect()
    }

    /// The index of the host with this name.
    pub fn host_index(&self, name: &str) -> Result<usize> {
        let found = self.nodes.iter().position(|node| node.name == name);
        found.with_context(|| format!("no host is called {name:?}"))
    }

    /// The memory that the server of a host uses, without the pages of its program.
    pub fn server_memory_kb(&self, host: usize) -> Result<u64> {
        let is_server = |pid: &u32| {
            std::fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name.starts_with("plasmavmc-serve"))
        };
        let pid = self.lab[host].processes().into_iter().find(is_server);
        let status = std::fs::read_to_string(format!("/proc/{}/status", pid.context("no server")?))?;
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
        let kb = line.and_then(|line| line.split_whitespace().next());
        Ok(kb.context("no RssAnon")?.parse()?)
    }

    /// The QEMUs of a host, with their process ids on this machine.
    pub fn qemus(&self, host: usize) -> Vec<u32> {
        let is_qemu = |pid: &u32| {
            std::fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name.starts_with("qemu-system"))
        };
        self.lab[host].processes().into_iter().filter(is_qemu).collect()
    }

    /// The last lines of the log of each server.
    pub fn log_tails(&self, lines: usize) -> String {
        formation::log_tails(&self.nodes, lines)
    }
}
