use super::*;

fn key(number: u8) -> Bytes {
    format!("k{number:02}").into()
}

fn row(number: u8) -> Row {
    Row {
        create_revision: 1,
        mod_revision: 2,
        version: 2,
        value: vec![number; 100].into(),
    }
}

/// A base with these rows and the matching metadata record.
fn filled(directory: &Path, numbers: std::ops::Range<u8>) -> BaseTree {
    let base = BaseTree::open(directory).unwrap();
    let mut digest = StateDigest::default();
    numbers
        .clone()
        .for_each(|number| digest.add(&key(number), &row(number)));
    let meta = proto::StateMeta {
        keys: numbers.len() as u64,
        digest: digest.to_bytes(),
        ..proto::StateMeta::default()
    };
    let rows: Vec<RowChange> = numbers.map(|number| (key(number), Some(row(number)))).collect();
    base.write(&rows, Some(&meta)).unwrap();
    base
}

#[test]
fn rows_are_there_after_a_restart_and_a_scan_begins_and_ends_where_it_should() {
    let directory = tempfile::tempdir().unwrap();
    drop(filled(directory.path(), 0..10));
    let base = BaseTree::open(directory.path()).unwrap();
    assert_eq!(base.verify_digest().unwrap().keys, 10);
    assert_eq!(base.get(&key(3)).unwrap(), Some(row(3)));
    assert_eq!(base.get(&key(10)).unwrap(), None);
    let numbers = |start: &[u8], after: &[u8], end: Option<&[u8]>| {
        let keys = base.scan(start, after, end).map(|row| row.unwrap().1.value[0]);
        keys.collect::<Vec<_>>()
    };
    assert_eq!(numbers(b"k", b"", None).len(), 10);
    assert_eq!(numbers(b"k", &key(7), None), [8, 9]);
    assert_eq!(numbers(&key(7), b"", Some(&key(9))), [7, 8]);
    assert!(numbers(b"x", b"", None).is_empty());
    assert!(numbers(b"", &key(5), Some(&key(5))).is_empty());
}

#[test]
fn whatever_is_lost_altered_or_added_is_found_at_the_start() {
    for (number, harm) in [(3, None), (3, Some(row(4))), (10, Some(row(10)))] {
        let directory = tempfile::tempdir().unwrap();
        filled(directory.path(), 0..10)
            .write(&[(key(number), harm)], None)
            .unwrap();
        let refused = BaseTree::open(directory.path()).unwrap().verify_digest().unwrap_err();
        assert!(matches!(refused, BaseError::DigestMismatch { .. }), "{refused}");
    }
    let directory = tempfile::tempdir().unwrap();
    let base = filled(directory.path(), 0..10);
    base.tree.insert(row_key(&key(3)), b"no row").unwrap();
    let refused = base.verify_digest().unwrap_err();
    assert!(matches!(refused, BaseError::Undecodable(_)), "{refused}");
}
