//! Watches the drives of this host through `smartctl`, where that is installed.
//!
//! Must never: wake a drive that sleeps; forget a problem because a drive no longer answers, or because the server
//! restarts.

mod layout;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use plasmavmc_core::drives::{DriveProblem, ErrorCount, Health};
use plasmavmc_disks::pools::Pools;
use plasmavmc_disks::pools::identity::replace_synced;
use plasmavmc_kvm::pool_fs::{self, if_exists};
use plasmavmc_store::clock::wall_ms;
use plasmavmc_types::PoolName;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::program;
pub use layout::{BlockDevice, list_drives};

/// In the directory of the server.
const MEMORY_FILE: &str = "drives.json";
const CHECK_INTERVAL: Duration = Duration::from_secs(1800);
/// A dying drive is slow to answer.
const SMARTCTL_TIMEOUT: Duration = Duration::from_secs(60);
/// These make smartctl leave a sleeping drive alone, and exit with that status.
pub const UNLESS_ASLEEP: &str = "--nocheck=standby,3";
const ASLEEP_STATUS: i32 = 3;

/// What a drive says.
pub enum Smart {
    Health(Health),
    Asleep,
    /// Virtual disks and many USB sticks have none.
    Absent,
}

pub async fn read_smart(path: &str, timeout: Duration) -> io::Result<Smart> {
    let output = program::run(
        "smartctl",
        &["--json", UNLESS_ASLEEP, "--health", "--attributes", path],
        timeout,
    )
    .await?;
    // Its status is not 0 if the drive has any problem.
    let json = serde_json::from_slice(&output.stdout).ok();
    Ok(match json.as_ref().and_then(Health::parse) {
        Some(health) => Smart::Health(health),
        None if output.status.code() == Some(ASLEEP_STATUS) => Smart::Asleep,
        None => Smart::Absent,
    })
}

/// What earlier checks have found.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Memory {
    /// By the id of the drive, as the next one.
    errors: BTreeMap<String, ErrorCount>,
    /// The last answer of each drive that has ever given one.
    answers: BTreeMap<String, Health>,
    /// How to name each drive that has held a pool or had a problem, and its pools.
    pool_drives: BTreeMap<String, (String, BTreeSet<PoolName>)>,
    /// The drives that had a problem at their last check.
    troubled: BTreeSet<String>,
}

impl Memory {
    fn load(file: &Path) -> io::Result<Self> {
        let Some(bytes) = if_exists(pool_fs::read(file))? else {
            return Ok(Self::default());
        };
        let mut memory: Self = serde_json::from_slice(&bytes)?;
        // A drive without a serial number goes by its path, which a reboot may give to another one.
        let is_lasting = |id: &String| !id.starts_with("/dev/");
        memory.errors.retain(|id, _| is_lasting(id));
        memory.answers.retain(|id, _| is_lasting(id));
        memory.pool_drives.retain(|id, _| is_lasting(id));
        memory.troubled.retain(is_lasting);
        Ok(memory)
    }
}

pub struct DriveWatcher {
    pools: Pools,
    file: PathBuf,
    memory: Memory,
    /// What the file has. `None`: it was not read yet.
    stored: Option<Memory>,
}

impl DriveWatcher {
    pub fn new(pools: Pools, state_dir: &Path) -> Self {
        Self {
            pools,
            file: state_dir.join(MEMORY_FILE),
            memory: Memory::default(),
            stored: None,
        }
    }

    pub async fn run(mut self, problems: watch::Sender<Vec<DriveProblem>>) {
        let mut pools = self.pools.subscribe();
        loop {
            let checked = Vec::from_iter(pools.borrow().keys().cloned());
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
            // The pools of the cluster are connected only after the server has started.
            let has_changed = pools.wait_for(|now| !now.keys().eq(checked.iter()));
            drop(tokio::time::timeout(CHECK_INTERVAL, has_changed).await);
        }
    }

    /// Reads the file at the first call, and later writes what has changed.
    async fn sync_memory(&mut self) -> Option<DriveProblem> {
        let synced = if self.stored.is_none() {
            let loaded = pool_fs::run(&self.file, |file| Memory::load(&file)).await;
            loaded.map(|memory| self.memory = memory)
        } else if self.stored.as_ref() != Some(&self.memory) {
            let memory = self.memory.clone();
            pool_fs::run(&self.file, move |file| {
                replace_synced(&file, &serde_json::to_vec(&memory)?)
            })
            .await
        } else {
            Ok(())
        };
        match synced {
            Ok(()) => {
                self.stored = Some(self.memory.clone());
                None
            }
            Err(error) => Some(DriveProblem {
                text: format!(
                    "it cannot keep the state of its drives in {}: {error}",
                    self.file.display()
                ),
                remedy: "Check that file system, or delete the file if it is damaged",
                pools: BTreeSet::new(),
            }),
        }
    }

