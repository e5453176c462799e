//! Channels against a QEMU made of sockets, which connects, breaks off and does not read when it is told to.

use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use plasmavmc_kvm::channel::{Channel, ChannelEvent, ChannelOptions, Console, ConsoleChunk, SendError};
use plasmavmc_kvm::runtime::{MAX_LOG_BYTES, RuntimeDirectory, file};
use plasmavmc_types::VmId;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

const SOON: Duration = Duration::from_secs(20);
const SHORT: Duration = Duration::from_millis(100);

struct ChannelFixture {
    directory: TempDir,
    channel: Channel,
}

fn scene_with(inbox_bytes: usize) -> ChannelFixture {
    let directory = tempfile::tempdir().unwrap();
    let options = ChannelOptions { inbox_bytes };
    let channel = Channel::listen(&directory.path().join("port.sock"), options).unwrap();
    ChannelFixture { directory, channel }
}

fn scene() -> ChannelFixture {
    scene_with(1024 * 1024)
}

impl ChannelFixture {
    fn path(&self) -> PathBuf {
        self.directory.path().join("port.sock")
    }

    /// QEMU connects, and the channel has seen it.
    async fn connect(&self) -> UnixStream {
        let mut state = self.channel.state();
        let before = state.borrow().sessions;
        let stream = UnixStream::connect(self.path()).await.unwrap();
        let seen = state.wait_for(|state| state.sessions > before && state.connected);
        tokio::time::timeout(SOON, seen).await.unwrap().unwrap();
        stream
    }

    async fn next(&mut self) -> ChannelEvent {
        tokio::time::timeout(SOON, self.channel.receive())
            .await
            .unwrap()
            .unwrap()
    }
}

fn data(text: &str) -> ChannelEvent {
    ChannelEvent::Data(text.as_bytes().to_vec())
}

#[tokio::test]
async fn the_newest_connection_wins_and_the_last_words_of_the_old_one_are_heard() {
    let mut scene = scene();
    let mut old = scene.connect().await;
    old.write_all(b"last words").await.unwrap();
    let mut new = scene.connect().await;
    new.write_all(b"first words").await.unwrap();
    for expected in [
        ChannelEvent::Connected,
        data("last words"),
        ChannelEvent::Disconnected,
        ChannelEvent::Connected,
        data("first words"),
    ] {
        assert_eq!(scene.next().await, expected);
    }
    scene
        .channel
        .sender()
        .send(b"for the new".to_vec(), SOON)
        .await
        .unwrap();
    let mut read = [0; 11];
    new.read_exact(&mut read).await.unwrap();
    assert_eq!(&read, b"for the new");
    assert_eq!(old.read(&mut read).await.unwrap(), 0, "the old one is hung up on");
}

#[tokio::test]
async fn nothing_is_kept_for_a_session_that_is_still_to_come() {
    let scene = scene();
    let error = scene
        .channel
        .sender()
        .send(b"too early".to_vec(), SOON)
        .await
        .unwrap_err();
    assert!(
        matches!(error, SendError::NotConnected { .. }) && !error.is_partially_sent(),
        "{error}"
    );
    let mut peer = scene.connect().await;
    scene.channel.sender().send(b"in time".to_vec(), SOON).await.unwrap();
    let mut read = [0; 7];
    peer.read_exact(&mut read).await.unwrap();
    assert_eq!(&read, b"in time");
}

#[tokio::test]
async fn a_peer_that_does_not_read_costs_deadlines_and_no_frame_is_torn() {
    let scene = scene();
    let mut peer = scene.connect().await;
    let sender = scene.channel.sender();
    let long = vec![b'L'; 2 * 1024 * 1024];
    let error = sender.send(long.clone(), SHORT).await.unwrap_err();
    assert!(
        matches!(error, SendError::Unfinished { written, .. } if written > 0),
        "{error}"
    );
    let error = sender.send(b"taken back".to_vec(), SHORT).await.unwrap_err();
    assert!(
        matches!(error, SendError::NotSent { .. }) && !error.is_partially_sent(),
        "{error}"
    );

    let mut read = vec![0; long.len() + 4];
    let (sent, all) = tokio::join!(sender.send(b"next".to_vec(), SOON), peer.read_exact(&mut read));
    sent.unwrap();
    all.unwrap();
    assert!(read[..long.len()] == long, "the frame that was begun is whole");
    assert_eq!(&read[long.len()..], b"next");
}

