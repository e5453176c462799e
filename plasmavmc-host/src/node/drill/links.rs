//! Measures the links of this host, and compares its clock.

use std::io;
use std::time::Duration;

use plasmavmc_core::operations::drill::judge::{self, Link, PacketSizes};
use plasmavmc_core::operations::drill::neighbours;
use plasmavmc_disks::layers::DiskManager;
use plasmavmc_proto::node::ListeningRequest;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::peers::{self, NodeRpcClient};
use plasmavmc_types::{Address, Finding};
use socket2::SockRef;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout};
use tonic::{Response, Status};

use crate::node::LocalNode;

const CALL_TIMEOUT: Duration = Duration::from_secs(20);
const ROUND_TRIPS: usize = 10;
/// Long enough for TCP to repeat a lost packet, and too short for it to try smaller ones.
const PACKET_TIMEOUT: Duration = Duration::from_millis(1500);
/// Every link carries this.
const SMALL_PACKET_BYTES: u32 = 512;
/// The header of TCP with timestamps, and that of IPv4 or IPv6.
const HEADER_BYTES: [u32; 2] = [32 + 20, 32 + 40];

pub async fn measure(local: &LocalNode, disks: &DiskManager, name: &str) -> Vec<Finding> {
    let (mut findings, mut offsets) = (Vec::new(), Vec::new());
    for peer in local.backend.read_view(|view| neighbours(view, local.backend.host)) {
        let Some(address) = peer.cluster_address() else {
            continue;
        };
        let sizes = packet_sizes(address).await;
        let measured = peers::call(&disks.tls, address, CALL_TIMEOUT, |server| {
            time_calls(server, peer.is_witness())
        })
        .await;
        offsets.extend(
            measured
                .iter()
                .map(|(_, offset_ms)| (peer.name().to_string(), *offset_ms)),
        );
        let link = measured
            .map(|(link, _)| link)
            .map_err(|status| peers::describe_failure(address, &status));
        findings.push(judge::link(format!("{name}: link to {}", peer.name()), link, sizes));
    }
    findings.extend(judge::clock(name, &offsets));
    findings
}

/// Also returns how far the other clock is ahead. The fastest call counts.
async fn time_calls(mut server: NodeRpcClient, is_witness: bool) -> Result<Response<(Link, i64)>, Status> {
    let mut fastest = (Duration::MAX, 0);
    for _ in 0..ROUND_TRIPS {
        let (sent, sent_ms) = (Instant::now(), wall_ms());
        let now_ms = server.listening(ListeningRequest {}).await?.into_inner().now_ms;
        fastest = fastest.min((
            sent.elapsed(),
            now_ms.wrapping_sub(sent_ms.midpoint(wall_ms())).cast_signed(),
        ));
    }
    let bytes_per_s = match is_witness {
        true => None,
        false => Some(peers::measure_speed(server).await?.into_inner()),
    };
    let (round_trip, offset_ms) = fastest;
    Ok(Response::new((
        Link {
            round_trip,
            bytes_per_s,
        },
        offset_ms,
    )))
}

/// Uses the cluster port, because a firewall may drop pings. `None`: not even a small packet is answered.
async fn packet_sizes(address: &Address) -> Option<PacketSizes> {
    let mtu = send_packet(address, SMALL_PACKET_BYTES).await.ok()?;
    let passes = async |bytes| send_packet(address, bytes).await.ok();
    // A router may answer with a smaller MTU. A busy server may miss one try.
    for _ in 0..2 {
        if let Some(mtu) = passes(mtu).await {
            return Some(PacketSizes { mtu, passing: mtu });
        }
    }
    let (mut passing, mut lost) = (SMALL_PACKET_BYTES, mtu);
    while lost > passing + 1 {
        let bytes = passing.midpoint(lost);
        *if passes(bytes).await.is_some() {
            &mut passing
        } else {
            &mut lost
        } = bytes;
    }
    Some(PacketSizes { mtu, passing })
}

/// Sends one IP packet of this size, and waits until the server rejects its content. Returns the MTU of the path.
async fn send_packet(address: &Address, bytes: u32) -> io::Result<u32> {
    let exchange = async {
        let mut stream = TcpStream::connect(address.as_str()).await?;
        let header = HEADER_BYTES[usize::from(stream.peer_addr()?.is_ipv6())];
        stream
            .write_all(&vec![0; bytes.saturating_sub(header) as usize])
            .await?;
        // Any answer shows that it has arrived, also a reset.
        let _ = stream.read(&mut [0]).await;
        Ok(SockRef::from(&stream).tcp_mss()? + header)
    };
    timeout(PACKET_TIMEOUT, exchange).await?
}
