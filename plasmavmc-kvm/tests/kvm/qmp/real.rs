//! What QEMU 7.2 and later really do.

use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use plasmavmc_kvm::qmp::{CloseReason, ConnectError, EventsError, QmpError, connect};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::qemu::{SOON, TestQemu};

const SHORT: Duration = Duration::from_millis(300);

/// Small and quick.
fn paused() -> TestQemu {
    TestQemu::start_in(tempfile::tempdir().unwrap(), &["-S", "-m", "16"])
}

fn null_device() -> OwnedFd {
    std::fs::File::open("/dev/null").unwrap().into()
}

#[tokio::test]
async fn a_paused_qemu_greets_and_tells_its_state() {
    let qemu = paused();
    let qmp = qemu.connect().await.qmp;
    assert_eq!(qmp.peer_pid(), Some(qemu.pid().as_raw_nonzero().get()));
    let status = qmp.execute_raw("query-status", json!({}), SOON).await.unwrap();
    assert_eq!(status["status"], "prelaunch");
    assert_eq!(status["running"], false);
}

#[tokio::test]
async fn a_hundred_commands_at_once_get_their_own_answers() {
    let qemu = paused();
    let qmp = qemu.connect().await.qmp;
    let commands = (0..100).map(|number| {
        let qmp = qmp.clone();
        tokio::spawn(async move {
            // The refusal names what was asked for.
            let name = format!("no-such-command-{number}");
            (name.clone(), qmp.execute_raw(&name, Value::Null, SOON).await)
        })
    });
    for command in commands.collect::<Vec<_>>() {
        let (name, answer) = command.await.unwrap();
        let error = answer.unwrap_err();
        let QmpError::Refused { refusal, .. } = &error else {
            panic!("{error}")
        };
        assert_eq!(refusal.class, "CommandNotFound");
        assert!(refusal.text.contains(&format!("command {name} ")), "{refusal}");
    }
}

#[tokio::test]
async fn descriptors_arrive_each_under_its_own_name() {
    let qemu = paused();
    let qmp = qemu.connect().await.qmp;
    let (one, two) = tokio::join!(
        qmp.getfd("tap0", null_device(), SOON),
        qmp.getfd("tap1", null_device(), SOON),
    );
    one.unwrap();
    two.unwrap();
    for name in ["tap0", "tap1"] {
        let closed = qmp.execute_raw("closefd", json!({ "fdname": name }), SOON).await;
        assert_eq!(closed.unwrap(), json!({}), "{name}");
    }
}

#[tokio::test]
async fn events_are_told_to_every_subscriber() {
    let qemu = paused();
    let connection = qemu.connect().await;
    let (qmp, mut first) = (connection.qmp, connection.events);
    let mut second = qmp.events();
    qmp.execute_raw("cont", json!({}), SOON).await.unwrap();
    for events in [&mut first, &mut second] {
        let event = tokio::time::timeout(SOON, events.next()).await.unwrap().unwrap();
        assert_eq!(event.name, "RESUME");
    }
    qmp.close().await;
    assert_eq!(first.next().await, Err(EventsError::Closed));
}

#[tokio::test]
async fn a_killed_qemu_is_seen_at_once_and_a_command_to_it_says_why() {
    let qemu = paused();
    let qmp = qemu.connect().await.qmp;
    let killed = Instant::now();
    qemu.signal(Signal::KILL);
    let reason = tokio::time::timeout(SOON, qmp.closed()).await.unwrap();
    assert!(matches!(*reason, CloseReason::Eof), "{reason}");
    assert!(killed.elapsed() < Duration::from_secs(2), "{:?}", killed.elapsed());
    let error = qmp.execute_raw("query-status", json!({}), SOON).await.unwrap_err();
    assert!(matches!(error, QmpError::Closed { .. }), "{error}");
}

#[tokio::test]
async fn a_stopped_qemu_misses_deadlines_and_its_late_answers_disturb_nobody() {
    let qemu = paused();
    let qmp = qemu.connect().await.qmp;
    qemu.stop().await;
    let error = qmp.execute_raw("query-name", json!({}), SHORT).await.unwrap_err();
    assert!(matches!(error, QmpError::TimedOut { .. }), "{error}");
    // Once the window is full of unanswered commands, it is known that nothing was sent.
    let mut unsent = 0;
    for _ in 0..10 {
        let error = qmp.execute_raw("query-name", json!({}), SHORT).await.unwrap_err();
        unsent += usize::from(matches!(error, QmpError::NotSent { .. }));
    }
    assert_eq!(unsent, 4);
    qemu.signal(Signal::CONT);
    let status = qmp.execute_raw("query-status", json!({}), SOON).await.unwrap();
    assert_eq!(status["running"], false);
}

#[tokio::test]
async fn a_stopped_qemu_accepts_and_never_greets() {
    let qemu = paused();
    qemu.connect().await.qmp.close().await;
    qemu.stop().await;
    let error = connect(&qemu.monitor(), SHORT).await.unwrap_err();
    assert!(matches!(error, ConnectError::NoGreeting { .. }), "{error}");
    qemu.signal(Signal::CONT);
    qemu.connect().await;
}

#[tokio::test]
async fn a_monitor_that_somebody_holds_greets_nobody_else_until_it_is_free() {
    let qemu = paused();
    let holder = qemu.connect().await.qmp;
    let error = connect(&qemu.monitor(), SHORT).await.unwrap_err();
    assert!(matches!(error, ConnectError::NoGreeting { .. }), "{error}");
    holder.close().await;
    qemu.connect().await;
}

#[tokio::test]
async fn a_monitor_is_reached_through_a_path_of_any_length() {
    let long = tempfile::tempdir().unwrap();
    let directory = long.path().join("l".repeat(200));
    std::fs::create_dir(&directory).unwrap();
    let directory = tempfile::Builder::new().tempdir_in(directory).unwrap();
    let qemu = TestQemu::start_in(directory, &["-S", "-m", "16"]);
    assert!(qemu.monitor().as_os_str().len() > 200);
    let qmp = qemu.connect().await.qmp;
    qmp.execute_raw("query-status", json!({}), SOON).await.unwrap();
}

#[tokio::test]
async fn nothing_greets_where_nothing_listens() {
    let directory = tempfile::tempdir().unwrap();
    let error = connect(&directory.path().join("qmp.sock"), SOON).await.unwrap_err();
    assert!(error.to_string().contains("not found; its process"), "{error}");
}

#[tokio::test]
async fn the_schema_of_a_real_qemu_is_within_the_limits() {
    let qemu = paused();
    let qmp = qemu.connect().await.qmp;
    let schema = qmp.execute_raw("query-qmp-schema", json!({}), SOON).await.unwrap();
    assert!(schema.as_array().unwrap().len() > 500);
}
