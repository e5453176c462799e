use std::sync::Arc;

use async_trait::async_trait;
use chainfire::kv::memory::MemoryKv;
use chainfire::kv::{Consistency, GetResult, RangePage, RangeQuery, TxnResult, WatchStream};
use plasmavmc_core::view::{Stored, VmView};
use plasmavmc_types::{
    Incarnation, MacAddress, NetworkAddress, Nic, NicNetwork, OperationState, Placement, RequestId, VmName, VmRecord,
    VmSpec,
};

use super::*;
use crate::samples::*;

async fn get(kv: &MemoryKv, key: Key) -> Option<Stored<Entry>> {
    let stored = kv.get(kv_key(&key), Consistency::Linearizable).await.unwrap().kv?;
    Some(Stored::new(key.decode(&stored.value).unwrap(), stored.mod_revision))
}

async fn revision_of(kv: &MemoryKv, key: Key) -> Revision {
    get(kv, key).await.map_or(0, |stored| stored.revision)
}

async fn is_empty(kv: &MemoryKv) -> bool {
    kv.range(RangeQuery::prefix("")).await.unwrap().kvs.is_empty()
}

#[track_caller]
fn assert_raced(outcome: Result<CommitReceipt, WriteError>) {
    assert_eq!(outcome, Err(WriteError::Conflict));
}

fn placement() -> Entry {
    let placement = Placement {
        host: host_id(2),
        incarnation: Incarnation::FIRST,
    };
    Entry::Placement(vm_id(1), placement)
}

#[tokio::test]
async fn a_vm_is_created_once_with_a_name_and_a_number_of_its_own() {
    let kv = MemoryKv::default();
    let create = |record: VmRecord| commit(&kv, Transaction::new().create_vm(record));
    assert_eq!(create(vm_record(1)).await.unwrap().revision, 1);
    let stored = get(&kv, Key::VmRecord(vm_id(1))).await.unwrap();
    assert_eq!(stored.value, Entry::from(vm_record(1)));
    assert_raced(create(vm_record(1)).await);

    let named_alike = |n: u128, other: u128| {
        let spec: VmSpec = vm_record(n)
            .spec()
            .edit(|f| f.name = vm_record(other).spec().name.clone())
            .unwrap();
        VmRecord::create(vm_id(n), vm_record(n).number(), spec).unwrap()
    };
    assert_raced(create(named_alike(2, 1)).await);
    let numbered_alike = VmRecord::create(vm_id(3), vm_record(1).number(), vm_record(3).spec().clone()).unwrap();
    assert_raced(create(numbered_alike).await);
    assert_eq!(create(vm_record(2)).await.unwrap().revision, 2);
}

#[tokio::test]
async fn what_is_not_compared_is_not_written() {
    let kv = MemoryKv::default();
    let key = Key::Placement(vm_id(1));
    let expected = Err(WriteError::Unguarded { key: key.clone() });
    assert_eq!(commit(&kv, Transaction::new().put(placement())).await, expected);
    let elsewhere = Transaction::new().expect_absent(Key::Status(vm_id(1)));
    assert_eq!(commit(&kv, elsewhere.put(placement())).await, expected);
    assert_eq!(commit(&kv, Transaction::new().delete(key)).await, expected);
    assert!(is_empty(&kv).await);
}

#[tokio::test]
async fn a_status_counts_only_in_its_session_and_placement() {
    let (kv, vm, host) = (MemoryKv::default(), vm_id(1), host_id(2));
    let open = Transaction::new()
        .create(Entry::Session(host, session(1)))
        .create(placement());
    let opened = commit(&kv, open).await.unwrap().revision;
    let report = |seen: Revision| {
        let report = Transaction::new()
            .expect(Key::Session(host), opened)
            .expect(Key::Placement(vm), opened)
            .expect(Key::Status(vm), seen)
            .put(Entry::Status(vm, vm_status()));
        commit(&kv, report)
    };
    let first = report(0).await.unwrap().revision;
    assert_raced(report(0).await);
    let fence = Transaction::new()
        .expect(Key::Session(host), opened)
        .put(Entry::Session(host, session(1).fenced()));
    commit(&kv, fence).await.unwrap();
    assert_raced(report(first).await);
}

#[tokio::test]
async fn a_transaction_that_expects_other_voters_is_refused() {
    let kv = MemoryKv::default();
    let write_under = |index| Transaction {
        voters: Some(VoterSetId {
            index,
            ..VoterSetId::default()
        }),
        ..Transaction::new().create(Entry::Heartbeat(host_id(2), heartbeat(1)))
    };
    assert_raced(commit(&kv, write_under(7)).await);
    commit(&kv, write_under(0)).await.unwrap();
}

#[tokio::test]
async fn requests_and_operations_are_new_when_they_are_made() {
    let kv = MemoryKv::default();
    let id = RequestId::new("r-1").unwrap();
    let ask = || {
        let asked = Transaction::new()
            .create(Entry::Request(id.clone(), request_record()))
            .create(operation(5));
        commit(&kv, asked.with_decision(decision(17)))
    };
    let asked = ask().await.unwrap().revision;
    assert_raced(ask().await);
    let moved = operation(5).with_state(OperationState::Done, "", 2);
    let seen = Stored::new(operation(5), asked);
    let end = || commit(&kv, Transaction::new().replace_operation(&seen, moved.clone()));
    end().await.unwrap();
    assert_raced(end().await);
    let left = kv.range(RangeQuery::prefix("/decisions/")).await.unwrap().kvs;
    assert_eq!(left.len(), 1, "one for both");
}

