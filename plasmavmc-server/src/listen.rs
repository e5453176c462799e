//! Binds the addresses of the server, also if a confined process has taken one while the server was down.

use std::io;
use std::net::{SocketAddr, UdpSocket};

use chainfire::transport::{self, BindError};
use plasmavmc_host::leases;
use plasmavmc_net::holders::{SocketName, reclaim};
use plasmavmc_types::local_socket_name;
use tokio::net::{TcpListener, UnixListener, lookup_host};

pub async fn bind_port(listen: &str) -> Result<TcpListener, BindError> {
    let address = match transport::bind(listen).await {
        Err(BindError::Bind { address, source }) if source.kind() == io::ErrorKind::AddrInUse => address,
        other => return other,
    };
    // If the name no longer resolves, the second attempt says so.
    let found = lookup_host((address.host(), address.port())).await;
    let names: Vec<SocketName> = found.into_iter().flatten().map(SocketName::Tcp).collect();
    let holders = reclaim_all(names).await;
    transport::bind(listen).await.map_err(|error| match error {
        BindError::Bind { address, source } => BindError::Bind {
            address,
            source: name_holders(source, &holders),
        },
        other => other,
    })
}

/// The UDP port of the leases, at the address of the cluster port.
pub async fn bind_lease_port(address: SocketAddr) -> io::Result<UdpSocket> {
    match leases::bind(address) {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
        other => return other,
    }
    let holders = reclaim_all(vec![SocketName::Udp(address)]).await;
    leases::bind(address).map_err(|error| name_holders(error, &holders))
}

/// The abstract socket that belongs to the client port at this address.
pub async fn bind_local_socket(port: SocketAddr) -> io::Result<UnixListener> {
    let name = local_socket_name(port);
    match UnixListener::bind(&name) {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
        other => return other,
    }
    let holders = reclaim_all(vec![SocketName::Abstract(name.clone())]).await;
    UnixListener::bind(&name).map_err(|error| name_holders(error, &holders))
}

async fn reclaim_all(names: Vec<SocketName>) -> Vec<String> {
    let holders = tokio::task::spawn_blocking(move || names.iter().flat_map(reclaim).collect::<Vec<String>>());
    holders.await.unwrap_or_default()
}

fn name_holders(error: io::Error, holders: &[String]) -> io::Error {
    if error.kind() != io::ErrorKind::AddrInUse {
        return error;
    }
    let remedy = match holders {
        [] => "The server cannot see which process holds it: look with 'sudo ss -atxpe'. If a guest may have \
               broken out of QEMU, 'sudo plasmavmc-server end-vms' kills all VMs of this host"
            .to_owned(),
        _ => format!("It is held by {}: end that, or use another port", holders.join(", ")),
    };
    io::Error::new(error.kind(), format!("{error}. {remedy}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_error_names_the_process_that_holds_an_address() {
        let port = bind_port("127.0.0.1:0").await.unwrap();
        let address = port.local_addr().unwrap();
        let _socket = bind_local_socket(address).await.unwrap();
        let errors = [
            bind_port(&address.to_string()).await.unwrap_err().to_string(),
            bind_local_socket(address).await.unwrap_err().to_string(),
        ];
        for error in errors {
            assert!(error.contains(&format!("process {} (", std::process::id())), "{error}");
        }
    }
}
