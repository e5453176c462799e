//! Receives the alerts of a cluster, beside its first host.

use std::sync::Arc;
use std::time::Duration;

use crate::lab::cluster::{NamespaceCluster, until};
use crate::snapshots::run_script;
use anyhow::Result;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;

pub struct Receiver {
    alerts: Arc<Mutex<Vec<String>>>,
    _task: AbortOnDropHandle<Result<()>>,
}

impl Receiver {
    /// Also makes it the webhook of the cluster.
    pub async fn start(cluster: &NamespaceCluster) -> Result<Self> {
        let address = cluster.lab()[0].address();
        let listener = cluster.lab()[0].run_in_netns(|| std::net::TcpListener::bind((address, 0)))??;
        listener.set_nonblocking(true)?;
        let (url, alerts) = (format!("http://{}/", listener.local_addr()?), Arc::default());
        let task = tokio::spawn(receive(TcpListener::from_std(listener)?, Arc::clone(&alerts)));
        let _task = AbortOnDropHandle::new(task);
        run_script(cluster, 0, &format!("plasmavmc alert webhook {url}")).await?;
        Ok(Self { alerts, _task })
    }

    /// The alerts that have begun so far.
    pub fn alerts(&self) -> Vec<String> {
        self.alerts.lock().clone()
    }

    /// Waits for an alert for each of these beginnings, with these words.
    pub async fn expect(&self, expected: &[(String, &str)], timeout: Duration) -> Result<()> {
        until("all alerts", timeout, async || {
            let alerts = self.alerts();
            let is_missing = |(subject, words): &&(String, &str)| {
                !alerts.iter().any(|it| it.starts_with(subject) && it.contains(words))
            };
            match expected.iter().filter(is_missing).collect::<Vec<_>>() {
                missing if missing.is_empty() => Ok(()),
                missing => Err(format!("{missing:#?} are not in {alerts:#?}")),
            }
        })
        .await
    }
}

async fn receive(listener: TcpListener, alerts: Arc<Mutex<Vec<String>>>) -> Result<()> {
    loop {
        let (mut stream, _) = listener.accept().await?;
        let mut request = Vec::new();
        while !request.ends_with(b"}") && stream.read_buf(&mut request).await? > 0 {}
        // The sender has lost its power.
        if !request.ends_with(b"}") {
            continue;
        }
        let request = String::from_utf8(request)?;
        let body: serde_json::Value = serde_json::from_str(request.rsplit("\r\n").next().unwrap_or_default())?;
        let begun: Vec<String> = serde_json::from_value(body["begun"].clone())?;
        alerts.lock().extend(begun);
        let response = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
        stream.write_all(response).await?;
    }
}
