//! Runs the storage daemons that write replicas, and finds those of an earlier server process.
//!
//! The program gets its listening socket as its standard input: we can set its options, and the program needs no other
//! network. The socket of its monitor is its standard output.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::answer::{self, AnswerLimit};
use crate::argv::{VmResources, disk_node};
use crate::guard_client::ProcessHandle;
use crate::images::{VerifiedDisk, layers};
use crate::launcher::LaunchCommandExt;
use crate::layers::blocking_io;
use crate::pool_fs;
use crate::qmp;
use crate::qmp::{ConnectError, Qmp};
use crate::replicas::{ReplicaKey, ReplicaName, failing_node};
use crate::tool::Tool;
use plasmavmc_sandbox::Access;
use plasmavmc_types::{Disk, FileKind};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::AsyncReadExt;
use tokio::net::UnixStream;
use tokio::process::Child;
use tokio::time::{Instant, timeout};

use super::listener::connect_to_own_port;
use super::stall::is_process_busy;
use super::{ReplicaError, ReplicaListener};
use crate::nbd::NbdClient;
use crate::tool::read_stderr;

const DAEMON_PROGRAM: &str = "qemu-storage-daemon";
/// Stands in for the layers that a resync has yet to send. A read that reaches it must fail, not return zeros.
const MISSING_LAYERS_NODE: &str = "missing";
const LOCAL_EXPORT_NAME: &str = "content";
/// On a busy host.
const START_TIMEOUT: Duration = Duration::from_secs(20);
/// For a connection within this host.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a program that was asked to end may be idle.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long it may wait for its disk.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The kernel ends a process at once, unless its storage hangs.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);
/// One for QEMU, and one for each liveness probe. Unauthenticated connections count too, so only the primary can
/// connect: see [`ReplicaListener`].
const MAX_CONNECTIONS: u32 = 256;
/// A process can show any command line.
const ARGUMENT_LIMIT: AnswerLimit = AnswerLimit::new(16 << 10, 64);
const MAX_ARGUMENTS: usize = 4 * layers::MAX_LAYERS;

/// How many daemons this process has started for replicas.
pub(super) static EXPORTS_STARTED: AtomicU64 = AtomicU64::new(0);

/// What to open, and for whom.
#[derive(Debug, Clone, Copy)]
pub struct ReplicaExportParams<'a> {
    pub disk: &'a Disk,
    pub placed: &'a VmResources,
    pub name: &'a ReplicaName,
    pub listener: &'a ReplicaListener,
    /// The directory with the [`crate::replicas::ReplicaKey`]. Only a QEMU that has the key can connect.
    pub keys: &'a Path,
}

/// A replica that a storage daemon has open.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaExport {
    pub path: PathBuf,
    /// See [`ReplicaName::export_name`].
    pub export: String,
    pub pid: i32,
}

/// Where a program listens.
struct DaemonSockets {
    nbd: OwnedFd,
    monitor: Option<OwnedFd>,
}

/// A disk that a storage daemon exports to this process. The daemon exits when this is dropped, or with this process.
#[derive(Debug)]
pub struct LocalExport {
    child: Child,
    directory: TempDir,
    pub nbd: NbdClient,
    is_on_ceph: bool,
}

impl Drop for LocalExport {
    fn drop(&mut self) {
        self.begin_exit();
    }
}

impl LocalExport {
    pub async fn monitor(&self, disk: &Disk) -> Result<Qmp, ConnectError> {
        monitor(self.directory.path(), disk).await
    }

    /// Returns once the files are closed.
    pub async fn stop(mut self) {
        self.begin_exit();
        let _ = timeout(KILL_TIMEOUT, self.child.wait()).await;
    }

    /// Ceph would wait for a client that was killed, at each change of its image.
    fn begin_exit(&mut self) {
        let signal = if self.is_on_ceph { Signal::TERM } else { Signal::KILL };
        if let Some(pid) = self.child.id().and_then(|pid| Pid::from_raw(pid.cast_signed())) {
            // It is our child, and was not reaped.
            let _ = kill_process(pid, signal);
        }
    }
}

