//! Watches the drives of this host through `smartctl`, where that is installed.
//!
//! Must never: wake a drive that sleeps; forget a problem because a drive no longer answers.

mod layout;
mod smart;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use plasmavmc_core::replicas::{ReplicaSet, join_with_and};
use plasmavmc_core::view::ClusterView;
use plasmavmc_disks::pools::Pools;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_types::{HostId, PoolName};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::program;
pub use layout::list_drives;
use smart::Health;

const CHECK_INTERVAL: Duration = Duration::from_secs(1800);
/// A dying drive is slow to answer.
const SMARTCTL_TIMEOUT: Duration = Duration::from_secs(60);
/// These make smartctl leave a sleeping drive alone, and exit with that status.
pub const UNLESS_ASLEEP: &str = "--nocheck=standby,3";
const ASLEEP_STATUS: i32 = 3;
/// The count of errors never falls, so it is a problem only for this long after it has grown.
const NEW_ERRORS_MS: u64 = 7 * 24 * 3_600_000;
const ERRORS_FILE: &str = "drive-errors.json";
const MAX_NAMED_VMS: usize = 5;

/// What is wrong with a drive, and what is on it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DriveProblem {
    text: String,
    remedy: &'static str,
    pools: BTreeSet<PoolName>,
}

impl DriveProblem {
    /// The warning for the heartbeat. It names the VMs that have a disk or a replica there now.
    pub fn warning(&self, view: &ClusterView, host: HostId) -> String {
        let Self { text, remedy, pools } = self;
        if pools.is_empty() {
            return format!("{text}. {remedy}");
        }
        let is_here = |vm| {
            view.vms.get(&vm).is_some_and(|it| it.involves_host(host))
                || ReplicaSet::for_vm(view, vm).is_some_and(|set| set.replica(host).is_some())
        };
        let vms = view.vm_records().filter(|it| !it.is_deleted() && is_here(it.id()));
        let vms = vms.filter(|it| it.spec().own_pools().iter().any(|pool| pools.contains(pool)));
        let mut names = Vec::from_iter(vms.map(|it| it.spec().name.to_string()));
        names.sort();
        if names.len() > MAX_NAMED_VMS + 1 {
            let others = names.split_off(MAX_NAMED_VMS);
            names.push(format!("{} more", others.len()));
        }
        let vms = match names.len() {
            0 => "no VM".to_owned(),
            1 => format!("VM {}", names.concat()),
            _ => format!("the VMs {}", join_with_and(&names)),
        };
        let pools = join_with_and(&Vec::from_iter(pools.iter().map(|pool| format!("pool {pool}"))));
        format!("{text}. It holds {pools}, with {vms}. {remedy}")
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
struct ErrorCount {
    errors: u64,
    grown_at_ms: u64,
}

impl ErrorCount {
    /// Takes the current count, and returns whether it has grown lately.
    fn update(&mut self, errors: u64, now_ms: u64) -> bool {
        if errors > std::mem::replace(&mut self.errors, errors) {
            self.grown_at_ms = now_ms;
        }
        errors > 0 && now_ms.saturating_sub(self.grown_at_ms) < NEW_ERRORS_MS
    }
}

pub struct DriveWatcher {
    pools: Pools,
    errors_file: PathBuf,
    /// By the id of the drive, as the next one.
    errors: BTreeMap<String, ErrorCount>,
    /// The last answer of each drive that has ever given one.
    answers: BTreeMap<String, Health>,
    /// How to name each drive that has held a pool, and which ones.
    pool_drives: BTreeMap<String, (String, BTreeSet<PoolName>)>,
}

impl DriveWatcher {
    pub fn new(pools: Pools, state_dir: &std::path::Path) -> Self {
        Self {
            pools,
            errors_file: state_dir.join(ERRORS_FILE),
            errors: BTreeMap::new(),
            answers: BTreeMap::new(),
            pool_drives: BTreeMap::new(),
        }
    }

    pub async fn run(mut self, problems: watch::Sender<Vec<DriveProblem>>) {
        // Without the file, old errors count as new ones.
        let stored = tokio::fs::read(&self.errors_file).await.unwrap_or_default();
        self.errors = serde_json::from_slice(&stored).unwrap_or_default();
        loop {
            let before = self.errors.clone();
            match self.check().await {
                Ok(found) => drop(problems.send_replace(found)),
                Err(error) => problems.send_modify(|known| {
                    known.extend(known.is_empty().then(|| DriveProblem {
                        text: format!("its drives cannot be checked: {error}"),
                        remedy: "Try lsblk and smartctl on that host",
                        pools: BTreeSet::new(),
                    }));
                }),
            }
            if self.errors != before {
                let json = serde_json::to_vec(&self.errors).unwrap_or_default();
                if let Err(error) = tokio::fs::write(&self.errors_file, json).await {
                    tracing::warn!(%error, "failed to store the errors of drives, so a restart will report them again");
                }
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    async fn check(&mut self) -> io::Result<Vec<DriveProblem>> {
        match program::run("smartctl", &["--version"], SMARTCTL_TIMEOUT).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            ran => drop(ran?),
        }
        let mut file_systems = Vec::new();
        for (pool, location) in self.pools.locations() {
            if !self.pools.is_shared(&pool) && self.pools.ceph(&pool).is_none() {
                // A pool that does not answer has a warning of its own.
                file_systems.extend(layout::file_system_of(&location.directory).await.map(|it| (pool, it)));
            }
        }
        let drives = list_drives().await?;
        let mut found = self.vanished(&drives);
        for drive in drives {
            let held = file_systems.iter().filter(|(_, it)| drive.holds(it));
            let pools = BTreeSet::from_iter(held.map(|(pool, _)| pool.clone()));
            self.pool_drives.insert(drive.id(), (drive.describe(), pools.clone()));
            if let Some((text, remedy)) = self.check_drive(&drive).await {
                let text = format!("drive {} {text}", drive.describe());
                found.push(DriveProblem { text, remedy, pools });
            }
        }
        Ok(found)
    }

    /// The kernel drops a dead drive, and a pool on a mirror goes on without it.
    fn vanished(&mut self, drives: &[layout::BlockDevice]) -> Vec<DriveProblem> {
        self.pool_drives.retain(|_, (_, pools)| {
            pools.retain(|pool| self.pools.directory(pool).is_some());
            !pools.is_empty()
        });
        let gone = self
            .pool_drives
            .iter()
            .filter(|(id, _)| drives.iter().all(|it| it.id() != **id));
        let problem = |(_, (name, pools)): (_, &(String, BTreeSet<PoolName>))| DriveProblem {
            text: format!("drive {name} has vanished"),
            remedy: "Check the drive and its cable. If you have replaced it, restart the server of this host",
            pools: pools.clone(),
        };
        gone.map(problem).collect()
    }

    async fn check_drive(&mut self, drive: &layout::BlockDevice) -> Option<(String, &'static str)> {
        let arguments = ["--json", UNLESS_ASLEEP, "--health", "--attributes", &drive.path];
        let ran = program::run("smartctl", &arguments, SMARTCTL_TIMEOUT).await;
        let is_asleep = ran.as_ref().is_ok_and(|it| it.status.code() == Some(ASLEEP_STATUS));
        // Its status is not 0 if the drive has any problem.
        let json = ran.as_ref().ok().and_then(|it| serde_json::from_slice(&it.stdout).ok());
        match json.as_ref().and_then(Health::parse) {
            Some(health) => drop(self.answers.insert(drive.id(), health)),
            // Virtual disks and many USB sticks have no SMART.
            None if is_asleep || ran.is_ok() && !self.answers.contains_key(&drive.id()) => {}
            None => return Some(("does not answer smartctl".to_owned(), "Check the drive and its cable")),
        }
        let health = self.answers.get(&drive.id())?;
        health.problem(
            self.errors
                .entry(drive.id())
                .or_default()
                .update(health.errors, wall_ms()),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_a_problem_for_a_week_after_the_last_one() {
        let (mut count, week) = (ErrorCount::default(), NEW_ERRORS_MS);
        let readings = [(0, 1), (2, 5), (2, week), (2, week + 5), (3, 2 * week), (0, 2 * week)];
        assert_eq!(
            readings.map(|(errors, now_ms)| count.update(errors, now_ms)),
            [false, true, true, false, true, false]
        );
    }

    #[test]
    fn a_drive_that_has_held_a_pool_is_missed() {
        let (state, name) = (std::path::Path::new("/nowhere"), PoolName::new("ssd").unwrap());
        let pool = plasmavmc_disks::pools::LocalPool {
            directory: state.join("ssd"),
            is_shared: false,
            ceph: None,
        };
        let mut watcher = DriveWatcher::new(Pools::new([(name.clone(), pool)].into(), state), state);
        for (id, pools) in [("mirror", vec![name.clone()]), ("left", vec![name]), ("stick", vec![])] {
            watcher
                .pool_drives
                .insert(id.to_owned(), (id.to_owned(), pools.into_iter().collect()));
        }
        let left = serde_json::from_value(serde_json::json!({"serial": "left"})).unwrap();
        let texts = Vec::from_iter(watcher.vanished(&[left]).into_iter().map(|it| it.text));
        assert_eq!(texts, ["drive mirror has vanished"]);
    }
}
