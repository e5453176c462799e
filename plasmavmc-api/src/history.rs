//! The changes between two revisions, from the store's own history: for streams that resume.
//!
//! Must never: skip a change. History that the store no longer keeps is an error, not a gap.

use std::collections::BTreeMap;
use std::time::Duration;

use chainfire::kv;
use chainfire::kv::{EventKind, KvError, RangeQuery, Value};
use futures::StreamExt;
use plasmavmc_store::{CacheChange, Entry, KEY_PREFIX, Key};

use crate::backend::Backend;
use crate::error::ApiError;

/// How long the store may take to return the history.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(10);

/// Every change after revision `from`, up to and including `upto`, in order.
pub async fn changes_between(backend: &Backend, from: u64, upto: u64) -> Result<Vec<CacheChange>, ApiError> {
    if from > upto {
        return Err(ApiError::RevisionAhead {
            requested: from,
            current: upto,
        });
    }
    if from == upto {
        return Ok(Vec::new());
    }
    let replayed = tokio::time::timeout(REPLAY_TIMEOUT, replay(backend, from, upto));
    replayed.await.map_err(|_| ApiError::CacheBehind(REPLAY_TIMEOUT))?
}

async fn replay(backend: &Backend, from: u64, upto: u64) -> Result<Vec<CacheChange>, ApiError> {
    let _worker = backend.account.worker().await;
    let _permit = backend.replay_permits.acquire().await;
    let gone = |error: KvError| match error {
        KvError::Compacted { .. } | KvError::SlowWatcher { .. } => ApiError::RevisionCompacted { requested: from },
        error => error.into(),
    };
    // Start the watch first, so that its start revision stays available.
    let mut batches = backend.kv.watch(kv::Key::new(), from + 1).await.map_err(gone)?;
    let mut values = list_at_revision(backend, from).await.map_err(gone)?;
    let mut changes = Vec::new();
    let mut next = from + 1;
    while next <= upto {
        let Some(batch) = batches.next().await else {
            return Err(ApiError::Stopping);
        };
        let batch = batch.map_err(gone)?;
        for event in batch.events.into_iter().filter(|event| event.kv.mod_revision <= upto) {
            changes.extend(apply_event(&mut values, event));
        }
        next = batch.next_revision;
    }
    Ok(changes)
}

/// All keys at a revision.
async fn list_at_revision(backend: &Backend, revision: u64) -> Result<BTreeMap<kv::Key, Value>, KvError> {
    let mut values = BTreeMap::new();
    if revision == 0 {
        return Ok(values);
    }
    let mut query = Some(RangeQuery {
        revision,
        ..RangeQuery::prefix(KEY_PREFIX)
    });
    while let Some(page_query) = query {
        let page = backend.kv.range(page_query.clone()).await?;
        query = page_query.next_page(&page);
        values.extend(page.kvs.into_iter().map(|kv| (kv.key, kv.value)));
    }
    Ok(values)
}

/// The change, if the key is one of ours.
fn apply_event(values: &mut BTreeMap<kv::Key, Value>, event: chainfire::kv::Event) -> Option<CacheChange> {
    let key = Key::parse(&event.kv.key)?;
    let revision = event.kv.mod_revision;
    let decode = |value: &Value| -> Option<Entry> { key.decode(value).ok() };
    let (before, after) = match event.kind {
        EventKind::Put => {
            let after = event.kv.value.clone();
            (values.insert(event.kv.key, event.kv.value), Some(after))
        }
        EventKind::Delete => (values.remove(&event.kv.key), None),
    };
    let exists = after.is_some();
    let (before, after) = (before.as_ref().and_then(decode), after.as_ref().and_then(decode));
    let is_unreadable = exists && after.is_none();
    Some(CacheChange {
        revision,
        key,
        before,
        after,
        is_unreadable,
    })
}
