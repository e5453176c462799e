//! Creates a NEW cluster with one member, from a surviving member of a cluster whose majority is permanently lost, or
//! from a backup. This is done offline: the member is not running.
//!
//! ```text
//!   directory of a member --log replayed to its end--+
//!   backup ---------------------------------------+--> recovered.snap --> identity --> old store aside --> snapshots/
//!                                                      changed rows,      new ids
//!                                                      new ids
//! ```
//! After a crash at any point, either the old store or `recovered.snap` remains. A directory with `recovered.snap` does
//! not start until the recovery is run again, which completes it. The whole log is replayed, not only the entries known
//! to be committed, because the last entries may have been acknowledged.
//!
//! What must never happen: the new cluster keeps the old cluster id or member id. The logs and votes of the lost
//! members are not valid in the new cluster, and vice versa.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::storage::{RaftLogReader, RaftLogStorage};
use rustls::ClientConfig;

use super::directory::{DataDirectory, DirectoryError};
use super::identity::{self, IdentityError, MemberIdentity};
use crate::claim::DirectoryLock;
use crate::files;
use crate::kv::{KvError, KvLimits};
use crate::log::{LogOptions, LogStore, OpenError};
use crate::metrics::Metrics;
use crate::proto::{self, cluster_client::ClusterClient};
use crate::state::{
    self, AppliedState, Row, SnapshotError, SnapshotFile, SnapshotReader, SnapshotStore, StateDigest, StateError,
    StateOptions, write_snapshot_file,
};
use crate::transport;
use crate::types::{MemberId, Membership, StoredMembership};

/// The new cluster skips this many revisions, so that it never reuses a revision that the lost members issued.
const REVISION_BUMP: u64 = 1_000_000_000;
const REPLAY_BATCH_SIZE: u64 = 256;
/// A member that needs more time counts as not responding.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("{directory} does not belong to a cluster: nothing to recover")]
    NoMember { directory: PathBuf },
    #[error("{directory} already contains a store: restore the backup into an empty directory")]
    NotEmpty { directory: PathBuf },
    #[error("the log is unusable ({0}): recover from another member or a backup")]
    Log(#[from] OpenError),
    #[error("the state is unusable ({0}): recover from another member or a backup")]
    State(#[from] StateError),
    #[error("the log cannot be replayed: {reason}")]
    Replay { reason: String },
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error(transparent)]
    Kv(#[from] KvError),
    #[error("invalid membership in the stored state: {reason}")]
    Members { reason: String },
}

/// A member of the old cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FormerMember {
    pub id: MemberId,
    pub name: String,
    pub address: String,
    pub is_voter: bool,
    /// This is the member that is being recovered.
    pub is_local: bool,
}

/// The data to recover, completely read. Nothing has been changed yet.
#[derive(Debug)]
pub struct ClusterRecovery {
    directory: DataDirectory,
    _lock: DirectoryLock,
    source: RecoverySource,
    meta: proto::StateMeta,
    own_id: Option<MemberId>,
}

#[derive(Debug)]
enum RecoverySource {
    Member { log: LogStore, state: AppliedState },
    Backup(PathBuf),
}

/// Completes a recovery that a crash interrupted. Returns the new cluster id if there was one to complete.
pub fn resume_recovery(root: &Path) -> Result<Option<String>, RecoverError> {
    if !root.join("identity.json").exists() && !DataDirectory::recovery_file_in(root).exists() {
        return Ok(None);
    }
    let (directory, _lock) = DataDirectory::acquire(root)?;
    if !directory.recovery_file().exists() {
        return Ok(None);
    }
    commit_recovery(&directory).map(Some)
}

impl ClusterRecovery {
    /// Opens the member in this directory.
    pub async fn from_member(root: &Path, limits: KvLimits) -> Result<Self, RecoverError> {
        if !root.join("identity.json").exists() {
            let directory = root.to_owned();
            return Err(RecoverError::NoMember { directory });
        }
        let (directory, lock) = DataDirectory::acquire(root)?;
        let identity = identity::read_checksummed::<MemberIdentity>(&directory.identity_file())?.ok_or_else(|| {
            RecoverError::NoMember {
                directory: root.to_owned(),
            }
        })?;
        let (log, state) = replay_log(&directory, limits).await?;
        let meta = state.last_entry_boundary().to_meta();
        Ok(Self {
            directory,
            _lock: lock,
            source: RecoverySource::Member { log, state },
            meta,
            own_id: Some(identity.member_id),
        })
    }

