//! The identity of this host: an id that stays the same while it belongs to a cluster, and a name. Kept in `host.json`.
//!
//! Must never: create a new id when the file exists but cannot be read. The id connects what runs here with what the
//! cluster knows about it.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use plasmavmc_host::agent::instance::write_json;
use plasmavmc_types::{HostId, HostName, ValidationError};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("cannot read or write {path}")]
    Io { path: PathBuf, source: io::Error },
    #[error("invalid host identity file {path} ({reason}): repair it, or restore it from a backup")]
    Damaged { path: PathBuf, reason: String },
    #[error("the system host name is not valid as a name in the cluster: specify one with --name")]
    Name(#[source] ValidationError),
    #[error(
        "this host is a regular cluster member and cannot become a witness: remove it from the \
         cluster, then join as a witness with an empty data directory"
    )]
    CannotBecomeWitness,
}

/// The identity of this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostIdentity {
    pub host_id: HostId,
    pub name: HostName,
    /// It votes and runs no VMs. Fixed when it joins.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    /// The IP address with which it became a member, and by which the store knows it. Used for addresses that are not
    /// configured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
    /// The address that it has used instead since its last start, because the machine no longer had that one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fallback_address: Option<IpAddr>,
}

/// What the settings say about this host's identity.
#[derive(Debug, Clone, Copy)]
pub struct IdentityOptions<'a> {
    pub name: Option<&'a HostName>,
    /// The name if none is given.
    pub default_name: &'a str,
    pub witness: bool,
    /// The host belongs to a cluster, so whether it is a witness cannot change.
    pub is_member: bool,
}

impl HostIdentity {
    pub fn load(state: &Path) -> Result<Option<Self>, IdentityError> {
        read(&state.join("host.json"))
    }

    pub fn current_address(&self) -> Option<IpAddr> {
        self.fallback_address.or(self.address)
    }

    /// Loads the identity from this directory and applies the given name. Creates an identity if there is none.
    pub fn load_or_create(state: &Path, options: IdentityOptions<'_>) -> Result<Self, IdentityError> {
        let path = state.join("host.json");
        let stored = Self::load(state)?;
        let name = match (options.name, &stored) {
            (Some(name), _) => name.clone(),
            (None, Some(stored)) => stored.name.clone(),
            (None, None) => HostName::new(options.default_name).map_err(IdentityError::Name)?,
        };
        let witness = match &stored {
            Some(stored) if options.is_member => stored.witness,
            _ => options.witness,
        };
        if options.witness && !witness {
            return Err(IdentityError::CannotBecomeWitness);
        }
        let host_id = stored.as_ref().map(|stored| stored.host_id);
        let identity = Self {
            host_id: host_id.unwrap_or_else(|| HostId::from_uuid(Uuid::new_v4())),
            name,
            witness,
            address: stored.as_ref().and_then(|stored| stored.address),
            fallback_address: stored.as_ref().and_then(|stored| stored.fallback_address),
        };
        if stored.as_ref() != Some(&identity) {
            write_json(&path, &identity).map_err(|source| IdentityError::Io { path, source })?;
        }
        Ok(identity)
    }

    /// Stores the address with which this host becomes a member.
    pub fn save_address(&self, state: &Path, address: IpAddr) -> Result<(), IdentityError> {
        self.replace(
            state,
            &Self {
                address: Some(address),
                fallback_address: None,
                ..self.clone()
            },
        )
    }

    /// Stores the address with which a member has started, for a later start without a network.
    pub fn save_current_address(&self, state: &Path, current: IpAddr) -> Result<(), IdentityError> {
        let fallback_address = Some(current).filter(|current| self.address != Some(*current));
        self.replace(
            state,
            &Self {
                fallback_address,
                ..self.clone()
            },
        )
    }

    fn replace(&self, state: &Path, new: &Self) -> Result<(), IdentityError> {
        if self == new {
            return Ok(());
        }
        let path = state.join("host.json");
        write_json(&path, new).map_err(|source| IdentityError::Io { path, source })
    }
}

fn read(path: &Path) -> Result<Option<HostIdentity>, IdentityError> {
    let text = match std::fs::read(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => {
            let path = path.to_owned();
            return Err(IdentityError::Io { path, source });
        }
    };
    serde_json::from_slice(&text)
        .map(Some)
        .map_err(|error| IdentityError::Damaged {
            path: path.to_owned(),
            reason: error.to_string(),
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(directory: &Path, name: Option<&str>, default_name: &str) -> Result<HostIdentity, IdentityError> {
        let name = name.map(|name| HostName::new(name).unwrap());
        let options = IdentityOptions {
            name: name.as_ref(),
            default_name,
            witness: false,
            is_member: false,
        };
        HostIdentity::load_or_create(directory, options)
    }

    #[test]
    fn an_id_stays_and_a_name_may_change() {
        let directory = tempfile::tempdir().unwrap();
        let first = load(directory.path(), None, "alpha").unwrap();
        assert_eq!(first.name.as_str(), "alpha");
        let again = load(directory.path(), None, "other").unwrap();
        assert_eq!(again, first);
        let renamed = load(directory.path(), Some("beta"), "other").unwrap();
        assert_eq!((renamed.host_id, renamed.name.as_str()), (first.host_id, "beta"));
        assert_eq!(load(directory.path(), None, "x").unwrap(), renamed);

        let address = "10.0.0.1".parse().unwrap();
        renamed.save_address(directory.path(), address).unwrap();
        let kept = load(directory.path(), Some("gamma"), "x").unwrap();
        assert_eq!((kept.host_id, kept.address), (first.host_id, Some(address)));

        let moved = "10.0.0.2".parse().unwrap();
        let reload = || load(directory.path(), None, "x").unwrap();
        for (current, fallback) in [(moved, Some(moved)), (address, None)] {
            reload().save_current_address(directory.path(), current).unwrap();
            assert_eq!((reload().address, reload().fallback_address), (Some(address), fallback));
        }
    }

    #[test]
    fn a_damaged_identity_is_never_replaced() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("host.json"), "{").unwrap();
        let error = load(directory.path(), None, "alpha").unwrap_err();
        assert!(matches!(error, IdentityError::Damaged { .. }));
        assert_eq!(std::fs::read(directory.path().join("host.json")).unwrap(), b"{");
    }

    #[test]
    fn a_machine_whose_name_does_not_fit_needs_one() {
        let directory = tempfile::tempdir().unwrap();
        assert!(load(directory.path(), None, "7").is_err());
    }

    #[test]
    fn what_has_joined_stays_what_it_is() {
        let told = |witness, is_member| IdentityOptions {
            name: None,
            default_name: "alpha",
            witness,
            is_member,
        };
        let directory = tempfile::tempdir().unwrap();
        let host = HostIdentity::load_or_create(directory.path(), told(false, false)).unwrap();
        let error = HostIdentity::load_or_create(directory.path(), told(true, true)).unwrap_err();
        assert!(matches!(error, IdentityError::CannotBecomeWitness));
        let witness = HostIdentity::load_or_create(directory.path(), told(true, false)).unwrap();
        assert!(witness.witness && witness.host_id == host.host_id);
        assert_eq!(
            HostIdentity::load_or_create(directory.path(), told(false, true)).unwrap(),
            witness
        );
    }
}
