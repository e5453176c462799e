//! The points at which a state may be stored: after a whole entry, never within one.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use super::row::StateDigest;
use crate::codec;
use crate::kv::Revision;
use crate::proto;
use crate::types::{LogId, MemberId, StoredMembership};

/// The rarely changing part of a state, shared between boundaries.
#[derive(Debug, Clone, Default)]
pub struct ClusterMeta {
    pub cluster_id: String,
    pub feature_level: u32,
    pub next_member_id: u64,
    /// The most recently allocated member ids, by request.
    pub allocated_ids: VecDeque<(String, u64)>,
    pub membership: StoredMembership,
}

/// The metadata of a state after a whole entry.
#[derive(Debug, Clone, Default)]
pub struct EntryBoundary {
    pub applied: Option<LogId>,
    pub revision: Revision,
    pub keys: u64,
    pub digest: StateDigest,
    pub settings: Arc<ClusterMeta>,
    /// How far each voter had synced the log at least, according to the records in the log.
    pub progress: Arc<[(MemberId, LogId)]>,
}

impl EntryBoundary {
    /// Merges the sync positions of members that an entry reports. A new leader knows less than its predecessor.
    pub fn merge_sync_positions(&mut self, reported: Vec<proto::Progress>) {
        if reported.is_empty() {
            return;
        }
        let mut known: BTreeMap<MemberId, LogId> = self.progress.iter().copied().collect();
        for proto::Progress { member, synced } in reported {
            let synced = LogId::from(synced.unwrap_or_default());
            let known = known.entry(member).or_insert(synced);
            *known = synced.max(*known);
        }
        self.progress = known.into_iter().collect();
        self.retain_voter_progress();
    }

    /// Drops the positions of members without a vote, since they cannot cause lost data. With two voters no position is
    /// needed either, because the other voter has everything that was ever acknowledged.
    pub fn retain_voter_progress(&mut self) {
        let voters: BTreeSet<MemberId> = self.settings.membership.voter_ids().collect();
        let counts = |(member, _): &(MemberId, LogId)| voters.len() > 2 && voters.contains(member);
        if !self.progress.iter().all(counts) {
            self.progress = self.progress.iter().copied().filter(counts).collect();
        }
    }

    pub fn to_meta(&self) -> proto::StateMeta {
        proto::StateMeta {
            applied: self.applied.map(proto::LogId::from),
            revision: self.revision,
            membership: Some((&self.settings.membership).into()),
            cluster_id: self.settings.cluster_id.clone(),
            feature_level: self.settings.feature_level,
            next_member_id: self.settings.next_member_id,
            keys: self.keys,
            digest: self.digest.to_bytes(),
            allotted: self
                .settings
                .allocated_ids
                .iter()
                .map(|(request_id, member_id)| proto::Allotted {
                    request_id: request_id.clone(),
                    member_id: *member_id,
                })
                .collect(),
            progress: self
                .progress
                .iter()
                .map(|(member, synced)| proto::Progress {
                    member: *member,
                    synced: Some((*synced).into()),
                })
                .collect(),
        }
    }

    pub fn from_meta(meta: proto::StateMeta) -> Result<Self, codec::CodecError> {
        let membership = meta
            .membership
            .map(StoredMembership::try_from)
            .transpose()?
            .unwrap_or_default();
        let progress = meta.progress.into_iter();
        let progress = progress.map(|it| (it.member, LogId::from(it.synced.unwrap_or_default())));
        let progress = progress.collect();
        Ok(Self {
            applied: meta.applied.map(LogId::from),
            revision: meta.revision,
            keys: meta.keys,
            digest: StateDigest::from_bytes(&meta.digest).ok_or(codec::CodecError::Missing {
                message: "a state record",
                field: "16-byte digest",
            })?,
            settings: Arc::new(ClusterMeta {
                cluster_id: meta.cluster_id,
                feature_level: meta.feature_level,
                next_member_id: meta.next_member_id,
                allocated_ids: meta.allotted.into_iter().map(|a| (a.request_id, a.member_id)).collect(),
                membership,
            }),
            progress,
        })
    }
}