    /// Opens a backup that will be restored into this directory.
    pub fn from_backup(file: &Path, root: &Path) -> Result<Self, RecoverError> {
        let checked = SnapshotFile::open_checked(file)?;
        if root.join("identity.json").exists() || root.join("log").exists() {
            let directory = root.to_owned();
            return Err(RecoverError::NotEmpty { directory });
        }
        let (directory, lock) = DataDirectory::acquire(root)?;
        Ok(Self {
            directory,
            _lock: lock,
            source: RecoverySource::Backup(file.to_owned()),
            meta: checked.meta,
            own_id: None,
        })
    }

    /// The id of the old cluster.
    pub fn cluster_id(&self) -> &str {
        &self.meta.cluster_id
    }

    pub fn revision(&self) -> u64 {
        self.meta.revision
    }

    pub fn members(&self) -> Result<Vec<FormerMember>, RecoverError> {
        let unreadable = |reason: String| RecoverError::Members { reason };
        let stored = self.meta.membership.clone().unwrap_or_default();
        let stored = StoredMembership::try_from(stored).map_err(|error| unreadable(error.to_string()))?;
        let membership: &Membership = stored.membership();
        let voters: Vec<MemberId> = membership.voter_ids().collect();
        let known = membership.nodes().map(|(id, peer)| FormerMember {
            id: *id,
            name: peer.name.clone(),
            address: peer.address.clone(),
            is_voter: voters.contains(id),
            is_local: Some(*id) == self.own_id,
        });
        Ok(known.collect())
    }

    /// The other members of the old cluster that respond now. `tls` is what members connect with.
    pub async fn reachable_members(&self, tls: Option<Arc<ClientConfig>>) -> Result<Vec<FormerMember>, RecoverError> {
        let options = transport::ConnectOptions {
            tls,
            ..transport::ConnectOptions::default()
        };
        let others: Vec<FormerMember> = self.members()?.into_iter().filter(|member| !member.is_local).collect();
        let probes = others
            .iter()
            .map(|member| is_reachable(&member.address, &options, &self.meta.cluster_id));
        let answers = futures::future::join_all(probes).await;
        let answering = others.into_iter().zip(answers).filter(|(_, answers)| *answers);
        Ok(answering.map(|(member, _)| member).collect())
    }

    /// All stored keys and values.
    pub fn key_values(&self) -> Result<BTreeMap<Bytes, Bytes>, RecoverError> {
        let mut values = BTreeMap::new();
        self.for_each_row(|key, row| {
            values.insert(key, row.value);
            Ok(())
        })?;
        Ok(values)
    }

    fn for_each_row(&self, mut take: impl FnMut(Bytes, Row) -> Result<(), RecoverError>) -> Result<(), RecoverError> {
        match &self.source {
            RecoverySource::Member { state, .. } => {
                for row in state.pin_revision(0)?.rows() {
                    let (key, row) = row?;
                    take(key, row)?;
                }
            }
            RecoverySource::Backup(file) => {
                let mut reader = SnapshotReader::open(file)?;
                while let Some((key, row)) = reader.next_row()? {
                    take(key, row)?;
                }
            }
        }
        Ok(())
    }

    /// Creates a new cluster with this data and one member, and applies these changes to the values. Returns the
    /// cluster id.
    pub fn recover(self, name: &str, advertise: &str, changes: BTreeMap<Bytes, Bytes>) -> Result<String, RecoverError> {
        let mut rows = BTreeMap::new();
        self.for_each_row(|key, row| {
            rows.insert(key, row);
            Ok(())
        })?;
        let revision = self.meta.revision + REVISION_BUMP;
        for (key, value) in changes {
            let before = rows.get(&key);
            let row = Row {
                create_revision: before.map_or(revision, |row| row.create_revision),
                mod_revision: revision,
                version: before.map_or(0, |row| row.version) + 1,
                value,
            };
            rows.insert(key, row);
        }
        let mut digest = StateDigest::default();
        for (key, row) in &rows {
            digest.add(key, row);
        }
        let meta = proto::StateMeta {
            revision,
            keys: u64::try_from(rows.len()).unwrap_or(u64::MAX),
            digest: digest.to_bytes(),
            ..single_member_meta(&self.meta, name, advertise)
        };
        write_snapshot_file(&self.directory.recovery_file(), &meta, rows.into_iter().map(Ok))?;
        if let RecoverySource::Member { log, .. } = &self.source {
            log.close();
        }
        let Self {
            directory,
            _lock,
            source,
            ..
        } = self;
        drop(source);
        commit_recovery(&directory)
    }
}

