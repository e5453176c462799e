//! Identifies the local process at the other end of a connection.
//!
//! These need no login: the user that this server runs as, and root with at least the server's capabilities. So root in
//! a container that shares the host's network does need one.
//!
//! Nor do the members of a group, but only on a socket in the file system that is closed to others. Such a container
//! reaches the port and the abstract socket, and its processes can have any user id and any groups.
//!
//! The kernel reports the peer of a Unix socket. A TCP peer has to be found in /proc, and may be only a relay: a QEMU
//! with `user` networking, its equivalent for containers, or a port forwarder.
//!
//! Must never: trust a socket that no program has open any more. The kernel shows those as if they were root's, and a
//! guest could send a call and hang up. Nor trust a process id alone: the caller can end, and leave its id to a process
//! of the host's root.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};

use chainfire::transport::PeerInfo;
use nix::errno::Errno;
use nix::sys::socket::{getsockopt, sockopt};
use plasmavmc_types::GROUP_SOCKET_NAME;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};
use tokio::net::unix::UCred;
use tokio::net::{UnixListener, UnixSocket, UnixStream};

/// Its members control the cluster from this machine without a login.
const ADMIN_GROUP: &str = "plasmavmc";
const GROUP_SOCKET_BACKLOG: u32 = 1024;
/// Words in the names of programs that connect for guests and containers.
const GUEST_PROXY_PROGRAMS: [&str; 4] = ["qemu", "passt", "pasta", "slirp"];

/// An IPv6 socket can have an IPv4 connection, whichever kind the other end is.
const PROC_TCP_TABLES: [&str; 2] = ["/proc/self/net/tcp", "/proc/self/net/tcp6"];

/// An open socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct ProcSocket {
    uid: u32,
    inode: u64,
}

/// The name of the peer's user, if it needs no login. That is checked once per connection.
pub async fn trusted_user(remote: &PeerInfo) -> Option<String> {
    let (client, server) = (remote.address, remote.local);
    let first = || async move {
        let checked = tokio::task::spawn_blocking(move || trusted_tcp_uid(client, server?));
        checked.await.ok()?
    };
    let uid = (*remote.trusted_uid.get_or_init(first).await)?;
    if has_server_rights(uid) {
        return Some("root".to_owned());
    }
    admin_group_member(uid)
}

/// For the abstract socket. A process in a pid namespace above the server's has no number here.
pub fn is_trusted_peer(stream: &UnixStream, peer: UCred) -> bool {
    has_server_rights(peer.uid()) && (peer.uid() != 0 || peer_has_our_capabilities(stream, peer.pid().unwrap_or(0)))
}

/// For the socket of the group. A process keeps its groups after its user was removed from them.
pub fn is_trusted_peer_or_member(stream: &UnixStream, peer: UCred) -> bool {
    is_trusted_peer(stream, peer) || (!has_server_rights(peer.uid()) && admin_group_member(peer.uid()).is_some())
}

/// The socket of the group, if there is such a group and this server runs as root. VMs do not depend on it, so a server
/// starts without it, and tells the members to use sudo.
pub fn listen_for_group(run_dir: &Path) -> Option<UnixListener> {
    if !rustix::process::geteuid().is_root() {
        return None;
    }
    let path = run_dir.join(GROUP_SOCKET_NAME);
    let listen = || -> io::Result<Option<UnixListener>> {
        let Some(group) = admin_group_id(&fs::read_to_string("/etc/group")?) else {
            return Ok(None);
        };
        fs::create_dir_all(run_dir)?;
        if fs::exists(&path)? {
            fs::remove_file(&path)?;
        }
        let socket = UnixSocket::new_stream()?;
        socket.bind(&path)?;
        // Nobody can connect before it listens.
        chown(&path, None, Some(group))?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o660))?;
        socket.listen(GROUP_SOCKET_BACKLOG).map(Some)
    };
    listen().unwrap_or_else(|error| {
        let path = path.display();
        tracing::warn!(%error, %path, "cannot listen for the group {ADMIN_GROUP}: its members need sudo");
        None
    })
}

