//! Monitors the free space and the speed of the disk. Writes are refused before the disk is full, to leave space for
//! Raft's own writes. If the disk fills up anyway, the supervisor waits for free space.
//!
//! ```text
//!   enough room --> create the reserve file, which holds space that no other process can fill
//!   disk full until the processes that filled it have stopped --> release the reserve file, so that writes continue
//! ```

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::kv::KvError;
use crate::reserve_file::ReserveFile;

/// How often the free space is checked.
pub const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A log sync that takes longer is slow.
const SLOW_SYNC_THRESHOLD: Duration = Duration::from_secs(1);
/// A single slow sync is harmless. The disk counts as slow after this many in a row.
const MIN_SLOW_SYNCS: u32 = 3;

/// The size of the reserve file as a multiple of the reserve.
const RESERVE_FILE_FACTOR: u64 = 2;
/// The reserve file takes at most 1/N of the disk. On a small disk, the reserve shrinks too.
const DISK_SHARE_DIVISOR: u64 = 8;
/// A reserve file below 1/N of the desired size is not created: on such a small disk, writes are refused sooner
/// instead.
const MIN_SIZE_DIVISOR: u64 = 4;
/// A disk with less free space than this counts as full.
const MIN_FREE_BYTES: u64 = 1 << 20;
/// How long the disk must be full before the reserve file is released. VMs with disk images on this disk stop at their
/// first failed write. If the space were released sooner, they would fill it.
const RESERVE_RELEASE_DELAY: Duration = Duration::from_millis(1500);
/// How long to wait before the reserve file is created again after it was released or could not be created.
const RESERVE_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Whether an error was caused by a full disk. openraft keeps only the text of a cause.
pub fn says_disk_full(error: &str) -> bool {
    error.contains("No space left")
}

/// The free space on the disk of a directory, as of the last check, and the speed of its syncs.
#[derive(Debug)]
pub struct DiskMonitor {
    directory: PathBuf,
    reserve: u64,
    space: Mutex<DiskSpace>,
    reserve_file: ReserveFile,
    /// Locked while the reserve file is created, which may take seconds.
    shortage: Mutex<SpaceShortage>,
    /// A write has failed, and the reserve file has not been released since.
    write_failed: AtomicBool,
    /// How many of the last syncs were slow, in a row.
    slow_syncs: AtomicU32,
}

#[derive(Debug, Clone, Copy)]
struct DiskSpace {
    /// Including the space that the reserve file holds.
    free: u64,
    needed: u64,
}

/// Used if the free space cannot be determined, which is no reason to refuse writes.
const UNKNOWN_SPACE: DiskSpace = DiskSpace {
    free: u64::MAX,
    needed: 0,
};

#[derive(Debug, Default)]
struct SpaceShortage {
    since: Option<Instant>,
    /// No reserve file is created before this time.
    retry_at: Option<Instant>,
}

impl DiskMonitor {
    pub fn new(directory: &Path, reserve: u64) -> Self {
        let monitor = Self {
            directory: directory.to_owned(),
            reserve,
            space: Mutex::new(UNKNOWN_SPACE),
            reserve_file: ReserveFile::new(directory),
            shortage: Mutex::default(),
            write_failed: AtomicBool::new(false),
            slow_syncs: AtomicU32::new(0),
        };
        if let Some((free, total)) = monitor.measure_space() {
            let held = monitor.reserve_file.reserved_bytes().unwrap_or(0);
            monitor.set_space(free.saturating_add(held), total);
        }
        monitor
    }

    /// Checks the free space, and creates or releases the reserve file. Writing that file may take long, so this must
    /// not run on a thread that others wait for.
    pub fn poll_space(&self) {
        match self.measure_space() {
            Some((free, total)) => self.record_space(free, total, Instant::now()),
            None => *self.space.lock() = UNKNOWN_SPACE,
        }
    }

    /// The free space and the size of the disk.
    fn measure_space(&self) -> Option<(u64, u64)> {
        let stat = rustix::fs::statvfs(&self.directory).ok()?;
        Some((stat.f_bavail * stat.f_frsize, stat.f_blocks * stat.f_frsize))
    }

    fn set_space(&self, free: u64, total: u64) {
        let needed = match self.reserve_file_size(total) {
            0 => self.reserve,
            size => size / RESERVE_FILE_FACTOR,
        };
        *self.space.lock() = DiskSpace { free, needed };
    }

