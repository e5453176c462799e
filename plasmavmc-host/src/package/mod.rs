//! Replaces the Debian package that this server came with.
//!
//! ```text
//!   absent --download, receive--> received --install--> installing --> installed --> runs
//!                                                            +-------> failed
//! ```
//! The installation restarts this server, so it runs as a separate process, and all state is in files. Whether the
//! package is active is not stored: the running binaries are compared with those in it.
//!
//! Must never: install a file that was not checked, another package than ours, or an older version unasked.

mod debian;

use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use futures::{Stream, StreamExt};
use plasmavmc_kvm::machine::Hypervisor;
use plasmavmc_kvm::pool_fs::if_exists;
use plasmavmc_proto::api::host_package::State;
use plasmavmc_proto::api::{HostPackage, PackageRequest};
use plasmavmc_store::chain::error_chain;
use plasmavmc_types::{FeatureLevel, Software};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tokio::io::AsyncWriteExt;
use tokio::sync::Mutex;
use tokio::time::timeout;

const SERVER_BINARY: &str = "usr/bin/plasmavmc-server";
const GUARD_BINARY: &str = "usr/bin/plasmavmc-guard";
const MAX_PACKAGE_BYTES: usize = 512 << 20;
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

const PACKAGE_FILE: &str = "plasmavmc.deb";
const VERIFICATION_FILE: &str = "checked.json";
const UNPACK_DIR: &str = "unpacked";
/// The installation holds a lock on this file.
const LOCK_FILE: &str = "lock";
const INSTALL_LOG_FILE: &str = "install.log";
const EXIT_STATUS_FILE: &str = "exit-status";

#[derive(Debug, thiserror::Error)]
pub enum PackageError {
    #[error("remote upgrades are disabled (no_remote_upgrade): install the package on the host manually")]
    Forbidden,
    #[error(
        "it installs only signed packages from its apt repository. To upload a file, set allow_unsigned_upgrade in its \
         configuration file"
    )]
    Unsigned,
    #[error("it has no apt repository of PlasmaVMC: add it as {}", debian::SOURCES_FILE)]
    NoRepository,
    #[error("the apt repository has no version {wanted}; it has: {offered}")]
    UnknownVersion { wanted: String, offered: String },
    #[error("the server was not installed from the Debian package: upgrade it the same way it was installed")]
    NotPackaged,
    #[error("a package installation is in progress: wait for it to finish")]
    Installing,
    #[error("the package is incomplete, or its SHA-256 does not match")]
    Corrupt,
    #[error("the package was not uploaded to the host")]
    NotUploaded,
    #[error("the file contains package {0}, not plasmavmc")]
    WrongPackage(String),
    #[error("version {offered} is older than the installed version {has}: if you want that, ask to go back")]
    Downgrade { has: String, offered: String },
    #[error("{what}: {said}")]
    Program { what: &'static str, said: String },
    #[error("cannot store the package: {0}")]
    Io(#[from] io::Error),
}

/// A package that this host could install and run.
#[derive(Debug, Serialize, Deserialize)]
struct VerifiedPackage {
    /// Empty if it came from the repository.
    sha256: String,
    version: String,
    /// The digests of its programs.
    server: String,
    guard: String,
}

impl VerifiedPackage {
    fn is(&self, wanted: &PackageRequest) -> bool {
        self.sha256 == wanted.sha256 && (!self.sha256.is_empty() || self.version == wanted.version)
    }
}

/// Which packages the admins of the cluster may install on this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UpgradePolicy {
    None,
    Signed,
    Any,
}

/// The upgrades of this host.
#[derive(Debug)]
pub struct PackageInstaller {
    /// Held during each call.
    directory: Mutex<PathBuf>,
    /// `None` on a witness, which has no guard.
    kvm: Option<Arc<Hypervisor>>,
    policy: UpgradePolicy,
}

