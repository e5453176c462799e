//! Runs apt-get, which only one program at a time can do.
//!
//! A new machine updates itself in its first minutes, and other uses of apt have to wait until that is done. apt has
//! three locks, and its own option to wait (DPkg::Lock::Timeout) covers only one of them. So this module repeats a call
//! that was refused. That is safe, because apt takes its locks before it changes anything.

use std::io::{Read, Seek};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use crate::root::RootAccess;
use crate::{deadline, step};

const LOCK_TIMEOUT: Duration = Duration::from_secs(15 * 60);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// apt's English message when another process holds a lock.
const LOCK_ERROR: &str = "Could not get lock";

/// Whether there is an apt-get, and the permission to install with it.
pub fn is_usable() -> bool {
    step::find_program("apt-get").is_some() && RootAccess::find().is_some()
}

/// Updates the package lists, once in the life of this program.
pub fn update() -> Result<()> {
    static IS_UPDATED: AtomicBool = AtomicBool::new(false);
    if !IS_UPDATED.load(Ordering::Relaxed) {
        run("apt-get update", &mut root_command(&["update"])?)?;
        IS_UPDATED.store(true, Ordering::Relaxed);
    }
    Ok(())
}

/// Installs packages. Options may stand among their names.
pub fn install(packages: &[&str]) -> Result<()> {
    let arguments = [&["install", "--yes", "--no-install-recommends"], packages].concat();
    run(
        &format!("install {}", packages.join(" ")),
        &mut root_command(&arguments)?,
    )
}

/// Where this machine gets Debian's packages from, in a form that debootstrap accepts.
pub fn mirror() -> Result<String> {
    update()?;
    let output = Command::new("apt-get")
        .args(["indextargets", "--format", "$(REPO_URI)"])
        .args(["Created-By: Packages", "Label: Debian"])
        .output()
        .context("asking apt-get for its mirrors")?;
    first_mirror(&String::from_utf8_lossy(&output.stdout))
        .context("apt knows no mirror of Debian on the network: add one to its sources")
}

/// Debian's cloud images name a file that lists the mirrors. A new installation may name its DVD first.
fn first_mirror(uris: &str) -> Option<String> {
    let is_usable = |uri: &&str| {
        ["http:", "https:", "file:"]
            .iter()
            .any(|scheme| uri.starts_with(scheme))
    };
    uris.lines().find_map(|uri| {
        let list = match uri.strip_prefix("mirror+file:") {
            Some(path) => std::fs::read_to_string(path.trim_end_matches('/')).ok()?,
            None => uri.to_owned(),
        };
        let mut mirrors = list.lines().filter_map(|line| line.split_whitespace().next());
        mirrors.find(is_usable).map(str::to_owned)
    })
}

fn root_command(arguments: &[&str]) -> Result<Command> {
    let mut apt_get = Command::new("apt-get");
    apt_get.arg("--quiet").args(arguments);
    apt_get.env("DEBIAN_FRONTEND", "noninteractive").env("LC_ALL", "C");
    let mut apt_get = RootAccess::require()?.wrap_command(apt_get);
    // Stdout is reserved for results. With the terminal as its input, sudo would take Ctrl-C away from the compiler.
    apt_get.stdin(Stdio::null()).stdout(std::io::stderr());
    Ok(apt_get)
}

/// Runs apt-get to its end, once no other program uses apt, and fails unless it succeeded.
pub fn run(what: &str, apt_get: &mut Command) -> Result<()> {
    step::announce(what);
    run_when_unlocked(apt_get, LOCK_TIMEOUT, step::announce).with_context(|| what.to_owned())
}

/// Calls `tell` once if it has to wait, with the process that it waits for.
fn run_when_unlocked(apt_get: &mut Command, within: Duration, mut tell: impl FnMut(&str)) -> Result<()> {
    let begun = Instant::now();
    let minutes = within.as_secs() / 60;
    let mut is_told = false;
    while let Some(refusal) = try_run(apt_get)? {
        if begun.elapsed() >= within {
            bail!(
                "another program has used apt for {minutes} minutes: {refusal}. See what it does, and try again when it \
                 has ended"
            );
        }
        if !is_told {
            tell(&format!(
                "another program uses apt; waiting until it has ended, for {minutes} minutes at most: {refusal}"
            ));
            is_told = true;
        }
        deadline::pause(RETRY_INTERVAL);
    }
    Ok(())
}

