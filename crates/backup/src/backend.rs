//! The storage backend of a repository. Every access to it is monitored.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use plasmavmc_backup_protocol::BackupError;
use plasmavmc_types::Repository;
use rustic_backend::LocalBackend;
use rustic_core::{BytesList, FileType, Id, ReadBackend, RusticResult, WriteBackend};
use rustix::fs::{MemfdFlags, memfd_create};

use crate::cache::MetadataCache;
use crate::error::{backend_error, error_message, from_rustic};
use crate::lock::LockStore;
use crate::rest::RestBackend;
use crate::watchdog::TargetWatchdog;

pub struct MonitoredBackend {
    inner: Box<dyn WriteBackend>,
    store: LockStore,
    cache: Option<MetadataCache>,
    pub watchdog: Arc<TargetWatchdog>,
    /// A snapshot that was not written yet: see [`Self::commit_snapshot`].
    pending_snapshot: Mutex<Option<(Id, BytesList)>>,
    /// Files that are left out of lists.
    pub hidden: Mutex<BTreeSet<Id>>,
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
        let store = if url.starts_with('/') {
            LockStore::Directory(url.into())
        } else if let Some(url) = url.strip_prefix("rest:") {
            LockStore::Rest(RestBackend::new(url, &watchdog.uploads)?)
        } else {
            let remote = RcloneRemote::parse(url).ok_or_else(|| BackupError::Address(repository.redacted_url()))?;
            let (started, url) = watchdog.track_access(|| Rclone::start(remote, &repository.credentials))?;
            rclone = Some(started);
            LockStore::Rest(RestBackend::new(&url, &watchdog.uploads)?)
        };
        let inner: Box<dyn WriteBackend> = match &store {
            LockStore::Directory(_) => Box::new(LocalBackend::new(url, None).map_err(from_rustic)?),
            LockStore::Rest(rest) => Box::new(rest.clone()),
        };
        Ok(Self {
            inner,
            store,
            cache,
            watchdog,
            pending_snapshot: Mutex::default(),
            hidden: Mutex::default(),
            _rclone: rclone,
        })
    }

    /// The cache, if it keeps all files of this kind.
    fn cache_for(&self, kind: FileType) -> Option<&MetadataCache> {
        self.cache
            .as_ref()
            .filter(|_| matches!(kind, FileType::Index | FileType::Snapshot))
    }

    pub fn lock_store(&self) -> LockStore {
        self.store.clone()
    }

    /// The time of the file of a snapshot. `None`: the target does not tell.
    pub fn received_at_ms(&self, snapshot: &str) -> std::io::Result<Option<u64>> {
        let LockStore::Directory(root) = &self.store else {
            return Ok(None);
        };
        let file = root.join(FileType::Snapshot.dirname()).join(snapshot);
        let time = self.watchdog.track_access(|| file.metadata()?.modified())?;
        let since = time.duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
        Ok(Some(u64::try_from(since.as_millis()).unwrap_or(u64::MAX)))
    }

    /// Writes the snapshot that rustic has made. Only then does the backup exist.
    pub fn commit_snapshot(&self) -> Result<(), BackupError> {
        let held = self.pending_snapshot.lock().take();
        let (id, content) = held.ok_or_else(|| BackupError::Worker("no snapshot was written".to_owned()))?;
        // A directory that was unmounted meanwhile takes files all the same.
        if self.list(FileType::Config).map_err(from_rustic)?.is_empty() {
            return Err(BackupError::NoRepository(self.location()));
        }
        self.watchdog.fatal_error().map_or(Ok(()), Err)?;
        self.write(FileType::Snapshot, &id, content).map_err(from_rustic)
    }

    fn write(&self, kind: FileType, id: &Id, content: BytesList) -> RusticResult<()> {
        let written = self.watchdog.track_fallible_access(|| {
            // A directory takes a whole file at once, so only the average can be limited.
            for part in content
                .slice()
                .iter()
                .filter(|_| matches!(self.store, LockStore::Directory(_)))
            {
                std::io::copy(&mut self.watchdog.uploads.pace(&part[..]), &mut std::io::sink())
                    .map_err(|error| backend_error(error.to_string()))?;
            }
            self.inner.write_bytes(kind, id, false, content)?;
            let LockStore::Directory(root) = &self.store else {
                return Ok(());
            };
            // rustic syncs the file, but not its name.
            let directory = match kind {
                FileType::Config => root.clone(),
                FileType::Pack => root.join(kind.dirname()).join(&id.to_hex().as_str()[..2]),
                _ => root.join(kind.dirname()),
            };
            let synced = File::open(directory).and_then(|directory| directory.sync_all());
            synced.map_err(|error| backend_error(error.to_string()))
        });
        written.inspect_err(|error| *self.watchdog.failed_write.lock() = Some(error_message(error)))
    }
}

impl ReadBackend for MonitoredBackend {
    fn location(&self) -> String {
        self.inner.location()
    }

    fn list_with_size(&self, kind: FileType) -> RusticResult<Vec<(Id, u32)>> {
        let mut listed = self
            .watchdog
            .track_fallible_access(|| self.inner.list_with_size(kind))?;
        if let Some(cache) = self.cache.as_ref().filter(|_| kind != FileType::Config) {
            cache.retain(kind, &listed);
        }
        listed.retain(|(id, _)| !self.hidden.lock().contains(id));
        if let Some(cache) = self
            .cache_for(kind)
            .filter(|_| matches!(self.store, LockStore::Rest(_)))
        {
            cache.prefetch(kind, &listed, |id| {
                self.watchdog.track_access(|| self.inner.read_full(kind, id))
            });
        }
        Ok(listed)
    }

    fn list(&self, kind: FileType) -> RusticResult<Vec<Id>> {
        // A backup lists the packs, so that it does not build on directories which only the cache still has.
        if kind != FileType::Config {
            return Ok(self.list_with_size(kind)?.into_iter().map(|(id, _)| id).collect());
        }
        self.watchdog.track_fallible_access(|| self.inner.list(kind))
    }

    fn read_full(&self, kind: FileType, id: &Id) -> RusticResult<Bytes> {
        let fetch = || self.watchdog.track_fallible_access(|| self.inner.read_full(kind, id));
        match self.cache_for(kind) {
            Some(cache) => cache.read(kind, id, fetch),
            None => fetch(),
        }
    }

    fn read_partial(&self, kind: FileType, id: &Id, cacheable: bool, offset: u32, length: u32) -> RusticResult<Bytes> {
        if let Some(cache) = self.cache.as_ref().filter(|_| cacheable && kind == FileType::Pack)
            && let Some(part) = cache.read_part(id, offset, length, || self.read_full(kind, id))
        {
            return Ok(part);
        }
        self.watchdog
            .track_fallible_access(|| self.inner.read_partial(kind, id, cacheable, offset, length))
    }

    fn warmup_path(&self, kind: FileType, id: &Id) -> String {
        self.inner.warmup_path(kind, id)
    }
}

impl WriteBackend for MonitoredBackend {
    fn create(&self) -> RusticResult<()> {
        self.watchdog.track_fallible_access(|| self.inner.create())
    }

    fn write_bytes(&self, kind: FileType, id: &Id, _: bool, content: BytesList) -> RusticResult<()> {
        match kind {
            FileType::Snapshot => *self.pending_snapshot.lock() = Some((*id, content)),
            _ => self.write(kind, id, content)?,
        }
        Ok(())
    }

    fn remove(&self, kind: FileType, id: &Id, cacheable: bool) -> RusticResult<()> {
        self.watchdog
            .track_fallible_access(|| self.inner.remove(kind, id, cacheable))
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
