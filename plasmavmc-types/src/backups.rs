//! Backup targets, schedules and metadata.

use std::collections::BTreeMap;
use std::fmt;
use std::num::{NonZeroU32, NonZeroU64};

use serde::{Deserialize, Serialize};

use crate::{
    Author, HostId, LabelKey, LabelValue, OperationError, OperationId, RepositoryFaults, ShortName, VmId, VmName,
    VmSpec,
};

/// How to open a repository in restic's format.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Repository {
    /// As restic writes it: a directory, `rest:URL`, `sftp:USER@HOST:PATH` or `s3:URL/BUCKET`.
    pub url: String,
    /// The password that everything in it is encrypted with.
    pub key: String,
    /// Credentials for the repository's server.
    #[serde(default)]
    pub credentials: BTreeMap<String, String>,
}

impl Repository {
    /// The address without a password or a token in it.
    pub fn redacted_url(&self) -> String {
        let url = self.url.as_str();
        let start = url.find("://").map(|at| at + 3).or_else(|| Some(url.find(':')? + 1));
        let hidden = start.filter(|_| !url.starts_with('/')).and_then(|start| {
            let (scheme, rest) = url.split_at(start);
            let (login, host) = rest.rsplit_once('@')?;
            match login.split_once(':') {
                Some((user, password)) if !password.is_empty() => Some(format!("{scheme}{user}:***@{host}")),
                // Only for SSH is a single word the name of a user.
                None if scheme.starts_with("sftp:") => None,
                _ => Some(format!("{scheme}***@{host}")),
            }
        });
        hidden.unwrap_or_else(|| url.to_owned())
    }
}

impl fmt::Debug for Repository {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.redacted_url())
    }
}

/// A repository that the cluster writes backups to.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct BackupTarget {
    pub repository: Repository,
    /// The cluster cannot delete anything there, and does not try to.
    pub is_append_only: bool,
    /// It would survive a fire where the cluster is.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_off_site: bool,
    /// The limit for all hosts together, in Mbit/s.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub upload_mbit: Option<NonZeroU32>,
    /// A user has proved that they have a copy of the key.
    pub is_key_confirmed: bool,
    /// When a host last began to free the space of deleted backups.
    pub pruned_at_ms: u64,
    /// When a host last began the weekly check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checked_at_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<MaintenanceFailure>,
    #[serde(default, skip_serializing_if = "RepositoryFaults::is_empty")]
    pub faults: RepositoryFaults,
    /// Why it could not be opened when a host last looked for the owners of its VMs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unreachable: Option<TargetOutage>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub watch: Option<TargetWatch>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rehearsal: Option<RehearsalResult>,
    /// A cancelled rehearsal has no result, but must not begin again at once.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rehearsal_cancelled_at_ms: Option<u64>,
}

/// Why the last pruning or check of a target has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MaintenanceFailure {
    pub was_pruning: bool,
    pub text: String,
}

impl fmt::Display for MaintenanceFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let work = if self.was_pruning { "pruning" } else { "check" };
        write!(f, "its {work} failed: {}", self.text)
    }
}

/// A failed attempt to list a target. Other hosts may still reach it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetOutage {
    pub host: HostId,
    pub error: OperationError,
}

/// How this cluster looks after the backups that another one writes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetWatch {
    pub max_age_s: NonZeroU64,
    pub rehearse_every_s: Option<NonZeroU64>,
    /// Which backups were too old at the last look.
    pub overdue: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RehearsalResult {
    pub at_ms: u64,
    pub failure: Option<String>,
}

/// Which VMs are backed up how often.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupPlan {
    pub target: ShortName,
    /// Empty: all VMs that match `labels`.
    pub vms: Vec<VmName>,
    /// The VMs that had these names when the plan was set. They stay in it if they are renamed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub vm_ids: BTreeMap<VmName, VmId>,
    /// Other VMs that had one of these names later, and were renamed too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub renamed_ids: Vec<VmId>,
    pub labels: BTreeMap<LabelKey, LabelValue>,
    pub every_s: NonZeroU64,
    /// One of the backups is due this long after midnight.
    pub at_s: u64,
    /// Such as `Europe/Berlin`. `None`: UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time_zone: Option<String>,
    /// A VM without a backup gets a grace period from this time before it is overdue.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_at_ms: Option<u64>,
    pub keep: Retention,
    /// How often the newest backup is booted. `None`: never.
    pub test_every_s: Option<NonZeroU64>,
    /// How many VMs each host works on at the same time.
    #[serde(rename = "at_once")]
    pub parallel: NonZeroU32,
}

impl BackupPlan {
    /// A freeze of its file systems stalls a guest, on Windows for seconds. That is too much every few minutes.
    pub fn freezes_guests(&self) -> bool {
        self.every_s.get() >= 15 * 60
    }

    pub fn covers_vm(&self, vm: VmId, spec: &VmSpec) -> bool {
        let has_labels = self
            .labels
            .iter()
            .all(|(key, value)| spec.labels.get(key) == Some(value));
        has_labels && (self.vms.is_empty() || self.vms.contains(&spec.name) || self.has_vm_id(vm))
    }