fn admin_group_id(groups: &str) -> Option<u32> {
    groups.lines().find_map(|line| {
        let fields: Vec<&str> = line.split(':').collect();
        let [ADMIN_GROUP, _, id, _] = fields[..] else {
            return None;
        };
        id.parse().ok()
    })
}

fn trusted_tcp_uid(client: SocketAddr, server: SocketAddr) -> Option<u32> {
    // A flood makes the tables of sockets long, so they are not read for other machines.
    let own = UdpSocket::bind((client.ip().to_canonical(), 0));
    if own.is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable) {
        return None;
    }
    let socket = find_client_socket(client, server).filter(|socket| has_server_rights(socket.uid))?;
    let processes = fs::read_dir("/proc").ok()?;
    let is_process = |entry: &fs::DirEntry| entry.file_name().as_encoded_bytes().iter().all(u8::is_ascii_digit);
    let processes = processes.flatten().filter(is_process).map(|process| process.path());
    let holders: Vec<PathBuf> = processes.filter(|process| may_hold_socket(process, socket)).collect();
    let accepted = PROC_TCP_TABLES.map(|path| inbound_remote_sockets(&fs::read_to_string(path).unwrap_or_default()));
    let forwards = |process: &Path| {
        let own = socket_inodes(process).unwrap_or_default();
        accepted.iter().any(|accepted| !accepted.is_disjoint(&own))
    };
    let is_trusted = |process: &PathBuf| {
        !is_guest_proxy(process)
            && !forwards(process)
            && (socket.uid != 0 || holder_has_our_capabilities(process, socket.inode))
    };
    // Root has to be found, to see its capabilities.
    let is_trusted = (socket.uid != 0 || !holders.is_empty()) && holders.iter().all(is_trusted)
        // Otherwise a QEMU could have closed it before its descriptors were read.
        && find_client_socket(client, server) == Some(socket);
    is_trusted.then_some(socket.uid)
}

fn has_server_rights(user: u32) -> bool {
    user == 0 || user == rustix::process::geteuid().as_raw()
}

fn admin_group_member(user: u32) -> Option<String> {
    let text = |path| fs::read_to_string(path).unwrap_or_default();
    name_in_admin_group(user, &text("/etc/passwd"), &text("/etc/group"))
}

/// Whether the process that has connected still has the id `pid`, and has our capabilities.
fn peer_has_our_capabilities(stream: &UnixStream, pid: i32) -> bool {
    let process = PathBuf::from(format!("/proc/{pid}"));
    match getsockopt(stream, sockopt::PeerPidfd) {
        // In this order: a process that has the id afterwards has had it all the time.
        Ok(pidfd) => has_our_capabilities(&process) && current_pid(&pidfd) == Some(pid),
        // Before Linux 6.5. A server without capabilities has none to compare, and may not list the descriptors of root.
        Err(Errno::ENOPROTOOPT) if effective_capabilities(Path::new("/proc/self")) == Some(0) => {
            has_our_capabilities(&process)
        }
        Err(Errno::ENOPROTOOPT) => match peer_inode(stream) {
            Ok(inode) => holder_has_our_capabilities(&process, inode),
            Err(error) => {
                tracing::warn!(%error, "cannot identify a local caller, so root needs a login: load the kernel module unix_diag");
                false
            }
        },
        Err(_) => false,
    }
}

/// It is -1 once the id is free for another process.
fn current_pid(pidfd: &OwnedFd) -> Option<i32> {
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", pidfd.as_raw_fd())).ok()?;
    let pid = info.lines().find_map(|line| line.strip_prefix("Pid:"))?;
    pid.trim().parse().ok()
}