impl PackageInstaller {
    pub fn new(state: &Path, kvm: Option<Arc<Hypervisor>>, policy: UpgradePolicy) -> Self {
        Self {
            directory: Mutex::new(state.join("upgrade")),
            kvm,
            policy,
        }
    }

    fn check_upgrade_allowed(&self) -> Result<(), PackageError> {
        if self.policy == UpgradePolicy::None {
            return Err(PackageError::Forbidden);
        }
        is_packaged()?.then_some(()).ok_or(PackageError::NotPackaged)
    }

    pub async fn receive(
        &self,
        package: &PackageRequest,
        pieces: impl Stream<Item = Vec<u8>>,
    ) -> Result<HostPackage, PackageError> {
        self.check_upgrade_allowed()?;
        if self.policy != UpgradePolicy::Any {
            return Err(PackageError::Unsigned);
        }
        let directory = self.directory.lock().await;
        let file = directory.join(PACKAGE_FILE);
        self.replace_package(&directory, package, save_package(&file, &package.sha256, pieces))
            .await
    }

    pub async fn find_newest(&self) -> Result<HostPackage, PackageError> {
        self.check_upgrade_allowed()?;
        Ok(HostPackage {
            version: debian::refresh_versions().await?.into_iter().next().unwrap_or_default(),
            ..HostPackage::default()
        })
    }

    /// apt verifies the signature of the repository, and the checksum of the file.
    pub async fn download(&self, package: &PackageRequest) -> Result<HostPackage, PackageError> {
        self.check_upgrade_allowed()?;
        let directory = self.directory.lock().await;
        let found = self.read_status(&directory, package).await?;
        if matches!(found.state(), State::Installing | State::Runs) {
            return Ok(found);
        }
        let download = async {
            let versions = debian::refresh_versions().await?;
            // Only a text that apt has printed is passed to it.
            let Some(version) = versions.iter().find(|version| **version == package.version) else {
                let (wanted, offered) = (package.version.clone(), versions.join(", "));
                return Err(PackageError::UnknownVersion { wanted, offered });
            };
            debian::download(version, &directory.join(UNPACK_DIR), &directory.join(PACKAGE_FILE)).await
        };
        self.replace_package(&directory, package, download).await
    }

    /// Replaces the package that this host had before. `fetch` writes the file.
    async fn replace_package(
        &self,
        directory: &Path,
        package: &PackageRequest,
        fetch: impl Future<Output = Result<(), PackageError>>,
    ) -> Result<HostPackage, PackageError> {
        fs::create_dir_all(directory)?;
        if is_installing(directory)? {
            return Err(PackageError::Installing);
        }
        for name in [VERIFICATION_FILE, EXIT_STATUS_FILE, UNPACK_DIR] {
            remove_path(&directory.join(name))?;
        }
        let checked = async {
            fetch.await?;
            verify_package(directory, package).await
        };
        let checked = checked.await;
        remove_path(&directory.join(UNPACK_DIR))?;
        if checked.is_err() {
            remove_path(&directory.join(PACKAGE_FILE))?;
        }
        fs::write(
            directory.join(VERIFICATION_FILE),
            serde_json::to_vec(&checked?).map_err(io::Error::from)?,
        )?;
        self.read_status(directory, package).await
    }

    /// Starts the installation, unless it is in progress or done.
    pub async fn install(&self, package: &PackageRequest) -> Result<HostPackage, PackageError> {
        self.check_upgrade_allowed()?;
        let directory = self.directory.lock().await;
        let found = self.read_status(&directory, package).await?;
        match found.state() {
            State::Absent => return Err(PackageError::NotUploaded),
            State::Installing | State::Runs => return Ok(found),
            _ => {}
        }
        let lock = try_lock(&directory)?.ok_or(PackageError::Installing)?;
        remove_path(&directory.join(EXIT_STATUS_FILE))?;
        tracing::info!(
            version = found.version,
            sha256 = package.sha256,
            "installing a package, which restarts this server"
        );
        let log = File::create(directory.join(INSTALL_LOG_FILE))?;
        debian::begin_install(
            &directory.join(PACKAGE_FILE),
            lock,
            log,
            &directory.join(EXIT_STATUS_FILE),
        )
        .await?;
        self.read_status(&directory, package).await
    }