    /// The size of the reserve file; 0 if the disk is too small for one.
    fn reserve_file_size(&self, total: u64) -> u64 {
        let desired = self.reserve * RESERVE_FILE_FACTOR;
        let size = desired.min(total / DISK_SHARE_DIVISOR);
        if size >= desired / MIN_SIZE_DIVISOR { size } else { 0 }
    }

    fn record_space(&self, free: u64, total: u64, now: Instant) {
        let mut shortage = self.shortage.lock();
        let held = self.reserve_file.reserved_bytes();
        if held.is_none() {
            self.write_failed.store(false, Ordering::Relaxed);
        }
        let is_short = free < MIN_FREE_BYTES || self.write_failed.load(Ordering::Relaxed);
        // The reserved space is not usable until it is released.
        let usable = if is_short { 0 } else { held.unwrap_or(0) };
        self.set_space(free.saturating_add(usable), total);
        shortage.since = is_short.then(|| shortage.since.unwrap_or(now));
        let is_lasting = shortage
            .since
            .is_some_and(|since| now.duration_since(since) >= RESERVE_RELEASE_DELAY);
        let may_allocate = shortage.retry_at.is_none_or(|until| now >= until);
        let size = self.reserve_file_size(total);
        if held.is_some() && is_lasting {
            self.release_reserve();
            shortage.retry_at = Some(now + RESERVE_RETRY_DELAY);
        } else if held.is_none()
            && may_allocate
            && size > 0
            && free >= 2 * size
            && let Err(error) = self.reserve_file.allocate(size)
        {
            tracing::warn!(directory = %self.directory.display(), %error, "failed to reserve disk space for the store");
            shortage.retry_at = Some(now + RESERVE_RETRY_DELAY);
        }
    }

    fn release_reserve(&self) {
        let directory = self.directory.display();
        match self.reserve_file.release() {
            Ok(()) => tracing::warn!(%directory, "the disk is full: releasing the store's reserved space"),
            Err(error) => {
                tracing::warn!(%directory, %error, "the disk is full and the reserved space could not be released")
            }
        }
        self.write_failed.store(false, Ordering::Relaxed);
    }

    /// Records that a write failed for lack of space, however much seems to be free.
    pub fn record_failed_write(&self) {
        self.write_failed.store(true, Ordering::Relaxed);
    }

    /// Whether failed writes may be retried.
    pub fn has_space_again(&self) -> bool {
        !self.write_failed.load(Ordering::Relaxed) && self.check_free_space().is_ok()
    }

