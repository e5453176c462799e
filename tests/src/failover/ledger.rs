//! Reads what a guest writes to its disk: proof from the guest itself that it runs only once.
//!
//! The micro guest (`count-disk`) writes a counter and its boot id to one sector, synced, ten times a second. Two
//! guests on one disk would overwrite each other in turn. A guest that resumed after another one had taken over would
//! write an old boot id or a smaller counter.
//!
//! Must never: miss a write by an earlier boot.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;

const SECTOR_BYTES: usize = 512;
/// The read interval: much shorter than the guest's write interval.
const READ_INTERVAL: Duration = Duration::from_millis(20);

/// One write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LedgerEntry {
    pub boot: String,
    pub count: u64,
}

impl LedgerEntry {
    /// Parses `count 17 boot 0a1b...`, padded with blanks. `None` if no guest has written yet.
    fn parse(sector: &[u8]) -> Option<Self> {
        let text = std::str::from_utf8(sector).ok()?;
        let mut words = text.split_ascii_whitespace();
        let (Some("count"), Some(count), Some("boot"), Some(boot)) =
            (words.next(), words.next(), words.next(), words.next())
        else {
            return None;
        };
        Some(Self {
            boot: boot.to_owned(),
            count: count.parse().ok()?,
        })
    }
}

/// Everything that was read: the last write of each boot, in the order of the boots.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Ledger {
    pub boots: Vec<LedgerEntry>,
    pub faults: Vec<String>,
}

impl Ledger {
    fn add(&mut self, entry: LedgerEntry) {
        match self.boots.iter().rposition(|known| known.boot == entry.boot) {
            None => self.boots.push(entry),
            Some(at) if at + 1 < self.boots.len() => self.faults.push(format!("an earlier guest writes: {entry:?}")),
            Some(at) => {
                let known = &mut self.boots[at];
                if entry.count < known.count {
                    self.faults
                        .push(format!("it went back from {} to {entry:?}", known.count));
                }
                *known = entry;
            }
        }
    }

    pub fn newest(&self) -> Option<&LedgerEntry> {
        self.boots.last()
    }
}

/// Reads a disk repeatedly until it is dropped.
#[derive(Debug)]
pub struct LedgerReader {
    shared: Arc<(AtomicBool, Mutex<Ledger>)>,
    thread: Option<JoinHandle<()>>,
}

impl LedgerReader {
    /// Reads the raw image in this file.
    pub fn start(image: &Path) -> Self {
        let shared = Arc::<(AtomicBool, Mutex<Ledger>)>::default();
        let (theirs, image) = (Arc::clone(&shared), image.to_owned());
        let reading = std::thread::Builder::new().name("ledger".to_owned());
        let thread = reading.spawn(move || poll_disk(&theirs, &image)).ok();
        Self { shared, thread }
    }

    pub fn ledger(&self) -> Ledger {
        self.shared.1.lock().clone()
    }
}

impl Drop for LedgerReader {
    fn drop(&mut self) {
        self.shared.0.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // The thread ends after its next read.
            let _ = thread.join();
        }
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "it samples: a thread of its own that waits for nothing but its turn"
)]
fn poll_disk((stop, ledger): &(AtomicBool, Mutex<Ledger>), image: &PathBuf) {
    while !stop.load(Ordering::Relaxed) {
        let mut sector = [0; SECTOR_BYTES];
        let file = std::fs::File::open(image);
        let is_read = file.and_then(|file| std::os::unix::fs::FileExt::read_exact_at(&file, &mut sector, 0));
        if is_read.is_ok()
            && let Some(entry) = LedgerEntry::parse(&sector)
        {
            ledger.lock().add(entry);
        }
        std::thread::sleep(READ_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ledger(writes: &[(&str, u64)]) -> Ledger {
        let mut ledger = Ledger::default();
        for (boot, count) in writes {
            let text = format!("{:<511}\n", format!("count {count} boot {boot}"));
            ledger.add(LedgerEntry::parse(text.as_bytes()).unwrap());
        }
        ledger
    }

    #[test]
    fn what_goes_on_is_right_and_what_comes_back_is_not() {
        let check = |writes: &[(&str, u64)], faults: usize| {
            assert_eq!(ledger(writes).faults.len(), faults, "{writes:?}");
        };
        check(&[("a", 0), ("a", 0), ("a", 7), ("b", 0), ("b", 1)], 0);
        check(&[("a", 7), ("a", 6)], 1);
        check(&[("a", 7), ("b", 0), ("a", 8)], 1);
        check(&[("a", 7), ("b", 0), ("a", 8), ("b", 1), ("a", 9)], 2);
        assert_eq!(ledger(&[("a", 7), ("b", 3)]).newest().unwrap().count, 3);
    }

    #[test]
    fn a_disk_that_nobody_wrote_to_says_nothing() {
        assert_eq!(LedgerEntry::parse(&[0; SECTOR_BYTES]), None);
        assert_eq!(LedgerEntry::parse(b"count x boot y"), None);
        assert_eq!(LedgerEntry::parse(&[0xff; SECTOR_BYTES]), None);
    }
}
