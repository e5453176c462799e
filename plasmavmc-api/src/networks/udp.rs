//! Forwards the datagrams of an exposed port. Each address and port of a client gets a session with the guest.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use plasmavmc_core::networks::exposed::{ForwardTarget, admits_client, serves_address};
use plasmavmc_proto::api::ConnectRequest;
use plasmavmc_proto::api::connect_request::Target;
use plasmavmc_store::task;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::time::{Instant, interval};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;

use crate::Member;
use crate::connect::{CHUNK_BYTES, open_exposed_port};

/// A new session replaces the one that was idle longest, because DNS clients use a new port for each query.
const MAX_SESSIONS: usize = 128;
/// No session is replaced sooner. This limits the rate of new connections between hosts.
const MIN_SESSION_TIME: Duration = Duration::from_millis(500);
/// As long as Linux keeps a UDP stream in its NAT.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// More datagrams of a client are dropped while its guest is slow.
const MAX_QUEUED: usize = 32;

struct Session {
    to_guest: mpsc::Sender<ConnectRequest>,
    began_at: Instant,
    used_at: Instant,
    task: AbortOnDropHandle<()>,
}

/// Runs until it is dropped. `listen` is the address of the socket.
pub(super) async fn forward(member: Arc<Member>, socket: UdpSocket, listen: IpAddr, target: ForwardTarget) {
    let (socket, mut sessions) = (Arc::new(socket), HashMap::<SocketAddr, Session>::new());
    let (mut buffer, mut expiry) = (vec![0; CHUNK_BYTES], interval(IDLE_TIMEOUT / 4));
    loop {
        let (count, client) = tokio::select! {
            Ok(received) = socket.recv_from(&mut buffer) => received,
            _ = expiry.tick() => {
                sessions.retain(|_, session| session.used_at.elapsed() < IDLE_TIMEOUT);
                continue;
            }
        };
        if !serves_address(listen, client.ip())
            || !member
                .backend
                .read_view(|view| admits_client(view, target, client.ip()))
        {
            continue;
        }
        let has_failed =
            |session: &Session| session.task.is_finished() && session.began_at.elapsed() >= MIN_SESSION_TIME;
        if sessions.get(&client).is_some_and(has_failed) {
            sessions.remove(&client);
        }
        if !sessions.contains_key(&client) && make_room(&mut sessions, client) {
            let (to_guest, queued) = mpsc::channel(MAX_QUEUED);
            let answers = send_answers(Arc::clone(&member), Arc::clone(&socket), (client, target), queued);
            let (used_at, task) = (Instant::now(), AbortOnDropHandle::new(task::spawn(answers)));
            sessions.insert(
                client,
                Session {
                    to_guest,
                    began_at: used_at,
                    used_at,
                    task,
                },
            );
        }
        if let Some(session) = sessions.get_mut(&client) {
            session.used_at = Instant::now();
            let data = buffer[..count].to_vec();
            let _ = session.to_guest.try_send(ConnectRequest {
                data,
                ..ConnectRequest::default()
            });
        }
    }
}

/// Whether a client may have another session. One address gets at most half of them, and then replaces its own.
fn make_room(sessions: &mut HashMap<SocketAddr, Session>, client: SocketAddr) -> bool {
    let has_half = sessions.keys().filter(|other| other.ip() == client.ip()).count() >= MAX_SESSIONS / 2;
    if !has_half && sessions.len() < MAX_SESSIONS {
        return true;
    }
    let replaceable = sessions.iter().filter(|(other, session)| {
        (!has_half || other.ip() == client.ip()) && session.began_at.elapsed() >= MIN_SESSION_TIME
    });
    let oldest = replaceable
        .min_by_key(|(_, session)| session.used_at)
        .map(|(other, _)| *other);
    oldest.is_some_and(|oldest| sessions.remove(&oldest).is_some())
}

/// Ends when the guest has moved, or refuses. The client's next datagram then begins another session.
async fn send_answers(
    member: Arc<Member>,
    socket: Arc<UdpSocket>,
    (client, target): (SocketAddr, ForwardTarget),
    queued: mpsc::Receiver<ConnectRequest>,
) {
    let guest = (target.vm, Target::UdpPort(target.port.get().into()));
    let Ok(mut answers) = open_exposed_port(&member, Some(client), guest, ReceiverStream::new(queued)).await else {
        return;
    };
    while let Some(Ok(answer)) = answers.next().await {
        let _ = socket.send_to(&answer.data, client).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_flood_from_one_address_replaces_only_its_own_sessions_and_slowly() {
        let mut sessions = HashMap::new();
        let mut begin = |host: u8, port: u16| {
            let (client, now) = (SocketAddr::from(([10, 0, 0, host], port)), Instant::now());
            let task = AbortOnDropHandle::new(task::spawn(async {}));
            let session = Session {
                to_guest: mpsc::channel(1).0,
                began_at: now,
                used_at: now,
                task,
            };
            make_room(&mut sessions, client) && sessions.insert(client, session).is_none()
        };
        assert!(begin(1, 1));
        for round in [0..1000, 1000..2000] {
            assert_eq!(round.filter(|port| begin(2, *port)).count(), MAX_SESSIONS / 2);
            tokio::time::advance(MIN_SESSION_TIME).await;
        }
        assert!(sessions.contains_key(&SocketAddr::from(([10, 0, 0, 1], 1))));
    }
}
