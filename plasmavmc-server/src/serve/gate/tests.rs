//! The gate around small routers. The tests of the client port show it with real calls.

use axum::Router;
use axum::middleware::from_fn_with_state;
use axum::routing::get;
use futures::StreamExt;
use tower::ServiceExt;

use super::*;
use crate::serve::manual;

const STRANGER_BYTES: usize = 8 << 20;

fn gated(router: Router) -> Router {
    router.layer(from_fn_with_state(Gate::default(), charge))
}

async fn ask(router: &Router, path: &str, address: [u8; 4]) -> Response {
    let mut request = http::Request::get(path).body(Body::empty()).unwrap();
    request.extensions_mut().insert(TcpConnectInfo {
        local_addr: None,
        remote_addr: Some(std::net::SocketAddr::from((address, 1))),
    });
    router.clone().oneshot(request).await.unwrap()
}

#[tokio::test]
async fn what_a_stranger_has_not_read_of_the_manual_is_limited_and_costs_no_other_address() {
    let directory = tempfile::tempdir().unwrap();
    std::fs::write(directory.path().join("inline-scripts"), "").unwrap();
    std::fs::write(directory.path().join("large.gif"), vec![0; 300_000]).unwrap();
    let serve = get(manual::serve).with_state(directory.path().to_path_buf());
    let router = gated(Router::new().route("/docs/{*file}", serve));
    // A connection keeps the parts like this until its peer reads them.
    let mut unsent: Vec<Bytes> = Vec::new();
    let mut refused = 0;
    for _ in 0..60 {
        let response = ask(&router, "/docs/large.gif", [10, 0, 0, 1]).await;
        if response.status() == StatusCode::TOO_MANY_REQUESTS {
            refused += 1;
            continue;
        }
        let mut parts = response.into_body().into_data_stream();
        while let Some(Ok(part)) = parts.next().await {
            unsent.push(part);
        }
    }
    assert!(refused > 0 && unsent.iter().map(Bytes::len).sum::<usize>() <= STRANGER_BYTES);
    let other = ask(&router, "/docs/large.gif", [10, 0, 0, 2]).await;
    let whole = axum::body::to_bytes(other.into_body(), usize::MAX).await.unwrap();
    assert_eq!(whole.len(), 300_000);
    drop(unsent);
    let again = ask(&router, "/docs/large.gif", [10, 0, 0, 1]).await;
    assert_eq!(again.status(), StatusCode::OK);
}

#[tokio::test]
async fn the_headers_of_a_refusal_are_charged_until_they_have_left() {
    let router = gated(Router::new().route("/", get(|| async { StatusCode::FORBIDDEN })));
    let (payer, connection) = (Account::of_the_cluster(), ConnectionSlot::default());
    connection.keep(payer.charge(0).unwrap());
    let mut request = http::Request::get("/").body(Body::empty()).unwrap();
    request.extensions_mut().insert(connection.clone());
    let unsent = router.oneshot(request).await.unwrap().into_parts().0.headers;
    payer.charge(payer.limit()).unwrap_err();
    drop(unsent);
    payer.charge(payer.limit()).unwrap();
}

#[tokio::test(start_paused = true)]
async fn closed_connections_are_logged_but_a_flood_does_not_fill_the_log() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let subscriber = tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).finish();
    let _logging = tracing::subscriber::set_default(subscriber);
    let router = gated(Router::new().route("/", get(|| async { StatusCode::OK })));
    let (payer, connection) = (Account::of_the_cluster(), ConnectionSlot::default());
    connection.keep(payer.overdraw(payer.limit() + payer.limit() / 4).unwrap());
    for warnings in 1..=2 {
        for _ in 0..100 {
            let mut request = http::Request::get("/").body(Body::empty()).unwrap();
            request.extensions_mut().insert(connection.clone());
            let response = router.clone().oneshot(request).await.unwrap();
            assert_eq!(response.status(), StatusCode::TOO_MANY_REQUESTS);
        }
        let text = std::fs::read_to_string(log.path()).unwrap();
        assert_eq!(text.matches("too many unanswered requests").count(), warnings, "{text}");
        tokio::time::advance(WARNING_INTERVAL).await;
    }
}

#[tokio::test]
async fn a_response_that_does_not_fit_says_so_in_its_protocol() {
    let streamed = |kind: &'static str| {
        get(move || async move {
            let part = Ok::<_, Status>(vec![0_u8; STRANGER_BYTES]);
            ([(CONTENT_TYPE, kind)], Body::from_stream(stream::iter([part])))
        })
    };
    let router = gated(
        Router::new()
            .route("/grpc", streamed("application/grpc"))
            .route("/web", streamed("application/grpc-web+proto"))
            .route("/api/v1/large", get(|| async { vec![0_u8; STRANGER_BYTES + 1] })),
    );
    let first_frame = async |path: &str| {
        let mut body = ask(&router, path, [10, 0, 0, 1]).await.into_body();
        let frame = std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await;
        frame.unwrap().unwrap()
    };
    let trailers = first_frame("/grpc").await.into_trailers().unwrap();
    let status = Status::from_header_map(&trailers).unwrap();
    assert_eq!(status.code(), tonic::Code::ResourceExhausted);
    let web = first_frame("/web").await.into_data().unwrap();
    assert!(web[0] == WEB_TRAILERS_FLAG && String::from_utf8_lossy(&web).contains("grpc-status:8\r\n"));
    let json = first_frame("/api/v1/large").await.into_data().unwrap();
    let json = String::from_utf8_lossy(&json);
    assert!(json.contains("RESOURCE_EXHAUSTED") && json.contains("8 MiB"), "{json}");
}

/// A body of this length that its client never sends.
struct MissingBody(u64);

impl HttpBody for MissingBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Poll::Pending
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.0)
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_waits_for_the_end_of_a_short_request_but_not_for_an_upload() {
    let router = gated(Router::new().fallback(|| async { StatusCode::FORBIDDEN }));
    for (body, expected) in [
        (Body::from("{}"), Duration::ZERO),
        (Body::new(MissingBody(2)), UNREAD_BODY_TIMEOUT),
        (Body::new(MissingBody(1 << 30)), Duration::ZERO),
    ] {
        let request = http::Request::post("/").version(http::Version::HTTP_2).body(body);
        let begun = Instant::now();
        let response = router.clone().oneshot(request.unwrap()).await.unwrap();
        assert_eq!((response.status(), begun.elapsed()), (StatusCode::FORBIDDEN, expected));
    }
}
