//! The names of the files in a QEMU's runtime directory.

use std::fs::{File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use crate::pool_fs;

/// QEMU listens; we are its client.
pub const QMP_SOCKET: &str = "qmp.sock";
/// The second monitor of a QEMU whose disks can have replicas.
pub const REPLICATION_SOCKET: &str = "copies.sock";
/// We listen; QEMU is the client.
pub const AGENT_SOCKET: &str = "qga.sock";
/// We listen; QEMU is the client.
pub const PLASMA_AGENT_SOCKET: &str = "agent.sock";
/// QEMU adds `.in` and `.out` to this name.
pub const CONSOLE_PIPE: &str = "console";
/// A FIFO with the input of the serial console.
pub const CONSOLE_INPUT: &str = "console.in";
/// A link to /dev/null, which never blocks. The output is read from [`CONSOLE_LOG`].
pub const CONSOLE_OUTPUT: &str = "console.out";
/// We serve the backup of a live restore; QEMU is the client.
pub const RESTORE_SOCKET: &str = "restore.sock";
/// QEMU listens.
pub const VNC_SOCKET: &str = "vnc.sock";
/// Everything the guest wrote to its serial console, whether or not a client was attached. QEMU opens it for appending,
/// so it can be truncated.
pub const CONSOLE_LOG: &str = "console.log";
/// The output of QEMU itself.
pub const QEMU_LOG: &str = "qemu.log";
/// The disk from which cloud-init sets up the guest.
pub const SEED_ISO: &str = "seed.iso";
/// The built-in kernel, if the VM boots it.
pub const KERNEL: &str = "kernel";
/// The options that other users must not read in QEMU's command line.
pub const QEMU_CONFIG: &str = "qemu.conf";
pub const LOCK: &str = "lock";
pub const START_RECORD: &str = "machine.json";
pub const FROZEN_MARKER: &str = "frozen";
/// Exists while the guest is paused because a replica joins or leaves.
pub const HALTED_MARKER: &str = "halted";
/// Exists while a change of replicas may have left a disk on a node that fails the guest's requests.
pub const CHANGING_MARKER: &str = "changing";
/// Exists while the guest agent may have frozen the guest's file systems for us.
pub const QUIESCED_MARKER: &str = "quiesced";

/// QEMU listens for the device in a USB port.
pub(crate) fn usb_socket(port: usize) -> String {
    format!("usb{port}.sock")
}

/// Whether a marker is set. QEMU can create sockets of any name beside the markers, and those do not count.
pub(crate) fn is_marker(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|found| found.is_file())
}

/// Replaces a file without following a link, which QEMU may have put there.
pub(crate) fn replace_file(path: &Path) -> io::Result<File> {
    // If something stays, the next call fails.
    let _ = pool_fs::remove_file(path);
    pool_fs::create_new(path, 0o600)
}

/// Writes a file that QEMU can read, and no other user.
pub(crate) fn write_secret(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = replace_file(path)?;
    file.write_all(bytes)?;
    file.set_permissions(Permissions::from_mode(mode_for_qemu(path, 0o640)?))
}

/// Returns the mode for a new file that QEMU has to open. The group gets its part of `mode` only if the directory passes
/// QEMU's group on to its files.
pub(crate) fn mode_for_qemu(file: &Path, mode: u32) -> io::Result<u32> {
    let directory = file.with_file_name(".").metadata()?;
    Ok(if directory.mode() & SHARED_DIRECTORY_MODE == SHARED_DIRECTORY_MODE {
        mode
    } else {
        mode & 0o700
    })
}

/// Takes from QEMU the right to create sockets beside this one. It could use up the inodes of the file system.
pub(crate) fn forbid_new_sockets(socket: &Path) -> io::Result<()> {
    let directory = socket.with_file_name(".");
    if directory.metadata()?.mode() & 0o7777 == STARTING_DIRECTORY_MODE {
        pool_fs::set_permissions(directory, Permissions::from_mode(SHARED_DIRECTORY_MODE))?;
    }
    Ok(())
}

/// New files get QEMU's group (setgid), and QEMU can open them.
pub(crate) const SHARED_DIRECTORY_MODE: u32 = 0o3710;
/// Until its monitor answers, QEMU can also create its sockets, but cannot replace the server's files (sticky).
pub(crate) const STARTING_DIRECTORY_MODE: u32 = SHARED_DIRECTORY_MODE | 0o020;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_socket_is_no_marker_and_gives_way_to_one() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(HALTED_MARKER);
        let _socket = std::os::unix::net::UnixListener::bind(&path).unwrap();
        assert!(!is_marker(&path));
        replace_file(&path).unwrap();
        assert!(is_marker(&path));
    }
}