/// The inode of the other end of a connection, or 0 if that is closed. See sock_diag(7).
fn peer_inode(stream: &UnixStream) -> io::Result<u64> {
    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const NLM_F_REQUEST: u16 = 1;
    const AF_UNIX: u8 = 1;
    const UDIAG_SHOW_PEER: u32 = 4;
    const UNIX_DIAG_PEER: u16 = 2;
    let inode = u32::try_from(rustix::fs::fstat(stream)?.st_ino).map_err(io::Error::other)?;
    // A `nlmsghdr`, and a `unix_diag_req` without a cookie.
    let mut request = [0_u8; 40];
    request[..4].copy_from_slice(&40_u32.to_ne_bytes());
    request[4..6].copy_from_slice(&SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    request[6..8].copy_from_slice(&NLM_F_REQUEST.to_ne_bytes());
    request[16] = AF_UNIX;
    request[24..28].copy_from_slice(&inode.to_ne_bytes());
    request[28..32].copy_from_slice(&UDIAG_SHOW_PEER.to_ne_bytes());
    request[32..].fill(0xff);
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let kernel = rustix::net::socket_with(
        AddressFamily::NETLINK,
        SocketType::DGRAM,
        flags,
        Some(netlink::SOCK_DIAG),
    )?;
    rustix::net::send(&kernel, &request, SendFlags::empty())?;
    // The kernel has answered by now, with a `nlmsghdr`, a `unix_diag_msg` and attributes.
    let mut answer = [0_u8; 40];
    rustix::net::recv(&kernel, &mut answer[..], RecvFlags::empty())?;
    if answer[4..6] != SOCK_DIAG_BY_FAMILY.to_ne_bytes() || answer[34..36] != UNIX_DIAG_PEER.to_ne_bytes() {
        return Err(io::Error::other("the kernel does not name the peer of the socket"));
    }
    Ok(u32::from_ne_bytes([answer[36], answer[37], answer[38], answer[39]]).into())
}

/// Whether one and the same process has our capabilities and holds this socket.
fn holder_has_our_capabilities(process: &Path, inode: u64) -> bool {
    // The open directory stays that of this process, also if another one gets its id.
    let Ok(directory) = fs::File::open(process) else {
        return false;
    };
    let pinned = PathBuf::from(format!("/proc/self/fd/{}", directory.as_raw_fd()));
    has_our_capabilities(&pinned) && socket_inodes(&pinned).is_ok_and(|sockets| sockets.contains(&inode))
}

fn effective_capabilities(process: &Path) -> Option<u64> {
    let status = fs::read_to_string(process.join("status")).ok()?;
    let mask = status.lines().find_map(|line| line.strip_prefix("CapEff:"))?;
    u64::from_str_radix(mask.trim(), 16).ok()
}

fn has_our_capabilities(process: &Path) -> bool {
    let own = Path::new("/proc/self");
    // Capabilities count only in their own user namespace.
    let users = |process: &Path| fs::read_to_string(process.join("uid_map")).ok();
    // Root of a container can give a new namespace the same map. A server without root cannot read these links.
    if let (Ok(ours), Ok(theirs)) = (
        fs::read_link(own.join("ns/user")),
        fs::read_link(process.join("ns/user")),
    ) && ours != theirs
    {
        return false;
    }
    match (effective_capabilities(own), effective_capabilities(process)) {
        (Some(ours), Some(theirs)) => ours & !theirs == 0 && users(own) == users(process),
        _ => false,
    }
}

/// The inodes of the connections that other machines have opened to this one.
fn inbound_remote_sockets(table: &str) -> BTreeSet<u64> {
    const TCP_LISTEN: &str = "0A";
    let rows = table.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let [_, local, remote, state, _, _, _, _, _, inode, ..] = fields[..] else {
            return None;
        };
        Some((
            local.split_once(':')?,
            remote.split_once(':')?.0,
            state,
            inode.parse::<u64>().ok()?,
        ))
    });
    let (listeners, connections): (Vec<_>, Vec<_>) = rows.partition(|(_, _, state, _)| *state == TCP_LISTEN);
    // An outgoing connection can have the port of a listener on another address. The wildcard address becomes "".
    let bound: BTreeSet<_> = listeners
        .iter()
        .map(|((address, port), ..)| (address.trim_start_matches('0'), *port))
        .collect();
    let accepted = connections.into_iter().filter(|((address, port), peer, ..)| {
        address != peer && (bound.contains(&("", port)) || bound.contains(&(address.trim_start_matches('0'), port)))
    });
    accepted.map(|(.., inode)| inode).collect()
}

