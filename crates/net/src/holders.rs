//! Takes back the server's ports and its abstract socket, which any process can bind while the server is down.
//!
//! Must never: kill a process that is not confined, is in another network namespace, or only got the port from the
//! kernel for an outgoing connection.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use plasmavmc_sandbox::CONFINED_IDS;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt::socket_acceptconn;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, Signal, pidfd_getfd, pidfd_open, pidfd_send_signal};
use socket2::{Domain, Socket, Type};

use crate::socket_table::{self, IPPROTO_TCP, IPPROTO_UDP};

/// A QEMU frees its memory before its sockets.
const EXIT_TIMEOUT: Timespec = Timespec { tv_sec: 5, tv_nsec: 0 };
/// The kernel frees a hidden socket some time after its process has ended, and reports that to nobody.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);
const RELEASE_INTERVAL: Duration = Duration::from_millis(20);

/// The users who have created some sockets, by the inodes of these.
type Creators = BTreeMap<u32, u32>;

/// What a socket can be bound to.
#[derive(Debug, Clone)]
pub enum SocketName {
    Tcp(SocketAddr),
    Udp(SocketAddr),
    /// With its leading zero byte.
    Abstract(String),
}

impl SocketName {
    /// The sockets with this name that confined users have created. One that is closed has the inode 0.
    fn confined_creators(&self) -> Creators {
        let listed = match self {
            Self::Tcp(ours) => socket_table::inet(IPPROTO_TCP, |theirs| overlap(*ours, theirs)),
            Self::Udp(ours) => socket_table::inet(IPPROTO_UDP, |theirs| overlap(*ours, theirs)),
            Self::Abstract(name) => socket_table::unix(name.as_bytes()),
        };
        // Without the list, the next bind fails and says that its holder is unknown.
        let listed = listed.unwrap_or_default().into_iter();
        listed
            .filter(|(inode, uid)| *inode != 0 && CONFINED_IDS.contains(uid))
            .collect()
    }

    fn is_held_by(&self, socket: &Socket) -> bool {
        let kind = if matches!(self, Self::Udp(_)) {
            Type::DGRAM
        } else {
            Type::STREAM
        };
        if socket.r#type().ok() != Some(kind) {
            return false;
        }
        let Ok(local) = socket.local_addr() else { return false };
        match self {
            Self::Tcp(ours) | Self::Udp(ours) => local.as_socket().is_some_and(|theirs| overlap(*ours, theirs)),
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
    let mut unseen = name.confined_creators();
    let mut holders: Vec<String> = processes()
        .filter_map(|process| reclaim_from(process, name, &mut unseen))
        .collect();
    // A socket that has existed all along, and that no process has shown, is hidden: for example in a message that nobody
    // has received, or in an io_uring. No honest program does that.
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    loop {
        let current = name.confined_creators();
        unseen.retain(|inode, _| current.contains_key(inode));
        if unseen.is_empty() || Instant::now() > deadline {
            return holders;
        }
        for process in processes().filter(|process| unseen.values().any(|uid| *uid == process.uid)) {
            kill_holder(&process, name);
            if !holders.contains(&process.description) {
                holders.push(process.description);
            }
        }
        #[expect(
            clippy::disallowed_methods,
            reason = "this thread may block, and there is no event to wait for"
        )]
        std::thread::sleep(RELEASE_INTERVAL);
    }
}

/// Whether the kernel lists a socket that is only bound. If not, [`reclaim`] cannot find one that is hidden.
pub fn can_find_hidden_sockets() -> bool {
    static ANSWER: LazyLock<bool> = LazyLock::new(|| {
        let probe = || -> io::Result<bool> {
            let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
            socket.bind(&SocketAddr::from(([0, 0, 0, 0], 0)).into())?;
            let ours = socket.local_addr()?.as_socket();
            Ok(!socket_table::inet(IPPROTO_TCP, |theirs| Some(theirs) == ours)?.is_empty())
        };
        probe().unwrap_or(false)
    });
    *ANSWER
}

struct Process {
    pid: i32,
    /// It is opened first. So if the id gets another process meanwhile, that is not affected.
    handle: OwnedFd,
    uid: u32,
    description: String,
}

/// Those in this network namespace that may be inspected.
fn processes() -> impl Iterator<Item = Process> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| inspect(entry.file_name().to_str()?.parse().ok()?))
}

