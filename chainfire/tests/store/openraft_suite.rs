//! openraft's own suite for logs and state machines, on ours.

use std::sync::Arc;

use chainfire::kv::KvLimits;
use chainfire::log::{LogOptions, LogStore};
use chainfire::metrics::Metrics;
use chainfire::state::{FlushLimits, LogExtent, StateMachine, StateOptions};
use chainfire::types::TypeConfig;
use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;

struct TestStoreBuilder;

impl StoreBuilder<TypeConfig, LogStore, StateMachine, TempDir> for TestStoreBuilder {
    async fn build(&self) -> Result<(TempDir, LogStore, StateMachine), StorageError<TypeConfig>> {
        let directory = tempfile::tempdir().expect("a directory");
        let options = LogOptions::new(directory.path().join("log"), directory.path().join("watermark"));
        let log = LogStore::open(options).expect("a log");
        let options = StateOptions {
            directory: directory.path().to_owned(),
            limits: KvLimits::default(),
            flush: FlushLimits::default(),
        };
        let metrics = Arc::clone(&Metrics::default().state);
        let opened = chainfire::state::open(&options, LogExtent::default(), metrics).expect("a state");
        Ok((directory, log, opened.machine))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn openrafts_suite_passes() {
    Suite::test_all(TestStoreBuilder)
        .await
        .expect("every test of the suite");
}
