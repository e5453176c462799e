//! The storage of a repository. Every access to it is monitored.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use plasmavmc_backup_protocol::BackupError;
use plasmavmc_types::Repository;
use rustic_core::{BytesList, FileType, Id, ReadBackend, RusticResult, WriteBackend};
use rustix::fs::{MemfdFlags, memfd_create};

use crate::cache::MetadataCache;
use crate::rest::RestBackend;
use crate::storage::{Directory, Extent, FileKind, Listing};
use crate::watchdog::TargetWatchdog;

enum Storage {
    Directory(Directory),
    Rest(RestBackend),
}

pub struct MonitoredBackend {
    storage: Storage,
    location: String,
    cache: Option<MetadataCache>,
    pub watchdog: Arc<TargetWatchdog>,
    /// A snapshot that was not written yet: see [`Self::commit_snapshot`].
    pending_snapshot: Mutex<Option<(Id, BytesList)>>,
    /// rustic believes every file, and fails at the first that it cannot decode. So it sees only those that were checked.
    shown_to_rustic: Mutex<BTreeMap<FileKind, Listing>>,
    _rclone: Option<Rclone>,
}

impl MonitoredBackend {
    pub fn open(
        repository: &Repository,
        cache: Option<MetadataCache>,
        watchdog: Arc<TargetWatchdog>,
    ) -> Result<Self, BackupError> {
        let url = repository.url.as_str();
        let mut rclone = None;
        let storage = if url.starts_with('/') {
            Storage::Directory(Directory { root: url.into() })
        } else if let Some(url) = url.strip_prefix("rest:") {
            Storage::Rest(RestBackend::new(url, &watchdog.uploads)?)
        } else {
            let remote = RcloneRemote::parse(url).ok_or_else(|| BackupError::Address(repository.redacted_url()))?;
            let (started, url) = watchdog.track_access(|| Rclone::start(remote, &repository.credentials))?;
            rclone = Some(started);
            Storage::Rest(RestBackend::new(&url, &watchdog.uploads)?)
        };
        Ok(Self {
            storage,
            location: repository.redacted_url(),
            cache,
            watchdog,
            pending_snapshot: Mutex::default(),
            shown_to_rustic: Mutex::default(),
            _rclone: rclone,
        })
    }

    pub fn show_to_rustic(&self, kind: FileKind, files: Listing) {
        self.shown_to_rustic.lock().insert(kind, files);
    }

    pub fn has_config(&self) -> Result<bool, BackupError> {
        Ok(!self.list(FileKind::Config)?.is_empty())
    }

    /// The time of the file of a snapshot. `None`: the target does not tell.
    pub fn received_at_ms(&self, snapshot: &str) -> std::io::Result<Option<u64>> {
        let Storage::Directory(directory) = &self.storage else {
            return Ok(None);
        };
        let file = directory.root.join(FileKind::Snapshot.directory()).join(snapshot);
        let time = self.watchdog.track_access(|| file.metadata()?.modified())?;
        let since = time.duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
        Ok(Some(u64::try_from(since.as_millis()).unwrap_or(u64::MAX)))
    }

    /// Writes the snapshot that rustic has made, and returns its id. Only then does the backup exist.
    pub fn commit_snapshot(&self) -> Result<Id, BackupError> {
        let held = self.pending_snapshot.lock().take();
        let (id, content) = held.ok_or_else(|| BackupError::Worker("no snapshot was written".to_owned()))?;
        // A directory that was unmounted meanwhile takes files all the same.
        if !self.has_config()? {
            return Err(BackupError::NoRepository(self.location.clone()));
        }
        self.watchdog.fatal_error().map_or(Ok(()), Err)?;
        self.write(FileKind::Snapshot, &id, &content.slice().concat())?;
        Ok(id)
    }

    pub fn list(&self, kind: FileKind) -> Result<Listing, BackupError> {
        let listed = self.watchdog.track_access(|| match &self.storage {
            Storage::Directory(directory) => directory.list(kind),
            Storage::Rest(rest) => rest.list(kind),
        })?;
        if let Some(cache) = &self.cache {
            cache.retain(kind, &listed);
        }
        Ok(listed)
    }

    fn fetch(&self, kind: FileKind, id: &Id, part: Option<Extent>) -> Result<Option<Vec<u8>>, BackupError> {
        self.watchdog.track_access(|| match &self.storage {
            Storage::Directory(directory) => directory.read(kind, id, part),
            Storage::Rest(rest) => rest.read(kind, id, part),
        })
    }

