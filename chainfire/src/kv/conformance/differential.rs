//! Runs the same random calls on two stores and expects the same answers.

use std::future::Future;
use std::sync::Arc;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::{Config, TestCaseError, TestRunner};

use crate::kv::{
    Compare, CompareTarget, Consistency, Event, Key, Kv, KvError, KvLimits, Op, RangeQuery, Relation, Revision, Txn,
};

use super::{CASE_TIMEOUT, CheckedWatch, StoreUnderTest, suite_limits};

/// One call of a random history.
#[derive(Debug, Clone)]
enum KvCall {
    Txn(Txn),
    Get(Key),
    /// Reads at this many revisions before the current one.
    Range {
        query: RangeQuery,
        ago: Revision,
    },
}

/// Few keys with shared prefixes, so that calls affect each other.
fn arb_key() -> impl Strategy<Value = Key> {
    const KEYS: &[&[u8]] = &[b"a", b"ab", b"ab/", b"b", b"b/1", b"\xff", b"\xff\0", b"\xff\xff"];
    prop::sample::select(KEYS).prop_map(Key::from_static)
}

fn arb_prefix() -> impl Strategy<Value = Key> {
    const PREFIXES: &[&[u8]] = &[b"", b"a", b"ab", b"b/", b"c", b"\xff", b"\xff\xff"];
    prop::sample::select(PREFIXES).prop_map(Key::from_static)
}

fn arb_value() -> impl Strategy<Value = Key> {
    prop::sample::select(["", "1", "2", "33"].as_slice()).prop_map(Key::from)
}

fn arb_compare() -> impl Strategy<Value = Compare> {
    let relation =
        prop::sample::select([Relation::Equal, Relation::NotEqual, Relation::Greater, Relation::Less].as_slice());
    let target = prop_oneof![
        (0u64..20).prop_map(CompareTarget::CreateRevision),
        (0u64..20).prop_map(CompareTarget::ModRevision),
        (0u64..4).prop_map(CompareTarget::Version),
        arb_value().prop_map(CompareTarget::Value),
    ];
    (arb_key(), relation, target).prop_map(|(key, relation, target)| Compare { key, relation, target })
}

fn arb_op() -> impl Strategy<Value = Op> {
    prop_oneof![
        5 => (arb_key(), arb_value()).prop_map(|(key, value)| Op::Put { key, value }),
        3 => arb_key().prop_map(|key| Op::Delete { key }),
        1 => arb_prefix().prop_map(|prefix| Op::DeletePrefix { prefix }),
        2 => arb_key().prop_map(|key| Op::Get { key }),
    ]
}

fn arb_call() -> impl Strategy<Value = KvCall> {
    let txn = (vec(arb_compare(), 0..3), vec(arb_op(), 0..6), vec(arb_op(), 0..4)).prop_map(
        |(compares, success, failure)| Txn {
            compares,
            success,
            failure,
            membership: None,
        },
    );
    let range = (
        arb_prefix(),
        prop::option::of(arb_key()),
        0usize..4,
        0u64..12,
        any::<bool>(),
    )
        .prop_map(|(prefix, after, limit, ago, keys_only)| KvCall::Range {
            query: RangeQuery {
                prefix,
                after: after.unwrap_or_default(),
                limit,
                keys_only,
                ..RangeQuery::default()
            },
            ago,
        });
    prop_oneof![4 => txn.prop_map(KvCall::Txn), 1 => arb_key().prop_map(KvCall::Get), 2 => range]
}

/// Runs `histories` random histories on new stores of both kinds and compares every answer and every event. If they
/// differ, panics with the smallest such history that it finds. Must be called outside of a runtime.
pub fn assert_same_behavior<A, B, FutA, FutB>(histories: u32, make_a: A, make_b: B)
where
    A: Fn(KvLimits) -> FutA,
    B: Fn(KvLimits) -> FutB,
    FutA: Future<Output = StoreUnderTest>,
    FutB: Future<Output = StoreUnderTest>,
{
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("a runtime");
    let config = Config {
        cases: histories,
        failure_persistence: None,
        ..Config::default()
    };
    let outcome = TestRunner::new(config).run(&vec(arb_call(), 1..40), |calls| {
        runtime.block_on(async {
            let a = make_a(suite_limits()).await;
            let b = make_b(suite_limits()).await;
            tokio::time::timeout(CASE_TIMEOUT, compare_stores(&a.kv, &b.kv, calls))
                .await
                .map_err(|_| TestCaseError::fail("the stores did not answer in time"))?
        })
    });
    if let Err(difference) = outcome {
        panic!("{difference}");
    }
}

async fn compare_stores(a: &Arc<dyn Kv>, b: &Arc<dyn Kv>, calls: Vec<KvCall>) -> Result<(), TestCaseError> {
    let mut revision = 0;
    for call in calls {
        match call {
            KvCall::Txn(txn) => {
                let (from_a, from_b) = (a.txn(txn.clone()).await, b.txn(txn.clone()).await);
                prop_assert_eq!(&from_a, &from_b, "{:?}", txn);
                revision = from_a.map_or(revision, |answer| answer.revision);
            }
            KvCall::Get(key) => {
                let get = |kv: Arc<dyn Kv>| {
                    let key = key.clone();
                    async move { kv.get(key, Consistency::Linearizable).await }
                };
                prop_assert_eq!(get(Arc::clone(a)).await, get(Arc::clone(b)).await, "{:?}", key);
            }
            KvCall::Range { mut query, ago } => {
                query.revision = revision.saturating_sub(ago);
                let answers = (a.range(query.clone()).await, b.range(query.clone()).await);
                prop_assert_eq!(answers.0, answers.1, "{:?}", query);
            }
        }
    }
    for prefix in [b"".as_slice(), b"a", b"\xff"] {
        let (from_a, from_b) = (
            all_events(a, prefix, revision).await,
            all_events(b, prefix, revision).await,
        );
        prop_assert_eq!(from_a, from_b, "events under {:?}", prefix);
    }
    Ok(())
}

/// All events under a prefix. A marker that is written last shows when they are complete.
async fn all_events(kv: &Arc<dyn Kv>, prefix: &'static [u8], revision: Revision) -> Result<Vec<Event>, KvError> {
    if revision == 0 {
        return Ok(Vec::new());
    }
    let mark = kv.put([prefix, b"~"].concat().into(), "mark".into()).await?;
    let mut watching = CheckedWatch::start(kv.as_ref(), prefix, 1).await;
    Ok(watching.events_until(mark).await)
}
