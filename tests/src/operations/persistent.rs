//! A client that retries until it gets an answer, and restarts the server when it has died.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use parking_lot::Mutex;
use tonic::Status;

use crate::lab::cluster::{Client, LoopbackCluster, Node, is_outcome_unknown};

const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub struct RetryingClient<'a> {
    cluster: &'a LoopbackCluster,
    node: &'a Node,
    client: Client,
    is_quick: bool,
    /// The current step, and the step in which the server died.
    step: Mutex<(&'static str, Option<&'static str>)>,
}

impl<'a> RetryingClient<'a> {
    pub fn new(cluster: &'a LoopbackCluster, node: &'a Node, is_quick: bool) -> Result<Self> {
        Ok(Self {
            cluster,
            node,
            client: node.client()?,
            is_quick,
            step: Mutex::new(("start", None)),
        })
    }

    pub fn begin_step(&self, step: &'static str) {
        self.step.lock().0 = step;
    }

    pub fn is_quick(&self) -> bool {
        self.is_quick
    }

    /// Whether the rest of a lifecycle can be skipped.
    pub fn can_skip_rest(&self) -> bool {
        self.is_quick && self.crash_step().is_some()
    }

    /// The step in which the server died.
    pub fn crash_step(&self) -> Option<&'static str> {
        self.step.lock().1
    }

    /// Repeats the call until there is an answer; a refusal is an answer.
    pub async fn call<T>(&self, mut call: impl AsyncFnMut(Client) -> Result<T, Status>) -> Result<Result<T, Status>> {
        let begun = Instant::now();
        loop {
            let answer = call(self.client.clone()).await;
            self.restart_dead_server()?;
            match answer {
                Err(status) if is_outcome_unknown(&status) => {
                    if begun.elapsed() > RETRY_TIMEOUT {
                        bail!("no answer within {RETRY_TIMEOUT:?}: {status}");
                    }
                }
                answer => return Ok(answer),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Restarts the server if the failpoint has killed it. This happens only once, since the failpoint is not armed
    /// again.
    pub fn restart_dead_server(&self) -> Result<()> {
        let Some(end) = self.node.unexpected_exit() else {
            return Ok(());
        };
        let mut step = self.step.lock();
        if step.1.is_some() {
            bail!("the server died unarmed: {end}");
        }
        step.1 = Some(step.0);
        self.cluster.restart_node(self.node, &[])?;
        Ok(())
    }
}
