//! Whatever a target or an intruder does to a repository, no backup is lost or changed, and the fault is named.

mod lab;
mod server;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Cursor;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use plasmavmc_backup_protocol::{BLOCK_BYTES, BackupError, CHUNK_BYTES};
use plasmavmc_types::RepositoryFault;
use rustic_core::Id;
use rustic_core::jiff::Timestamp;
use rustic_core::repofile::BlobType;

use crate::index::{Index, Pack, PackState};
use crate::lock::{LockPurpose, with_shared_lock};
use crate::reader::Reader;
use crate::receipts::RECEIPT_BYTES;
use crate::repository::OpenRepository;
use crate::storage::{FileKind, Listing, content_id};
use crate::survey::{self, Survey};
use lab::{Disk, Lab, frames, random_chunks, write_backup};
use server::Answer;

const DIRECTORIES: [FileKind; 5] = [
    FileKind::Key,
    FileKind::Lock,
    FileKind::Snapshot,
    FileKind::Index,
    FileKind::Pack,
];
const TAMPERED: &str = "the repository was tampered with";

/// Restores, checks and prunes for two days with a fault, and then takes it away. The check has to say `words`, and so
/// has the first pruning. Returns whether all restores have worked meanwhile.
fn live_through(lab: &Lab, words: &str, undo: impl FnOnce()) -> bool {
    let (_, checked) = lab.request(|opened| survey::check(opened, |_| true));
    let (_, pruned) = lab.prune(1);
    assert!(
        checked.contains(words),
        "expected {words:?}, but the check says {checked:?}"
    );
    assert!(
        pruned.contains(words),
        "expected {words:?}, but pruning says {pruned:?}"
    );
    lab.prune(2);
    let mut all_restore = true;
    for (id, disk) in &lab.backups {
        let (restored, _) = lab.restore(id);
        all_restore &= restored.is_some();
        assert!(restored.is_none_or(|it| it == *disk), "backup {id} has other bytes");
    }
    undo();
    lab.assert_whole();
    all_restore
}

fn all_files(lab: &Lab) -> BTreeSet<String> {
    DIRECTORIES
        .iter()
        .flat_map(|kind| lab.files(*kind).into_keys())
        .collect()
}

/// Returns what takes the files away that `add` adds.
fn with_added_files<'a>(lab: &'a Lab, add: impl FnOnce()) -> impl FnOnce() + 'a {
    let before = all_files(lab);
    add();
    let added = &all_files(lab) - &before;
    // Pruning may have deleted some.
    move || {
        added
            .iter()
            .for_each(|file| drop(fs::remove_file(lab.root().join(file))))
    }
}

#[test]
fn pruning_frees_only_the_data_of_deleted_backups_and_only_after_a_day() {
    let lab = Lab::with_history();
    let before = lab.data_bytes();
    assert_eq!(lab.prune(1), (Some(()), String::new()));
    assert!(lab.data_bytes() >= before);
    lab.assert_whole();
    assert_eq!(lab.prune(2), (Some(()), String::new()));
    assert!(
        lab.data_bytes() <= before - 4 * CHUNK_BYTES,
        "{} of {before}",
        lab.data_bytes()
    );
    lab.assert_whole();
}

#[test]
fn a_listing_that_fails_costs_no_backup() {
    let history = Lab::with_history();
    for kind in DIRECTORIES.into_iter().chain([FileKind::Config]) {
        let lab = history.copy();
        let path = lab.root().join(kind.directory());
        fs::rename(&path, lab.aside("real")).unwrap();
        std::os::unix::fs::symlink(&path, &path).unwrap();
        // Pruning first writes its lock.
        let words = match kind {
            FileKind::Lock => path.display().to_string(),
            _ => format!("cannot list {}", path.display()),
        };
        live_through(&lab, &words, || {
            fs::remove_file(&path).unwrap();
            fs::rename(lab.aside("real"), &path).unwrap();
        });
    }
}

#[test]
fn a_listing_that_a_server_does_not_find_is_not_an_empty_one() {
    let history = Lab::with_history();
    for failing in [FileKind::Lock, FileKind::Snapshot, FileKind::Index, FileKind::Pack] {
        let mut lab = history.copy();
        let is_mended = Arc::new(AtomicBool::new(false));
        let mend = Arc::clone(&is_mended);
        lab.serve(move |answer| {
            if let Answer::Listing(kind, listing) = answer
                && *kind == failing
                && !is_mended.load(Ordering::SeqCst)
            {
                *listing = None;
            }
        });
        let words = format!("/{}/: not found", failing.directory());
        live_through(&lab, &words, || mend.store(true, Ordering::SeqCst));
    }
}

