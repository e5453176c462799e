//! The authorities that one host accepts while the key of the cluster is replaced.
//!
//! ```text
//!   DIRECTORY         the one whose certificates this host shows
//!   DIRECTORY/next    a new one, which it only accepts yet
//!   DIRECTORY/old     the one before, which it still accepts
//! ```
//! Must never: accept an authority that is not on disk yet, since a restart would then lock this host out.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::authority::{NEXT, remove_certificate};
use crate::{Authority, Fingerprint, HostTls, IdentityError};

const OLD: &str = "old";

/// The authorities of this host. Its TLS configurations follow them.
#[derive(Debug)]
pub struct Keyring {
    directory: PathBuf,
    tls: HostTls,
    keys: Mutex<Keys>,
}

#[derive(Debug, Clone)]
struct Keys {
    shown: Authority,
    next: Option<Authority>,
    old: Option<Authority>,
}

impl Keyring {
    /// Continues with what is in the directory. `shown` was loaded from there.
    pub fn open(directory: &Path, shown: Authority, tls: HostTls) -> Result<Self, IdentityError> {
        if Authority::read(directory)?.is_none() {
            // The host was stopped while it took the new one up.
            shown.save(directory)?;
        }
        let is_other = |other: &Authority| other.fingerprint() != shown.fingerprint();
        let keys = Keys {
            next: Authority::read(&directory.join(NEXT))?.filter(is_other),
            old: Authority::read(&directory.join(OLD))?.filter(is_other),
            shown,
        };
        keys.apply(&tls, directory)?;
        Ok(Self {
            directory: directory.to_owned(),
            tls,
            keys: Mutex::new(keys),
        })
    }

    /// The authority whose certificates this host shows.
    pub fn shown(&self) -> Authority {
        self.lock().keys.shown.clone()
    }

    /// Nobody else changes anything while the result exists.
    pub fn lock(&self) -> Held<'_> {
        Held {
            directory: &self.directory,
            tls: &self.tls,
            keys: self.keys.lock().unwrap_or_else(PoisonError::into_inner),
        }
    }
}

impl Keys {
    fn apply(&self, tls: &HostTls, directory: &Path) -> Result<(), IdentityError> {
        let others: Vec<&Authority> = self.next.iter().chain(&self.old).collect();
        tls.trust(&self.shown, &others, directory)
    }
}

/// The authorities of a host, while they are looked at or changed.
#[derive(Debug)]
pub struct Held<'a> {
    directory: &'a Path,
    tls: &'a HostTls,
    keys: MutexGuard<'a, Keys>,
}

impl Held<'_> {
    pub fn shown(&self) -> Fingerprint {
        self.keys.shown.fingerprint()
    }

    pub fn next(&self) -> Option<Fingerprint> {
        self.keys.next.as_ref().map(Authority::fingerprint)
    }

    pub fn has_old(&self) -> bool {
        self.keys.old.is_some()
    }

    /// Also accepts this authority from now on. What an earlier replacement has left is dropped.
    pub fn accept(&mut self, next: Authority) -> Result<(), IdentityError> {
        next.save(&self.directory.join(NEXT))?;
        // Others may show certificates of it soon. So the new directory must survive a power loss.
        let synced = fs::File::open(self.directory).and_then(|directory| directory.sync_all());
        synced.map_err(|source| IdentityError::Io {
            path: self.directory.to_owned(),
            source,
        })?;
        self.turn_into(Keys {
            shown: self.keys.shown.clone(),
            next: Some(next),
            old: None,
        })?;
        remove(&self.directory.join(OLD))
    }

    /// Shows certificates of the next authority, and still accepts those of the present one.
    pub fn show_next(&mut self) -> Result<(), IdentityError> {
        let Some(next) = self.keys.next.clone() else {
            return Ok(());
        };
        let old = self.keys.shown.clone();
        old.save(&self.directory.join(OLD))?;
        next.save(self.directory)?;
        self.turn_into(Keys {
            shown: next,
            next: None,
            old: Some(old),
        })?;
        remove(&self.directory.join(NEXT))
    }

    /// Accepts only certificates of the authority that this host shows.
    pub fn drop_others(&mut self) -> Result<(), IdentityError> {
        forget_others(self.directory)?;
        self.turn_into(Keys {
            shown: self.keys.shown.clone(),
            next: None,
            old: None,
        })
    }

    fn turn_into(&mut self, keys: Keys) -> Result<(), IdentityError> {
        keys.apply(self.tls, self.directory)?;
        *self.keys = keys;
        Ok(())
    }
}

/// Removes all authorities from a directory but the one that its host shows.
pub fn forget_others(directory: &Path) -> Result<(), IdentityError> {
    remove(&directory.join(NEXT))?;
    remove(&directory.join(OLD))
}

fn remove(directory: &Path) -> Result<(), IdentityError> {
    // If the host is stopped in between, it must not find a certificate without a key, with which it would not start.
    remove_certificate(directory)?;
    match fs::remove_dir_all(directory) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => Err(IdentityError::Io {
            path: directory.to_owned(),
            source,
        }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: &str = "6f1c2d3e-0000-4000-8000-00000000002a";

    /// As after a restart.
    fn open(directory: &Path) -> Keyring {
        let shown = Authority::load(directory).unwrap().unwrap();
        let tls = shown.host_tls(HOST.parse().unwrap(), &[]).unwrap();
        Keyring::open(directory, shown, tls).unwrap()
    }

    fn check(directory: &Path, shown: &Authority, next: Option<&Authority>, has_old: bool) {
        let keyring = open(directory);
        let held = keyring.lock();
        assert_eq!(held.shown(), shown.fingerprint());
        assert_eq!(held.next(), next.map(Authority::fingerprint));
        assert_eq!(held.has_old(), has_old);
    }

    #[test]
    fn every_step_of_a_replacement_survives_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let (old, new) = (Authority::generate().unwrap(), Authority::generate().unwrap());
        old.save(directory).unwrap();
        check(directory, &old, None, false);
        open(directory).lock().accept(Authority::generate().unwrap()).unwrap();
        open(directory).lock().accept(new.clone()).unwrap();
        check(directory, &old, Some(&new), false);
        open(directory).lock().show_next().unwrap();
        check(directory, &new, None, true);
        open(directory).lock().drop_others().unwrap();
        check(directory, &new, None, false);
    }

    #[test]
    fn a_host_that_is_stopped_while_it_takes_a_new_authority_up_has_it_afterwards() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let (old, new) = (Authority::generate().unwrap(), Authority::generate().unwrap());
        // As `show_next` leaves it before the new certificate is written.
        old.save(&directory.join(OLD)).unwrap();
        new.save(&directory.join(NEXT)).unwrap();
        check(directory, &new, None, true);
        forget_others(directory).unwrap();
        check(directory, &new, None, false);
    }
}
