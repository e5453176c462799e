//! Limits what connections may cost before they have authenticated.
//!
//! ```text
//!   accepted --> sends something --> waits for its turn --> served, with a budget --> authenticated: no limits
//!   (a descriptor)                                                |
//!                                                                 +--> closed: at its deadline, and sooner if others wait
//! ```
//! Each host of the cluster has a queue and permits of its own. Of the rest, each address has a share, and some permits
//! are reserved for addresses with few connections. So a flood from a few addresses delays only clients at these.
//!
//! Must never: let a host wait for a stranger, or let strangers use up the descriptors of the process.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, OptionFuture};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, sleep_until};

use super::connections::Connection;
use super::hosts::HostAddresses;
use crate::transport::client_network;

/// How many unauthenticated connections are served concurrently.
const CONNECTION_PERMITS: usize = 32;
const PERMITS_PER_ADDRESS: usize = 16;
/// Additional permits for addresses that have at most `RESERVED_PER_ADDRESS` connections.
const RESERVED_PERMITS: usize = 64;
const RESERVED_PER_ADDRESS: usize = 2;
/// Once the queue is half full, only addresses within their share of the permits are admitted.
pub const MAX_QUEUED: usize = 4096;
const MAX_QUEUED_PER_ADDRESS: usize = 512;
const AUTH_TIMEOUT: Duration = Duration::from_secs(30);
const CONTENDED_AUTH_TIMEOUT: Duration = Duration::from_secs(2);
/// For the calls that are active at the timeout.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// A connection that never authenticates holds its permit at least this long, which limits the rate of handshakes and
/// refused calls.
const MIN_PERMIT_HOLD: Duration = Duration::from_millis(500);
/// After so many calls or bytes, a connection is read again only once it has authenticated.
pub const MAX_CALLS: usize = 64;
const MAX_BYTES: usize = 64 << 10;
/// HTTP/2 creates all streams of a read before they can be counted, and a dozen bytes make one.
const READ_CHUNK_BYTES: usize = 256;

/// The unauthenticated connections of a port, owned by the task that accepts them.
#[derive(Debug)]
pub struct AuthQueue {
    global: Arc<Semaphore>,
    reserved: Arc<Semaphore>,
    by_address: HashMap<IpAddr, Arc<Semaphore>>,
    hosts: HostAddresses,
    by_host: HashMap<IpAddr, Arc<Semaphore>>,
}

/// A place in the queue. The references to the semaphores count the connections.
#[derive(Debug)]
pub struct QueueTicket {
    per_address: Arc<Semaphore>,
    /// `None` for a host.
    shared: Option<SharedPermits>,
}

/// The permits that strangers compete for.
#[derive(Debug)]
struct SharedPermits {
    global: Arc<Semaphore>,
    reserved: Option<Arc<Semaphore>>,
}

fn ticket_count(permits: &Arc<Semaphore>) -> usize {
    Arc::strong_count(permits) - 1
}

impl AuthQueue {
    pub fn new(hosts: HostAddresses) -> Self {
        Self {
            global: Arc::new(Semaphore::new(CONNECTION_PERMITS)),
            reserved: Arc::new(Semaphore::new(RESERVED_PERMITS)),
            by_address: HashMap::new(),
            hosts,
            by_host: HashMap::new(),
        }
    }

    /// `None`: the queue is full. It takes no more than so many `descriptors` for all strangers, and for each host.
    pub fn enqueue(&mut self, address: IpAddr, descriptors: usize) -> Option<QueueTicket> {
        if self.hosts.contains(address) {
            self.enqueue_host(address, descriptors.min(MAX_QUEUED_PER_ADDRESS))
        } else {
            self.enqueue_stranger(address, descriptors.min(MAX_QUEUED))
        }
    }

    fn enqueue_host(&mut self, address: IpAddr, max_queued: usize) -> Option<QueueTicket> {
        self.by_host.retain(|_, permits| ticket_count(permits) > 0);
        let own = self.by_host.entry(address.to_canonical());
        let own = own.or_insert_with(|| Arc::new(Semaphore::new(PERMITS_PER_ADDRESS)));
        (ticket_count(own) < max_queued).then(|| QueueTicket {
            per_address: Arc::clone(own),
            shared: None,
        })
    }

