//! The baseline for many VMs: only QEMUs, started two at a time with the same arguments as ours.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use futures::StreamExt;
use rustix::fs::{FileType, Mode};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};

const PARALLEL_STARTS: usize = 2;
const QMP_GREETING_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Each of our QEMUs has a session, and so a share of the processors. No signal of the terminal ends it there.
const IN_OWN_SESSION: [&str; 4] = ["setsid", "setpriv", "--pdeathsig", "KILL"];

/// When a start counts as complete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Goal {
    Greets,
    Runs,
}

/// The arguments of a running QEMU.
pub fn qemu_arguments(pid: u32) -> Result<Vec<String>> {
    let line = std::fs::read(format!("/proc/{pid}/cmdline")).context("reading a QEMU's arguments")?;
    let words = line
        .split(|byte| *byte == 0)
        .map(|word| String::from_utf8_lossy(word).into_owned());
    let mut words: Vec<String> = words.collect();
    words.truncate(words.len().saturating_sub(1));
    Ok(words)
}

/// Returns VMs per second, from the first start to the last QMP greeting. Ends all of them.
pub async fn measure_start_rate(directory: &Path, arguments: &[String], count: usize) -> Result<f64> {
    Ok(count as f64 / measure_starts(directory, arguments, count, Goal::Greets).await?)
}

/// Returns the seconds from the first start until the last QEMU reports that its guest runs. Ends all of them.
pub async fn measure_until_running(directory: &Path, arguments: &[String], count: usize) -> Result<f64> {
    let mut line = IN_OWN_SESSION.map(str::to_owned).to_vec();
    line.extend(arguments.iter().filter(|word| word.as_str() != "-S").cloned());
    measure_starts(directory, &line, count, Goal::Runs).await
}

async fn measure_starts(directory: &Path, arguments: &[String], count: usize, goal: Goal) -> Result<f64> {
    let begun = Instant::now();
    let starts = (0..count).map(|number| start_qemu(directory.join(format!("bare-{number}")), arguments, goal));
    let mut started = futures::stream::iter(starts).buffer_unordered(PARALLEL_STARTS);
    let mut children = Vec::new();
    while let Some(child) = started.next().await {
        children.push(child?);
    }
    let seconds = begun.elapsed().as_secs_f64();
    for child in &mut children {
        child.start_kill()?;
    }
    for child in &mut children {
        child.wait().await?;
    }
    for number in 0..count {
        std::fs::remove_dir_all(directory.join(format!("bare-{number}")))?;
    }
    Ok(seconds)
}

async fn start_qemu(directory: PathBuf, arguments: &[String], goal: Goal) -> Result<Child> {
    std::fs::create_dir_all(&directory)?;
    let input = directory.join(plasmavmc_kvm::file::CONSOLE_INPUT);
    rustix::fs::mknodat(rustix::fs::CWD, input, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0)?;
    std::os::unix::fs::symlink("/dev/null", directory.join(plasmavmc_kvm::file::CONSOLE_OUTPUT))?;
    let (program, arguments) = arguments.split_first().context("no arguments")?;
    let log = std::fs::File::create(directory.join("qemu.log"))?;
    let mut child = Command::new(program)
        .args(arguments)
        .current_dir(&directory)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log)
        .kill_on_drop(true)
        .spawn()
        .context("starting QEMU")?;
    let deadline = Instant::now() + QMP_GREETING_TIMEOUT;
    loop {
        if let Some(status) = child.try_wait()? {
            let said = std::fs::read_to_string(directory.join("qemu.log")).unwrap_or_default();
            bail!("a bare QEMU ended with {status}: {said}");
        }
        if let Ok(mut monitor) = UnixStream::connect(directory.join("qmp.sock")).await {
            let mut greeting = [0_u8; 64];
            if monitor.read(&mut greeting).await? > 0 {
                if goal == Goal::Runs {
                    let running = tokio::time::timeout(QMP_GREETING_TIMEOUT, until_running(monitor)).await;
                    running.context("a bare QEMU does not report that it runs")??;
                }
                return Ok(child);
            }
        }
        if Instant::now() > deadline {
            bail!("a bare QEMU does not greet within {QMP_GREETING_TIMEOUT:?}");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn until_running(mut monitor: UnixStream) -> Result<()> {
    let commands = r#"{"execute":"qmp_capabilities"}{"execute":"query-status"}"#;
    monitor.write_all(commands.as_bytes()).await?;
    let mut lines = BufReader::new(monitor).lines();
    while let Some(line) = lines.next_line().await? {
        if line.contains(r#""running": true"#) {
            return Ok(());
        }
    }
    bail!("a bare QEMU has closed its monitor")
}
