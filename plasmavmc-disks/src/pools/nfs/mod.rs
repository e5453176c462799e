//! What a pool on NFS has beyond a directory: the locks of its clients, and their revocation.
//!
//! Everything here may wait for the NAS for minutes.

mod revoke;

use std::path::Path;
use std::{fs, io};

use plasmavmc_sandbox::nfs::{CONNECT_TIMEOUT, NFS_PORT, mounted_server};

/// It is part of each heartbeat.
const MAX_CLIENT_NAME_BYTES: usize = 255;

/// The name that Linux gives this host on the NFS server that is mounted at this path.
pub fn client_name(point: &Path) -> Option<String> {
    let (_, minor) = mounted_server(point).ok()??;
    let read =
        |path| Some(fs::read_to_string(path).ok()?.trim().to_owned()).filter(|it| !it.is_empty() && it != "(null)");
    let unique =
        read("/sys/fs/nfs/net/nfs_client/identifier").or_else(|| read("/sys/module/nfs/parameters/nfs4_unique_id"));
    let parts: Vec<String> = unique.into_iter().chain(read("/proc/sys/kernel/hostname")).collect();
    Some(format!("Linux NFSv4.{minor} {}", parts.join("/"))).filter(|name| name.len() <= MAX_CLIENT_NAME_BYTES)
}

/// Makes the NFS server that is mounted at this path drop all locks of another client.
pub fn revoke_locks(point: &Path, client: &str) -> io::Result<()> {
    let (address, minor) = mounted_server(point)?.ok_or_else(|| io::Error::other("the export is not mounted"))?;
    let stream = std::net::TcpStream::connect_timeout(&(address, NFS_PORT).into(), CONNECT_TIMEOUT)?;
    stream.set_read_timeout(Some(CONNECT_TIMEOUT))?;
    revoke::restart_client(stream, minor, client)
}