    fn enqueue_stranger(&mut self, address: IpAddr, max_queued: usize) -> Option<QueueTicket> {
        if self.by_address.len() > 2 * MAX_QUEUED {
            self.by_address.retain(|_, permits| ticket_count(permits) > 0);
        }
        let own = self.by_address.entry(client_network(address));
        let own = own.or_insert_with(|| Arc::new(Semaphore::new(PERMITS_PER_ADDRESS)));
        let share = match ticket_count(&self.global) {
            queued if queued >= max_queued => 0,
            queued if queued >= max_queued / 2 => PERMITS_PER_ADDRESS,
            _ => MAX_QUEUED_PER_ADDRESS,
        };
        let queued = ticket_count(own);
        (queued < share).then(|| QueueTicket {
            per_address: Arc::clone(own),
            shared: Some(SharedPermits {
                global: Arc::clone(&self.global),
                reserved: (queued < RESERVED_PER_ADDRESS).then(|| Arc::clone(&self.reserved)),
            }),
        })
    }
}

impl QueueTicket {
    fn shared_permits(&self) -> Option<&Semaphore> {
        let shared = self.shared.as_ref()?;
        Some(shared.reserved.as_ref().unwrap_or(&shared.global))
    }

    /// Waits for a permit, then serves the connection until it ends or authentication times out.
    pub async fn serve_with_permit<F: Future<Output = ()>>(self, connection: &Connection, serve: impl FnOnce() -> F) {
        let permit = async {
            let own = self.per_address.acquire().await;
            let shared = OptionFuture::from(self.shared_permits().map(Semaphore::acquire)).await;
            (own, shared)
        };
        let Some(permit) = connection.close.run_until_cancelled(permit).await else {
            return;
        };
        let began = Instant::now();
        // On the heap, so that a connection in the queue does not have this memory yet.
        let mut serving = Box::pin(serve());
        let has_ended = tokio::select! {
            biased;
            () = connection.authenticated.wait() => false,
            () = &mut serving => true,
            () = self.enforce_auth_timeout(connection, began) => true,
        };
        if has_ended {
            drop(serving);
            if !connection.authenticated.is_set() {
                sleep_until(began + MIN_PERMIT_HOLD).await;
            }
            return;
        }
        drop(permit);
        drop(self);
        serving.await;
    }

    async fn enforce_auth_timeout(&self, connection: &Connection, began: Instant) {
        sleep(CONTENDED_AUTH_TIMEOUT).await;
        let others_wait = || {
            ticket_count(&self.per_address) > PERMITS_PER_ADDRESS
                || self
                    .shared_permits()
                    .is_some_and(|permits| permits.available_permits() == 0)
        };
        while began.elapsed() < AUTH_TIMEOUT && !others_wait() {
            sleep(MIN_PERMIT_HOLD).await;
        }
        connection.close.cancel();
        sleep(CLOSE_TIMEOUT).await;
    }
}

/// The input of a connection. Before authentication it is read in small chunks, and only within the budget.
pub struct BudgetedReader<S> {
    stream: S,
    budget: Option<ReadBudget>,
}

struct ReadBudget {
    connection: Arc<Connection>,
    authenticated: BoxFuture<'static, ()>,
    remaining_bytes: usize,
    has_just_read: bool,
}

