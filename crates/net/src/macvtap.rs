//! Connects VMs directly to a network card of this host, without a bridge.
//!
//! ```text
//!   guest's card --- QEMU --- descriptor (one per queue) --- macvtap --- network card of the host --- switch
//! ```
//! The kernel keeps a macvtap until somebody removes it. So each one is alone in a network namespace that only its
//! descriptors refer to: when its QEMU has ended, however it ended, the kernel removes the namespace with everything in
//! it. It also hides the link from programs that configure every new link of a host.
//!
//! Must never happen: a guest sends with the MAC address of another machine; a thread of the server's runtime is in
//! another namespace.

use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use nix::errno::Errno;
use nix::sched::{CloneFlags, setns, unshare};
use plasmavmc_types::{AllowedPorts, InterfaceName, MacAddress};
use rustix::fs::{Mode, OFlags};
use tokio::runtime;
use tokio::time::{Instant, sleep};

use crate::NetError;
use crate::frames::{Direction, card_rules};
use crate::host_addresses::GUEST_MARK;
use crate::limits::limit_rule;
use crate::program::{IP, NFT};

const THREAD_NETNS_PATH: &str = "/proc/thread-self/ns/net";
const DISABLE_IPV6_SYSCTL: &str = "/proc/sys/net/ipv6/conf/default/disable_ipv6";
/// The kernel removes the link of a QEMU that has ended within some 30 ms.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);
const ADDRESS_IN_USE: &str = "Address already in use";

/// A network card of a VM, and the card of this host that it is connected to.
#[derive(Debug, Clone)]
pub struct Macvtap {
    pub card: InterfaceName,
    /// The name of the link between them.
    pub tap: String,
    pub mac: MacAddress,
    pub queues: u16,
    /// The bandwidth limit in MiB per second, in each direction.
    pub bandwidth_mb: Option<NonZeroU64>,
    /// The only ports at which the guest accepts connections. `None`: all.
    pub ports: Option<AllowedPorts>,
    pub outgoing: Option<AllowedPorts>,
}

impl Macvtap {
    /// Makes the link, and returns one descriptor per queue for QEMU. The link exists as long as one of them is open.
    pub async fn open(self) -> Result<Vec<OwnedFd>, NetError> {
        let opening = tokio::task::spawn_blocking(move || {
            std::thread::scope(|scope| {
                let thread = scope.spawn(|| self.open_on_this_thread());
                thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            })
        });
        opening.await.unwrap_or_else(|stopped| Err(io_error(stopped.into())))
    }

    /// Changes the network namespace of the calling thread.
    fn open_on_this_thread(&self) -> Result<Vec<OwnedFd>, NetError> {
        let runtime = runtime::Builder::new_current_thread().enable_all().build();
        runtime.map_err(io_error)?.block_on(self.create_in_new_netns())
    }

    async fn create_in_new_netns(&self) -> Result<Vec<OwnedFd>, NetError> {
        let host = current_netns()?;
        unshare(CloneFlags::CLONE_NEWNET).map_err(namespace_error)?;
        let own = current_netns()?;
        // The kernel would look for routers with the guest's address. Without IPv6, there is no such file.
        let _ = std::fs::write(DISABLE_IPV6_SYSCTL, "1");
        let Self { card, tap, mac, .. } = self;
        let index = unique_ifindex(&own)?;
        let netns_path = format!("/proc/{}/fd/{}", std::process::id(), own.as_raw_fd());
        let link = format!(
            "link add link {card} name {tap} index {index} address {mac} netns {netns_path} type macvtap mode bridge\n"
        );
        // The name of the card is known only in the host's namespace.
        enter_netns(&host)?;
        IP.run(&["-batch", "-"], &link).await?;
        enter_netns(&own)?;
        NFT.run(&["-f", "-"], &self.nft_rules()).await?;
        self.bring_up().await?;
        let device = format!("/dev/tap{index}");
        (0..self.queues).map(|_| open(Path::new(&device))).collect()
    }

    /// A host's card accepts each address only once. The address of a VM that was just stopped is free after a moment.
    async fn bring_up(&self) -> Result<(), NetError> {
        // The kernel passes only the multicast groups that the link has joined, and does not learn those of the guest.
        // IPv6 needs multicast, too.
        let command = ["link", "set", "dev", &self.tap, "allmulticast", "on", "up"];
        let deadline = Instant::now() + REMOVAL_TIMEOUT;
        loop {
            match IP.run(&command, "").await {
                Err(NetError::Failed { message, .. }) if message.contains(ADDRESS_IN_USE) => {}
                done => return done.map(drop),
            }
            if Instant::now() >= deadline {
                return Err(NetError::AddressInUse { mac: self.mac });
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// The guest may send only with its own address. The limit comes first, because it counts all packets.
    fn nft_rules(&self) -> String {
        let Self { tap, mac, .. } = self;
        let limit = self
            .bandwidth_mb
            .map(|bandwidth_mb| format!("        {}\n", limit_rule(bandwidth_mb)));
        let limit = limit.unwrap_or_default();
        let ports = card_rules(Direction::ToGuest, self.ports.as_ref(), false);
        let outgoing = card_rules(Direction::FromGuest, self.outgoing.as_ref(), false);
        format!(
            "table netdev plasmavmc {{
    chain from_guest {{
        type filter hook egress device \"{tap}\" priority filter; policy accept;
        ether saddr != {mac} counter drop
        meta mark set {GUEST_MARK}
{limit}{outgoing}    }}
    chain to_guest {{
        type filter hook ingress device \"{tap}\" priority filter; policy accept;
{limit}{ports}    }}
}}
"
        )
    }
}

/// The network namespace of the calling thread.
fn current_netns() -> Result<File, NetError> {
    File::open(THREAD_NETNS_PATH).map_err(NetError::file_io("open", Path::new(THREAD_NETNS_PATH)))
}

fn enter_netns(namespace: &File) -> Result<(), NetError> {
    setns(namespace, CloneFlags::CLONE_NEWNET).map_err(namespace_error)
}

/// An index for the link in this namespace. The name of its device contains the index, so no other link on this machine
/// may have the same. The numbers of namespaces differ, and the high bit avoids the indices of other links.
fn unique_ifindex(namespace: &File) -> Result<u64, NetError> {
    const IFINDEX_BASE: u64 = 1 << 30;
    let number = namespace.metadata().map_err(io_error)?.ino();
    Ok(IFINDEX_BASE | (number % IFINDEX_BASE))
}

fn open(device: &Path) -> Result<OwnedFd, NetError> {
    let flags = OFlags::RDWR | OFlags::CLOEXEC | OFlags::NONBLOCK;
    let opened = rustix::fs::open(device, flags, Mode::empty());
    opened.map_err(|errno| NetError::file_io("open", device)(errno.into()))
}

fn namespace_error(errno: Errno) -> NetError {
    match errno {
        Errno::EPERM => NetError::NotPermitted {
            what: "create a network namespace".to_owned(),
            capability: "CAP_SYS_ADMIN",
        },
        _ => io_error(errno.into()),
    }
}

fn io_error(source: io::Error) -> NetError {
    NetError::Io {
        what: "connect a VM to a network card".to_owned(),
        source,
    }
}
