//! What tests and proofs need besides the build: programs of others, and guests.

use anyhow::{Result, anyhow};
use serde::Deserialize;

use crate::checkout::Checkout;
use crate::guest;
use crate::setup::{self, ToolGroup};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Prerequisite {
    /// QEMU, the micro guest, and the tools for hosts in namespaces.
    Lab,
    /// The Debian guest.
    Debian,
    /// The Debian guest, and packages that it can install.
    Mirror,
    /// Chromium, and the scripts that drive it.
    Browser,
    /// The clients and the daemons of Ceph.
    Ceph,
    /// The disk of one emulated machine.
    Machine,
    /// The disks of emulated machines, the Debian guest that each is given, and the release package.
    Machines,
    /// Programs that call the API.
    Clients,
    /// An apt repository with the release, signed by a trial key.
    Release,
    /// The server of a made-up next version.
    NextVersion,
    Libvirt,
    /// The built manual, for servers to serve.
    Manual,
    Nextest,
}

pub fn ensure(checkout: &Checkout, needs: &[Prerequisite]) -> Result<()> {
    needs.iter().try_for_each(|need| match need {
        Prerequisite::Lab => setup::ensure_tools(checkout, ToolGroup::Lab).and_then(|()| guest::ensure_micro(checkout)),
        Prerequisite::Debian => guest::ensure_debian(checkout),
        Prerequisite::Mirror => guest::ensure_mirror(checkout),
        Prerequisite::Machine => guest::ensure_host(checkout),
        Prerequisite::Machines => {
            guest::ensure_debian(checkout)?;
            guest::ensure_hosts(checkout)?;
            crate::package::build_for_users(checkout).map(drop)
        }
        Prerequisite::Clients => setup::ensure_tools(checkout, ToolGroup::Clients),
        Prerequisite::Release => crate::release::build_for_lab(checkout),
        Prerequisite::NextVersion => crate::next_version::build(checkout),
        Prerequisite::Browser => setup::ensure_tools(checkout, ToolGroup::Browser),
        Prerequisite::Ceph => setup::ensure_tools(checkout, ToolGroup::Ceph),
        Prerequisite::Libvirt => setup::ensure_tools(checkout, ToolGroup::Libvirt),
        Prerequisite::Manual => crate::manual::build(checkout).map(drop),
        Prerequisite::Nextest => setup::ensure_tools(checkout, ToolGroup::Nextest),
    })
}

/// Runs `install`, which mostly waits for downloads, while `compile` uses the processors.
pub fn install_while_compiling<T>(
    install: impl FnOnce() -> Result<()> + Send,
    compile: impl FnOnce() -> Result<T>,
) -> Result<T> {
    std::thread::scope(|scope| {
        // The user need not wait for the end of the build to learn of a failure.
        let installing = scope.spawn(|| install().inspect_err(|error| eprintln!("error: {error:#}")));
        let compiled = compile();
        let installed = installing
            .join()
            .map_err(|_| anyhow!("the installation has panicked"))?;
        installed.and(compiled)
    })
}
