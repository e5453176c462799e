//! Typed ids and counters: two of different kinds never compare, and none is a bare string or number.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::ValidationError;
use crate::conversions::checked_newtype;

macro_rules! uuid_id {
    ($(#[$doc:meta])* $name:ident, $what:literal) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(Uuid);

        impl $name {
            pub const fn from_uuid(uuid: Uuid) -> Self {
                Self(uuid)
            }

            pub const fn as_uuid(self) -> Uuid {
                self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.hyphenated().fmt(f)
            }
        }

        impl FromStr for $name {
            type Err = ValidationError;

            fn from_str(text: &str) -> Result<Self, ValidationError> {
                Uuid::try_parse(text)
                    .map(Self)
                    .map_err(|_| ValidationError::new($what, format!("{text:?} is not a UUID")))
            }
        }
    };
}

uuid_id!(
    /// The id of a VM. It never changes and is never reused.
    VmId,
    "VM id"
);
uuid_id!(
    /// The id of a host for as long as it belongs to the cluster.
    HostId,
    "host id"
);
uuid_id!(
    /// One run of a host: generated once per boot and kept in memory. A restarted server keeps it; a rebooted or cloned
    /// host gets a new one.
    InstanceNonce,
    "instance nonce"
);
uuid_id!(
    /// The boot id of the host's kernel.
    BootId,
    "boot id"
);
uuid_id!(
    /// The id of an operation, which is a task that takes longer than a call.
    OperationId,
    "operation id"
);

impl VmId {
    /// The id of this VM's copy in a rehearsal.
    #[must_use]
    pub const fn copy_for(self, rehearsal: OperationId) -> Self {
        Self(Uuid::from_u128(self.0.as_u128() ^ rehearsal.0.as_u128()))
    }
}

uuid_id!(
    /// A cluster, as backup repositories know it. Unlike the id of its store, it stays the same after a recovery.
    #[derive(Default)]
    ClusterId,
    "cluster id"
);
uuid_id!(
    /// One attempt to start a VM. Responses to other attempts are discarded.
    AttemptId,
    "attempt id"
);
uuid_id!(
    /// Identifies the directory of a pool. A file in the directory contains the id, which distinguishes the directory
    /// from any other one at the same path.
    PoolId,
    "pool id"
);

impl OperationId {
    /// A deterministic id for an operation that the controller starts. The controller has no randomness, but starts at
    /// most one operation per VM and store revision.
    pub fn from_revision(vm: VmId, revision: u64) -> Self {
        // Any large odd number: it spreads the revision over all digits.
        const HASH_MULTIPLIER: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
        let spread = u128::from(revision).wrapping_mul(HASH_MULTIPLIER);
        Self(Uuid::from_u128(vm.0.as_u128() ^ spread))
    }
}

macro_rules! counter {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(u64);

        impl $name {
            pub const FIRST: Self = Self(1);

            /// For stored values. 0 means "none yet" and sorts below [`Self::FIRST`].
            pub const fn from_raw(raw: u64) -> Self {
                Self(raw)
            }

            pub const fn get(self) -> u64 {
                self.0
            }

            /// The next number; `None` at the end of the range, which no cluster reaches.
            #[must_use]
            pub fn next(self) -> Option<Self> {
                self.0.checked_add(1).map(Self)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

counter!(
    /// The fencing token of a VM. Every placement on a host increments it. A host with a lower number than the
    /// placement has lost the VM.
    Incarnation
);
impl Incarnation {
    /// The lower bits are the counter, the upper bits the number of times the cluster was recovered: see
    /// [`Self::next_in_generation`].
    const COUNTER_BITS: u32 = 32;

    /// The next number in this generation of the cluster. A cluster that lost its majority does not know which numbers
    /// were assigned last, so all numbers of a later generation are higher than those of an earlier one. Without a
    /// recovery the generation is 0, and the numbers are plain counters.
    #[must_use]
    pub fn next_in_generation(self, generation: u32) -> Option<Self> {
        self.max(Self::generation_floor(generation)).next()
    }

    /// The number just below the first one of a generation.
    pub fn generation_floor(generation: u32) -> Self {
        Self(u64::from(generation) << Self::COUNTER_BITS)
    }
}

counter!(
    /// The number of a host's session. It is incremented each time the host opens a session.
    Epoch
);
counter!(
    /// The version of a VM's [`ReplicaRecord`](crate::ReplicaRecord). Replicas and exports are identified by the epoch that created
    /// them, so no id is reused.
    ReplicaEpoch
);
impl ReplicaEpoch {
    /// The next number in this generation of the cluster, as [`Incarnation::next_in_generation`].
    #[must_use]
    pub fn next_in_generation(self, generation: u32) -> Option<Self> {
        self.max(Self::generation_floor(generation)).next()
    }

    /// The number just below the first one of a generation.
    pub fn generation_floor(generation: u32) -> Self {
        Self(Incarnation::generation_floor(generation).get())
    }
}

counter!(
    /// The number of a VM's specification. It is incremented each time the desired state changes.
    Generation
);

/// The short number of a VM (its `vmid`), unique in the cluster, usable wherever an id is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
pub struct VmNumber(u32);

checked_newtype!(VmNumber(u32), new);

impl VmNumber {
    pub const MIN: u32 = 1;
    /// Nine digits: the most that users and other tools handle well.
    pub const MAX: u32 = 999_999_999;

    pub fn new(number: u32) -> Result<Self, ValidationError> {
        if (Self::MIN..=Self::MAX).contains(&number) {
            Ok(Self(number))
        } else {
            let problem = format!("{number} is not between {} and {}", Self::MIN, Self::MAX);
            Err(ValidationError::new("vmid", problem))
        }
    }

    pub const fn get(self) -> u32 {
        self.0
    }
}

impl FromStr for VmNumber {
    type Err = ValidationError;

    fn from_str(text: &str) -> Result<Self, ValidationError> {
        let number = text
            .parse()
            .map_err(|_| ValidationError::new("vmid", format!("{text:?} is not a number")))?;
        Self::new(number)
    }
}

impl fmt::Display for VmNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_read_back_what_they_show() {
        let text = "6f1c2d3e-0000-4000-8000-00000000002a";
        let id: VmId = text.parse().unwrap();
        assert_eq!(id.to_string(), text);
        assert_eq!(serde_json::to_string(&id).unwrap(), format!("\"{text}\""));
        assert_eq!(
            "web-1".parse::<VmId>().unwrap_err().to_string(),
            "invalid VM id: \"web-1\" is not a UUID"
        );
    }

    #[test]
    fn counters_go_up_by_one_and_never_wrap() {
        assert_eq!(Incarnation::FIRST.next(), Some(Incarnation::from_raw(2)));
        assert!(Incarnation::from_raw(0) < Incarnation::FIRST);
        let third = Incarnation::from_raw(3);
        assert_eq!(third.next_in_generation(0), third.next());
        let recovered = third.next_in_generation(2).unwrap();
        assert_eq!(recovered.get(), (2 << 32) + 1);
        assert_eq!(recovered.next_in_generation(2), recovered.next());
        // What an earlier generation knows does not lower it.
        assert_eq!(recovered.next_in_generation(1), recovered.next());
        assert_eq!(Epoch::from_raw(u64::MAX).next(), None);
    }

    #[test]
    fn numbers_have_bounds_in_code_and_in_json() {
        assert_eq!(VmNumber::new(101).unwrap().get(), 101);
        assert!(VmNumber::new(0).is_err());
        assert!(VmNumber::new(VmNumber::MAX + 1).is_err());
        assert_eq!(serde_json::from_str::<VmNumber>("101").unwrap(), VmNumber(101));
        assert!(serde_json::from_str::<VmNumber>("0").is_err());
    }
}
