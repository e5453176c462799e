//! A shutdown of this host that cannot be stored, because there is no quorum.

use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use super::vms::News;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone)]
pub struct LocalDeparture(pub(super) mpsc::Sender<News>);

impl LocalDeparture {
    /// Has the guests power off by then. Returns how many still execute; `None` if the host agent does not answer.
    pub async fn request(&self, until_ms: u64) -> Option<usize> {
        let (executing, answer) = oneshot::channel();
        let asked = async {
            self.0.send(News::Departs { until_ms, executing }).await.ok()?;
            answer.await.ok()
        };
        tokio::time::timeout(ANSWER_TIMEOUT, asked).await.ok()?
    }
}
