//! What a guest reports about itself through its agent. Untrusted: the guest can report anything.

use core::net::IpAddr;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::invalid::Validator;

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReportedGuestInfo {
    /// The addresses of its network cards, without those of its loopback and of networks within the guest.
    #[serde(default)]
    pub addresses: BTreeSet<IpAddr>,
    /// Set once cloud-init has finished in this boot.
    #[serde(default)]
    pub cloud_init_errors: Option<Vec<String>>,
}

impl ReportedGuestInfo {
    pub const MAX_ADDRESSES: usize = 16;
    pub const MAX_ERRORS: usize = 8;
    pub const MAX_ERROR_BYTES: usize = 512;

    /// Whether the guest has reported nothing yet.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn validate(&self, checks: &mut Validator) {
        let errors = self.cloud_init_errors.as_deref().unwrap_or_default();
        checks.require_max_entries("guest.addresses", self.addresses.len(), Self::MAX_ADDRESSES);
        checks.require_max_entries("guest.cloud_init_errors", errors.len(), Self::MAX_ERRORS);
        let longest = errors.iter().map(String::len).max().unwrap_or(0);
        checks.require_range("guest.cloud_init_errors bytes", longest, 0..=Self::MAX_ERROR_BYTES);
    }
}
