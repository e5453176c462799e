//! Isolation and optimizations that this host cannot provide. VMs run all the same, and `doctor` shows the reasons.

use std::collections::BTreeMap;
use std::path::Path;

use plasmavmc_disks::pools::storage::PROBE_TIMEOUT;
use plasmavmc_kvm::machine::{check_vhost_net, qemu_user};
use plasmavmc_kvm::storage_daemon::can_filter_connections;
use plasmavmc_kvm::{cgroups, tool};
use plasmavmc_net::holders::can_find_hidden_sockets;
use plasmavmc_sandbox::{can_switch_users, landlock_abi, pool_fs};
use plasmavmc_types::{HostInfo, PoolName, VmId};

/// The versions of Landlock that restrict more, with their first Linux, and what stays possible without each.
const LANDLOCK_VERSIONS: [(u32, &str, &str); 4] = [
    (3, "6.2", "truncate files that its user may write"),
    (5, "6.10", "control devices that it may read"),
    (
        6,
        "6.12",
        "signal processes of its user and reach abstract Unix sockets",
    ),
    (9, "7.1", "reach Unix sockets that are open to its user"),
];

#[derive(Debug, Default)]
pub struct Limitations {
    /// Whether a pool supports unprivileged tools. The test writes to the pool, so it is made once.
    pools: BTreeMap<PoolName, bool>,
    /// The looks at mount options that have not ended. A pool that hangs keeps only one thread.
    mount_probes: BTreeMap<PoolName, tokio::task::JoinHandle<Option<String>>>,
}

impl Limitations {
    pub async fn collect(&mut self, qemu: &Path, facts: &HostInfo) -> Vec<String> {
        let mut found = facts.limitations.clone();
        if let Err(why) = qemu_user(VmId::from_uuid(uuid::Uuid::nil()), qemu, facts.has_kvm()) {
            found.push(format!(
                "VMs run as the server's user, not as users of their own: {why}"
            ));
        }
        found.extend(landlock_limitation(landlock_abi()));
        if !can_find_hidden_sockets() {
            found.push("the kernel does not list all sockets, so a guest that has broken out of QEMU could keep a stopped server from starting: use Linux 6.8 or newer, with the module tcp_diag".to_owned());
        }
        if let Err(why) = can_filter_connections() {
            found.push(format!(
                "other machines can use up the connections of replicas on this host, because the server cannot filter them without root: {why}"
            ));
        }
        if let Err(why) = cgroups::root() {
            found.push(format!(
                "the CPU priorities and memory limits of VMs are not enforced, because {why}"
            ));
        }
        if facts.has_kvm()
            && let Err(why) = check_vhost_net()
        {
            found.push(format!(
                "network cards are slower without vhost-net (modprobe vhost_net): {why}"
            ));
        }
        for (pool, info) in facts.pool_places.iter().filter(|_| can_switch_users()) {
            if !self.pools.contains_key(pool) {
                let directory = info.directory.clone();
                let probe = tokio::task::spawn_blocking(move || tool::supports_unprivileged_tools(&directory));
                if let Ok(Ok(Ok(is_supported))) = tokio::time::timeout(PROBE_TIMEOUT, probe).await {
                    self.pools.insert(pool.clone(), is_supported);
                }
            }
            if self.pools.get(pool) == Some(&false) {
                found.push(format!("swtpm and disk tools run as root in pool {pool}, and it gets no replicas: files there cannot change their group (root squash), or other users cannot enter {}", info.directory.display()));
            }
        }
        for (pool, info) in &facts.pool_places {
            let (name, directory) = (pool.clone(), info.directory.clone());
            let (mut probe, limit) = match self.mount_probes.remove(pool) {
                Some(hanging) => (hanging, std::time::Duration::ZERO),
                None => (
                    tokio::task::spawn_blocking(move || mount_limitation(&name, &directory)),
                    PROBE_TIMEOUT,
                ),
            };
            match tokio::time::timeout(limit, &mut probe).await {
                Ok(ended) => found.extend(ended.ok().flatten()),
                Err(_) => drop(self.mount_probes.insert(pool.clone(), probe)),
            }
        }
        found
    }
}

/// May hang with the storage. The check of the pools reports one that cannot be examined.
fn mount_limitation(pool: &PoolName, directory: &Path) -> Option<String> {
    let is_open = pool_fs::can_get_links(directory).ok()? || pool_fs::can_get_devices(directory).ok()?;
    is_open.then(|| {
        format!(
            "whoever can write to the share of pool {pool} can make swtpm and disk tools open files of this host: \
             add nosymfollow and nodev to the mount options of {}",
            directory.display()
        )
    })
}

fn landlock_limitation(abi: u32) -> Option<String> {
    if abi == 0 {
        return Some("the kernel has no Landlock, so VMs can open the files that their user may: add landlock to the boot parameter lsm".to_owned());
    }
    let gaps: Vec<String> = LANDLOCK_VERSIONS
        .iter()
        .filter(|(since, ..)| abi < *since)
        .map(|(_, linux, gap)| format!("{gap} (before Linux {linux})"))
        .collect();
    (!gaps.is_empty()).then(|| {
        let gaps = gaps.join("; ");
        format!("the kernel's Landlock has the old version {abi}, so a confined program can still {gaps}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_landlock_is_reported_with_what_it_lacks() {
        let says = |abi: u32, text: &str| landlock_limitation(abi).is_some_and(|found| found.contains(text));
        assert!(says(0, "no Landlock"));
        assert!(says(2, "truncate") && says(2, "signal"));
        assert!(says(6, "Unix sockets") && !says(6, "signal"));
        assert_eq!(landlock_limitation(9), None);
    }

    #[test]
    fn a_share_that_follows_links_is_reported() {
        let pool = PoolName::new("nas").unwrap();
        let (local, share) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        assert_eq!(mount_limitation(&pool, local.path()), None);
        let run = |program: &str, options: &[&str]| {
            let status = std::process::Command::new(program)
                .args(options)
                .arg(share.path())
                .status();
            status.unwrap().success()
        };
        assert!(run("bindfs", &["--no-allow-other", local.path().to_str().unwrap()]));
        let before = mount_limitation(&pool, share.path());
        // Only root can change the options.
        let is_changed = run("mount", &["-o", "remount,bind,nodev,nosymfollow"]);
        let after = mount_limitation(&pool, share.path());
        assert!(run("fusermount", &["-uz"]));
        assert!(before.unwrap().contains("nosymfollow"));
        assert_eq!(after.is_none(), is_changed);
    }
}