/// The metadata of a state with one new member in a new cluster. Its log position is in the term before the first
/// election, like the first entry of any cluster.
fn single_member_meta(before: &proto::StateMeta, name: &str, advertise: &str) -> proto::StateMeta {
    let id = before.next_member_id.max(1);
    let index = before.applied.map_or(0, |at| at.index);
    let at = Some(proto::LogId {
        term: 0,
        leader: id,
        index,
    });
    let me = proto::Peer {
        id,
        name: name.to_owned(),
        address: advertise.to_owned(),
    };
    proto::StateMeta {
        applied: at,
        cluster_id: uuid::Uuid::new_v4().to_string(),
        membership: Some(proto::StoredMembership {
            at,
            membership: Some(proto::Membership {
                voters: vec![proto::VoterSet { ids: vec![id] }],
                peers: vec![me],
            }),
        }),
        next_member_id: id + 1,
        allotted: Vec::new(),
        progress: Vec::new(),
        ..before.clone()
    }
}

/// Opens the store and applies every entry of the log.
async fn replay_log(directory: &DataDirectory, limits: KvLimits) -> Result<(LogStore, AppliedState), RecoverError> {
    let failed = |error: &dyn std::fmt::Display| RecoverError::Replay {
        reason: error.to_string(),
    };
    let mut log = LogStore::open(LogOptions::new(directory.log_dir(), directory.watermark_file()))?;
    let log_state = log.get_log_state().await.map_err(|error| failed(&error))?;
    let extent = state::LogExtent {
        purged: log_state.last_purged_log_id,
        last: log_state.last_log_id,
    };
    let options = StateOptions {
        directory: directory.root().to_owned(),
        limits,
        flush: state::FlushLimits::default(),
    };
    let metrics = Arc::new(Metrics::default());
    let state::OpenedState { mut machine, state, .. } = state::open(&options, extent, Arc::clone(&metrics.state))?;
    let end = log_state.last_log_id.map_or(0, |last| last.index + 1);
    let mut next = state.last_entry_boundary().applied.map_or(0, |at| at.index + 1);
    while next < end {
        let upto = end.min(next + REPLAY_BATCH_SIZE);
        let entries = log
            .try_get_log_entries(next..upto)
            .await
            .map_err(|error| failed(&error))?;
        let Some(last) = entries.last() else {
            return Err(failed(&format!("entry {next} is missing")));
        };
        next = last.log_id.index + 1;
        for entry in entries {
            machine.apply_entry(entry).await.map_err(|error| failed(&error))?;
        }
    }
    Ok((log, state))
}

async fn is_reachable(address: &str, options: &transport::ConnectOptions, cluster_id: &str) -> bool {
    let Ok(channel) = transport::connect(address, options) else {
        return false;
    };
    let mut client = ClusterClient::new(channel);
    let status = tokio::time::timeout(PROBE_TIMEOUT, client.status(proto::StatusRequest {})).await;
    // A member that is still opening its store reports no cluster id, but it is running.
    matches!(status, Ok(Ok(status)) if ["", cluster_id].contains(&status.get_ref().cluster_id.as_str()))
}

/// Replaces the old cluster by the new one. The old cluster cannot be resumed after this point.
fn commit_recovery(directory: &DataDirectory) -> Result<String, RecoverError> {
    let recovered = directory.recovery_file();
    let file = SnapshotFile::open_checked(&recovered)?;
    let membership = file.membership().map_err(|error| RecoverError::Members {
        reason: error.to_string(),
    })?;
    let own = membership.membership().voter_ids().next();
    let identity = MemberIdentity {
        cluster_id: file.meta.cluster_id.clone(),
        member_id: own.ok_or_else(|| RecoverError::Members {
            reason: "no voters".to_owned(),
        })?,
        wants_vote: false,
        replaces: None,
        founded: true,
    };
    let io = |source| {
        RecoverError::from(DirectoryError::Io {
            path: recovered.clone(),
            source,
        })
    };
    // Write the new id first: without its log, the new member has promised nothing to anyone.
    identity::write_checksummed(&directory.identity_file(), &identity)?;
    let aside = directory.quarantine()?;
    tracing::info!(aside = %aside.display(), "moved the old cluster's store aside");
    // The addresses of the lost members are no longer useful.
    let _ = std::fs::remove_file(directory.peers_file());
    let snapshots = directory.root().join("snapshots");
    std::fs::create_dir_all(&snapshots).map_err(io)?;
    std::fs::rename(&recovered, SnapshotStore::snapshot_path(&snapshots, &file.meta)).map_err(io)?;
    files::sync_directory(&snapshots).map_err(io)?;
    files::sync_directory(directory.root()).map_err(io)?;
    Ok(identity.cluster_id)
}
