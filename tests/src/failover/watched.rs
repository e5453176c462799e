//! Runs a test on a whole cluster, and watches the cluster from outside.

use std::sync::Arc;

use anyhow::{Result, ensure};

use super::QemuSampler;
use crate::lab::cluster::NamespaceCluster;

/// Forms the cluster and runs the test in it. `last` is passed to the last member. Panics if the test fails, or if a VM
/// ran twice, even if the test succeeds.
pub fn with_watched_cluster<F: Future<Output = Result<()>>>(
    cluster: Result<NamespaceCluster>,
    last: &[&str],
    test: impl FnOnce(Arc<NamespaceCluster>, Arc<QemuSampler>) -> F + Send,
) {
    let run = || {
        let cluster = Arc::new(cluster?);
        let sampler = Arc::new(QemuSampler::start(cluster.lab().directory()));
        let outcome = cluster.run(async || {
            cluster.form_with_join_args(last).await?;
            test(Arc::clone(&cluster), Arc::clone(&sampler)).await
        });
        let doubles = sampler.double_runs();
        ensure!(doubles.is_empty(), "VMs ran twice: {doubles:?}; {outcome:?}");
        ensure!(sampler.sample_count() > 0, "nobody looked");
        outcome
    };
    if let Err(error) = run() {
        panic!("{error:?}");
    }
}
