//! Programs that run on hosts, and their processes.

use std::ffi::{OsStr, OsString};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open};

/// A program to run: like `std::process::Command`, but it can be started on any host, many times.
#[derive(Debug, Clone)]
pub struct Program {
    pub(super) path: PathBuf,
    pub(super) args: Vec<OsString>,
    pub(super) env: Vec<(OsString, OsString)>,
    pub(super) log: Option<String>,
}

impl Program {
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self {
            path: path.into(),
            args: Vec::new(),
            env: Vec::new(),
            log: None,
        }
    }

    #[must_use]
    pub fn arg(mut self, arg: impl AsRef<OsStr>) -> Self {
        self.args.push(arg.as_ref().to_owned());
        self
    }

    #[must_use]
    pub fn args(mut self, args: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Self {
        self.args.extend(args.into_iter().map(|arg| arg.as_ref().to_owned()));
        self
    }

    #[must_use]
    pub fn env(mut self, name: impl AsRef<OsStr>, value: impl AsRef<OsStr>) -> Self {
        self.env.push((name.as_ref().to_owned(), value.as_ref().to_owned()));
        self
    }

    /// Sets the name of the log file on its host; by default the name of the program.
    #[must_use]
    pub fn log(mut self, name: impl Into<String>) -> Self {
        self.log = Some(name.into());
        self
    }

    /// Runs it in a session of its own. Its process id and its log stay the same.
    #[must_use]
    pub fn in_own_session(mut self) -> Self {
        self.log = Some(self.log_name());
        let path = std::mem::replace(&mut self.path, PathBuf::from("setsid"));
        self.args.insert(0, path.into_os_string());
        self
    }

    /// The command that runs it on this machine, without the variables that our programs read as flags.
    pub fn command(&self) -> Command {
        let mut command = Command::new(&self.path);
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("PLASMAVMC_")) {
            command.env_remove(name);
        }
        command.args(&self.args).envs(self.env.iter().cloned());
        command
    }

    pub(super) fn log_name(&self) -> String {
        self.log.clone().unwrap_or_else(|| {
            let name = self.path.file_name().unwrap_or_default();
            name.to_string_lossy().into_owned()
        })
    }
}

/// A process that a test started. Clones refer to the same process. Dropping it does not end it; it ends with its host
/// at the latest.
#[derive(Debug, Clone)]
pub struct Process {
    inner: Arc<ProcessInner>,
}

#[derive(Debug)]
struct ProcessInner {
    child: Mutex<Child>,
    pid: Pid,
    pidfd: OwnedFd,
    log: PathBuf,
}

impl Process {
    /// `log` is the file of its output.
    pub fn adopt(child: Child, log: PathBuf) -> std::io::Result<Self> {
        let pid = Pid::from_child(&child);
        // The child is not reaped yet, so the id still belongs to it.
        let pidfd = pidfd_open(pid, PidfdFlags::empty())?;
        Ok(Self {
            inner: Arc::new(ProcessInner {
                child: Mutex::new(child),
                pid,
                pidfd,
                log,
            }),
        })
    }

    /// The process id outside of the host's namespace.
    pub fn pid(&self) -> u32 {
        self.inner.pid.as_raw_nonzero().get().unsigned_abs()
    }

    pub fn log(&self) -> &Path {
        &self.inner.log
    }

    /// The last lines of its output, for messages about failures.
    pub fn log_tail(&self, lines: usize) -> String {
        self.filtered_log_tail(lines, |_| true)
    }

    /// The last lines that report problems.
    pub fn log_errors(&self, lines: usize) -> String {
        self.filtered_log_tail(lines, |line| line.contains("ERROR") || line.contains("panicked"))
    }

    fn filtered_log_tail(&self, lines: usize, filter: impl Fn(&str) -> bool) -> String {
        let text = std::fs::read(&self.inner.log).unwrap_or_default();
        let text = String::from_utf8_lossy(&text);
        let all: Vec<&str> = text.lines().filter(|line| filter(line)).collect();
        all[all.len().saturating_sub(lines)..].join("\n")
    }

    /// Sends SIGKILL, and waits until the process is gone.
    pub fn kill(&self) {
        self.signal(Signal::KILL);
        let _ = self.inner.child.lock().wait();
    }

    /// Sends SIGSTOP.
    pub fn pause(&self) {
        self.signal(Signal::STOP);
    }

    /// Sends SIGCONT.
    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    /// Sends SIGTERM.
    pub fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    fn signal(&self, signal: Signal) {
        let mut child = self.inner.child.lock();
        // The id cannot be reused while the lock is held and the process is not reaped.
        if let Ok(None) = child.try_wait() {
            let _ = kill_process(self.inner.pid, signal);
        }
    }

    /// The exit status, or `None` while it runs.
    pub fn exit_status(&self) -> Option<ExitStatus> {
        self.inner.child.lock().try_wait().ok().flatten()
    }

    /// Waits for its end, at most for `limit`.
    pub fn wait(&self, limit: Duration) -> Option<ExitStatus> {
        poll_exit(&self.inner.pidfd, limit);
        self.exit_status()
    }
}

/// Waits for a child's end, at most for `limit`.
pub(super) fn wait_exit(child: &mut Child, limit: Duration) -> Option<ExitStatus> {
    if let Ok(pidfd) = pidfd_open(Pid::from_child(child), PidfdFlags::empty()) {
        poll_exit(&pidfd, limit);
    }
    child.try_wait().ok().flatten()
}

fn poll_exit(pidfd: &OwnedFd, limit: Duration) {
    let end = Instant::now() + limit;
    loop {
        let left = end.saturating_duration_since(Instant::now());
        let Ok(timeout) = Timespec::try_from(left) else { return };
        match poll(&mut [PollFd::new(pidfd, PollFlags::IN)], Some(&timeout)) {
            Err(rustix::io::Errno::INTR) => {}
            _ => return,
        }
    }
}