#[tokio::test]
async fn a_consumer_that_pauses_never_stops_the_peer() {
    const SENT: usize = 10 * 1024 * 1024;
    let mut scene = scene_with(100_000);
    let mut peer = scene.connect().await;
    let written = tokio::time::timeout(SOON, peer.write_all(&vec![b'x'; SENT])).await;
    written.expect("the reader drains").unwrap();
    peer.shutdown().await.unwrap();
    let (mut kept, mut lost) = (0, 0);
    loop {
        match scene.next().await {
            ChannelEvent::Data(bytes) => kept += bytes.len(),
            ChannelEvent::Lost { bytes } => lost += bytes,
            ChannelEvent::Connected => {}
            ChannelEvent::Disconnected => break,
        }
    }
    assert_eq!(kept as u64 + lost, SENT as u64);
    assert_eq!(lost, scene.channel.lost_bytes());
    assert!(kept >= 90_000 && lost > 0, "{kept} kept, {lost} lost");
}

#[tokio::test]
async fn a_thousand_connections_leave_no_descriptor() {
    let fds = || std::fs::read_dir("/proc/self/fd").unwrap().count();
    let mut scene = scene();
    // What the runtime opens for itself is open now.
    drop(scene.connect().await);
    for _ in 0..1000 {
        let mut peer = scene.connect().await;
        peer.write_all(b"half a fra").await.unwrap();
        drop(peer);
        while scene.next().await != ChannelEvent::Disconnected {}
    }
    let socket = scene.path();
    // Other tests of this process open descriptors, too; a thousand would stand out.
    let left = fds();
    assert!(left < 500, "{left} descriptors are open");
    scene.channel.close().await;
    assert!(!socket.exists());
}

#[tokio::test]
async fn closing_tells_the_peer_and_whoever_still_sends() {
    let scene = scene();
    let mut peer = scene.connect().await;
    let sender = scene.channel.sender();
    scene.channel.close().await;
    assert_eq!(peer.read(&mut [0; 1]).await.unwrap(), 0);
    let error = sender.send(b"late".to_vec(), SOON).await.unwrap_err();
    assert!(matches!(error, SendError::Closed { .. }), "{error}");
}

/// A console, with the log that QEMU would append to.
fn console_in(vms: &TempDir) -> (RuntimeDirectory, Console, File) {
    let directory = RuntimeDirectory::create(vms.path(), VmId::from_uuid(uuid::Uuid::from_u128(1))).unwrap();
    directory.share_with_qemu(None).unwrap();
    let [log, input] = directory.open_console().map(Result::ok);
    let output = File::options()
        .append(true)
        .open(directory.path().join(file::CONSOLE_LOG));
    (directory, Console::new(log, input), output.unwrap())
}

fn append(mut log: &File, bytes: &[u8]) {
    std::io::Write::write_all(&mut log, bytes).unwrap();
}

#[tokio::test]
async fn every_watcher_of_a_console_sees_the_past_and_the_present() {
    let vms = tempfile::tempdir().unwrap();
    let (_directory, console, log) = console_in(&vms);
    let mut first = console.watch();
    let (text, ()) = tokio::join!(biased; seen(&mut first, 8), async { append(&log, b"SeaBIOS\n") });
    assert_eq!(text, "SeaBIOS\n");
    append(&log, b"login: ");
    assert_eq!(seen(&mut console.watch(), 15).await, "SeaBIOS\nlogin: ");
    drop(console);
    assert_eq!(seen(&mut first, 7).await, "login: ");
    assert_eq!(tokio::time::timeout(SOON, first.next()).await.unwrap(), None);
}

#[tokio::test]
async fn input_that_the_guest_does_not_read_fails_at_its_deadline() {
    let vms = tempfile::tempdir().unwrap();
    let (_directory, console, _log) = console_in(&vms);
    let error = console.write(vec![b'x'; 4 << 20], SHORT).await.unwrap_err();
    assert!(matches!(error, SendError::NotSent { .. }), "{error}");
}

#[tokio::test]
async fn a_trim_of_the_log_costs_only_a_slow_watcher_and_it_is_told() {
    let vms = tempfile::tempdir().unwrap();
    let (directory, console, log) = console_in(&vms);
    let (mut slow, mut quick) = (console.watch(), console.watch());
    let length = MAX_LOG_BYTES as usize + 1;
    append(&log, &vec![b'x'; length]);
    seen(&mut quick, length).await;
    let bytes = console.trim_log(|| directory.cap_log(file::CONSOLE_LOG)).unwrap();
    append(&log, b"more");
    assert_eq!(seen(&mut quick, 4).await, "more");
    assert_eq!(slow.next().await, Some(ConsoleChunk::Missed { bytes }));
    assert!(seen(&mut slow, length - bytes as usize + 4).await.ends_with("xmore"));
    assert_eq!(console.scrollback().len(), 256 * 1024);
}

/// So many bytes, however they are cut.
async fn seen(watcher: &mut plasmavmc_kvm::channel::ConsoleWatcher, count: usize) -> String {
    let mut all = String::new();
    while all.len() < count {
        match tokio::time::timeout(SOON, watcher.next()).await.unwrap() {
            Some(ConsoleChunk::Bytes(bytes)) => all.push_str(std::str::from_utf8(&bytes).unwrap()),
            other => panic!("{other:?}"),
        }
    }
    all
}
