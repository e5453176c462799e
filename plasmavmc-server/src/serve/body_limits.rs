//! Memory and time limits for requests that are still being received.

use std::time::Duration;

use axum::body::{Body, Bytes};
use futures::{Stream, StreamExt, TryStreamExt, stream};
use plasmavmc_api::ApiError;
use plasmavmc_api::permits::ClientPermit;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Status;

/// Memory for all incomplete requests together.
pub const MAX_BUFFERED_BYTES: usize = 64 << 20;
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Decoded, a request may take 400 times its size. Those above this size are decoded one at a time.
const LARGE_REQUEST_BYTES: usize = 64 << 10;
static DECODE_PERMITS: Semaphore = Semaphore::const_new(1);

/// Limits the body of a request that is not a stream. Until it is decoded, received bytes count in the client's share.
pub fn limit_body(body: Body, permit: ClientPermit) -> Body {
    Body::from_stream(stream::once(receive_body(body, permit)).try_flatten())
}

async fn receive_body(
    body: Body,
    mut permit: ClientPermit,
) -> Result<impl Stream<Item = Result<Bytes, Status>>, Status> {
    let (mut parts, mut whole) = (body.into_data_stream(), Vec::new());
    let deadline = Instant::now() + RECEIVE_TIMEOUT;
    let late = |_| ApiError::RequestTimeout(RECEIVE_TIMEOUT);
    while let Some(part) = timeout_at(deadline, parts.next()).await.map_err(late)? {
        let part = part.map_err(|error| Status::from_error(error.into()))?;
        if !permit.try_grow(part.len()) {
            return Err(ApiError::TooManyRequests.into());
        }
        whole.extend_from_slice(&part);
    }
    // Acquired only after the whole body has arrived, so that a slow client blocks nobody.
    let decode_permit = match whole.len() > LARGE_REQUEST_BYTES {
        true => {
            let decode_permit = timeout(RECEIVE_TIMEOUT, DECODE_PERMITS.acquire()).await;
            Some(decode_permit.map_err(|_| ApiError::TooManyRequests)?)
        }
        false => None,
    };
    // A message is decoded before the end of its body is asked for.
    Ok(stream::iter([Bytes::from(whole)]).map(move |whole| {
        let _held = (&permit, &decode_permit);
        Ok(whole)
    }))
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use plasmavmc_api::permits::PermitPool;

    use super::*;

    async fn refusal(stock: &PermitPool, parts: impl Stream<Item = &'static [u8]> + Send + 'static) -> Option<Status> {
        let body = Body::from_stream(parts.map(|part| Ok::<_, Infallible>(Bytes::from_static(part))));
        let arrived = axum::body::to_bytes(limit_body(body, stock.empty_permit(None)), usize::MAX).await;
        arrived.err().map(|error| Status::from_error(error.into()))
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_is_whole_in_time_and_within_its_share() {
        let stock = PermitPool::new(20);
        let parts = |count| futures::stream::iter(vec![&b"1234"[..]; count]);
        // Complete requests no longer count.
        for _ in 0..3 {
            assert!(refusal(&stock, parts(2)).await.is_none());
        }
        let large = refusal(&stock, parts(3)).await.unwrap();
        assert_eq!(large.code(), tonic::Code::ResourceExhausted);
        let endless = refusal(&stock, parts(1).chain(futures::stream::pending()))
            .await
            .unwrap();
        assert_eq!(endless.code(), tonic::Code::DeadlineExceeded);
        assert!(refusal(&stock, parts(2)).await.is_none());
    }

    #[tokio::test]
    async fn large_requests_are_decoded_one_at_a_time() {
        let stock = PermitPool::new(MAX_BUFFERED_BYTES);
        let request = |bytes| limit_body(Body::from(vec![0; bytes]), stock.empty_permit(None)).into_data_stream();
        let (mut first, mut second) = (request(LARGE_REQUEST_BYTES + 1), request(LARGE_REQUEST_BYTES + 1));
        first.next().await.unwrap().unwrap();
        assert!(futures::poll!(second.next()).is_pending());
        request(LARGE_REQUEST_BYTES).next().await.unwrap().unwrap();
        assert!(first.next().await.is_none());
        second.next().await.unwrap().unwrap();
    }
}
