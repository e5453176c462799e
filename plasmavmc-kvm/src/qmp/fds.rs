//! Passes open files to QEMU, whose sandbox prevents it from opening them itself.

use std::os::fd::OwnedFd;
use std::time::Duration;

use serde_json::json;

use super::error::QmpError;
use super::handle::Qmp;

impl Qmp {
    /// Passes a descriptor to QEMU under a name, for the options that take one (`fd=NAME` of a tap, migration).
    pub async fn getfd(&self, name: &str, fd: OwnedFd, timeout: Duration) -> Result<(), QmpError> {
        self.send("getfd", json!({ "fdname": name }), Some(fd), false, timeout)
            .await?;
        Ok(())
    }
}
