//! Runs a program of the system.

use std::io;
use std::process::Stdio;
use std::time::Duration;

use plasmavmc_kvm::launcher::LaunchCommandExt;
use tokio::process::Command;

/// Returns how it has ended and what it has printed. It is killed when the time is up.
pub async fn run_command(command: &mut Command, timeout: Duration) -> io::Result<std::process::Output> {
    command
        .kill_on_drop(true)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let output = tokio::time::timeout(timeout, async { command.launch().await?.wait_with_output().await });
    let timed_out = || io::Error::new(io::ErrorKind::TimedOut, format!("no answer in {} s", timeout.as_secs()));
    output.await.map_err(|_| timed_out()).flatten()
}

/// The same, with answers in English, and the name of the program in an error.
pub async fn run(program: &str, arguments: &[&str], timeout: Duration) -> io::Result<std::process::Output> {
    let output = run_command(Command::new(program).args(arguments).env("LC_ALL", "C"), timeout).await;
    output.map_err(|error| io::Error::new(error.kind(), format!("{program}: {error}")))
}

/// What a program prints, if it succeeds.
pub async fn output(program: &str, arguments: &[&str], timeout: Duration) -> io::Result<String> {
    let output = run(program, arguments, timeout).await?;
    if !output.status.success() {
        let why = String::from_utf8_lossy(&output.stderr);
        return Err(io::Error::other(format!(
            "{program}: {}: {}",
            output.status,
            why.trim()
        )));
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
