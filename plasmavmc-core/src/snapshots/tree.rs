//! The layers of one disk on one host. They form a tree, because a revert keeps the later snapshots.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_types::OperationId;

use super::seals::TrustedSeals;

/// The tag of the layer that the guest writes.
pub const ACTIVE: &str = "";

/// Maps the tag of each layer to the tag of its backing layer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LayerTree(pub BTreeMap<String, Option<String>>);

/// The changes between two seals, which a replica receives as one layer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LayerTransfer {
    pub seal: OperationId,
    /// The replica has this seal. `None`: the changes apply to the disk's image, or to an empty disk.
    pub base: Option<OperationId>,
    /// The sender's layers with these changes, newest first.
    pub tags: Vec<String>,
}

impl LayerTree {
    /// A layer and its backing layers. Empty if one is missing, or if they form a cycle.
    pub fn chain(&self, tag: &str) -> Vec<&str> {
        let mut chain = Vec::new();
        let mut next = Some(tag);
        while let Some(tag) = next {
            let Some((tag, backing)) = self.0.get_key_value(tag).filter(|_| chain.len() < self.0.len()) else {
                return Vec::new();
            };
            chain.push(tag.as_str());
            next = backing.as_deref();
        }
        chain
    }

    /// The sealed layers that can be opened. Each comes after its backing layers.
    pub fn sealed_tags(&self) -> Vec<&str> {
        let tags = self.0.keys().map(|tag| (self.chain(tag).len(), tag.as_str()));
        let sorted: BTreeSet<_> = tags.filter(|(depth, tag)| *depth > 0 && *tag != ACTIVE).collect();
        sorted.into_iter().map(|(_, tag)| tag).collect()
    }

