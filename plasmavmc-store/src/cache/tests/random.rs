//! Thousands of random changes with everything that can happen in between. Whatever the cache went through, it ends up
//! equal to one that has just listed the store, and its changes lead to that state.

use std::collections::BTreeMap;

use chainfire::kv::Op;
use plasmavmc_types::{HostId, ImageName, OperationId, Placement, RequestId, VmName, VmNumber};
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};

use super::*;
use crate::cache::state::CacheState;
use crate::samples::*;
use crate::{DecisionId, SingletonId};

const CHANGES: usize = 10_000;

/// Generates random values; the same seed generates the same ones.
struct ValueGenerator(TestRunner);

impl ValueGenerator {
    fn new(seed: u8) -> Self {
        let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &[seed; 32]);
        let config = Config {
            failure_persistence: None,
            ..Config::default()
        };
        Self(TestRunner::new_with_rng(config, rng))
    }

    fn draw<T: std::fmt::Debug>(&mut self, strategy: impl Strategy<Value = T>) -> T {
        strategy.new_tree(&mut self.0).unwrap().current()
    }

    fn below(&mut self, bound: usize) -> usize {
        self.draw(0..bound)
    }

    /// A value of any kind, under a few keys of each.
    fn entry(&mut self) -> Entry {
        let n = u128::try_from(self.below(5)).unwrap() + 1;
        let (vm, host) = (vm_id(n), HostId::from_uuid(uuid(n)));
        match self.below(18) {
            0 => Entry::Config(SingletonId, cluster_config()),
            1 => Entry::HostRecord(host, self.draw(any_host())),
            2 => Entry::Session(host, self.draw(any_session())),
            3 => Entry::Heartbeat(host, self.draw(any_heartbeat())),
            4 => Entry::VmRecord(vm, vm_record(n)),
            5 => {
                let incarnation = plasmavmc_types::Incarnation::from_raw(self.draw(1u64..9));
                Entry::Placement(vm, Placement { host, incarnation })
            }
            6 => Entry::Status(vm, self.draw(any_status())),
            7 => Entry::Name(VmName::new(format!("vm-{n}")).unwrap(), vm),
            8 => {
                let number = VmNumber::new(u32::try_from(n).unwrap()).unwrap();
                Entry::Number(number, vm)
            }
            9 => {
                let id = RequestId::new(format!("r{n}")).unwrap();
                Entry::Request(id, self.draw(any_request()))
            }
            10 => {
                let id = OperationId::from_uuid(uuid(n));
                Entry::Operation(id, self.draw(any_operation()))
            }
            11 => {
                let at_ms = self.draw(0u64..2000);
                Entry::Decision(DecisionId { at_ms, salt: 0 }, decision(at_ms))
            }
            12 => {
                let id = plasmavmc_types::TokenId::new(format!("t{n}")).unwrap();
                Entry::Token(id, join_token())
            }
            13 => Entry::Network(short_name(&format!("net{n}")), self.draw(any_network())),
            14 => Entry::Address(format!("net/10.90.1.{n}").parse().unwrap(), vm),
            15 => {
                let name = ImageName::new(format!("image-{n}")).unwrap();
                Entry::Image(name, self.draw(any_image()))
            }
            16 => {
                let id = OperationId::from_uuid(uuid(1000 + n));
                Entry::Operation(id, self.draw(any_image_pull()))
            }
            _ => entry_of_each_kind().swap_remove(self.below(Key::KINDS)),
        }
    }

    fn op(&mut self) -> Op {
        let entry = self.entry();
        let key = kv_key(&entry.key());
        match self.below(20) {
            0..4 => Op::Delete { key },
            4 => Op::Put {
                key,
                value: "\u{ff}".into(),
            },
            5 => Op::Put {
                key: format!("/foreign/{}", self.below(3)).into(),
                value: "x".into(),
            },
            6 if self.below(50) == 0 => Op::DeletePrefix {
                prefix: "/decisions/".into(),
            },
            _ => Op::Put {
                key,
                value: entry.encode().into(),
            },
        }
    }
}

/// The sum of all reported changes, which must equal the view.
#[derive(Default)]
struct ReportedChanges {
    values: BTreeMap<Key, Entry>,
    revision: Revision,
}

impl ReportedChanges {
    fn hear(&mut self, batch: &[CacheChange]) {
        for change in batch {
            assert!(
                change.revision >= self.revision,
                "{change:?} comes after {}",
                self.revision
            );
            self.revision = change.revision;
            let known = self.values.get(&change.key);
            assert_eq!(
                known,
                change.before.as_ref(),
                "before {:?} at {}",
                change.key,
                change.revision
            );
            match &change.after {
                Some(value) => self.values.insert(change.key.clone(), value.clone()),
                None => self.values.remove(&change.key),
            };
        }
    }
}

fn state(cache: &Cache) -> CacheState {
    let mut state = cache.shared.state.read().clone();
    state.last_heartbeat.clear();
    state
}

async fn play(seed: u8) {
    let (mut dice, site) = (ValueGenerator::new(seed), CacheFixture::started().await);
    let (mut changes, mut told) = (site.cache.subscribe(), ReportedChanges::default());
    let (mut done, mut unfollowed) = (0, 0);
    while done < CHANGES {
        let ops = dice.below(4) + 1;
        let txn = (0..ops).fold(Txn::default(), |txn, _| txn.then(dice.op()));
        site.store().txn(txn).await.unwrap();
        (done, unfollowed) = (done + ops, unfollowed + 1);
        match dice.below(200) {
            // Compact away what the cache has not received yet.
            0 => {
                let now = site.store().get("/".into(), Consistency::Stale).await.unwrap().revision;
                site.store().compact(now).unwrap();
            }
            1 => site.link.cut(),
            2..12 => site.link.heal(),
            // Gives the cache a random time to work, or none.
            12..40 => {
                tokio::time::sleep(Duration::from_millis(u64::try_from(dice.below(100)).unwrap())).await;
            }
            _ => {}
        }
        if unfollowed > 500 {
            unfollowed = 0;
            site.link.heal();
            site.caught_up().await;
            while let Ok(batch) = changes.batches.try_recv() {
                told.hear(&batch);
            }
        }
    }
    site.link.heal();
    site.caught_up().await;
    while let Ok(batch) = changes.batches.try_recv() {
        told.hear(&batch);
    }
    let stop = CancellationToken::new();
    let fresh = Cache::start(site.store(), stop.clone());
    fresh.wait_until_loaded(SOON).await.unwrap();
    assert_eq!(state(&site.cache), state(&fresh));
    let listed = state(&fresh);
    for (key, value) in &told.values {
        let shown = listed.view.get(key).map(|stored| stored.value);
        assert_eq!(shown.as_ref(), Some(value), "{key}");
    }
    assert_eq!(listed.key_count() - listed.unreadable.len(), told.values.len());
    let figures = site.cache.stats();
    assert!(figures.listings > 2 && figures.batches > 10, "{figures:?}");
    stop.cancel();
}

#[tokio::test(start_paused = true)]
async fn ten_thousand_changes_end_as_a_fresh_listing() {
    for seed in 0..4 {
        play(seed).await;
    }
}
