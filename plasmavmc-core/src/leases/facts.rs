//! The little that leases need of the store. It is a copy, so that no renewal waits for the lock of the view.

use std::collections::BTreeMap;

use plasmavmc_types::{HostId, Timings};

use crate::stored::Key;
use crate::terms::LeaseTerms;
use crate::view::{ClusterView, HostView};

/// All of one revision.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LeaseFacts {
    pub revision: u64,
    pub timings: Timings,
    /// The revision of the settings, which contain the timings.
    pub config_revision: u64,
    pub sessions: BTreeMap<HostId, OpenSession>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenSession {
    pub revision: u64,
    /// The revision of its closing.
    pub closing: Option<u64>,
    /// `None`: this version cannot read the heartbeat.
    pub stored_terms: Option<LeaseTerms>,
}

impl LeaseFacts {
    pub fn of(view: &ClusterView) -> Self {
        let open = |(id, host): (&HostId, &HostView)| {
            let session = host.session.as_ref().filter(|session| session.value.is_open())?;
            let session = OpenSession {
                revision: session.revision,
                closing: host.closing.as_ref().map(|closing| closing.revision),
                stored_terms: host.stored_terms(),
            };
            Some((*id, session))
        };
        Self {
            revision: view.revision,
            timings: view.timings(),
            config_revision: view.revision_of(&Key::CONFIG),
            sessions: view.hosts.iter().filter_map(open).collect(),
        }
    }

    /// The session with this revision, if it is open.
    pub(super) fn open_session(&self, host: HostId, revision: u64) -> Option<&OpenSession> {
        self.sessions.get(&host).filter(|session| session.revision == revision)
    }

    /// An answer that is older, or a longer time without one, says nothing about now.
    pub(super) fn max_answer_age_ms(&self) -> u64 {
        2 * self.timings.heartbeat_ms
    }
}
