//! Runs plasmavmc-agent, as a process or in the micro guest, and waits for its reports.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use plasmavmc_agent::message::Report;
use plasmavmc_kvm::telemetry::Telemetry;

use super::agent_binary;

pub const AGENT_DISK_MB: u64 = 256;
const LOADER: &str = "ld-linux-x86-64.so.2";
const AGENT_SCRIPT: &str = "echo $$ >/run/reporter
exec /data/ld-linux-x86-64.so.2 --library-path /data /data/plasmavmc-agent \
    --port /dev/virtio-ports/org.plasmavmc.agent.0
";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// plasmavmc-agent as a process. Dropping it kills it.
#[derive(Debug)]
pub struct AgentProcess(Child);

impl AgentProcess {
    pub fn start(port: &Path) -> Result<Self> {
        let child = Command::new(agent_binary()?)
            .arg("--port")
            .arg(port)
            .stderr(Stdio::null())
            .spawn()
            .context("starting plasmavmc-agent")?;
        Ok(Self(child))
    }

    /// A file of the process in /proc.
    pub fn proc_file(&self, name: &str) -> PathBuf {
        PathBuf::from(format!("/proc/{}/{name}", self.0.id()))
    }
}

impl Drop for AgentProcess {
    fn drop(&mut self) {
        // It may have ended already; it is reaped in both cases.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Makes a disk for the micro guest with the agent and its libraries, because the guest has only those of qemu-ga. The
/// script `/data/run` there runs the agent.
pub fn disk_with_agent(directory: &Path) -> Result<PathBuf> {
    let (files, image) = (directory.join("files"), directory.join("agent.raw"));
    std::fs::create_dir(&files)?;
    let agent = agent_binary()?;
    let needed = Command::new("ldd").arg(&agent).output().context("running ldd")?;
    let needed = String::from_utf8(needed.stdout)?;
    let libraries = needed.split_whitespace().filter(|word| word.starts_with('/'));
    for path in libraries.map(Path::new).chain([agent.as_path()]) {
        std::fs::copy(path, files.join(path.file_name().context("a library without a name")?))?;
    }
    ensure!(files.join(LOADER).is_file(), "{needed}");
    std::fs::write(files.join("run"), AGENT_SCRIPT)?;
    std::fs::File::create(&image)?.set_len(AGENT_DISK_MB << 20)?;
    let made = Command::new("mkfs.ext4")
        .args(["-q", "-F", "-d"])
        .arg(&files)
        .arg(&image)
        .output();
    let made = made.context("running mkfs.ext4 (Debian package e2fsprogs)")?;
    ensure!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    Ok(image)
}

/// Waits until a guest has reported after `since`.
pub async fn until_reported(telemetry: &Telemetry, since: Instant) -> Result<Report> {
    let start = Instant::now();
    loop {
        if let Some(known) = telemetry.latest_report()
            && Duration::from_millis(known.age_ms + 1) <= since.elapsed()
            && let Some(report) = known.latest
        {
            return Ok(report);
        }
        ensure!(start.elapsed() < RESPONSE_TIMEOUT, "the guest does not report");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
