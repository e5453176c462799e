use std::time::Duration;

use axum::extract::Request;
use futures::StreamExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::{DATA, HEADERS, PREFACE};
use crate::service::{ConnectionSlot, serve_client_connections};
use crate::transport::AcceptMode;

const SOON: Duration = Duration::from_secs(10);
const REQUESTS: u32 = 1000;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const SETTINGS: u8 = 4;
const UNKNOWN: u8 = 0x77;
/// `POST http /`, from the static table.
const FIELDS: &[u8] = &[0x83, 0x86, 0x84];

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags][..], &stream.to_be_bytes()[..], payload].concat()
}

/// Connects to a port that pays for 256 KiB, and never responds. It passes each request on, with the number of tasks
/// at its start.
async fn connect() -> (TcpStream, mpsc::Receiver<(Request, usize)>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (sender, requests) = mpsc::channel::<(Request, usize)>(usize::try_from(REQUESTS).unwrap());
    let app = axum::Router::new().fallback(move |request: Request| {
        let slot = request.extensions().get::<ConnectionSlot>().unwrap();
        slot.charge_unread_input_with(|bytes| bytes <= 256 << 10);
        let tasks = Handle::current().metrics().num_alive_tasks();
        assert!(sender.try_send((request, tasks)).is_ok());
        std::future::pending::<()>()
    });
    let stop = CancellationToken::new();
    tokio::spawn(serve_client_connections(
        listener,
        AcceptMode::Plain,
        Default::default(),
        app,
        10,
        stop,
    ));
    let mut client = TcpStream::connect(address).await.unwrap();
    client.set_nodelay(true).unwrap();
    client.write_all(PREFACE).await.unwrap();
    client.write_all(&frame(SETTINGS, 0, 0, &[])).await.unwrap();
    (client, requests)
}

#[tokio::test]
async fn requests_start_before_many_more_are_parsed() {
    let (mut client, mut requests) = connect().await;
    let request = |number: u32| frame(HEADERS, END_HEADERS | END_STREAM, 2 * number + 1, FIELDS);
    let flood: Vec<u8> = (0..REQUESTS).flat_map(request).collect();
    client.write_all(&flood).await.unwrap();
    for started in 0..usize::try_from(REQUESTS).unwrap() {
        let (_, tasks) = timeout(SOON, requests.recv()).await.unwrap().unwrap();
        assert!(
            tasks < started + 20,
            "{tasks} tasks when {started} requests had started"
        );
    }
}

#[tokio::test]
async fn small_frames_close_a_connection_only_if_they_are_unread_and_far_apart() {
    let (mut client, mut requests) = connect().await;
    let mut bodies = Vec::new();
    for stream in [1, 3, 5] {
        let head = frame(HEADERS, END_HEADERS, stream, FIELDS);
        client.write_all(&head).await.unwrap();
        let (request, _) = timeout(SOON, requests.recv()).await.unwrap().unwrap();
        bodies.push(request.into_body().into_data_stream());
    }
    let small = |stream: u32| frame(DATA, 0, stream, b"x");
    let far_apart = |stream: u32| [small(stream), frame(UNKNOWN, 0, 0, &[0; 16_000])].concat();

    // Stream 5 gets frames that are close together, and never reads them. Stream 1 is read.
    client.write_all(&small(5).repeat(300)).await.unwrap();
    for _ in 0..100 {
        client.write_all(&far_apart(1)).await.unwrap();
        let data = timeout(SOON, bodies[0].next()).await.unwrap().unwrap().unwrap();
        assert_eq!(data.len(), 1);
    }
    bodies.truncate(2);

    // Each of these frames can keep a buffer that has grown to four frames.
    let in_own_buffer = [far_apart(3), frame(UNKNOWN, 0, 0, &[0; 16_000]).repeat(3)].concat();
    let closed = async {
        // Both fail if the server resets the connection.
        let _ = client.write_all(&in_own_buffer.repeat(8)).await;
        let _ = client.read_to_end(&mut Vec::new()).await;
    };
    timeout(SOON, closed).await.unwrap();
}