/// Runs apt-get once. If another process holds a lock, returns apt's message about it.
fn try_run(apt_get: &mut Command) -> Result<Option<String>> {
    // Not a pipe, because a service that a package starts would keep it open as long as it runs.
    let mut said = tempfile::tempfile().context("cannot make a temporary file")?;
    let status = apt_get
        .env("LC_ALL", "C")
        .stderr(said.try_clone()?)
        .status()
        .with_context(|| format!("cannot start {}", apt_get.get_program().display()))?;
    said.rewind()?;
    let mut bytes = Vec::new();
    said.read_to_end(&mut bytes)?;
    let said = String::from_utf8_lossy(&bytes);
    if !status.success()
        && let Some(at) = said.find(LOCK_ERROR)
    {
        return Ok(said[at..].lines().next().map(str::to_owned));
    }
    eprint!("{said}");
    if !status.success() {
        bail!("{status}");
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::fs::File;
    use std::path::Path;

    use rustix::fs::{FlockOperation, fcntl_lock};

    use super::*;

    /// An apt-get with its own lists, cache and state.
    fn apt_get(directory: &Path, command: &str) -> Command {
        let mut apt_get = Command::new("apt-get");
        apt_get.args([command, "--yes", "--quiet"]);
        for (option, path) in [
            ("Dir::State", "state"),
            ("Dir::State::lists", "lists"),
            ("Dir::State::status", "dpkg/status"),
            ("Dir::Cache", "cache"),
            ("Dir::Etc::sourcelist", "none"),
            ("Dir::Etc::sourceparts", "none"),
        ] {
            apt_get.args(["-o", &format!("{option}={}", directory.join(path).display())]);
        }
        apt_get
    }

    /// apt must be a separate process, so that a lock of this process blocks it.
    fn check(command: &str, lock: &str) {
        if step::find_program("apt-get").is_none() {
            return;
        }
        let directory = tempfile::tempdir().unwrap();
        for needed in ["state", "lists/partial", "cache/archives/partial", "dpkg/updates"] {
            std::fs::create_dir_all(directory.path().join(needed)).unwrap();
        }
        File::create(directory.path().join("dpkg/status")).unwrap();
        let lock = directory.path().join(lock);
        let held = File::create(&lock).unwrap();
        fcntl_lock(&held, FlockOperation::NonBlockingLockExclusive).unwrap();

        let in_vain = run_when_unlocked(&mut apt_get(directory.path(), command), Duration::ZERO, |_| ());
        let text = in_vain.unwrap_err().to_string();
        assert!(
            text.contains(&lock.display().to_string()) && text.contains("try again"),
            "{text}"
        );

        let (held, told) = (RefCell::new(Some(held)), RefCell::new(Vec::new()));
        let done = run_when_unlocked(&mut apt_get(directory.path(), command), LOCK_TIMEOUT, |text| {
            told.borrow_mut().push(text.to_owned());
            held.borrow_mut().take();
        });
        done.unwrap();
        let told = told.into_inner();
        let holder = format!("process {}", std::process::id());
        assert!(told.len() == 1 && told[0].contains(&holder), "{told:?}");
    }

    #[test]
    fn an_update_waits_for_the_lists() {
        check("update", "lists/lock");
    }

    #[test]
    fn an_installation_waits_for_the_packages() {
        check("install", "dpkg/lock-frontend");
    }

    #[test]
    fn the_mirror_is_found_behind_a_dvd_and_in_a_list() {
        let list = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(
            &list,
            "# not http://old.example\nhttps://mirror.example/debian\tpriority:1\n",
        )
        .unwrap();
        let uris = format!("cdrom://[Debian 13]/\nmirror+file:{}/\n", list.path().display());
        assert_eq!(first_mirror(&uris).unwrap(), "https://mirror.example/debian");
        assert_eq!(
            first_mirror("http://plain.example/\n").unwrap(),
            "http://plain.example/"
        );
        assert_eq!(first_mirror("cdrom://[Debian 13]/\n"), None);
    }

    #[test]
    fn other_failures_are_not_waited_out() {
        let mut fails = Command::new("false");
        let error = run_when_unlocked(&mut fails, LOCK_TIMEOUT, |text| panic!("{text}")).unwrap_err();
        assert!(error.to_string().contains("exit status: 1"), "{error}");
    }
}
