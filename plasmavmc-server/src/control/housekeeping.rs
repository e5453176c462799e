//! Deletes old decisions, requests, tokens, logins and audit records, which no plan covers.
//!
//! Nothing depends on its success: what is not deleted now is deleted later. While there is more to delete than fits
//! into one transaction, it continues at the next step, so that it keeps up.

use std::time::Duration;

use chainfire::kv::Kv;
use plasmavmc_core::audit::deletion_order;
use plasmavmc_core::view::ClusterView;
use plasmavmc_store::{Cache, Key, Transaction, commit};
use tokio::time::Instant;

/// Keys per transaction, because the size of a transaction is limited.
const BATCH_SIZE: usize = 200;
/// Number of decisions that are kept for people to read.
pub(super) const MAX_DECISIONS: usize = 1000;
// Decisions also record why VMs wait. Those entries must not fill the history.
const _: () = assert!(plasmavmc_core::plan::MAX_WAIT_DECISIONS * 2 <= MAX_DECISIONS);
/// A repeated request gets the same answer as the first one for this long,
const REQUEST_RETENTION_MS: u64 = 24 * 3600 * 1000;
/// or until there are more requests than this.
pub(super) const MAX_REQUESTS: usize = 20_000;
/// For this long, an expired token can be distinguished from one that never existed.
const TOKEN_RETENTION_MS: u64 = 24 * 3600 * 1000;
/// Number of calls that are kept to see who did what. Refused ones are counted separately: anybody can cause them.
pub(super) const MAX_AUDITED_CALLS: usize = 5000;
pub(super) const MAX_AUDITED_REFUSALS: usize = 1000;
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Housekeeping {
    /// When to look for old requests, tokens and audit records; at once if unset.
    next_sweep: Option<Instant>,
}

impl Housekeeping {
    pub async fn run(&mut self, kv: &dyn Kv, cache: &Cache, now_ms: u64) {
        delete_expired_keys(kv, cache.read(old_decisions)).await;
        let now = Instant::now();
        if self.next_sweep.is_none_or(|at| at <= now) {
            let (requests, tokens) = cache.read(|view| (old_requests(view, now_ms), old_tokens(view, now_ms)));
            let calls = cache.read(old_audit_records);
            let has_more = [&requests, &tokens, &calls].iter().any(|old| old.len() == BATCH_SIZE);
            self.next_sweep = (!has_more).then(|| now + SWEEP_INTERVAL);
            delete_expired_keys(kv, requests).await;
            delete_expired_keys(kv, tokens).await;
            delete_expired_keys(kv, calls).await;
        }
    }
}

/// Keys to delete, with the revisions at which they were read.
type ExpiredKeys = Vec<(Key, u64)>;

fn old_decisions(view: &ClusterView) -> ExpiredKeys {
    let surplus = view.decisions.len().saturating_sub(MAX_DECISIONS);
    let oldest = view.decisions.iter().take(surplus.min(BATCH_SIZE));
    oldest
        .map(|(id, decision)| (Key::Decision(*id), decision.revision))
        .collect()
}

/// Requests that are too old, and the oldest ones if there are too many.
fn old_requests(view: &ClusterView, now_ms: u64) -> ExpiredKeys {
    let surplus = view.requests.len().saturating_sub(MAX_REQUESTS);
    let before_ms = now_ms.saturating_sub(REQUEST_RETENTION_MS);
    let mut by_age: Vec<_> = view.requests.iter().collect();
    by_age.sort_unstable_by_key(|(id, request)| (request.value.at_ms, *id));
    let old = by_age.into_iter().enumerate();
    old.take_while(|(index, (_, request))| *index < surplus || request.value.at_ms < before_ms)
        .take(BATCH_SIZE)
        .map(|(_, (id, request))| (Key::Request(id.clone()), request.revision))
        .collect()
}

fn old_tokens(view: &ClusterView, now_ms: u64) -> ExpiredKeys {
    let tokens = view.tokens.iter();
    let expired = tokens.filter(|(_, token)| token.value.expires_at_ms.saturating_add(TOKEN_RETENTION_MS) < now_ms);
    let old = expired.map(|(id, token)| (Key::Token(id.clone()), token.revision));
    let logins = view
        .logins
        .iter()
        .filter(|(_, login)| login.value.expires_at_ms < now_ms);
    let logins = logins.map(|(id, login)| (Key::Login(id.clone()), login.revision));
    old.chain(logins).take(BATCH_SIZE).collect()
}

fn old_audit_records(view: &ClusterView) -> ExpiredKeys {
    let mut old = ExpiredKeys::new();
    for (is_refused, kept) in [(false, MAX_AUDITED_CALLS), (true, MAX_AUDITED_REFUSALS)] {
        let records = view.audit.iter().filter(|(_, it)| it.value.is_refused() == is_refused);
        let surplus = records.clone().count().saturating_sub(kept).min(BATCH_SIZE - old.len());
        let records = records.map(|(id, record)| ((Key::Audit(*id), record.revision), &record.value));
        old.extend(deletion_order(records).take(surplus));
    }
    old
}

async fn delete_expired_keys(kv: &dyn Kv, old: ExpiredKeys) {
    if old.is_empty() {
        return;
    }
    let write = old.into_iter().fold(Transaction::new(), |write, (key, revision)| {
        write.expect(key.clone(), revision).delete(key)
    });
    if let Err(error) = commit(kv, write).await {
        tracing::debug!(%error, "failed to delete expired records, retrying later");
    }
}
