//! A pack is a file of encrypted pieces, followed by an encrypted header that lists them, and by the length of that.

use std::io;
use std::num::NonZeroU32;

use rustic_core::Id;
use rustic_core::repofile::BlobType;
use serde::{Deserialize, Serialize};

use crate::cipher::{Cipher, MAX_UNPACKED_BYTES, OVERHEAD_BYTES};
use crate::storage::{Extent, content_id};

pub const HEADER_LENGTH_BYTES: u32 = 4;

/// What restic calls a blob: a chunk of a file, or a directory. This is also its form in an index file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Piece {
    pub id: Id,
    #[serde(rename = "type")]
    pub kind: BlobType,
    pub offset: u32,
    pub length: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uncompressed_length: Option<NonZeroU32>,
}

/// The same id may stand for a chunk and for a directory.
pub type PieceKey = (BlobType, Id);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BadPiece {
    /// It does not decrypt.
    Damaged,
    /// It decrypts, but is another piece.
    Forged,
}

impl Piece {
    pub fn key(&self) -> PieceKey {
        (self.kind, self.id)
    }

    pub fn extent(&self) -> Extent {
        Extent {
            offset: self.offset.into(),
            length: self.length,
        }
    }

    /// Its bytes in a whole pack. They are empty if the pack ends early.
    pub fn stored_in<'a>(&self, pack: &'a [u8]) -> &'a [u8] {
        let start = self.offset as usize;
        pack.get(start..start + self.length as usize).unwrap_or_default()
    }

    /// The only way to the content of a piece. Decryption alone does not show that it is the one that was asked for.
    pub fn open(&self, cipher: &Cipher, stored: &[u8]) -> Result<Vec<u8>, BadPiece> {
        let mut content = cipher.decrypt(stored).ok_or(BadPiece::Damaged)?;
        if let Some(length) = self.uncompressed_length {
            let capacity = length.get().min(MAX_UNPACKED_BYTES) as usize;
            content = zstd::bulk::decompress(&content, capacity).map_err(|_| BadPiece::Forged)?;
        }
        if content_id(&content) != self.id {
            return Err(BadPiece::Forged);
        }
        Ok(content)
    }

    fn header_entry(&self) -> io::Result<Vec<u8>> {
        let is_tree = u8::from(self.kind == BlobType::Tree);
        let is_compressed = u8::from(self.uncompressed_length.is_some());
        let mut entry = vec![is_compressed << 1 | is_tree];
        entry.extend(self.length.to_le_bytes());
        entry.extend(
            self.uncompressed_length
                .into_iter()
                .flat_map(|it| it.get().to_le_bytes()),
        );
        entry.extend(hex::decode(self.id.to_hex().as_str()).map_err(io::Error::other)?);
        Ok(entry)
    }
}

/// The size of the pack that has these pieces.
pub fn size_of(pieces: &[Piece]) -> u64 {
    let entry_bytes = |piece: &Piece| if piece.uncompressed_length.is_some() { 41 } else { 37 };
    let stored: u64 = pieces.iter().map(|it| u64::from(it.length) + entry_bytes(it)).sum();
    stored + OVERHEAD_BYTES + u64::from(HEADER_LENGTH_BYTES)
}

/// How many bytes at the end of a pack hold its header and the length of that, from its last bytes.
pub fn trailer_bytes(end: &[u8]) -> Option<u32> {
    u32::from_le_bytes(*end.last_chunk()?).checked_add(HEADER_LENGTH_BYTES)
}

/// Takes a whole pack, or enough of its end.
pub fn parse_header(cipher: &Cipher, end: &[u8]) -> Option<Vec<Piece>> {
    let start = end.len().checked_sub(trailer_bytes(end)? as usize)?;
    let header = cipher.decrypt(&end[start..end.len() - HEADER_LENGTH_BYTES as usize])?;
    let mut rest = &header[..];
    let mut pieces = Vec::new();
    let mut offset = 0_u32;
    while let Some([flags]) = take(&mut rest) {
        if flags > 3 {
            return None;
        }
        let length = u32::from_le_bytes(take(&mut rest)?);
        let mut uncompressed_length = None;
        if flags & 2 != 0 {
            uncompressed_length = NonZeroU32::new(u32::from_le_bytes(take(&mut rest)?));
        }
        pieces.push(Piece {
            id: Id::new(take(&mut rest)?),
            kind: if flags & 1 == 0 { BlobType::Data } else { BlobType::Tree },
            offset,
            length,
            uncompressed_length,
        });
        offset = offset.checked_add(length)?;
    }
    Some(pieces)
}

fn take<const N: usize>(bytes: &mut &[u8]) -> Option<[u8; N]> {
    let (first, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(*first)
}

/// Makes a new pack from pieces as they are stored in others.
#[derive(Default)]
pub struct PackBuilder {
    content: Vec<u8>,
    pieces: Vec<Piece>,
}

impl PackBuilder {
    pub fn add(&mut self, piece: &Piece, stored: &[u8]) -> io::Result<()> {
        self.pieces.push(Piece {
            offset: self.content.len().try_into().map_err(io::Error::other)?,
            length: stored.len().try_into().map_err(io::Error::other)?,
            ..*piece
        });
        self.content.extend(stored);
        Ok(())
    }

    pub fn bytes(&self) -> u64 {
        self.content.len() as u64
    }

    pub fn finish(mut self, cipher: &Cipher) -> io::Result<(Vec<u8>, Vec<Piece>)> {
        let mut header = Vec::new();
        for piece in &self.pieces {
            header.extend(piece.header_entry()?);
        }
        let header = cipher.encrypt(&header)?;
        let length = u32::try_from(header.len()).map_err(io::Error::other)?;
        self.content.extend(header);
        self.content.extend(length.to_le_bytes());
        Ok((self.content, self.pieces))
    }
}
