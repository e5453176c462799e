//! Runs the trial guest, with a deadline.
//!
//! ```text
//!  resumed --status 85--------------------------> Ran
//!     |----status 43----------------------------> Miscomputed
//!     |----status 0 (-no-reboot and a reset)----> Reset
//!     |----any other end------------------------> QemuEnded
//!     `----deadline: SIGKILL--------------------> TooSlow
//! ```
//!
//! Must never exceed its deadline by more than the kernel needs to end a process, nor leave a QEMU process or a file
//! behind.

use std::ffi::OsString;
use std::io::{self, Write};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStdin, ChildStdout};
use tokio::time::{Instant, timeout_at};

use super::decision::{Accelerator, KvmProbeOutcome};
use super::{ProbeTarget, firmware, probe_command};
use crate::launcher::LaunchCommandExt;

/// For QEMU to get ready, which says nothing about the accelerator.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const QMP_RESUME_COMMANDS: &[u8] = br#"{"execute":"qmp_capabilities"}{"execute":"cont"}"#;
/// From the first instruction of the guest. Even nested KVM takes much less than this; TCG needs 100 ms.
pub const TRIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for a killed QEMU to exit. If the kernel is stuck in KVM, it exits later, without us waiting.
const KILL_TIMEOUT: Duration = Duration::from_millis(200);
/// Enough of an error message to understand it.
const MAX_STDERR_BYTES: u64 = 4096;

/// The trial itself could not be run; this says nothing about the accelerator.
#[derive(Debug, thiserror::Error)]
pub enum TrialError {
    #[error("cannot write the KVM test firmware to a temporary file: check that {} is writable", std::env::temp_dir().display())]
    Firmware { source: io::Error },
    #[error("cannot start {program}: install QEMU (qemu-system-x86), or correct the path")]
    Start { program: String, source: io::Error },
    #[error("failed to wait for the KVM test")]
    Wait { source: io::Error },
}

/// Runs the guest with exactly this machine type and CPU model.
///
/// Bypasses the cache. With TCG the trial always succeeds, which shows that a failure with KVM is caused by KVM.
pub async fn run_trial(accelerator: Accelerator, target: ProbeTarget<'_>) -> Result<KvmProbeOutcome, TrialError> {
    let ProbeTarget { program, machine, cpu } = target;
    let mut rom = tempfile::NamedTempFile::new().map_err(|source| TrialError::Firmware { source })?;
    rom.write_all(&firmware::rom_image())
        .map_err(|source| TrialError::Firmware { source })?;
    let mut child = probe_command(program)
        .args(qemu_arguments(accelerator, machine, cpu, rom.path()))
        .env("LC_ALL", "C")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .launch()
        .await
        .map_err(|source| TrialError::Start {
            program: program.display().to_string(),
            source,
        })?;
    // Both stay open until QEMU has ended.
    let (mut input, mut output) = (child.stdin.take(), child.stdout.take().map(BufReader::new));
    let resumed = timeout_at(
        Instant::now() + START_TIMEOUT,
        resume_guest(input.as_mut(), output.as_mut()),
    )
    .await;
    resumed.map_err(|late| TrialError::Wait { source: late.into() })?;
    let Ok(ended) = timeout_at(Instant::now() + TRIAL_TIMEOUT, wait_for_exit(&mut child)).await else {
        child.start_kill().map_err(|source| TrialError::Wait { source })?;
        // Reaped here or, if the kernel delays its end, by the runtime later.
        let _collected = timeout_at(Instant::now() + KILL_TIMEOUT, child.wait()).await;
        return Ok(KvmProbeOutcome::TooSlow { after: TRIAL_TIMEOUT });
    };
    let (status, said) = ended.map_err(|source| TrialError::Wait { source })?;
    Ok(outcome_from_exit(status, &said))
}

/// Returns when the guest executes, or QEMU has ended.
async fn resume_guest(input: Option<&mut ChildStdin>, output: Option<&mut BufReader<ChildStdout>>) -> Option<()> {
    input?.write_all(QMP_RESUME_COMMANDS).await.ok()?;
    let mut lines = output?.lines();
    while !lines.next_line().await.ok()??.contains("RESUME") {}
    Some(())
}

