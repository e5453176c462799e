//! Unix sockets by path, whatever the path's length.
//!
//! A socket address holds 107 bytes of path. Directories of tests, and of some administrators, are longer, so a long
//! path is reached through a descriptor of its directory: `/proc/self/fd/N/name`.
//!
//! Must never: leave a moment in which a listener's path does not exist (a QEMU that connects just then would have to
//! wait another second), or let a client connect before the mode is set.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use tokio::net::{UnixListener, UnixStream};

use crate::pool_fs::{self, if_exists};

/// The length of a path in `sockaddr_un`, without the final zero.
const MAX_SOCKET_PATH_BYTES: usize = 107;
/// Connections that may wait to be accepted. QEMU opens one; the others are for a QEMU that replaces it.
const BACKLOG: i32 = 4;

/// Why connecting to a socket or listening at it failed.
#[derive(Debug, thiserror::Error)]
pub enum SocketError {
    #[error("the socket path {path:?} has no file name; specify the path of the socket itself")]
    NoName { path: PathBuf },
    #[error("the socket name in {path:?} is too long; the limit is {limit} bytes, excluding the directory")]
    NameTooLong { path: PathBuf, limit: usize },
    #[error("socket {path:?} not found; its process has not created it yet or has exited")]
    Missing { path: PathBuf },
    #[error("connection to socket {path:?} refused; its process has exited")]
    Refused { path: PathBuf },
    #[error("socket {path:?} is not accepting connections; its process is hung, stopped, or serving another client")]
    NotAccepting { path: PathBuf },
    #[error("{path:?} already exists and is not a socket; move it away")]
    NotASocket { path: PathBuf },
    #[error("cannot {action} the socket {path:?}")]
    Io {
        path: PathBuf,
        action: &'static str,
        #[source]
        source: io::Error,
    },
}

/// A path that fits into a socket address, as long as this value exists.
struct ShortAddress {
    address: SocketAddrUnix,
    /// The directory that the address of a long path refers to.
    _directory: Option<OwnedFd>,
}

fn socket_error<E: Into<io::Error>>(path: &Path, action: &'static str) -> impl FnOnce(E) -> SocketError {
    move |source| {
        let source: io::Error = source.into();
        let path = path.to_owned();
        match source.kind() {
            io::ErrorKind::NotFound => SocketError::Missing { path },
            io::ErrorKind::ConnectionRefused => SocketError::Refused { path },
            io::ErrorKind::WouldBlock => SocketError::NotAccepting { path },
            _ => SocketError::Io { path, action, source },
        }
    }
}

fn short_address(path: &Path, action: &'static str) -> Result<ShortAddress, SocketError> {
    if path.as_os_str().len() <= MAX_SOCKET_PATH_BYTES {
        return Ok(ShortAddress {
            address: SocketAddrUnix::new(path).map_err(socket_error(path, action))?,
            _directory: None,
        });
    }
    let name = path
        .file_name()
        .ok_or_else(|| SocketError::NoName { path: path.to_owned() })?;
    let parent = path.parent().unwrap_or(Path::new("/"));
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let directory = rustix::fs::open(parent, flags, Mode::empty()).map_err(socket_error(path, action))?;
    let prefix = format!("/proc/self/fd/{}", directory.as_raw_fd());
    let short = Path::new(&prefix).join(name);
    if short.as_os_str().len() > MAX_SOCKET_PATH_BYTES {
        return Err(SocketError::NameTooLong {
            path: path.to_owned(),
            limit: MAX_SOCKET_PATH_BYTES - prefix.len() - 1,
        });
    }
    Ok(ShortAddress {
        address: SocketAddrUnix::new(&short).map_err(socket_error(path, action))?,
        _directory: Some(directory),
    })
}

fn new_socket(path: &Path, action: &'static str) -> Result<OwnedFd, SocketError> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    rustix::net::socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None).map_err(socket_error(path, action))
}

/// Connects without waiting: if the peer's queue is full, the error is `NotAccepting`.
/// Follows no link, which a QEMU could point at the socket of another VM.
pub fn connect(path: &Path) -> Result<UnixStream, SocketError> {
    const ERROR_VERB: &str = "connect to";
    let file = pool_fs::open_with(path, OFlags::PATH | OFlags::NOFOLLOW, 0).map_err(socket_error(path, ERROR_VERB))?;
    let reachable = short_address(format!("/proc/self/fd/{}", file.as_raw_fd()).as_ref(), ERROR_VERB)?;
    let socket = new_socket(path, ERROR_VERB)?;
    rustix::net::connect(&socket, &reachable.address).map_err(socket_error(path, ERROR_VERB))?;
    UnixStream::from_std(socket.into()).map_err(socket_error(path, ERROR_VERB))
}

/// A listener and its socket file. Dropping it removes the file, unless another socket has replaced it.
#[derive(Debug)]
pub struct Listener {
    socket: UnixListener,
    path: PathBuf,
    /// Device and inode of our socket file.
    identity: (u64, u64),
}

impl Listener {
    /// Listens at `path`, and atomically replaces an old socket there.
    pub fn bind(path: &Path) -> Result<Self, SocketError> {
        const ERROR_VERB: &str = "listen on";
        let name = path
            .file_name()
            .ok_or_else(|| SocketError::NoName { path: path.to_owned() })?;
        match std::fs::symlink_metadata(path) {
            Ok(metadata) if !metadata.file_type().is_socket() => {
                return Err(SocketError::NotASocket { path: path.to_owned() });
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(socket_error(path, ERROR_VERB)(error)),
            _ => {}
        }
        let mut new_name = name.to_owned();
        new_name.push(".new");
        let new_path = path.with_file_name(new_name);
        if_exists(std::fs::remove_file(&new_path)).map_err(socket_error(&new_path, ERROR_VERB))?;
        let reachable = short_address(&new_path, ERROR_VERB)?;
        let socket = new_socket(path, ERROR_VERB)?;
        rustix::net::bind(&socket, &reachable.address).map_err(socket_error(path, ERROR_VERB))?;
        let offered = listen_and_rename(socket, &new_path, path);
        if offered.is_err() {
            // The first error is the one to report.
            let _ = std::fs::remove_file(&new_path);
        }
        offered.map_err(socket_error(path, ERROR_VERB))
    }

    pub async fn accept(&self) -> io::Result<UnixStream> {
        self.socket.accept().await.map(|(stream, _)| stream)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Turns a bound socket into a listener at its final path. No client can connect before `listen`.
fn listen_and_rename(socket: OwnedFd, new_path: &Path, path: &Path) -> io::Result<Listener> {
    std::fs::set_permissions(
        new_path,
        std::fs::Permissions::from_mode(crate::file::mode_for_qemu(path, 0o660)?),
    )?;
    let metadata = std::fs::symlink_metadata(new_path)?;
    rustix::net::listen(&socket, BACKLOG)?;
    let socket = UnixListener::from_std(socket.into())?;
    std::fs::rename(new_path, path)?;
    Ok(Listener {
        socket,
        path: path.to_owned(),
        identity: (metadata.dev(), metadata.ino()),
    })
}

impl Drop for Listener {
    fn drop(&mut self) {
        let ours = |metadata: std::fs::Metadata| (metadata.dev(), metadata.ino()) == self.identity;
        if std::fs::symlink_metadata(&self.path).is_ok_and(ours) {
            // It is fine if the file is already gone.
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests;
