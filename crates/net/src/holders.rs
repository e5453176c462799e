//! Takes back the server's ports and its abstract socket, which any process can bind while the server is down.
//!
//! Must never: kill a process that is not confined, is in another network namespace, or only got the port from the
//! kernel for an outgoing connection.

use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;

use plasmavmc_sandbox::CONFINED_IDS;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt::socket_acceptconn;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, Signal, pidfd_getfd, pidfd_open, pidfd_send_signal};
use socket2::{Socket, Type};

/// A QEMU frees its memory before its sockets.
const EXIT_TIMEOUT: Timespec = Timespec { tv_sec: 5, tv_nsec: 0 };

/// What a stream socket can be bound to.
#[derive(Debug, Clone)]
pub enum SocketName {
    Tcp(SocketAddr),
    /// With its leading zero byte.
    Abstract(String),
}

impl SocketName {
    fn is_held_by(&self, socket: &Socket) -> bool {
        let (Ok(local), Ok(Type::STREAM)) = (socket.local_addr(), socket.r#type()) else {
            return false;
        };
        match self {
            Self::Tcp(ours) => local.as_socket().is_some_and(|theirs| overlap(*ours, theirs)),
            Self::Abstract(name) => local
                .as_abstract_namespace()
                .is_some_and(|theirs| name.as_bytes().strip_prefix(b"\0") == Some(theirs)),
        }
    }
}

fn overlap(one: SocketAddr, other: SocketAddr) -> bool {
    let covers = |a: IpAddr, b: IpAddr| a == b || (a.is_unspecified() && (a.is_ipv6() || b.is_ipv4()));
    let (a, b) = (one.ip().to_canonical(), other.ip().to_canonical());
    one.port() == other.port() && (covers(a, b) || covers(b, a))
}

/// Frees a name from confined processes, and describes every process that has held it. It may block for some seconds.
///
/// No confined program listens on an address of the server unless it was taken over, so it is killed. If that is a QEMU,
/// its VM has crashed.
pub fn reclaim(name: &SocketName) -> Vec<String> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter_map(|pid| reclaim_from(pid, name)).collect()
}

/// `None` if the process does not hold the name, has ended, or may not be inspected.
fn reclaim_from(pid: i32, name: &SocketName) -> Option<String> {
    // A socket that this descriptor yields later proves that the id has meant the same process in between.
    let process = pidfd_open(Pid::from_raw(pid)?, PidfdFlags::empty()).ok()?;
    if fs::read_link(format!("/proc/{pid}/ns/net")).ok()? != fs::read_link("/proc/thread-self/ns/net").ok()? {
        return None;
    }
    let status = fs::read(format!("/proc/{pid}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    let field = |key: &str| status.lines().find_map(|line| line.strip_prefix(key));
    let uid: u32 = field("Uid:")?.split_whitespace().next()?.parse().ok()?;
    let holder = format!("process {pid} ({:?}, uid {uid})", field("Name:")?.trim());
    let (mut holds, mut is_hostile) = (false, false);
    let is_confined = CONFINED_IDS.contains(&uid);
    for socket in sockets(pid, &process).filter(|socket| name.is_held_by(socket)) {
        holds = true;
        if is_confined && (matches!(name, SocketName::Abstract(_)) || socket_acceptconn(&socket) == Ok(true)) {
            is_hostile = true;
        } else if is_confined {
            // It may be an outgoing connection, which shares its port with this option. Otherwise the next bind fails.
            let _ = socket.set_reuse_address(true);
        }
    }
    if is_hostile {
        let outcome = kill(&process);
        tracing::error!(
            ?name,
            ?outcome,
            "killing the confined {holder}, which has taken an address of this server: a guest may have broken out of QEMU"
        );
    }
    holds.then_some(holder)
}

/// Copies of the sockets of a process. The tables in `/proc/net` lack those that are only bound.
fn sockets(pid: i32, process: &OwnedFd) -> impl Iterator<Item = Socket> {
    let entries = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    entries.filter_map(move |entry| {
        let target = fs::read_link(entry.path()).ok()?;
        if !target.to_str()?.starts_with("socket:") {
            return None;
        }
        let number = entry.file_name().to_str()?.parse().ok()?;
        let copy = pidfd_getfd(process, number, PidfdGetfdFlags::empty()).ok()?;
        Some(Socket::from(copy))
    })
}

fn kill(process: &OwnedFd) -> io::Result<()> {
    pidfd_send_signal(process, Signal::KILL)?;
    match poll(&mut [PollFd::new(process, PollFlags::IN)], Some(&EXIT_TIMEOUT))? {
        0 => Err(io::ErrorKind::TimedOut.into()),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::os::linux::net::SocketAddrExt as _;
    use std::os::unix::net::{SocketAddr as UnixAddress, UnixListener};
    use std::os::unix::process::CommandExt as _;
    use std::process::Command;

    use socket2::Domain;

    use super::*;

    /// Gives the socket to a process of this user, and returns whether that survives.
    fn survives(socket: impl Into<OwnedFd>, uid: u32, name: &SocketName, meanwhile: impl FnOnce()) -> bool {
        let socket: OwnedFd = socket.into();
        let mut child = Command::new("sleep").arg("60").uid(uid).stdin(socket).spawn().unwrap();
        let holders = reclaim(name);
        let survives = child.try_wait().unwrap().is_none();
        meanwhile();
        child.kill().unwrap();
        child.wait().unwrap();
        let expected = format!("process {} (", child.id());
        assert!(holders.iter().any(|it| it.starts_with(&expected)), "{holders:?}");
        survives
    }

    #[test]
    fn only_a_confined_listener_is_killed_and_every_holder_is_named() {
        if !plasmavmc_sandbox::can_switch_users() {
            return;
        }
        for (uid, is_spared) in [(CONFINED_IDS.start, false), (65534, true)] {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let name = SocketName::Tcp(listener.local_addr().unwrap());
            assert_eq!(survives(listener, uid, &name, || ()), is_spared);
            let text = format!("plasmavmc-test/{}/{uid}", std::process::id());
            let listener = UnixListener::bind_addr(&UnixAddress::from_abstract_name(&text).unwrap()).unwrap();
            let name = SocketName::Abstract(format!("\0{text}"));
            assert_eq!(survives(listener, uid, &name, || ()), is_spared);
        }
        // One that does not listen has to share its port. In a parallel test, its fork could hold the listeners above.
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        let address = socket.local_addr().unwrap().as_socket().unwrap();
        assert!(TcpListener::bind(address).is_err());
        let bind = || drop(TcpListener::bind(address).unwrap());
        assert!(survives(socket, CONFINED_IDS.start, &SocketName::Tcp(address), bind));
    }

    #[test]
    fn a_wildcard_overlaps_with_the_addresses_that_it_covers() {
        for (one, other, expected) in [
            ("0.0.0.0:1", "127.0.0.1:1", true),
            ("0.0.0.0:1", "[::]:1", true),
            ("127.0.0.1:1", "[::ffff:127.0.0.1]:1", true),
            ("0.0.0.0:1", "[::1]:1", false),
            ("127.0.0.1:1", "127.0.0.2:1", false),
            ("0.0.0.0:1", "0.0.0.0:2", false),
        ] {
            let found = overlap(one.parse().unwrap(), other.parse().unwrap());
            assert_eq!(found, expected, "{one} and {other}");
        }
    }
}
