//! The kernel's lists of sockets, which also have those that no process shows. See sock_diag(7).

use std::io::{self, Read as _};
use std::net::{IpAddr, SocketAddr};

use socket2::{Domain, Protocol, Socket, Type};

const AF_UNIX: u8 = 1;
const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const AF_NETLINK: i32 = 16;
pub const IPPROTO_TCP: u8 = 6;
pub const IPPROTO_UDP: u8 = 17;
const NETLINK_SOCK_DIAG: i32 = 4;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST_DUMP: u16 = 0x301;
const UDIAG_SHOW_NAME_UID: u32 = 0x41;
const UNIX_DIAG_NAME: u16 = 0;
const UNIX_DIAG_UID: u16 = 7;

/// The inode of a socket, and the user who has created it.
pub type Entry = (u32, u32);

/// The sockets whose local address matches. Before Linux 6.8, those of TCP that are only bound are missing.
pub fn inet(protocol: u8, matches: impl Fn(SocketAddr) -> bool) -> io::Result<Vec<Entry>> {
    let mut found = Vec::new();
    for family in [AF_INET, AF_INET6] {
        // An `inet_diag_req_v2` for all states. Each answer is an `inet_diag_msg`.
        let request = [&[family, protocol, 0, 0][..], &[0xff; 4], &[0; 48]].concat();
        found.extend(dump(&request, |answer| {
            let ip = match family {
                AF_INET => IpAddr::from(bytes::<4>(answer, 8)?),
                _ => IpAddr::from(bytes::<16>(answer, 8)?),
            };
            let address = SocketAddr::new(ip, u16::from_be_bytes(bytes(answer, 4)?));
            matches(address).then_some((read_u32(answer, 68)?, read_u32(answer, 64)?))
        })?);
    }
    Ok(found)
}

/// The Unix sockets with this name.
pub fn unix(name: &[u8]) -> io::Result<Vec<Entry>> {
    // A `unix_diag_req` for all states. Each answer is a `unix_diag_msg` with attributes.
    let show = UDIAG_SHOW_NAME_UID.to_ne_bytes();
    let request = [&[AF_UNIX, 0, 0, 0][..], &[0xff; 4], &[0; 4], &show, &[0; 8]].concat();
    dump(&request, |answer| {
        let attributes = answer.get(16..)?;
        let uid = read_u32(attribute(attributes, UNIX_DIAG_UID)?, 0)?;
        (attribute(attributes, UNIX_DIAG_NAME)? == name).then_some((read_u32(answer, 4)?, uid))
    })
}

fn dump(request: &[u8], parse: impl Fn(&[u8]) -> Option<Entry>) -> io::Result<Vec<Entry>> {
    let protocol = Protocol::from(NETLINK_SOCK_DIAG);
    let mut kernel = Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, Some(protocol))?;
    // Each read makes the kernel prepare the next one.
    kernel.set_nonblocking(true)?;
    let length = (16 + request.len() as u32).to_ne_bytes();
    let (kind, flags) = (SOCK_DIAG_BY_FAMILY.to_ne_bytes(), NLM_F_REQUEST_DUMP.to_ne_bytes());
    kernel.send(&[&length[..], &kind, &flags, &[0; 8], request].concat())?;
    let (mut found, mut buffer) = (Vec::new(), vec![0; 32 << 10]);
    loop {
        let count = kernel.read(&mut buffer)?;
        let mut rest = &buffer[..count];
        while let Some(length) = read_u32(rest, 0).map(|length| length as usize) {
            // Anything else is the end of the list, or says that the kernel has no such list.
            let Some(answer) = rest.get(16..length).filter(|_| bytes(rest, 4) == Some(kind)) else {
                return Ok(found);
            };
            found.extend(parse(answer));
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}

fn attribute(mut rest: &[u8], kind: u16) -> Option<&[u8]> {
    loop {
        let length = usize::from(u16::from_ne_bytes(bytes(rest, 0)?));
        let value = rest.get(4..length)?;
        if u16::from_ne_bytes(bytes(rest, 2)?) == kind {
            return Some(value);
        }
        rest = rest.get(length.next_multiple_of(4)..)?;
    }
}

fn bytes<const N: usize>(data: &[u8], at: usize) -> Option<[u8; N]> {
    data.get(at..)?.first_chunk().copied()
}

fn read_u32(data: &[u8], at: usize) -> Option<u32> {
    bytes(data, at).map(u32::from_ne_bytes)
}
