//! Which cluster owns a VM in a backup repository. Only that one writes and expires its backups.
//!
//! The cluster that makes the first backup is the owner, until somebody adds a *claim*. A claim names the claims that it
//! replaces. A number would not do: whoever steals the key could use up the highest one.
//!
//! A repository has no compare-and-swap. So a cluster lists the claims again after it has written its own. Of two that
//! claim at once, at least one then sees the other, and starts nothing.
//!
//! The backup program checks the owner before it writes or expires a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{Backup, ClusterId, OperationId, ShortName, VmId};

/// The cluster that has written a backup or a claim.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Author {
    pub cluster: ClusterId,
    /// The name of one of its hosts, by which people recognise it.
    pub host: String,
}

impl fmt::Display for Author {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let host: String = self.host.chars().filter(char::is_ascii_graphic).take(64).collect();
        write!(f, "the cluster of host {host}")
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// The same for all claims that are written together.
    pub id: OperationId,
    pub vm: VmId,
    pub author: Author,
    pub at_ms: u64,
    pub replaces: BTreeSet<OperationId>,
    /// The backup that has the state of the VM, until one is made under this claim.
    pub backup: Option<String>,
    /// Whether the VM is to run from that backup.
    pub starts: bool,
    /// The author has stopped the VM for good, and any cluster may take it.
    pub is_released: bool,
}

/// What a repository contains.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    /// Oldest first, see [`Self::sort`].
    pub backups: Vec<Backup>,
    pub claims: Vec<Claim>,
    /// How many of restic's snapshots are damaged.
    pub unreadable: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner<'a> {
    pub author: &'a Author,
    pub claim: Option<&'a Claim>,
}

impl Owner<'_> {
    pub fn has_released(&self) -> bool {
        self.claim.is_some_and(|claim| claim.is_released)
    }
}

/// Completes a sentence that begins with the VM.
impl fmt::Display for Owner<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verb = if self.has_released() {
            "was handed over by"
        } else {
            "belongs to"
        };
        write!(f, "{verb} {}", self.author)
    }
}

impl Inventory {
    /// A backup from the future comes first, so that it is never taken for the newest one.
    pub fn sort(&mut self, now_ms: u64) {
        self.backups
            .sort_by_key(|it| (!it.is_from_the_future(now_ms), it.sequence, it.state_at_ms()));
    }

    /// If a forger has used up the numbers, all later backups share the highest one, and their times decide.
    pub fn next_sequence(&self) -> u64 {
        let highest = self.backups.iter().map(|it| it.sequence).max();
        highest.unwrap_or(0).saturating_add(1)
    }

    pub fn claims_of(&self, vm: VmId) -> impl Iterator<Item = &Claim> {
        self.claims.iter().filter(move |claim| claim.vm == vm)
    }

    /// None for a VM without backups, and several if they are rivals.
    pub fn owners(&self, vm: VmId) -> Vec<Owner<'_>> {
        let replaced: BTreeSet<_> = self.claims_of(vm).flat_map(|claim| &claim.replaces).collect();
        let current = Vec::from_iter(self.claims_of(vm).filter(|claim| !replaced.contains(&claim.id)));
        // The file of a claim may be lost. Its backups still show that somebody has taken the VM.
        let is_lost = |id: OperationId| !replaced.contains(&id) && current.iter().all(|claim| claim.id != id);
        let unclaimed = self
            .backups
            .iter()
            .filter(|it| it.vm == vm && (current.is_empty() || it.claim.is_some_and(is_lost)));
        let authors: BTreeMap<_, _> = unclaimed
            .filter_map(|it| it.author.as_ref())
            .map(|it| (it.cluster, it))
            .collect();
        let claimed = current.into_iter().map(|claim| Owner {
            author: &claim.author,
            claim: Some(claim),
        });
        claimed
            .chain(authors.into_values().map(|author| Owner { author, claim: None }))
            .collect()
    }

    /// All claims on a VM of which there is a trace.
    pub fn claim_ids(&self, vm: VmId) -> BTreeSet<OperationId> {
        let used = self.backups.iter().filter(|it| it.vm == vm).filter_map(|it| it.claim);
        self.claims_of(vm).map(|claim| claim.id).chain(used).collect()
    }

    /// What keeps a cluster from treating a VM as its own.
    pub fn other_owner(&self, vm: VmId, cluster: ClusterId) -> Option<Owner<'_>> {
        let others = self
            .owners(vm)
            .into_iter()
            .filter(|it| it.author.cluster != cluster || it.has_released());
        others.min_by_key(Owner::has_released)
    }

    /// An owner of whom the author of this claim did not know.
    pub fn rival(&self, claim: &Claim) -> Option<Owner<'_>> {
        let is_unknown = |other: &Claim| other.id != claim.id && !claim.replaces.contains(&other.id);
        self.owners(claim.vm)
            .into_iter()
            .find(|owner| owner.claim.is_some_and(is_unknown))
    }

    /// The claim under which new backups of a VM are made.
    pub fn current_claim(&self, vm: VmId) -> Option<&Claim> {
        self.owners(vm)
            .into_iter()
            .filter_map(|owner| owner.claim)
            .max_by_key(|claim| (claim.at_ms, claim.id))
    }
}

/// A VM that has this does not run in this cluster, because it may run in another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteTransfer {
    pub target: ShortName,
    /// It runs again if this cluster reclaims it.
    pub was_running: bool,
    pub state: TransferState,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TransferState {
    /// It is off. Any backup after this one has all its data.
    Leaving {
        earlier_backup: Option<String>,
    },
    /// The claim that releases it may be in the repository.
    Releasing {
        claim: OperationId,
        backup: String,
    },
    HandedOver,
    /// Another cluster has taken it without asking.
    Lost {
        why: String,
    },
    /// Its disks are outdated until this backup replaces them.
    Returning {
        backup: String,
    },
}

/// Completes a sentence that begins with the VM.
impl fmt::Display for SiteTransfer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let target = &self.target;
        match &self.state {
            TransferState::Leaving { .. } | TransferState::Releasing { .. } => {
                write!(f, "is being handed over through backup target {target}")
            }
            TransferState::HandedOver => write!(f, "was handed over through backup target {target}"),
            TransferState::Lost { why } => write!(f, "was taken over through backup target {target} ({why})"),
            TransferState::Returning { .. } => write!(f, "is being taken back through backup target {target}"),
        }
    }
}
