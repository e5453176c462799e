//! The other members, as a leader asks them.

use std::collections::BTreeMap;

use async_trait::async_trait;
use parking_lot::Mutex;
use plasmavmc_types::Address;

use crate::control::PeerProbe;

/// What a member answers.
#[derive(Debug, Clone, Copy)]
pub enum MemberReply {
    Since(u64),
    /// It never answers.
    Nothing,
}

/// Members with preset answers; all others do not know.
#[derive(Debug, Default)]
pub struct FakeMembers {
    pub says: Mutex<BTreeMap<String, MemberReply>>,
    asked: Mutex<BTreeMap<String, usize>>,
}

impl FakeMembers {
    pub fn say(&self, address: &str, says: MemberReply) {
        self.says.lock().insert(address.to_owned(), says);
    }

    /// Returns how often each member was asked, and resets the counts.
    pub fn asked(&self) -> BTreeMap<String, usize> {
        std::mem::take(&mut self.asked.lock())
    }
}

#[async_trait]
impl PeerProbe for FakeMembers {
    async fn listening_since(&self, address: &Address) -> Option<u64> {
        *self.asked.lock().entry(address.to_string()).or_default() += 1;
        let says = self.says.lock().get(address.as_str()).copied();
        match says? {
            MemberReply::Since(revision) => Some(revision),
            MemberReply::Nothing => std::future::pending().await,
        }
    }
}
