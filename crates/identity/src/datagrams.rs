//! Proves that a datagram is from a host of the cluster. The key follows from that of the authority, which every host
//! has, so it is rotated with it. Nothing is encrypted, and whoever uses this has to expect replays.

use ring::hmac;
use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject;

use crate::{Authority, IdentityError};

pub const TAG_BYTES: usize = 32;

/// That of the authority whose certificates this host shows, and those of the others that it accepts.
#[derive(Debug)]
pub(crate) struct DatagramKeys {
    active: hmac::Key,
    others: Vec<hmac::Key>,
}

impl DatagramKeys {
    pub fn new(active: &Authority, others: &[&Authority]) -> Result<Self, IdentityError> {
        Ok(Self {
            active: derive_key(active)?,
            others: others.iter().map(|it| derive_key(it)).collect::<Result<_, _>>()?,
        })
    }

    pub fn sign(&self, message: &[u8]) -> hmac::Tag {
        hmac::sign(&self.active, message)
    }

    pub fn verify(&self, message: &[u8], tag: &[u8]) -> bool {
        let mut keys = [&self.active].into_iter().chain(&self.others);
        keys.any(|key| hmac::verify(key, message, tag).is_ok())
    }
}

fn derive_key(authority: &Authority) -> Result<hmac::Key, IdentityError> {
    let secret = PrivateKeyDer::from_pem_slice(authority.key_pem().as_bytes());
    let secret = secret.map_err(|error| rustls::Error::General(error.to_string()))?;
    let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret.secret_der()), b"datagrams");
    Ok(hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_an_accepted_authority_has_signed_is_believed() {
        let [old, new, foreign] = [(); 3].map(|()| Authority::generate().unwrap());
        let receiver = DatagramKeys::new(&new, &[&old]).unwrap();
        let tag_by = |authority| DatagramKeys::new(authority, &[]).unwrap().sign(b"message");
        assert_eq!(tag_by(&new).as_ref().len(), TAG_BYTES);
        assert!(receiver.verify(b"message", tag_by(&new).as_ref()));
        assert!(receiver.verify(b"message", tag_by(&old).as_ref()));
        assert!(!receiver.verify(b"message", tag_by(&foreign).as_ref()));
        assert!(!receiver.verify(b"massage", tag_by(&new).as_ref()));
        assert!(!receiver.verify(b"message", b""));
    }
}
