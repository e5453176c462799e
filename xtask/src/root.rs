//! Runs commands with root privileges, which packages, network namespaces and the Debian guest need.
//!
//! Other users get them through sudo. The compiler always runs as the user.

use std::ffi::OsString;
use std::io::IsTerminal;
use std::path::PathBuf;
use std::process::{Command, ExitCode};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result};
use rustix::process::{getgid, getuid};
use signal_hook::consts::SIGINT;
use signal_hook::flag;

use crate::checkout::Checkout;
use crate::{deadline, step};

/// Shorter than the time for which sudo remembers a password. A build takes longer than that.
const SUDO_REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// Variables besides `HOME` that name directories of the user.
const USER_DIRECTORIES: [&str; 5] = [
    "XDG_CACHE_HOME",
    "XDG_CONFIG_HOME",
    "XDG_DATA_HOME",
    "XDG_RUNTIME_DIR",
    "XDG_STATE_HOME",
];

/// A way to get root privileges.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RootAccess {
    Already,
    Sudo,
}

impl RootAccess {
    /// In a terminal, the first call lets sudo ask for a password.
    pub fn find() -> Option<Self> {
        static FOUND: OnceLock<Option<RootAccess>> = OnceLock::new();
        *FOUND.get_or_init(|| {
            if getuid().is_root() {
                Some(RootAccess::Already)
            } else {
                (sudo_works() || log_in_to_sudo()).then(|| {
                    keep_sudo_logged_in();
                    RootAccess::Sudo
                })
            }
        })
    }

    pub fn require() -> Result<Self> {
        Self::find().context(
            "the tests create network namespaces and install packages, which needs root: run this as root, or in a \
             terminal as a user who may use sudo",
        )
    }

    /// The same command, with its environment and working directory, as root.
    pub fn wrap_command(self, command: Command) -> Command {
        if self == RootAccess::Already {
            return command;
        }
        let mut sudo = Command::new("sudo");
        // Root's browser and others must not write to the user's home: the user could not read that directory again.
        sudo.args(["--non-interactive", "--preserve-env", "--set-home", "env"]);
        sudo.args(USER_DIRECTORIES.map(|name| format!("--unset={name}")));
        // sudo replaces the search path. That of a user often lacks the tools for administrators.
        let mut path = OsString::from("PATH=");
        path.push(std::env::var_os("PATH").unwrap_or_default());
        path.push(":/usr/local/sbin:/usr/sbin:/sbin");
        sudo.arg(path);
        for (name, value) in command.get_envs() {
            sudo.arg([name, value.unwrap_or_default()].join("=".as_ref()));
        }
        sudo.arg(command.get_program()).args(command.get_args());
        if let Some(directory) = command.get_current_dir() {
            sudo.current_dir(directory);
        }
        sudo
    }

    /// Runs the last command of this program as root. It may write to the target directory.
    pub fn run_final_command(self, command: Command, checkout: &Checkout) -> Result<ExitCode> {
        if self == RootAccess::Already {
            return step::exec(command);
        }
        let run = |_: &AtomicBool| self.wrap_command(command).status().context("cannot start sudo");
        let status = self.with_ownership_restored(&checkout.output_dirs(), run)?;
        let code = status.code().and_then(|code| u8::try_from(code).ok());
        Ok(code.map_or(ExitCode::FAILURE, ExitCode::from))
    }

    /// Does `work`, and gives the files that root has written back to the user, so that `cargo clean` can remove them.
    ///
    /// Meanwhile, Ctrl-C ends only the commands that run. It sets the argument of `work`, which must then start no more.
    pub fn with_ownership_restored<T>(
        self,
        directories: &[PathBuf],
        work: impl FnOnce(&AtomicBool) -> Result<T>,
    ) -> Result<T> {
        let is_interrupted = Arc::<AtomicBool>::default();
        if self == RootAccess::Already {
            return work(&is_interrupted);
        }
        // A handler stays registered, so those of earlier calls must see this call's value.
        static IS_DONE: LazyLock<Arc<AtomicBool>> = LazyLock::new(Arc::default);
        IS_DONE.store(false, Ordering::Relaxed);
        flag::register(SIGINT, Arc::clone(&is_interrupted))?;
        flag::register_conditional_default(SIGINT, Arc::clone(&IS_DONE))?;
        let result = work(&is_interrupted);
        let owner = format!("{}:{}", getuid().as_raw(), getgid().as_raw());
        for directory in directories.iter().filter(|directory| directory.exists()) {
            let mut chown = Command::new("chown");
            // The directory may be a link, so that one is followed, and none of those in it.
            chown.args(["--recursive", "--from=0", &owner]).arg(directory.join("."));
            if !step::succeeds(&mut self.wrap_command(chown)) {
                eprintln!("warning: some files in {} still belong to root", directory.display());
            }
        }
        IS_DONE.store(true, Ordering::Relaxed);
        result
    }
}

fn sudo_works() -> bool {
    step::succeeds(Command::new("sudo").args(["--non-interactive", "true"]))
}

fn log_in_to_sudo() -> bool {
    std::io::stdin().is_terminal()
        && step::run(
            "this needs root, so sudo asks for your password",
            Command::new("sudo").arg("--validate"),
        )
        .is_ok()
}

/// Also needed if sudo did not ask: it may only remember the password from the user's previous command.
fn keep_sudo_logged_in() {
    // If the thread cannot start, a later call of sudo fails and says that it needs a password.
    let _ = std::thread::Builder::new().name("sudo".to_owned()).spawn(|| {
        while sudo_works() {
            deadline::pause(SUDO_REFRESH_INTERVAL);
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ctrl_c_waits_for_the_return_of_the_files_each_time() {
        for _ in 0..2 {
            let interrupt = |is_interrupted: &AtomicBool| {
                signal_hook::low_level::raise(SIGINT)?;
                Ok(is_interrupted.load(Ordering::Relaxed))
            };
            assert!(RootAccess::Sudo.with_ownership_restored(&[], interrupt).unwrap());
        }
    }

    #[test]
    fn a_command_keeps_its_variables_arguments_and_directory_under_sudo() {
        let mut command = Command::new("program");
        command.arg("two words").env("NAME", "a value").current_dir("/tmp");
        let sudo = RootAccess::Sudo.wrap_command(command);
        let arguments: Vec<_> = sudo.get_args().collect();
        assert_eq!(
            arguments[arguments.len() - 3..],
            ["NAME=a value", "program", "two words"]
        );
        assert!(arguments.contains(&"--set-home".as_ref()));
        assert_eq!(sudo.get_current_dir(), Some("/tmp".as_ref()));
    }
}
