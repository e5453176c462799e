use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

type Rows = BTreeMap<Key, Row>;

/// A window and its expected content at each revision.
struct WindowFixture {
    window: HistoryWindow,
    history: Vec<Rows>,
    begun: Option<FlushStep>,
    stored: bool,
    _directory: tempfile::TempDir,
}

impl WindowFixture {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let base = Arc::new(BaseTree::open(directory.path()).unwrap());
        Self {
            window: HistoryWindow::new(base, EntryBoundary::default()),
            history: vec![Rows::new()],
            begun: None,
            stored: false,
            _directory: directory,
        }
    }

    fn change(&mut self, changes: &BTreeMap<u8, bool>) {
        let revision = self.window.revision() + 1;
        let mut rows = self.history.last().unwrap().clone();
        let mut changed = Vec::new();
        for (number, put) in changes {
            let key = key(*number);
            let before = self.window.get(&key).unwrap();
            if !put && before.is_none() {
                continue;
            }
            let row = put.then(|| Row {
                create_revision: before.as_ref().map_or(revision, |before| before.create_revision),
                mod_revision: revision,
                version: before.map_or(0, |before| before.version) + 1,
                value: vec![*number; 10].into(),
            });
            match &row {
                Some(row) => rows.insert(key.clone(), row.clone()),
                None => rows.remove(&key),
            };
            changed.push((key, row));
        }
        if changed.is_empty() {
            return;
        }
        self.window.push_revision(revision, changed);
        self.window.finish_log_entry(EntryBoundary {
            revision,
            ..EntryBoundary::default()
        });
        self.history.push(rows);
    }

    /// Runs the next of the three steps of a flush, so that other operations can happen in between.
    fn flush_on(&mut self, max_rows: usize) {
        match &self.begun {
            None => self.begun = self.window.begin_flush(max_rows, 0),
            Some(flush) if !self.stored => {
                flush.base.write(&flush.rows, Some(&flush.target.to_meta())).unwrap();
                self.stored = true;
            }
            Some(flush) => {
                self.window.finish_flush(flush);
                (self.begun, self.stored) = (None, false);
            }
        }
    }

    fn check(&self) {
        for revision in self.window.floor()..=self.window.revision() {
            let expected = &self.history[usize::try_from(revision).unwrap()];
            for limit in [3, 100] {
                assert_eq!(&self.all(revision, limit), expected, "at revision {revision}");
            }
        }
        let now = self.history.last().unwrap();
        for number in 0..20 {
            let key = key(number);
            assert_eq!(self.window.get(&key).unwrap().as_ref(), now.get(&key));
        }
    }

    /// Reads everything at a revision, `limit` keys at a time.
    fn all(&self, revision: Revision, limit: usize) -> Rows {
        let mut all = Rows::new();
        let mut after = Key::new();
        loop {
            let (rows, more) = self.window.scan(b"", &after, None, revision, limit).unwrap();
            for (key, row) in rows {
                assert!(all.last_key_value().is_none_or(|(last, _)| *last < key), "out of order");
                all.insert(key, row);
            }
            match more {
                Some(last) => after = last,
                None => return all,
            }
        }
    }
}

fn key(number: u8) -> Key {
    format!("k{number:02}").into()
}

#[derive(Debug, Clone)]
enum WindowOp {
    Change(BTreeMap<u8, bool>),
    Flush(usize),
}

fn act() -> impl Strategy<Value = WindowOp> {
    prop_oneof![
        prop::collection::btree_map(0..20_u8, prop::bool::weighted(0.6), 1..5).prop_map(WindowOp::Change),
        (1..6_usize).prop_map(WindowOp::Flush),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, ..ProptestConfig::default() })]
    #[test]
    fn every_revision_from_the_floor_on_is_whole_at_every_point_of_a_flush(
        acts in prop::collection::vec(act(), 1..80)
    ) {
        let mut site = WindowFixture::new();
        for act in acts {
            match act {
                WindowOp::Change(changes) => site.change(&changes),
                WindowOp::Flush(max_rows) => site.flush_on(max_rows),
            }
            site.check();
        }
    }
}
