//! Prints the stacks of the QEMUs of a test that fails, because a QEMU that hangs is gone when the test has ended.
//!
//! That happens when a cluster's test returns an error, at a panic, and at the SIGTERM with which the test runner ends a
//! test that takes too long.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Once;

use parking_lot::Mutex;
use signal_hook::consts::SIGTERM;
use signal_hook::iterator::Signals;

/// The test runner would not wait for the stacks of hundreds of QEMUs.
const MAX_QEMUS: usize = 6;

static DIRECTORIES: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// Adds the directory of a lab or a sandbox of this process.
pub fn register_directory(directory: &Path) {
    static HOOKS: Once = Once::new();
    let mut directories = DIRECTORIES.lock();
    directories.retain(|known| known.exists());
    directories.push(directory.to_owned());
    HOOKS.call_once(|| {
        let report_panic = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            // Logs are cut in the middle, so the reason comes last.
            print();
            report_panic(panic);
        }));
        let mut signals = Signals::new([SIGTERM]).expect("a process may handle SIGTERM");
        let wait = move || {
            signals.forever().next();
            print();
            signal_hook::low_level::emulate_default_handler(SIGTERM)
        };
        let thread = std::thread::Builder::new().name("stacks".to_owned()).spawn(wait);
        thread.expect("a thread starts");
    });
}

/// Prints the stacks of the QEMUs to stderr, once: an error of a test usually ends in a panic.
pub fn print() {
    let directories = std::mem::take(&mut *DIRECTORIES.lock());
    for directory in directories {
        eprint!("{}", stacks_in(&directory));
    }
}

fn stacks_in(directory: &Path) -> String {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let mut qemus: Vec<(u32, String)> = pids
        .filter_map(|pid| Some((pid, qemu_vm_id(pid, directory)?)))
        .collect();
    // A main loop that is not waiting for events is the most suspicious.
    qemus.sort_by_cached_key(|(pid, _)| {
        std::fs::read_to_string(format!("/proc/{pid}/wchan")).is_ok_and(|function| function.contains("poll"))
    });
    let stacks = qemus.iter().take(MAX_QEMUS).map(|(pid, vm)| {
        let mut eu_stack = Command::new("timeout");
        eu_stack.args(["--signal=KILL", "5", "eu-stack", "-n", "20", "-p", &pid.to_string()]);
        // It would look for debug information on the internet.
        let stacks = match eu_stack.env_remove("DEBUGINFOD_URLS").output() {
            Ok(output) => String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
            Err(error) => format!("{error}\n"),
        };
        format!("--- the stacks of the QEMU of {vm}\n{stacks}")
    });
    stacks.collect()
}

/// The id of the VM, if this process is a QEMU that runs below the directory.
pub(crate) fn qemu_vm_id(pid: u32, below: &Path) -> Option<String> {
    let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
    if !name.starts_with("qemu-system") {
        return None;
    }
    let directory = std::fs::read_link(format!("/proc/{pid}/cwd")).ok()?;
    // VMs of other tests do not count: they may migrate, and then have two processes. A host with a root file system of
    // its own sees other paths, but has mounted it from this lab.
    let mounts = std::fs::read_to_string(format!("/proc/{pid}/mountinfo")).ok()?;
    let is_ours = directory.starts_with(below) || mounts.contains(&format!("{}/", below.display()));
    let vm = directory.file_name()?.to_str()?.to_owned();
    is_ours.then_some(vm)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::process::Stdio;

    use super::*;
    use crate::lab::sandbox::Sandbox;

    #[test]
    fn the_stacks_are_those_of_the_qemus_of_this_test() {
        let (site, other) = (Sandbox::new().unwrap(), Sandbox::new().unwrap());
        let mut qemu = Command::new("qemu-system-x86_64");
        qemu.args(["-nodefaults", "-display", "none", "-machine", "none", "-qmp", "stdio"]);
        qemu.current_dir(site.directory())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut qemu = qemu.spawn().unwrap();
        let greeting = BufReader::new(qemu.stdout.as_mut().unwrap()).lines().next();
        assert!(greeting.unwrap().unwrap().contains("QMP"));
        let stacks = stacks_in(site.directory());
        assert!(stacks.contains("__libc_start_main"), "{stacks}");
        assert_eq!(stacks_in(other.directory()), "");
        qemu.kill().unwrap();
        qemu.wait().unwrap();
    }
}