/// The machine type and CPU model of the future VM, and nothing else that could prevent a guest from running.
fn qemu_arguments(accelerator: Accelerator, machine: &str, cpu: &str, rom: &Path) -> Vec<OsString> {
    let machine = format!("{machine},accel={accelerator}");
    let report = format!("isa-debug-exit,iobase={:#x},iosize=0x4", firmware::EXIT_PORT);
    let mut arguments: Vec<OsString> = [
        "-no-user-config",
        "-nodefaults",
        "-display",
        "none",
        "-no-reboot",
        "-S",
        "-qmp",
        "stdio",
        "-m",
        "16",
    ]
    .map(OsString::from)
    .into();
    arguments.extend(["-machine", &machine, "-cpu", cpu, "-device", &report, "-bios"].map(OsString::from));
    arguments.push(rom.into());
    arguments
}

/// Keeps the output up to the limit and discards the rest: a full pipe must not block QEMU.
async fn wait_for_exit(child: &mut Child) -> io::Result<(ExitStatus, String)> {
    let mut said = Vec::new();
    if let Some(mut stderr) = child.stderr.take() {
        (&mut stderr).take(MAX_STDERR_BYTES).read_to_end(&mut said).await?;
        tokio::io::copy(&mut stderr, &mut tokio::io::sink()).await?;
    }
    let status = child.wait().await?;
    Ok((status, String::from_utf8_lossy(&said).into_owned()))
}

fn outcome_from_exit(status: ExitStatus, said: &str) -> KvmProbeOutcome {
    match status.code() {
        Some(firmware::STATUS_PASSED) => KvmProbeOutcome::Ran,
        Some(firmware::STATUS_FAILED) => KvmProbeOutcome::Miscomputed,
        Some(0) => KvmProbeOutcome::Reset,
        code => KvmProbeOutcome::QemuEnded {
            how: match (code, status.signal()) {
                (Some(code), _) => format!("status {code}"),
                (None, Some(signal)) => format!("signal {signal}"),
                (None, None) => "no status".to_owned(),
            },
            said: error_line(said),
        },
    }
}

/// The last line that is not a warning, as a single line, without the program's own name.
fn error_line(said: &str) -> String {
    let lines = || said.lines().map(str::trim).filter(|line| !line.is_empty());
    let line = lines()
        .rfind(|line| !line.contains("warning:"))
        .or_else(|| lines().next_back());
    let line = line.unwrap_or_default();
    let line = match line.split_once(": ") {
        Some((program, rest)) if program.contains("qemu") => rest,
        _ => line,
    };
    line.chars().filter(|letter| !letter.is_control()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exited(code: i32) -> ExitStatus {
        ExitStatus::from_raw(code << 8)
    }

    #[test]
    fn an_end_is_read_for_what_it_is() {
        assert_eq!(outcome_from_exit(exited(85), ""), KvmProbeOutcome::Ran);
        assert_eq!(outcome_from_exit(exited(43), ""), KvmProbeOutcome::Miscomputed);
        assert_eq!(outcome_from_exit(exited(0), ""), KvmProbeOutcome::Reset);
        let ended = outcome_from_exit(
            exited(1),
            "qemu-system-x86_64: warning: old\nqemu-system-x86_64: no such CPU\n",
        );
        let expected = KvmProbeOutcome::QemuEnded {
            how: "status 1".to_owned(),
            said: "no such CPU".to_owned(),
        };
        assert_eq!(ended, expected);
        let aborted = outcome_from_exit(
            ExitStatus::from_raw(6),
            "error: failed to set MSR 0x345\nqemu-system-x86_64: kvm.c:1",
        );
        assert!(matches!(aborted, KvmProbeOutcome::QemuEnded { how, .. } if how == "signal 6"));
    }

    #[test]
    fn the_trial_runs_on_the_board_and_cpu_it_was_asked_about() {
        let arguments = qemu_arguments(Accelerator::Kvm, "pc-q35-7.2", "host,-vmx", Path::new("/rom"));
        let text: Vec<_> = arguments.iter().filter_map(|argument| argument.to_str()).collect();
        assert!(
            text.windows(2).any(|pair| pair == ["-machine", "pc-q35-7.2,accel=kvm"]),
            "{text:?}"
        );
        assert!(text.windows(2).any(|pair| pair == ["-cpu", "host,-vmx"]), "{text:?}");
        assert!(text.windows(2).any(|pair| pair == ["-bios", "/rom"]), "{text:?}");
    }
}
