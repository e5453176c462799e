//! The files of sealed layers: their data, page caches and checksums, and how they rot.
//!
//! Rot changes no value, only marks it. So the ledger of writes needs no excuses, and each mark can be followed.

use std::collections::{BTreeMap, BTreeSet};

use plasmavmc_core::disks::compare::LOST;
use plasmavmc_core::disks::{Checksums, DiskFiles, LayerFile, Table};
use plasmavmc_core::snapshots::seals::TrustedSeals;
use plasmavmc_core::snapshots::tree::{ACTIVE, LayerTree};
use plasmavmc_types::ShortName;

use super::BLOCKS_PER_VM;
use super::storage::ReplicaFile;

/// Four of them are enough for a checkpoint when space is short.
pub(super) const BLOCK_BYTES: u64 = 5 << 20;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Block {
    pub value: u64,
    pub is_rotten: bool,
}

impl Block {
    pub fn checksum(self) -> u64 {
        self.value << 2 | u64::from(self.is_rotten) << 1 | 1
    }
}

/// By the number of the block.
pub(super) type Blocks = BTreeMap<u64, Block>;

#[derive(Debug, Clone, Default)]
pub(super) struct Layer {
    pub cached: Blocks,
    pub durable: Blocks,
    pub table: Option<(Table, Checksums)>,
    /// What the sender of this layer has called damaged.
    pub lost: BTreeSet<u64>,
    pub suspects: BTreeSet<u64>,
    /// What the guest had written when it was sealed. Only the checker knows this.
    pub sealed_values: [u64; BLOCKS_PER_VM],
    /// Whether its host has tried to compare it.
    pub was_offered: bool,
}

/// The sealed layers of one replica.
#[derive(Debug, Clone)]
pub(super) struct SealedLayers {
    pub tree: LayerTree,
    pub files: BTreeMap<String, Layer>,
    /// The values that were written beside rot, which QEMU has copied up.
    copied_up: BTreeSet<u64>,
    pub active_suspects: BTreeSet<u64>,
    /// A seal that the primary no longer waits for. It happens after the next write.
    pub late_seal: Option<String>,
}

impl Default for SealedLayers {
    fn default() -> Self {
        Self {
            tree: LayerTree([(ACTIVE.to_owned(), None)].into()),
            files: BTreeMap::new(),
            copied_up: BTreeSet::new(),
            active_suspects: BTreeSet::new(),
            late_seal: None,
        }
    }
}

pub(super) fn disk_name() -> ShortName {
    ShortName::new("root").expect("it is a valid name")
}

impl SealedLayers {
    /// The sealed ones of a layer and its backing layers.
    pub fn chain(&self, tag: &str) -> impl Iterator<Item = &Layer> {
        self.tree.chain(tag).into_iter().filter_map(|tag| self.files.get(tag))
    }

    pub fn read(&self, tag: &str, block: u64) -> Block {
        self.chain(tag)
            .find_map(|layer| layer.cached.get(&block).copied())
            .unwrap_or_default()
    }

    /// What the disk has of a seal.
    pub fn durable_values(&self, tag: &str) -> [u64; BLOCKS_PER_VM] {
        let read = |block| {
            self.chain(tag)
                .find_map(|layer| Some(layer.durable.get(&(block as u64))?.value))
        };
        std::array::from_fn(|block| read(block).unwrap_or(0))
    }

    /// The checksum of a block in some adjacent layers, unless the one that has it has no table.
    pub fn expected<'a>(mut layers: impl Iterator<Item = &'a Layer>, block: u64) -> Option<u64> {
        let entry = |layer: &Layer| match &layer.table {
            Some((_, entries)) => entries.get(&block).map(|entry| Some(*entry)),
            None => layer.cached.contains_key(&block).then_some(None),
        };
        layers.find_map(entry).flatten()
    }

    pub fn is_suspect(&self, tag: &str, block: u64) -> bool {
        let is_damaged = |below: &&str| {
            let entry = self.files.get(*below).and_then(|it| it.table.as_ref()?.1.get(&block));
            entry.is_some_and(|entry| self.read(below, block).checksum() != *entry)
        };
        self.chain(tag).any(|layer| layer.suspects.contains(&block))
            || self.tree.chain(tag).iter().skip(1).any(is_damaged)
    }

    pub fn find_block(&self, block: u64, checksum: u64) -> Option<Block> {
        let mut all = self
            .files
            .values()
            .filter_map(|layer| layer.cached.get(&block).copied());
        all.find(|it| it.checksum() == checksum)
    }

    pub fn record_checksums(&mut self, tag: &str, id: u64) -> Option<()> {
        let layer = self.files.get_mut(tag)?;
        let entry = |(block, data): (&u64, &Block)| {
            (
                *block,
                if layer.lost.contains(block) {
                    LOST
                } else {
                    data.checksum()
                },
            )
        };
        layer.table = Some((
            Table { id, is_compared: false },
            layer.cached.iter().map(entry).collect(),
        ));
        Some(())
    }

    pub fn remove_unused(&mut self, trusted: &TrustedSeals) {
        for tag in self.tree.clone().unused(trusted) {
            self.tree.0.remove(tag);
            self.files.remove(tag);
        }
    }

    pub fn lose_page_cache(&mut self) {
        self.files
            .values_mut()
            .for_each(|layer| layer.cached.clone_from(&layer.durable));
    }
}

