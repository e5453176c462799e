//! Asks whether the storage daemon of a replica answers. That needs no key: it refuses an option before any encryption.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::nbd::{HANDSHAKE_FLAGS, NBD_MAGIC, OPTION_MAGIC};

const OPT_LIST: u32 = 3;
/// The limit of the protocol.
const MAX_MESSAGE_BYTES: usize = 4096;

#[derive(Debug)]
pub(super) struct NbdProbe {
    address: SocketAddr,
    /// It is kept, because a new one costs both hosts several times as much.
    connection: Option<BufReader<TcpStream>>,
}

impl NbdProbe {
    pub fn new(address: SocketAddr) -> Self {
        let connection = None;
        Self { address, connection }
    }

    pub async fn check(&mut self, time_limit: Duration) -> io::Result<()> {
        let known = self.connection.take();
        let answered = async {
            // QEMU closes a connection that has not finished its handshake after some seconds.
            if let Some(mut stream) = known
                && ask(&mut stream).await.is_ok()
            {
                return Ok(stream);
            }
            connect(self.address).await
        };
        self.connection = Some(timeout(time_limit, answered).await??);
        Ok(())
    }
}

async fn connect(address: SocketAddr) -> io::Result<BufReader<TcpStream>> {
    let mut stream = BufReader::new(TcpStream::connect(address).await?);
    if (stream.read_u64().await?, stream.read_u64().await?) != (NBD_MAGIC, OPTION_MAGIC) {
        return Err(io::Error::other("the peer is not an NBD server"));
    }
    stream.read_u16().await?;
    stream.write_u32(HANDSHAKE_FLAGS).await?;
    Ok(stream)
}

async fn ask(stream: &mut BufReader<TcpStream>) -> io::Result<()> {
    let request = [&OPTION_MAGIC.to_be_bytes()[..], &OPT_LIST.to_be_bytes(), &[0; 4]].concat();
    stream.write_all(&request).await?;
    // The magic number of a reply, the option, and the kind of the reply.
    stream.read_exact(&mut [0; 16]).await?;
    let (length, mut message) = (stream.read_u32().await? as usize, [0; MAX_MESSAGE_BYTES]);
    let message = message.get_mut(..length).ok_or(io::ErrorKind::InvalidData)?;
    stream.read_exact(message).await.map(drop)
}
