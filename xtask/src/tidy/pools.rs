//! Rule: the crates that work in pools open, list, create, rename and remove files only through `pool_fs`.
//!
//! Whoever can write to a pool can plant links there, and the functions of `std::fs` follow them. Calls that only ask
//! for metadata are allowed.

use super::Violation;
use super::source::{SourceFile, from_crate_name};

const CRATES: &[&str] = &["disks", "guard", "host", "images", "kvm"];

/// Files and directories whose code gets no path in a pool, unless a comment says otherwise.
const EXEMPT: &[&str] = &[
    "guard/src/cgroup.rs",
    "guard/src/daemon/",
    "guard/src/identity.rs",
    "guard/src/launch/",
    "guard/src/priority.rs",
    "guard/src/process.rs",
    "guard/src/records.rs",
    "guard/src/startup.rs",
    "guard/src/wire/socket.rs",
    // It examines the directory that an admin names, before that becomes a pool.
    "host/src/agent/cluster_pools.rs",
    "host/src/agent/hardware.rs",
    "host/src/agent/instance.rs",
    "host/src/agent/inventory.rs",
    "host/src/agent/vms/observe.rs",
    "host/src/agent/vms/shutdown.rs",
    "host/src/devices/",
    "host/src/node/details.rs",
    "host/src/node/history.rs",
    "host/src/node/power.rs",
    "host/src/node/report.rs",
    "host/src/package/",
    "kvm/src/accel/",
    "kvm/src/adopt/",
    "kvm/src/cgroups.rs",
    // `connect` also gets the sockets of replicas, and uses `pool_fs`.
    "kvm/src/channel/socket.rs",
    "kvm/src/guests/install.rs",
    "kvm/src/machine/",
    "kvm/src/preflight.rs",
    "kvm/src/replicas/change.rs",
    "kvm/src/runtime/",
    "kvm/src/tap/",
    "kvm/src/telemetry/",
    // It changes the group and the mode of a file through a descriptor from `pool_fs`.
    "kvm/src/tool.rs",
    "images/src/catalogue/",
    // Its files are in the directory of a Ceph pool, which is part of the server's own.
    "disks/src/pools/ceph/mod.rs",
    // It reads the name of this host from the kernel.
    "disks/src/pools/nfs/mod.rs",
    "kvm/src/storage_daemon/stall.rs",
];

/// The beginnings of forbidden names.
const BANNED: &[&str] = &[
    "DirBuilder",
    "File::create",
    "File::open",
    "File::options",
    "OpenOptions",
    "chown(",
    "fs::copy",
    "fs::create_dir",
    "fs::hard_link",
    "fs::link",
    "fs::mkdir",
    "fs::open",
    "fs::read",
    "fs::remove_",
    "fs::rename",
    "fs::set_permissions",
    "fs::unlink",
    "fs::write",
];

/// A line with this is accepted: its path is the kernel's.
const KERNEL_PATH: &str = "(\"/proc/";

fn applies_to(path: &str) -> bool {
    let Some(path) = from_crate_name(path).filter(|path| path.ends_with(".rs")) else {
        return false;
    };
    let is_source = CRATES.iter().any(|name| path.starts_with(&format!("{name}/src/")));
    let is_test = path.ends_with("tests.rs") || path.contains("/tests/");
    is_source && !is_test && !EXEMPT.iter().any(|exempt| path.starts_with(exempt))
}

/// Whether a name in the line begins like this. `pool_fs::read` does not begin with `fs::read`.
fn has_name(line: &str, beginning: &str) -> bool {
    let is_word = |c: char| c.is_alphanumeric() || c == '_';
    line.match_indices(beginning)
        .any(|(at, _)| !line[..at].ends_with(is_word))
}

pub fn check(source: &SourceFile) -> Vec<Violation> {
    if !applies_to(&source.path) {
        return Vec::new();
    }
    let mut breaches = Vec::new();
    let code = source.text.lines().take_while(|line| *line != "mod tests {");
    for (index, line) in code.enumerate() {
        if line.trim_start().starts_with("//") || line.contains(KERNEL_PATH) {
            continue;
        }
        if let Some(name) = BANNED.iter().find(|name| has_name(line, name)) {
            breaches.push(Violation {
                rule: "pools",
                place: format!("{}:{}", source.path, index + 1),
                problem: format!(
                    "`{name}` follows the links in a pool: use pool_fs. A file that gets no path in a pool can be \
                     exempted in xtask/src/tidy/pools.rs"
                ),
            });
        }
    }
    breaches
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_gate_opens_files_in_code_that_works_in_pools() {
        let disks = "plasmavmc-disks/src/sample.rs";
        for (path, text, expected) in [
            (disks, "File::open(path)", 1),
            (disks, "tokio::fs::read_to_string(path)", 1),
            (disks, "paths.try_for_each(std::fs::remove_file)", 1),
            (disks, "use std::fs::OpenOptions;", 1),
            (disks, "chown(path, None, None)", 1),
            (disks, "pool_fs::read(path); fchown(file, None, None)", 0),
            (disks, "// Not with File::open.", 0),
            (disks, "fs::read(\"/proc/meminfo\")", 0),
            (disks, "mod tests {\n    File::open(path)", 0),
            ("plasmavmc-kvm/src/runtime/mod.rs", "File::open(path)", 0),
            ("clients/cli/src/main.rs", "File::open(path)", 0),
            ("crates/images/src/sample.rs", "File::open(path)", 1),
        ] {
            let source = SourceFile {
                path: path.to_owned(),
                text: text.to_owned(),
            };
            assert_eq!(check(&source).len(), expected, "{path}: {text}");
        }
    }
}
