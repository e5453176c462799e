//! Programs that come from Debian packages.

use anyhow::{Context, Result, bail};

use super::apt;
use crate::step;

/// A program and the package that contains it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Program {
    pub name: &'static str,
    pub package: &'static str,
    pub used_for: &'static str,
}

/// Programs that create hosts from namespaces and trace system calls there.
pub const NAMESPACE_TOOLS: &[Program] = &[
    Program {
        name: "ip",
        package: "iproute2",
        used_for: "networks between the hosts of a test",
    },
    Program {
        name: "unshare",
        package: "util-linux",
        used_for: "hosts as namespaces",
    },
    Program {
        name: "nsenter",
        package: "util-linux",
        used_for: "commands inside those hosts",
    },
    Program {
        name: "strace",
        package: "strace",
        used_for: "proving that acknowledged writes were synced",
    },
    Program {
        name: "nft",
        package: "nftables",
        used_for: "cutting hosts off from each other",
    },
    Program {
        name: "losetup",
        package: "mount",
        used_for: "disks that lose their page cache in a power cut",
    },
    Program {
        name: "curl",
        package: "curl",
        used_for: "calling servers and guests over HTTP",
    },
    Program {
        name: "ssh",
        package: "openssh-client",
        used_for: "logging into guests",
    },
    Program {
        name: "dnsmasq",
        package: "dnsmasq-base",
        used_for: "names and addresses in the private networks of VMs",
    },
    Program {
        name: "wg",
        package: "wireguard-tools",
        used_for: "encrypted private networks",
    },
    Program {
        name: "wireguard-go",
        package: "wireguard-go",
        used_for: "the same, on kernels without WireGuard",
    },
    Program {
        name: "bindfs",
        package: "bindfs",
        used_for: "a file server that hangs",
    },
    Program {
        name: "eu-stack",
        package: "elfutils",
        used_for: "the stacks of a QEMU that hangs",
    },
    Program {
        name: "pgrep",
        package: "procps",
        used_for: "finding processes as the runbooks do",
    },
    Program {
        name: "python3",
        package: "python3",
        used_for: "a client of the guard that is another user",
    },
    Program {
        name: "git",
        package: "git",
        used_for: "the commit that a proof is recorded under",
    },
    Program {
        name: "gpg",
        package: "gpg",
        used_for: "signing an apt repository",
    },
    Program {
        name: "gpg-agent",
        package: "gpg-agent",
        used_for: "the same",
    },
    Program {
        name: FAKETIME,
        package: "libfaketime",
        used_for: "stepping the clock of a host",
    },
];

const FAKETIME: &str = if cfg!(target_arch = "aarch64") {
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketimeMT.so.1"
} else {
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1"
};

/// Other programs that read and serve repositories of backups.
pub const BACKUP_TOOLS: &[Program] = &[
    Program {
        name: "mkntfs",
        package: "ntfs-3g",
        used_for: "reading Windows files from backups",
    },
    Program {
        name: "restic",
        package: "restic",
        used_for: "showing that restic reads our backups",
    },
    Program {
        name: "rclone",
        package: "rclone",
        used_for: "backups on SFTP and S3, and the servers in their tests",
    },
];

/// The browser of the tests.
pub const BROWSER_TOOLS: &[Program] = &[
    Program {
        name: "chromium",
        package: "chromium",
        used_for: "the tests of the web page",
    },
    Program {
        name: "/usr/share/fonts/truetype/dejavu/DejaVuSans.ttf",
        package: "fonts-dejavu-core",
        used_for: "text in that browser",
    },
    Program {
        name: "/usr/share/fonts/opentype/inter/Inter-Regular.otf",
        package: "fonts-inter",
        used_for: "the screenshots of the web page",
    },
    Program {
        name: "pebble",
        package: "pebble",
        used_for: "an ACME server",
    },
    Program {
        name: "certutil",
        package: "libnss3-tools",
        used_for: "making the browser trust that server",
    },
    Program {
        name: "openssl",
        package: "openssl",
        used_for: "the certificate of that server",
    },
];

