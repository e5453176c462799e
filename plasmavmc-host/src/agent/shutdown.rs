//! A shutdown of this host that cannot be stored, because there is no quorum.

use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use super::vms::HostEvent;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone)]
pub struct LocalShutdown(pub(super) mpsc::Sender<HostEvent>);

impl LocalShutdown {
    /// Asks the guests to power off by `until_ms`. Returns how many are still running; `None` if the host agent does
    /// not respond.
    pub async fn request(&self, until_ms: u64) -> Option<usize> {
        let (executing, answer) = oneshot::channel();
        let request = async {
            self.0
                .send(HostEvent::HostShutdown { until_ms, executing })
                .await
                .ok()?;
            answer.await.ok()
        };
        tokio::time::timeout(RESPONSE_TIMEOUT, request).await.ok()?
    }
}
