//! The UDP port of the leases. It has the number of the cluster port.
//!
//! ```text
//!   a datagram:   format (1 byte) | message (postcard) | HMAC-SHA-256 of both, followed by the id of the cluster
//! ```
//! Datagrams, because TCP waits longer and longer after a loss, and turns two seconds of silence into three. Each member
//! has a socket of its own that is connected to it, so a stranger who floods the port fills only the queue of strangers.
//!
//! Must never: wait to send; pass on a message that no host of this cluster has signed.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use chainfire::log::LoggedMembership;
use plasmavmc_core::leases::{Answer, Request};
use plasmavmc_identity::{HostTls, TAG_BYTES};
use plasmavmc_store::task;
use serde::{Deserialize, Serialize};
use socket2::{Domain, SockRef, Socket, Type};
use tokio::net::UdpSocket;
use tokio::sync::{mpsc, watch};
use tokio_util::task::AbortOnDropHandle;

/// A later version may append fields to a message, which this one ignores. Any other change needs a new number.
const FORMAT: u8 = 1;
/// More than any message needs.
const MAX_DATAGRAM_BYTES: usize = 2048;
const MAX_QUEUED_MESSAGES: usize = 256;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Message {
    Request(Request),
    Answer(Answer),
}

#[derive(Debug)]
pub struct Received {
    pub message: Message,
    pub from: SocketAddr,
}

/// Binds the port. Only processes of the same user can share it.
pub fn bind(address: SocketAddr) -> io::Result<std::net::UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
    socket.set_reuse_port(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    Ok(socket.into())
}

#[derive(Debug, Clone)]
struct Codec {
    tls: HostTls,
    membership: watch::Receiver<LoggedMembership>,
}

impl Codec {
    fn encode(&self, message: &Message) -> Option<Vec<u8>> {
        let mut datagram = vec![FORMAT];
        postcard::to_extend(message, &mut datagram).ok()?;
        let tag = self.tls.sign_datagram(&self.signed_bytes(&datagram));
        datagram.extend_from_slice(tag.as_ref());
        Some(datagram)
    }

    fn decode(&self, datagram: &[u8]) -> Option<Message> {
        let (body, tag) = datagram.split_last_chunk::<TAG_BYTES>()?;
        let message = body.strip_prefix(&[FORMAT])?;
        if !self.tls.verify_datagram(&self.signed_bytes(body), tag) {
            return None;
        }
        postcard::from_bytes(message).ok()
    }

    /// A cluster that was recovered has the keys of the one before it, and counts its revisions anew.
    fn signed_bytes(&self, body: &[u8]) -> Vec<u8> {
        [body, self.membership.borrow().cluster_id.as_bytes()].concat()
    }
}

struct MemberSocket {
    socket: Arc<UdpSocket>,
    _reader: AbortOnDropHandle<()>,
}

pub struct Port {
    socket: Arc<UdpSocket>,
    local: SocketAddr,
    codec: Codec,
    inbox: mpsc::Receiver<Received>,
    sender: mpsc::Sender<Received>,
    _reader: AbortOnDropHandle<()>,
    members: BTreeMap<SocketAddr, MemberSocket>,
}

impl Port {
    /// Its tasks run on the current runtime.
    pub fn open(
        socket: std::net::UdpSocket,
        tls: HostTls,
        membership: watch::Receiver<LoggedMembership>,
    ) -> io::Result<Self> {
        let socket = Arc::new(UdpSocket::from_std(socket)?);
        let codec = Codec { tls, membership };
        let (sender, inbox) = mpsc::channel(MAX_QUEUED_MESSAGES);
        let reader = task::spawn(read(Arc::clone(&socket), codec.clone(), sender.clone()));
        Ok(Self {
            local: socket.local_addr()?,
            socket,
            codec,
            inbox,
            sender,
            _reader: AbortOnDropHandle::new(reader),
            members: BTreeMap::new(),
        })
    }

