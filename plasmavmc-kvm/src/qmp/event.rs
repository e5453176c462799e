//! The events that QEMU sends.

use serde_json::Value;
use tokio::sync::broadcast;

/// An event. Kept in its raw form, because a QEMU newer than this code has other events and values.
#[derive(Debug, Clone, PartialEq)]
pub struct QmpEvent {
    pub name: String,
    /// An object; null if the event has no data.
    pub data: Value,
}

/// Why there is no next event.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EventsError {
    /// The stream continues afterwards. The subscriber has to query the state that the lost events reported.
    #[error("{missed} events were lost because they were not read in time; query the state again")]
    Lagged { missed: u64 },
    #[error("the QEMU monitor connection closed")]
    Closed,
}

/// A stream of events, from the moment of the subscription.
#[derive(Debug)]
pub struct QmpEvents {
    /// `None` if the connection had already ended.
    receiver: Option<broadcast::Receiver<QmpEvent>>,
}

impl QmpEvents {
    pub(super) fn new(receiver: Option<broadcast::Receiver<QmpEvent>>) -> Self {
        Self { receiver }
    }

    /// Whether an event of this name is among those that have arrived. It takes them, and does not wait.
    pub fn has_received(&mut self, name: &str) -> bool {
        let Some(receiver) = &mut self.receiver else {
            return false;
        };
        std::iter::from_fn(|| receiver.try_recv().ok()).any(|event| event.name == name)
    }

    /// The next event. Cancel-safe.
    pub async fn next(&mut self) -> Result<QmpEvent, EventsError> {
        let receiver = self.receiver.as_mut().ok_or(EventsError::Closed)?;
        receiver.recv().await.map_err(|error| match error {
            broadcast::error::RecvError::Lagged(missed) => EventsError::Lagged { missed },
            broadcast::error::RecvError::Closed => EventsError::Closed,
        })
    }
}
