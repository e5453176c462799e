//! Three servers on this machine, each with its own directory.

use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow};

use super::cli::{CALL_TIMEOUT, Cli};
use super::process::Process;
use super::program::Program;
use super::{Programs, power};
use crate::deadline::Interrupt;
use crate::site::Sandbox;

const HOST_NAMES: [&str; 3] = ["h1", "h2", "h3"];
/// The default port, which users try first. If it is taken, the next ones are tried.
const FIRST_PORT: u16 = 50051;
const PORT_STRIDE: u16 = 10;
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

struct Server {
    process: Process,
    api: String,
    cluster: String,
}

/// The servers and everything that they started. All of it is stopped when this is dropped.
pub struct Servers {
    programs: Programs,
    interrupt: Interrupt,
    servers: Vec<Server>,
    // Dropped last, because it stops the remaining processes.
    site: Sandbox,
}

impl Servers {
    pub fn new(programs: Programs, interrupt: Interrupt, parent: &Path) -> Result<Self> {
        let ports = free_ports(FIRST_PORT, HOST_NAMES.len())?;
        let site = Sandbox::new_in(parent, "demo-")?;
        let server = |(name, port): (&&'static str, u16)| Server {
            process: Process::new(name, site.directory()),
            api: format!("127.0.0.1:{port}"),
            cluster: format!("127.0.0.1:{}", port + 1),
        };
        Ok(Self {
            programs,
            interrupt,
            servers: HOST_NAMES.iter().zip(ports).map(server).collect(),
            site,
        })
    }

    /// Creates a cluster with the first server and lets the others join.
    pub fn form_cluster(&mut self) -> Result<()> {
        self.start(0, &["--init"])?;
        self.await_alive(1)?;
        let uses = (HOST_NAMES.len() - 1).to_string();
        let invitation = self.cli().create_invitation(&uses)?;
        for index in 1..HOST_NAMES.len() {
            self.start(index, &["--join", &invitation])?;
        }
        self.await_alive(HOST_NAMES.len())
    }

    /// A client that may use any of the servers.
    pub fn cli(&self) -> Cli {
        Cli(Program {
            path: self.programs.cli.clone(),
            servers: self.addresses(),
            interrupt: self.interrupt.clone(),
            within: CALL_TIMEOUT,
        })
    }

    pub fn addresses(&self) -> String {
        let addresses: Vec<&str> = self.servers.iter().map(|server| server.api.as_str()).collect();
        addresses.join(",")
    }

    pub fn first_address(&self) -> &str {
        &self.servers[0].api
    }

    /// Simulates a power cut of a host: its server, its guard and its VMs are killed at once.
    pub fn power_cut(&mut self, name: &str) -> Result<Instant> {
        let index = host_index(name)?;
        let directory = self.site.directory().join(name);
        let cut = Instant::now();
        let interrupt = &self.interrupt;
        interrupt.await_condition(&format!("the end of {name}"), EXIT_TIMEOUT, || {
            match power::cut(&directory) {
                0 => Ok(()),
                left => Err(format!("{left} processes ran")),
            }
        })?;
        self.servers[index].process.kill();
        Ok(cut)
    }

    /// Starts the host again with its old data.
    pub fn power_on(&mut self, name: &str) -> Result<Instant> {
        let started = Instant::now();
        self.start(host_index(name)?, &[])?;
        Ok(started)
    }

    fn start(&mut self, index: usize, how: &[&str]) -> Result<()> {
        let mut command = self.command(index);
        self.servers[index].process.start(command.args(how))
    }

    /// The command that starts a server on its directory. It includes the address, so that users can find it in the
    /// process list.
    fn command(&self, index: usize) -> Command {
        let server = &self.servers[index];
        let mut command = Command::new(&self.programs.server);
        // The server would read variables with this prefix as options.
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("PLASMAVMC_") {
                command.env_remove(name);
            }
        }
        command
            .arg("--dir")
            .arg(self.site.directory().join(server.process.name))
            .arg("--guard")
            .arg(&self.programs.guard)
            .args(["--cluster-listen", &server.cluster, "--name", server.process.name])
            // The guest's files are in the checkout.
            .args(["--listen", &server.api, "--allow-files", "/"]);
        command
    }

    /// Waits until this many hosts are in the cluster and send heartbeats.
    pub fn await_alive(&mut self, hosts: usize) -> Result<()> {
        let cli = self.cli();
        let interrupt = self.interrupt.clone();
        interrupt.await_condition(&format!("a cluster of {hosts}"), STARTUP_TIMEOUT, || {
            match self.unexpected_exit() {
                Some(reason) => Err(anyhow!(reason)),
                None => cli.check_hosts_alive(hosts),
            }
        })
    }

    /// Reports a server that ended although this program did not kill it.
    pub fn unexpected_exit(&mut self) -> Option<String> {
        self.servers.iter_mut().find_map(|server| {
            let status = server.process.unexpected_exit()?;
            Some(format!("server {} ended by itself: {status}", server.process.name))
        })
    }

    /// Reports once that a server was ended from outside: how it ended, and how to start it again.
    pub fn take_exit_notice(&mut self) -> Option<String> {
        let ended = self.servers.iter_mut().enumerate().find_map(|(index, server)| {
            let status = server.process.unexpected_exit()?;
            server.process.kill();
            Some((index, status))
        });
        let (index, status) = ended?;
        let command = shell_line(&self.command(index));
        let name = self.servers[index].process.name;
        Some(format!("{name} has ended: {status}. Start it again with:\n  {command}"))
    }

    /// The end of every server's log, for debugging.
    pub fn log_tails(&self) -> String {
        self.servers.iter().map(|server| server.process.log_tail()).collect()
    }

    pub fn directory(&self) -> &Path {
        self.site.directory()
    }
}

fn host_index(name: &str) -> Result<usize> {
    let index = HOST_NAMES.iter().position(|known| *known == name);
    index.with_context(|| format!("no host is called {name:?}"))
}

/// The command as a shell line. Only directories could need quotes, and they rarely do.
fn shell_line(command: &Command) -> String {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let quoted = |word: &std::ffi::OsStr| {
        let word = word.to_string_lossy();
        let is_plain = word.chars().all(|c| c.is_ascii_alphanumeric() || "/._:,=-".contains(c));
        if is_plain {
            word.into_owned()
        } else {
            format!("'{}'", word.replace('\'', r"'\''"))
        }
    };
    words.map(quoted).collect::<Vec<_>>().join(" ")
}

/// Finds pairs of adjacent free ports on loopback, and returns the first port of each pair.
fn free_ports(first: u16, count: usize) -> Result<Vec<u16>> {
    let candidates = (first..u16::MAX - 1).step_by(usize::from(PORT_STRIDE));
    let is_free = |port: &u16| {
        [*port, port + 1]
            .iter()
            .all(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok())
    };
    let free: Vec<u16> = candidates.filter(is_free).take(count).collect();
    anyhow::ensure!(free.len() == count, "there are not enough free ports on loopback");
    Ok(free)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_told_as_a_shell_takes_it() {
        let mut command = Command::new("/my directory/it's");
        command.args(["--listen", "127.0.0.1:1"]);
        assert_eq!(shell_line(&command), r"'/my directory/it'\''s' --listen 127.0.0.1:1");
    }

    #[test]
    fn ports_that_are_taken_are_passed_over() {
        let held = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = held.local_addr().unwrap().port().min(60_000);
        let found = free_ports(port, 2).unwrap();
        assert!(!found.contains(&held.local_addr().unwrap().port()));
        assert_eq!(found.len(), 2);
    }
}
