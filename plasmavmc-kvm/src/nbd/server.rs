//! The least of an NBD server that lets QEMU read a disk. The client may be hostile.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::{CMD_READ, NBD_MAGIC, OPT_EXPORT_NAME, OPTION_MAGIC, REPLY_MAGIC, REQUEST_MAGIC, REQUEST_TIMEOUT};

/// Without "fixed newstyle", a client sends no option but the name of the export.
const NO_ZERO_PADDING: u16 = 2;
const READ_ONLY_EXPORT: u16 = 3;
const MAX_NAME_BYTES: u32 = 256;
const MAX_READ_BYTES: u64 = 32 << 20;

/// One client of a read-only export.
#[derive(Debug)]
pub struct NbdSession {
    stream: UnixStream,
    pub export: String,
    size_bytes: u64,
    cookie: u64,
}

fn require(condition: bool) -> io::Result<()> {
    condition.then_some(()).ok_or_else(|| io::ErrorKind::InvalidData.into())
}

impl NbdSession {
    /// `exports` has their sizes, by name.
    pub async fn accept(mut stream: UnixStream, exports: &BTreeMap<String, u64>) -> io::Result<Self> {
        timeout(REQUEST_TIMEOUT, async {
            stream.write_u64(NBD_MAGIC).await?;
            stream.write_u64(OPTION_MAGIC).await?;
            stream.write_u16(NO_ZERO_PADDING).await?;
            require(stream.read_u32().await? == u32::from(NO_ZERO_PADDING))?;
            require(stream.read_u64().await? == OPTION_MAGIC && stream.read_u32().await? == OPT_EXPORT_NAME)?;
            let mut name = vec![0; stream.read_u32().await?.min(MAX_NAME_BYTES) as usize];
            stream.read_exact(&mut name).await?;
            let export = String::from_utf8_lossy(&name).into_owned();
            let size_bytes = *exports.get(&export).ok_or(io::ErrorKind::NotFound)?;
            stream.write_u64(size_bytes).await?;
            stream.write_u16(READ_ONLY_EXPORT).await?;
            Ok(Self {
                stream,
                export,
                size_bytes,
                cookie: 0,
            })
        })
        .await?
    }

    /// Any other request ends the session.
    pub async fn next_read(&mut self) -> io::Result<Range<u64>> {
        require(self.stream.read_u32().await? == REQUEST_MAGIC && self.stream.read_u32().await? == CMD_READ)?;
        self.cookie = self.stream.read_u64().await?;
        let start = self.stream.read_u64().await?;
        let length = u64::from(self.stream.read_u32().await?);
        require(length <= MAX_READ_BYTES && start.saturating_add(length) <= self.size_bytes)?;
        Ok(start..start + length)
    }

    pub async fn reply(&mut self, data: &[u8]) -> io::Result<()> {
        let header = [
            REPLY_MAGIC.to_be_bytes().as_slice(),
            &[0; 4],
            &self.cookie.to_be_bytes(),
        ]
        .concat();
        timeout(REQUEST_TIMEOUT, async {
            self.stream.write_all(&header).await?;
            self.stream.write_all(data).await
        })
        .await?
    }
}