    /// `None`: there is no such file.
    pub fn read(&self, kind: FileKind, id: &Id) -> Result<Option<Vec<u8>>, BackupError> {
        let fetch = || self.fetch(kind, id, None);
        match &self.cache {
            Some(cache) if matches!(kind, FileKind::Index | FileKind::Snapshot) => cache.read(kind, id, fetch),
            _ => fetch(),
        }
    }

    /// A part of a pack. It is shorter if the pack ends early. Packs with directories are cached.
    pub fn read_part(&self, pack: &Id, part: Extent, has_trees: bool) -> Result<Option<Vec<u8>>, BackupError> {
        if has_trees
            && let Some(cache) = &self.cache
            && let Some(content) = cache.read_part(pack, part, || self.fetch(FileKind::Pack, pack, None))
        {
            return Ok(Some(content));
        }
        self.fetch(FileKind::Pack, pack, Some(part))
    }

    pub fn write(&self, kind: FileKind, id: &Id, content: &[u8]) -> Result<(), BackupError> {
        self.watchdog.track_access(|| match &self.storage {
            Storage::Directory(directory) => {
                // A directory takes a whole file at once, so only the average can be limited.
                if kind == FileKind::Pack {
                    std::io::copy(&mut self.watchdog.uploads.pace(content), &mut std::io::sink())?;
                }
                directory.write(kind, id, content)
            }
            Storage::Rest(rest) => rest.write(kind, id, content),
        })
    }

    /// Succeeds if there is no such file.
    pub fn remove(&self, kind: FileKind, id: &Id) -> Result<(), BackupError> {
        self.watchdog.track_access(|| match &self.storage {
            Storage::Directory(directory) => directory.remove(kind, id),
            Storage::Rest(rest) => rest.remove(kind, id),
        })
    }

    fn found_for_rustic(
        &self,
        kind: FileKind,
        id: &Id,
        read: Result<Option<Vec<u8>>, BackupError>,
    ) -> RusticResult<Bytes> {
        let missing = || BackupError::Target(format!("{} is missing", kind.path(id)));
        let found = read.and_then(|content| content.ok_or_else(missing));
        self.watchdog.pass_to_rustic(found).map(Bytes::from)
    }
}

impl ReadBackend for MonitoredBackend {
    fn location(&self) -> String {
        self.location.clone()
    }

    fn list_with_size(&self, kind: FileType) -> RusticResult<Vec<(Id, u32)>> {
        let listed = match kind.into() {
            FileKind::Config => self.watchdog.pass_to_rustic(Self::list(self, FileKind::Config))?,
            kind => self.shown_to_rustic.lock().get(&kind).cloned().unwrap_or_default(),
        };
        let files = listed
            .into_iter()
            .map(|(id, size)| (id, size.try_into().unwrap_or(u32::MAX)));
        Ok(files.collect())
    }

    fn read_full(&self, kind: FileType, id: &Id) -> RusticResult<Bytes> {
        self.found_for_rustic(kind.into(), id, self.read(kind.into(), id))
    }

    fn read_partial(&self, _: FileType, id: &Id, cacheable: bool, offset: u32, length: u32) -> RusticResult<Bytes> {
        let offset = offset.into();
        self.found_for_rustic(
            FileKind::Pack,
            id,
            self.read_part(id, Extent { offset, length }, cacheable),
        )
    }

    fn warmup_path(&self, kind: FileType, id: &Id) -> String {
        FileKind::from(kind).path(id)
    }
}

impl WriteBackend for MonitoredBackend {
    fn create(&self) -> RusticResult<()> {
        let created = self.watchdog.track_access(|| match &self.storage {
            Storage::Directory(directory) => directory.create(),
            Storage::Rest(rest) => rest.create(),
        });
        self.watchdog.pass_to_rustic(created)
    }

    fn write_bytes(&self, kind: FileType, id: &Id, _: bool, content: BytesList) -> RusticResult<()> {
        if kind == FileType::Snapshot {
            *self.pending_snapshot.lock() = Some((*id, content));
            return Ok(());
        }
        let written = self.write(kind.into(), id, &content.slice().concat());
        if let Err(error) = &written {
            *self.watchdog.failed_write.lock() = Some(error.clone());
        }
        self.watchdog.pass_to_rustic(written)
    }

    fn remove(&self, kind: FileType, id: &Id, _: bool) -> RusticResult<()> {
        let refusal = format!("rustic must not remove {}", FileKind::from(kind).path(id));
        self.watchdog.pass_to_rustic(Err(BackupError::Worker(refusal)))
    }
}

