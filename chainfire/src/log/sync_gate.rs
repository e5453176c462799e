//! Keeps the applied state from getting ahead of this member's disk.
//!
//! openraft does not wait for an append to be synced. It replicates the entries meanwhile, and applies them as soon as a
//! quorum has them, which need not include this member. Here they are applied only after this disk has them, too. So
//! the applied position is one that this member can promise to have (see [`crate::raft::rollback`]), and a crash leaves
//! no applied entry beyond the end of the log.
//!
//! What must never happen: the unsynced end grows without bound. The sync thread and the appending tasks share a queue,
//! and if it were full, each would wait for the other.
//!
//! The waits here have no deadline, because nothing can take back a write that the disk has not finished. Instead,
//! [`crate::raft::fitness`] reports a wait that lasts, and the leader gives way.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch;

/// The maximum amount of unsynced data before an append waits for the disk.
const MAX_UNSYNCED_BYTES: usize = 8 * 1024 * 1024;

/// The end of the log that may already be replicated but is not yet synced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
struct UnsyncedTail {
    first: Option<u64>,
    last: u64,
    bytes: usize,
    /// Since when entries have waited without any of them being synced.
    waiting_since: Option<Instant>,
    /// A sync failed, so the unsynced entries stay unsynced.
    has_failed: bool,
}

impl UnsyncedTail {
    fn contains_index(&self, index: u64) -> bool {
        self.first.is_some_and(|first| index >= first)
    }
}

/// Blocks tasks that must not be ahead of this member's disk. Clones share their state.
#[derive(Debug, Clone)]
pub struct SyncGate {
    unsynced: Arc<watch::Sender<UnsyncedTail>>,
}

impl Default for SyncGate {
    fn default() -> Self {
        Self {
            unsynced: Arc::new(watch::Sender::new(UnsyncedTail::default())),
        }
    }
}

impl SyncGate {
    /// Waits until the entry is synced. Fails if its sync failed.
    pub async fn wait_until_synced(&self, index: u64) -> io::Result<()> {
        if self.is_synced(index) {
            return Ok(());
        }
        let mut receiver = self.unsynced.subscribe();
        let ended = receiver
            .wait_for(|unsynced| !unsynced.contains_index(index) || unsynced.has_failed)
            .await
            .map_err(io::Error::other)?;
        if ended.contains_index(index) {
            Err(io::Error::other(format!("entry {index} was not synced")))
        } else {
            Ok(())
        }
    }

    pub fn is_synced(&self, index: u64) -> bool {
        !self.unsynced.borrow().contains_index(index)
    }

    /// How long the disk has synced none of the entries that wait for it.
    pub fn waited_for_sync(&self) -> Duration {
        let since = self.unsynced.borrow().waiting_since;
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Records entries that are about to be appended. Waits while too much is unsynced. Appends must not overlap.
    pub(crate) async fn track_unsynced(&self, first: u64, last: u64, bytes: usize) -> io::Result<PendingSync> {
        let has_room = |it: &UnsyncedTail| it.has_failed || it.bytes == 0 || it.bytes + bytes <= MAX_UNSYNCED_BYTES;
        let mut receiver = self.unsynced.subscribe();
        if receiver.wait_for(has_room).await.map_err(io::Error::other)?.has_failed {
            return Err(io::Error::other("an earlier entry was not synced"));
        }
        self.unsynced.send_modify(|unsynced| {
            unsynced.first.get_or_insert(first);
            unsynced.waiting_since.get_or_insert_with(Instant::now);
            unsynced.last = last;
            unsynced.bytes += bytes;
        });
        let gate = self.clone();
        Ok(PendingSync { gate, last, bytes })
    }
}

/// The pending sync of an append. If this is dropped before the sync is confirmed, the sync counts as failed.
#[derive(Debug)]
pub struct PendingSync {
    gate: SyncGate,
    last: u64,
    bytes: usize,
}

impl PendingSync {
    /// Confirms that all entries up to the last of these are synced.
    pub(crate) fn confirm(mut self) {
        let bytes = std::mem::take(&mut self.bytes);
        let last = self.last;
        self.gate.unsynced.send_modify(|unsynced| {
            unsynced.bytes -= bytes;
            unsynced.first = (unsynced.last > last).then_some(last + 1);
            unsynced.waiting_since = unsynced.first.map(|_| Instant::now());
        });
    }
}

impl Drop for PendingSync {
    fn drop(&mut self) {
        if self.bytes > 0 {
            self.gate.unsynced.send_modify(|unsynced| unsynced.has_failed = true);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    fn is_waiting(gate: &SyncGate, index: u64) -> bool {
        gate.wait_until_synced(index).now_or_never().is_none()
    }

    /// `None`: it has to wait.
    fn track(gate: &SyncGate, first: u64, last: u64, bytes: usize) -> Option<PendingSync> {
        gate.track_unsynced(first, last, bytes)
            .now_or_never()
            .map(Result::unwrap)
    }

    #[test]
    fn what_was_never_appended_is_synced() {
        let gate = SyncGate::default();
        assert!(!is_waiting(&gate, 7));
        let _debt = track(&gate, 5, 6, 10).unwrap();
        assert!(!is_waiting(&gate, 4));
        assert!(is_waiting(&gate, 5));
        assert!(is_waiting(&gate, 6));
    }

    #[test]
    fn syncs_open_the_gate_in_order() {
        let gate = SyncGate::default();
        let first = track(&gate, 5, 6, 10).unwrap();
        let second = track(&gate, 7, 9, 10).unwrap();
        first.confirm();
        assert!(!is_waiting(&gate, 6));
        assert!(is_waiting(&gate, 7));
        assert!(gate.unsynced.borrow().waiting_since.is_some());
        second.confirm();
        assert_eq!(gate.waited_for_sync(), Duration::ZERO);
        assert!(!is_waiting(&gate, 9));
        assert!(gate.is_synced(9));
    }

    #[test]
    fn a_failed_sync_is_told_to_those_who_wait_and_nothing_is_appended_after_it() {
        let gate = SyncGate::default();
        let first = track(&gate, 5, 6, 10).unwrap();
        let second = track(&gate, 7, 9, 10).unwrap();
        first.confirm();
        drop(second);
        assert!(gate.wait_until_synced(6).now_or_never().unwrap().is_ok());
        let error = gate.wait_until_synced(8).now_or_never().unwrap().unwrap_err();
        assert!(error.to_string().contains("entry 8"), "{error}");
        assert!(gate.track_unsynced(10, 10, 1).now_or_never().unwrap().is_err());
    }

    #[test]
    fn the_unsynced_end_is_bounded() {
        let gate = SyncGate::default();
        let debt = track(&gate, 1, 1, MAX_UNSYNCED_BYTES + 1).unwrap();
        assert!(track(&gate, 2, 2, 1).is_none());
        debt.confirm();
        assert!(track(&gate, 2, 2, 1).is_some());
    }
}