    async fn check(&mut self) -> io::Result<Vec<DriveProblem>> {
        match program::run("smartctl", &["--version"], SMARTCTL_TIMEOUT).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            ran => drop(ran?),
        }
        let (mut file_systems, mut unknown) = (Vec::new(), Vec::new());
        for (pool, location) in self.pools.locations() {
            if !self.pools.is_shared(&pool) && self.pools.ceph(&pool).is_none() {
                match layout::file_system_of(&location.directory).await {
                    Ok(file_system) => file_systems.push((pool, file_system)),
                    Err(error) => unknown.push(format!("; whether it holds pool {pool} is not known ({error})")),
                }
            }
        }
        let drives = list_drives().await?;
        // What fails here is tried again below, and reported there.
        drop(self.sync_memory().await);
        let mut found = self.vanished(&drives);
        for drive in drives {
            let held = file_systems.iter().filter(|(_, it)| drive.holds(it));
            let pools = BTreeSet::from_iter(held.map(|(pool, _)| pool.clone()));
            self.memory
                .pool_drives
                .insert(drive.id(), (drive.describe(), pools.clone()));
            self.memory.troubled.remove(&drive.id());
            if let Some((text, remedy)) = self.check_drive(&drive).await {
                self.memory.troubled.insert(drive.id());
                let text = format!("drive {} {text}{}", drive.describe(), unknown.concat());
                found.push(DriveProblem { text, remedy, pools });
            }
        }
        found.extend(self.sync_memory().await);
        Ok(found)
    }

    /// The kernel drops a dead drive, and a pool on a mirror goes on without it.
    fn vanished(&mut self, drives: &[layout::BlockDevice]) -> Vec<DriveProblem> {
        let Memory {
            pool_drives, troubled, ..
        } = &mut self.memory;
        pool_drives.retain(|id, (_, pools)| !pools.is_empty() || troubled.contains(id));
        let mut found = Vec::new();
        for (id, (name, pools)) in pool_drives.iter() {
            let mut pools = pools.clone();
            pools.retain(|pool| self.pools.directory(pool).is_some());
            if (!pools.is_empty() || troubled.contains(id)) && drives.iter().all(|it| it.id() != *id) {
                found.push(DriveProblem {
                    text: format!("drive {name} has vanished"),
                    remedy: "Check the drive and its cable. If you have replaced it, delete drives.json in the \
                             directory of this host's server, and restart the server",
                    pools,
                });
            }
        }
        found
    }

    async fn check_drive(&mut self, drive: &layout::BlockDevice) -> Option<(String, &'static str)> {
        match read_smart(&drive.path, SMARTCTL_TIMEOUT).await {
            Ok(Smart::Health(health)) => drop(self.memory.answers.insert(drive.id(), health)),
            Ok(Smart::Asleep) => {}
            Ok(Smart::Absent) if !self.memory.answers.contains_key(&drive.id()) => {}
            Ok(Smart::Absent) | Err(_) => {
                return Some(("does not answer smartctl".to_owned(), "Check the drive and its cable"));
            }
        }
        let health = self.memory.answers.get(&drive.id())?;
        health.problem(
            self.memory
                .errors
                .entry(drive.id())
                .or_default()
                .update(health.errors, wall_ms()),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_drive_that_has_held_a_pool_or_was_failing_is_missed_also_after_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let (state, name) = (directory.path(), PoolName::new("ssd").unwrap());
        let pool = plasmavmc_disks::pools::LocalPool {
            directory: state.join("ssd"),
            is_shared: false,
            ceph: None,
        };
        let pools = Pools::new([(name.clone(), pool)].into(), state);
        let mut watcher = DriveWatcher::new(pools.clone(), state);
        assert_eq!(watcher.sync_memory().await, None);
        assert!(!watcher.memory.errors.entry("left".to_owned()).or_default().update(1, 0));
        watcher.memory.troubled.insert("dying".to_owned());
        for (id, pools) in [
            ("mirror", vec![name.clone()]),
            ("left", vec![name]),
            ("stick", vec![]),
            ("dying", vec![]),
        ] {
            watcher
                .memory
                .pool_drives
                .insert(id.to_owned(), (id.to_owned(), pools.into_iter().collect()));
        }
        assert_eq!(watcher.sync_memory().await, None);
        let mut watcher = DriveWatcher::new(pools, state);
        assert_eq!(watcher.sync_memory().await, None);
        assert!(watcher.memory.errors.get_mut("left").unwrap().update(2, 1));
        let left = serde_json::from_value(serde_json::json!({"serial": "left"})).unwrap();
        let texts = Vec::from_iter(watcher.vanished(&[left]).into_iter().map(|it| it.text));
        assert_eq!(texts, ["drive dying has vanished", "drive mirror has vanished"]);
    }
}
