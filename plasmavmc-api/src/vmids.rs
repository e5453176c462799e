//! Chooses the vmid of a new VM: the lowest free one from 100, unless concurrent creations want the same.
//!
//! Creations on this server reserve their numbers, so they never collide with each other. Those on other servers may
//! collide: then the store refuses the write, and the next attempt picks a random number from a growing window.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use plasmavmc_core::view::Stored;
use plasmavmc_types::{VmId, VmNumber};

/// The first number that is assigned automatically; lower ones must be requested.
const FIRST_AUTO_VMID: u32 = 100;
/// How many more free numbers each further attempt chooses from.
const SPREAD_PER_RETRY: usize = 16;

/// The numbers of creations that are running on this server.
#[derive(Debug, Clone, Default)]
pub struct VmidAllocator {
    reserved: Arc<Mutex<BTreeSet<VmNumber>>>,
}

/// A number that is reserved for one creation on this server.
#[derive(Debug)]
pub struct VmidReservation {
    number: VmNumber,
    reserved: Arc<Mutex<BTreeSet<VmNumber>>>,
}

impl VmidReservation {
    pub fn get(&self) -> VmNumber {
        self.number
    }
}

impl Drop for VmidReservation {
    fn drop(&mut self) {
        self.reserved.lock().remove(&self.number);
    }
}

impl VmidAllocator {
    /// Reserves a free number for attempt `tries`; `None` if all are taken. `chance` chooses among equals.
    pub fn reserve(
        &self,
        taken: &BTreeMap<VmNumber, Stored<VmId>>,
        tries: u32,
        chance: u32,
    ) -> Option<VmidReservation> {
        let mut reserved = self.reserved.lock();
        let window = 1 + SPREAD_PER_RETRY * usize::try_from(tries).unwrap_or(0);
        let is_free = |number: &VmNumber| !taken.contains_key(number) && !reserved.contains(number);
        let free: Vec<VmNumber> = (FIRST_AUTO_VMID..=VmNumber::MAX)
            .filter_map(|number| VmNumber::new(number).ok())
            .filter(is_free)
            .take(window)
            .collect();
        let at = usize::try_from(chance).unwrap_or(0) % free.len().max(1);
        let number = *free.get(at)?;
        reserved.insert(number);
        Some(VmidReservation {
            number,
            reserved: Arc::clone(&self.reserved),
        })
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    fn taken(numbers: &[u32]) -> BTreeMap<VmNumber, Stored<VmId>> {
        let id = VmId::from_uuid(Uuid::from_u128(1));
        let numbers = numbers.iter().map(|number| VmNumber::new(*number).unwrap());
        numbers.map(|number| (number, Stored::new(id, 1))).collect()
    }

    #[test]
    fn the_lowest_free_number_is_allotted() {
        let numbers = VmidAllocator::default();
        for (in_use, expected) in [(vec![], 100), (vec![100, 101, 103], 102), (vec![7, 200], 100)] {
            let reserved = numbers.reserve(&taken(&in_use), 0, 5).unwrap();
            assert_eq!(reserved.get().get(), expected);
        }
    }

    #[test]
    fn what_is_held_here_is_not_given_twice() {
        let numbers = VmidAllocator::default();
        let first = numbers.reserve(&taken(&[]), 0, 0).unwrap();
        let second = numbers.reserve(&taken(&[]), 0, 0).unwrap();
        assert_eq!((first.get().get(), second.get().get()), (100, 101));
        drop(first);
        assert_eq!(numbers.reserve(&taken(&[]), 0, 0).unwrap().get().get(), 100);
    }

    #[test]
    fn later_tries_spread() {
        let numbers = VmidAllocator::default();
        let chosen: BTreeSet<u32> = (0..64)
            .map(|chance| numbers.reserve(&taken(&[]), 2, chance).unwrap().get().get())
            .collect();
        assert_eq!(chosen, (100..133).collect());
    }
}
