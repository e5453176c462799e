//! Runs [`plasmavmc_core::leases`] for this server, also on a witness: as a voter, and for the lease of its host.
//!
//! ```text
//!   control threads                         the thread of the leases
//!   cache ----------facts-----------------> +--------+ <--datagrams--> other servers (`port`)
//!   linearizable read --revision----------> | Leases | --lease-------> the guard, and the loop of the VMs
//!   the log of the store --voters---------> |        | --reports-----> cache
//!   session --tenure----------------------> +--------+ --status------> session
//! ```
//! Everything reaches that thread as a copy, and leaves it as one.
//!
//! Must never, on that thread: touch a disk, write to the log, take the lock of the cache or of the store. Any of them
//! may wait for a disk, and then the VMs of all hosts would be frozen.

mod port;

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use chainfire::kv::{Consistency, Kv, MembershipId};
use chainfire::log::LoggedMembership;
use chainfire::types::membership_id;
use plasmavmc_core::leases::{GuardState, LeaseFacts, LeaseStatus, Leases, Membership, Request, Tenure};
use plasmavmc_core::quorum::{VoterSet, VoterSetId};
use plasmavmc_core::session::HostRights;
use plasmavmc_identity::HostTls;
use plasmavmc_store::clock::boottime_ms;
use plasmavmc_store::task::send_if_changed;
use plasmavmc_store::{Cache, Key, kv_key, task};
use plasmavmc_types::HostId;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use port::{Message, Port, Received};

pub use port::bind;

/// The pause after a read that has failed.
const READ_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The reports take time for each host, and change with each datagram. So they are published after a pause that grows
/// with the cluster. Otherwise they would keep this thread from the renewals.
const REPORT_PAUSE_MS_PER_HOST: u64 = 2;

/// What the cluster addresses of the members resolve to.
pub type ResolvedAddresses = BTreeMap<String, Vec<SocketAddr>>;

#[derive(Debug)]
pub struct LeaseDeps {
    pub host: HostId,
    /// From [`bind`].
    pub socket: UdpSocket,
    pub tls: HostTls,
    pub kv: Arc<dyn Kv>,
    pub cache: Cache,
    pub membership: watch::Receiver<LoggedMembership>,
    pub resolved: watch::Receiver<ResolvedAddresses>,
    pub leadership: watch::Receiver<bool>,
    pub control: Handle,
    /// The thread of the leases.
    pub runtime: Handle,
    pub stop: CancellationToken,
}

/// What the host agent exchanges with the running leases. Nobody may hold one of these values borrowed for long.
#[derive(Debug, Clone)]
pub struct LeaseService {
    /// The leases set the lease in it, and the host agent sets the session.
    pub(crate) rights: watch::Sender<HostRights>,
    pub(crate) tenure: watch::Sender<Tenure>,
    pub(crate) guard: watch::Sender<GuardState>,
    pub(crate) status: watch::Sender<LeaseStatus>,
    pub(crate) runtime: Handle,
}

/// A linearizable read.
#[derive(Debug, Clone, Copy)]
struct Read {
    /// The changes of the membership before it began.
    changes: u64,
    revision: u64,
}

impl LeaseService {
    /// Runs until `deps.stop`.
    pub fn start(deps: LeaseDeps) -> io::Result<Self> {
        let service = Self {
            rights: watch::Sender::default(),
            tenure: watch::Sender::default(),
            guard: watch::Sender::default(),
            status: watch::Sender::default(),
            runtime: deps.runtime.clone(),
        };
        let (facts, read) = (watch::Sender::default(), watch::Sender::new(None));
        let _inside = deps.runtime.enter();
        let lease_loop = LeaseLoop {
            leases: Leases::new(deps.host, Uuid::new_v4().as_u64_pair().1, boottime_ms()),
            port: Port::open(deps.socket, deps.tls, deps.membership.clone())?,
            outputs: service.clone(),
            cache: deps.cache.clone(),
            membership: deps.membership.clone(),
            resolved: deps.resolved,
            leadership: deps.leadership,
            tenure: service.tenure.subscribe(),
            guard: service.guard.subscribe(),
            facts: facts.subscribe(),
            known_facts: Arc::default(),
            read: read.subscribe(),
            next_reports_ms: 0,
            are_reports_postponed: false,
        };
        task::spawn(deps.stop.clone().run_until_cancelled_owned(lease_loop.run()));
        let follow = async move {
            tokio::join!(
                copy_facts(&deps.cache, &facts),
                read_after_each_change(&*deps.kv, deps.membership, &read)
            );
        };
        deps.control
            .spawn(task::boxed(deps.stop.run_until_cancelled_owned(follow)));
        Ok(service)
    }

    pub fn status(&self) -> watch::Receiver<LeaseStatus> {
        self.status.subscribe()
    }
}

async fn copy_facts(cache: &Cache, facts: &watch::Sender<Arc<LeaseFacts>>) {
    let mut revision = cache.revision();
    loop {
        facts.send_replace(Arc::new(cache.read(LeaseFacts::of)));
        if revision.changed().await.is_err() {
            return;
        }
    }
}

async fn read_after_each_change(
    kv: &dyn Kv,
    mut membership: watch::Receiver<LoggedMembership>,
    read: &watch::Sender<Option<Read>>,
) {
    loop {
        let changes = membership.borrow_and_update().changes;
        let Ok(answer) = kv.get(kv_key(&Key::CONFIG), Consistency::Linearizable).await else {
            tokio::time::sleep(READ_RETRY_DELAY).await;
            continue;
        };
        let revision = answer.revision;
        read.send_replace(Some(Read { changes, revision }));
        if membership.changed().await.is_err() {
            return;
        }
    }
}