#[tokio::test]
async fn a_forgotten_vm_leaves_nothing_and_only_as_it_was_seen() {
    let (kv, id) = (MemoryKv::default(), vm_id(1));
    commit(&kv, Transaction::new().create_vm(vm_record(1))).await.unwrap();
    // Its name and its number are free at once.
    let deleted = vm_record(1).delete().unwrap();
    let tombstone = Transaction::new().expect(Key::VmRecord(id), 1).put(deleted.clone());
    let revision = commit(&kv, tombstone).await.unwrap().revision;
    let left = kv.range(RangeQuery::prefix("")).await.unwrap().kvs;
    assert_eq!(left.len(), 1);
    let mut seen = VmView {
        record: Some(Stored::new(deleted, revision)),
        ..VmView::default()
    };
    let placed = commit(&kv, Transaction::new().create(placement())).await.unwrap();
    assert_raced(commit(&kv, Transaction::new().purge_vm(id, &seen)).await);
    let Entry::Placement(_, at) = placement() else {
        unreachable!()
    };
    seen.placement = Some(Stored::new(at, placed.revision));
    commit(&kv, Transaction::new().purge_vm(id, &seen)).await.unwrap();
    assert!(is_empty(&kv).await);
}

#[tokio::test]
async fn a_vm_gets_a_name_that_nobody_has() {
    let kv = MemoryKv::default();
    for n in [1, 2] {
        commit(&kv, Transaction::new().create_vm(vm_record(n))).await.unwrap();
    }
    let renamed = |to: &str| {
        let to = VmName::new(to).unwrap();
        let spec = vm_record(1).spec().edit(|fields| fields.name = to).unwrap();
        let next = vm_record(1).with_spec(spec).unwrap();
        let renamed = Transaction::new().expect(Key::VmRecord(vm_id(1)), 1);
        commit(&kv, renamed.update_vm(&vm_record(1), next))
    };
    assert_raced(renamed("vm-2").await);
    renamed("web").await.unwrap();
    assert_eq!(revision_of(&kv, Key::Name(VmName::new("vm-1").unwrap())).await, 0);
    assert_eq!(revision_of(&kv, Key::Name(VmName::new("web").unwrap())).await, 3);
}

fn address(last: u8) -> NetworkAddress {
    format!("private/10.90.1.{last}").parse().unwrap()
}

/// A small VM whose card has this address.
fn addressed(n: u128, last: u8) -> VmRecord {
    let NetworkAddress { network, address } = address(last);
    let nic = Nic {
        address: Some(address),
        ..Nic::new(
            short_name("net0"),
            MacAddress::new([2; 6]).unwrap(),
            NicNetwork::Named(network),
        )
    };
    let spec = vm_record(n).spec().edit(|fields| fields.nics = vec![nic]);
    VmRecord::create(vm_id(n), vm_record(n).number(), spec.unwrap()).unwrap()
}

#[tokio::test]
async fn an_address_belongs_to_one_vm_until_that_gives_it_up() {
    let kv = MemoryKv::default();
    let create = |n, last| commit(&kv, Transaction::new().create_vm(addressed(n, last)));
    create(1, 10).await.unwrap();
    assert_raced(create(2, 10).await);
    create(2, 11).await.unwrap();
    let change = |seen: Revision, from: u8, to: u8| {
        let (from, to) = (addressed(1, from), addressed(1, to));
        let change = Transaction::new().expect(Key::VmRecord(vm_id(1)), seen);
        commit(&kv, change.update_vm(&from, to))
    };
    assert_raced(change(1, 10, 11).await);
    let changed = change(1, 10, 12).await.unwrap().revision;
    assert_eq!(revision_of(&kv, Key::Address(address(10))).await, 0);
    let owner = get(&kv, Key::Address(address(12))).await.unwrap();
    assert_eq!(owner, Stored::new(Entry::Address(address(12), vm_id(1)), changed));
    // What stays is not written again.
    let again = change(changed, 12, 12).await.unwrap().revision;
    assert_eq!(revision_of(&kv, Key::Address(address(12))).await, changed);

    let tombstone = Transaction::new().expect(Key::VmRecord(vm_id(1)), again);
    let deleted = addressed(1, 12).delete().unwrap();
    commit(&kv, tombstone.put(deleted)).await.unwrap();
    create(3, 12).await.unwrap();
}

/// A store that accepts everything and never answers.
#[derive(Debug)]
struct UnresponsiveKv;

#[async_trait]
impl Kv for UnresponsiveKv {
    async fn get(&self, _: kv::Key, _: Consistency) -> Result<GetResult, KvError> {
        std::future::pending().await
    }

    async fn range(&self, _: RangeQuery) -> Result<RangePage, KvError> {
        std::future::pending().await
    }

    async fn txn(&self, _: Txn) -> Result<TxnResult, KvError> {
        std::future::pending().await
    }

    async fn watch(&self, _: kv::Key, _: Revision) -> Result<WatchStream, KvError> {
        std::future::pending().await
    }
}

#[tokio::test(start_paused = true)]
async fn a_store_that_does_not_answer_may_have_written() {
    let kv: Arc<dyn Kv> = Arc::new(UnresponsiveKv);
    let outcome = commit(&*kv, Transaction::new().create_vm(vm_record(1))).await;
    assert!(
        matches!(outcome, Err(WriteError::Kv(KvError::OutcomeUnknown { .. }))),
        "{outcome:?}"
    );
}

#[tokio::test]
async fn the_stores_own_refusals_are_passed_on() {
    let limits = chainfire::kv::KvLimits {
        txn_ops: 2,
        ..chainfire::kv::KvLimits::default()
    };
    let outcome = commit(&MemoryKv::new(limits), Transaction::new().create_vm(vm_record(1))).await;
    assert!(
        matches!(outcome, Err(WriteError::Kv(KvError::TxnTooManyOps { .. }))),
        "{outcome:?}"
    );
}
