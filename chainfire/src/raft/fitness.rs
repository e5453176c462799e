//! Decides whether a member is fit to lead. Both its elections and its answers to other members ask here.

use std::sync::Arc;

use super::contact::LeaderContact;
use super::timing::RaftTiming;
use crate::disk::DiskMonitor;
use crate::log::SyncGate;

/// A member whose sync has taken this many leases lets the others campaign first.
const SLOW_SYNC_LEASES: u32 = 2;

/// Why another member should lead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Unfit {
    #[error("the disk of the store is full")]
    DiskFull,
    #[error("the disk of the store is slow")]
    DiskSlow,
    /// One sync takes long.
    #[error("the disk of the store hangs")]
    DiskHesitates,
    #[error("the controller is stalled")]
    ControllerStalled,
    #[error("the voters do not answer the controller")]
    ControllerCutOff,
}

/// What a member knows about its own health.
#[derive(Debug, Clone)]
pub struct Fitness {
    pub disk: Arc<DiskMonitor>,
    pub gate: SyncGate,
    pub contact: Arc<LeaderContact>,
    pub timing: RaftTiming,
}

impl Fitness {
    pub fn unfit_reason(&self) -> Option<Unfit> {
        if self.disk.check_free_space().is_err() {
            Some(Unfit::DiskFull)
        } else if self.contact.is_stalled() {
            Some(Unfit::ControllerStalled)
        } else if self.contact.is_controller_cut_off() {
            Some(Unfit::ControllerCutOff)
        } else if self.disk.is_slow() {
            Some(Unfit::DiskSlow)
        } else {
            let waits = self.gate.waited_for_sync() >= self.timing.lease * SLOW_SYNC_LEASES;
            waits.then_some(Unfit::DiskHesitates)
        }
    }
}
