//! `setup`: finds or installs what the other commands need.
//!
//! It must never install what already exists, start a service, or change anything except the system's package database,
//! the Rust toolchain and the target directory. If it has no permission to install, it reports what is missing.

pub mod apt;
mod cargo_deny;
pub mod debian;
mod etcd;
mod grpcurl;
mod node;
mod qemu;
mod toolchain;

use std::process::ExitCode;

use anyhow::Result;

use crate::checkout::Checkout;
use crate::step;

pub use cargo_deny::find as cargo_deny;
pub use etcd::program as etcd_program;
pub use grpcurl::find as grpcurl;
pub use node::find as node;

/// The purpose of a command, which determines what it needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Runs processes on loopback, which only needs Rust.
    Store,
    /// Runs servers with VMs on loopback, and the clients that users call them with.
    Demo,
    Verify,
    Test,
    Bench,
    /// Needs QEMU and the tools that build the guests of the tests.
    Guests,
    /// Builds the web page.
    Web,
}

impl Purpose {
    fn checks_code(self) -> bool {
        matches!(self, Purpose::Verify | Purpose::Test)
    }

    fn makes_namespaces(self) -> bool {
        matches!(self, Purpose::Test | Purpose::Bench)
    }

    fn runs_guests(self) -> bool {
        matches!(self, Purpose::Test | Purpose::Guests | Purpose::Demo)
    }

    fn calls_servers(self) -> bool {
        matches!(self, Purpose::Test | Purpose::Demo)
    }

    fn compares_with_peers(self) -> bool {
        self == Purpose::Bench
    }
}

pub fn run(checkout: &Checkout, bench: bool) -> Result<ExitCode> {
    ensure(checkout, Purpose::Test)?;
    if bench {
        ensure(checkout, Purpose::Bench)?;
        ensure_libvirt()?;
    }
    step::announce("setup: everything needed is there");
    Ok(ExitCode::SUCCESS)
}

/// Installs libvirt, which benchmarks compare with. These packages start no service: those that would are only
/// recommended.
pub fn ensure_libvirt() -> Result<()> {
    debian::ensure(debian::LIBVIRT)
}

/// Installs everything that is missing. Does nothing and prints nothing if it is complete.
pub fn ensure(checkout: &Checkout, purpose: Purpose) -> Result<()> {
    if purpose.makes_namespaces() {
        debian::ensure(debian::FOR_NAMESPACES)?;
    }
    if purpose.runs_guests() {
        qemu::ensure()?;
        debian::ensure(debian::FOR_GUESTS)?;
    }
    if purpose.calls_servers() {
        grpcurl::ensure(checkout)?;
    }
    if purpose.checks_code() {
        toolchain::ensure_components(checkout)?;
        cargo_deny::ensure(checkout)?;
    }
    if purpose.checks_code() || purpose == Purpose::Web {
        node::ensure(checkout)?;
    }
    if purpose == Purpose::Test {
        debian::ensure(debian::FOR_THE_PAGE)?;
        debian::ensure(debian::FOR_BACKUPS)?;
    }
    if purpose.compares_with_peers() {
        etcd::ensure(checkout)?;
    }
    Ok(())
}
