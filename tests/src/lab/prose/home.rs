//! Three hosts without our software, each with its own root file system, and a shell that types the commands.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use super::{BlockTarget, CommandBlock};
use crate::lab::hosts::{HostDiskKind, Lab, LabConfig, Process, Program};

/// The host names in the documentation; their addresses are those of a lab.
pub const HOST_NAMES: [&str; 3] = ["alpha", "beta", "gamma"];
const ROOTFS_SCRIPT: &str = include_str!("root.sh");
const SYSTEMCTL: &str = include_str!("systemctl");
/// Enough for the installed files, the guest and the logs. Memory is used only as the disk fills.
const DISK_MIB: u32 = 2048;
/// Long enough for the first boot of a whole distribution, which takes one to three minutes under TCG.
const BLOCK_TIMEOUT: Duration = Duration::from_secs(600);
const STEP_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const SEARCH_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Variables and the working directory are kept between blocks, as in a terminal. A failing command ends the block.
const TERMINAL_SCRIPT: &str = r#"
exec </dev/null
cd ~
[[ ! -e ~/.terminal ]] || . ~/.terminal >/dev/null 2>&1
[[ ! -e ~/.directory ]] || cd "$(<~/.directory)"
set -eo pipefail
remember() {
    local status=$?
    set +e
    declare -p | grep -Ev '^declare -[a-zA-Z]*r|^declare -[a-zA-Z-]+ (BASH|FUNCNAME|PIPESTATUS|_=)' >~/.terminal
    pwd >~/.directory
    exit $status
}
trap remember EXIT
. "$1"
"#;

/// The running hosts.
#[derive(Debug)]
pub struct DocsLab {
    lab: Lab,
    script_count: AtomicU32,
}

/// A command that keeps running in a separate terminal.
#[derive(Debug)]
pub struct Terminal {
    process: Process,
}

impl DocsLab {
    /// `hosts`: how many of the three to create.
    pub fn build(hosts: usize) -> Result<Self> {
        ensure!(
            hosts <= HOST_NAMES.len(),
            "there are names for {} hosts",
            HOST_NAMES.len()
        );
        let disk = HostDiskKind::Limited { mib: DISK_MIB };
        let lab = Lab::build(LabConfig { hosts, disk })?;
        let home = Self {
            lab,
            script_count: AtomicU32::new(0),
        };
        std::fs::write(home.lab.directory().join("systemctl"), SYSTEMCTL)?;
        for host in 0..hosts {
            home.set_up_rootfs(host)?;
        }
        Ok(home)
    }

    pub fn lab(&self) -> &Lab {
        &self.lab
    }

    /// Sets up the root file system of a host after power-on.
    fn set_up_rootfs(&self, host: usize) -> Result<()> {
        let program = Program::new("bash")
            .args(["-c", ROOTFS_SCRIPT])
            .env("DISK", self.lab[host].disk())
            .env("LAB", self.lab.directory())
            .env("VISIBLE", visible_directories()?)
            .log("root");
        let process = self.lab[host].spawn(&program)?;
        let status = process.wait(STEP_TIMEOUT);
        let is_done = status.is_some_and(|status| status.success());
        ensure!(is_done, "{} has no root: {}", HOST_NAMES[host], process.log_tail(10));
        self.run_script(
            host,
            &format!("hostname {0}; echo {0} >/etc/hostname", HOST_NAMES[host]),
        )
    }

    /// Turns the power off and on again.
    pub fn power_cycle(&self, name: &str) -> Result<()> {
        let host = host_index(name)?;
        self.lab[host].power_cut()?;
        self.lab[host].power_on()?;
        self.set_up_rootfs(host)
    }

    /// Turns the power off permanently.
    pub fn power_cut(&self, name: &str) -> Result<()> {
        Ok(self.lab[host_index(name)?].power_cut()?)
    }

    /// Puts a file of this machine into the home directory of every host, under a name.
    pub fn copy_to_hosts(&self, file: &Path, name: &str) -> Result<()> {
        // Each host sees this machine's files until it changes them.
        for host in 0..self.lab.hosts().len() {
            self.run_script(host, &format!("cp '{}' /root/{name}", file.display()))?;
        }
        Ok(())
    }

    /// Installs a program of this machine on a host.
    pub fn install_program(&self, host: usize, program: &Path, name: &str) -> Result<()> {
        self.run_script(host, &format!("ln -s '{}' /usr/local/bin/{name}", program.display()))
    }

    /// Writes an executable file on a host.
    pub fn write_executable(&self, host: usize, path: &str, text: &str) -> Result<()> {
        let file = self.lab.directory().join("written");
        std::fs::write(&file, text)?;
        self.run_script(host, &format!("install -m 755 '{}' '{path}'", file.display()))
    }

