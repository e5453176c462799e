//! The type parameters of openraft: the data that log, state and replication exchange.

use std::fmt;
use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
/// Needed to read a [`RaftStatus`].
pub use openraft::rt::WatchReceiver;
use openraft::type_config::alias;

use crate::kv::{MembershipId, TxnResult};
use crate::proto;

/// The id of a member. It is never reused, not even for the same machine.
pub type MemberId = u64;

/// The name and address of a member.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Peer {
    pub name: String,
    /// `host:port`; the host may be a name, an IPv4 or a bracketed IPv6 address.
    pub address: String,
}

/// An encoded `CommandBatch`. The proposer encodes it once; the log and the network do not decode it.
#[derive(Clone, PartialEq, Eq)]
pub struct EncodedCommands(pub Bytes);

impl fmt::Debug for EncodedCommands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for EncodedCommands {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Commands({} bytes)", self.0.len())
    }
}

/// The result of one command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CommandResult {
    Txn(TxnResult),
    MemberId(u64),
    FeatureLevel(u32),
    Refused(String),
    /// This version does not know the command: every member skipped it.
    Unknown,
}

/// A complete, verified snapshot.
#[derive(Debug, Clone)]
pub struct SnapshotFile {
    pub path: PathBuf,
    pub bytes: u64,
    /// The metadata of the state, from the header.
    pub meta: proto::StateMeta,
    // Keeps the content readable after the file was unlinked.
    pub(crate) file: Arc<File>,
}

/// One result for each command of an entry. Empty for entries without commands.
pub type CommandResults = Vec<CommandResult>;

openraft::declare_raft_types!(
    /// The type parameters for openraft.
    pub TypeConfig:
        D = EncodedCommands,
        R = CommandResults,
        NodeId = MemberId,
        Node = Peer,
);

type LeaderId = openraft::impls::leader_id_adv::LeaderId<u64, MemberId>;
pub type LogId = openraft::LogId<LeaderId>;
pub type Vote = openraft::Vote<LeaderId>;
pub type Payload = openraft::EntryPayload<EncodedCommands, Membership>;
pub type Entry = openraft::Entry<LeaderId, Payload>;
pub type Membership = openraft::Membership<MemberId, Peer>;
pub type StoredMembership = openraft::StoredMembership<LeaderId, Membership>;
pub type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;
pub type Snapshot = alias::SnapshotOf<TypeConfig, SnapshotFile>;
pub type RaftStatus = openraft::RaftMetrics<TypeConfig>;

pub fn new_log_id(term: u64, leader: MemberId, index: u64) -> LogId {
    LogId::new(LeaderId { term, node_id: leader }, index)
}

pub fn membership_id(membership: &StoredMembership) -> MembershipId {
    let id = |entry: LogId| MembershipId {
        term: entry.leader_id.term,
        leader: entry.leader_id.node_id,
        index: entry.index,
    };
    membership.log_id().map(id).unwrap_or_default()
}
