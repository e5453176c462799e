//! The cgroups of VMs and of the programs that work for them. The server itself is outside of this tree.
//!
//! ```text
//! ROOT/host            the guard and the name servers, once the server that started them has stopped
//! ROOT/vms/vm-ID       one QEMU. It is frozen as a whole
//! ROOT/vms/services    swtpm, the storage daemons of replicas and short commands of Ceph, which guests wait for
//! ROOT/vms/jobs        imports, qemu-img
//! ROOT/vms/backups     the workers of backups, with one limit of memory for all of them
//! ```

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use plasmavmc_guard::wire::Cgroup;
use plasmavmc_types::{VmId, VmSpec};

const BACKUPS: &str = "vms/backups";
/// More than the lowest limit of a single worker.
const MIN_BACKUPS_MEMORY_MB: u64 = 2560;
const CONTROLLERS: [&str; 3] = ["cpu", "memory", "io"];
/// The kernel's default is 100. All jobs together get as much as one vCPU, and so do all backups: with less, they time
/// out on a busy host.
const WEIGHTS: [(&str, u16); 5] = [
    ("host", 1000),
    ("vms", 100),
    ("vms/services", 400),
    ("vms/jobs", 100),
    (BACKUPS, 100),
];
const WEIGHT_PER_VCPU: u32 = 100;
/// For QEMU itself, and for the code that it translates without KVM.
const BASE_OVERHEAD_MB: u64 = 1536;
/// For the metadata caches of a disk's layers.
const DISK_OVERHEAD_MB: u64 = 512;

/// The tree of this process, or why it has none.
static ROOT: OnceLock<Result<PathBuf, String>> = OnceLock::new();

/// Creates the tree below a delegated cgroup. If that fails, everything runs without cgroups.
pub fn init(root: &Path, host_memory_mb: u64) {
    ROOT.get_or_init(|| {
        create_tree(root, host_memory_mb)
            .map(|()| root.to_owned())
            .map_err(|error| error.to_string())
    });
}

/// Returns the root of the tree, or the reason why there is none.
pub fn root() -> Result<&'static Path, &'static str> {
    ROOT.get()
        .ok_or("the server was started by hand: run it as the systemd service plasmavmc-server")?
        .as_deref()
        .map_err(String::as_str)
}

fn create_tree(root: &Path, host_memory_mb: u64) -> io::Result<()> {
    let available = fs::read_to_string(root.join("cgroup.controllers"))
        .map_err(|_| io::Error::other(format!("{} is not a cgroup v2 directory", root.display())))?;
    if let Some(missing) = CONTROLLERS
        .iter()
        .find(|name| !available.split_whitespace().any(|it| it == **name))
    {
        return Err(io::Error::other(format!(
            "{} lacks the {missing} controller",
            root.display()
        )));
    }
    WEIGHTS
        .iter()
        .try_for_each(|(group, _)| fs::create_dir_all(root.join(group)))?;
    // A cgroup that distributes resources cannot have processes of its own.
    for pid in fs::read_to_string(root.join("cgroup.procs"))?.lines() {
        // It may have exited.
        let _ = write(&root.join("host"), "cgroup.procs", pid);
    }
    for parent in [root, &root.join("vms")] {
        write(
            parent,
            "cgroup.subtree_control",
            &format!("+{}", CONTROLLERS.join(" +")),
        )?;
    }
    for (group, weight) in WEIGHTS {
        write(&root.join(group), "cpu.weight", &weight.to_string())?;
        write_if_present(&root.join(group), "io.weight", &weight.to_string())?;
    }
    // The resource limits of a worker count neither its shared or read-only mappings nor its children.
    let limit_mb = (host_memory_mb / 2).max(MIN_BACKUPS_MEMORY_MB);
    let limit = (limit_mb << 20).to_string();
    write_if_present(&root.join(BACKUPS), "memory.swap.max", &limit)?;
    write(&root.join(BACKUPS), "memory.max", &limit)
}

/// For the files that a kernel lacks if it has no swap, or no weights for I/O.
fn write_if_present(group: &Path, name: &str, value: &str) -> io::Result<()> {
    match write(group, name, value) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

fn write(group: &Path, name: &str, value: &str) -> io::Result<()> {
    let path = group.join(name);
    let written = File::options()
        .write(true)
        .open(&path)
        .and_then(|mut file| file.write_all(value.as_bytes()));
    written.map_err(|error| io::Error::new(error.kind(), format!("cannot write {}: {error}", path.display())))
}

/// The file with which a job or a service joins its cgroup.
pub fn membership_file(is_job: bool) -> io::Result<Option<File>> {
    open_members(if is_job { "vms/jobs" } else { "vms/services" })
}

/// The same for a backup worker.
pub fn backup_membership_file() -> io::Result<Option<File>> {
    open_members(BACKUPS)
}

/// Kills all backup workers and their children. Without cgroups, it does nothing.
pub fn kill_backup_workers() -> io::Result<()> {
    root().map_or(Ok(()), |root| write(&root.join(BACKUPS), "cgroup.kill", "1"))
}

fn open_members(group: &str) -> io::Result<Option<File>> {
    root()
        .ok()
        .map(|root| File::options().write(true).open(root.join(group).join("cgroup.procs")))
        .transpose()
}

pub(crate) fn for_vm(id: VmId, spec: &VmSpec) -> Option<Cgroup> {
    Some(Cgroup {
        directory: format!("{}/vms/vm-{id}", root().ok()?.display()),
        cpu_weight: (spec.vcpus * WEIGHT_PER_VCPU).min(10_000).try_into().ok(),
        memory_max: Some(memory_limit_bytes(spec)),
    })
}

/// Raises the memory limit of a running VM that gets another disk.
pub(crate) fn update_limit(id: VmId, spec: &VmSpec) {
    if let Some(cgroup) = for_vm(id, spec) {
        // A QEMU that was started while the server had no cgroups has no limit.
        let _ = write(
            cgroup.directory.as_ref(),
            "memory.max",
            &memory_limit_bytes(spec).to_string(),
        );
    }
}

/// The limit is for a QEMU that leaks or was taken over. It is generous, because exceeding it kills the VM.
fn memory_limit_bytes(spec: &VmSpec) -> u64 {
    let disks_mb: u64 = spec
        .disks
        .iter()
        .map(|disk| DISK_OVERHEAD_MB + disk.size_mb / 1024)
        .sum();
    (spec.memory_mb + spec.memory_mb / 16 + BASE_OVERHEAD_MB + disks_mb) << 20
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_backup_workers_share_a_limit_of_memory() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        for group in WEIGHTS.map(|(group, _)| group).into_iter().chain([""]) {
            fs::create_dir_all(root.join(group)).unwrap();
            for file in ["cgroup.procs", "cgroup.subtree_control", "cpu.weight", "memory.max"] {
                fs::write(root.join(group).join(file), "").unwrap();
            }
        }
        fs::write(root.join("cgroup.controllers"), "cpu io memory").unwrap();
        create_tree(root, 16 << 10).unwrap();
        let limit = fs::read_to_string(root.join(BACKUPS).join("memory.max")).unwrap();
        assert_eq!(limit, (8_u64 << 30).to_string());
    }
}
