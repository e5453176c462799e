//! The guest for these tests: a port for its agent, and ports that echo.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use plasmavmc_kvm::channel::{Channel, ChannelEvent, ChannelOptions};
use plasmavmc_kvm::qga::{AgentOptions, GuestExec, QgaClient};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

/// Ports on which a program in the guest echoes its input.
pub const ECHO_PORTS: usize = 20;
/// The inbox size of the port that is read slowly.
pub const SLOW_INBOX_BYTES: usize = 64 * 1024;

/// The socket of plasmavmc-agent's port.
pub const TELEMETRY_PORT: &str = "reporter";
/// Runs plasmavmc-agent beside qemu-ga, again whenever it ends. The kernel starts this shell, which then becomes the
/// guest's usual init.
const TELEMETRY_KERNEL_ARGS: &str = " rdinit=/bin/sh -- -c \"mount -t devtmpfs dev /dev; (while :; do \
                         [ -e /run/down ] || [ ! -e /data/run ] || \
                         (until pidof qemu-ga; do usleep 50000; done; echo both agents run >/dev/console; \
                         sh /data/run); \
                         usleep 200000; done </dev/null >/dev/null 2>&1) & exec /init\"";

pub const BOOT_TIMEOUT: Duration = Duration::from_secs(90);
pub const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);
/// Poll interval for states without a notification.
pub const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The order in which the parts start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartOrder {
    ListenerFirst,
    /// QEMU runs, and retries, before the server listens.
    ListenerLast,
    /// The server is restarted while the guest boots.
    ListenerReplaced,
    /// The guest is paused during its boot.
    GuestStopped,
}

impl StartOrder {
    pub const ALL: [Self; 4] = [
        Self::ListenerFirst,
        Self::ListenerLast,
        Self::ListenerReplaced,
        Self::GuestStopped,
    ];
}

/// What a guest boots from.
pub struct BootImage {
    /// The directory with kernel and initrd.
    pub directory: PathBuf,
    /// The disk with plasmavmc-agent, for guests that run it.
    pub reporter: Option<PathBuf>,
}

pub struct Guest {
    qemu: Qemu,
    pub agent: QgaClient,
    directory: TempDir,
}

/// Dropping it kills the process.
struct Qemu(Child);

