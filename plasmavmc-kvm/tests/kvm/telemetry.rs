//! The host's end of the agent's channel, with guests that are played: agents that die, flood and reconnect.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use plasmavmc_agent::frame::{self, Decoder};
use plasmavmc_agent::message::{Hello, Report, ToGuest, ToHost, to_guest, to_host};
use plasmavmc_kvm::telemetry::Telemetry;
use prost::Message;
use tempfile::TempDir;

const SOON: Duration = Duration::from_secs(20);
const BETWEEN_LOOKS: Duration = Duration::from_millis(10);

struct TelemetryFixture {
    directory: TempDir,
    telemetry: Telemetry,
}

impl TelemetryFixture {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let telemetry = Telemetry::listen(&directory.path().join("agent.sock"), "web").unwrap();
        Self { directory, telemetry }
    }

    fn port(&self) -> PathBuf {
        self.directory.path().join("agent.sock")
    }

    /// Waits for a report of the guest with this name.
    async fn hears(&self, hostname: &str) {
        let start = Instant::now();
        let is_heard = || {
            let latest = self.telemetry.latest_report().and_then(|telemetry| telemetry.latest);
            latest.is_some_and(|report| report.hostname == hostname)
        };
        while !is_heard() {
            assert!(start.elapsed() < SOON, "no report of {hostname}");
            tokio::time::sleep(BETWEEN_LOOKS).await;
        }
    }
}

fn framed(message: to_host::Message) -> Vec<u8> {
    let message = ToHost { message: Some(message) };
    frame::encode(&message.encode_to_vec()).unwrap()
}

fn hello(session: u64) -> Vec<u8> {
    framed(to_host::Message::Hello(Hello {
        session,
        ..Hello::default()
    }))
}

fn report(hostname: &str) -> Vec<u8> {
    framed(to_host::Message::Report(Report {
        hostname: hostname.to_owned(),
        ..Report::default()
    }))
}

/// An agent, with blocking calls: it runs in a thread of its own.
struct FakeTelemetryAgent {
    stream: UnixStream,
    decoder: Decoder,
}

impl FakeTelemetryAgent {
    fn connect(port: &Path) -> Self {
        let stream = UnixStream::connect(port).unwrap();
        stream.set_read_timeout(Some(SOON)).unwrap();
        Self {
            stream,
            decoder: Decoder::default(),
        }
    }

    fn send(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).unwrap();
    }

    /// Answers the next ping. Returns false if the host has hung up.
    fn answer(&mut self) -> bool {
        loop {
            let payload = self.decoder.next();
            let message = payload.and_then(|payload| ToGuest::decode(payload.as_slice()).unwrap().message);
            if let Some(to_guest::Message::Ping(ping)) = message {
                return self.stream.write_all(&hello(ping.session)).is_ok();
            }
            let mut bytes = [0; 1024];
            match self.stream.read(&mut bytes) {
                Ok(0) | Err(_) => return false,
                Ok(count) => self.decoder.push(&bytes[..count]),
            }
        }
    }
}

async fn played<T: Send + 'static>(guest: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(guest).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_that_is_killed_in_a_frame_does_not_hide_the_next_one() {
    let host = TelemetryFixture::new();
    let port = host.port();
    let mut guest = played(move || {
        let mut guest = FakeTelemetryAgent::connect(&port);
        assert!(guest.answer());
        guest.send(&report("first"));
        guest
    })
    .await;
    host.hears("first").await;
    // The port stays open, because QEMU holds it.
    let _guest = played(move || {
        let cut = report("cut");
        guest.send(&cut[..cut.len() - 3]);
        guest.send(&hello(0));
        assert!(guest.answer());
        guest.send(&report("second"));
        guest
    })
    .await;
    host.hears("second").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guest_that_floods_its_port_delays_no_other() {
    let (flooded, other) = (TelemetryFixture::new(), TelemetryFixture::new());
    let ports = (flooded.port(), other.port());
    let _guests = played(move || {
        let mut flooding = FakeTelemetryAgent::connect(&ports.0);
        let junk = b"QTX\x01\x00\x00\x20\x00".repeat(8 * 1024);
        for _ in 0..200 {
            flooding.send(&junk);
        }
        let mut guest = FakeTelemetryAgent::connect(&ports.1);
        assert!(guest.answer());
        guest.send(&report("other"));
        (flooding, guest)
    })
    .await;
    other.hears("other").await;
    assert!(flooded.telemetry.latest_report().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thousand_connections_leave_no_descriptor() {
    /// Other tests of this program may open some meanwhile.
    const OTHERS: usize = 100;
    let open = || std::fs::read_dir("/proc/self/fd").unwrap().count();
    let host = TelemetryFixture::new();
    let (port, before) = (host.port(), open());
    let guests = played(move || {
        for _ in 0..1000 {
            drop(FakeTelemetryAgent::connect(&port));
        }
        let mut guest = FakeTelemetryAgent::connect(&port);
        // The first pings may be those for earlier connections.
        while guest.answer() && guest.stream.write_all(&report("last")).is_ok() {}
    });
    let listening = async {
        host.hears("last").await;
        assert!(open() < before + OTHERS, "{before} descriptors became {}", open());
        drop(host);
    };
    tokio::join!(guests, listening);
}
