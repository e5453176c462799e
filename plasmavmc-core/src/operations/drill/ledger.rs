//! The file by which a host shows that its disk keeps what it has flushed. No replica or resync touches it.
//!
//! Write N fills slot N modulo [`SLOTS`] with that number. The host may have written more than its caller has heard of,
//! and its last write may be torn, so a slot is only wrong if a part of it is older than it should be.
//!
//! The upper half of a number stands for the drill, because a lying disk can bring back the file of an earlier one.

pub const SLOTS: u64 = 256;
pub const BLOCK_BYTES: usize = 4096;

/// The numbers of the writes of one drill.
pub fn numbers(drill: u32) -> impl Iterator<Item = u64> {
    (1..=u32::MAX).map(move |count| (u64::from(drill) << 32) + u64::from(count))
}

/// The offset and the content of a write.
pub fn block(number: u64) -> (u64, Vec<u8>) {
    (
        number % SLOTS * BLOCK_BYTES as u64,
        number.to_le_bytes().repeat(BLOCK_BYTES / 8),
    )
}

/// How many of the writes up to `flushed` can be checked, and how many of them the file lacks.
pub fn count_lost(file: &[u8], flushed: u64) -> (usize, usize) {
    let drill = flushed >> 32;
    let numbers = flushed.saturating_sub(SLOTS).max(drill << 32) + 1..=flushed;
    let is_kept = |number: &u64| {
        let slot = file.as_chunks::<BLOCK_BYTES>().0.get((number % SLOTS) as usize);
        let is_recent = |word: u64| word >> 32 == drill && word >= *number && word % SLOTS == number % SLOTS;
        slot.is_some_and(|slot| slot.as_chunks().0.iter().all(|it| is_recent(u64::from_le_bytes(*it))))
    };
    (numbers.clone().count(), numbers.filter(|it| !is_kept(it)).count())
}
