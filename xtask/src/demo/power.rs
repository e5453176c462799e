//! Simulates a power cut: kills every process of a host.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::process::{Pid, Signal, kill_process};

/// Kills the server, the guard and the QEMUs that run in a host's directory, all at once. Returns how many there were.
pub fn cut(directory: &Path) -> usize {
    let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = processes.filter_map(|process| process.file_name().to_str()?.parse().ok());
    let ours: Vec<Pid> = pids
        .filter(|pid| runs_in_directory(*pid, directory))
        .filter_map(Pid::from_raw)
        .collect();
    for pid in &ours {
        // The process may have ended together with the previous one.
        let _ = kill_process(*pid, Signal::KILL);
    }
    ours.len()
}

/// The server has the directory on its command line; guard and QEMUs have it as their working directory. A process that
/// has ended has neither.
fn runs_in_directory(pid: i32, directory: &Path) -> bool {
    let process = Path::new("/proc").join(pid.to_string());
    let name = std::fs::read_to_string(process.join("comm")).unwrap_or_default();
    if !name.starts_with("plasmavmc") && !name.starts_with("qemu-") && name.trim() != "exe" {
        return false;
    }
    let line = std::fs::read(process.join("cmdline")).unwrap_or_default();
    let mut words = line.split(|byte| *byte == 0);
    std::fs::read_link(process.join("cwd")).is_ok_and(|cwd| cwd.starts_with(directory))
        || words.any(|word| word == directory.as_os_str().as_bytes())
}
