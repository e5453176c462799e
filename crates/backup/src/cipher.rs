//! restic's encryption of files and pieces.

use std::io::{self, Read};

use aes256ctr_poly1305aes::aead::{Aead, Nonce};
use aes256ctr_poly1305aes::{Aes256CtrPoly1305Aes, Key};
use rustic_core::repofile::MasterKey;
use serde::Serialize;
use serde::de::DeserializeOwned;

pub const NONCE_BYTES: usize = 16;
/// The nonce and the tag.
pub const OVERHEAD_BYTES: u64 = 32;
/// The first byte of a file that is compressed.
const ZSTD_MARKER: u8 = 2;
/// Whoever has the key could otherwise make a small file fill the memory.
pub const MAX_UNPACKED_BYTES: u32 = 256 << 20;

pub struct Cipher {
    inner: Aes256CtrPoly1305Aes,
    /// The first version of the format has no compression.
    compresses: bool,
}

impl Cipher {
    pub fn new(key: &MasterKey, compresses: bool) -> Self {
        let key = [&key.encrypt[..], &key.mac.k, &key.mac.r].concat();
        Self {
            inner: Aes256CtrPoly1305Aes::new(Key::from_slice(&key)),
            compresses,
        }
    }

    pub fn encrypt(&self, plain: &[u8]) -> io::Result<Vec<u8>> {
        self.encrypt_with(rand::random(), plain)
    }

    /// A nonce must never be used for two different texts.
    pub fn encrypt_with(&self, nonce: [u8; NONCE_BYTES], plain: &[u8]) -> io::Result<Vec<u8>> {
        let encrypted = self
            .inner
            .encrypt(Nonce::<Aes256CtrPoly1305Aes>::from_slice(&nonce), plain);
        let encrypted = encrypted.map_err(|error| io::Error::other(error.to_string()))?;
        Ok([&nonce[..], &encrypted].concat())
    }

    /// `None`: it was not encrypted with this key, or has changed since.
    pub fn decrypt(&self, content: &[u8]) -> Option<Vec<u8>> {
        if (content.len() as u64) < OVERHEAD_BYTES {
            return None;
        }
        let (nonce, encrypted) = content.split_at(NONCE_BYTES);
        let nonce = Nonce::<Aes256CtrPoly1305Aes>::from_slice(nonce);
        self.inner.decrypt(nonce, encrypted).ok()
    }

    pub fn encode_file(&self, value: &impl Serialize) -> io::Result<Vec<u8>> {
        let json = serde_json::to_vec(value)?;
        if !self.compresses {
            return self.encrypt(&json);
        }
        let mut packed = vec![ZSTD_MARKER];
        zstd::stream::copy_encode(&json[..], &mut packed, zstd::DEFAULT_COMPRESSION_LEVEL)?;
        self.encrypt(&packed)
    }

    pub fn decode_file<T: DeserializeOwned>(&self, content: &[u8]) -> Option<T> {
        let plain = self.decrypt(content)?;
        let Some(packed) = plain.strip_prefix(&[ZSTD_MARKER]) else {
            return serde_json::from_slice(&plain).ok();
        };
        let mut json = Vec::new();
        let unpacker = zstd::Decoder::with_buffer(packed).ok()?;
        unpacker.take(MAX_UNPACKED_BYTES.into()).read_to_end(&mut json).ok()?;
        serde_json::from_slice(&json).ok()
    }
}
