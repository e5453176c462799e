//! Peers whose wrong is in sizes, times and amounts, not in words.

use std::time::Duration;

use plasmavmc_kvm::qmp::{CloseReason, ConnectError, EventsError, MAX_LINE_BYTES, QmpError, connect};
use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use serde_json::{Value, json};

use super::faithful::{FakeMonitor, GREETING, SOON};

const SHORT: Duration = Duration::from_millis(100);

/// A node of `query-named-block-nodes` with this file name.
fn block_node(name: &str, file: &str) -> String {
    let counters: String = (0..22).map(|number| format!(r#""counter{number}": 0, "#)).collect();
    let specific = r#""format-specific": {"type": "qcow2", "data": {"compat": "1.1", "corrupt": false}}"#;
    let image = format!(r#""image": {{"virtual-size": 1, "filename": "{file}", "format": "qcow2", {specific}}}"#);
    let cache = r#""cache": {"no-flush": false, "direct": true, "writeback": true}"#;
    format!(r#"{{{counters}{image}, {cache}, "node-name": "{name}", "backing_file": "{file}", "file": "{file}"}}"#)
}

#[tokio::test]
async fn the_nodes_of_eight_disks_with_64_layers_all_arrive() {
    let monitor = FakeMonitor::new();
    let (connection, mut peer) = monitor.connected().await;
    let chain = r#"json:{\"backing\": "#.repeat(240);
    let layer = format!(
        "{}, {}",
        block_node("layer", &chain),
        block_node("file", "/dev/fdset/9")
    );
    let nodes = vec![layer; 8 * 64].join(", ");
    let reply = async {
        let id = peer.read().await["id"].clone();
        let line = format!("{{\"return\": [{nodes}], \"id\": {id}}}\r\n");
        peer.send(line.as_bytes()).await;
    };
    let query = connection.qmp.execute_raw("query-named-block-nodes", Value::Null, SOON);
    let (answer, ()) = tokio::join!(query, reply);
    assert_eq!(answer.unwrap()[2 * 8 * 64 - 1]["file"], "/dev/fdset/9");
}

#[tokio::test]
async fn a_short_line_of_many_values_ends_the_connection() {
    for (command, members, repeats) in [
        ("query-status", r#""id": 2, "return""#, 1000),
        ("query-named-block-nodes", r#""id": 2, "return""#, 10_000),
        ("query-named-block-nodes", r#""event": "BIG", "data""#, 100),
    ] {
        let monitor = FakeMonitor::new();
        let (connection, mut peer) = monitor.connected().await;
        let line = format!("{{{members}: [{}0]}}\n", r#"{"":{"":{"":0}}},"#.repeat(repeats));
        let reply = async {
            peer.read().await;
            peer.send(line.as_bytes()).await;
        };
        let (answer, ()) = tokio::join!(connection.qmp.execute_raw(command, Value::Null, SOON), reply);
        let error = answer.unwrap_err().to_string();
        assert!(error.contains("the answer has more than"), "{error}");
    }
}

#[tokio::test]
async fn a_line_without_end_ends_the_connection_and_not_the_memory() {
    let monitor = FakeMonitor::new();
    let (connection, mut peer) = monitor.connected().await;
    let flood = async {
        peer.read().await;
        let piece = vec![b'x'; 1024 * 1024];
        for _ in 0..=MAX_LINE_BYTES / piece.len() {
            peer.send(&piece).await;
        }
        peer.until_hung_up().await;
    };
    let (answer, ()) = tokio::join!(connection.qmp.execute_raw("query-status", Value::Null, SOON), flood);
    let error = answer.unwrap_err();
    assert!(matches!(&error, QmpError::Interrupted { .. }), "{error}");
    let reason = connection.qmp.closed().await;
    assert!(matches!(*reason, CloseReason::NotQmp(_)), "{reason}");
}

#[tokio::test]
async fn a_flood_of_events_is_told_as_lost_and_commands_work() {
    let monitor = FakeMonitor::new();
    let (mut connection, mut peer) = monitor.connected().await;
    let flood = async {
        let events = "{\"event\": \"TICK\"}\n".repeat(5000);
        peer.send(events.as_bytes()).await;
        let command = peer.read().await;
        peer.answer(&command, json!("fine")).await;
    };
    let (answer, ()) = tokio::join!(connection.qmp.execute_raw("query-status", Value::Null, SOON), flood);
    assert_eq!(answer.unwrap(), json!("fine"));
    let Err(EventsError::Lagged { missed }) = connection.events.next().await else {
        panic!("the loss was not told")
    };
    let mut seen = 0;
    connection.qmp.close().await;
    while connection.events.next().await.is_ok() {
        seen += 1;
    }
    assert_eq!(missed + seen, 5000);
}

#[tokio::test]
async fn a_command_nobody_waits_for_is_taken_back_before_it_is_sent() {
    let monitor = FakeMonitor::new();
    let (connection, mut peer) = monitor.connected().await;
    // The window fills up with commands that are not answered.
    for number in 0..7 {
        let error = connection
            .qmp
            .execute_raw(&format!("hangs-{number}"), Value::Null, SHORT)
            .await;
        assert!(matches!(error, Err(QmpError::TimedOut { .. })));
    }
    let dropped = connection.qmp.execute_raw("withdrawn", Value::Null, SOON);
    assert!(tokio::time::timeout(SHORT, dropped).await.is_err());
    let answers = async {
        let mut names = Vec::new();
        for _ in 0..8 {
            let command = peer.read().await;
            names.push(command["execute"].as_str().unwrap_or_default().to_owned());
            peer.answer(&command, json!(names.len())).await;
        }
        names
    };
    let (wanted, names) = tokio::join!(connection.qmp.execute_raw("wanted", Value::Null, SOON), answers);
    assert_eq!(wanted.unwrap(), json!(8));
    assert_eq!(names[7], "wanted", "{names:?}");
}

#[tokio::test]
async fn what_does_not_greet_as_qmp_is_no_monitor() {
    for greeting in [
        "HTTP/1.1 400 Bad Request\r\n",
        "{\"return\": {}}\n",
        "\n",
        "\u{0}\u{1}\n",
    ] {
        let monitor = FakeMonitor::new();
        let path = monitor.path();
        let greet = async {
            let mut peer = monitor.accept().await;
            peer.send(greeting.as_bytes()).await;
            peer.until_hung_up().await;
        };
        let (connection, ()) = tokio::join!(connect(&path, SOON), greet);
        let error = connection.unwrap_err();
        assert!(matches!(error, ConnectError::NotQmp { .. }), "{greeting:?}: {error}");
    }
}

#[tokio::test]
async fn a_monitor_that_ends_or_falls_silent_while_it_is_greeted_is_told_apart() {
    let monitor = FakeMonitor::new();
    let path = monitor.path();
    let ends = async { monitor.accept().await.end() };
    let (connection, ()) = tokio::join!(connect(&path, SOON), ends);
    assert!(matches!(connection.unwrap_err(), ConnectError::Eof { .. }));

    let silent = async {
        let mut peer = monitor.accept().await;
        peer.send(GREETING.as_bytes()).await;
        peer.until_hung_up().await;
    };
    let (connection, ()) = tokio::join!(connect(&path, SHORT), silent);
    assert!(matches!(connection.unwrap_err(), ConnectError::Negotiation { .. }));
}

/// Anything a peer may send that is not the answer to a command that waits.
fn noise() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        prop::collection::vec(any::<u8>(), 0..200),
        Just(b"{\"event\": \"INVENTED\", \"data\": [1]}".to_vec()),
        Just(b"{\"return\": \"wrong\", \"id\": 1}".to_vec()),
        Just(b"{\"return\": \"wrong\", \"id\": 999}".to_vec()),
        Just(b"{\"return\": \"wrong\"}".to_vec()),
        Just(b"{\"error\": {\"class\": \"Invented\"}, \"id\": null}".to_vec()),
        Just(GREETING.as_bytes().to_vec()),
        Just(vec![0xFF; 50]),
    ]
}

#[test]
fn whatever_noise_surrounds_it_a_command_gets_its_own_answer() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();
    let case = (prop::collection::vec(noise(), 0..20), 1_usize..100);
    let config = ProptestConfig {
        cases: 100,
        failure_persistence: None,
        ..ProptestConfig::default()
    };
    let judged = TestRunner::new(config).run(&case, |(noises, piece)| {
        let answer = runtime.block_on(async {
            let monitor = FakeMonitor::new();
            let (connection, mut peer) = monitor.connected().await;
            let bytes: Vec<u8> = noises.iter().flat_map(|noise| [noise, &b"\n"[..]].concat()).collect();
            let reply = async {
                for piece in bytes.chunks(piece) {
                    peer.send(piece).await;
                }
                let command = peer.read().await;
                peer.answer(&command, json!("right")).await;
                peer
            };
            let (answer, _peer) = tokio::join!(connection.qmp.execute_raw("good", json!({}), SOON), reply);
            answer
        });
        prop_assert_eq!(answer.unwrap(), json!("right"));
        Ok(())
    });
    judged.unwrap();
}