/// An rclone remote: its settings, and the path in it.
#[derive(Debug, PartialEq, Eq)]
struct RcloneRemote {
    settings: Vec<(&'static str, String)>,
    path: String,
}

impl RcloneRemote {
    /// Reads the addresses that restic has for S3 and SFTP.
    fn parse(url: &str) -> Option<Self> {
        if let Some(rest) = url.strip_prefix("s3:") {
            let (scheme, rest) = rest.split_once("://").unwrap_or(("https", rest));
            let (host, path) = rest.split_once('/')?;
            let provider = if host.ends_with(".amazonaws.com") {
                "AWS"
            } else {
                "Other"
            };
            let endpoint = format!("{scheme}://{host}");
            let settings = vec![
                ("TYPE", "s3".into()),
                ("PROVIDER", provider.into()),
                ("ENDPOINT", endpoint),
            ];
            return Some(Self {
                settings,
                path: path.to_owned(),
            });
        }
        let (server, path) = match url.strip_prefix("sftp://") {
            Some(rest) => rest.split_once('/')?,
            None => url.strip_prefix("sftp:")?.split_once(':')?,
        };
        let (user, server) = server.split_once('@')?;
        let (host, port) = server.split_once(':').unwrap_or((server, "22"));
        let settings = [
            ("TYPE", "sftp"),
            ("USER", user),
            ("HOST", host),
            ("PORT", port),
            ("DISABLE_HASHCHECK", "true"),
        ];
        Some(Self {
            settings: settings.map(|(name, value)| (name, value.to_owned())).into(),
            path: path.to_owned(),
        })
    }
}

/// rclone as a REST server for this process, as restic itself uses it.
struct Rclone {
    child: Child,
}

impl Rclone {
    /// Also returns its address.
    fn start(remote: RcloneRemote, credentials: &BTreeMap<String, String>) -> Result<(Self, String), BackupError> {
        let mut known_hosts =
            File::from(memfd_create("known_hosts", MemfdFlags::CLOEXEC).map_err(std::io::Error::from)?);
        let given = |name: &str| credentials.get(name).cloned().unwrap_or_default();
        known_hosts.write_all(given("known_hosts").as_bytes())?;
        let mut settings = remote.settings;
        settings.extend([
            ("ACCESS_KEY_ID", given("access_key_id")),
            ("SECRET_ACCESS_KEY", given("secret_access_key")),
            ("REGION", given("region")),
            ("KEY_PEM", given("ssh_key").replace('\n', "\\n")),
            ("KNOWN_HOSTS_FILE", "/dev/stdin".to_owned()),
        ]);
        let password = Id::random().to_hex().to_string();
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig=KILL", "rclone", "serve", "restic"]);
        command.args(["--config=/dev/null", "--addr=127.0.0.1:0"]);
        command.arg(format!("target:{}", remote.path));
        command
            .env_clear()
            .envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        for (name, value) in settings {
            command.env(format!("RCLONE_CONFIG_TARGET_{name}"), value);
        }
        command.envs([("RCLONE_USER", "plasmavmc"), ("RCLONE_PASS", &password)]);
        let mut child = command
            .stdin(known_hosts)
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()?;
        let stderr = child.stderr.take().into_iter();
        let mut lines = stderr.flat_map(|output| BufReader::new(output).lines().map_while(Result::ok));
        let rclone = Self { child };
        let mut output = String::new();
        for line in lines.by_ref() {
            if let Some((_, address)) = line.split_once("REST API on ")
                && let Some((_, port)) = address.rsplit_once(':')
            {
                let port = port.trim_end_matches(['/', ']']);
                let url = format!("http://plasmavmc:{password}@127.0.0.1:{port}/");
                // What it says from now on goes to the server's log.
                std::thread::Builder::new().spawn(move || lines.for_each(|line| eprintln!("rclone: {line}")))?;
                return Ok((rclone, url));
            }
            output = line;
        }
        Err(BackupError::Target(match output.starts_with("setpriv") {
            true => "S3 and SFTP require rclone on every host: apt install rclone".to_owned(),
            false => output,
        }))
    }
}

impl Drop for Rclone {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_read_as_restic_writes_them() {
        let check = |url, expected: &str| {
            let told = RcloneRemote::parse(url).map(|remote| {
                let values: Vec<String> = remote.settings.into_iter().map(|(_, value)| value).collect();
                format!("{} {}", values.join(" "), remote.path)
            });
            assert_eq!(told.unwrap_or_default(), expected, "{url}");
        };
        check("s3:s3.amazonaws.com/bucket", "s3 AWS https://s3.amazonaws.com bucket");
        check("s3:http://nas:9000/bucket/vms", "s3 Other http://nas:9000 bucket/vms");
        check("sftp:me@nas:/srv/vms", "sftp me nas 22 true /srv/vms");
        check("sftp://me@nas:2222//srv/vms", "sftp me nas 2222 true /srv/vms");
        check("sftp:nas:vms", "");
        check("backups", "");
    }
}
