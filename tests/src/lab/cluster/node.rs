//! One server of a cluster, on loopback or on a host of a lab.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;

use super::client::Client;
use super::programs::Programs;
use crate::lab::hosts::{Lab, Process, Program};

pub const API_PORT: u16 = 50051;
pub const CLUSTER_PORT: u16 = 50052;
/// The name of a second pool. A server has it if its directory exists when the server starts.
pub const SPARE_POOL: &str = "spare";
/// The certificate authority of the cluster, in the directory of each server.
pub const CA_DIR: &str = "tls";
/// The server's directory on the disk of a host.
pub(super) const SERVER_DIR: &str = "plasmavmc";
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// A server, running or not. Its directory stays between runs.
#[derive(Debug)]
pub struct Node {
    pub name: String,
    /// HOST:PORT of the client API.
    pub api: String,
    cluster_address: String,
    dir: PathBuf,
    log: PathBuf,
    /// The host that it runs on; `None`: this machine.
    host: Option<(Arc<Lab>, usize)>,
    /// More sections of its configuration file.
    pub(super) config: String,
    /// Environment variables for every start.
    pub(super) env: Vec<(&'static str, String)>,
    pub(super) has_own_session: bool,
    process: Mutex<Option<Process>>,
}

impl Node {
    /// `address` is a loopback address.
    pub fn new(name: &str, address: &str, directory: &Path) -> Self {
        Self {
            name: name.to_owned(),
            api: format!("{address}:{API_PORT}"),
            cluster_address: format!("{address}:{CLUSTER_PORT}"),
            dir: directory.join(name),
            log: directory.join(format!("{name}.log")),
            host: None,
            config: String::new(),
            env: Vec::new(),
            has_own_session: false,
            process: Mutex::new(None),
        }
    }

    pub(super) fn on_host(name: &str, lab: &Arc<Lab>, index: usize) -> Self {
        let mut node = Self::new(name, &lab[index].ipv4().to_string(), lab.directory());
        node.dir = lab[index].disk_from_outside().join(SERVER_DIR);
        node.host = Some((Arc::clone(lab), index));
        node
    }

    /// Its `--dir`.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The directory of a pool.
    pub fn pool(&self, name: &str) -> PathBuf {
        self.dir.join("pools").join(name)
    }

    /// Starts the server with extra arguments and environment variables.
    pub fn start(&self, programs: &Programs, arguments: &[&str], env: &[(&str, &str)]) -> Result<()> {
        let program = self.program(programs)?.args(arguments);
        let always = self.env.iter().map(|(name, value)| (*name, value.as_str()));
        let program = always
            .chain(env.iter().copied())
            .fold(program, |program, (name, value)| program.env(name, value));
        let process = match &self.host {
            Some((lab, index)) if self.has_own_session => lab[*index].spawn(&program.in_own_session())?,
            Some((lab, index)) => lab[*index].spawn(&program)?,
            None => {
                ensure!(
                    self.process().is_none_or(|process| process.exit_status().is_some()),
                    "{} is already running",
                    self.name
                );
                let out = std::fs::File::options().create(true).append(true).open(&self.log)?;
                let child = program
                    .command()
                    .stdin(Stdio::null())
                    .stdout(out.try_clone()?)
                    .stderr(out)
                    .spawn();
                Process::adopt(child.context("starting the server")?, self.log.clone())?
            }
        };
        *self.process.lock() = Some(process);
        Ok(())
    }

