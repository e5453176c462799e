//! Prepares an empty directory as a member whose state comes from a backup.

use std::path::{Path, PathBuf};

use super::directory::{DataDirectory, DirectoryError};
use super::identity::{self, IdentityError, MemberIdentity};
use crate::proto;
use crate::state::SnapshotStore;

/// The snapshot file to write the backup's rows to, and its metadata: that of a cluster with one member.
#[derive(Debug)]
pub struct PreparedRestore {
    pub snapshot: PathBuf,
    pub meta: proto::StateMeta,
}

/// Prepares the directory. It contains a usable member as soon as the snapshot file exists.
pub fn restore_directory(
    root: &Path,
    name: &str,
    advertise: &str,
    backup: &proto::StateMeta,
) -> Result<PreparedRestore, DirectoryError> {
    const ID: u64 = 1;
    let (directory, _lock) = DataDirectory::acquire(root)?;
    let cluster_id = uuid::Uuid::new_v4().to_string();
    let me = proto::Peer {
        id: ID,
        name: name.to_owned(),
        address: advertise.to_owned(),
    };
    // Use the term and id of the first future leader, so that its entries do not look older than the state.
    let at = Some(proto::LogId {
        term: 1,
        leader: ID,
        index: backup.applied.map_or(0, |at| at.index),
    });
    let meta = proto::StateMeta {
        applied: at,
        cluster_id: cluster_id.clone(),
        membership: Some(proto::StoredMembership {
            at,
            membership: Some(proto::Membership {
                voters: vec![proto::VoterSet { ids: vec![ID] }],
                peers: vec![me],
            }),
        }),
        next_member_id: backup.next_member_id.max(ID + 1),
        progress: Vec::new(),
        ..backup.clone()
    };
    let identity = MemberIdentity {
        cluster_id,
        member_id: ID,
        wants_vote: false,
        replaces: None,
        founded: true,
    };
    identity::write(&directory.identity(), &identity).map_err(|error| match error {
        IdentityError::Io { path, source } => DirectoryError::Io { path, source },
        IdentityError::Damaged { path } => DirectoryError::Format { path },
    })?;
    let snapshots = root.join("snapshots");
    std::fs::create_dir_all(&snapshots).map_err(|source| DirectoryError::Io {
        path: snapshots.clone(),
        source,
    })?;
    Ok(PreparedRestore {
        snapshot: SnapshotStore::snapshot_path(&snapshots, &meta),
        meta,
    })
}