    pub async fn get_status(&self, package: &PackageRequest) -> Result<HostPackage, PackageError> {
        self.check_upgrade_allowed()?;
        self.read_status(&self.directory.lock().await, package).await
    }

    async fn read_status(&self, directory: &Path, package: &PackageRequest) -> Result<HostPackage, PackageError> {
        let response = |state: State, version: &str, problem: String| HostPackage {
            host: String::new(),
            state: state.into(),
            version: version.to_owned(),
            problem,
        };
        let checked = fs::read(directory.join(VERIFICATION_FILE)).ok();
        let checked = checked.and_then(|bytes| serde_json::from_slice::<VerifiedPackage>(&bytes).ok());
        let Some(checked) = checked.filter(|it| it.is(package)) else {
            return Ok(response(State::Absent, "", String::new()));
        };
        if is_installing(directory)? {
            return Ok(response(State::Installing, &checked.version, String::new()));
        }
        let exit_status = fs::read_to_string(directory.join(EXIT_STATUS_FILE)).ok();
        let (state, problem) = match (
            exit_status.as_deref().map(str::trim),
            self.find_outdated_component(&checked).await?,
        ) {
            (Some("0") | None, None) => (State::Runs, String::new()),
            (Some("0"), Some(old)) => (State::Installed, old),
            (None, Some(_)) => (State::Received, String::new()),
            (Some(_), _) => {
                let log = directory.join(INSTALL_LOG_FILE);
                let said = debian::last_lines(&fs::read(&log).unwrap_or_default());
                (State::Failed, format!("apt-get failed: {said} (see {})", log.display()))
            }
        };
        Ok(response(state, &checked.version, problem))
    }

    /// Describes what on this host does not match the package yet.
    async fn find_outdated_component(&self, package: &VerifiedPackage) -> Result<Option<String>, PackageError> {
        if !debian::installed_package()
            .await
            .is_ok_and(|it| it.version == package.version && it.is_configured)
        {
            return Ok(Some("the package is not configured".to_owned()));
        }
        if file_digest("/proc/self/exe".into()).await? != package.server {
            return Ok(Some(
                "the server is still running the old version: restart it".to_owned(),
            ));
        }
        let Some(kvm) = &self.kvm else { return Ok(None) };
        let runs = match kvm.guard_client.pid().await {
            Ok(None) => return Ok(None),
            Ok(Some(pid)) => file_digest(format!("/proc/{pid}/exe").into()).await.ok(),
            Err(error) => return Ok(Some(format!("the guard is not responding: {}", error_chain(&error)))),
        };
        Ok((runs.as_ref() != Some(&package.guard)).then(|| "the guard is still running the old version".to_owned()))
    }
}

fn is_packaged() -> io::Result<bool> {
    // If the file was replaced, the kernel appends " (deleted)" to its name.
    let program = std::env::current_exe()?;
    Ok(program.to_string_lossy().starts_with(&format!("/{SERVER_BINARY}")))
}

/// The version of this server, as apt would name it.
pub async fn own_software() -> Result<Software, PackageError> {
    let package = match is_packaged()? {
        true => debian::find_package().await?,
        false => None,
    };
    Ok(Software {
        version: package.map_or(env!("CARGO_PKG_VERSION").to_owned(), |it| it.version),
        feature_level: FeatureLevel::CURRENT,
    })
}

