//! Forms a cluster of servers, wherever they run.

use std::time::Duration;

use anyhow::{Context, Result};
use futures::future::try_join_all;

use super::client::is_formed;
use super::{Node, Programs, until};

/// Enough for debug builds of all programs on a busy machine.
pub const FORMATION_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn init(first: &Node, programs: &Programs) -> Result<()> {
    first.start(programs, &["--init"], &[])?;
    until_formed(first, 1).await
}

/// Joins all other nodes to the first. `last_arguments` can make the last one a witness.
pub async fn join(nodes: &[Node], programs: &Programs, last_arguments: &[&str]) -> Result<()> {
    let [first, .., last] = nodes else { return Ok(()) };
    let invitation = first.client()?.create_invitation(u32::try_from(nodes.len())?).await?;
    // One after the other, so that an error points to the member that caused it.
    for (index, node) in nodes.iter().enumerate().skip(1) {
        let more = if index + 1 == nodes.len() { last_arguments } else { &[] };
        node.start(programs, &[&["--join", &invitation], more].concat(), &[])?;
        until_formed(node, index + 1).await?;
    }
    try_join_all(nodes.iter().map(|node| until_formed(node, nodes.len()))).await?;
    // If a host sent its only heartbeat before the others joined, only that host itself knows that it was alive.
    let client = last.client()?;
    let hosts = nodes
        .iter()
        .filter(|node| last_arguments.is_empty() || node.name != last.name);
    try_join_all(hosts.map(|node| client.until_heartbeats(&node.name))).await?;
    Ok(())
}

/// Waits until a node reports that this many hosts form one cluster and are online.
pub async fn until_formed(node: &Node, size: usize) -> Result<()> {
    let client = node.client()?;
    let is_complete = async || {
        let status = client.status().await.map_err(|status| status.to_string())?;
        if is_formed(&status, size) {
            Ok(())
        } else {
            Err(format!("{status:?}"))
        }
    };
    until(&format!("a cluster of {size}"), FORMATION_TIMEOUT, is_complete)
        .await
        .with_context(|| node.unexpected_exit().unwrap_or_else(|| node.name.clone()))
}

/// The last lines of all logs.
pub fn log_tails(nodes: &[Node], lines: usize) -> String {
    nodes
        .iter()
        .map(|node| format!("--- {}\n{}\n", node.name, node.log_tail(lines)))
        .collect()
}
