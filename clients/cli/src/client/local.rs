//! Connects to the server on this machine, and makes sure that it is no impostor.
//!
//! The abstract socket of a server belongs to the network namespace. A container in the host's network can take such a
//! name, with any user id. So a process that listens there gets a call only if one of these holds:
//!
//! - It also listens in a runtime directory, which no container has. The call then goes to that socket.
//! - It already has what the caller has: the same files, or the power of the host's root. This is for servers that were
//!   started by hand, as in the demo.
//!
//! Must never: send a byte to a process because of its user id alone.

use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use nix::errno::Errno;
use nix::sys::socket::{getsockopt, sockopt};
use plasmavmc_types::{GROUP_SOCKET_NAME, SYSTEM_RUN_DIR, local_socket_name};
use tokio::net::unix::UCred;
use tokio::net::{UnixStream, lookup_host};

const CAP_SYS_ADMIN: u64 = 1 << 21;

/// Why the process that listens gets no call.
#[derive(Debug, thiserror::Error)]
pub enum Untrusted {
    #[error(
        "the process listening on this port belongs to uid {0} and is not trusted; if it is plasmavmc-server, run this \
         command as that user, or log in"
    )]
    OtherUser(u32),
    #[error(
        "the process listening on this port has no socket in {SYSTEM_RUN_DIR} and may be in a container, so it is not \
         trusted; if it is plasmavmc-server, run this command where that was started, or log in"
    )]
    Elsewhere,
    /// Only root can examine a process of root.
    #[error("the process listening on this port belongs to root: use sudo, join the group plasmavmc, or log in")]
    Root,
}

/// The server has to run as root, as the caller, or as `owner`. `run_dir` is its runtime directory, if it is not installed.
pub async fn connect(address: &str, owner: Option<u32>, run_dir: &Path) -> io::Result<UnixStream> {
    let exact: Vec<SocketAddr> = lookup_host(address).await?.collect();
    let any = exact
        .first()
        .map(|first| SocketAddr::from((Ipv4Addr::UNSPECIFIED, first.port())));
    let caller = rustix::process::geteuid().as_raw();
    let mut failure = io::Error::from(rustix::io::Errno::CONNREFUSED);
    for listen in exact.into_iter().chain(any) {
        let Ok(stream) = UnixStream::connect(local_socket_name(listen)).await else {
            continue;
        };
        let peer = stream.peer_cred()?;
        if ![Some(0), Some(caller), owner].contains(&Some(peer.uid())) {
            failure = io::Error::other(Untrusted::OtherUser(peer.uid()));
            continue;
        }
        if let Some(in_directory) = socket_in_run_dir(peer, run_dir).await {
            return Ok(in_directory);
        }
        if has_our_rights(&stream, peer) {
            return Ok(stream);
        }
        failure = io::Error::other(match peer.uid() {
            0 if caller != 0 => Untrusted::Root,
            _ => Untrusted::Elsewhere,
        });
    }
    Err(failure)
}

/// Several servers may share the file system, so the socket must belong to the process that has answered at the address.
async fn socket_in_run_dir(server: UCred, run_dir: &Path) -> Option<UnixStream> {
    for directory in [Path::new(SYSTEM_RUN_DIR), run_dir] {
        if let Ok(stream) = UnixStream::connect(directory.join(GROUP_SOCKET_NAME)).await
            && stream.peer_cred().is_ok_and(|peer| peer == server)
        {
            return Some(stream);
        }
    }
    None
}

fn has_our_rights(stream: &UnixStream, peer: UCred) -> bool {
    let Some(pid) = peer.pid() else { return false };
    let process = format!("/proc/{pid}");
    let process = Path::new(&process);
    let shares = |what: &str| is_same_file(&process.join(what), &Path::new("/proc/self").join(what));
    // Capabilities count only in their own user namespace.
    let has_rights = shares("ns/user") && ((shares("ns/mnt") && shares("root")) || may_administer(process));
    // In this order: a process that has the id afterwards has had it all the time.
    has_rights && still_has_id(stream, peer)
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    let identity = |path| fs::metadata(path).map(|file| (file.dev(), file.ino()));
    matches!((identity(one), identity(other)), (Ok(one), Ok(other)) if one == other)
}

/// Whether the process can mount any disk, and enter any namespace.
fn may_administer(process: &Path) -> bool {
    let status = fs::read_to_string(process.join("status")).unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.is_some_and(|mask| mask & CAP_SYS_ADMIN != 0)
}

/// An impostor can leave its socket to a child and end, so that a process of the host gets its id.
fn still_has_id(stream: &UnixStream, peer: UCred) -> bool {
    match getsockopt(stream, sockopt::PeerPidfd) {
        Ok(pidfd) => current_pid(&pidfd) == peer.pid(),
        // Linux before 6.5 cannot tell. Where a server is installed, root has to be the one at its socket.
        Err(Errno::ENOPROTOOPT) => peer.uid() != 0 || !Path::new(SYSTEM_RUN_DIR).join(GROUP_SOCKET_NAME).exists(),
        Err(_) => false,
    }
}

/// It is -1 once the id is free for another process.
fn current_pid(pidfd: &OwnedFd) -> Option<i32> {
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", pidfd.as_raw_fd())).ok()?;
    let pid = info.lines().find_map(|line| line.strip_prefix("Pid:"))?;
    pid.trim().parse().ok()
}

/// Whether a connection has failed only because the caller is not root.
pub fn needs_root(error: &(dyn std::error::Error + 'static)) -> bool {
    let causes = std::iter::successors(Some(error), |error| error.source());
    let mut reasons = causes.filter_map(|cause| {
        cause
            .downcast_ref::<io::Error>()?
            .get_ref()?
            .downcast_ref::<Untrusted>()
    });
    reasons.any(|reason| matches!(reason, Untrusted::Root))
}
