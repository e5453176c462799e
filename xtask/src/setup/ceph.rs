//! Ceph for the tests. Its clients are installed. Its daemons are only unpacked, because their packages start services.

use anyhow::Result;

use super::debian::{self, Program};
use super::packages::{self, DependencyDepth};
use crate::checkout::Checkout;

const CLIENTS: &[Program] = &[
    Program {
        name: "rbd",
        package: "ceph-common",
        used_for: "pools in Ceph",
    },
    Program {
        name: "/var/lib/dpkg/info/qemu-block-extra.list",
        package: "qemu-block-extra",
        used_for: "QEMU's driver for Ceph",
    },
];
const DAEMONS: [&str; 4] = ["ceph-base", "ceph-mon", "ceph-osd", "ceph-mgr"];

pub fn ensure_installed(checkout: &Checkout) -> Result<()> {
    debian::ensure_installed(CLIENTS)?;
    let directory = checkout.tools_dir().join("ceph");
    // The daemons use the library of the installed clients, so they need the same version.
    let version = std::process::Command::new("rbd").arg("--version").output()?.stdout;
    let stamp = directory.join("version");
    if std::fs::read(&stamp).is_ok_and(|unpacked| unpacked == version) {
        return Ok(());
    }
    let mut names = DAEMONS.map(str::to_owned).to_vec();
    for daemon in DAEMONS {
        let libraries = packages::dependencies(daemon, DependencyDepth::Direct)?.into_iter();
        names.extend(libraries.filter(|name| name.starts_with("lib") && !is_installed(name)));
    }
    if directory.exists() {
        std::fs::remove_dir_all(&directory)?;
    }
    packages::download_and_unpack(&directory, &names)?;
    Ok(std::fs::write(stamp, version)?)
}

fn is_installed(package: &str) -> bool {
    let status = std::process::Command::new("dpkg-query")
        .args(["--show", "--showformat=${db:Status-Status}", package])
        .output();
    status.is_ok_and(|status| status.stdout == b"installed")
}