    /// Gives each of these addresses a queue of its own. One that cannot get it shares that of the strangers.
    pub fn expect_members(&mut self, addresses: &BTreeSet<SocketAddr>) {
        self.members.retain(|address, _| addresses.contains(address));
        for address in addresses {
            if self.members.contains_key(address) {
                continue;
            }
            let Ok(socket) = self.connect(*address).map(Arc::new) else {
                continue;
            };
            let reader = task::spawn(read(Arc::clone(&socket), self.codec.clone(), self.sender.clone()));
            let member = MemberSocket {
                socket,
                _reader: AbortOnDropHandle::new(reader),
            };
            self.members.insert(*address, member);
        }
    }

    fn connect(&self, member: SocketAddr) -> io::Result<UdpSocket> {
        let Some(member) = self.in_own_family(member) else {
            // No stranger knows this port, and the member may answer from any of its addresses.
            let any: IpAddr = match member {
                SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
                SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
            };
            return UdpSocket::from_std(bind((any, 0).into())?);
        };
        let socket = bind(self.local)?;
        socket.connect(member)?;
        UdpSocket::from_std(socket)
    }

    /// `None`: the port is bound to an address of the other family.
    fn in_own_family(&self, address: SocketAddr) -> Option<SocketAddr> {
        match address.ip() {
            ip if ip.is_ipv4() == self.local.is_ipv4() => Some(address),
            IpAddr::V4(ip) if self.local.ip().is_unspecified() => Some((ip.to_ipv6_mapped(), address.port()).into()),
            _ => None,
        }
    }

    /// A message that cannot be sent is lost like any other.
    pub fn send(&self, message: &Message, to: SocketAddr) {
        let Some(datagram) = self.codec.encode(message) else {
            return;
        };
        // A connected socket keeps the address that this host had when it was made, so it sends only if it has to.
        if let Some(to) = self.in_own_family(to) {
            let _ = SockRef::from(&*self.socket).send_to(&datagram, &to.into());
        } else if let Some(member) = self.members.get(&to) {
            let _ = SockRef::from(&*member.socket).send_to(&datagram, &to.into());
        }
    }

    pub async fn receive(&mut self) -> Received {
        self.inbox.recv().await.expect("the port itself has a sender")
    }
}

