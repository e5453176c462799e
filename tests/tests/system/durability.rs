//! Every acknowledged write has been synced. The test proves it by tracing the system calls of all members.
//!
//! For every put, a quorum of members must have written the put's bytes to a file, and a later sync of that file must
//! have returned before the reply to the client was sent.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use chainfire::kv::{Key, Value};
use hyper_util::rt::TokioIo;
use plasmavmc_tests::lab::hosts::Lab;
use plasmavmc_tests::lab::store::{MemberClient, MemberEnv, StoreCluster};
use plasmavmc_tests::lab::trace::{SystemCall, Tracer, UnixSeconds, now};
use plasmavmc_tests::store::PlantedBug;
use tokio::net::TcpStream;
use tonic::transport::Endpoint;

const MEMBERS: usize = 3;
const QUORUM: usize = 2;
const PUTS: usize = 60;

/// One put, as its client recorded it.
struct RecordedPut {
    /// Bytes that no other put contains.
    mark: String,
    sent: UnixSeconds,
    answered: UnixSeconds,
}

/// The system calls of one member.
struct MemberTrace {
    dir: PathBuf,
    calls: Vec<SystemCall>,
}

impl MemberTrace {
    /// Whether this member had written the bytes to a file and synced it before this time.
    fn synced(&self, mark: &str, before: UnixSeconds) -> bool {
        let is_ours = |call: &SystemCall| PathBuf::from(&call.target).starts_with(&self.dir) && call.succeeded;
        let writes = self
            .calls
            .iter()
            .filter(|call| is_ours(call) && call.arguments.contains(mark));
        let mut writes = writes.filter(|call| !call.is_sync());
        writes.any(|write| {
            let later = |call: &&SystemCall| call.is_sync() && is_ours(call) && call.target == write.target;
            let mut syncs = self.calls.iter().filter(later);
            syncs.any(|sync| sync.began >= write.returned && sync.returned <= before)
        })
    }

    /// When the reply to the client at a port was sent: the last packet before the client received it.
    fn replied(&self, client_port: u16, put: &RecordedPut) -> Option<UnixSeconds> {
        let to_client = format!("->10.77.0.1:{client_port}]");
        let sends = self.calls.iter().filter(|call| call.target.ends_with(&to_client));
        let times = sends
            .map(|call| call.began)
            .filter(|began| (put.sent..put.answered).contains(began));
        times.reduce(UnixSeconds::max)
    }
}

/// Makes one put after the other through one member, while all members are traced. Returns for each put how many
/// members had synced it before the reply was sent.
fn synced_members_of_each_put(env: MemberEnv) -> Vec<usize> {
    let lab = Lab::with_hosts(MEMBERS).expect("a lab");
    lab.run_with(async || {
        let fleet = StoreCluster::bootstrap(&lab, MEMBERS, env).await.expect("a cluster");
        let (client, port) = client_with_known_port(&fleet.address(1)).await;
        let tracers: Vec<Tracer> = (0..MEMBERS)
            .map(|host| {
                let pid = fleet.process(host).expect("it runs").pid();
                Tracer::attach(pid, &lab.directory().join(format!("{host}.trace"))).expect("a trace")
            })
            .collect();

        let mut puts = Vec::new();
        for number in 0..PUTS {
            let mark = format!("mark-{number:04}-{}", std::process::id());
            let sent = now();
            client
                .put(&Key::from("traced"), &Value::from(mark.clone()))
                .await
                .expect("a put");
            puts.push(RecordedPut {
                mark,
                sent,
                answered: now(),
            });
        }

        let port = port.lock().expect("no panic").expect("the client has connected");
        let members = (0..MEMBERS).zip(tracers);
        let evidence: Vec<MemberTrace> = members
            .map(|(member, tracer)| MemberTrace {
                dir: lab[member].disk().to_owned(),
                calls: tracer.finish().expect("system calls"),
            })
            .collect();
        puts.iter()
            .map(|put| {
                let replied = evidence[1]
                    .replied(port, put)
                    .unwrap_or_else(|| panic!("no reply to {} was seen", put.mark));
                evidence
                    .iter()
                    .filter(|member| member.synced(&put.mark, replied))
                    .count()
            })
            .collect()
    })
}

type Port = Arc<Mutex<Option<u16>>>;

async fn client_with_known_port(address: &str) -> (MemberClient, Port) {
    let port = Port::default();
    let (seen, target) = (Arc::clone(&port), address.to_owned());
    let connect = tower::service_fn(move |_| {
        let (seen, target) = (Arc::clone(&seen), target.clone());
        async move {
            let stream = TcpStream::connect(target).await?;
            *seen.lock().expect("no panic") = Some(stream.local_addr()?.port());
            Ok::<_, std::io::Error>(TokioIo::new(stream))
        }
    });
    let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("an address");
    let channel = endpoint.connect_with_connector(connect).await.expect("a connection");
    (
        MemberClient::with_channel(address, channel, Duration::from_secs(10)),
        port,
    )
}

#[test]
fn every_acknowledged_put_was_synced_on_a_quorum_before_the_reply() {
    let synced = synced_members_of_each_put(Vec::new());
    let breaches = synced.iter().filter(|members| **members < QUORUM).count();
    assert_eq!(breaches, 0, "members that had synced, by put: {synced:?}");
}

#[test]
fn acknowledging_before_the_sync_is_seen() {
    let synced = synced_members_of_each_put(PlantedBug::AckBeforeFsync.env());
    let breaches = synced.iter().filter(|members| **members < QUORUM).count();
    assert!(
        breaches > PUTS / 2,
        "a member that acknowledges before it syncs passed for an honest one (is the binary built with \
         --features faults?): {synced:?}"
    );
}