async fn save_package(path: &Path, sha256: &str, pieces: impl Stream<Item = Vec<u8>>) -> Result<(), PackageError> {
    let mut file = tokio::fs::File::create(path).await?;
    let (mut pieces, mut hash, mut bytes) = (std::pin::pin!(pieces), Sha256::new(), 0);
    while let Ok(Some(piece)) = timeout(CHUNK_TIMEOUT, pieces.next()).await {
        bytes += piece.len();
        if bytes > MAX_PACKAGE_BYTES {
            return Err(io::Error::from(io::ErrorKind::FileTooLarge).into());
        }
        hash.update(&piece);
        file.write_all(&piece).await?;
    }
    file.flush().await?;
    file.sync_all().await?;
    let arrived = hex::encode(hash.finalize());
    (arrived == sha256).then_some(()).ok_or(PackageError::Corrupt)
}

/// Finds what would go wrong in the middle of an upgrade, before any host is changed.
async fn verify_package(directory: &Path, wanted: &PackageRequest) -> Result<VerifiedPackage, PackageError> {
    let (package, unpacked) = (directory.join(PACKAGE_FILE), directory.join(UNPACK_DIR));
    let name = debian::control_field(&package, "Package").await?;
    if name != debian::PACKAGE_NAME {
        return Err(PackageError::WrongPackage(name));
    }
    let has = debian::installed_package().await?.version;
    let version = debian::control_field(&package, "Version").await?;
    if !wanted.allow_older && debian::is_older_version(&version, &has).await {
        return Err(PackageError::Downgrade { has, offered: version });
    }
    remove_path(&unpacked)?;
    debian::unpack(&package, &unpacked).await?;
    debian::simulate_install(&package).await?;
    // It also compares its feature level with that of the cluster.
    debian::check_server_binary(&unpacked.join(SERVER_BINARY)).await?;
    Ok(VerifiedPackage {
        sha256: wanted.sha256.clone(),
        version,
        server: file_digest(unpacked.join(SERVER_BINARY)).await?,
        guard: file_digest(unpacked.join(GUARD_BINARY)).await?,
    })
}

async fn file_digest(path: PathBuf) -> io::Result<String> {
    let reads = move || {
        Ok(blake3::Hasher::new()
            .update_reader(File::open(path)?)?
            .finalize()
            .to_string())
    };
    tokio::task::spawn_blocking(reads).await?
}

fn try_lock(directory: &Path) -> io::Result<Option<File>> {
    let file = File::create(directory.join(LOCK_FILE))?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

fn is_installing(directory: &Path) -> io::Result<bool> {
    // Closing is not enough: a child that another thread starts has the descriptor for a moment.
    try_lock(directory)?.map_or(Ok(true), |lock| lock.unlock().map(|()| false))
}

fn remove_path(path: &Path) -> io::Result<()> {
    let removed = if path.is_dir() {
        fs::remove_dir_all(path)
    } else {
        fs::remove_file(path)
    };
    if_exists(removed).map(drop)
}

#[cfg(test)]
mod tests {
    use futures::stream;

    use super::*;

    #[tokio::test]
    async fn only_a_whole_file_is_taken() {
        const OF_ABC: &str = "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(PACKAGE_FILE);
        let stored = async |pieces: &[&str]| {
            save_package(&path, OF_ABC, stream::iter(pieces).map(|it| it.as_bytes().to_vec())).await
        };
        assert!(stored(&["a", "bc"]).await.is_ok());
        for wrong in [&["a"][..], &["a", "bd"], &[]] {
            assert!(matches!(stored(wrong).await, Err(PackageError::Corrupt)), "{wrong:?}");
        }
    }

    #[tokio::test]
    async fn nothing_is_taken_by_a_host_that_forbids_it_or_has_no_package() {
        let directory = tempfile::tempdir().unwrap();
        let sent = async |policy| {
            PackageInstaller::new(directory.path(), None, policy)
                .receive(&PackageRequest::default(), stream::empty())
                .await
        };
        assert!(matches!(sent(UpgradePolicy::None).await, Err(PackageError::Forbidden)));
        assert!(matches!(sent(UpgradePolicy::Any).await, Err(PackageError::NotPackaged)));
    }
}
