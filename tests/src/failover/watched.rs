//! Runs a test on a whole cluster, and watches the cluster from outside.

use std::sync::Arc;

use anyhow::{Result, ensure};

use super::Sampler;
use crate::lab::cluster::NamespaceCluster;

/// Forms the cluster and runs the test in it. `last` is passed to the last member. Panics if the test fails, or if a VM
/// ran twice, even if the test succeeds.
pub fn watched<F: Future<Output = Result<()>>>(
    cluster: Result<NamespaceCluster>,
    last: &[&str],
    test: impl FnOnce(Arc<NamespaceCluster>, Arc<Sampler>) -> F + Send,
) {
    let run = || {
        let cluster = Arc::new(cluster?);
        let sampler = Arc::new(Sampler::start(cluster.lab().directory()));
        let outcome = cluster.run(async || {
            cluster.form_with(last).await?;
            test(Arc::clone(&cluster), Arc::clone(&sampler)).await
        });
        let doubles = sampler.doubles();
        ensure!(doubles.is_empty(), "VMs ran twice: {doubles:?}; {outcome:?}");
        ensure!(sampler.looks() > 0, "nobody looked");
        outcome
    };
    if let Err(error) = run() {
        panic!("{error:?}");
    }
}
