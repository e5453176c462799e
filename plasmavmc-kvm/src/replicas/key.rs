//! The key with which one QEMU and the storage daemons of one replica authenticate each other and encrypt their
//! traffic.
//!
//! It is a pre-shared key of TLS. A certificate of the cluster would give a guest that breaks out of its QEMU the rights
//! of a host; this key gives it nothing but its own disks.

use std::fmt;
use std::io;
use std::path::Path;

/// QEMU's names for the files, and for the only user.
const PSK_FILE: &str = "keys.psk";
const DH_PARAMS_FILE: &str = "dh-params.pem";
const PSK_USERNAME: &str = "qemu";
/// The group of RFC 7919. Without one, a server spends half a second to make its own.
const DH_GROUP: &str = include_str!("ffdhe2048.pem");

#[derive(Clone, Copy, PartialEq, Eq)]
pub struct ReplicaKey(pub [u8; 32]);

impl fmt::Debug for ReplicaKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ReplicaKey")
    }
}

impl ReplicaKey {
    pub fn generate() -> Self {
        Self(rand::random())
    }

    /// The names of the files that [`Self::write`] creates.
    pub const FILES: [&str; 2] = [PSK_FILE, DH_PARAMS_FILE];

    /// Writes it into a directory, in QEMU's format.
    pub fn write(&self, directory: &Path) -> io::Result<()> {
        let line = format!("{PSK_USERNAME}:{}\n", hex::encode(self.0));
        for (name, text) in [(PSK_FILE, line.as_str()), (DH_PARAMS_FILE, DH_GROUP)] {
            crate::file::write_secret(&directory.join(name), text.as_bytes())?;
        }
        Ok(())
    }
}
