//! The cluster's own certificate authority.

use std::fmt;
use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::str::FromStr;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use sha2::{Digest, Sha256};

use crate::IdentityError;

const CERTIFICATE_FILE: &str = "ca.pem";
const KEY_FILE: &str = "ca.key";
/// The directory of an authority that is to replace the present one.
pub(crate) const NEXT_CA_DIR: &str = "next";
/// It is the same for all clusters, so that an issuer can be made from the key alone.
const COMMON_NAME: &str = "PlasmaVMC cluster";

/// The SHA-256 of a certificate. Whoever knows it recognizes the cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Fingerprint([u8; 32]);

impl Fingerprint {
    pub fn from_certificate(certificate: &CertificateDer<'_>) -> Self {
        Self(Sha256::digest(certificate).into())
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&BASE64_URL_SAFE_NO_PAD.encode(self.0))
    }
}

impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for Fingerprint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(text).ok();
        let bytes = bytes.and_then(|bytes| bytes.try_into().ok());
        bytes
            .map(Self)
            .ok_or_else(|| format!("invalid cluster fingerprint {text:?}"))
    }
}

/// The default of rcgen is P-384, which makes a TLS handshake about ten times as slow.
pub(crate) fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// A certificate authority with its key.
#[derive(Clone)]
pub struct Authority {
    pub(crate) certificate: CertificateDer<'static>,
    certificate_pem: String,
    key_pem: String,
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Authority").field(&self.fingerprint()).finish()
    }
}

impl Authority {
    /// A new one, for a new cluster.
    pub fn generate() -> Result<Self, IdentityError> {
        let key = generate_key()?;
        let certificate = ca_certificate_params().self_signed(&key)?;
        Ok(Self {
            certificate: certificate.der().clone(),
            certificate_pem: certificate.pem(),
            key_pem: key.serialize_pem(),
        })
    }

    /// Reads what [`certificate_pem`](Self::certificate_pem) and [`key_pem`](Self::key_pem) returned.
    pub fn from_pem(certificate_pem: &str, key_pem: &str) -> Result<Self, String> {
        let certificate = CertificateDer::from_pem_slice(certificate_pem.as_bytes())
            .map_err(|error| format!("invalid certificate: {error}"))?;
        KeyPair::from_pem(key_pem).map_err(|error| format!("invalid key: {error}"))?;
        Ok(Self {
            certificate,
            certificate_pem: certificate_pem.to_owned(),
            key_pem: key_pem.to_owned(),
        })
    }

    /// Loads the authority from a directory of a host, if it is there.
    pub fn load(directory: &Path) -> Result<Option<Self>, IdentityError> {
        match Self::read_pem_files(directory)? {
            // A rotation is in progress, or was interrupted.
            None => Self::read_pem_files(&directory.join(NEXT_CA_DIR)),
            found => Ok(found),
        }
    }

    pub(crate) fn read_pem_files(directory: &Path) -> Result<Option<Self>, IdentityError> {
        let read = |name: &str| {
            let path = directory.join(name);
            fs::read_to_string(&path).map_err(|source| IdentityError::Io { path, source })
        };
        let certificate = match read(CERTIFICATE_FILE) {
            Err(IdentityError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => return Ok(None),
            certificate => certificate?,
        };
        let loaded = Self::from_pem(&certificate, &read(KEY_FILE)?);
        loaded.map(Some).map_err(|reason| IdentityError::Damaged {
            path: directory.to_owned(),
            reason,
        })
    }

    /// Writes it to a directory. Only the owner can read the key.
    pub fn save(&self, directory: &Path) -> Result<(), IdentityError> {
        let write = |name: &str, mode: u32, text: &str| {
            let (path, partial) = (directory.join(name), directory.join(format!("{name}.partial")));
            let written = fs::create_dir_all(directory).and_then(|()| {
                let mut file = OpenOptions::new()
                    .write(true)
                    .create(true)
                    .truncate(true)
                    .mode(mode)
                    .open(&partial)?;
                file.write_all(text.as_bytes())?;
                file.sync_all()?;
                fs::rename(&partial, &path)?;
                fs::File::open(directory)?.sync_all()
            });
            written.map_err(|source| IdentityError::Io { path, source })
        };
        remove_certificate(directory)?;
        write(KEY_FILE, 0o600, &self.key_pem)?;
        write(CERTIFICATE_FILE, 0o644, &self.certificate_pem)
    }

    pub fn fingerprint(&self) -> Fingerprint {
        Fingerprint::from_certificate(&self.certificate)
    }

    pub fn certificate_pem(&self) -> &str {
        &self.certificate_pem
    }

    /// The key. Whoever has it controls the cluster.
    pub fn key_pem(&self) -> &str {
        &self.key_pem
    }

    pub(crate) fn issuer(&self) -> Result<Issuer<'static, KeyPair>, IdentityError> {
        Ok(Issuer::new(ca_certificate_params(), KeyPair::from_pem(&self.key_pem)?))
    }
}

/// The certificate is written last and removed first: where it exists, its key does, too.
pub(crate) fn remove_certificate(directory: &Path) -> Result<(), IdentityError> {
    let path = directory.join(CERTIFICATE_FILE);
    match fs::remove_file(&path) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => Err(IdentityError::Io { path, source }),
        _ => Ok(()),
    }
}

fn ca_certificate_params() -> CertificateParams {
    let mut parameters = CertificateParams::default();
    parameters.distinguished_name.push(DnType::CommonName, COMMON_NAME);
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    parameters.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    parameters
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn an_authority_is_the_same_after_a_restart_and_only_its_owner_reads_the_key() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path().join("tls");
        assert!(Authority::load(&directory).unwrap().is_none());
        let authority = Authority::generate().unwrap();
        authority.save(&directory).unwrap();
        let loaded = Authority::load(&directory).unwrap().unwrap();
        assert_eq!(loaded.fingerprint(), authority.fingerprint());
        let mode = fs::metadata(directory.join(KEY_FILE)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert!(!format!("{loaded:?}").contains("PRIVATE"));

        fs::write(directory.join(KEY_FILE), "nonsense").unwrap();
        let error = Authority::load(&directory).unwrap_err().to_string();
        assert!(error.contains("copy it from another host"), "{error}");
    }

    #[test]
    fn a_fingerprint_reads_back() {
        let fingerprint = Authority::generate().unwrap().fingerprint();
        assert_eq!(fingerprint.to_string().parse(), Ok(fingerprint));
        for bad in [
            "",
            "abc",
            &format!("{fingerprint}A"),
            "0123456789012345678901234567890123456789+/=",
        ] {
            assert!(bad.parse::<Fingerprint>().is_err(), "{bad}");
        }
    }
}
