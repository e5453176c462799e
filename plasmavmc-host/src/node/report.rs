//! What a bug report needs to know about this host: its logs, its software and its hardware.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::time::Duration;

use futures::future::join_all;
use plasmavmc_identity::redact_text;
use plasmavmc_kvm::layers::blocking_io;
use plasmavmc_proto::api::{HostReport, HostReportPart};

use crate::{drives, program};

const TIMEOUT: Duration = Duration::from_secs(10);
/// Together, they fit into one message.
const MAX_LOG_BYTES: usize = 1 << 20;
const MAX_PART_BYTES: usize = 128 << 10;

const JOURNAL: &str = "journalctl --no-pager --quiet --output=short-iso-precise";
/// The name of each part, and the command that prints it.
const COMMANDS: [(&str, &str); 8] = [
    ("kernel", "uname -srvm"),
    ("system", "cat /etc/os-release /proc/uptime /proc/loadavg"),
    ("qemu", "qemu-system-x86_64 --version"),
    ("processor", "lscpu"),
    ("memory", "cat /proc/meminfo"),
    (
        "drives",
        "lsblk --output=NAME,TYPE,SIZE,ROTA,TRAN,MODEL,FSTYPE,MOUNTPOINT",
    ),
    ("network", "ip address"),
    (
        "kernel-log",
        "dmesg --level=emerg,alert,crit,err,warn --time-format=iso",
    ),
];

pub async fn collect() -> HostReport {
    let commands = COMMANDS.map(async |(name, line)| part(name, run(line).await, MAX_PART_BYTES));
    let (mut parts, log, smart) = tokio::join!(join_all(commands), server_log(), smart());
    parts.extend([part("smart", smart, MAX_PART_BYTES), part("log", log, MAX_LOG_BYTES)]);
    HostReport { parts }
}

/// It has the last whole lines that fit.
fn part(name: &str, text: io::Result<String>, max_bytes: usize) -> HostReportPart {
    let (text, error) = text.map_or_else(|error| (String::new(), error.to_string()), |text| (text, String::new()));
    let text = redact_text(&text);
    let tail = match text.ceil_char_boundary(text.len().saturating_sub(max_bytes)) {
        0 => &text,
        start => text[start..].split_once('\n').map_or("", |(_, lines)| lines),
    };
    HostReportPart {
        name: name.to_owned(),
        text: tail.to_owned(),
        error,
    }
}

async fn run(line: &str) -> io::Result<String> {
    let words = Vec::from_iter(line.split(' '));
    program::output(words[0], &words[1..], TIMEOUT).await
}

/// Also that of earlier runs: a crash is what a report is about.
async fn server_log() -> io::Result<String> {
    let from_file = blocking_io(|| {
        const STDERR: &str = "/proc/self/fd/2";
        if !std::fs::metadata(STDERR)?.is_file() {
            return Ok(None);
        }
        let (mut file, mut tail) = (File::open(STDERR)?, Vec::new());
        let start = file.metadata()?.len().saturating_sub(MAX_LOG_BYTES as u64);
        file.seek(SeekFrom::Start(start))?;
        file.take(MAX_LOG_BYTES as u64).read_to_end(&mut tail)?;
        let text = String::from_utf8_lossy(&tail);
        // What is left of a line may be a secret without its name.
        Ok(Some(text.split_inclusive('\n').skip(usize::from(start > 0)).collect()))
    });
    match from_file.await? {
        Some(text) => Ok(text),
        None if std::env::var_os("JOURNAL_STREAM").is_some() => {
            run(&format!("{JOURNAL} --lines=5000 --unit=plasmavmc*")).await
        }
        None => Err(io::Error::other("the server logs neither to the journal nor to a file")),
    }
}

async fn smart() -> io::Result<String> {
    let read = async |path: String| {
        let arguments = [
            "--quietmode=noserial",
            drives::UNLESS_ASLEEP,
            "--info",
            "--health",
            "--attributes",
            &path,
        ];
        match program::run("smartctl", &arguments, TIMEOUT).await {
            Ok(output) => Ok(format!("{path}\n{}\n", String::from_utf8_lossy(&output.stdout))),
            Err(error) if error.kind() == io::ErrorKind::TimedOut => Ok(format!("{path}\n{error}\n")),
            Err(error) => Err(error),
        }
    };
    let drives = drives::list_drives().await?;
    join_all(drives.into_iter().map(|drive| read(drive.path)))
        .await
        .into_iter()
        .collect()
}