/// Programs that build the guests of the tests.
pub const GUEST_BUILD_TOOLS: &[Program] = &[
    Program {
        name: "debootstrap",
        package: "debootstrap",
        used_for: "the tree of the debian guest",
    },
    Program {
        name: "mkfs.ext4",
        package: "e2fsprogs",
        used_for: "file systems for guests",
    },
    Program {
        name: "mkfs.fat",
        package: "dosfstools",
        used_for: "the boot partition of the debian guest",
    },
    Program {
        name: "mcopy",
        package: "mtools",
        used_for: "the boot partition of the debian guest",
    },
    Program {
        name: "sfdisk",
        package: "fdisk",
        used_for: "the partitions of the debian guest",
    },
    Program {
        name: "syslinux",
        package: "syslinux",
        used_for: "starting the debian guest from its disk",
    },
    Program {
        name: "/usr/lib/syslinux/mbr/mbr.bin",
        package: "syslinux-common",
        used_for: "starting the debian guest from its disk",
    },
    Program {
        name: "setpriv",
        package: "util-linux",
        used_for: "ending a build together with its children",
    },
    Program {
        name: "xz",
        package: "xz-utils",
        used_for: "unpacking kernels",
    },
    Program {
        name: "zstd",
        package: "zstd",
        used_for: "unpacking kernels",
    },
    Program {
        name: "gzip",
        package: "gzip",
        used_for: "packing an initramfs",
    },
    Program {
        name: "bzip2",
        package: "bzip2",
        used_for: "compressed images",
    },
    Program {
        name: "zip",
        package: "zip",
        used_for: "compressed images",
    },
];

/// libvirt, which VMs are benchmarked against. Absolute paths are checked as they are.
pub const LIBVIRT: &[Program] = &[
    Program {
        name: "virsh",
        package: "libvirt-clients",
        used_for: "the peer of `bench cluster`",
    },
    Program {
        name: "/usr/sbin/libvirtd",
        package: "libvirt-daemon",
        used_for: "the peer of `bench cluster`",
    },
    Program {
        name: "/usr/lib/x86_64-linux-gnu/libvirt/connection-driver/libvirt_driver_qemu.so",
        package: "libvirt-daemon-driver-qemu",
        used_for: "the peer of `bench cluster`",
    },
];

/// Installs the packages of those programs that are missing.
pub fn ensure_installed(programs: &[Program]) -> Result<()> {
    let missing = missing_programs(programs, |name| step::find_program(name).is_some());
    if missing.is_empty() {
        return Ok(());
    }
    let mut packages: Vec<&str> = missing.iter().map(|program| program.package).collect();
    packages.dedup();
    if !apt::is_usable() {
        bail!("{}", install_hint(&missing, &packages));
    }
    apt::update()?;
    apt::install(&packages).with_context(|| install_hint(&missing, &packages))
}

fn missing_programs(programs: &[Program], is_there: impl Fn(&str) -> bool) -> Vec<Program> {
    programs
        .iter()
        .copied()
        .filter(|program| !is_there(program.name))
        .collect()
}

fn install_hint(missing: &[Program], packages: &[&str]) -> String {
    let mut text = String::from("these programs are missing and cannot be installed from here:\n");
    for Program {
        name,
        package,
        used_for,
    } in missing
    {
        text += &format!("  {name} (Debian package {package}): {used_for}\n");
    }
    text + &format!(
        "install them and try again: sudo apt-get install --no-install-recommends {}",
        packages.join(" ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_not_there_is_missing() {
        let found = missing_programs(NAMESPACE_TOOLS, |name| name != "strace");
        assert_eq!(found.iter().map(|program| program.name).collect::<Vec<_>>(), ["strace"]);
        assert!(missing_programs(NAMESPACE_TOOLS, |_| true).is_empty());
    }

    #[test]
    fn the_advice_names_program_package_and_command() {
        let text = install_hint(&NAMESPACE_TOOLS[..1], &["iproute2"]);
        assert!(text.contains("ip (Debian package iproute2)"), "{text}");
        assert!(
            text.ends_with("apt-get install --no-install-recommends iproute2"),
            "{text}"
        );
    }
}
