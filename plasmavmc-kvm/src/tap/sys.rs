//! The ioctls that create a tap and add it to a bridge. This is the only unsafe code of this crate: the kernel has no
//! other interface for creating a tap, and no safe wrapper exists.
//!
//! All of them pass one value of fixed size, [`InterfaceRequest`], which the kernel reads and writes during the call and keeps
//! no pointer to. It consists of plain bytes, so any content is a valid value.

#![allow(unsafe_code, reason = "each block states why it is sound")]

use std::os::fd::AsFd;

use rustix::io::{Errno, Result};
use rustix::ioctl::{Opcode, Updater, ioctl};

/// From linux/if_tun.h and linux/sockios.h.
const TUNSETIFF: Opcode = 0x4004_54ca;
const SIOCGIFFLAGS: Opcode = 0x8913;
const SIOCSIFFLAGS: Opcode = 0x8914;
const SIOCGIFMTU: Opcode = 0x8921;
const SIOCSIFMTU: Opcode = 0x8922;
const SIOCSIFHWADDR: Opcode = 0x8924;
const SIOCBRADDIF: Opcode = 0x89a2;

const IFF_TAP: u16 = 0x0002;
const IFF_NO_PI: u16 = 0x1000;
const IFF_VNET_HDR: u16 = 0x4000;
const IFF_MULTI_QUEUE: u16 = 0x0100;
/// Fail if the interface already exists, instead of adding a queue to it.
const IFF_TUN_EXCL: u16 = 0x8000;
const IFF_UP: u16 = 0x0001;
const ARPHRD_ETHER: u16 = 1;

const IFNAMSIZ: usize = 16;
/// The largest member of the kernel's union is `ifmap`: 24 bytes with 64-bit addresses, 16 with 32-bit ones.
const IFREQ_UNION_BYTES: usize = if cfg!(target_pointer_width = "64") { 24 } else { 16 };

/// The kernel's `struct ifreq`: a name, and a union of values.
#[repr(C, align(8))]
#[derive(Debug, Clone, Copy)]
struct InterfaceRequest {
    name: [u8; IFNAMSIZ],
    value: [u8; IFREQ_UNION_BYTES],
}

const _: () = assert!(size_of::<InterfaceRequest>() == IFNAMSIZ + IFREQ_UNION_BYTES);

impl InterfaceRequest {
    /// A name that is too long or contains a zero byte cannot be the name of an interface.
    fn new(interface: &str, value: &[u8]) -> Result<Self> {
        let mut request = Self {
            name: [0; IFNAMSIZ],
            value: [0; IFREQ_UNION_BYTES],
        };
        let name = interface.as_bytes();
        // The last byte stays zero.
        if name.is_empty() || name.len() >= IFNAMSIZ || name.contains(&0) {
            return Err(Errno::NODEV);
        }
        request.name[..name.len()].copy_from_slice(name);
        request.value[..value.len()].copy_from_slice(value);
        Ok(request)
    }

    fn flags(&self) -> u16 {
        u16::from_ne_bytes([self.value[0], self.value[1]])
    }

    fn int_value(&self) -> i32 {
        i32::from_ne_bytes([self.value[0], self.value[1], self.value[2], self.value[3]])
    }
}

fn interface_ioctl<const OPCODE: Opcode>(descriptor: impl AsFd, request: &mut InterfaceRequest) -> Result<()> {
    // SAFETY: every opcode in this module takes a pointer to a `struct ifreq`, and the kernel reads and writes at most
    // the size of that struct. `InterfaceRequest` has its layout and size, any bytes are a valid `InterfaceRequest`, and the exclusive
    // borrow lasts through the call, after which the kernel keeps no pointer. The opcodes have this meaning on a tun
    // file and on a socket; this module's parent, its only user, passes nothing else.
    unsafe { ioctl(descriptor, Updater::<OPCODE, InterfaceRequest>::new(request)) }
}

/// The kind of queue that a descriptor of `/dev/net/tun` becomes.
#[derive(Debug, Clone, Copy)]
pub struct TapQueueOptions {
    /// It creates the tap, which must not exist yet.
    pub first: bool,
    /// The tap has several queues.
    pub multiqueue: bool,
}

/// Turns a descriptor of `/dev/net/tun` into a queue of a tap. Frames have a virtio header and no packet information
/// header, as QEMU requires.
pub fn attach_tap_queue(tun: impl AsFd, tap: &str, queue: TapQueueOptions) -> Result<()> {
    let mut flags = IFF_TAP | IFF_NO_PI | IFF_VNET_HDR;
    if queue.multiqueue {
        flags |= IFF_MULTI_QUEUE;
    }
    if queue.first {
        flags |= IFF_TUN_EXCL;
    }
    let mut request = InterfaceRequest::new(tap, &flags.to_ne_bytes())?;
    interface_ioctl::<TUNSETIFF>(tun, &mut request)
}

pub fn set_mac_address(socket: impl AsFd, interface: &str, address: [u8; 6]) -> Result<()> {
    let mut value = [0; 8];
    value[..2].copy_from_slice(&ARPHRD_ETHER.to_ne_bytes());
    value[2..].copy_from_slice(&address);
    interface_ioctl::<SIOCSIFHWADDR>(socket, &mut InterfaceRequest::new(interface, &value)?)
}

/// The MTU of an interface.
pub fn mtu(socket: impl AsFd, interface: &str) -> Result<i32> {
    let mut request = InterfaceRequest::new(interface, &[])?;
    interface_ioctl::<SIOCGIFMTU>(socket, &mut request)?;
    Ok(request.int_value())
}

pub fn set_mtu(socket: impl AsFd, interface: &str, mtu: i32) -> Result<()> {
    interface_ioctl::<SIOCSIFMTU>(socket, &mut InterfaceRequest::new(interface, &mtu.to_ne_bytes())?)
}

pub fn add_to_bridge(socket: impl AsFd, bridge: &str, port_index: u32) -> Result<()> {
    interface_ioctl::<SIOCBRADDIF>(socket, &mut InterfaceRequest::new(bridge, &port_index.to_ne_bytes())?)
}

/// Brings an interface up, and keeps its other flags.
pub fn bring_up(socket: impl AsFd, interface: &str) -> Result<()> {
    let mut request = InterfaceRequest::new(interface, &[])?;
    interface_ioctl::<SIOCGIFFLAGS>(&socket, &mut request)?;
    let flags = request.flags() | IFF_UP;
    interface_ioctl::<SIOCSIFFLAGS>(&socket, &mut InterfaceRequest::new(interface, &flags.to_ne_bytes())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_that_does_not_fit_names_no_interface() {
        for bad in ["", "a-name-of-16-byt", "with\0zero"] {
            assert_eq!(InterfaceRequest::new(bad, &[]).unwrap_err(), Errno::NODEV, "{bad:?}");
        }
        let longest = InterfaceRequest::new("a-name-of-15-by", &7_u16.to_ne_bytes()).unwrap();
        assert_eq!((longest.name[15], longest.flags()), (0, 7));
    }

    #[test]
    fn the_kernel_is_asked_for_real() {
        let socket =
            rustix::net::socket(rustix::net::AddressFamily::UNIX, rustix::net::SocketType::DGRAM, None).unwrap();
        assert_eq!(mtu(&socket, "lo").unwrap(), 65536);
        assert_eq!(mtu(&socket, "pv-no-such").unwrap_err(), Errno::NODEV);
    }
}
