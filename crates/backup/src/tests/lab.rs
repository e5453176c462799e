//! A small repository in a directory, and what a server or an intruder can do to it.

use std::collections::BTreeMap;
use std::io::{Cursor, Read};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use plasmavmc_backup_protocol::{BLOCK_BYTES, BackupError, CHUNK_BYTES, NewBackup, WorkerFrame};
use plasmavmc_types::{Author, Claim, Repository};
use rustic_core::Id;
use rustic_core::jiff::{SignedDuration, Timestamp};
use rustic_core::repofile::{BlobType, MasterKey};
use serde_json::json;
use tempfile::TempDir;

use super::server::{self, Answer};
use crate::cipher::Cipher;
use crate::index::{Pack, PackState};
use crate::lock::{LockPurpose, with_shared_lock};
use crate::pack::{PackBuilder, Piece, PieceKey};
use crate::read::BackupTree;
use crate::repository::OpenRepository;
use crate::storage::{Directory, FileKind, content_id};
use crate::{claim, owners, prune, receipts, write};

const PASSWORD: &str = "secret";
const DISK: &str = "disk";

/// The blocks that have data, by their offsets.
pub type Disk = BTreeMap<u64, Vec<u8>>;

pub struct Lab {
    directory: TempDir,
    /// The address of a server through which it is opened.
    server: Option<String>,
    /// What each backup has to give back.
    pub backups: BTreeMap<String, Disk>,
}

pub fn random_chunks(count: usize) -> Vec<u8> {
    let mut data = vec![0; count * CHUNK_BYTES as usize];
    rand::fill(&mut data[..]);
    data
}

fn uuid(number: u32) -> String {
    format!("{number:08}-0000-4000-8000-000000000001")
}

fn author() -> Author {
    Author {
        cluster: uuid(0).parse().unwrap(),
        host: "host".to_owned(),
    }
}

/// With a parent, these blocks are the changes.
pub fn frames(blocks: &Disk, is_incremental: bool) -> Vec<u8> {
    let name = DISK.to_owned();
    let mut bytes = WorkerFrame::Disk { name, is_incremental }.encode_header(&[]).unwrap();
    for (start, data) in blocks {
        bytes.extend(WorkerFrame::Block(*start).encode_header(data).unwrap());
        bytes.extend(data);
    }
    bytes.extend(WorkerFrame::Done.encode_header(&[]).unwrap());
    bytes
}

/// Returns the id. `connect` is told whether the parent is used.
pub fn write_backup<R: Read + Send + 'static>(
    opened: &OpenRepository,
    vm: u32,
    parent: Option<&str>,
    connect: impl FnOnce(bool) -> R,
) -> Result<String, BackupError> {
    let vm = uuid(vm).parse().unwrap();
    let new = NewBackup {
        author: author(),
        ids: vec![vm],
        vm,
        name: "web".to_owned(),
        plan: None,
        consistency: "crash".to_owned(),
        created_at_ms: owners::now_ms(),
        sizes: [(DISK.to_owned(), 4 * BLOCK_BYTES)].into(),
        parent: parent.map(str::to_owned),
    };
    let backup = write::write_backup(opened, new, |sizes| Ok(connect(!sizes.is_empty())))?;
    Ok(backup.id)
}

impl Lab {
    /// Its key is cheap to derive, because the tests open it hundreds of times.
    pub fn empty() -> Self {
        let lab = Self {
            directory: tempfile::tempdir().unwrap(),
            server: None,
            backups: BTreeMap::new(),
        };
        let storage = Directory { root: lab.root() };
        storage.create().unwrap();
        let mut derived = [0; 64];
        let costs = scrypt::Params::new(4, 8, 1).unwrap();
        scrypt::scrypt(PASSWORD.as_bytes(), &[7; 64], &costs, &mut derived).unwrap();
        let mut outer = MasterKey::new();
        outer.encrypt = derived[..32].to_vec();
        outer.mac.k = derived[32..48].to_vec();
        outer.mac.r = derived[48..].to_vec();
        let master = MasterKey::new();
        let data = BASE64_STANDARD.encode(Cipher::new(&outer, false).encode_file(&master).unwrap());
        let salt = BASE64_STANDARD.encode([7; 64]);
        let key = json!({"kdf": "scrypt", "N": 16, "r": 8, "p": 1, "salt": salt, "data": data}).to_string();
        storage
            .write(FileKind::Key, &content_id(key.as_bytes()), key.as_bytes())
            .unwrap();
        let config = json!({
            "version": 2, "id": Id::random(), "chunker_polynomial": "25b468838dcb75",
            "chunker": "FixedSize", "chunk_size": CHUNK_BYTES,
        });
        let config = Cipher::new(&master, false).encode_file(&config).unwrap();
        storage.write(FileKind::Config, &Id::default(), &config).unwrap();
        lab
    }

