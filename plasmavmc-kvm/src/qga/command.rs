//! The commands that consist of one request and one response.

use std::time::Duration;

use qapi::qga;
use serde_json::json;

use super::agent::QgaClient;
use super::error::QgaError;
use super::task::ExpectedReply;

impl QgaClient {
    /// Returns the agent's version and commands.
    pub async fn agent_info(&self, timeout: Duration) -> Result<qga::GuestAgentInfo, QgaError> {
        self.execute(&qga::guest_info {}, timeout).await
    }

    /// Stops all writes to the guest's file systems, and returns the number of frozen file systems. Thaw them soon: a
    /// frozen guest cannot do useful work.
    pub async fn freeze_filesystems(&self, timeout: Duration) -> Result<u64, QgaError> {
        let count = self.execute(&qga::guest_fsfreeze_freeze {}, timeout).await?;
        Ok(u64::try_from(count).unwrap_or(0))
    }

    pub async fn thaw_filesystems(&self, timeout: Duration) -> Result<u64, QgaError> {
        let count = self.execute(&qga::guest_fsfreeze_thaw {}, timeout).await?;
        Ok(u64::try_from(count).unwrap_or(0))
    }

    /// Sets the guest's clock: to a time since 1970, or to its hardware clock if `time` is `None`.
    pub async fn set_time(&self, time: Option<Duration>, timeout: Duration) -> Result<(), QgaError> {
        let nanoseconds = time.map(|time| i64::try_from(time.as_nanos())).transpose();
        let time = nanoseconds.map_err(|error| QgaError::BadArguments {
            command: "guest-set-time".to_owned(),
            problem: error.to_string(),
        })?;
        self.execute(&qga::guest_set_time { time }, timeout).await?;
        Ok(())
    }

    /// Asks the guest to shut down. The agent responds only if it refuses; a sync after the command shows whether it
    /// did, unless the shutdown is faster.
    pub async fn shutdown(&self, timeout: Duration) -> Result<(), QgaError> {
        let (arguments, expect) = (json!({ "mode": "powerdown" }), ExpectedReply::NothingUnlessRefused);
        match self.request("guest-shutdown", arguments, expect, timeout).await {
            // The shutdown may end the agent first. Only QEMU's events show whether the guest has shut down.
            Ok(_) | Err(QgaError::TimedOut { .. } | QgaError::Interrupted { .. }) => Ok(()),
            Err(error) => Err(error),
        }
    }
}
