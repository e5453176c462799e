//! Small images, and a publisher that serves them.

use std::io::SeekFrom;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::fs::File;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncSeekExt, AsyncWriteExt, BufReader, copy_buf};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::task::AbortOnDropHandle;

/// Where the hosts of a lab reach a publisher: the address of the test in their network.
pub const PUBLISHER_ADDRESS: &str = "10.77.0.1:80";

const CHUNK_BYTES: usize = 1 << 20;
/// The time between two bytes of a slow download.
const SLOW_BYTE_INTERVAL: Duration = Duration::from_millis(20);

/// Runs a program in a directory until it ends.
pub fn run_tool(program: &str, arguments: &[&str], directory: &Path) -> Result<()> {
    let output = Command::new(program).args(arguments).current_dir(directory).output();
    let output = output.with_context(|| format!("running {program}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{program} {arguments:?}: {stderr}");
    Ok(())
}

/// Makes a directory with a small image for each name, and returns it.
pub fn small_images(parent: &Path, names: &[&str]) -> Result<PathBuf> {
    let directory = parent.join("publisher");
    std::fs::create_dir_all(&directory)?;
    // Images of the same size would be the same file.
    for (size_mb, name) in (8..).zip(names) {
        let (file, size) = (format!("{name}.qcow2"), format!("{size_mb}M"));
        run_tool("qemu-img", &["create", "-q", "-f", "qcow2", &file, &size], &directory)?;
    }
    Ok(directory)
}

/// The entry for a file of [`PUBLISHER_ADDRESS`] in a host's list of images.
pub fn catalogue_entry(name: &str, file: &str) -> String {
    format!(
        "[[image]]\nname = {name:?}\ntitle = {name:?}\nuser = \"debian\"\nformat = \"qcow2\"\n\
         url = \"http://{PUBLISHER_ADDRESS}/{file}\"\nchecksums = \"http://{PUBLISHER_ADDRESS}/SHA512SUMS\"\n"
    )
}

/// A web server with images. It ends when this value is dropped.
#[derive(Debug)]
pub struct Publisher {
    address: SocketAddr,
    _task: AbortOnDropHandle<()>,
}

impl Publisher {
    /// Serves the images in a directory, and their checksums as they are now.
    pub async fn start(directory: &Path, address: &str) -> Result<Self> {
        run_tool("sh", &["-c", "sha512sum *.qcow2 >SHA512SUMS"], directory)?;
        let listener = TcpListener::bind(address).await?;
        let address = listener.local_addr()?;
        let directory = directory.to_owned();
        let serves = async move {
            while let Ok((stream, _)) = listener.accept().await {
                // Clients that are killed or cancel a download disconnect.
                let _ = handle_request(stream, &directory).await;
            }
        };
        Ok(Self {
            address,
            _task: AbortOnDropHandle::new(tokio::spawn(serves)),
        })
    }

    pub fn url(&self, file: &str) -> String {
        format!("http://{}/{file}", self.address)
    }
}

/// Answers one request. The second half of a file whose name begins with `slow` takes longer than any test, unless a
/// client has the beginning already and asks only for the rest.
async fn handle_request(mut stream: TcpStream, directory: &Path) -> Result<()> {
    let (name, from) = read_request(&mut stream).await?;
    let Ok(mut file) = File::open(directory.join(&name)).await else {
        return Ok(stream.write_all(b"HTTP/1.1 404 Not Found\r\n\r\n").await?);
    };
    let bytes = file.metadata().await?.len();
    let rest = bytes.checked_sub(from).context("the file is shorter")?;
    file.seek(SeekFrom::Start(from)).await?;
    let status = match from {
        0 => "200 OK".to_owned(),
        _ => format!(
            "206 Partial Content\r\ncontent-range: bytes {from}-{}/{bytes}",
            bytes - 1
        ),
    };
    let head = format!("HTTP/1.1 {status}\r\ncontent-length: {rest}\r\nconnection: close\r\n\r\n");
    stream.write_all(head.as_bytes()).await?;
    let is_slow = from == 0 && name.starts_with("slow");
    let at_once = if is_slow { rest / 2 } else { rest };
    let mut file = BufReader::with_capacity(CHUNK_BYTES, file);
    copy_buf(&mut (&mut file).take(at_once), &mut stream).await?;
    while let Ok(byte) = file.read_u8().await {
        // This waits for nothing: tests need a publisher that sends slowly.
        tokio::time::sleep(SLOW_BYTE_INTERVAL).await;
        stream.write_u8(byte).await?;
    }
    Ok(())
}

/// The name of the file that a client asks for, and the first byte that it wants.
async fn read_request(stream: &mut TcpStream) -> Result<(String, u64)> {
    let mut lines = BufReader::new(stream).lines();
    let first = lines.next_line().await?.context("no request")?;
    let name = first.split(['/', ' ']).nth(2).context("no file")?.to_owned();
    let mut from = 0;
    while let Some(line) = lines.next_line().await?.filter(|line| !line.is_empty()) {
        if let Some(range) = line.to_ascii_lowercase().strip_prefix("range: bytes=") {
            from = range.trim_end_matches('-').parse()?;
        }
    }
    Ok((name, from))
}
