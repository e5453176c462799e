use std::fs;

use super::*;

fn host(number: u128) -> HostId {
    HostId::from_uuid(Uuid::from_u128(number))
}

fn presence(number: u128, pool: &Path) -> ProbeFile {
    ProbeFile::new(host(number), InstanceNonce::from_uuid(Uuid::from_u128(number)), pool)
}

fn look(of: &mut ProbeFile, others: &[u128]) -> (bool, BTreeMap<HostId, PeerFile>) {
    let others: BTreeSet<HostId> = others.iter().map(|number| host(*number)).collect();
    match of.probe(&others, &others, false).unwrap() {
        PoolProbeResult::Completed { is_proven, others } => (is_proven, others),
        looked => panic!("{looked:?}"),
    }
}

#[test]
fn two_hosts_see_each_other_and_each_others_locks() {
    let pool = tempfile::tempdir().unwrap();
    let (mut one, mut two) = (presence(1, pool.path()), presence(2, pool.path()));
    assert_eq!(look(&mut one, &[2]).1, BTreeMap::new());
    let seen = look(&mut two, &[1, 3]).1;
    assert_eq!(seen.keys().copied().collect::<Vec<_>>(), [host(1)]);
    let sight = seen[&host(1)];
    assert!(sight.is_locked);
    let sign = sight.stamp.unwrap();
    assert_eq!((sign.instance, sign.writer, sign.count), (one.instance, one.writer, 1));
    look(&mut one, &[2]);
    assert_eq!(look(&mut two, &[1]).1[&host(1)].stamp.unwrap().count, 2);
    drop(one);
    let left = look(&mut two, &[1]).1[&host(1)];
    assert_eq!((left.is_locked, left.stamp.map(|sign| sign.count)), (false, Some(2)));
    // Only the two files remain.
    assert_eq!(fs::read_dir(pool.path().join(METADATA_DIR)).unwrap().count(), 2);
}

#[test]
fn a_second_server_of_one_host_does_not_get_its_file() {
    let pool = tempfile::tempdir().unwrap();
    let (mut first, mut second) = (presence(1, pool.path()), presence(1, pool.path()));
    look(&mut first, &[]);
    let none = BTreeSet::new();
    assert_eq!(
        second.probe(&none, &none, false).unwrap(),
        PoolProbeResult::OwnFileLocked
    );
    let own = pool.path().join(METADATA_DIR).join(host(1).to_string());
    let content: ProbeFileContent = serde_json::from_slice(&fs::read(own).unwrap()).unwrap();
    assert_eq!(content.writer, first.writer, "it wrote without the lock");
    drop(first);
    look(&mut second, &[]);
}

#[test]
fn the_proof_lies_in_the_pool_and_goes_with_it() {
    let pool = tempfile::tempdir().unwrap();
    let directory = pool.path().join("mounted");
    fs::create_dir(&directory).unwrap();
    let none = BTreeSet::new();
    let proven =
        |looked: io::Result<PoolProbeResult>| matches!(looked, Ok(PoolProbeResult::Completed { is_proven: true, .. }));
    let mut first = presence(1, &directory);
    assert!(!proven(first.probe(&none, &none, true)), "a new file holds no proof");
    assert!(proven(first.probe(&none, &none, true)));
    drop(first);
    let mut second = presence(1, &directory);
    assert!(proven(second.probe(&none, &none, false)), "a restart forgot it");
    // As after an unmount: the path leads to another directory.
    fs::rename(&directory, pool.path().join("away")).unwrap();
    assert!(second.probe(&none, &none, true).is_err());
    fs::create_dir(&directory).unwrap();
    assert!(!proven(second.probe(&none, &none, true)));
    fs::remove_dir_all(&directory).unwrap();
    fs::rename(pool.path().join("away"), &directory).unwrap();
    assert!(proven(second.probe(&none, &none, false)));
}

#[test]
fn a_file_that_is_cut_or_foreign_says_nothing() {
    let pool = tempfile::tempdir().unwrap();
    let mut one = presence(1, pool.path());
    look(&mut one, &[]);
    let content = fs::read(pool.path().join(METADATA_DIR).join(host(1).to_string())).unwrap();
    let other = pool.path().join(METADATA_DIR).join(host(2).to_string());
    for bytes in [&content[..], &content[..content.len() - 3], b""] {
        fs::write(&other, bytes).unwrap();
        let sight = look(&mut one, &[2]).1[&host(2)];
        assert_eq!((sight.stamp, sight.is_locked), (None, false));
    }
}

#[test]
fn a_link_in_place_of_the_file_is_reported_and_not_written_through() {
    let (pool, secret) = (tempfile::tempdir().unwrap(), tempfile::NamedTempFile::new().unwrap());
    pool_fs::register(pool.path());
    let nobody = BTreeSet::new();
    let own = pool.path().join(METADATA_DIR).join(host(1).to_string());
    let instance = InstanceNonce::from_uuid(Uuid::from_u128(1));
    // The thread has a table of descriptors of its own.
    let thread = crate::agent::probe::sys::ProbeThread::spawn(host(1), instance, pool.path().to_owned());
    thread.probe((nobody.clone(), nobody.clone(), false)).unwrap();
    fs::remove_file(&own).unwrap();
    std::os::unix::fs::symlink(secret.path(), &own).unwrap();
    let refused = thread.probe((nobody.clone(), nobody, false)).unwrap_err().to_string();
    assert!(refused.contains(own.to_str().unwrap()), "{refused}");
    assert!(fs::read(secret.path()).unwrap().is_empty());
}
