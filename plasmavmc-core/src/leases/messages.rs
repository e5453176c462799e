//! What servers and voters send each other. Any message may be lost, late, or delivered twice.

use plasmavmc_types::HostId;
use serde::{Deserialize, Serialize};

use crate::quorum::{MemberId, RunOut, VoterSet};
use crate::terms::LeaseTerms;

/// So many reports fit into a datagram that no network has to split. A voter sends the others in further answers.
pub const MAX_REPORTS_PER_ANSWER: usize = 20;

/// Asks a voter what it has heard of the hosts, and perhaps for a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    pub from: HostId,
    pub to: MemberId,
    pub sent: Sent,
    pub renewal: Option<Renewal>,
    /// A failover waits for the reports to the leader, so it gets them each time.
    pub is_from_leader: bool,
}

/// Which process has sent a request, and when. The answer repeats it, so that an old answer says nothing new.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sent {
    /// A random number of that process.
    pub run: u64,
    /// By its own clock.
    pub at_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Renewal {
    pub ticket: Ticket,
    /// The revision of the session.
    pub session: u64,
    pub terms: LeaseTerms,
    /// For how long the host has asked without having a lease.
    pub without_lease_ms: u64,
    /// The host waits for the store: see [`super::stall`].
    pub is_waiting: bool,
}

/// Makes one renewal count, once. Each answer has the next one, so a renewal that is replayed counts for nothing, and
/// neither do those of a host that gets no answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Ticket {
    /// A random number of the voter's process.
    pub run: u64,
    pub number: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    pub from: MemberId,
    /// Of the request.
    pub sent: Sent,
    pub verdict: Verdict,
    /// For the next renewal.
    pub ticket: Ticket,
    /// The last set in the voter's log.
    pub voters: VoterSet,
    /// The revision that it has applied.
    pub revision: u64,
    /// Some host waits for the store.
    pub has_waiting_host: bool,
    pub reports: Vec<HostReport>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    Granted {
        session: u64,
        terms: LeaseTerms,
    },
    /// It was refused, or the request had no renewal.
    NotGranted,
    WrongTicket,
}

/// What a voter knows about one host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostReport {
    pub host: HostId,
    /// The revision of the latest session that it knows of.
    pub session: u64,
    /// How long ago it has heard the host, less the time in which that had no lease. `None`: not since its own start.
    pub heard_ms: Option<u64>,
    /// The same, but only the time counts in which the host has had a reason to ask this voter.
    pub silent_ms: u64,
    pub run_out: Option<RunOut>,
}