    /// Waits until all processes of a host but PID 1 have ended or were killed.
    #[expect(clippy::disallowed_methods, reason = "polled, up to a deadline")]
    pub fn until_no_processes(&self, host: usize, timeout: Duration) -> Result<()> {
        let begun = Instant::now();
        loop {
            let mut found = self.processes(host);
            found.retain(|pid, _| !was_killed(*pid));
            if found.len() <= 1 {
                return Ok(());
            }
            let describe = |pid| {
                ["stat", "wchan", "cmdline"].map(|file| std::fs::read_to_string(format!("/proc/{pid}/{file}")).ok())
            };
            ensure!(
                begun.elapsed() < timeout,
                "these still run: {:?}",
                Vec::from_iter(found.keys().map(describe))
            );
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Runs a script that is not part of the documentation.
    pub fn run_script(&self, host: usize, script: &str) -> Result<()> {
        let program = Program::new("bash")
            .args(["-ec", script])
            .env("PATH", SEARCH_PATH)
            .log("quiet");
        let process = self.lab[host].spawn(&program)?;
        let status = process.wait(STEP_TIMEOUT);
        let is_done = status.is_some_and(|status| status.success());
        ensure!(is_done, "{script}: {}", process.log_tail(10));
        Ok(())
    }

    /// Runs a block where it belongs, and returns its output. `CurrentHost` is the first host.
    pub fn run_block(&self, block: &CommandBlock) -> Result<String> {
        let hosts = block.hosts(self.lab.hosts().len())?;
        // Named hosts may have to wait for each other, as those do that join a cluster.
        let at_once = if block.target == BlockTarget::EveryHost {
            hosts.len()
        } else {
            1
        };
        let mut printed = String::new();
        for hosts in hosts.chunks(at_once) {
            let begun = Instant::now();
            let started = hosts.iter().map(|host| self.spawn_script(*host, &block.script));
            let started = started.collect::<Result<Vec<_>>>()?;
            for (host, process) in hosts.iter().zip(started) {
                printed.push_str(&self.wait_for_block(*host, &process, block, begun)?);
            }
        }
        block.check_output(&printed)?;
        Ok(printed)
    }

    /// Waits for the end of a block on a host, and returns what it printed there.
    fn wait_for_block(&self, host: usize, process: &Process, block: &CommandBlock, begun: Instant) -> Result<String> {
        let status = process.wait(BLOCK_TIMEOUT);
        let text = std::fs::read(process.log()).unwrap_or_default();
        let text = String::from_utf8_lossy(&text).into_owned();
        let took = begun.elapsed().as_secs_f32();
        println!(
            "--- {} (line {}, {took:.1} s)\n{}\n{text}",
            HOST_NAMES[host], block.line, block.script
        );
        let is_done = status.is_some_and(|status| status.success());
        if !is_done {
            crate::lab::stacks::print();
        }
        ensure!(
            is_done,
            "line {}, on {}: {status:?}\n{}\n{text}\n--- its server's last words\n{}",
            block.line,
            HOST_NAMES[host],
            block.script,
            self.log_tail(host)
        );
        Ok(text)
    }

    /// Runs a block that does not end, and waits until it has printed `until`.
    pub fn open_terminal(&self, block: &CommandBlock, until: &str) -> Result<(Terminal, String)> {
        let process = self.spawn_script(0, &block.script)?;
        let begun = Instant::now();
        loop {
            let text = std::fs::read(process.log()).unwrap_or_default();
            let text = String::from_utf8_lossy(&text).into_owned();
            if text.contains(until) {
                return Ok((Terminal { process }, text));
            }
            ensure!(process.exit_status().is_none(), "{} has ended:\n{text}", block.script);
            ensure!(begun.elapsed() < BLOCK_TIMEOUT, "{until:?} did not come:\n{text}");
            // Waits for the process, so that its end is noticed at once; otherwise the output is checked again.
            process.wait(POLL_INTERVAL);
        }
    }

    fn spawn_script(&self, host: usize, script: &str) -> Result<Process> {
        let number = self.script_count.fetch_add(1, Ordering::Relaxed) + 1;
        let file: PathBuf = self.lab.directory().join(format!("typed-{number}.sh"));
        std::fs::write(&file, script)?;
        let program = Program::new("bash")
            .args(["-c", TERMINAL_SCRIPT, "terminal"])
            .arg(&file)
            .env("HOME", "/root")
            .env("PATH", SEARCH_PATH)
            .log(format!("typed-{number}"));
        Ok(self.lab[host].spawn(&program)?)
    }

    /// The processes of a host, including PID 1: their ids on this machine, and their names.
    pub fn processes(&self, host: usize) -> BTreeMap<u32, String> {
        let name = |pid: u32| {
            let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
            Some((pid, name.trim().to_owned()))
        };
        self.lab[host].processes().into_iter().filter_map(name).collect()
    }

    /// The QEMUs of VMs, without those that a starting server asks about their features.
    pub fn qemus(&self, host: usize) -> Vec<u32> {
        let has_uuid = |pid: &u32| {
            let command = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            command.split(|byte| *byte == 0).any(|word| word == b"-uuid")
        };
        let processes = self.processes(host).into_iter();
        let qemus = processes.filter(|(_, name)| name.starts_with("qemu-system"));
        qemus.map(|(pid, _)| pid).filter(has_uuid).collect()
    }

    fn log_tail(&self, host: usize) -> String {
        let log = self.lab[host]
            .disk_from_outside()
            .join("upper/var/log/plasmavmc-server.log");
        let tail = Command::new("tail").args(["-n", "15"]).arg(log).output();
        tail.map_or_else(
            |error| error.to_string(),
            |tail| String::from_utf8_lossy(&tail.stdout).into_owned(),
        )
    }
}

impl Terminal {
    /// Sends Ctrl-C and checks the exit.
    pub fn interrupt(&self) -> Result<()> {
        let pid = i32::try_from(self.process.pid())
            .ok()
            .and_then(rustix::process::Pid::from_raw);
        // Signals both the shell and the program in it, as a terminal does.
        let children = pid.map(children_of).unwrap_or_default();
        for child in children.into_iter().chain(pid) {
            let _ = rustix::process::kill_process(child, rustix::process::Signal::INT);
        }
        let status = self.process.wait(BLOCK_TIMEOUT);
        ensure!(status.is_some(), "it does not end after Ctrl-C");
        Ok(())
    }

    /// Waits for the end of its commands, and checks that none has failed.
    pub fn until_done(&self) -> Result<()> {
        let status = self.process.wait(BLOCK_TIMEOUT);
        let is_done = status.is_some_and(|status| status.success());
        ensure!(is_done, "{status:?}: {}", self.output());
        Ok(())
    }

    pub fn output(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(self.process.log()).unwrap_or_default()).into_owned()
    }
}

/// The checkout, its target directory and the Rust toolchain, one on each line.
fn visible_directories() -> Result<String> {
    let cli = crate::lab::cluster::Programs::find()?.cli;
    let above = [
        (Path::new(env!("CARGO_MANIFEST_DIR")), 1),
        (&cli, 2),
        (Path::new(env!("CARGO")), 2),
    ];
    let directories = above.iter().filter_map(|(path, levels)| path.ancestors().nth(*levels));
    Ok(directories
        .map(|directory| directory.display().to_string())
        .collect::<Vec<_>>()
        .join("\n"))
}

fn children_of(parent: rustix::process::Pid) -> Vec<rustix::process::Pid> {
    let pid = parent.as_raw_pid();
    let file = format!("/proc/{pid}/task/{pid}/children");
    let text = std::fs::read_to_string(file).unwrap_or_default();
    text.split_whitespace()
        .filter_map(|child| rustix::process::Pid::from_raw(child.parse().ok()?))
        .collect()
}

fn host_index(name: &str) -> Result<usize> {
    HOST_NAMES
        .iter()
        .position(|known| *known == name)
        .with_context(|| format!("no host is called {name:?}"))
}

impl CommandBlock {
    /// The hosts that it runs on, out of so many.
    pub fn hosts(&self, count: usize) -> Result<Vec<usize>> {
        let hosts: Vec<usize> = match &self.target {
            BlockTarget::CurrentHost => vec![0],
            BlockTarget::EveryHost => (0..count).collect(),
            BlockTarget::Hosts(names) => names.iter().map(|name| host_index(name)).collect::<Result<_>>()?,
            BlockTarget::SeparateTerminal => bail!("line {}: needs a terminal of its own", self.line),
        };
        Ok(hosts)
    }

    pub fn check_output(&self, printed: &str) -> Result<()> {
        for expected in &self.expected_output {
            ensure!(
                printed.contains(expected.as_str()),
                "line {}: {expected:?} is not shown:\n{printed}",
                self.line
            );
        }
        Ok(())
    }
}

/// Where nested virtualization is broken, the kernel may hold the killed QEMU of the KVM test for a long time.
fn was_killed(pid: u32) -> bool {
    const SIGKILL_MASK: u64 = 1 << 8;
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let pending = status
        .lines()
        .find_map(|line| u64::from_str_radix(line.strip_prefix("ShdPnd:\t")?, 16).ok());
    status.contains("State:\tZ") || pending.is_none_or(|signals| signals & SIGKILL_MASK != 0)
}
