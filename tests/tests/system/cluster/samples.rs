//! Every later version has to read the backups and the files in pools that a release has written. Users have such files,
//! so a sample is never changed. A release with a new feature level adds one: see `make_a_sample`.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use plasmavmc_tests::lab::cluster::NamespaceCluster;
use plasmavmc_tests::snapshots::run_script;
use plasmavmc_types::FeatureLevel;

use super::snapshots::with;

fn sample(level: u32) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("samples/level-{level}.tar.xz"))
}

async fn run(cluster: &NamespaceCluster, level: u32, step: &str) -> Result<()> {
    let steps = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/system/cluster/samples.sh");
    let script = format!("set -E; SAMPLE={:?}; . {steps:?}; {step}", sample(level));
    run_script(cluster, 0, &script).await.map(drop)
}

#[test]
fn the_backups_and_pools_of_every_feature_level_are_read() {
    for level in 1..=FeatureLevel::CURRENT.0 {
        with(NamespaceCluster::build(1), async |cluster| {
            run(cluster, level, "restore_backup").await?;
            for (put, check) in [("put_pool", "pool_is_read"), ("put_pool damaged", "damage_is_found")] {
                let server = cluster.server(0).context("the host has no server")?;
                server.kill();
                server.wait(super::SOON).context("the server does not end")?;
                run(cluster, level, put).await?;
                cluster.start_server(0, &[])?;
                run(cluster, level, check).await?;
            }
            Ok(())
        });
    }
}

mod slow {
    use super::*;

    /// Keeps the sample if this level has none yet. Otherwise it only shows that the steps still work.
    #[test]
    fn make_a_sample() {
        let level = FeatureLevel::CURRENT.0;
        let step = match sample(level).exists() {
            true => "SAMPLE=$LAB/unused.tar.xz; make_sample",
            false => "make_sample",
        };
        with(NamespaceCluster::build(1), async |cluster| {
            run(cluster, level, step).await
        });
    }
}
