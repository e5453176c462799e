//! A request that somebody has recorded and sends again gets no answer. Answers are larger than requests, and go to any
//! address that a datagram claims, so they could fill the queue that this server's own renewals need.

use std::collections::{BTreeMap, VecDeque};

use plasmavmc_types::HostId;

use super::messages::Request;

/// So many processes of each host are remembered.
const MAX_RUNS: usize = 16;

/// Grows from one request of a process to its next. Two may be sent in one millisecond, but with different tickets.
type Position = (u64, Option<u64>);

#[derive(Debug, Clone, Default)]
pub(super) struct Replays {
    /// The last request of each process, with its random number. The newest process is the first.
    last: BTreeMap<HostId, VecDeque<(u64, Position)>>,
}

impl Replays {
    /// Returns whether it is later than all that its process was known to have sent.
    pub fn admit(&mut self, request: &Request) -> bool {
        let ticket = request.renewal.map(|renewal| renewal.ticket.number);
        let position = (request.sent.at_ms, ticket);
        let runs = self.last.entry(request.from).or_default();
        let Some((_, last)) = runs.iter_mut().find(|(run, _)| *run == request.sent.run) else {
            runs.push_front((request.sent.run, position));
            runs.truncate(MAX_RUNS);
            return true;
        };
        let is_later = position > *last;
        *last = position.max(*last);
        is_later
    }
}