/// The client's end of the connection.
fn find_client_socket(client: SocketAddr, server: SocketAddr) -> Option<ProcSocket> {
    PROC_TCP_TABLES.into_iter().find_map(|path| {
        let table = fs::read_to_string(path).ok()?;
        let is_ipv6 = path.ends_with('6');
        find_in_tcp_table(
            &table,
            &proc_net_address(client, is_ipv6)?,
            &proc_net_address(server, is_ipv6)?,
        )
    })
}

fn find_in_tcp_table(table: &str, local: &str, remote: &str) -> Option<ProcSocket> {
    table.lines().find_map(|line| {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let [_, from, to, _, _, _, _, user, _, inode, ..] = fields[..] else {
            return None;
        };
        if from != local || to != remote || inode == "0" {
            return None;
        }
        Some(ProcSocket {
            uid: user.parse().ok()?,
            inode: inode.parse().ok()?,
        })
    })
}

/// Formats an address as in /proc/net/tcp: 32-bit words in native byte order. `None` if that table cannot contain it.
fn proc_net_address(address: SocketAddr, is_ipv6: bool) -> Option<String> {
    let octets = match (address.ip().to_canonical(), is_ipv6) {
        (IpAddr::V4(ip), false) => ip.octets().to_vec(),
        (IpAddr::V4(ip), true) => ip.to_ipv6_mapped().octets().to_vec(),
        (IpAddr::V6(ip), true) => ip.octets().to_vec(),
        (IpAddr::V6(_), false) => return None,
    };
    let (words, _) = octets.as_chunks::<4>();
    let words = words.iter().map(|word| format!("{:08X}", u32::from_ne_bytes(*word)));
    Some(format!("{}:{:04X}", words.collect::<String>(), address.port()))
}

/// The user's name, if somebody added it to the group. A main group does not count.
fn name_in_admin_group(user: u32, users: &str, groups: &str) -> Option<String> {
    let is_member = |name: &str| {
        groups.lines().any(|line| {
            let fields: Vec<&str> = line.split(':').collect();
            let [ADMIN_GROUP, _, _, members] = fields[..] else {
                return false;
            };
            members.split(',').any(|member| member == name)
        })
    };
    users.lines().find_map(|line| {
        let fields: Vec<&str> = line.split(':').collect();
        let [name, _, id, ..] = fields[..] else {
            return None;
        };
        (id.parse() == Ok(user) && is_member(name)).then(|| name.to_owned())
    })
}

fn is_guest_proxy(process: &Path) -> bool {
    // `comm` is world-readable but can be changed; `exe` is the actual executable.
    let name = fs::read_to_string(process.join("comm")).unwrap_or_default();
    let program = fs::read_link(process.join("exe")).unwrap_or_default();
    let program = program.file_name().unwrap_or_default().to_string_lossy();
    GUEST_PROXY_PROGRAMS
        .iter()
        .any(|word| name.contains(word) || program.contains(word))
}

fn socket_inodes(process: &Path) -> io::Result<BTreeSet<u64>> {
    let inode = |file: fs::DirEntry| {
        let target = fs::read_link(file.path()).ok()?;
        target
            .to_str()?
            .strip_prefix("socket:[")?
            .strip_suffix(']')?
            .parse()
            .ok()
    };
    Ok(fs::read_dir(process.join("fd"))?.flatten().filter_map(inode).collect())
}

