//! A VM that has started on another host is found there at once by those that were talking to it.

use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use plasmavmc_proto::api::{Affinity, CreateVmRequest, HaPolicy};
use plasmavmc_tests::failover::create_leased_on;
use plasmavmc_tests::lab::cluster::{
    NamespaceCluster, micro_in_network, micro_request, private_nic, report_elapsed, until,
};
use plasmavmc_types::MacAddress;
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, eth, socket_with};

use super::BOOT;
use super::failover::on_hosts;

const WANDERER: &str = "10.90.1.20";
const ASKER: &str = "10.90.1.21";
/// The promised limit.
const FOUND_TIMEOUT: Duration = Duration::from_secs(1);
/// The types of Ethernet frames, which follow the two addresses.
const IPV4: [u8; 2] = [0x08, 0x00];
/// QEMU sends these in the name of a guest that has not sent anything yet.
const RARP: [u8; 2] = [0x80, 0x35];

/// A guest that sends nothing by itself, and may run on these hosts.
fn wanderer(hosts: Vec<String>) -> Result<CreateVmRequest> {
    let mut request = micro_request("wanderer", &format!("micro.ip={WANDERER}/24"))?;
    request.set_ha(HaPolicy::Auto);
    request.nics = vec![private_nic("private", WANDERER)];
    request.affinity = Some(Affinity {
        hosts,
        ..Affinity::default()
    });
    Ok(request)
}

/// Sees every frame on all links of a host.
struct PacketSniffer(OwnedFd);

impl PacketSniffer {
    fn of(cluster: &NamespaceCluster, host: usize) -> Result<Self> {
        let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
        let open = || socket_with(AddressFamily::PACKET, SocketType::RAW, flags, Some(eth::ALL));
        Ok(Self(cluster.lab()[host].run_in_netns(open)??))
    }

    /// Looks for such a frame among those since the last call.
    fn carries(&self, is_it: impl Fn(&[u8]) -> bool) -> Result<()> {
        // The rest of a longer frame is dropped.
        let mut frame = [0_u8; 14];
        loop {
            match rustix::io::read(&self.0, &mut frame) {
                Ok(length) if length == frame.len() && is_it(&frame) => return Ok(()),
                Ok(_) => {}
                Err(Errno::AGAIN) => anyhow::bail!("there was no such frame"),
                Err(errno) => return Err(errno.into()),
            }
        }
    }
}

mod slow {
    use super::*;

    /// The asker is on a third host, which has learned where the VM was. It has asked for the VM's hardware address just
    /// before the power cut, so it does not ask again, which would also show where the VM is now.
    #[test]
    fn a_vm_answers_within_a_second_of_its_first_packet_on_another_host() {
        on_hosts(3, |cluster, _| async move {
            let (dies, takes_over, asks) = (0, 1, 2);
            let client = cluster.client(asks)?;
            let hosts = [dies, takes_over].map(|host| cluster.host_name(host));
            let vm = create_leased_on(&cluster, dies, wanderer(hosts.into())?).await?;
            let card = vm.spec.unwrap_or_default().nics.pop().context("it has no card")?;
            let mac = card.mac.parse::<MacAddress>()?.bytes();
            let is_answer = |frame: &[u8]| frame[6..12] == mac && frame[12..14] == IPV4 && frame[0] & 1 == 0;
            let is_own = |frame: &[u8]| frame[6..12] == mac && frame[12..14] != RARP;

            let wire = PacketSniffer::of(&cluster, asks)?;
            let pings = format!("while :; do ping -c 1 -W 1 {WANDERER} >/dev/null & usleep 200000; done");
            let asker = micro_in_network("asker", cluster.host_name(asks), ("private", ASKER), &pings)?;
            client.create_running(asker).await?;
            until("the VM to answer", BOOT, async || wire.carries(is_answer)).await?;

            cluster.lab()[dies].power_cut()?;
            let there = PacketSniffer::of(&cluster, takes_over)?;
            until("its first packet on another host", BOOT, async || there.carries(is_own)).await?;
            let first = Instant::now();
            let wire = PacketSniffer::of(&cluster, asks)?;
            until("the VM to answer again", BOOT, async || wire.carries(is_answer)).await?;
            let took = report_elapsed("a VM answers after its first packet on another host", first);
            ensure!(took < FOUND_TIMEOUT, "{took:?}");
            Ok(())
        });
    }
}
