//! Every acknowledged write of a store with a single writer.

use std::collections::BTreeMap;

use chainfire::kv::{Key, KeyValue, Revision, Value};

/// Every acknowledged write, by revision. With a single writer, this is the complete history.
#[derive(Debug, Default)]
pub struct AckedWrites {
    pub made: BTreeMap<Revision, (Key, Value)>,
}

impl AckedWrites {
    pub fn last_revision(&self) -> Revision {
        self.made.keys().next_back().copied().unwrap_or(0)
    }

    pub fn last_change(&self, key: &Key) -> Revision {
        let mut changes = self.made.iter().rev();
        changes
            .find(|(_, (changed, _))| changed == key)
            .map_or(0, |(at, _)| *at)
    }

    /// What a listing at a revision must show, as key, value and revision.
    fn state_at(&self, revision: Revision) -> BTreeMap<&Key, (&Value, Revision)> {
        let made = self.made.range(..=revision);
        made.map(|(at, (key, value))| (key, (value, *at))).collect()
    }

    /// Describes what is wrong with a listing, if anything.
    pub fn listing_mismatch(&self, revision: Revision, rows: &[KeyValue]) -> Option<String> {
        let right = self.state_at(revision);
        let shown: BTreeMap<&Key, (&Value, Revision)> = rows
            .iter()
            .map(|row| (&row.key, (&row.value, row.mod_revision)))
            .collect();
        let wrong = right.iter().find(|(key, row)| shown.get(*key) != Some(*row));
        match wrong {
            Some((key, (_, at))) => {
                let shown = shown.get(key).map(|(_, at)| *at);
                Some(format!(
                    "at revision {revision}, {key:?} was last changed at {at}, not at {shown:?}"
                ))
            }
            None if shown.len() > right.len() => Some(format!("at revision {revision} it shows keys nobody wrote")),
            None => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_must_show_a_state_that_once_was() {
        let mut writes = AckedWrites::default();
        writes.made.insert(1, ("a".into(), "1".into()));
        writes.made.insert(2, ("b".into(), "2".into()));
        writes.made.insert(4, ("a".into(), "3".into()));
        let row = |key: &'static str, value: &'static str, at| KeyValue {
            key: key.into(),
            value: value.into(),
            create_revision: 1,
            mod_revision: at,
            version: 1,
        };
        let (first, second, third) = (row("a", "1", 1), row("b", "2", 2), row("a", "3", 4));
        assert_eq!(writes.listing_mismatch(0, &[]), None);
        assert_eq!(writes.listing_mismatch(3, &[first.clone(), second.clone()]), None);
        assert_eq!(writes.listing_mismatch(4, &[third.clone(), second.clone()]), None);
        assert!(writes.listing_mismatch(4, &[first.clone(), second.clone()]).is_some());
        assert!(writes.listing_mismatch(2, std::slice::from_ref(&first)).is_some());
        assert!(writes.listing_mismatch(1, &[first, second]).is_some());
        assert!(
            writes
                .listing_mismatch(4, &[row("a", "2", 4), row("b", "2", 2)])
                .is_some()
        );
        assert!(writes.listing_mismatch(2, &[third]).is_some());
    }
}
