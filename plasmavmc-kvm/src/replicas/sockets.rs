//! Shuts down QEMU's connections to replicas from outside, which wakes a main loop that waits for them.
//!
//! To QEMU that is a lost connection like any other: the requests fail, so the guest sees no write succeed that the
//! replica lacks. But QEMU may connect again, and a `yank` does nothing to a node that is between two connections. So
//! it is repeated for as long as a command may wait for such a node.

use std::collections::BTreeMap;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use parking_lot::Mutex;
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::{COMMAND_TIMEOUT, Replication};
use crate::pool_fs::if_exists;

/// After this time, QEMU's main loop counts as blocked.
pub(super) const BLOCKED_TIMEOUT: Duration = Duration::from_millis(200);

/// The address of each NBD node. It is remembered, because a blocked QEMU cannot be asked.
pub(super) type NodeAddresses = Arc<Mutex<BTreeMap<String, SocketAddr>>>;

impl Replication {
    /// Awaits commands to QEMU, and shuts down the connections of these nodes whenever they take long.
    pub(super) async fn unblock_during<T>(&self, nodes: &[String], commands: impl Future<Output = T>) -> T {
        let mut commands = pin!(commands);
        loop {
            if let Ok(result) = timeout(BLOCKED_TIMEOUT, &mut commands).await {
                return result;
            }
            if self.shut_down_connections(nodes).await.is_err() {
                // If QEMU is blocked, the commands report it at their own deadline.
                return commands.await;
            }
        }
    }

    /// Needs the right to trace QEMU, which root has. Each address belongs to one disk of one replica. If another
    /// replica has taken over the port of a node that is still there, it loses its connection too, and resyncs.
    pub(super) async fn shut_down_connections(&self, nodes: &[String]) -> io::Result<()> {
        let address = |node: &String| self.addresses.lock().get(node).copied();
        let peers: Vec<SocketAddr> = nodes.iter().filter_map(address).collect();
        // Once QEMU has ended, its process ID may belong to another process.
        let pid = self.qmp.peer_pid().filter(|_| !self.is_closed());
        let pid = pid.and_then(Pid::from_raw).ok_or(io::ErrorKind::NotFound)?;
        if peers.is_empty() {
            return Ok(());
        }
        let task = spawn_blocking(move || shut_down_sockets(pid, &peers));
        timeout(COMMAND_TIMEOUT, task).await?.map_err(io::Error::other)?
    }
}

fn shut_down_sockets(pid: Pid, peers: &[SocketAddr]) -> io::Result<()> {
    let process = pidfd_open(pid, PidfdFlags::empty())?;
    let id = pid.as_raw_nonzero();
    for entry in fs::read_dir(format!("/proc/{id}/fd"))? {
        let Ok(number) = entry?.file_name().to_string_lossy().parse::<i32>() else {
            continue;
        };
        // Closing a duplicate of a file could wait for its pool.
        let target = if_exists(fs::read_link(format!("/proc/{id}/fd/{number}")))?;
        if !target.is_some_and(|target| target.to_string_lossy().starts_with("socket:")) {
            continue;
        }
        let socket = match pidfd_getfd(&process, number, PidfdGetfdFlags::empty()) {
            Err(Errno::BADF) => continue,
            duplicate => TcpStream::from(duplicate?),
        };
        if socket.peer_addr().is_ok_and(|peer| peers.contains(&peer)) {
            match socket.shutdown(Shutdown::Both) {
                Err(error) if error.kind() == io::ErrorKind::NotConnected => {}
                result => result?,
            }
        }
    }
    Ok(())
}
