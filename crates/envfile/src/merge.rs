//! Combines the fields of a VM with those of its template and the defaults.

use std::collections::BTreeMap;

use crate::yaml::{TreeEntry, TreeValue, YamlTree};

/// Sets of mutually exclusive fields.
pub const EXCLUSIVE_FIELDS: [&[&str]; 2] = [&["named", "bridge", "user"], &["volume", "path"]];
/// A map whose keys the user chooses.
pub const LABELS_FIELD: &str = "labels";

/// Groups are combined, and everything else is replaced. `name` is that of the field which both trees are the value of.
pub fn merge_trees(name: &str, base: YamlTree, top: YamlTree) -> YamlTree {
    let value = match (base.value, top.value) {
        (TreeValue::Map(below), TreeValue::Map(above)) => TreeValue::Map(merge_entries(name, below, above)),
        (_, value) => value,
    };
    YamlTree { at: top.at, value }
}

/// An entry that both groups have keeps its position, and the others follow.
fn merge_entries(group: &str, below: Vec<TreeEntry>, above: Vec<TreeEntry>) -> Vec<TreeEntry> {
    let mut positions = BTreeMap::new();
    for (position, entry) in below.iter().enumerate() {
        positions.entry(entry.name.clone()).or_insert(position);
    }
    // `None`: an alternative has replaced it.
    let mut merged: Vec<Option<TreeEntry>> = below.into_iter().map(Some).collect();
    for mut entry in above {
        if group != LABELS_FIELD {
            for position in alternatives(&entry.name).filter_map(|name| positions.remove(name)) {
                merged[position] = None;
            }
        }
        let position = *positions.entry(entry.name.clone()).or_insert_with(|| {
            merged.push(None);
            merged.len() - 1
        });
        if let Some(known) = merged[position].take() {
            entry.tree = merge_trees(&entry.name, known.tree, entry.tree);
        }
        merged[position] = Some(entry);
    }
    merged.into_iter().flatten().collect()
}

/// The fields that this one excludes.
fn alternatives(field: &str) -> impl Iterator<Item = &'static str> {
    let choices = EXCLUSIVE_FIELDS
        .into_iter()
        .filter(move |choice| choice.contains(&field));
    choices.flatten().copied().filter(move |other| *other != field)
}