/// Checks a repository whose listing of one kind is changed once, at the request with this number.
fn check_with_one_odd_listing(odd: FileKind, number: usize, change: fn(&mut Listing)) -> (Option<()>, String) {
    let mut lab = Lab::with_history();
    let count = AtomicUsize::new(0);
    lab.serve(move |answer| {
        if let Answer::Listing(kind, Some(listing)) = answer
            && *kind == odd
            && count.fetch_add(1, Ordering::SeqCst) == number
        {
            change(listing);
        }
    });
    lab.request(|opened| survey::check(opened, |_| true))
}

#[test]
fn a_listing_that_overlaps_a_pruning_raises_no_false_alarm() {
    let clean = (Some(()), String::new());
    // It may lack both the index files that are replaced, and the new ones.
    for number in [0, 1] {
        let lacks_index = |listing: &mut Listing| listing.retain(|_, size| *size == RECEIPT_BYTES);
        assert_eq!(check_with_one_odd_listing(FileKind::Index, number, lacks_index), clean);
    }
    // It may have a pack that has left the index, and is deleted before it is read.
    let has_deleted_pack = |listing: &mut Listing| listing.extend([(Id::default(), 1000)]);
    assert_eq!(check_with_one_odd_listing(FileKind::Pack, 0, has_deleted_pack), clean);
}

fn hide(history: &Lab, files: &[String], words: &str) {
    let lab = history.copy();
    for file in files {
        fs::rename(lab.root().join(file), lab.aside(file)).unwrap();
    }
    live_through(&lab, words, || {
        for file in files {
            fs::rename(lab.aside(file), lab.root().join(file)).unwrap();
        }
    });
}

#[test]
fn a_file_that_is_hidden_for_two_days_costs_no_backup() {
    let history = Lab::with_history();
    for kind in DIRECTORIES.into_iter().chain([FileKind::Config]) {
        for (file, size) in history.files(kind) {
            let name = file.rsplit('/').next().unwrap();
            let words = match kind {
                FileKind::Config => "no repository".to_owned(),
                FileKind::Key => "wrong key".to_owned(),
                FileKind::Snapshot => format!("backup {name} is missing"),
                // That is no fault: pruning writes it again.
                FileKind::Index if size == RECEIPT_BYTES => String::new(),
                FileKind::Index => "is missing or damaged".to_owned(),
                FileKind::Pack | FileKind::Lock => format!("{file} is missing"),
            };
            hide(&history, &[file], &words);
        }
    }
}

#[test]
fn a_directory_that_looks_empty_for_two_days_costs_no_backup() {
    let history = Lab::with_history();
    for kind in [FileKind::Snapshot, FileKind::Index, FileKind::Pack] {
        hide(&history, &Vec::from_iter(history.files(kind).into_keys()), "is missing");
        hide(&history, &[kind.directory().to_owned()], "cannot list");
    }
}

#[test]
fn a_listing_that_is_short_only_once_hides_no_piece_that_is_needed() {
    let lab = Lab::with_history();
    let opened = lab.open().unwrap();
    let after_short_listing = Survey::of_snapshots(&opened, &Listing::new()).unwrap();
    assert_eq!(after_short_listing.needed, Survey::take(&opened).unwrap().needed);
}

#[test]
fn junk_is_named_and_stops_no_restore_and_no_backup() {
    let history = Lab::with_history();
    let lowest = Id::default();
    for kind in DIRECTORIES {
        for (id, bytes) in [
            (content_id(b"junk"), 4),
            (lowest, 4),
            (lowest, RECEIPT_BYTES),
            (lowest, 5 << 30),
        ] {
            let mut lab = history.copy();
            let path = lab.root().join(kind.path(&id));
            fs::write(&path, "junk").unwrap();
            File::options().write(true).open(&path).unwrap().set_len(bytes).unwrap();
            lab.back_up(1, None, [(0, random_chunks(1))].into());
            assert!(live_through(&lab, &kind.path(&id), || drop(fs::remove_file(path))));
        }
    }
}

#[test]
fn a_forged_piece_is_passed_over_and_named() {
    let history = Lab::with_history();
    let ids = Vec::from_iter(history.backups.keys().cloned());
    for (victim, other) in history.pieces_of(&ids[0]).into_iter().zip(history.pieces_of(&ids[1])) {
        let mut lab = history.copy();
        let content = Reader::new(&lab.open().unwrap()).unwrap().read(other).unwrap();
        let before = all_files(&lab);
        lab.forge(victim, &content);
        let forged = &all_files(&lab) - &before;
        assert!(lab.restore(&ids[0]).1.contains(TAMPERED));
        // A new backup must not take its unchanged blocks from a forged directory.
        lab.back_up(1, Some(&ids[0]), [(2 * BLOCK_BYTES, random_chunks(1))].into());
        let undo = || {
            forged
                .iter()
                .for_each(|file| fs::remove_file(lab.root().join(file)).unwrap())
        };
        assert!(live_through(&lab, TAMPERED, undo));
    }
}