struct LeaseLoop {
    leases: Leases,
    port: Port,
    outputs: LeaseService,
    cache: Cache,
    membership: watch::Receiver<LoggedMembership>,
    resolved: watch::Receiver<ResolvedAddresses>,
    leadership: watch::Receiver<bool>,
    tenure: watch::Receiver<Tenure>,
    guard: watch::Receiver<GuardState>,
    facts: watch::Receiver<Arc<LeaseFacts>>,
    known_facts: Arc<LeaseFacts>,
    read: watch::Receiver<Option<Read>>,
    next_reports_ms: u64,
    are_reports_postponed: bool,
}

impl LeaseLoop {
    async fn run(mut self) {
        let mut received = None;
        loop {
            // First, so that no grant under the voters of this turn is dated after they have changed.
            let now_ms = boottime_ms();
            self.take_inputs();
            if let Some(received) = received {
                self.handle(received, now_ms);
            }
            let requests = self.leases.due_requests(now_ms);
            self.send(requests.into(), now_ms);
            self.publish();
            received = self.wait().await;
        }
    }

    /// Returns when anything has changed or is due, with the datagram if it was one.
    async fn wait(&mut self) -> Option<Received> {
        let now_ms = boottime_ms();
        let mut due_ms = self.leases.due_ms(now_ms);
        if self.are_reports_postponed {
            due_ms = due_ms.min(self.next_reports_ms);
        }
        let left = Duration::from_millis(due_ms.saturating_sub(now_ms));
        tokio::select! {
            received = self.port.receive() => return Some(received),
            Ok(()) = self.resolved.changed() => self.follow_members(),
            Ok(()) = self.membership.changed() => {}
            Ok(()) = self.leadership.changed() => {}
            Ok(()) = self.tenure.changed() => {}
            Ok(()) = self.guard.changed() => {}
            Ok(()) = self.facts.changed() => {}
            Ok(()) = self.read.changed() => {}
            () = tokio::time::sleep(left) => {}
        }
        None
    }

    /// This precedes each request, because the log acknowledges new voters right after it has published them.
    fn take_inputs(&mut self) {
        if self.membership.borrow_and_update().changes != self.leases.membership().changes {
            let logged = self.membership.borrow().clone();
            self.leases.set_membership(to_membership(&logged), boottime_ms());
            self.follow_members();
        }
        let facts = Arc::clone(&self.facts.borrow_and_update());
        if !Arc::ptr_eq(&facts, &self.known_facts) {
            self.leases.set_facts(LeaseFacts::clone(&facts), boottime_ms());
            self.known_facts = facts;
        }
        if let Some(read) = *self.read.borrow_and_update() {
            self.leases.on_read(read.changes, read.revision);
        }
        self.leases.set_guard(*self.guard.borrow_and_update());
        self.leases.set_leader(*self.leadership.borrow_and_update());
        self.leases.set_tenure(*self.tenure.borrow_and_update(), boottime_ms());
    }

    fn follow_members(&mut self) {
        let membership = self.leases.membership();
        let others = membership.addresses.iter().filter(|(id, _)| **id != membership.own);
        let addresses = others.flat_map(|(_, address)| self.resolve(address)).collect();
        self.port.expect_members(&addresses);
    }

    fn resolve(&self, address: &str) -> Vec<SocketAddr> {
        match address.parse() {
            Ok(literal) => vec![literal],
            Err(_) => self.resolved.borrow().get(address).cloned().unwrap_or_default(),
        }
    }

    fn handle(&mut self, Received { message, from }: Received, now_ms: u64) {
        match message {
            Message::Request(request) => {
                for answer in self.leases.on_request(&request, now_ms) {
                    self.port.send(&Message::Answer(answer), from);
                }
            }
            Message::Answer(answer) => {
                let again = self.leases.on_answer(&answer, now_ms);
                self.send(again.into_iter().collect(), now_ms);
            }
        }
    }

    fn send(&mut self, mut requests: VecDeque<Request>, now_ms: u64) {
        while let Some(request) = requests.pop_front() {
            let membership = self.leases.membership();
            if request.to != membership.own {
                let address = membership.addresses.get(&request.to);
                for to in address.into_iter().flat_map(|address| self.resolve(address)) {
                    self.port.send(&Message::Request(request), to);
                }
                continue;
            }
            // A host whose network card is gone has no address to reach itself at.
            for answer in self.leases.on_request(&request, now_ms) {
                requests.extend(self.leases.on_answer(&answer, now_ms));
            }
        }
    }

    fn publish(&mut self) {
        if let Some(lease) = self.leases.lease() {
            self.outputs
                .rights
                .send_if_modified(|rights| rights.lease.replace(lease) != Some(lease));
        }
        let now_ms = boottime_ms();
        self.are_reports_postponed = now_ms < self.next_reports_ms;
        if !self.are_reports_postponed {
            self.cache.set_voter_reports(self.leases.reports(now_ms));
            self.next_reports_ms = now_ms + REPORT_PAUSE_MS_PER_HOST * self.known_facts.sessions.len() as u64;
        }
        send_if_changed(&self.outputs.status, self.leases.status(now_ms));
    }
}

fn to_membership(logged: &LoggedMembership) -> Membership {
    let MembershipId { term, leader, index } = membership_id(&logged.last);
    let members = logged.last.membership();
    Membership {
        own: logged.member,
        voters: VoterSet {
            id: VoterSetId { term, leader, index },
            groups: members.get_joint_config().clone(),
        },
        addresses: members.nodes().map(|(id, peer)| (*id, peer.address.clone())).collect(),
        changes: logged.changes,
    }
}