    /// Whether a VM is in the plan whatever its name is.
    pub fn has_vm_id(&self, vm: VmId) -> bool {
        self.vm_ids.values().chain(&self.renamed_ids).any(|id| *id == vm)
    }
}

/// How many backups of a VM are kept: the newest N, and the last one of each of N hours, days, weeks, months and years.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Retention {
    pub last: u32,
    pub hourly: u32,
    pub daily: u32,
    pub weekly: u32,
    pub monthly: u32,
    pub yearly: u32,
}

impl Retention {
    pub const DEFAULT: Self = Self {
        last: 3,
        hourly: 0,
        daily: 7,
        weekly: 4,
        monthly: 6,
        yearly: 0,
    };

    fn counts(self) -> [u32; 6] {
        // The newest backup always stays.
        [
            self.last.max(1),
            self.hourly,
            self.daily,
            self.weekly,
            self.monthly,
            self.yearly,
        ]
    }

    pub fn is_shorter_than(self, other: Self) -> bool {
        self.counts()
            .into_iter()
            .zip(other.counts())
            .any(|(own, other)| own < other)
    }

    /// For each backup of one VM, newest first, whether it stays. As in restic, a rule with room to spare keeps the oldest.
    pub fn keeps(self, backups: &[CalendarPeriods]) -> Vec<bool> {
        let [last, mut left @ ..] = self.counts();
        let stays = |index: usize| {
            let mut is_kept = index < last as usize;
            let is_oldest = index + 1 == backups.len();
            for (rule, left) in left.iter_mut().enumerate() {
                let is_last_of_period = index == 0 || backups[index - 1].0[rule] != backups[index].0[rule];
                if *left > 0 && (is_last_of_period || is_oldest) {
                    *left -= 1;
                    is_kept = true;
                }
            }
            is_kept
        };
        (0..backups.len()).map(stays).collect()
    }
}

/// Numbers for the hour, the day, the week, the month and the year in which a local time lies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CalendarPeriods([i64; 5]);

impl CalendarPeriods {
    /// `local_s` is the Unix time plus the offset of the time zone.
    pub fn new(local_s: i64, year: i16, month: i8) -> Self {
        let day = local_s.div_euclid(86_400);
        // Weeks begin on Monday, and day 0 was a Thursday.
        let week = (day + 3).div_euclid(7);
        let year = i64::from(year);
        Self([local_s.div_euclid(3600), day, week, year * 12 + i64::from(month), year])
    }
}

/// A backup in a repository.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    pub id: String,
    pub vm: VmId,
    pub name: String,
    pub plan: String,
    pub consistency: String,
    pub created_at_ms: u64,
    /// Higher than that of the backups which the repository had when this one began. A clock may have gone back since.
    pub sequence: u64,
    /// The total size of all non-empty blocks.
    pub data_bytes: u64,
    /// What it has added to the repository.
    pub added_bytes: u64,
    pub author: Option<Author>,
    /// The claim by which its author owned the VM.
    pub claim: Option<OperationId>,
    /// The time of its file, if the repository is a directory. Unlike all else, a client of a server cannot forge that.
    pub received_at_ms: Option<u64>,
}

impl Backup {
    /// When it was made, as far as that can be known. It cannot be newer than its file.
    pub fn state_at_ms(&self) -> u64 {
        self.created_at_ms.min(self.received_at_ms.unwrap_or(u64::MAX))
    }

    /// Whether a wrong clock or a forger has dated it. It would otherwise stay the newest one.
    pub fn is_from_the_future(&self, now_ms: u64) -> bool {
        const CLOCK_TOLERANCE_MS: u64 = 3_600_000;
        self.state_at_ms() > now_ms.saturating_add(CLOCK_TOLERANCE_MS)
    }
}

/// Everything in a backup except the disk contents.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupManifest {
    pub backup: Backup,
    pub sizes: BTreeMap<String, u64>,
    pub files: BTreeMap<String, Vec<u8>>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_repository_shows_no_secret() {
        for (url, shown) in [
            ("rest:https://vms:p@ss@nas:8000/a", "rest:https://vms:***@nas:8000/a"),
            ("sftp://vms@nas:22/a", "sftp://vms@nas:22/a"),
            ("sftp:vms@nas:/a", "sftp:vms@nas:/a"),
            ("rest:https://token@nas:8000/a", "rest:https://***@nas:8000/a"),
            ("rest:https://token:@nas/a", "rest:https://***@nas/a"),
            ("s3:id:secret@nas/bucket", "s3:id:***@nas/bucket"),
            ("/mnt/nas", "/mnt/nas"),
            ("/mnt/a:b@c", "/mnt/a:b@c"),
        ] {
            let repository = Repository {
                url: url.to_owned(),
                key: "secret".to_owned(),
                credentials: [("a".to_owned(), "secret".to_owned())].into(),
            };
            assert_eq!(format!("{repository:?}"), shown);
        }
    }
}