fn inspect(pid: i32) -> Option<Process> {
    let handle = pidfd_open(Pid::from_raw(pid)?, PidfdFlags::empty()).ok()?;
    // Its first thread may have ended.
    let mut threads = fs::read_dir(format!("/proc/{pid}/task")).ok()?.flatten();
    let namespace = threads.find_map(|thread| fs::read_link(thread.path().join("ns/net")).ok())?;
    if namespace != fs::read_link("/proc/thread-self/ns/net").ok()? {
        return None;
    }
    let status = fs::read(format!("/proc/{pid}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    let field = |key: &str| status.lines().find_map(|line| line.strip_prefix(key));
    let uid: u32 = field("Uid:")?.split_whitespace().next()?.parse().ok()?;
    let description = format!("process {pid} ({:?}, uid {uid})", field("Name:")?.trim());
    Some(Process {
        pid,
        handle,
        uid,
        description,
    })
}

/// `None` if the process shows no socket with the name. Removes the sockets that it shows from `unseen`.
fn reclaim_from(process: Process, name: &SocketName, unseen: &mut Creators) -> Option<String> {
    let (mut holds, mut is_hostile) = (false, false);
    let is_confined = CONFINED_IDS.contains(&process.uid);
    for socket in sockets(&process, unseen).filter(|socket| name.is_held_by(socket)) {
        holds = true;
        if is_confined && (!matches!(name, SocketName::Tcp(_)) || socket_acceptconn(&socket) == Ok(true)) {
            is_hostile = true;
        } else if is_confined {
            // It may be an outgoing connection, which shares its port with this option. Otherwise the next bind fails.
            let _ = socket.set_reuse_address(true);
        }
    }
    if is_hostile {
        kill_holder(&process, name);
    }
    holds.then_some(process.description)
}

/// Copies of the sockets of a process.
fn sockets(process: &Process, unseen: &mut Creators) -> impl Iterator<Item = Socket> {
    let entries = fs::read_dir(format!("/proc/{}/fd", process.pid))
        .into_iter()
        .flatten()
        .flatten();
    entries.filter_map(move |entry| {
        let target = fs::read_link(entry.path()).ok()?;
        let inode = target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?;
        unseen.remove(&inode.parse::<u32>().ok()?);
        let number = entry.file_name().to_str()?.parse().ok()?;
        let copy = pidfd_getfd(&process.handle, number, PidfdGetfdFlags::empty()).ok()?;
        Some(Socket::from(copy))
    })
}

fn kill_holder(process: &Process, name: &SocketName) {
    let (holder, outcome) = (&process.description, kill(&process.handle));
    tracing::error!(
        ?name,
        ?outcome,
        "killing the confined {holder}, which has taken an address of this server: a guest may have broken out of QEMU"
    );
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
    use std::io::IoSlice;
    use std::mem::MaybeUninit;
    use std::net::TcpListener;
    use std::os::fd::AsFd as _;
    use std::os::linux::net::SocketAddrExt as _;
    use std::os::unix::net::{SocketAddr as UnixAddress, UnixListener, UnixStream};
    use std::os::unix::process::CommandExt as _;
    use std::process::Command;
    use std::sync::Mutex;

    use plasmavmc_sandbox::User;
    use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};
    use socket2::SockAddr;

    use super::*;

    /// The fork of one test would hold the sockets of another.
    static FORKS: Mutex<()> = Mutex::new(());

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
        let _alone = FORKS.lock();
        for (uid, is_spared) in [(CONFINED_IDS.start, false), (65534, true)] {
            let listener = TcpListener::bind("127.0.0.1:0").unwrap();
            let name = SocketName::Tcp(listener.local_addr().unwrap());
            assert_eq!(survives(listener, uid, &name, || ()), is_spared);
            let text = format!("plasmavmc-test/{}/{uid}", std::process::id());
            let listener = UnixListener::bind_addr(&UnixAddress::from_abstract_name(&text).unwrap()).unwrap();
            let name = SocketName::Abstract(format!("\0{text}"));
            assert_eq!(survives(listener, uid, &name, || ()), is_spared);
        }
        // One that does not listen has to share its port.
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into()).unwrap();
        let address = socket.local_addr().unwrap().as_socket().unwrap();
        assert!(TcpListener::bind(address).is_err());
        let bind = || drop(TcpListener::bind(address).unwrap());
        assert!(survives(socket, CONFINED_IDS.start, &SocketName::Tcp(address), bind));
    }

    fn bound_by(uid: u32, address: &SockAddr) -> Socket {
        let mut socket = None;
        assert!(User::with_id(uid).unwrap().passes(|| {
            socket = Socket::new(address.domain(), Type::STREAM, None).ok();
            true
        }));
        let socket = socket.unwrap();
        socket.bind(address).unwrap();
        socket
    }

    /// Leaves the socket only in a message that waits in the returned one.
    fn hide(socket: Socket) -> UnixStream {
        let (sender, receiver) = UnixStream::pair().unwrap();
        let sockets = [socket.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        assert!(control.push(SendAncillaryMessage::ScmRights(&sockets)));
        sendmsg(&sender, &[IoSlice::new(b"x")], &mut control, SendFlags::empty()).unwrap();
        receiver
    }

    #[test]
    fn a_confined_user_that_hides_its_socket_is_killed() {
        if !plasmavmc_sandbox::can_switch_users() || !can_find_hidden_sockets() {
            return;
        }
        let _alone = FORKS.lock();
        // No other test has this user.
        let uid = CONFINED_IDS.end - std::process::id();
        let any_port = SockAddr::from(SocketAddr::from(([127, 0, 0, 1], 0)));
        for (listens, is_hidden) in [(true, true), (false, true), (false, false)] {
            let socket = bound_by(uid, &any_port);
            let address = socket.local_addr().unwrap().as_socket().unwrap();
            if listens {
                socket.listen(1).unwrap();
            }
            let held = if is_hidden {
                OwnedFd::from(hide(socket))
            } else {
                OwnedFd::from(socket)
            };
            assert!(TcpListener::bind(address).is_err());
            let bind = || drop(TcpListener::bind(address).unwrap());
            assert_eq!(survives(held, uid, &SocketName::Tcp(address), bind), !is_hidden);
        }
        let name = format!("\0plasmavmc-test/{uid}");
        let address = SockAddr::unix(&name).unwrap();
        let held = hide(bound_by(uid, &address));
        let bind = || drop(bound_by(uid, &address));
        assert!(!survives(held, uid, &SocketName::Abstract(name), bind));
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
