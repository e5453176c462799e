//! `setup`: finds or installs what the other commands need.
//!
//! It must never install what already exists, start a service, or change anything except the system's package database,
//! the Rust toolchain and the target directory. If it has no permission to install, it reports what is missing.

pub mod apt;
pub mod debian;
mod node;
mod qemu;
mod tool;
mod toolchain;

use std::process::ExitCode;

use anyhow::Result;

use crate::checkout::Checkout;
use crate::step;

pub use tool::{DENY, GRPCURL, NEXTEST, NODE};
pub use toolchain::ensure_components as ensure_toolchain;

/// What programs are needed for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The checks of format, lints, dependencies and the page.
    Verify,
    /// Building the web page.
    Web,
    /// QEMU, and the tools that build the guests of the tests.
    Guests,
    /// Servers with VMs on loopback, and the clients that users call them with.
    Demo,
    /// The same on hosts in namespaces, and with backups.
    Lab,
    Browser,
    Nextest,
    Libvirt,
}

pub fn run(checkout: &Checkout, bench: bool) -> Result<ExitCode> {
    ensure_toolchain(checkout)?;
    let peers = [Purpose::Libvirt].into_iter().filter(|_| bench);
    for purpose in [Purpose::Verify, Purpose::Lab, Purpose::Browser, Purpose::Nextest]
        .into_iter()
        .chain(peers)
    {
        ensure(checkout, purpose)?;
    }
    step::announce("setup: everything needed is there");
    Ok(ExitCode::SUCCESS)
}

/// Installs everything that is missing. Does nothing and prints nothing if it is complete.
pub fn ensure(checkout: &Checkout, purpose: Purpose) -> Result<()> {
    match purpose {
        Purpose::Verify => {
            DENY.ensure(checkout)?;
            ensure(checkout, Purpose::Web)
        }
        Purpose::Web => node::ensure(checkout),
        Purpose::Guests => {
            qemu::ensure()?;
            debian::ensure(debian::FOR_GUESTS)
        }
        Purpose::Demo => {
            ensure(checkout, Purpose::Guests)?;
            GRPCURL.ensure(checkout)
        }
        Purpose::Lab => {
            ensure(checkout, Purpose::Demo)?;
            debian::ensure(&[debian::FOR_NAMESPACES, debian::FOR_BACKUPS].concat())
        }
        Purpose::Browser => {
            ensure(checkout, Purpose::Web)?;
            debian::ensure(debian::FOR_THE_PAGE)
        }
        Purpose::Nextest => NEXTEST.ensure(checkout),
        // These packages start no service: those that would are only recommended.
        Purpose::Libvirt => debian::ensure(debian::LIBVIRT),
    }
}
