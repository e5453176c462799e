//! Tells an NFS server that another client has restarted, so that it drops that client's locks (RFC 8881, 18.35.4).
//!
//! If that client is alive, it learns that its locks are lost, and fails all I/O under them.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::{SystemTime, UNIX_EPOCH};

const EXCHANGE_ID: u32 = 42;
const CREATE_SESSION: u32 = 43;
const DESTROY_SESSION: u32 = 44;
const DESTROY_CLIENTID: u32 = 57;
/// An RPC call of COMPOUND in NFS 4, as root with AUTH_SYS, which is how the kernel identifies itself.
const CALL_HEADER: [u32; 14] = [0, 2, 100_003, 4, 1, 1, 20, 0, 0, 0, 0, 0, 0, 0];
/// The limits of a channel: padding, bytes of a request, a reply and a cached reply, operations, requests, RDMA.
const CHANNEL: [u32; 7] = [0, 8192, 8192, 2048, 8, 1, 0];
const LAST_FRAGMENT: u32 = 1 << 31;
const MAX_REPLY_BYTES: u32 = 8192;

pub fn restart_client(stream: TcpStream, minor: u32, client: &str) -> io::Result<()> {
    let mut server = Connection { stream, minor };
    // Any verifier that differs from the client's own means that it has restarted.
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let mut identity = vec![now.subsec_nanos(), std::process::id()];
    identity.extend(encode_opaque(client.as_bytes())?);
    // No flags, no protection of the state, no description of the implementation.
    identity.extend([0, 0, 0]);
    let id: [u32; 3] = server.call(EXCHANGE_ID, &identity)?;
    // This confirms the new client, which ends the old one. After the channels: no callback program, with AUTH_NONE.
    let session: [u32; 4] = server.call(
        CREATE_SESSION,
        &[&id[..], &[0], &CHANNEL, &CHANNEL, &[0, 1, 0]].concat(),
    )?;
    // What is left otherwise holds no locks, and expires.
    let _ = server.call::<0>(DESTROY_SESSION, &session);
    let _ = server.call::<0>(DESTROY_CLIENTID, &id[..2]);
    Ok(())
}

fn encode_opaque(bytes: &[u8]) -> io::Result<Vec<u32>> {
    let word = |chunk: &[u8]| u32::from_be_bytes(std::array::from_fn(|at| chunk.get(at).copied().unwrap_or(0)));
    let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    Ok([length].into_iter().chain(bytes.chunks(4).map(word)).collect())
}

struct Connection {
    stream: TcpStream,
    minor: u32,
}

impl Connection {
    /// Runs one operation, and returns the first words of its result.
    fn call<const WORDS: usize>(&mut self, operation: u32, arguments: &[u32]) -> io::Result<[u32; WORDS]> {
        let words = [
            &[operation][..],
            &CALL_HEADER,
            &[0, self.minor, 1, operation],
            arguments,
        ]
        .concat();
        let length = u32::try_from(words.len() * 4).map_err(io::Error::other)?;
        let message = [LAST_FRAGMENT | length]
            .into_iter()
            .chain(words)
            .flat_map(u32::to_be_bytes);
        self.stream.write_all(&message.collect::<Vec<u8>>())?;
        let mut mark = [0; 4];
        self.stream.read_exact(&mut mark)?;
        let mut reply = vec![0; (u32::from_be_bytes(mark) & !LAST_FRAGMENT).min(MAX_REPLY_BYTES) as usize];
        self.stream.read_exact(&mut reply)?;
        let reply: Vec<u32> = reply.as_chunks().0.iter().copied().map(u32::from_be_bytes).collect();
        let result = match reply.as_slice() {
            // An accepted call, and a COMPOUND with one operation that has succeeded.
            [_, 1, 0, _, 0, 0, 0, 0, 1, _, 0, result @ ..] => result.first_chunk().copied(),
            [_, 1, 0, _, 0, 0, status, ..] if *status != 0 => {
                return Err(io::Error::other(format!("the server answers with NFS error {status}")));
            }
            _ => None,
        };
        result.ok_or_else(|| io::Error::other("the server rejects the call"))
    }
}
