//! A client that retries until it gets an answer, and restarts the server when it has died.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use parking_lot::Mutex;
use tonic::{Code, Status};

use crate::lab::cluster::{Client, LoopbackCluster, Node};

const PATIENCE: Duration = Duration::from_secs(120);
const AGAIN_AFTER: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub struct Persistent<'a> {
    cluster: &'a LoopbackCluster,
    node: &'a Node,
    client: Client,
    is_quick: bool,
    /// The current step, and the step in which the server died.
    step: Mutex<(&'static str, Option<&'static str>)>,
}

impl<'a> Persistent<'a> {
    pub fn new(cluster: &'a LoopbackCluster, node: &'a Node, is_quick: bool) -> Result<Self> {
        Ok(Self {
            cluster,
            node,
            client: node.client()?,
            is_quick,
            step: Mutex::new(("start", None)),
        })
    }

    pub fn begin(&self, step: &'static str) {
        self.step.lock().0 = step;
    }

    pub fn is_quick(&self) -> bool {
        self.is_quick
    }

    /// Whether the rest of a lifecycle can be skipped.
    pub fn has_seen_enough(&self) -> bool {
        self.is_quick && self.died_in().is_some()
    }

    /// The step in which the server died.
    pub fn died_in(&self) -> Option<&'static str> {
        self.step.lock().1
    }

    /// Repeats the call until there is an answer; a refusal is an answer.
    pub async fn call<T>(&self, mut call: impl AsyncFnMut(Client) -> Result<T, Status>) -> Result<Result<T, Status>> {
        let begun = Instant::now();
        loop {
            let answer = call(self.client.clone()).await;
            self.revive()?;
            match answer {
                Err(status) if is_no_answer(&status) => {
                    if begun.elapsed() > PATIENCE {
                        bail!("no answer within {PATIENCE:?}: {status}");
                    }
                }
                answer => return Ok(answer),
            }
            tokio::time::sleep(AGAIN_AFTER).await;
        }
    }

    /// Restarts the server if the failpoint has killed it. This happens only once, since the failpoint is not armed
    /// again.
    pub fn revive(&self) -> Result<()> {
        let Some(end) = self.node.unexpected_exit() else {
            return Ok(());
        };
        let mut step = self.step.lock();
        if step.1.is_some() {
            bail!("the server died unarmed: {end}");
        }
        step.1 = Some(step.0);
        self.cluster.restart(self.node, &[])?;
        Ok(())
    }
}

/// Errors that do not show whether the call was executed.
fn is_no_answer(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled | Code::Unknown
    )
}
