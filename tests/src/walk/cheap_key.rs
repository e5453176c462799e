//! Opening a restic repository takes half a second of a processor, on purpose, and a restore opens it three times. That
//! would be a fifth of a walk. The costs stand in the repository's key file, so they can be lowered there.

use std::path::Path;

use aes256ctr_poly1305aes::aead::{Aead, Nonce};
use aes256ctr_poly1305aes::{Aes256CtrPoly1305Aes as Cipher, Key};
use anyhow::{Context, Result, anyhow};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::Value;
use sha2::{Digest, Sha256};

const NONCE_BYTES: usize = 16;
const CHEAP_ROUNDS: u64 = 16;

/// Encrypts the master key of a new repository again, with the same password.
pub fn make_cheap(repository: &Path, password: &str) -> Result<()> {
    let mut keys = std::fs::read_dir(repository.join("keys"))?;
    let path = keys.next().context("the repository has no key")??.path();
    let mut file: Value = serde_json::from_slice(&std::fs::read(&path)?)?;
    let data = bytes(&file["data"])?;
    let (nonce, encrypted) = data.split_at_checked(NONCE_BYTES).context("the key is too short")?;
    let nonce = Nonce::<Cipher>::from_slice(nonce);
    let master_key = cipher(&file, password)?.decrypt(nonce, encrypted);
    let master_key = master_key.map_err(|_| anyhow!("the password does not open the repository"))?;
    file["N"] = CHEAP_ROUNDS.into();
    let encrypted = cipher(&file, password)?.encrypt(nonce, &master_key[..]);
    let encrypted = encrypted.map_err(|_| anyhow!("the key cannot be encrypted"))?;
    file["data"] = BASE64_STANDARD.encode([&nonce[..], &encrypted].concat()).into();
    // In place, so that it keeps its owner.
    std::fs::write(&path, file.to_string())?;
    let name = hex::encode(Sha256::digest(file.to_string()));
    Ok(std::fs::rename(&path, path.with_file_name(name))?)
}

fn bytes(field: &Value) -> Result<Vec<u8>> {
    Ok(BASE64_STANDARD.decode(field.as_str().context("a field of the key is missing")?)?)
}

fn cipher(file: &Value, password: &str) -> Result<Cipher> {
    let [n, r, p] = ["N", "r", "p"].map(|name| file[name].as_u64().unwrap_or(1));
    let costs = scrypt::Params::new(n.ilog2().try_into()?, r.try_into()?, p.try_into()?);
    let (costs, mut key) = (costs.map_err(|error| anyhow!("{error}"))?, [0; 64]);
    scrypt::scrypt(password.as_bytes(), &bytes(&file["salt"])?, &costs, &mut key)
        .map_err(|error| anyhow!("{error}"))?;
    Ok(Cipher::new(Key::from_slice(&key)))
}
