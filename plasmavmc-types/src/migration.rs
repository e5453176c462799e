//! The record of a live migration, which exists while the VM still belongs to the source host.

use std::num::NonZeroU64;

use serde::{Deserialize, Serialize};

use crate::{AttemptId, OperationId, Placement, QemuProcess};

/// The permission to give a running VM to another host. Anybody may end the migration by deleting it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migration {
    pub operation: OperationId,
    pub from: MigrationSide,
    pub to: MigrationSide,
    /// Whether the destination needs a replica of the disks, because they are not in a shared pool.
    pub copies_disks: bool,
    /// The limit of the memory transfer, in MiB per second.
    pub bandwidth_mb: Option<NonZeroU64>,
    /// Set once a QEMU at the destination waits for the memory.
    pub receiver: Option<MigrationReceiver>,
}

/// The source or the destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationSide {
    /// The VM's placement on this side.
    pub placement: Placement,
    /// The attempt of its QEMU.
    pub attempt: AttemptId,
    /// The revision of the host's open session. It changes if the host is fenced or reboots.
    pub session: u64,
}

/// The QEMU at the destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationReceiver {
    pub process: QemuProcess,
    /// Whether its guard enforces the lease on it.
    pub leased: bool,
}
