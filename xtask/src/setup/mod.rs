//! `setup`: finds or installs what the other commands need.
//!
//! It must never install what already exists, start a service, or change anything except the system's package database,
//! the Rust toolchain and the target directory. If it has no permission to install, it reports what is missing.

pub mod apt;
mod ceph;
mod clients;
pub mod debian;
mod node;
pub mod packages;
mod qemu;
mod tool;
mod toolchain;

use std::process::ExitCode;

use anyhow::Result;

use crate::checkout::Checkout;
use crate::step;

pub use tool::{CARGO_DENY, GRPCURL, MDBOOK, NEXTEST, NODE};
pub use toolchain::ensure_components as ensure_toolchain;

/// What programs are needed for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ToolGroup {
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
    Ceph,
    /// Programs that call the API.
    Clients,
    Nextest,
    Libvirt,
}

pub fn run(checkout: &Checkout, bench: bool) -> Result<ExitCode> {
    ensure_toolchain(checkout)?;
    let peers = [ToolGroup::Libvirt].into_iter().filter(|_| bench);
    for purpose in [
        ToolGroup::Verify,
        ToolGroup::Lab,
        ToolGroup::Browser,
        ToolGroup::Ceph,
        ToolGroup::Nextest,
    ]
    .into_iter()
    .chain(peers)
    {
        ensure_tools(checkout, purpose)?;
    }
    step::announce("setup: everything needed is there");
    Ok(ExitCode::SUCCESS)
}

/// Installs everything that is missing. Does nothing and prints nothing if it is complete.
pub fn ensure_tools(checkout: &Checkout, purpose: ToolGroup) -> Result<()> {
    match purpose {
        ToolGroup::Verify => {
            CARGO_DENY.ensure_installed(checkout)?;
            MDBOOK.ensure_installed(checkout)?;
            ensure_tools(checkout, ToolGroup::Web)
        }
        ToolGroup::Web => node::ensure_installed(checkout),
        ToolGroup::Guests => {
            qemu::ensure_installed()?;
            debian::ensure_installed(debian::GUEST_BUILD_TOOLS)
        }
        ToolGroup::Demo => {
            ensure_tools(checkout, ToolGroup::Guests)?;
            GRPCURL.ensure_installed(checkout)
        }
        ToolGroup::Lab => {
            ensure_tools(checkout, ToolGroup::Demo)?;
            debian::ensure_installed(&[debian::NAMESPACE_TOOLS, debian::BACKUP_TOOLS].concat())
        }
        ToolGroup::Browser => {
            ensure_tools(checkout, ToolGroup::Web)?;
            debian::ensure_installed(debian::BROWSER_TOOLS)
        }
        ToolGroup::Ceph => ceph::ensure_installed(checkout),
        ToolGroup::Clients => clients::ensure_installed(checkout),
        ToolGroup::Nextest => NEXTEST.ensure_installed(checkout),
        // These packages start no service: those that would are only recommended.
        ToolGroup::Libvirt => debian::ensure_installed(debian::LIBVIRT),
    }
}