/// Stops older daemons of the same file, and exports it to the primary. Returns the listening address.
pub async fn export_replica(params: ReplicaExportParams<'_>) -> Result<SocketAddr, ReplicaError> {
    let ReplicaExportParams { disk, placed, keys, .. } = params;
    let path = placed.disk_path(disk)?;
    close_replica(&volume_of(path)).await?;
    let socket = params.listener.listen()?;
    let address = socket
        .local_addr()
        .map_err(ReplicaError::io("listen for the replica", path))?;
    // Before the daemon exists, so that it is not blamed for a firewall.
    let mut connection = connect_to_own_port(address, CONNECT_TIMEOUT).await?;
    let export = json!({
        "type": "nbd",
        "id": "replica",
        "node-name": disk_node(&disk.name),
        "name": params.name.export_name(&disk.name),
        "writable": true,
    });
    // Without it the replica works as well, but gets no snapshots.
    let monitor = listen_unix(keys, &monitor_socket_name(disk)).ok();
    let sockets = DaemonSockets {
        nbd: socket.into(),
        monitor,
    };
    let mut child = start(disk, placed, sockets, &export, Some(keys)).await?;
    // It greets when it has opened the disk.
    let greeted = timeout(START_TIMEOUT, connection.read_u64());
    let problem = tokio::select! {
        greeted = greeted => match greeted {
            Ok(Ok(_)) => {
                EXPORTS_STARTED.fetch_add(1, Ordering::Release);
                return Ok(address);
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no response within {} s", START_TIMEOUT.as_secs()),
        },
        status = child.wait() => status.map_or_else(|error| error.to_string(), |status| status.to_string()),
    };
    Err(start_error(&mut child, path, problem).await)
}

/// Opens a disk for this process alone. `is_written`: through [`LocalExport::nbd`]. The daemon can open no other file, so
/// it cannot seal the disk.
pub async fn export_locally(disk: &Disk, placed: &VmResources, is_written: bool) -> Result<LocalExport, ReplicaError> {
    let path = placed.disk_path(disk)?;
    let unreachable = |source| ReplicaError::io("connect to the storage daemon for", path)(source);
    // Nobody else can enter it.
    let directory = tempfile::tempdir().map_err(unreachable)?;
    let sockets = DaemonSockets {
        nbd: listen_unix(directory.path(), LOCAL_EXPORT_NAME).map_err(unreachable)?,
        monitor: Some(listen_unix(directory.path(), &monitor_socket_name(disk)).map_err(unreachable)?),
    };
    let node = disk_node(&disk.name);
    let export = json!({ "type": "nbd", "id": LOCAL_EXPORT_NAME, "node-name": node, "name": LOCAL_EXPORT_NAME, "writable": is_written });
    let mut child = start(disk, placed, sockets, &export, None).await?;
    let opened = async {
        let stream = UnixStream::connect(directory.path().join(LOCAL_EXPORT_NAME)).await?;
        NbdClient::open(stream, LOCAL_EXPORT_NAME).await
    };
    match opened.await {
        Ok(nbd) => Ok(LocalExport {
            child,
            directory,
            nbd,
            is_on_ceph: placed.ceph(&disk.location).is_some(),
        }),
        Err(error) => Err(start_error(&mut child, path, error.to_string()).await),
    }
}

/// The volume that the file of a resync is going to replace, or else the file itself.
fn volume_of(file: &Path) -> PathBuf {
    let name = file.file_name().and_then(|name| FileKind::Sync.parse(name.to_str()?));
    name.map_or_else(|| file.to_owned(), |name| file.with_file_name(name.base))
}

/// Gives the overlay of a resync its backing layers, and flushes it. `placed` names the whole chain.
pub async fn attach_backing_layers(qmp: &Qmp, disk: &Disk, placed: &VmResources) -> Result<(), ReplicaError> {
    let nodes = VerifiedDisk::verify(disk, placed).await?.block_nodes()?;
    // Each image and each layer has two nodes. The daemon has the images open.
    if let Some([sealed @ .., _file, overlay, _disk]) = nodes.get(2 * disk.backing.len()..) {
        for node in sealed {
            qmp.execute_io("blockdev-add", node.clone()).await?;
        }
        qmp.execute_io("blockdev-reopen", json!({ "options": [overlay] }))
            .await?;
    }
    Ok(())
}

/// Starts the program. It is ready some milliseconds later.
async fn start(
    disk: &Disk,
    placed: &VmResources,
    sockets: DaemonSockets,
    export: &Value,
    keys: Option<&Path>,
) -> Result<Child, ReplicaError> {
    let path = placed.disk_path(disk)?;
    let mut nodes = VerifiedDisk::verify(disk, placed).await?.block_nodes()?;
    let ceph = placed.ceph(&disk.location);
    let mut tool = match ceph {
        Some(_) => Tool::job(DAEMON_PROGRAM).with_ceph(ceph),
        None => daemon_tool(path, &nodes, keys),
    };
    let volume = volume_of(path);
    if volume != path
        && let Some(overlay) = nodes.iter_mut().rfind(|node| node["driver"] == "qcow2")
    {
        overlay["backing"] = MISSING_LAYERS_NODE.into();
        nodes.insert(0, failing_node(MISSING_LAYERS_NODE, disk.size_mb << 20));
        let sealed = blocking_io(move || layers::list_sibling_files(&volume, FileKind::Layer)).await;
        tool = tool.files(
            sealed.map_err(ReplicaError::io("list the layers of", path))?,
            Access::Write,
        );
    }
    let mut command = tool
        .command()
        .await
        .map_err(ReplicaError::io("start the storage daemon for", path))?;
    if ceph.is_some() {
        command.kill_on_drop(false);
    }
    if sockets.monitor.is_some() {
        command.args(["--chardev", "socket,id=monitor,fd=1,server=on,wait=off"]);
        command.args(["--monitor", "chardev=monitor"]);
    }
    for mut node in nodes {
        // QEMU sends the free space of a disk as zeros if the disk has a replica already.
        if node["node-name"] == disk_node(&disk.name) && node["discard"] == "unmap" && !disk.read_only {
            node["detect-zeroes"] = "unmap".into();
        }
        command.arg("--blockdev").arg(node.to_string());
    }
    let mut server = json!({ "addr": { "type": "fd", "str": "0" }, "max-connections": MAX_CONNECTIONS });
    if let Some(keys) = keys {
        let key = json!({ "qom-type": "tls-creds-psk", "id": "key", "dir": keys, "endpoint": "server" });
        command.arg("--object").arg(key.to_string());
        server["tls-creds"] = "key".into();
    }
    command.arg("--nbd-server").arg(server.to_string());
    command.arg("--export").arg(export.to_string());
    command
        // So that people and scripts see which pool it belongs to.
        .current_dir(path.parent().unwrap_or(path))
        .stdin(sockets.nbd)
        .stdout(sockets.monitor.map_or_else(Stdio::null, Stdio::from))
        .stderr(Stdio::piped())
        // A signal from this server's terminal is not for it.
        .process_group(0);
    command
        .launch()
        .await
        .map_err(ReplicaError::io("start the storage daemon for", path))
}

/// `keys` is set for a replica.
fn daemon_tool(volume: &Path, nodes: &[Value], keys: Option<&Path>) -> Tool {
    let mut tool = match keys {
        // The next server could not find it, and its locks would keep the VM from starting.
        None => Tool::job(DAEMON_PROGRAM),
        Some(keys) => ReplicaKey::FILES
            .iter()
            .fold(Tool::service(DAEMON_PROGRAM), |tool, name| {
                tool.own_file(keys.join(name), Access::Read)
            }),
    };
    if keys.is_some() && nodes.iter().any(|node| node["read-only"] == false) {
        // It opens the layers of later snapshots, so only its user keeps it from the other files of the pool. No other
        // daemon may get this: a shared pool can change a header after its check, and name a device as the data file.
        tool = tool.allow(volume.with_file_name(""), Access::Modify);
    }
    nodes.iter().rev().fold(tool, |tool, node| {
        let access = if node["read-only"] == true {
            Access::Read
        } else {
            Access::Write
        };
        tool.files(node["filename"].as_str(), access)
    })
}

/// Listens at a socket in a directory, however long the path of that is.
fn listen_unix(directory: &Path, name: &str) -> io::Result<OwnedFd> {
    let opened = pool_fs::open(directory)?;
    let path = PathBuf::from(format!("/proc/self/fd/{}/{name}", opened.as_raw_fd()));
    layers::remove_if_exists(&path)?;
    Ok(std::os::unix::net::UnixListener::bind(path)?.into())
}

fn monitor_socket_name(disk: &Disk) -> String {
    format!("{}.sock", disk.name)
}

/// Connects to the monitor of the program that has a replica open. `keys` is the directory of [`ReplicaExportParams::keys`].
pub async fn monitor(keys: &Path, disk: &Disk) -> Result<Qmp, ConnectError> {
    Ok(qmp::connect(&keys.join(monitor_socket_name(disk)), START_TIMEOUT)
        .await?
        .qmp)
}

async fn start_error(child: &mut Child, path: &Path, problem: String) -> ReplicaError {
    let _ = child.start_kill();
    let stderr = timeout(START_TIMEOUT, read_stderr(child.stderr.take())).await;
    let stderr = stderr.ok().and_then(Result::ok).filter(|stderr| !stderr.is_empty());
    ReplicaError::NotStarted {
        path: path.to_owned(),
        stderr: stderr.unwrap_or(problem),
    }
}

/// Stops every daemon that has this file open as a replica, whichever server process started it.
pub async fn close_replica(path: &Path) -> Result<(), ReplicaError> {
    close_replicas(|file| file == path).await
}

/// The same for several files at once, because a migrated guest waits for it.
pub async fn close_replicas(is_selected: impl Fn(&Path) -> bool) -> Result<(), ReplicaError> {
    let mut found = blocking_io(find_daemons)
        .await
        .map_err(ReplicaError::io("list the processes in", "/proc".as_ref()))?;
    found.retain(|(opened, _)| is_selected(&opened.path));
    let failed = |path: &Path| ReplicaError::io("stop the process using", path);
    for (opened, lifeline) in &found {
        // It writes what it has cached first, so that not even writes without a flush are lost.
        lifeline
            .terminate()
            .and_then(|()| lifeline.resume())
            .map_err(failed(&opened.path))?;
    }
    for (ReplicaExport { path, pid, .. }, lifeline) in found {
        if wait_for_exit(pid, &lifeline).await {
            continue;
        }
        lifeline.kill().map_err(failed(&path))?;
        if timeout(KILL_TIMEOUT, lifeline.wait_for_exit()).await.is_err() {
            return Err(ReplicaError::KillTimedOut {
                path,
                pid,
                waited: KILL_TIMEOUT,
            });
        }
    }
    Ok(())
}

/// Waits while the daemon is busy shutting down: image metadata may exist only in its memory.
async fn wait_for_exit(pid: i32, lifeline: &ProcessHandle) -> bool {
    let began = Instant::now();
    let mut busy_at = began;
    while busy_at.elapsed() < TERMINATE_TIMEOUT && began.elapsed() < FLUSH_TIMEOUT {
        if timeout(POLL_INTERVAL, lifeline.wait_for_exit()).await.is_ok() {
            return true;
        }
        if is_process_busy(pid) {
            busy_at = Instant::now();
        }
    }
    false
}

/// All replicas that are open on this host.
pub fn list_exports() -> io::Result<Vec<ReplicaExport>> {
    Ok(find_daemons()?.into_iter().map(|(opened, _)| opened).collect())
}

pub(super) fn find_daemons() -> io::Result<Vec<(ReplicaExport, ProcessHandle)>> {
    let entries = pool_fs::read_dir(Path::new("/proc"))?.flatten();
    let pids = entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?));
    let mut found = Vec::new();
    for pid in pids {
        let is_ours = |pid: Pid| {
            let line = pool_fs::read(format!("/proc/{}/cmdline", pid.as_raw_pid())).ok()?;
            parse_cmdline(&line)
        };
        if is_ours(pid).is_none() {
            continue;
        }
        // The PID may have been reused by now.
        let Ok(pidfd) = pidfd_open(pid, PidfdFlags::empty()) else {
            continue;
        };
        if let Some((path, export)) = is_ours(pid) {
            let pid = pid.as_raw_pid();
            found.push((ReplicaExport { path, export, pid }, ProcessHandle::new(pidfd)?));
        }
    }
    Ok(found)
}

