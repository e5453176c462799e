//! What one caller may cost, through a real port.

use std::collections::BTreeSet;

use futures::{StreamExt, stream};
use plasmavmc_proto::api::ImportImageRequest;
use prost::Message as _;
use serde_json::json;
use tonic::transport::Channel;
use tower::ServiceExt as _;

use super::rest::refusal;
use super::*;

const NATIVE: &str = "application/grpc";

impl ClientPortFixture {
    async fn channel(&self) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.address)).unwrap();
        endpoint.connect().await.unwrap()
    }
}

/// Returns when the response begins.
async fn call(
    channel: Channel,
    token: &str,
    (path, kind): (&str, &str),
    body: axum::body::Body,
) -> http::Response<tonic::body::Body> {
    let request = http::Request::post(path)
        .header("content-type", kind)
        .header("authorization", format!("Bearer {token}"));
    let request = request.body(tonic::body::Body::new(body)).unwrap();
    channel.oneshot(request).await.unwrap()
}

fn framed(message: &[u8]) -> Vec<u8> {
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    [&[0_u8][..], &length[..], message].concat()
}

fn assert_account_is_full(response: &http::Response<tonic::body::Body>) {
    let status = Status::from_header_map(response.headers()).unwrap();
    assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
    assert!(status.message().contains("32 MiB"), "{status}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_system_test_of_callers_attacks_every_route_and_method() {
    let port = ClientPortFixture::of_a_new_cluster().await;
    let methods = crate::serve::ports::method_table().unwrap();
    // That test takes these from the descriptors.
    let is_own = |path: &str| path.starts_with("/plasmavmc.") && path.matches('.').count() == 1;
    let mut served: BTreeSet<&str> = methods.all().map(|(path, _)| path).collect();
    served.extend(port.router_text.split('"'));
    served.retain(|path| path.starts_with('/') && !path.contains("axum_fallback") && !is_own(path));
    // The files of the page are served by a layer.
    served.insert("/");
    let lines = include_str!("targets.txt").lines().filter(|line| line.starts_with('/'));
    let listed: BTreeSet<&str> = lines.filter_map(|line| line.split(' ').next()).collect();
    assert_eq!(served, listed, "targets.txt must list what is served");
    port.ends().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_small_request_that_would_decode_to_much_is_refused_in_every_protocol() {
    let port = ClientPortFixture::of_a_new_cluster().await;
    let token = port.add_user(json!({"name": "board", "role": "viewer"})).await;
    // An environment of 100,000 empty VMs.
    let mut plan = vec![0x0a_u8];
    prost::encoding::encode_varint(200_000, &mut plan);
    plan.extend([0x22_u8, 0].repeat(100_000));
    let path = "/plasmavmc.EnvironmentService/PlanEnvironment";
    for kind in [NATIVE, "application/grpc-web+proto"] {
        let response = call(port.channel().await, &token, (path, kind), framed(&plan).into()).await;
        assert_account_is_full(&response);
    }
    let mut routes = plasmavmc_json::rest::ROUTES.iter();
    let rule = routes.find(|route| route.grpc_path() == path).unwrap().rule;
    let line = format!("{} {}", rule.verb, rule.path.trim_start_matches("/api/v1"));
    // An unknown field never becomes a message, so only the JSON can be charged for it.
    for field in ["vms", "unknown"] {
        let body = format!(r#"{{"environment": {{"{field}": [{}{{}}]}}}}"#, "{},".repeat(50_000));
        let answer = port.rest(&token, &line, &body).await;
        assert_eq!(refusal(&answer), (429, "TOO_MANY_REQUESTS", ""));
    }
    port.ends().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_call_to_a_guest_says_that_its_first_message_does_not_fit() {
    let port = ClientPortFixture::of_a_new_cluster().await;
    let token = port.add_user(json!({"name": "mallory", "role": "operator"})).await;
    let many_fields = framed(&[15_u8 << 3, 0].repeat(1_000_000));
    let method = ("/plasmavmc.GuestService/WriteGuestFile", NATIVE);
    let response = call(port.channel().await, &token, method, many_fields.into()).await;
    assert_account_is_full(&response);
    port.ends().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn unfinished_uploads_are_refused_at_the_limit_of_their_caller() {
    let port = ClientPortFixture::of_a_new_cluster().await;
    let token = port.add_user(json!({"name": "mallory", "role": "operator"})).await;
    let upload = ImportImageRequest {
        data: vec![0; 1_000_000],
        ..Default::default()
    };
    let whole = bytes::Bytes::from(framed(&upload.encode_to_vec()));
    let channel = port.channel().await;
    let method = ("/plasmavmc.ImageService/ImportImage", NATIVE);
    let uploads = (0..20).map(|_| {
        let unfinished = stream::iter([Ok::<_, Status>(whole.slice(..whole.len() - 1))]).chain(stream::pending());
        Box::pin(call(
            channel.clone(),
            &token,
            method,
            axum::body::Body::from_stream(unfinished),
        ))
    });
    let answered = tokio::time::timeout(Duration::from_secs(30), futures::future::select_all(uploads));
    let (first_answer, ..) = answered.await.expect("no upload was refused");
    assert_account_is_full(&first_answer);
    port.list_vms_as("localhost").await.unwrap();
    port.ends().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_that_will_not_fit_is_refused_before_it_is_received() {
    let port = ClientPortFixture::of_a_new_cluster().await;
    let token = port.add_user(json!({"name": "mallory", "role": "operator"})).await;
    let channel = port.channel().await;
    let method = ("/plasmavmc.EnvironmentService/PlanEnvironment", NATIVE);
    let calls = (0..5).map(|_| {
        let four_mib = stream::iter([Ok::<_, Status>(vec![0_u8, 0, 0x40, 0, 0])]).chain(stream::pending());
        let body = axum::body::Body::from_stream(four_mib);
        Box::pin(call(channel.clone(), &token, method, body))
    });
    let (first_answer, ..) = futures::future::select_all(calls).await;
    assert_account_is_full(&first_answer);
    port.ends().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_of_any_service_count_and_cost_no_other_caller() {
    let port = ClientPortFixture::of_a_new_cluster().await;
    let greedy = port.add_user(json!({"name": "greedy", "role": "viewer"})).await;
    let other = port.add_user(json!({"name": "other", "role": "viewer"})).await;
    let channel = port.channel().await;
    let method = ("/grpc.health.v1.Health/Watch", NATIVE);
    let (mut open, mut connections) = (Vec::new(), Vec::new());
    let refused = loop {
        let response = call(channel.clone(), &greedy, method, framed(&[]).into()).await;
        if response.headers().contains_key("grpc-status") {
            break response;
        }
        open.push(response);
        assert!(open.len() <= 512, "streams have a bound");
    };
    assert_account_is_full(&refused);
    assert!(open.len() >= 500);
    // A call that waits for its turn needs a window of room, so its refusal may leave enough for two connections.
    for _ in 0..2 {
        connections.push(port.channel().await);
        open.push(call(connections.last().unwrap().clone(), &greedy, method, framed(&[]).into()).await);
    }
    assert_eq!(port.rest(&greedy, "GET /vms", "").await.0, 429);
    for token in [other.as_str(), ""] {
        assert_eq!(port.rest(token, "GET /vms", "").await.0, 200);
    }
    drop(open);
    let released = async { while port.rest(&greedy, "GET /vms", "").await.0 != 200 {} };
    tokio::time::timeout(Duration::from_secs(30), released).await.unwrap();
    port.ends().await;
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags][..], &stream.to_be_bytes()[..], payload].concat()
}

/// A frame of HTTP/2 with a whole GET request.
fn get_frame(stream: u32, path: &str, login: &str) -> Vec<u8> {
    frame(1, 5, stream, &header_block("GET", path, login))
}

fn header_block(method: &str, path: &str, login: &str) -> Vec<u8> {
    let mut fields: Vec<u8> = Vec::new();
    for (name, value) in [
        (":method", method),
        (":scheme", "http"),
        (":authority", "localhost"),
        (":path", path),
        ("authorization", login),
    ] {
        fields.push(0);
        for text in [name, value] {
            let length = u64::try_from(text.len()).unwrap();
            fields.push(u8::try_from(length.min(127)).unwrap());
            if let Some(rest) = length.checked_sub(127) {
                prost::encoding::encode_varint(rest, &mut fields);
            }
            fields.extend_from_slice(text.as_bytes());
        }
    }
    fields
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_is_closed_when_the_buffers_of_its_unread_frames_fill_the_account() {
    let port = ClientPortFixture::of_a_new_cluster().await;
    let token = port.add_user(json!({"name": "eve", "role": "viewer"})).await;
    let path = "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo";
    let mut fields = header_block("POST", path, &format!("Bearer {token}"));
    fields.extend_from_slice(b"\x00\x0ccontent-type\x10application/grpc");
    // The server gets no window for its responses, so it stops reading within these requests for its services.
    let mut flood = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    flood.extend(frame(4, 0, 0, &[0, 4, 0, 0, 0, 0]));
    flood.extend(frame(4, 1, 0, &[]));
    flood.extend(frame(1, 4, 1, &fields));
    flood.extend(frame(0, 0, 1, &framed(&[0x3a, 0]).repeat(2000)));
    // HTTP/2 admits this many small frames. A frame of an unknown kind fills the rest of each buffer.
    for (length, count) in [(1, 1900), (256, 900)] {
        let pair = [frame(0, 0, 1, &vec![0; length]), frame(0x77, 0, 0, &[0; 16_000])].concat();
        flood.extend(pair.repeat(count));
    }
    let mut connection = TcpStream::connect(&port.address).await.unwrap();
    let closed = async {
        // Both fail if the server resets the connection.
        let _ = connection.write_all(&flood).await;
        let _ = connection.read_to_end(&mut Vec::new()).await;
        while port.rest(&token, "GET /vms", "").await.0 != 200 {}
    };
    // An unanswered ping would close it after 20 s.
    tokio::time::timeout(Duration::from_secs(18), closed).await.unwrap();
    port.ends().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_that_takes_no_refusals_is_closed_and_its_account_is_free_again() {
    let port = ClientPortFixture::of_a_new_cluster().await;
    let token = port.add_user(json!({"name": "eve", "role": "viewer"})).await;
    let (login, unknown) = (format!("Bearer {token}"), format!("/api/v1/{}", "x".repeat(8000)));
    // These settings give the server no window for the body of any response.
    let mut flood = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    flood.extend([0_u8, 0, 6, 4, 0, 0, 0, 0, 0, 0, 4, 0, 0, 0, 0]);
    flood.extend(get_frame(1, "/api/v1/vms", &login));
    for number in 1..1000 {
        flood.extend(get_frame(2 * number + 1, &unknown, &login));
    }
    let mut connection = TcpStream::connect(&port.address).await.unwrap();
    let closed = async {
        // Both fail if the server resets the connection.
        let _ = connection.write_all(&flood).await;
        let _ = connection.read_to_end(&mut Vec::new()).await;
        while port.rest(&token, "GET /vms", "").await.0 != 200 {}
    };
    // An unanswered ping would close it after 20 s.
    tokio::time::timeout(Duration::from_secs(18), closed).await.unwrap();
    port.ends().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_ends_within_a_message_is_not_passed_on() {
    let port = ClientPortFixture::of_a_new_cluster().await;
    let token = port.add_user(json!({"name": "anna", "role": "viewer"})).await;
    let method = ("/plasmavmc.VmService/ListVms", NATIVE);
    let response = call(port.channel().await, &token, method, vec![0_u8, 0, 0, 0, 9, 1].into()).await;
    let status = Status::from_header_map(response.headers()).unwrap();
    assert_eq!(status.code(), Code::InvalidArgument, "{status}");
    port.ends().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_who_calls_without_a_pause_is_slowed_down_and_not_refused() {
    let port = ClientPortFixture::of_a_new_cluster().await;
    let token = port.add_user(json!({"name": "eve", "role": "viewer"})).await;
    let (channel, began) = (port.channel().await, std::time::Instant::now());
    let method = ("/plasmavmc.UserService/WhoAmI", NATIVE);
    for _ in 0..800 {
        let response = call(channel.clone(), &token, method, framed(&[]).into()).await;
        assert!(
            !response.headers().contains_key("grpc-status"),
            "{:?}",
            response.headers()
        );
        let body = axum::body::Body::new(response.into_body());
        axum::body::to_bytes(body, usize::MAX).await.unwrap();
    }
    assert!(began.elapsed() > Duration::from_millis(1900));
    port.ends().await;
}