    /// The tag under which a seal can be read here.
    pub fn find<'a>(&self, trusted: &'a TrustedSeals, seal: OperationId) -> Option<&'a str> {
        let mut tags = trusted.tags.iter().filter(|(_, id)| **id == seal);
        tags.find_map(|(tag, _)| (!self.chain(tag).is_empty()).then_some(tag.as_str()))
    }

    /// The seals that can be read here.
    pub fn seals(&self, trusted: &TrustedSeals) -> BTreeSet<OperationId> {
        let seals = trusted.tags.values().copied();
        seals.filter(|seal| self.find(trusted, *seal).is_some()).collect()
    }

    /// The next transfer to a replica that has the seals `remote`. It needs the newest seal and all snapshots.
    pub fn next_transfer(&self, trusted: &TrustedSeals, remote: &BTreeSet<OperationId>) -> Option<LayerTransfer> {
        let seal_of = |tag: &str| trusted.tags.get(tag).copied();
        let snapshots = trusted.snapshots.iter().filter_map(|seal| self.find(trusted, *seal));
        std::iter::once(ACTIVE).chain(snapshots).find_map(|head| {
            let chain = self.chain(head);
            let common = chain
                .iter()
                .position(|tag| seal_of(tag).is_some_and(|seal| remote.contains(&seal)));
            let missing = &chain[..common.unwrap_or(chain.len())];
            let oldest = missing.iter().rposition(|tag| seal_of(tag).is_some())?;
            Some(LayerTransfer {
                seal: seal_of(missing[oldest])?,
                base: common.and_then(|index| seal_of(chain[index])),
                tags: missing[oldest..].iter().map(|tag| (*tag).to_owned()).collect(),
            })
        })
    }

    /// The tags of each layer that a replica without any seal would receive. The last has what is not sealed yet.
    pub fn whole_transfers(&self, trusted: &TrustedSeals) -> Vec<Vec<String>> {
        let (mut remote, mut all) = (BTreeSet::new(), Vec::new());
        while let Some(transfer) = self.next_transfer(trusted, &remote) {
            remote.insert(transfer.seal);
            all.push(transfer.tags);
        }
        let chain = self.chain(ACTIVE).into_iter().map(str::to_owned);
        all.push(chain.take_while(|tag| !trusted.tags.contains_key(tag)).collect());
        all
    }

    /// The seals of the active chain that a resync needs: the newest that the replica has, the next, and the newest of all.
    pub fn resync_seals(&self, trusted: &TrustedSeals, remote: &BTreeSet<OperationId>) -> Vec<OperationId> {
        let seals: Vec<_> = self
            .chain(ACTIVE)
            .into_iter()
            .filter_map(|tag| trusted.tags.get(tag))
            .collect();
        let common = seals
            .iter()
            .position(|seal| remote.contains(seal))
            .unwrap_or(seals.len());
        [common, common.saturating_sub(1), 0]
            .into_iter()
            .filter_map(|index| seals.get(index).copied().copied())
            .collect()
    }

    /// The layers in which two layers can differ. `None`: they have no common ancestor.
    pub fn difference(&self, one: &str, other: &str) -> Option<Vec<&str>> {
        let (one, other) = (self.chain(one), self.chain(other));
        let common = *one.iter().find(|tag| other.contains(tag))?;
        let branches = [one, other].into_iter();
        Some(
            branches
                .flat_map(|chain| chain.into_iter().take_while(|tag| *tag != common))
                .collect(),
        )
    }

    /// The layers that back more than one other. A merge into them would corrupt the other branch.
    pub fn branch_points(&self) -> BTreeSet<String> {
        let mut seen = BTreeSet::new();
        self.0
            .values()
            .flatten()
            .filter(|tag| !seen.insert(*tag))
            .cloned()
            .collect()
    }

    /// Whether a snapshot has a layer here, but cannot be read. Nobody knows which other layers it needs.
    fn has_damaged_snapshot(&self, trusted: &TrustedSeals) -> bool {
        trusted.tags.iter().any(|(tag, seal)| {
            self.0.contains_key(tag) && trusted.snapshots.contains(seal) && self.find(trusted, *seal).is_none()
        })
    }

    /// The layers that can be deleted. None can while the active chain or a snapshot is damaged.
    pub fn unused(&self, trusted: &TrustedSeals) -> Vec<&str> {
        let mut used = self.chain(ACTIVE);
        if used.is_empty() || self.has_damaged_snapshot(trusted) {
            return Vec::new();
        }
        for (tag, seal) in &trusted.tags {
            let is_backup_base = trusted.backups.contains(seal) && self.difference(tag, ACTIVE).is_some();
            if is_backup_base || trusted.snapshots.contains(seal) || trusted.checkpoints.contains(seal) {
                used.extend(self.chain(tag));
            }
        }
        self.0
            .keys()
            .map(String::as_str)
            .filter(|tag| !used.contains(tag))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seal(number: u128) -> OperationId {
        OperationId::from_uuid(uuid::Uuid::from_u128(number))
    }

    /// Reverted from 3 to 1. Nobody keeps `x` and `y`.
    fn reverted() -> (LayerTree, TrustedSeals) {
        let backing = [
            (ACTIVE, "4"),
            ("4", "x"),
            ("x", "1"),
            ("y", "3"),
            ("3", "2"),
            ("2", "1"),
        ];
        let mut tree = LayerTree(
            backing
                .map(|(tag, below)| (tag.to_owned(), Some(below.to_owned())))
                .into(),
        );
        tree.0.insert("1".to_owned(), None);
        let trusted = TrustedSeals {
            tags: (1..=4).map(|number| (number.to_string(), seal(number))).collect(),
            snapshots: vec![seal(1), seal(2)],
            backups: vec![seal(3)],
            checkpoints: vec![seal(4)],
        };
        (tree, trusted)
    }

    #[test]
    fn a_replica_gets_what_lies_above_the_common_ancestor_and_every_snapshot() {
        let (tree, trusted) = reverted();
        let mut remote = BTreeSet::from([seal(1)]);
        for tags in [vec!["4", "x"], vec!["2"]] {
            let transfer = tree.next_transfer(&trusted, &remote).unwrap();
            assert_eq!(transfer.base, Some(seal(1)));
            assert_eq!(transfer.tags, tags);
            remote.insert(transfer.seal);
        }
        assert_eq!(tree.next_transfer(&trusted, &remote), None);
    }

    #[test]
    fn an_empty_replica_gets_the_layers_between_two_seals_as_one() {
        let (tree, mut trusted) = reverted();
        trusted.tags.remove("4");
        assert_eq!(
            tree.whole_transfers(&trusted),
            [vec!["1"], vec!["2"], vec![ACTIVE, "4", "x"]]
        );
    }

    #[test]
    fn branches_stay_for_snapshots_and_incremental_backups() {
        let (tree, trusted) = reverted();
        assert_eq!(tree.unused(&trusted), ["y"]);
        assert_eq!(tree.branch_points(), ["1".to_owned()].into());
        assert_eq!(tree.difference("4", "3").unwrap(), ["4", "x", "3", "2"]);
    }

    #[test]
    fn a_snapshot_without_a_header_keeps_the_layers_below_it_until_it_is_deleted() {
        let (mut tree, mut trusted) = reverted();
        (trusted.snapshots, trusted.backups) = (vec![seal(3)], Vec::new());
        tree.0.insert("3".to_owned(), Some("3".to_owned()));
        assert!(tree.unused(&trusted).is_empty());
        trusted.snapshots.clear();
        assert_eq!(tree.unused(&trusted), ["2", "3", "y"]);
    }

    #[test]
    fn a_damaged_chain_offers_no_seal_and_loses_no_layer() {
        for below in ["missing", "4"] {
            let (mut tree, trusted) = reverted();
            tree.0.insert("1".to_owned(), Some(below.to_owned()));
            assert!(tree.seals(&trusted).is_empty() && tree.unused(&trusted).is_empty());
        }
    }
}
