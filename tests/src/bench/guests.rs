//! `bench guest`: what plasmavmc-agent costs in a guest, and what its host pays for 500 guests that report.
//!
//! Sockets take the place of QEMU. One real agent is measured as a process. The 500 guests are played by one thread, and
//! the host's side runs in another one, so that its processor time is known.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use plasmavmc_agent::frame;
use plasmavmc_agent::frame::Decoder;
use plasmavmc_agent::message::{FileSystem, Hello, NetworkCard, Report, ToGuest, ToHost, to_guest, to_host};
use plasmavmc_kvm::telemetry::Telemetry;
use prost::Message;
use rustix::time::{ClockId, clock_gettime};
use serde_json::Value;

use crate::lab::machine::agent_binary;
use crate::lab::stats::rounded;

pub const AGENT_DISK_MB: u64 = 256;
const LOADER: &str = "ld-linux-x86-64.so.2";
const AGENT_SCRIPT: &str = "echo $$ >/run/reporter
exec /data/ld-linux-x86-64.so.2 --library-path /data /data/plasmavmc-agent \
    --port /dev/virtio-ports/org.plasmavmc.agent.0
";
const GUESTS: usize = 500;
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The kernel counts the time of processes in these ticks.
const TICKS_PER_SECOND: f64 = 100.0;

#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Measure for 20 s instead of 60 s
    #[arg(long)]
    pub quick: bool,
}

pub type Figures = BTreeMap<&'static str, Value>;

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

    fn processor_seconds(&self) -> Result<f64> {
        let stat = std::fs::read_to_string(self.proc_file("stat"))?;
        // The name in parentheses may contain spaces. `utime` and `stime` are the 12th and 13th field after it.
        let (_, fields) = stat.rsplit_once(')').context("an unknown format of /proc/PID/stat")?;
        let ticks = fields.split_whitespace().skip(11).take(2);
        let ticks: u64 = ticks.filter_map(|ticks| ticks.parse::<u64>().ok()).sum();
        Ok(ticks as f64 / TICKS_PER_SECOND)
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

/// Runs everything and returns the figures by name.
pub async fn run(options: &Options) -> Result<Figures> {
    let span = Duration::from_secs(if options.quick { 20 } else { 60 });
    let directory = tempfile::tempdir()?;
    let mut figures = Figures::new();
    measure_agent(directory.path(), span, &mut figures).await?;
    measure_host(directory.path(), span, &mut figures).await?;
    Ok(figures)
}

async fn measure_agent(directory: &Path, span: Duration, figures: &mut Figures) -> Result<()> {
    let port = directory.join("agent.sock");
    let telemetry = Telemetry::listen(&port, "measured")?;
    let begun = Instant::now();
    let agent = AgentProcess::start(&port)?;
    until_reported(&telemetry, begun).await?;
    let (begun, before) = (Instant::now(), agent.processor_seconds()?);
    tokio::time::sleep(span).await;
    let used = agent.processor_seconds()? - before;
    let rss_mb = resident_kb(&agent.proc_file("status"))? / 1024.0;
    figures.insert("agent_cpu_pct", rounded(100.0 * used / begun.elapsed().as_secs_f64()));
    figures.insert("agent_rss_mb", rounded(rss_mb));
    Ok(())
}

async fn measure_host(directory: &Path, span: Duration, figures: &mut Figures) -> Result<()> {
    let own = Path::new("/proc/self/status");
    let before_kb = resident_kb(own)?;
    let ports: Vec<PathBuf> = (0..GUESTS)
        .map(|guest| directory.join(format!("{guest}.sock")))
        .collect();
    let hosts: Result<Vec<Telemetry>, _> = ports.iter().map(|port| Telemetry::listen(port, "played")).collect();
    let hosts = hosts?;
    let playing = tokio::task::spawn_blocking(move || simulate_guests(&ports, span));
    let begun = Instant::now();
    for host in &hosts {
        until_reported(host, begun).await?;
    }
    let (begun, before) = (Instant::now(), thread_cpu_time());
    playing.await??;
    let used = thread_cpu_time().saturating_sub(before);
    figures.insert(
        "telemetry_500_cpu_pct",
        rounded(100.0 * used.as_secs_f64() / begun.elapsed().as_secs_f64()),
    );
    figures.insert(
        "host_kb_per_vm",
        rounded((resident_kb(own)? - before_kb) / GUESTS as f64),
    );
    Ok(())
}

/// Answers the ping of every host, then sends a report to each every 10 s.
fn simulate_guests(ports: &[PathBuf], span: Duration) -> Result<()> {
    let mut guests = Vec::new();
    for port in ports {
        let mut stream = UnixStream::connect(port)?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        let session = read_ping(&mut stream)?;
        let hello = Hello {
            session,
            ..Hello::default()
        };
        stream.write_all(&encode_frame(to_host::Message::Hello(hello))?)?;
        guests.push(stream);
    }
    let report = encode_frame(to_host::Message::Report(typical_report()))?;
    for guest in &mut guests {
        guest.write_all(&report)?;
    }
    let begun = Instant::now();
    while begun.elapsed() < span {
        for guest in &mut guests {
            pause(REPORT_INTERVAL / GUESTS as u32);
            guest.write_all(&report)?;
        }
    }
    Ok(())
}

#[expect(
    clippy::disallowed_methods,
    reason = "a thread of its own that plays guests at their pace"
)]
fn pause(duration: Duration) {
    std::thread::sleep(duration);
}

fn read_ping(stream: &mut UnixStream) -> Result<u64> {
    let mut decoder = Decoder::default();
    loop {
        let mut bytes = [0; 256];
        let count = stream.read(&mut bytes)?;
        ensure!(count > 0, "the host hung up");
        decoder.push(&bytes[..count]);
        let Some(payload) = decoder.next() else { continue };
        if let Some(to_guest::Message::Ping(ping)) = ToGuest::decode(payload.as_slice())?.message {
            return Ok(ping.session);
        }
    }
}

fn encode_frame(message: to_host::Message) -> Result<Vec<u8>> {
    let message = ToHost { message: Some(message) };
    frame::encode(&message.encode_to_vec()).context("the message is too long")
}

fn typical_report() -> Report {
    let disk = |path: &str| FileSystem {
        path: path.to_owned(),
        size_kb: 10 << 20,
        used_kb: 3 << 20,
    };
    let card = NetworkCard {
        name: "eth0".to_owned(),
        mac: "02:00:00:00:00:01".to_owned(),
        addresses: vec!["10.90.1.10".to_owned(), "fe80::1".to_owned()],
        received_bytes: 123_456_789,
        sent_bytes: 12_345_678,
    };
    Report {
        hostname: "web".to_owned(),
        uptime_s: 1_000_000,
        cpu_permille: 120,
        load_percent: 25,
        processes: 120,
        memory_kb: 4 << 20,
        memory_used_kb: 1 << 20,
        file_systems: vec![disk("/"), disk("/boot/efi")],
        network_cards: vec![card],
        ..Report::default()
    }
}

/// The time that this thread has used.
fn thread_cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec.unsigned_abs(), u32::try_from(time.tv_nsec).unwrap_or(0))
}

fn resident_kb(status: &Path) -> Result<f64> {
    let status = std::fs::read_to_string(status)?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kb = line
        .and_then(|line| line.split_whitespace().next())
        .context("no VmRSS")?;
    Ok(kb.parse()?)
}