#[test]
fn an_index_that_lies_about_a_real_pack_is_passed_over_and_named() {
    let history = Lab::with_history();
    let index = Index::load(&history.open().unwrap()).unwrap();
    let lies: [fn(&mut Pack); 3] = [
        |pack| {
            let first = pack.pieces[0].id;
            pack.pieces[0].id = pack.pieces[1].id;
            pack.pieces[1].id = first;
        },
        |pack| pack.pieces[0].offset = u32::MAX,
        |pack| {
            pack.pieces.pop();
            pack.state = PackState::Marked;
            pack.time = Some(Timestamp::UNIX_EPOCH);
        },
    ];
    for key in history.pieces_of(history.backups.keys().next().unwrap()) {
        for lie in lies {
            let lab = history.copy();
            let mut pack = index.pack(index.places_of(key)[0]).clone();
            lie(&mut pack);
            let undo = with_added_files(&lab, || lab.add_index(pack));
            assert!(live_through(&lab, &format!("{TAMPERED}: index/"), undo));
        }
    }
}

#[test]
fn a_forged_mark_deletes_no_pack_that_is_needed() {
    let lab = Lab::with_history();
    for pack in Index::load(&lab.open().unwrap()).unwrap().packs {
        let marked = Pack {
            pieces: Vec::new(),
            state: PackState::Marked,
            time: Some(Timestamp::UNIX_EPOCH),
            ..pack
        };
        crate::index::write(&lab.open().unwrap(), [marked]).unwrap();
    }
    assert!(live_through(&lab, "", || ()));
}

#[test]
fn pieces_that_a_server_has_exchanged_are_never_restored() {
    let lab = Lab::with_history();
    let index = Index::load(&lab.open().unwrap()).unwrap();
    let ids = Vec::from_iter(lab.backups.keys());
    let exchange = || {
        let [one, other] = [ids[0], ids[1]].map(|id| {
            let place = index.places_of(lab.pieces_of(id)[1])[0];
            let path = lab.root().join(FileKind::Pack.path(&index.pack(place).id));
            let stored = index.piece(place).stored_in(&fs::read(&path).unwrap()).to_vec();
            (
                File::options().write(true).open(path).unwrap(),
                index.piece(place).offset,
                stored,
            )
        });
        assert_eq!(one.2.len(), other.2.len());
        one.0.write_all_at(&other.2, one.1.into()).unwrap();
        other.0.write_all_at(&one.2, other.1.into()).unwrap();
    };
    exchange();
    let (restored, told) = lab.restore(ids[0]);
    assert!(restored.is_none() && told.contains(TAMPERED), "{told}");
    let (checked, told) = lab.request(|opened| survey::check(opened, |_| true));
    assert!(checked.is_none() && told.contains(TAMPERED), "{told}");
    exchange();
    lab.assert_whole();
}

#[test]
fn a_backup_fails_if_the_server_exchanges_the_list_of_its_unchanged_blocks() {
    let mut lab = Lab::empty();
    let parent = lab.back_up(1, None, [(0, random_chunks(1))].into());
    let other = lab.back_up(2, None, [(0, random_chunks(1))].into());
    let [own, foreign] = [&parent, &other].map(|id| lab.pieces_of(id)[1].1.to_hex().to_string());
    let opened = lab.open().unwrap();
    let reader = Reader::new(&opened).unwrap();
    let pieces = reader.index.packs.iter().flat_map(|pack| &pack.pieces);
    let trees = pieces.filter(|piece| piece.kind == BlobType::Tree);
    let (key, list) = trees
        .map(|piece| {
            (
                piece.key(),
                String::from_utf8(reader.read(piece.key()).unwrap()).unwrap(),
            )
        })
        .find(|(_, list)| list.contains(&own))
        .unwrap();
    let place = reader.index.places_of(key)[0];
    let pack = reader.index.pack(place).id;
    let offset = u64::from(reader.index.piece(place).offset);
    let compressed = zstd::encode_all(list.replace(&own, &foreign).as_bytes(), 0).unwrap();
    let forged = opened.cipher.encrypt(&compressed).unwrap();

    // The first read is verified, so the server lies only at the second one.
    let has_begun = Arc::new(AtomicBool::new(false));
    let is_due = Arc::clone(&has_begun);
    lab.serve(move |answer| {
        if let Answer::Content(id, start, content) = answer
            && (*id, *start) == (pack, Some(offset))
            && is_due.swap(false, Ordering::SeqCst)
        {
            *content = Some(forged.clone());
        }
    });
    let connect = |has_parent| {
        has_begun.store(true, Ordering::SeqCst);
        Cursor::new(frames(&Disk::new(), has_parent))
    };
    let written = write_backup(&lab.open().unwrap(), 1, Some(&parent), connect);
    assert!(matches!(written, Err(BackupError::Damaged(_))), "{written:?}");
    assert_eq!(lab.files(FileKind::Snapshot).len(), 2);
}

