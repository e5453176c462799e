//! The number of stored decisions, requests, tokens and audit records is limited.

use plasmavmc_core::view::ClusterView;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::samples::audit_record;
use plasmavmc_store::{AuditRecord, CallOutcome, DecisionId, Entry, JoinTokenRecord, RequestRecord, Transaction};
use plasmavmc_types::{Decision, RequestId, TokenId};

use super::played::ControllerFixture;
use crate::control::housekeeping::{MAX_AUDITED_CALLS, MAX_AUDITED_REFUSALS, MAX_DECISIONS, MAX_REQUESTS};

const HOUR_MS: u64 = 3600 * 1000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// Writes per transaction of the test.
const AT_ONCE: u64 = 200;

fn decision(at_ms: u64) -> Decision {
    Decision {
        at_ms,
        kind: "place".to_owned(),
        vm: None,
        host: None,
        text: "placed".to_owned(),
        evidence: Vec::new(),
    }
}

fn id(number: u64) -> RequestId {
    RequestId::new(format!("r{number}")).unwrap()
}

fn is_known(cluster: &ControllerFixture, number: u64) -> bool {
    cluster.cache.read(|view| view.requests.contains_key(&id(number)))
}

async fn put_all(cluster: &ControllerFixture, count: u64, put: impl Fn(Transaction, u64) -> Transaction) {
    for first in (0..count).step_by(200) {
        let last = (first + AT_ONCE).min(count);
        cluster.commit_txn((first..last).fold(Transaction::new(), &put)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn the_newest_decisions_are_kept() {
    let cluster = ControllerFixture::of_hosts(1).await;
    put_all(&cluster, 1500, |write, number| {
        let id = DecisionId { at_ms: number, salt: 0 };
        write.create(Entry::Decision(id, decision(number)))
    })
    .await;
    let controller = cluster.controller(true);
    let is_kept = |view: &ClusterView| (view.decisions.len() <= MAX_DECISIONS).then_some(());
    cluster.wait_for_view("forgotten", is_kept).await;
    cluster.cache.read(|view| {
        assert_eq!(view.decisions.len(), MAX_DECISIONS);
        assert_eq!(view.decisions.first_key_value().unwrap().0.at_ms, 500);
    });
    controller.ends().await;
}

#[tokio::test(start_paused = true)]
async fn refused_calls_do_not_displace_the_others() {
    let cluster = ControllerFixture::of_hosts(1).await;
    let calls = u64::try_from(MAX_AUDITED_CALLS).unwrap();
    let refusals = u64::try_from(MAX_AUDITED_REFUSALS).unwrap();
    // The changes are the oldest, and one of them is too many.
    put_all(&cluster, calls + 1 + refusals + 450, |write, number| {
        let outcome = match number <= calls {
            true => CallOutcome::Done,
            false => CallOutcome::Refused(String::new()),
        };
        let record = AuditRecord {
            outcome,
            ..audit_record()
        };
        let id = DecisionId { at_ms: number, salt: 0 };
        write.create(Entry::Audit(id, record))
    })
    .await;
    let controller = cluster.controller(true);
    let is_kept = |view: &ClusterView| (view.audit.len() <= MAX_AUDITED_CALLS + MAX_AUDITED_REFUSALS).then_some(());
    cluster.wait_for_view("forgotten", is_kept).await;
    cluster.cache.read(|view| {
        let refused = view.audit.values().filter(|record| record.value.is_refused());
        assert_eq!(refused.count(), MAX_AUDITED_REFUSALS);
        assert_eq!(view.audit.len(), MAX_AUDITED_CALLS + MAX_AUDITED_REFUSALS);
        assert_eq!(view.audit.first_key_value().unwrap().0.at_ms, 1);
    });
    controller.ends().await;
}

#[tokio::test(start_paused = true)]
async fn requests_and_tokens_are_kept_for_a_day() {
    let cluster = ControllerFixture::of_hosts(1).await;
    let now_ms = wall_ms();
    let at_ms = |number: u64| match number {
        0..5 => now_ms - HOUR_MS,
        _ => now_ms - DAY_MS - HOUR_MS,
    };
    put_all(&cluster, 455, |write, number| {
        let request = RequestRecord {
            content_sha256: [0; 32],
            vm: None,
            operation: None,
            generation: None,
            at_ms: at_ms(number),
        };
        write.create(Entry::Request(id(number), request))
    })
    .await;
    put_all(&cluster, 255, |write, number| {
        let token = JoinTokenRecord {
            secret_sha256: [0; 32],
            expires_at_ms: at_ms(number),
            uses_left: 1,
        };
        let id = TokenId::new(format!("{number:012x}")).unwrap();
        write.create(Entry::Token(id, token))
    })
    .await;
    let controller = cluster.controller(true);
    let kept = |view: &ClusterView| (view.requests.len(), view.tokens.len());
    cluster
        .wait_for_view("forgotten", |view| (kept(view) == (5, 5)).then_some(()))
        .await;
    for number in 0..5 {
        assert!(is_known(&cluster, number), "{number}");
    }
    controller.ends().await;
}

#[tokio::test(start_paused = true)]
async fn no_more_requests_are_kept_than_there_is_room_for() {
    let cluster = ControllerFixture::of_hosts(1).await;
    let now_ms = wall_ms();
    let count = u64::try_from(MAX_REQUESTS).unwrap() + 450;
    put_all(&cluster, count, |write, number| {
        let request = RequestRecord {
            content_sha256: [0; 32],
            vm: None,
            operation: None,
            generation: None,
            at_ms: now_ms - HOUR_MS + number,
        };
        write.create(Entry::Request(id(number), request))
    })
    .await;
    let controller = cluster.controller(true);
    let has_room = |view: &ClusterView| (view.requests.len() <= MAX_REQUESTS).then_some(());
    cluster.wait_for_view("forgotten", has_room).await;
    assert!(!is_known(&cluster, 449) && is_known(&cluster, 450));
    controller.ends().await;
}