    /// Records the duration of a log sync.
    pub fn record_sync(&self, took: Duration) {
        if took < SLOW_SYNC_THRESHOLD {
            self.slow_syncs.store(0, Ordering::Relaxed);
        } else {
            self.slow_syncs.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Whether the last syncs were all slow. A sync that hangs is not seen here, but by [`crate::raft::fitness`].
    pub fn is_slow(&self) -> bool {
        self.slow_syncs.load(Ordering::Relaxed) >= MIN_SLOW_SYNCS
    }

    /// Whether a write may be accepted.
    pub fn check_free_space(&self) -> Result<(), KvError> {
        let DiskSpace { free, needed } = *self.space.lock();
        if free >= needed {
            return Ok(());
        }
        Err(KvError::DiskFull {
            reason: format!(
                "{} has {} MiB free, {} MiB are reserved",
                self.directory.display(),
                free >> 20,
                needed >> 20
            ),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RESERVE: u64 = 1 << 20;
    const RESERVE_FILE: u64 = RESERVE * RESERVE_FILE_FACTOR;
    const LARGE: u64 = 1 << 40;

    #[test]
    fn room_is_kept_for_the_store_and_used_when_others_have_filled_the_disk() {
        let directory = tempfile::tempdir().unwrap();
        let monitor = DiskMonitor::new(directory.path(), RESERVE);
        let now = Instant::now();
        monitor.record_space(LARGE, LARGE, now);
        assert_eq!(monitor.reserve_file.reserved_bytes(), Some(RESERVE_FILE));

        monitor.record_space(MIN_FREE_BYTES, LARGE, now);
        assert!(monitor.check_free_space().is_ok() && monitor.reserve_file.reserved_bytes().is_some());
        monitor.record_space(0, LARGE, now);
        assert!(monitor.check_free_space().is_err() && monitor.reserve_file.reserved_bytes().is_some());
        // It is released only after the processes that filled the disk have stopped.
        monitor.record_space(0, LARGE, now + RESERVE_RELEASE_DELAY / 2);
        assert!(monitor.reserve_file.reserved_bytes().is_some());
        let given_back = now + RESERVE_RELEASE_DELAY;
        monitor.record_space(0, LARGE, given_back);
        assert_eq!(monitor.reserve_file.reserved_bytes(), None);
        monitor.record_space(RESERVE_FILE, LARGE, given_back);
        assert!(monitor.check_free_space().is_ok());
        monitor.record_space(RESERVE - 1, LARGE, given_back);
        assert!(monitor.check_free_space().is_err());

        monitor.record_space(LARGE, LARGE, given_back);
        assert_eq!(monitor.reserve_file.reserved_bytes(), None, "it was used a moment ago");
        monitor.record_space(LARGE, LARGE, given_back + RESERVE_RETRY_DELAY);
        assert_eq!(monitor.reserve_file.reserved_bytes(), Some(RESERVE_FILE));
    }

    #[test]
    fn the_room_kept_is_used_when_a_write_fails_though_the_disk_does_not_look_full() {
        let directory = tempfile::tempdir().unwrap();
        let monitor = DiskMonitor::new(directory.path(), RESERVE);
        let now = Instant::now();
        monitor.record_space(LARGE, LARGE, now);
        monitor.record_failed_write();
        monitor.record_space(2 * MIN_FREE_BYTES, LARGE, now);
        assert!(!monitor.has_space_again() && monitor.reserve_file.reserved_bytes().is_some());
        monitor.record_space(2 * MIN_FREE_BYTES, LARGE, now + RESERVE_RELEASE_DELAY);
        assert!(monitor.has_space_again() && monitor.reserve_file.reserved_bytes().is_none());
        // There is nothing more to release: the next check decides.
        monitor.record_failed_write();
        monitor.record_space(2 * MIN_FREE_BYTES, LARGE, now + RESERVE_RELEASE_DELAY);
        assert!(monitor.has_space_again());
    }

    #[test]
    fn a_full_disk_is_known_by_the_text_of_its_error() {
        let error = std::fs::write("/dev/full", "data").unwrap_err();
        assert!(says_disk_full(&format!("cannot install a snapshot: {error}")));
        assert!(!says_disk_full(&std::fs::write("/", "data").unwrap_err().to_string()));
    }

    #[test]
    fn a_small_disk_keeps_a_part_of_its_room() {
        let directory = tempfile::tempdir().unwrap();
        let monitor = DiskMonitor::new(directory.path(), RESERVE);
        let small = RESERVE_FILE * DISK_SHARE_DIVISOR / 4;
        monitor.record_space(small, small, Instant::now());
        assert_eq!(monitor.reserve_file.reserved_bytes(), Some(RESERVE_FILE / 4));
        // The released space is enough to continue.
        monitor.record_space(RESERVE_FILE / 4, small, Instant::now());
        assert!(monitor.check_free_space().is_ok());
        // An even smaller disk gets no reserve file and refuses writes sooner.
        let directory = tempfile::tempdir().unwrap();
        let monitor = DiskMonitor::new(directory.path(), RESERVE);
        monitor.record_space(small - 8, small - 8, Instant::now());
        assert_eq!(monitor.reserve_file.reserved_bytes(), None);
        monitor.record_space(RESERVE - 1, small - 8, Instant::now());
        assert!(monitor.check_free_space().is_err());
    }

    #[test]
    fn a_disk_is_slow_when_several_syncs_in_a_row_are() {
        let check = |took_ms: &[u64], expected: bool| {
            let monitor = DiskMonitor::new(Path::new("."), 0);
            took_ms
                .iter()
                .for_each(|ms| monitor.record_sync(Duration::from_millis(*ms)));
            assert_eq!(monitor.is_slow(), expected, "{took_ms:?}");
        };
        check(&[], false);
        check(&[999, 999, 999], false);
        check(&[20_000], false);
        check(&[2100, 1000, 1000], true);
        check(&[2100, 1000, 5, 1000], false);
    }
}
