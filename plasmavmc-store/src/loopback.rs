//! Addresses for tests.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::sync::atomic::{AtomicU8, Ordering};

/// An address that stays free until the caller listens there. The kernel gives a closed port of 127.0.0.1 to the next
/// socket that asks, so each call gets a loopback address of its own.
pub fn unused_address() -> io::Result<SocketAddr> {
    static NEXT: AtomicU8 = AtomicU8::new(0);
    let [_, _, high, low] = std::process::id().to_be_bytes();
    let last = NEXT.fetch_add(1, Ordering::Relaxed) % 253 + 2;
    TcpListener::bind((Ipv4Addr::new(127, high, low, last), 0))?.local_addr()
}
