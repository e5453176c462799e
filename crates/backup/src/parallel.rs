//! Does the same work for many items at once.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use parking_lot::Mutex;
use plasmavmc_backup_protocol::BackupError;

/// For small files, whose time is that of the round trips.
pub const ROUND_TRIP_THREADS: usize = 16;

/// For data, whose time is that of the processors, and which takes memory.
pub fn data_threads() -> usize {
    std::thread::available_parallelism().map_or(2, |cores| cores.get().clamp(2, 8))
}

/// Returns the results in the order of the items. It gives up at the first error.
pub fn try_map<T: Sync, R: Send>(
    items: &[T],
    threads: usize,
    work: impl Fn(&T) -> Result<R, BackupError> + Sync,
) -> Result<Vec<R>, BackupError> {
    let next = AtomicUsize::new(0);
    let has_failed = AtomicBool::new(false);
    let results = Mutex::new(Vec::with_capacity(items.len()));
    let take_items = || {
        while !has_failed.load(Ordering::Relaxed) {
            let position = next.fetch_add(1, Ordering::Relaxed);
            let Some(item) = items.get(position) else { break };
            let result = work(item);
            has_failed.fetch_or(result.is_err(), Ordering::Relaxed);
            results.lock().push((position, result));
        }
    };
    std::thread::scope(|scope| {
        for _ in 1..threads.min(items.len()) {
            // With fewer threads, it only takes longer.
            let _ = std::thread::Builder::new().spawn_scoped(scope, take_items);
        }
        take_items();
    });
    let mut results = results.into_inner();
    results.sort_by_key(|(position, _)| *position);
    results.into_iter().map(|(_, result)| result).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_are_worked_on_at_once_and_keep_their_order() {
        let items = Vec::from_iter(0..ROUND_TRIP_THREADS);
        let together = std::sync::Barrier::new(items.len());
        let same = try_map(&items, items.len(), |item| {
            together.wait();
            Ok(*item)
        });
        assert_eq!(same, Ok(items));
    }
}