    /// Two VMs with backups that share data, a claim, and the data of a backup that has expired.
    pub fn with_history() -> Self {
        let mut lab = Self::empty();
        let stays = random_chunks(1);
        let first = lab.back_up(1, None, [(0, stays), (BLOCK_BYTES, random_chunks(4))].into());
        let second = lab.back_up(1, Some(&first), [(BLOCK_BYTES, random_chunks(2))].into());
        lab.back_up(1, Some(&second), [(BLOCK_BYTES, random_chunks(2))].into());
        lab.back_up(2, None, [(0, random_chunks(2))].into());
        let claim = Claim {
            id: uuid(3).parse().unwrap(),
            vm: uuid(2).parse().unwrap(),
            author: author(),
            at_ms: 1,
            replaces: [].into(),
            backup: None,
            starts: false,
            is_released: false,
        };
        claim::write_claims(&lab.open().unwrap(), &[claim]).unwrap();
        lab.delete(&first);
        lab
    }

    pub fn copy(&self) -> Self {
        let copy = Self {
            directory: tempfile::tempdir().unwrap(),
            server: None,
            backups: self.backups.clone(),
        };
        let status = Command::new("cp").arg("-a").args([self.root(), copy.root()]).status();
        assert!(status.unwrap().success());
        copy
    }

    /// From now on it is opened through a server, which has `change` applied to each answer.
    pub fn serve(&mut self, change: impl Fn(&mut Answer) + Send + 'static) {
        self.server = Some(server::start(Directory { root: self.root() }, change));
    }

    pub fn root(&self) -> PathBuf {
        self.directory.path().join("repository")
    }

    /// Outside of the repository.
    pub fn aside(&self, name: &str) -> PathBuf {
        self.directory.path().join(name.replace('/', "-"))
    }

    pub fn open(&self) -> Result<OpenRepository, BackupError> {
        let repository = Repository {
            url: self.server.clone().unwrap_or_else(|| self.root().display().to_string()),
            key: PASSWORD.to_owned(),
            credentials: BTreeMap::new(),
        };
        OpenRepository::open(&repository, None, &Arc::default(), false)
    }

    pub fn back_up(&mut self, vm: u32, parent: Option<&str>, changes: Disk) -> String {
        let mut whole = parent.map(|id| self.backups[id].clone()).unwrap_or_default();
        whole.extend(changes.clone());
        let connect = |has_parent| Cursor::new(frames(if has_parent { &changes } else { &whole }, has_parent));
        let id = write_backup(&self.open().unwrap(), vm, parent, connect).unwrap();
        self.backups.insert(id.clone(), whole);
        id
    }

    pub fn delete(&mut self, id: &str) {
        receipts::delete_snapshot(&self.open().unwrap(), id.parse().unwrap()).unwrap();
        self.backups.remove(id);
    }

    /// Runs a request as a worker does. Returns its outcome, and all that its server is told.
    pub fn request<T>(&self, work: impl FnOnce(&OpenRepository) -> Result<T, BackupError>) -> (Option<T>, String) {
        let mut told = Vec::new();
        let outcome = self.open().and_then(|opened| {
            let outcome = work(&opened);
            told.extend(opened.faults().iter().map(ToString::to_string));
            outcome
        });
        told.extend(outcome.as_ref().err().map(ToString::to_string));
        (outcome.ok(), told.join("\n"))
    }

    pub fn restore(&self, id: &str) -> (Option<Disk>, String) {
        self.request(|opened| {
            let files = BackupTree::find(opened, id)?;
            let mut disk = Disk::new();
            files.for_each_block(DISK, |start, block| {
                disk.insert(start, files.read_file(&block)?);
                Ok(())
            })?;
            Ok(disk)
        })
    }