impl Drop for Qemu {
    fn drop(&mut self) {
        // It may have ended already; it is reaped in both cases.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Guest {
    /// Boots the guest and waits until the agent has answered.
    pub async fn boot(image: &BootImage, start: StartOrder) -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("channel-torture-").tempdir()?;
        let attach = || attach_qga(directory.path());
        let (qemu, agent) = match start {
            StartOrder::ListenerFirst => {
                let agent = attach()?;
                (spawn_qemu(image, directory.path())?, agent)
            }
            StartOrder::ListenerLast => {
                let qemu = spawn_qemu(image, directory.path())?;
                // Long enough for at least one failed connection attempt of QEMU.
                tokio::time::sleep(Duration::from_millis(1500)).await;
                (qemu, attach()?)
            }
            StartOrder::ListenerReplaced => {
                let first = attach()?;
                let qemu = spawn_qemu(image, directory.path())?;
                while first
                    .ping(COMMAND_TIMEOUT)
                    .await
                    .is_err_and(|error| error.to_string().contains("not connected"))
                {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                first.close().await;
                (qemu, attach()?)
            }
            StartOrder::GuestStopped => {
                let agent = attach()?;
                let qemu = spawn_qemu(image, directory.path())?;
                let pid = Pid::from_child(&qemu.0);
                for _ in 0..3 {
                    tokio::time::sleep(Duration::from_millis(400)).await;
                    kill_process(pid, Signal::STOP)?;
                    tokio::time::sleep(Duration::from_millis(400)).await;
                    kill_process(pid, Signal::CONT)?;
                }
                (qemu, agent)
            }
        };
        let guest = Self { qemu, agent, directory };
        guest
            .until_agent_responds(BOOT_TIMEOUT)
            .await
            .with_context(|| format!("started as {start:?}"))?;
        Ok(guest)
    }

    /// Waits until the agent has answered.
    pub async fn until_agent_responds(&self, within: Duration) -> Result<()> {
        let deadline = Instant::now() + within;
        while let Err(error) = self.agent.ping(COMMAND_TIMEOUT).await {
            if Instant::now() >= deadline {
                return Err(error).context("the agent did not come back");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Runs a shell command in the guest. The command must succeed.
    pub async fn shell(&self, script: &str) -> Result<()> {
        let outcome = self
            .agent
            .exec(&GuestExec::new("/bin/sh").args(["-c", script]), COMMAND_TIMEOUT)
            .await?;
        if outcome.end != plasmavmc_kvm::qga::ExecExit::Exited(0) {
            bail!("{script:?} ended with {outcome:?}");
        }
        Ok(())
    }

    /// Listens on a port of the guest.
    pub fn listen(&self, port: &str, inbox_bytes: usize) -> Result<Channel> {
        let options = ChannelOptions { inbox_bytes };
        Ok(Channel::listen(&self.socket(port), options)?)
    }

    pub fn socket(&self, port: &str) -> PathBuf {
        self.directory.path().join(format!("{port}.sock"))
    }

    /// The file with what the guest has written to its console.
    pub fn console(&self) -> PathBuf {
        self.directory.path().join("console.log")
    }

    /// Sends a signal to QEMU.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        Ok(kill_process(Pid::from_child(&self.qemu.0), signal)?)
    }

    /// Ends the server's side, and starts it again when `meanwhile` has ended.
    pub async fn with_server_down(self, meanwhile: impl Future<Output = Result<()>>) -> Result<Self> {
        let Self { qemu, agent, directory } = self;
        agent.close().await;
        meanwhile.await?;
        let agent = attach_qga(directory.path())?;
        Ok(Self { qemu, agent, directory })
    }

    pub fn pid(&self) -> String {
        self.qemu.0.id().to_string()
    }

    /// Waits until QEMU has at most `expected` descriptors. Returns their number, also after a timeout.
    pub async fn until_fds_at_most(&self, expected: usize) -> Result<usize> {
        let deadline = Instant::now() + super::RECOVERY_TIMEOUT;
        loop {
            let now = super::open_fds(&self.pid())?;
            if now <= expected || Instant::now() >= deadline {
                return Ok(now);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub async fn close(self) {
        let Self { qemu, agent, directory } = self;
        agent.close().await;
        drop(qemu);
        drop(directory);
    }
}

fn attach_qga(directory: &Path) -> Result<QgaClient> {
    let channel = Channel::listen(&directory.join("qga.sock"), ChannelOptions::default())?;
    let sync_timeout = Duration::from_millis(1000);
    Ok(QgaClient::attach(
        channel,
        "the tortured guest",
        AgentOptions { sync_timeout },
    ))
}

/// Waits only until a session exists.
pub async fn until_connected(channel: &Channel) -> Result<()> {
    let mut state = channel.state();
    let waited = tokio::time::timeout(super::RECOVERY_TIMEOUT, state.wait_for(|state| state.connected)).await;
    waited.context("QEMU did not connect again")??;
    Ok(())
}

/// Reads until the wanted text has arrived, in any number of pieces.
pub async fn read_until(channel: &mut Channel, wanted: &str, within: Duration) -> Result<()> {
    let mut seen = String::new();
    let read = async {
        while !seen.contains(wanted) {
            match channel.receive().await {
                Some(ChannelEvent::Data(bytes)) => seen.push_str(&String::from_utf8_lossy(&bytes)),
                Some(_) => {}
                None => bail!("the channel has ended"),
            }
        }
        Ok(())
    };
    tokio::time::timeout(within, read).await?
}

fn spawn_qemu(image: &BootImage, directory: &Path) -> Result<Qemu> {
    let mut command = Command::new("qemu-system-x86_64");
    command.current_dir(directory);
    command.args([
        "-nodefaults",
        "-no-user-config",
        "-display",
        "none",
        "-machine",
        "pc,accel=tcg",
        "-m",
        "256",
    ]);
    let reporting = if image.reporter.is_some() {
        TELEMETRY_KERNEL_ARGS
    } else {
        ""
    };
    command.args(["-append", &format!("console=ttyS0 quiet{reporting}")]);
    command.args(["-chardev", "file,id=console,path=console.log"]);
    command.args(["-serial", "chardev:console"]);
    command
        .arg("-kernel")
        .arg(image.directory.join("kernel"))
        .arg("-initrd")
        .arg(image.directory.join("initrd"));
    if let Some(disk) = &image.reporter {
        // Each boot has the disk as it was made.
        let drive = format!("file={},format=raw,if=virtio,snapshot=on", disk.display());
        command.args(["-drive", &drive]);
    }
    command.args(["-device", "virtio-serial-pci,max_ports=31"]);
    let mut port = |id: &str, name: &str| {
        command.args(["-chardev", &format!("socket,id={id},path={id}.sock,reconnect=1")]);
        command.args(["-device", &format!("virtserialport,chardev={id},name={name}")]);
    };
    port("qga", "org.qemu.guest_agent.0");
    port("flood", "flood");
    if image.reporter.is_some() {
        port(TELEMETRY_PORT, "org.plasmavmc.agent.0");
    }
    for number in 0..ECHO_PORTS {
        port(&format!("echo{number}"), &format!("echo{number}"));
    }
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(std::fs::File::create(directory.join("qemu.log"))?);
    let child = command
        .spawn()
        .context("cannot start qemu-system-x86_64 (package qemu-system-x86)")?;
    Ok(Qemu(child))
}
