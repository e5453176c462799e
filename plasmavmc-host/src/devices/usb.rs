//! The USB devices that are plugged into this host.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use plasmavmc_kvm::tool::Tool;
use plasmavmc_sandbox::{Access, IMAGES_GID, User};
use plasmavmc_types::{Device, ShortName, VmId};
use tokio::io::AsyncReadExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Child;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::scan::{self, HostUse, USB_DEVICES};

const REDIRECT_PROGRAM: &str = "usbredirect";
const START_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const MAX_ERROR_BYTES: u64 = 300;

/// Who has each device of this host. Only callers that are entitled to a device ask for it, so the latest one wins.
#[derive(Debug, Default)]
pub struct UsbClaims(Mutex<BTreeMap<ShortName, Holder>>);

/// Ends the current claim, and is locked until it has ended.
type Holder = (CancellationToken, Arc<tokio::sync::Mutex<()>>);

/// A device, from when it was plugged in until it is unplugged. Errors complete a sentence that begins with the device.
#[derive(Debug)]
pub struct ClaimedUsb {
    path: PathBuf,
    /// Its bus, and its number there, which differs each time it is plugged in.
    numbers: (u32, u32),
    superseded: CancellationToken,
    _exclusive: OwnedMutexGuard<()>,
}

impl UsbClaims {
    pub async fn claim(&self, name: &ShortName, device: Device, address: &str) -> Result<ClaimedUsb, String> {
        let superseded = CancellationToken::new();
        let lock = {
            let mut claims = self.0.lock();
            let (current, lock) = claims.entry(name.clone()).or_default();
            std::mem::replace(current, superseded.clone()).cancel();
            Arc::clone(lock)
        };
        let exclusive = timeout(START_TIMEOUT, lock.lock_owned()).await;
        let exclusive = exclusive.map_err(|_| "is still in use")?;
        let path = Path::new(USB_DEVICES).join(address);
        let checked = tokio::task::spawn_blocking(move || {
            let host = HostUse::read();
            let found = scan::usb_device(&path, &host).filter(|found| device.matches(found));
            found.ok_or("was unplugged")?.obstacle.map_or(Ok(()), Err)?;
            host.check_disks_free(&path)?;
            Ok(ClaimedUsb {
                numbers: numbers(&path).ok_or("was unplugged")?,
                path,
                superseded,
                _exclusive: exclusive,
            })
        });
        checked.await.map_err(|error| error.to_string())?
    }
}

fn numbers(device: &Path) -> Option<(u32, u32)> {
    let number = |name| scan::attribute(device, name).parse().ok();
    number("busnum").zip(number("devnum"))
}

fn device_file((bus, number): (u32, u32)) -> PathBuf {
    format!("/dev/bus/usb/{bus:03}/{number:03}").into()
}

impl ClaimedUsb {
    /// Differs each time the device is plugged in.
    pub fn key(&self) -> String {
        format!("{}-{}", self.numbers.0, self.numbers.1)
    }

    pub fn open(&self) -> Result<File, String> {
        let opened = File::options().read(true).write(true).open(device_file(self.numbers));
        opened.map_err(|error| format!("cannot be opened: {error}"))
    }

    /// Returns when the claim has ended, with the reason.
    pub async fn ended(&self) -> String {
        while numbers(&self.path) == Some(self.numbers) {
            if self
                .superseded
                .run_until_cancelled(sleep(POLL_INTERVAL))
                .await
                .is_none()
            {
                return "was connected again".to_owned();
            }
        }
        "was unplugged".to_owned()
    }

    /// Starts a confined usbredirect, which ends when it is dropped. It speaks only TCP.
    pub async fn redirect(&self, vm: VmId, host: &str) -> Result<(Child, TcpStream), String> {
        let failed = |error: std::io::Error| match error.kind() {
            std::io::ErrorKind::NotFound => {
                format!("is on {host}, which needs the package {REDIRECT_PROGRAM} to share it")
            }
            _ => format!("cannot be shared by {host}: {error}"),
        };
        let (user, file) = (User::for_tools(Some(vm)), device_file(self.numbers));
        let started = async {
            if let Some(user) = &user {
                chown(&file, Some(user.uid), None)?;
            }
            let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
            let tool = Tool::job(REDIRECT_PROGRAM)
                .uid(user.as_ref().map(|user| user.uid))
                .with_network()
                .allow(&file, Access::Write);
            let listed = ["/sys/bus", "/sys/class", "/run/udev", "/dev/bus/usb"];
            let mut command = listed
                .into_iter()
                .fold(tool, |tool, it| tool.allow(it, Access::Read))
                .command()
                .await?;
            command.args(["--device", &self.key(), "--to", &listener.local_addr()?.to_string()]);
            let command = command.stdin(Stdio::null()).stdout(Stdio::null());
            let mut child = command.stderr(Stdio::piped()).spawn()?;
            let mut errors = child.stderr.take().ok_or(std::io::ErrorKind::BrokenPipe)?;
            let mut output = Vec::new();
            let exited = async {
                (&mut errors).take(MAX_ERROR_BYTES).read_to_end(&mut output).await?;
                tokio::io::copy(&mut errors, &mut tokio::io::sink()).await
            };
            let uids = [user.map_or(0, |user| user.uid), rustix::process::geteuid().as_raw()];
            let stream = tokio::select! {
                stream = accept_from(&listener, uids) => stream?,
                _ = exited => {
                    let text = String::from_utf8_lossy(&output).replace(char::is_control, " ");
                    return Err(std::io::Error::other(format!("{REDIRECT_PROGRAM} exited: {}", text.trim())));
                }
            };
            plasmavmc_store::task::spawn(async move { tokio::io::copy(&mut errors, &mut tokio::io::sink()).await });
            Ok((child, stream))
        };
        let started = timeout(START_TIMEOUT, started)
            .await
            .unwrap_or_else(|late| Err(late.into()));
        started.map_err(failed)
    }
}

/// Accepts a connection of one of these users. Any other user of this host could pose as the device.
async fn accept_from(listener: &TcpListener, uids: [u32; 2]) -> std::io::Result<TcpStream> {
    loop {
        let (stream, peer) = listener.accept().await?;
        let ends = [peer, listener.local_addr()?].map(|end: SocketAddr| format!("0100007F:{:04X}", end.port()));
        let sockets = fs::read_to_string("/proc/self/net/tcp")?;
        let is_trusted = |line: &str| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            matches!(fields[..], [_, from, to, _, _, _, _, uid, ..] if [from, to] == ends && uid.parse().is_ok_and(|uid| uids.contains(&uid)))
        };
        if sockets.lines().any(is_trusted) {
            stream.set_nodelay(true)?;
            return Ok(stream);
        }
    }
}

/// Lets the drivers of the host have a device again. A program that was killed does not do this.
pub fn give_back(address: &str) {
    let device = Path::new(USB_DEVICES).join(address);
    let file = numbers(&device).map(device_file);
    let is_ours = |file: &PathBuf| file.metadata().is_ok_and(|it| it.uid() >= IMAGES_GID);
    let mut interfaces = scan::entries(&device);
    interfaces.retain(|it| it.join("bInterfaceNumber").exists() && !it.join("driver").exists());
    let probe = |interface: &PathBuf| fs::write("/sys/bus/usb/drivers_probe", scan::file_name(interface));
    let owned = file.filter(is_ours).map_or(Ok(()), |file| chown(file, Some(0), None));
    if let Err(error) = owned.and_then(|()| interfaces.iter().try_for_each(probe)) {
        tracing::warn!(address, %error, "cannot give a USB device back to the host");
    }
}