    /// Prunes so many days from now.
    pub fn prune(&self, days: i64) -> (Option<()>, String) {
        let clock = || Timestamp::now() + SignedDuration::from_hours(24 * days);
        self.request(|opened| with_shared_lock(opened, LockPurpose::Prune, || prune::prune(opened, clock)))
    }

    /// Their paths in the repository, and their sizes.
    pub fn files(&self, kind: FileKind) -> BTreeMap<String, u64> {
        let listed = Directory { root: self.root() }.list(kind).unwrap();
        listed.into_iter().map(|(id, size)| (kind.path(&id), size)).collect()
    }

    pub fn data_bytes(&self) -> u64 {
        self.files(FileKind::Pack).values().sum()
    }

    /// The root directory of a backup, and the first chunk of its last block.
    pub fn pieces_of(&self, id: &str) -> [PieceKey; 2] {
        let root = *BackupTree::find(&self.open().unwrap(), id).unwrap().snapshot.tree;
        let block = self.backups[id].values().last().unwrap();
        let chunk = content_id(&block[..CHUNK_BYTES as usize]);
        [(BlobType::Tree, root), (BlobType::Data, chunk)]
    }

    /// Adds a pack and an index file that offer other content for a piece, so often that any choice finds it.
    pub fn forge(&self, (kind, id): PieceKey, content: &[u8]) {
        let opened = self.open().unwrap();
        let piece = Piece {
            id,
            kind,
            offset: 0,
            length: 0,
            uncompressed_length: None,
        };
        let mut builder = PackBuilder::default();
        for _ in 0..8 {
            builder.add(&piece, &opened.cipher.encrypt(content).unwrap()).unwrap();
        }
        let (content, pieces) = builder.finish(&opened.cipher).unwrap();
        self.add_index(Pack {
            id: opened.write_file(FileKind::Pack, &content).unwrap(),
            pieces,
            state: PackState::Live,
            time: None,
            index_files: Vec::new(),
        });
    }

    /// Its name comes before all others, so that a reader meets its copies first.
    pub fn add_index(&self, pack: Pack) {
        let opened = self.open().unwrap();
        let list = if pack.state == PackState::Live {
            "packs"
        } else {
            "packs_to_delete"
        };
        let mut file = json!({"packs": []});
        file[list] = json!([{"id": pack.id, "blobs": pack.pieces, "time": pack.time}]);
        let first = opened
            .backend
            .list(FileKind::Index)
            .unwrap()
            .into_keys()
            .next()
            .unwrap();
        let mut encodings = std::iter::repeat_with(|| opened.cipher.encrypt(file.to_string().as_bytes()).unwrap());
        let content = encodings.find(|content| content_id(content) < first).unwrap();
        opened.write_file(FileKind::Index, &content).unwrap();
    }

    pub fn restic(&self, arguments: &[&str]) -> Vec<u8> {
        let mut restic = Command::new("restic");
        restic
            .env("RESTIC_PASSWORD", PASSWORD)
            .env("RESTIC_REPOSITORY", self.root());
        let output = restic.args(["--no-cache", "--no-lock"]).args(arguments).output();
        let output = output.expect("`cargo xtask setup` installs restic");
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "restic {arguments:?}: {said}");
        output.stdout
    }

    /// Every backup has its own bytes, and neither we nor restic find anything wrong.
    pub fn assert_whole(&self) {
        for (id, disk) in &self.backups {
            let (restored, told) = self.restore(id);
            assert!(restored.as_ref() == Some(disk), "backup {id}: {told}");
        }
        assert_eq!(
            self.request(|opened| crate::survey::check(opened, |_| true)),
            (Some(()), String::new())
        );
        self.restic(&["check", "--read-data"]);
        let (id, disk) = self.backups.first_key_value().unwrap();
        let (start, block) = disk.last_key_value().unwrap();
        let path = Path::new("/disks")
            .join(DISK)
            .join(crate::read::block_names(*start).join("/"));
        assert!(self.restic(&["dump", id, path.to_str().unwrap()]) == *block);
    }
}
