//! A watch that survives failed connections and members.
//!
//! It resumes at the last `next_revision` that it delivered, so it neither skips nor repeats a change. It ends with an
//! error if it cannot resume, because the history is compacted or the reader is too slow.

use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::time::Instant;
use tonic::Streaming;

use super::retry::RetryBackoff;
use super::{Client, check_request_size, kv_client};
use crate::kv::{Key, KvError, Revision, WatchBatch, WatchStream};
use crate::proto;
use crate::wire::{CallKind, error_from_status};

/// A connection that lasted this long counts as working, even if no change arrived.
const MIN_STABLE_DURATION: Duration = Duration::from_secs(1);

/// The watch gives up after this many consecutive resumptions without progress, because the next change apparently
/// makes it fail.
const MAX_STALLED_RESUMES: u32 = 100;

pub(super) async fn open(client: Client, prefix: Key, from: Revision) -> Result<WatchStream, KvError> {
    let request = proto::WatchRequest {
        prefix,
        from_revision: from,
    };
    check_request_size(&request)?;
    let timeout = client.inner.options.timeout;
    let (first, responses) = client.open_watch(timeout, request.clone(), |_| false).await?;
    let watch = ResumingWatch {
        client,
        prefix: request.prefix,
        next: first.next_revision,
        responses: Some(responses),
        opened: Instant::now(),
        stalled_resumes: 0,
        backoff: RetryBackoff::default(),
    };
    let rest = stream::unfold(Some(watch), ResumingWatch::step);
    Ok(stream::once(async { Ok(first) }).chain(rest).boxed())
}

impl Client {
    /// Opens a watch and waits for its first bookmark. Until then, a watch that starts with the next change has no
    /// revision at which it could resume.
    async fn open_watch(
        &self,
        timeout: Duration,
        request: proto::WatchRequest,
        or_retry: impl Fn(&KvError) -> bool,
    ) -> Result<(WatchBatch, Streaming<proto::WatchResponse>), KvError> {
        let opened = self
            .call_with_timeout(timeout, CallKind::Read, or_retry, |channel| {
                let request = request.clone();
                async move {
                    let mut responses = kv_client(channel).watch(request).await?.into_inner();
                    let first = responses.message().await?;
                    let first = first
                        .ok_or_else(|| tonic::Status::unavailable("the watch closed before its first response"))?;
                    Ok(tonic::Response::new((first, responses)))
                }
            })
            .await?;
        Ok((opened.0.try_into()?, opened.1))
    }
}

struct ResumingWatch {
    client: Client,
    prefix: Key,
    next: Revision,
    /// `None` while the watch is disconnected.
    responses: Option<Streaming<proto::WatchResponse>>,
    opened: Instant,
    /// The resumptions since the last progress, and the pauses between them.
    stalled_resumes: u32,
    backoff: RetryBackoff,
}

impl ResumingWatch {
    async fn step(watch: Option<Self>) -> Option<(Result<WatchBatch, KvError>, Option<Self>)> {
        let mut watch = watch?;
        match watch.next_batch().await {
            Ok(batch) => {
                watch.next = batch.next_revision;
                Some((Ok(batch), Some(watch)))
            }
            Err(error) => Some((Err(error), None)),
        }
    }

    async fn next_batch(&mut self) -> Result<WatchBatch, KvError> {
        loop {
            let Some(responses) = &mut self.responses else {
                let bookmark = self.resume().await?;
                if bookmark.next_revision > self.next {
                    return Ok(bookmark);
                }
                continue;
            };
            let error = match responses.message().await {
                Ok(Some(response)) => {
                    self.reset_backoff();
                    return response.try_into();
                }
                Ok(None) => KvError::Unavailable {
                    reason: "the watch was closed".to_owned(),
                },
                Err(status) => error_from_status(&status, CallKind::Read),
            };
            self.on_disconnect(error)?;
        }
    }

    fn reset_backoff(&mut self) {
        self.stalled_resumes = 0;
        self.backoff = RetryBackoff::default();
    }

    /// Records that the watch was disconnected. Returns the error if the watch cannot resume.
    fn on_disconnect(&mut self, error: KvError) -> Result<(), KvError> {
        self.responses = None;
        if self.opened.elapsed() >= MIN_STABLE_DURATION {
            self.reset_backoff();
        }
        self.stalled_resumes += 1;
        if !error.is_retryable() || self.stalled_resumes > MAX_STALLED_RESUMES {
            return Err(error);
        }
        tracing::debug!(%error, next = self.next, "watch interrupted; resuming");
        Ok(())
    }

    async fn resume(&mut self) -> Result<WatchBatch, KvError> {
        // Resume immediately the first time: the member may have shut down properly.
        if self.stalled_resumes > 1 {
            tokio::time::sleep(self.backoff.next()).await;
        }
        let request = proto::WatchRequest {
            prefix: self.prefix.clone(),
            from_revision: self.next,
        };
        // The new member may not have applied yet what the previous one had.
        let lags = |error: &KvError| matches!(error, KvError::FutureRevision { .. });
        let timeout = self.client.inner.options.resume_timeout;
        let (bookmark, responses) = self.client.open_watch(timeout, request, lags).await?;
        self.responses = Some(responses);
        self.opened = Instant::now();
        Ok(bookmark)
    }
}
