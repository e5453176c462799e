//! Limits how many VMs a host prepares and launches at a time. The others wait in the order of their priority, and VMs
//! of the same priority in the order in which they came.
//!
//! Must never: lose a permit, also if the task that waits for it is dropped.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::watch;

/// The priority of a VM, and the number of its arrival.
type Ticket = (Reverse<u8>, u64);

#[derive(Debug)]
struct Queue {
    free: usize,
    waiting: BTreeSet<Ticket>,
}

impl Queue {
    fn admit_waiting(&mut self) {
        while self.free > 0 && self.waiting.pop_first().is_some() {
            self.free -= 1;
        }
    }
}

#[derive(Debug)]
pub struct LaunchPermits {
    queue: watch::Sender<Queue>,
    arrivals: AtomicU64,
}

/// Goes to the next VM when it is dropped.
#[derive(Debug)]
pub struct LaunchPermit<'a> {
    queue: &'a watch::Sender<Queue>,
    ticket: Ticket,
}

impl LaunchPermits {
    pub fn new(free: usize) -> Self {
        let waiting = BTreeSet::new();
        Self {
            queue: watch::Sender::new(Queue { free, waiting }),
            arrivals: AtomicU64::new(0),
        }
    }

    pub async fn acquire(&self, priority: u8) -> LaunchPermit<'_> {
        let ticket = (Reverse(priority), self.arrivals.fetch_add(1, Ordering::Relaxed));
        self.queue.send_modify(|queue| {
            queue.waiting.insert(ticket);
            queue.admit_waiting();
        });
        // It exists during the wait, so that a cancelled task leaves the queue.
        let permit = LaunchPermit {
            queue: &self.queue,
            ticket,
        };
        let mut changes = self.queue.subscribe();
        // The sender outlives this call.
        let _ = changes.wait_for(|queue| !queue.waiting.contains(&ticket)).await;
        permit
    }
}

impl Drop for LaunchPermit<'_> {
    fn drop(&mut self) {
        let ticket = self.ticket;
        self.queue.send_modify(|queue| {
            if !queue.waiting.remove(&ticket) {
                queue.free += 1;
                queue.admit_waiting();
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn the_highest_priority_goes_first_and_then_the_one_that_came_first() {
        let permits = LaunchPermits::new(1);
        let mut held = permits.acquire(0).await;
        let mut waiting = [100, 50, 200, 100].map(|priority| Box::pin(permits.acquire(priority)));
        for waiter in &mut waiting {
            assert!(waiter.as_mut().now_or_never().is_none());
        }
        for next in [2, 0, 3, 1] {
            drop(held);
            held = waiting[next].as_mut().now_or_never().unwrap();
        }
        assert!(permits.acquire(255).now_or_never().is_none());
        drop(held);
    }

    #[tokio::test]
    async fn a_cancelled_wait_neither_loses_a_permit_nor_adds_one() {
        let permits = LaunchPermits::new(1);
        let held = permits.acquire(0).await;
        assert!(permits.acquire(0).now_or_never().is_none());
        let mut admitted = Box::pin(permits.acquire(0));
        assert!(admitted.as_mut().now_or_never().is_none());
        drop(held);
        drop(admitted);
        let _held = permits.acquire(0).now_or_never().unwrap();
        assert!(permits.acquire(0).now_or_never().is_none());
    }
}
