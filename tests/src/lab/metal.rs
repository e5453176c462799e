//! Hosts with a kernel, systemd and KVM of their own. Each is an emulated machine inside a host of a [`Lab`], which
//! provides the switch, power cuts and cleanup. One more host of the lab runs the SSH clients.
//!
//! The machines are 10 to 50 times slower than hardware. A power cut loses their page cache, but no write that has
//! reached their disk.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;

use super::hosts::{Lab, Process, Program};
use super::machine::guest_dir;
use super::prose::HOST_NAMES;

pub const ALL: [usize; 3] = [0, 1, 2];
const CLIENT: usize = ALL.len();
const STEP_TIMEOUT: Duration = Duration::from_secs(1500);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(400);

pub struct MetalLab {
    pub lab: Arc<Lab>,
    image: PathBuf,
    machines: Mutex<[Option<Process>; ALL.len()]>,
    script_count: AtomicUsize,
}

impl MetalLab {
    /// `image` is a kind of `cargo xtask guest-image`.
    pub fn boot(image: &str) -> Result<Self> {
        let metal = Self::in_lab(Arc::new(Lab::with_hosts(CLIENT + 1)?), image)?;
        metal.power_on(&ALL)?;
        Ok(metal)
    }

    /// Switches no machine on. The lab needs four hosts, and those without a machine are free for other uses.
    pub fn in_lab(lab: Arc<Lab>, image: &str) -> Result<Self> {
        let metal = Self {
            lab,
            image: guest_dir(image)?,
            machines: Mutex::default(),
            script_count: AtomicUsize::new(0),
        };
        let directory = metal.lab.directory();
        let mut config = format!(
            "User root\nIdentityFile {}/key\nStrictHostKeyChecking no\nUserKnownHostsFile /dev/null\nLogLevel ERROR\nBatchMode yes\n\
             ConnectTimeout 20\nServerAliveInterval 5\nServerAliveCountMax 60\nCiphers chacha20-poly1305@openssh.com\n\
             KexAlgorithms curve25519-sha256\n",
            metal.image.display()
        );
        for host in ALL {
            config += &format!("Host {}\nHostName {}\n", HOST_NAMES[host], metal.lab[host].ipv4());
        }
        std::fs::write(directory.join("ssh"), config)?;
        let client = metal.lab[CLIENT].processes()[0];
        eprintln!(
            "to log in: nsenter -t {client} -n ssh -F {}/ssh alpha",
            directory.display()
        );
        Ok(metal)
    }

    /// Switches on those machines that are off, and waits until all have booted.
    pub fn power_on(&self, hosts: &[usize]) -> Result<()> {
        for &host in hosts.iter().filter(|host| !self.is_on(**host)) {
            let machine = Program::new("sh")
                .args(["-c", include_str!("metal.sh")])
                .env("IMAGE", &self.image)
                .env("EMULATOR", guest_dir("host13")?)
                .env("GUEST", guest_dir("debian")?)
                .env("DISK", self.lab[host].disk())
                .env("INDEX", host.to_string())
                .env("NAME", HOST_NAMES[host])
                .log("console");
            self.lab[host].power_on()?;
            self.machines.lock()[host] = Some(self.lab[host].spawn(&machine)?);
        }
        for &host in hosts {
            let booted = format!(
                "until ssh {} true; do ((SECONDS < 400)); sleep 1; done",
                HOST_NAMES[host]
            );
            self.on_client(&booted).with_context(|| self.console(host))?;
        }
        Ok(())
    }

    /// Takes effect when the machine is next switched on.
    pub fn set_kernel_arguments(&self, host: usize, arguments: &str) -> Result<()> {
        Ok(std::fs::write(
            self.lab[host].disk().join("kernel-arguments"),
            arguments,
        )?)
    }

    fn machine(&self, host: usize) -> Option<Process> {
        self.machines.lock()[host].clone()
    }

    pub fn console(&self, host: usize) -> String {
        self.machine(host).map(|it| it.log_tail(40)).unwrap_or_default()
    }

    pub fn is_on(&self, host: usize) -> bool {
        self.machine(host).is_some_and(|it| it.exit_status().is_none())
    }

    pub fn until_off(&self, hosts: &[usize]) -> Result<()> {
        for &host in hosts {
            let is_off = self.machine(host).is_none_or(|it| it.wait(SHUTDOWN_TIMEOUT).is_some());
            ensure!(is_off, "{} stays on: {}", HOST_NAMES[host], self.console(host));
        }
        Ok(())
    }

    /// Sends a command to the emulator of a machine.
    pub fn monitor(&self, host: usize, command: &str) -> Result<()> {
        ensure!(self.is_on(host), "{} is off", HOST_NAMES[host]);
        Ok(std::fs::write(
            self.lab[host].disk().join("monitor.in"),
            format!("{command}\n"),
        )?)
    }

    /// Presses the power buttons at the same time, and waits until the machines are off.
    pub fn press_power_buttons(&self, hosts: &[usize]) -> Result<()> {
        hosts
            .iter()
            .try_for_each(|host| self.monitor(*host, "system_powerdown"))?;
        self.until_off(hosts)
    }

    /// Copies a file into root's home directory.
    pub fn upload(&self, hosts: &[usize], file: &Path, name: &str) -> Result<()> {
        let copy = |host: &usize| {
            self.spawn_on_client(&format!(
                "ssh {} 'cat >{name}' <'{}'",
                HOST_NAMES[*host],
                file.display()
            ))
        };
        wait_for_all(hosts.iter().map(copy)).map(drop)
    }

    /// Starts a script as root on a machine.
    pub fn spawn(&self, host: usize, script: &str) -> Result<Process> {
        let name = HOST_NAMES[host];
        self.spawn_on_client(&format!(
            "ssh {name} bash <<'END-OF-SCRIPT'\n{{ set -eE\n{script}\n}} </dev/null\nEND-OF-SCRIPT"
        ))
    }

    /// Runs a script on another computer in the same network.
    pub fn on_client(&self, script: &str) -> Result<String> {
        wait_for_all([self.spawn_on_client(script)])
    }

    fn spawn_on_client(&self, script: &str) -> Result<Process> {
        let script = format!(
            "cd {}; ssh() {{ command ssh -F ssh \"$@\"; }}\n{script}",
            self.lab.directory().display()
        );
        let number = self.script_count.fetch_add(1, Ordering::Relaxed);
        Ok(self.lab[CLIENT].spawn(
            &Program::new("bash")
                .args(["-ec", &script])
                .log(format!("script-{number}")),
        )?)
    }
}

/// Waits for scripts that run at the same time, and returns their output.
pub fn wait_for_all(scripts: impl IntoIterator<Item = Result<Process>>) -> Result<String> {
    let mut output = String::new();
    for script in scripts.into_iter().collect::<Result<Vec<_>>>()? {
        let status = script.wait(STEP_TIMEOUT);
        ensure!(
            status.is_some_and(|it| it.success()),
            "{status:?}: {}",
            script.log_tail(40)
        );
        output += &(script.log_tail(usize::MAX) + "\n");
    }
    Ok(output)
}