async fn read(socket: Arc<UdpSocket>, codec: Codec, inbox: mpsc::Sender<Received>) {
    let mut buffer = vec![0; MAX_DATAGRAM_BYTES];
    loop {
        // A connected socket reports once that a datagram to its member has been refused.
        let Ok((length, from)) = socket.recv_from(&mut buffer).await else {
            continue;
        };
        let Some(message) = codec.decode(&buffer[..length]) else {
            continue;
        };
        if inbox.send(Received { message, from }).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use plasmavmc_core::leases::{HostReport, MAX_REPORTS_PER_ANSWER, Renewal, Sent, Ticket, Verdict};
    use plasmavmc_core::quorum::{RunOut, VoterSet};
    use plasmavmc_core::terms::LeaseTerms;
    use plasmavmc_identity::Authority;
    use plasmavmc_types::HostId;
    use uuid::Uuid;

    use super::*;

    const HOST: HostId = HostId::from_uuid(Uuid::from_u128(1));
    const TERMS: LeaseTerms = LeaseTerms {
        lease_ms: 4000,
        failover_ms: 6000,
    };

    fn codec(authority: &Authority, cluster_id: &str) -> Codec {
        let membership = LoggedMembership {
            cluster_id: cluster_id.to_owned(),
            ..LoggedMembership::default()
        };
        Codec {
            tls: authority.host_tls(HOST, &[]).unwrap(),
            membership: watch::channel(membership).1,
        }
    }

    fn request() -> Message {
        Message::Request(Request {
            from: HOST,
            to: 2,
            sent: Sent { run: 3, at_ms: 4 },
            renewal: Some(Renewal {
                ticket: Ticket { run: 5, number: 6 },
                session: 7,
                terms: TERMS,
                without_lease_ms: 8,
                is_waiting: true,
            }),
            is_from_leader: false,
        })
    }

    #[test]
    fn a_datagram_counts_only_if_a_host_of_this_cluster_has_signed_all_of_it() {
        let (authority, foreign) = (Authority::generate().unwrap(), Authority::generate().unwrap());
        let ours = codec(&authority, "ours");
        let datagram = ours.encode(&request()).unwrap();
        assert_eq!(ours.decode(&datagram), Some(request()));
        assert_eq!(codec(&foreign, "ours").decode(&datagram), None);
        assert_eq!(codec(&authority, "recovered").decode(&datagram), None);
        for at in 0..datagram.len() {
            let mut altered = datagram.clone();
            altered[at] ^= 1;
            assert_eq!(ours.decode(&altered), None, "byte {at}");
            assert_eq!(ours.decode(&datagram[..at]), None, "{at} bytes");
        }
    }

    /// Hosts are upgraded one by one, and must grant each other leases meanwhile.
    #[test]
    fn the_bytes_of_a_request_stay_as_they_are() {
        let mut bytes = vec![FORMAT];
        postcard::to_extend(&request(), &mut bytes).unwrap();
        let expected = "0100100000000000000000000000000000000102030401050607a01ff02e080100";
        assert_eq!(hex::encode(bytes), expected);
    }

    #[test]
    fn the_largest_answer_fits_into_the_smallest_packet_of_ipv6() {
        // More than the revisions and the milliseconds of a hundred years.
        let large = 1 << 41;
        let report = HostReport {
            host: HOST,
            session: large,
            heard_ms: Some(large),
            silent_ms: large,
            run_out: Some(RunOut {
                closing: large,
                failover_ms: 3_600_000,
            }),
        };
        let answer = Answer {
            from: large,
            sent: Sent {
                run: u64::MAX,
                at_ms: large,
            },
            verdict: Verdict::Granted {
                session: large,
                terms: TERMS,
            },
            ticket: Ticket {
                run: u64::MAX,
                number: large,
            },
            voters: VoterSet {
                groups: vec![(1000..1005).collect(); 2],
                ..VoterSet::default()
            },
            revision: large,
            has_waiting_host: true,
            reports: vec![report; MAX_REPORTS_PER_ANSWER],
        };
        let datagram = codec(&Authority::generate().unwrap(), "").encode(&Message::Answer(answer));
        assert!(datagram.unwrap().len() <= 1280 - 48);
    }

    #[tokio::test]
    async fn members_with_addresses_of_different_families_answer_each_other() {
        let Codec { tls, membership } = codec(&Authority::generate().unwrap(), "ours");
        let [mut four, mut six] = ["127.0.0.1:0", "[::1]:0"].map(|address| {
            let socket = bind(address.parse().unwrap()).unwrap();
            Port::open(socket, tls.clone(), membership.clone()).unwrap()
        });
        four.expect_members(&[six.local].into());
        four.send(&request(), six.local);
        let exchange = async {
            let from = six.receive().await.from;
            six.send(&request(), from);
            four.receive().await
        };
        tokio::time::timeout(Duration::from_secs(10), exchange).await.unwrap();
    }

    #[tokio::test]
    async fn a_stranger_who_fills_the_queue_displaces_no_datagram_of_a_member() {
        let Codec { tls, membership } = codec(&Authority::generate().unwrap(), "ours");
        let open = || {
            let socket = bind("127.0.0.1:0".parse().unwrap()).unwrap();
            Port::open(socket, tls.clone(), membership.clone()).unwrap()
        };
        let (mut voter, member) = (open(), open());
        voter.expect_members(&[member.local].into());
        // Nothing reads meanwhile, because this runtime has one thread.
        let stranger = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        for _ in 0..20_000 {
            stranger.send_to(&[FORMAT; 64], voter.local).unwrap();
        }
        member.send(&request(), voter.local);
        let received = tokio::time::timeout(Duration::from_secs(10), voter.receive()).await;
        assert_eq!(received.unwrap().message, request());
    }
}