/// Does `meanwhile` after the backup has read the index, and before it ends.
fn back_up_slowly(opened: &OpenRepository, disk: &Disk, meanwhile: impl FnOnce()) -> String {
    let connect = |_| {
        meanwhile();
        Cursor::new(frames(disk, false))
    };
    write_backup(opened, 5, None, connect).unwrap()
}

#[test]
fn pruning_leaves_what_a_running_backup_has_uploaded() {
    let mut lab = Lab::with_history();
    // As after the first minutes of a long backup: its packs are in the index, and no snapshot needs them.
    let disk = Disk::from([(0, random_chunks(4))]);
    let begun = lab.back_up(5, None, disk.clone());
    lab.delete(&begun);
    let opened = lab.open().unwrap();
    let prune_twice = || assert!(lab.prune(1).0.and(lab.prune(2).0).is_some());
    let id = with_shared_lock(&opened, LockPurpose::Write, || {
        Ok(back_up_slowly(&opened, &disk, prune_twice))
    });
    lab.backups.insert(id.unwrap(), disk);
    lab.assert_whole();
}

#[test]
fn a_backup_that_comes_to_use_a_marked_pack_makes_it_live_again() {
    let mut lab = Lab::with_history();
    let disk = Disk::from([(0, random_chunks(4))]);
    let old = lab.back_up(5, None, disk.clone());
    lab.delete(&old);
    // Without a lock, it is as if the packs were older than the backup.
    let id = back_up_slowly(&lab.open().unwrap(), &disk, || assert!(lab.prune(0).0.is_some()));
    lab.backups.insert(id, disk);
    lab.assert_whole();
}

#[test]
fn a_backup_that_is_deleted_on_purpose_stops_no_pruning_and_receipts_come_back() {
    let mut lab = Lab::with_history();
    let receipts = |lab: &Lab| {
        let mut files = lab.files(FileKind::Index);
        files.retain(|_, size| *size == RECEIPT_BYTES);
        files
    };
    let all = receipts(&lab);
    assert_eq!(all.len(), lab.files(FileKind::Snapshot).len());
    all.keys()
        .for_each(|file| fs::remove_file(lab.root().join(file)).unwrap());
    assert!(lab.prune(0).0.is_some());
    assert_eq!(receipts(&lab), all);

    let id = lab.backups.keys().next().unwrap().clone();
    fs::remove_file(lab.root().join("snapshots").join(&id)).unwrap();
    assert!(lab.prune(0).0.is_none());
    lab.delete(&id);
    assert_eq!(lab.prune(0), (Some(()), String::new()));
}

#[test]
fn the_remedy_of_a_problem_ends_it() {
    let mut lab = Lab::with_history();
    let ids = Vec::from_iter(lab.backups.keys().cloned());
    lab.forge(lab.pieces_of(&ids[0])[0], b"{}");
    fs::remove_file(lab.root().join("snapshots").join(&ids[1])).unwrap();
    lab.backups.remove(&ids[1]);
    let opened = lab.open().unwrap();
    survey::check(&opened, |_| false).unwrap_err();
    let faults = Vec::from_iter(opened.faults().iter().cloned());
    let [RepositoryFault::Tampered(file), RepositoryFault::MissingBackup(_)] = &faults[..] else {
        panic!("{faults:?}");
    };
    fs::rename(lab.root().join(file), lab.aside(file)).unwrap();
    lab.restic(&["rebuild-index"]);
    assert_eq!(lab.prune(0), (Some(()), String::new()));
    lab.assert_whole();
}

#[test]
fn pruning_excludes_only_other_pruning_and_an_unfinished_lock_stops_nothing() {
    let lab = Lab::empty();
    File::create(lab.root().join(FileKind::Lock.path(&Id::default()))).unwrap();
    let opened = lab.open().unwrap();
    let may_lock = |purpose| with_shared_lock(&opened, purpose, || Ok(())).is_ok();
    let others = || Ok([LockPurpose::Write, LockPurpose::Prune].map(may_lock));
    assert_eq!(with_shared_lock(&opened, LockPurpose::Prune, others), Ok([true, false]));
    assert_eq!(lab.files(FileKind::Lock).len(), 1, "a lock is left");
}
