//! An NBD client, for disks that QEMU and its tools export.

mod server;

pub use server::NbdSession;

use std::io;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::timeout;

/// Storage that takes longer for one request hangs.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// A flush may have to write gigabytes.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(900);

pub(crate) const NBD_MAGIC: u64 = u64::from_be_bytes(*b"NBDMAGIC");
pub(crate) const OPTION_MAGIC: u64 = u64::from_be_bytes(*b"IHAVEOPT");
/// Fixed newstyle negotiation, without zero padding.
pub(crate) const HANDSHAKE_FLAGS: u32 = 3;
const OPT_EXPORT_NAME: u32 = 1;
const REQUEST_MAGIC: u32 = 0x2560_9513;
const REPLY_MAGIC: u32 = 0x6744_6698;
const CMD_READ: u32 = 0;
const CMD_WRITE: u32 = 1;
const CMD_FLUSH: u32 = 3;
const CMD_WRITE_ZEROES: u32 = 6;

#[derive(Debug)]
pub struct NbdClient {
    stream: UnixStream,
    pub size_bytes: u64,
}

impl NbdClient {
    pub async fn open(mut stream: UnixStream, export: &str) -> io::Result<Self> {
        timeout(REQUEST_TIMEOUT, async {
            if (stream.read_u64().await?, stream.read_u64().await?) != (NBD_MAGIC, OPTION_MAGIC) {
                return Err(io::Error::other("the peer is not an NBD server"));
            }
            stream.read_u16().await?;
            let mut request = HANDSHAKE_FLAGS.to_be_bytes().to_vec();
            request.extend(OPTION_MAGIC.to_be_bytes());
            request.extend(OPT_EXPORT_NAME.to_be_bytes());
            request.extend((export.len() as u32).to_be_bytes());
            request.extend(export.as_bytes());
            stream.write_all(&request).await?;
            let size_bytes = stream.read_u64().await?;
            stream.read_u16().await?;
            Ok(Self { stream, size_bytes })
        })
        .await?
    }

    pub async fn read(&mut self, start: u64, part: &mut [u8]) -> io::Result<()> {
        timeout(REQUEST_TIMEOUT, async {
            self.request(CMD_READ, start, part.len(), &[]).await?;
            self.stream.read_exact(part).await.map(drop)
        })
        .await?
    }

    pub async fn write(&mut self, start: u64, part: &[u8]) -> io::Result<()> {
        timeout(REQUEST_TIMEOUT, self.request(CMD_WRITE, start, part.len(), part)).await?
    }

    pub async fn write_zeros(&mut self, start: u64, length: u32) -> io::Result<()> {
        timeout(
            REQUEST_TIMEOUT,
            self.request(CMD_WRITE_ZEROES, start, length as usize, &[]),
        )
        .await?
    }

    pub async fn flush(&mut self) -> io::Result<()> {
        timeout(FLUSH_TIMEOUT, self.request(CMD_FLUSH, 0, 0, &[])).await?
    }

    async fn request(&mut self, command: u32, start: u64, length: usize, data: &[u8]) -> io::Result<()> {
        let mut request = REQUEST_MAGIC.to_be_bytes().to_vec();
        request.extend(command.to_be_bytes());
        // The request's cookie, which the reply echoes.
        request.extend(start.to_be_bytes());
        request.extend(start.to_be_bytes());
        request.extend((length as u32).to_be_bytes());
        let stream = &mut self.stream;
        stream.write_all(&request).await?;
        stream.write_all(data).await?;
        let reply = stream.read_u32().await?;
        let error = stream.read_u32().await?;
        let from = stream.read_u64().await?;
        match error {
            _ if (reply, from) != (REPLY_MAGIC, start) => {
                Err(io::Error::other("the NBD reply does not match any request"))
            }
            0 => Ok(()),
            error => Err(io::Error::from_raw_os_error(error.cast_signed())),
        }
    }
}