impl ReplicaFile {
    /// What the guest reads.
    pub fn read(&self, block: usize) -> Block {
        let (value, below) = (self.cached[block], self.layers.read(ACTIVE, block as u64));
        let is_rotten = if below.value == value {
            below.is_rotten
        } else {
            self.layers.copied_up.contains(&value)
        };
        Block { value, is_rotten }
    }

    /// Even values stand for writes of a part of the block.
    pub fn write(&mut self, block: usize, value: u64, may_have_rot: bool) {
        if may_have_rot && value.is_multiple_of(2) && self.read(block).is_rotten {
            self.layers.copied_up.insert(value);
        }
        self.cached[block] = value;
    }

    fn active_blocks(&self) -> Blocks {
        let is_written = |block: &usize| self.cached[*block] != self.layers.read(ACTIVE, *block as u64).value;
        (0..BLOCKS_PER_VM)
            .filter(is_written)
            .map(|block| (block as u64, self.read(block)))
            .collect()
    }

    pub fn seal(&mut self, tag: String) {
        self.durable = self.cached;
        let layer = Layer {
            cached: self.active_blocks(),
            durable: self.active_blocks(),
            suspects: std::mem::take(&mut self.layers.active_suspects),
            sealed_values: self.cached,
            ..Layer::default()
        };
        let below = self
            .layers
            .tree
            .0
            .insert(ACTIVE.to_owned(), Some(tag.clone()))
            .flatten();
        self.layers.tree.0.insert(tag.clone(), below);
        self.layers.files.insert(tag, layer);
    }

    /// The guest now writes to an empty overlay on this layer.
    pub fn switch_to(&mut self, tag: String) {
        self.layers.tree.0.insert(ACTIVE.to_owned(), Some(tag));
        self.layers.copied_up.clear();
        self.layers.active_suspects.clear();
    }

    pub fn inspect(&self, headroom_bytes: u64, linked: &BTreeSet<String>) -> DiskFiles {
        let file = |tag: &str, blocks: usize, table| LayerFile {
            used_bytes: blocks as u64 * BLOCK_BYTES,
            cluster_bytes: blocks as u64 * BLOCK_BYTES,
            has_other_link: linked.contains(tag),
            table,
        };
        let sealed = self.layers.files.iter();
        let sealed = sealed.map(|(tag, it)| {
            (
                tag.clone(),
                file(tag, it.cached.len(), it.table.as_ref().map(|it| it.0)),
            )
        });
        DiskFiles {
            name: disk_name(),
            tree: self.layers.tree.clone(),
            layers: sealed
                .chain([(ACTIVE.to_owned(), file(ACTIVE, self.active_blocks().len(), None))])
                .collect(),
            headroom_bytes,
        }
    }

    /// Lets a block rot that the guest reads from a layer with checksums. Returns whether there is one.
    pub fn rot(&mut self, first: usize) -> bool {
        let mut blocks = (first..first + BLOCKS_PER_VM).map(|block| (block % BLOCKS_PER_VM) as u64);
        let found = blocks.find_map(|block| {
            let chain = self.layers.tree.chain(ACTIVE).into_iter();
            let mut files = chain.filter_map(|tag| Some((tag, self.layers.files.get(tag)?)));
            let (tag, layer) = files.find(|(_, layer)| layer.cached.contains_key(&block))?;
            let is_read = layer.cached[&block].value == self.cached[block as usize];
            (is_read && layer.table.is_some()).then(|| (tag.to_owned(), block))
        });
        let Some((layer, block)) = found.and_then(|(tag, block)| Some((self.layers.files.get_mut(&tag)?, block)))
        else {
            return false;
        };
        for blocks in [&mut layer.cached, &mut layer.durable] {
            blocks.entry(block).and_modify(|it| it.is_rotten = true);
        }
        true
    }

    pub fn has_rot(&self) -> bool {
        (0..BLOCKS_PER_VM).any(|block| self.read(block).is_rotten)
    }
}
