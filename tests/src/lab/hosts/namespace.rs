//! Creates namespaces, keeps them alive by descriptor, and runs code inside them.
//!
//! `unshare` and `nsenter`, both from util-linux, create and enter namespaces. In this process, only threads that exist
//! for this purpose enter one.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::LabError;
use super::process::wait_exit;

const READY_TIMEOUT: Duration = Duration::from_secs(20);
const TOOL_TIMEOUT: Duration = Duration::from_secs(20);

/// A process that holds a resource, has reported that it is ready, and ends with its owner.
#[derive(Debug)]
pub(super) struct HolderProcess {
    child: Child,
    /// The line that it printed when it was ready.
    pub ready_line: String,
}

impl HolderProcess {
    /// `script` runs in bash. It must print one line when it is ready, and exit when its input ends.
    pub fn start(mut command: Command, script: &str, label: &str) -> Result<Self, LabError> {
        let program = command.get_program().to_string_lossy().into_owned();
        let mut child = command
            .args(["bash", "-c"])
            .arg(format!("{script}\nwhile read -r _; do :; done"))
            .arg(label)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .process_group(0)
            .spawn()
            .map_err(|source| LabError::Start { program, source })?;
        let ready_line = first_line(&mut child, label);
        match ready_line {
            Ok(ready_line) => Ok(Self { child, ready_line }),
            Err(error) => {
                let _ = child.kill();
                let _ = child.wait();
                Err(error)
            }
        }
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn namespace(&self, kind: &str) -> PathBuf {
        PathBuf::from(format!("/proc/{}/ns/{kind}", self.pid()))
    }

    /// Waits for its end, which the caller has caused in another way.
    pub fn wait(&mut self, timeout: Duration) -> bool {
        wait_exit(&mut self.child, timeout).is_some()
    }
}

impl Drop for HolderProcess {
    fn drop(&mut self) {
        drop(self.child.stdin.take());
        if !self.wait(Duration::from_secs(5)) {
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
    }
}

fn first_line(child: &mut Child, label: &str) -> Result<String, LabError> {
    let ended = || LabError::ExitedEarly { what: label.to_owned() };
    let stdout = child.stdout.take().ok_or_else(ended)?;
    let (sender, receiver) = mpsc::sync_channel(1);
    let listen = move || {
        let mut line = String::new();
        let read = BufReader::new(stdout).read_line(&mut line);
        let _ = sender.send(read.map(|_| line.trim().to_owned()));
    };
    std::thread::Builder::new()
        .name("first-line".to_owned())
        .spawn(listen)
        .map_err(|_| ended())?;
    match receiver.recv_timeout(READY_TIMEOUT) {
        Ok(Ok(line)) if !line.is_empty() => Ok(line),
        Ok(_) => {
            let mut stderr = String::new();
            if let Some(pipe) = child.stderr.as_mut() {
                let _ = pipe.read_to_string(&mut stderr);
            }
            Err(LabError::CommandFailed {
                command: label.to_owned(),
                stderr: stderr.trim().to_owned(),
            })
        }
        Err(_) => Err(LabError::Timeout {
            what: label.to_owned(),
            waited: READY_TIMEOUT,
        }),
    }
}

/// A network namespace that exists as long as this value.
#[derive(Debug)]
pub(super) struct NetNamespace {
    namespace: OwnedFd,
}

impl NetNamespace {
    pub fn from_holder(holder: &HolderProcess) -> Result<Self, LabError> {
        let path = holder.namespace("net");
        let namespace = File::open(&path).map_err(LabError::for_path(path))?.into();
        Ok(Self { namespace })
    }

    /// The path for other processes of ours.
    pub fn path(&self) -> PathBuf {
        PathBuf::from(format!(
            "/proc/{}/fd/{}",
            std::process::id(),
            self.namespace.as_raw_fd()
        ))
    }

    /// Moves the calling thread into it.
    pub fn enter(&self) -> Result<(), LabError> {
        move_into_link_name_space(self.namespace.as_fd(), Some(LinkNameSpaceType::Network))
            .map_err(|errno| LabError::EnterNamespace(errno.into()))
    }

    /// Runs a tool in the namespace, with `input` on its standard input.
    pub fn run_with_input(
        &self,
        tool: &'static str,
        package: &'static str,
        args: &[&str],
        input: &str,
    ) -> Result<(), LabError> {
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--net={}", self.path().display()))
            .arg("--")
            .arg(tool)
            .args(args);
        run_with_input(command, tool, package, input)
    }
}

/// Runs a short tool to its end with `input` on its standard input; its stderr becomes the error.
pub(super) fn run_with_input(
    mut command: Command,
    tool: &'static str,
    package: &'static str,
    input: &str,
) -> Result<(), LabError> {
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|source| LabError::Start {
            program: command.get_program().to_string_lossy().into_owned(),
            source,
        })?;
    if let Some(mut pipe) = child.stdin.take() {
        // A tool that refuses its input closes it early. Its stderr explains more than this error.
        let _ = pipe.write_all(input.as_bytes());
    }
    let Some(status) = wait_exit(&mut child, TOOL_TIMEOUT) else {
        let _ = child.kill();
        let _ = child.wait();
        return Err(LabError::Timeout {
            what: tool.to_owned(),
            waited: TOOL_TIMEOUT,
        });
    };
    if status.success() {
        return Ok(());
    }
    if status.code() == Some(127) {
        return Err(LabError::MissingTool { program: tool, package });
    }
    let mut stderr = String::new();
    if let Some(mut pipe) = child.stderr.take() {
        let _ = pipe.read_to_string(&mut stderr);
    }
    Err(LabError::CommandFailed {
        command: format!("{tool}: {input}"),
        stderr: stderr.trim().to_owned(),
    })
}

/// Starts `command` as a direct child inside the PID namespace of another process.
///
/// Entering a PID namespace affects only the later children of the calling thread, so this child gets its own thread.
pub(super) fn spawn_in_pid_namespace(init: u32, mut command: Command) -> Result<Child, LabError> {
    let path = format!("/proc/{init}/ns/pid");
    let namespace = File::open(&path).map_err(LabError::for_path(path))?;
    let spawned = std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::ProcessID))
                .map_err(|errno| LabError::EnterNamespace(errno.into()))?;
            command.spawn().map_err(|source| LabError::Start {
                program: command.get_program().to_string_lossy().into_owned(),
                source,
            })
        });
        thread.join()
    });
    spawned.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
