//! Starts tasks with boxed futures.
//!
//! tokio compiles about 200 functions for each type of future that is spawned. Boxed, all futures with the same output
//! share them, at the price of one allocation for each task.

use futures::future::BoxFuture;
use tokio::sync::watch;
use tokio::task::JoinHandle;

pub fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(boxed(work))
}

/// For tasks that a tracker, a set or another runtime spawns.
pub fn boxed<'a, T>(work: impl Future<Output = T> + Send + 'a) -> BoxFuture<'a, T> {
    Box::pin(work)
}

/// Wakes the tasks that watch a value only if it is new.
pub fn send_if_changed<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|known| std::mem::replace(known, value) != *known);
}