impl<S> BudgetedReader<S> {
    pub fn new(stream: S, connection: &Arc<Connection>) -> Self {
        let authenticated = connection.authenticated.clone();
        let budget = ReadBudget {
            connection: Arc::clone(connection),
            authenticated: async move { authenticated.wait().await }.boxed(),
            remaining_bytes: MAX_BYTES,
            has_just_read: false,
        };
        Self {
            stream,
            budget: Some(budget),
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for BudgetedReader<S> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { stream, budget } = self.get_mut();
        budget.take_if(|budget| budget.authenticated.poll_unpin(context).is_ready());
        let Some(budget) = budget else {
            return Pin::new(stream).poll_read(context, buffer);
        };
        if budget.remaining_bytes == 0 || budget.connection.total_calls() >= MAX_CALLS {
            return Poll::Pending;
        }
        // Lets the calls of the last piece begin, so that they count.
        if std::mem::take(&mut budget.has_just_read) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let mut piece = [0; READ_CHUNK_BYTES];
        let mut piece = ReadBuf::new(&mut piece[..READ_CHUNK_BYTES.min(buffer.remaining())]);
        ready!(Pin::new(stream).poll_read(context, &mut piece))?;
        budget.remaining_bytes = budget.remaining_bytes.saturating_sub(piece.filled().len());
        budget.has_just_read = true;
        buffer.put_slice(piece.filled());
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::io::{AsyncReadExt, repeat};
    use tokio::time::timeout;
    use tokio_util::sync::CancellationToken;

    use super::*;

    fn connection() -> Arc<Connection> {
        Arc::new(Connection::new(&CancellationToken::new()))
    }

    #[tokio::test(start_paused = true)]
    async fn a_flood_delays_nobody_from_another_address_and_is_closed() {
        let mut strangers = AuthQueue::new(HostAddresses::default());
        let began = Instant::now();
        let user = IpAddr::from([10, 0, 0, 100]);
        let mut attackers = (0..4).cycle().map(|last| IpAddr::from([10, 0, 0, last]));
        let tickets = std::iter::from_fn(|| strangers.enqueue(attackers.next()?, usize::MAX));
        let hold =
            |ticket: QueueTicket| tokio::spawn(async move { ticket.serve_with_permit(&connection(), pending).await });
        let mut flood: Vec<_> = tickets.map(hold).collect();
        assert_eq!(flood.len(), 4 * MAX_QUEUED_PER_ADDRESS);
        for _ in 0..flood.len() {
            tokio::task::yield_now().await;
        }

        let ticket = strangers.enqueue(user, usize::MAX).unwrap();
        let own = connection();
        let session = async || {
            assert_eq!(began.elapsed(), Duration::ZERO);
            own.authenticated.set();
            sleep(2 * AUTH_TIMEOUT).await;
        };
        ticket.serve_with_permit(&own, session).await;
        assert!(began.elapsed() >= 2 * AUTH_TIMEOUT && !own.close.is_cancelled());
        assert!(flood.remove(0).is_finished());
    }

    #[tokio::test(start_paused = true)]
    async fn a_host_does_not_wait_for_strangers_who_have_filled_the_queue() {
        const DESCRIPTORS: usize = 500;
        let ipv4 = |last: u8| IpAddr::from([10, 0, 0, last]);
        let ipv6 = |last: u8| IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, u16::from(last)]);
        let hosts = HostAddresses::default();
        hosts.set_advertised([ipv4(1), ipv6(1)]);
        let mut queue = AuthQueue::new(hosts);
        let strangers = (100..180)
            .flat_map(|last| [ipv4(last), ipv6(last)])
            .cycle()
            .take(10_000);
        let tickets = strangers.filter_map(|address| queue.enqueue(address, DESCRIPTORS));
        let hold =
            |ticket: QueueTicket| tokio::spawn(async move { ticket.serve_with_permit(&connection(), pending).await });
        let flood: Vec<_> = tickets.map(hold).collect();
        assert_eq!(flood.len(), DESCRIPTORS);
        sleep(Duration::from_millis(1)).await;

        let began = Instant::now();
        for host in [ipv4(1), ipv6(1)] {
            let own = connection();
            let ticket = queue.enqueue(host, DESCRIPTORS).unwrap();
            ticket.serve_with_permit(&own, async || own.authenticated.set()).await;
            assert!(own.authenticated.is_set());
        }
        assert_eq!(began.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_is_read_beyond_its_budget_only_after_authentication() {
        let connection = connection();
        let (mut stream, mut data) = (BudgetedReader::new(repeat(1), &connection), vec![0; MAX_BYTES]);
        stream.read_exact(&mut data).await.unwrap();
        assert!(timeout(AUTH_TIMEOUT, stream.read_u8()).await.is_err());
        connection.authenticated.set();
        stream.read_exact(&mut data).await.unwrap();
    }
}