    /// Writes the configuration, and returns the program with the arguments that every start needs.
    fn program(&self, programs: &Programs) -> Result<Program> {
        let mut config = self.config.clone();
        let spare = self.pool(SPARE_POOL);
        if spare.is_dir() {
            config += &format!("[[pool]]\nname = {SPARE_POOL:?}\npath = {spare:?}\n");
        }
        write_config(&self.dir, &config)?;
        if config.contains("pools/default") {
            std::fs::create_dir_all(self.pool("default"))?;
        }
        let dir = self
            .host
            .as_ref()
            .map_or(self.dir.clone(), |(lab, index)| lab[*index].disk().join(SERVER_DIR));
        Ok(Program::new(&programs.server)
            .arg("--dir")
            .arg(dir)
            .arg("--guard")
            .arg(&programs.guard)
            .args([
                "--listen",
                &self.api,
                "--cluster-listen",
                &self.cluster_address,
                "--name",
                &self.name,
            ])
            // Guests and images are in the checkout, which can be anywhere.
            .args(["--allow-files", "/"]))
    }

    /// The process of its last start.
    pub fn process(&self) -> Option<Process> {
        self.process.lock().clone()
    }

    /// Recovers the cluster from the data of this node, with extra arguments. Returns whether it succeeded, and its
    /// output.
    pub fn recover(&self, programs: &Programs, extra: &[&str]) -> Result<(bool, String)> {
        let out = self.program(programs)?.command().arg("recover").args(extra).output()?;
        let output = [out.stdout, out.stderr].concat();
        Ok((out.status.success(), String::from_utf8_lossy(&output).into_owned()))
    }

    /// Backs up its store, as an operator would.
    pub fn back_up(&self, programs: &Programs, file: &Path) -> Result<()> {
        let mut command = Command::new(&programs.cli);
        command.args(["--server", &self.api, "cluster", "backup"]).arg(file);
        let out = command.output()?;
        ensure!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
        Ok(())
    }

    pub fn client(&self) -> Result<Client> {
        Client::new(&self.api, &self.dir.join(CA_DIR))
    }

    /// Kills the server with SIGKILL. Returns the time of the signal.
    pub fn kill(&self) -> Instant {
        let killed = Instant::now();
        if let Some(process) = self.process.lock().take() {
            process.kill();
        }
        killed
    }

    /// Sends SIGTERM and waits for the end.
    pub fn stop(&self) -> Result<()> {
        let Some(process) = self.process.lock().take() else {
            return Ok(());
        };
        process.terminate();
        let status = process.wait(STOP_TIMEOUT);
        if status.is_none() {
            process.kill();
        }
        let status =
            status.with_context(|| format!("{} does not end within {STOP_TIMEOUT:?} of SIGTERM", self.name))?;
        ensure!(
            status.success(),
            "{} ended with {status}: {}",
            self.name,
            self.log_tail(10)
        );
        Ok(())
    }

    pub fn pid(&self) -> Option<u32> {
        self.process.lock().as_ref().map(Process::pid)
    }

    /// How the server ended, unless the test ended it.
    pub fn unexpected_exit(&self) -> Option<String> {
        let status = self.process()?.exit_status()?;
        Some(format!("{} ended with {status}: {}", self.name, self.log_tail(10)))
    }

    pub fn log_tail(&self, lines: usize) -> String {
        let text = std::fs::read(self.process().as_ref().map_or(self.log.as_path(), Process::log)).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let all: Vec<&str> = text.lines().collect();
        all[all.len().saturating_sub(lines)..].join("\n")
    }
}

/// Writes the settings that all test servers share. Guests run under TCG: the tests do not depend on KVM, and it need
/// not be probed. The limits allow many small VMs.
fn write_config(dir: &Path, extra: &str) -> Result<()> {
    let file = dir.join("server.toml");
    std::fs::create_dir_all(dir).with_context(|| format!("making {}", dir.display()))?;
    let text = format!("[vms]\naccel = \"tcg\"\nvcpus_per_cpu = 1000\nreserve_memory_mb = 0\n{extra}");
    std::fs::write(&file, text).with_context(|| format!("writing {}", file.display()))
}

impl Drop for Node {
    fn drop(&mut self) {
        // A host ends its processes itself.
        if self.host.is_none() {
            self.kill();
        }
    }
}
