//! Asks other members whether they are serving.

use std::collections::BTreeSet;
use std::time::Duration;

use chainfire::node::Node;
use chainfire::proto::StatusRequest;
use chainfire::proto::cluster_client::ClusterClient;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use plasmavmc_core::view::ClusterView;

/// A member that takes longer is of no use to a quorum.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(700);

/// The cluster addresses of all witnesses.
pub fn witness_addresses(view: &ClusterView) -> Vec<String> {
    let witnesses = view.host_records().filter(|record| record.is_witness());
    witnesses
        .filter_map(|record| Some(record.cluster_address()?.to_string()))
        .collect()
}

/// The members of this list that serve now.
pub async fn reachable_members(node: &Node, addresses: &[String]) -> BTreeSet<String> {
    let probes: FuturesUnordered<_> = addresses
        .iter()
        .map(|address| async move { is_serving(node, address).await.then(|| address.clone()) })
        .collect();
    probes.filter_map(std::future::ready).collect().await
}

async fn is_serving(node: &Node, address: &str) -> bool {
    let Ok(member) = node.member() else {
        return false;
    };
    let Ok(channel) = member.peers().channel(address) else {
        return false;
    };
    let mut client = ClusterClient::new(channel);
    let status = tokio::time::timeout(RESPONSE_TIMEOUT, client.status(StatusRequest {})).await;
    // A member whose store is not open answers as well, and reports that.
    matches!(status, Ok(Ok(status)) if status.get_ref().cluster_id == member.cluster_id())
}