fn may_hold_socket(process: &Path, socket: ProcSocket) -> bool {
    match socket_inodes(process) {
        Ok(sockets) => sockets.contains(&socket.inode),
        Err(error) if error.kind() == ErrorKind::NotFound => false,
        // It belongs to another user, as this server does not run as root.
        Err(_) => is_guest_proxy(process) && fs::metadata(process).is_ok_and(|process| process.uid() == socket.uid),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::process::Stdio;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[test]
    fn a_connection_is_inbound_only_if_a_listener_has_its_address() {
        for (listener, is_inbound) in [("00000000", true), ("0100007F", true), ("0200007F", false)] {
            let table = format!(
                "0: {listener}:C384 00000000:0000 0A - - - 0 0 1\n1: 0100007F:C384 0200007F:C383 01 - - - 0 0 2"
            );
            assert_eq!(inbound_remote_sockets(&table).contains(&2), is_inbound, "{listener}");
        }
    }

    #[test]
    fn a_socket_is_found_as_long_as_its_program_has_it() {
        for listen in ["127.0.0.1:0", "[::1]:0", "[::]:0"] {
            let listener = TcpListener::bind(listen).unwrap();
            let port = listener.local_addr().unwrap().port();
            let to = if listen.contains("::1") { "[::1]" } else { "127.0.0.1" };
            let client = TcpStream::connect(format!("{to}:{port}")).unwrap();
            let (accepted, address) = listener.accept().unwrap();
            let server = accepted.local_addr().unwrap();
            let own = rustix::process::geteuid().as_raw();
            assert_eq!(
                find_client_socket(address, server).map(|socket| socket.uid),
                Some(own),
                "{listen}"
            );
            assert!(trusted_tcp_uid(address, server).is_some(), "{listen}");
            drop(client);
            assert_eq!(find_client_socket(address, server), None, "{listen}");
            assert!(trusted_tcp_uid(address, server).is_none(), "{listen}");
        }
    }

    #[tokio::test]
    async fn a_process_with_our_capabilities_is_not_trusted_for_the_connection_of_another() {
        let (stream, client) = UnixStream::pair().unwrap();
        // It has the capabilities of this process, and stands for one that has got the id of the caller.
        let mut other = tokio::process::Command::new("cat")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        // Once it answers, it has closed the sockets that it has inherited.
        other.stdin.as_mut().unwrap().write_all(b"x").await.unwrap();
        other.stdout.as_mut().unwrap().read_u8().await.unwrap();
        let inode = peer_inode(&stream).unwrap();
        assert_eq!(inode, rustix::fs::fstat(&client).unwrap().st_ino);
        for (pid, expected) in [(std::process::id(), true), (other.id().unwrap(), false)] {
            let process = PathBuf::from(format!("/proc/{pid}"));
            assert!(has_our_capabilities(&process));
            assert_eq!(peer_has_our_capabilities(&stream, pid.cast_signed()), expected);
            // For TCP, and for older kernels.
            assert_eq!(holder_has_our_capabilities(&process, inode), expected);
        }
    }

    #[test]
    fn a_socket_without_a_program_is_not_roots() {
        let line = |inode| {
            format!(
                "  0: 0100007F:C383 0100007F:C37D 01 00000000:00000000 00:00000000 00000000  0  0 {inode} 1 0 20 4\n"
            )
        };
        let find = |table: &str| find_in_tcp_table(table, "0100007F:C383", "0100007F:C37D");
        assert_eq!(find(&line(7)), Some(ProcSocket { uid: 0, inode: 7 }));
        assert_eq!(find(&line(0)), None);
        // The other end of the same connection.
        assert_eq!(find_in_tcp_table(&line(7), "0100007F:C37D", "0100007F:C383"), None);
    }

    #[test]
    fn members_are_those_that_somebody_added_and_not_the_user_of_qemus() {
        let users = "root:x:0:0:root:/root:/bin/sh\nann:x:1000:1000::/:/bin/sh\n\
                     plasmavmc:x:990:990::/nonexistent:/usr/sbin/nologin\neve:x:1002:1002::/:/bin/sh\n";
        let groups = "root:x:0:\nadm:x:4:eve\nplasmavmc:x:990:ann,anna\n";
        for (user, expected) in [(1000, true), (990, false), (1002, false), (1003, false), (0, false)] {
            assert_eq!(name_in_admin_group(user, users, groups).is_some(), expected, "{user}");
        }
        assert_eq!(name_in_admin_group(1000, users, "root:x:0:ann\n"), None);
        assert_eq!(admin_group_id(groups), Some(990));
        assert_eq!(admin_group_id("root:x:0:plasmavmc\n"), None);
    }
}
