//! Runs `ip`, `bridge`, `nft` and `dnsmasq`, with limits on their time and output.
//!
//! They run in the network namespace of the calling thread.

use std::io;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use plasmavmc_sandbox::ChildSetup;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::process::{ChildStdin, Command};
use tokio::time::timeout;

use crate::NetError;

/// These programs take milliseconds. On a busy host they may wait for the kernel's lock on network settings.
const RUN_TIMEOUT: Duration = Duration::from_secs(20);
/// More than the firewall rules of a host with thousands of containers.
const MAX_OUTPUT_BYTES: u64 = 16 << 20;
/// With this, `ip` and `bridge` name the line of a batch that failed.
const FAILED_LINE_PREFIX: &str = "Command failed -:";

pub const IP: Program = Program::new("ip", "iproute2");
pub const BRIDGE: Program = Program::new("bridge", "iproute2");
pub const NFT: Program = Program::new("nft", "nftables");
pub const DNSMASQ: Program = Program::new("dnsmasq", "dnsmasq-base");
pub const WG: Program = Program::new("wg", "wireguard-tools");
pub const WIREGUARD_GO: Program = Program::new("wireguard-go", "wireguard-go");

/// A program, and the Debian package that contains it.
#[derive(Debug, Clone, Copy)]
pub struct Program {
    pub name: &'static str,
    package: &'static str,
}

impl Program {
    const fn new(name: &'static str, package: &'static str) -> Self {
        Self { name, package }
    }

    /// Runs the program to its end, with `input` on its standard input, and returns what it printed.
    pub async fn run(self, arguments: &[&str], input: &str) -> Result<String, NetError> {
        self.run_command(Command::new(self.name), arguments, input).await
    }

    /// Runs the program in a sandbox, and without the server's environment, which may have secrets.
    pub async fn run_confined(
        self,
        setup: ChildSetup,
        directory: &Path,
        arguments: &[&str],
    ) -> Result<String, NetError> {
        let mut command = Command::new(self.name);
        command
            .current_dir(directory)
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        setup.apply_to(command.as_std_mut());
        self.run_command(command, arguments, "").await
    }

    async fn run_command(self, mut command: Command, arguments: &[&str], input: &str) -> Result<String, NetError> {
        let shown = if self.name == WG.name { "(has a key)" } else { input };
        tracing::debug!(program = self.name, ?arguments, input = shown, "running");
        let failed = |source: io::Error| match source.kind() {
            io::ErrorKind::NotFound => NetError::ProgramMissing {
                program: self.name,
                package: self.package,
            },
            _ => NetError::Io {
                what: format!("run {}", self.name),
                source,
            },
        };
        command
            .args(arguments)
            // Error messages are searched, and only in English.
            .env("LC_ALL", "C")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        let mut child = spawn_on_thread(command).await.map_err(failed)?;
        let (stdin, stdout, stderr) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
        let ending = async {
            let ((), output, message) =
                tokio::join!(write_stdin(stdin, input), read_output(stdout), read_output(stderr));
            Ok::<_, io::Error>((output?, message?, child.wait().await?))
        };
        // When the deadline passes, dropping the child kills it.
        let ended = timeout(RUN_TIMEOUT, ending).await.map_err(|_| NetError::TimedOut {
            program: self.name,
            deadline: RUN_TIMEOUT,
        })?;
        let (output, message, status) = ended.map_err(failed)?;
        match message.trim() {
            _ if status.success() => Ok(output),
            "" => Err(self.failed_error(status.to_string())),
            message if message.contains("Operation not permitted") => Err(NetError::NotPermitted {
                what: format!("run {}", self.name),
                capability: "CAP_NET_ADMIN",
            }),
            message => Err(self.failed_error(with_failed_line(message, input))),
        }
    }

    /// Runs the program and reads the JSON that it prints.
    pub async fn read_json<T: DeserializeOwned>(self, arguments: &[&str]) -> Result<T, NetError> {
        let output = self.run(arguments, "").await?;
        serde_json::from_str(&output).map_err(|source| NetError::InvalidOutput {
            program: self.name,
            source,
        })
    }

    fn failed_error(self, message: String) -> NetError {
        NetError::Failed {
            program: self.name,
            message,
        }
    }
}

/// Spawning blocks while any open file of this process is on hung storage, so it runs on its own thread. The thread
/// must be new, to inherit the caller's network namespace.
async fn spawn_on_thread(mut command: Command) -> io::Result<tokio::process::Child> {
    let (runtime, (answer, child)) = (tokio::runtime::Handle::current(), tokio::sync::oneshot::channel());
    std::thread::Builder::new().name("launcher".to_owned()).spawn(move || {
        let _entered = runtime.enter();
        // If the caller has gone, dropping the child kills it.
        let _ = answer.send(command.spawn());
    })?;
    child.await.map_err(io::Error::other)?
}

async fn write_stdin(stdin: Option<ChildStdin>, input: &str) {
    if let Some(mut stdin) = stdin {
        // A program that rejects its input closes it early. Its error output explains more than this error.
        let _ = stdin.write_all(input.as_bytes()).await;
    }
}

/// Stops reading at the limit. The pipe is closed then, which ends the writer with an error.
async fn read_output(stream: Option<impl AsyncRead + Unpin>) -> io::Result<String> {
    let mut bytes = Vec::new();
    if let Some(stream) = stream {
        stream.take(MAX_OUTPUT_BYTES).read_to_end(&mut bytes).await?;
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Replaces the number of the line that failed by the line.
fn with_failed_line(message: &str, input: &str) -> String {
    let found = message.rsplit_once(FAILED_LINE_PREFIX).and_then(|(reason, number)| {
        let number: usize = number.trim().parse().ok()?;
        Some((reason.trim(), input.lines().nth(number.checked_sub(1)?)?))
    });
    match found {
        Some((reason, line)) => format!("{reason} (in {line:?})"),
        None => message.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_batch_names_the_line() {
        let input = "link set dev lo up\nlink set dev pn7 up\n";
        let table = [
            (
                "Cannot find device \"pn7\"\nCommand failed -:2",
                "Cannot find device \"pn7\" (in \"link set dev pn7 up\")",
            ),
            ("Command failed -:3", "Command failed -:3"),
            ("Command failed -:0", "Command failed -:0"),
            ("Error: syntax error", "Error: syntax error"),
        ];
        for (message, expected) in table {
            assert_eq!(with_failed_line(message, input), expected);
        }
    }

    #[tokio::test]
    async fn a_program_that_fails_or_is_missing_says_so() {
        let program = |name| Program { name, package: "none" };
        let table = [
            (program("ip"), "ip failed: Object \"nonsense\" is unknown"),
            (program("false"), "false failed: exit status: 1"),
            (program("no-such-program"), "install the Debian package none"),
        ];
        for (program, expected) in table {
            let error = program.run(&["nonsense"], "").await.unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[tokio::test]
    async fn a_program_reads_more_than_a_pipe_holds() {
        let cat = Program {
            name: "cat",
            package: "coreutils",
        };
        let text = "line\n".repeat(100_000);
        assert_eq!(cat.run(&[], &text).await.unwrap(), text);
    }
}