/// The file that one of our daemons writes, and its export name.
fn parse_cmdline(line: &[u8]) -> Option<(PathBuf, String)> {
    let arguments: Vec<&str> = line
        .split(|byte| *byte == 0)
        .map(|text| str::from_utf8(text).unwrap_or(""))
        .collect();
    arguments.iter().find(|argument| argument.ends_with(DAEMON_PROGRAM))?;
    let values = |option: &str| -> Vec<Value> {
        let pairs = arguments.windows(2).filter(|pair| pair[0] == option);
        let parsed = pairs.filter_map(|pair| answer::parse(pair[1].as_bytes(), ARGUMENT_LIMIT).ok());
        parsed.take(MAX_ARGUMENTS).collect()
    };
    let export = values("--export")
        .into_iter()
        .find(|export| export["writable"] == true)?;
    // Its sealed layers come before it.
    let mut nodes = values("--blockdev").into_iter().rev();
    let file = nodes.find(|node| node["filename"].is_string() && node["read-only"] == false)?;
    Some((
        volume_of(file["filename"].as_str()?.as_ref()),
        export["name"].as_str()?.to_owned(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_is_known_by_the_one_file_that_it_writes() {
        let base = r#"{"driver":"file","filename":"/pool/base","node-name":"backfile1-a","read-only":true}"#;
        let file = r#"{"driver":"file","filename":"/pool/a \"b\"","node-name":"file-a","read-only":false}"#;
        let check = |program: &str, export: &str, expected: Option<&str>| {
            let line = [program, "--blockdev", base, "--blockdev", file, "--export", export, ""].join("\0");
            let found = parse_cmdline(line.as_bytes());
            let expected = expected.map(|name| (PathBuf::from("/pool/a \"b\""), name.to_owned()));
            assert_eq!(found, expected, "{line}");
        };
        let writes = r#"{"name":"b.7.boot/a","writable":true}"#;
        check("/usr/bin/qemu-storage-daemon", writes, Some("b.7.boot/a"));
        check("choom\0--\0qemu-storage-daemon", writes, Some("b.7.boot/a"));
        check("qemu-storage-daemon", r#"{"name":"a"}"#, None);
        check("cat", writes, None);
    }
}
