//! Changes that a server began and did not finish, and replicas that fail, with a real QEMU.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use plasmavmc_types::{DiskLocation, ShortName, VmName, VmSpec, VmSpecFields};
use tempfile::TempDir;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, UnixListener};

use super::*;

const SIZE_BYTES: u64 = 1 << 20;

struct ReplicationTestQemu {
    child: Child,
    directory: TempDir,
}

impl Drop for ReplicationTestQemu {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn memory(node: &str) -> Value {
    json!({ "driver": "null-co", "node-name": node, "size": SIZE_BYTES })
}

/// A QEMU whose disk is in its memory.
async fn start(disk: &Disk) -> (ReplicationTestQemu, Replication) {
    let directory = tempfile::tempdir().unwrap();
    let chardev = format!("socket,id=copies,path={},server=on,wait=off", file::REPLICATION_SOCKET);
    let child = Command::new("qemu-system-x86_64")
        .current_dir(directory.path())
        .args(["-nodefaults", "-display", "none", "-machine", "none", "-S"])
        .args(["-chardev", &chardev, "-mon", "chardev=copies,mode=control"])
        .args(["-blockdev", &memory(&disk_node(&disk.name)).to_string()])
        .args(["-blockdev", &top_node_options(disk, &disk_node(&disk.name)).to_string()])
        .stdin(Stdio::null())
        .spawn()
        .expect("install qemu-system-x86");
    let qemu = ReplicationTestQemu { child, directory };
    let mut fields = VmSpecFields::new(VmName::new("vm").unwrap(), 1, 64);
    fields.disks = vec![disk.clone()];
    let spec = VmSpec::new(fields).unwrap();
    let begun = Instant::now();
    loop {
        match Replication::connect(qemu.directory.path(), &spec).await {
            Ok(copies) => return (qemu, copies),
            Err(error) => assert!(begun.elapsed() < DISK_COMMAND_TIMEOUT, "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn a_change_that_was_interrupted_anywhere_is_finished_or_undone() {
    let location = DiskLocation::File { path: "/disk".into() };
    let disk = Disk::new(ShortName::new("root").unwrap(), location, 1);
    let (_qemu, copies) = start(&disk).await;
    let [b, c] = ["b", "c"].map(|copy| ReplicaName::new(copy, 1, 1));
    for name in [&b, &c] {
        copies
            .execute_qmp("blockdev-add", memory(&name.node_name(&disk)))
            .await
            .unwrap();
    }
    let (none, both) = (vec![], vec![b.clone(), c.clone()]);
    let (b, c) = (vec![b], vec![c]);
    let table = [(&none, &b), (&b, &both), (&both, &c), (&c, &b), (&both, &none)];
    let change = async |wanted: &[ReplicaName]| {
        let plans = copies.plan_quorum_change(wanted).await.unwrap();
        copies.execute_plans(plans).await.unwrap();
        copies.check_quorum_members(wanted).await.unwrap();
    };
    for (before, after) in table {
        change(before).await;
        let steps = copies.plan_quorum_change(after).await.unwrap()[0].len();
        for step in 1..steps {
            change(before).await;
            let mut begun = copies.plan_quorum_change(after).await.unwrap().remove(0);
            begun.truncate(step);
            copies.qmp.execute_all(begun, COMMAND_TIMEOUT).await.unwrap();
            change(if step % 2 == 0 { before } else { after }).await;
        }
    }
}

/// Serves NBD, and fails at the first request: it disconnects, or never answers.
async fn serve_and_fail(mut client: impl AsyncRead + AsyncWrite + Unpin, disconnects: bool) -> std::io::Result<()> {
    const EXPORT_NAME: u32 = 1;
    const REPLY: u64 = 0x3_e889_0455_65a9;
    const UNSUPPORTED: u32 = 0x8000_0001;
    const CAN_FLUSH: u16 = 5;
    client.write_all(b"NBDMAGICIHAVEOPT\0\x03").await?;
    client.read_u32().await?;
    loop {
        client.read_u64().await?;
        let (option, length) = (client.read_u32().await?, client.read_u32().await?);
        client.read_exact(&mut vec![0; length as usize]).await?;
        if option == EXPORT_NAME {
            break;
        }
        client.write_u64(REPLY).await?;
        for word in [option, UNSUPPORTED, 0] {
            client.write_u32(word).await?;
        }
    }
    client.write_u64(SIZE_BYTES).await?;
    client.write_u16(CAN_FLUSH).await?;
    client.read_exact(&mut [0; 28]).await?;
    if !disconnects {
        client.read_to_end(&mut Vec::new()).await?;
    }
    Ok(())
}

async fn failing_replica(socket: PathBuf, disconnects: bool) {
    let listener = UnixListener::bind(socket).unwrap();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(serve_and_fail(client, disconnects));
        }
    });
}

/// Writes to a failing replica and flushes, as QEMU does when it pauses a guest, and cuts the connection meanwhile.
async fn cut_during_a_write(disconnects: bool, rounds: u64) {
    let (qemu, copies) = start_with_disks(1).await;
    let socket = qemu.directory.path().join("nbd");
    failing_replica(socket.clone(), disconnects).await;
    for round in 0..rounds {
        let name = ReplicaName::new("b", round, 1);
        let node = name.node_name(&copies.disks[0]);
        let children = json!([memory("own"), node]);
        let set = json!({ "driver": "quorum", "node-name": "set", "vote-threshold": 2, "children": children });
        let added = vec![("blockdev-add", nbd(&node, &socket)), ("blockdev-add", set)];
        copies.execute_plans(vec![added]).await.unwrap();

        let mut events = copies.qmp.events();
        let io = ["qemu-io set \"write 0 4k\"", "qemu-io set flush"];
        let io = io.map(|line| ("human-monitor-command", json!({ "command-line": line })));
        let cut = async {
            while disconnects && events.next().await.unwrap().name != "QUORUM_REPORT_BAD" {}
            copies.disconnect_replicas(std::slice::from_ref(&name)).await
        };
        let (written, cut) = tokio::join!(biased; copies.execute_plans(vec![io.into()]), cut);
        assert!(written.is_ok() && cut.is_ok(), "round {round}: {written:?}, {cut:?}");
        copies
            .execute_plans(vec![vec![blockdev_del_command("set"), blockdev_del_command(&node)]])
            .await
            .unwrap();
    }
}

#[tokio::test]
async fn a_silent_replica_is_cut_off_while_qemu_waits_for_it() {
    cut_during_a_write(false, 1).await;
}

/// A QEMU for a VM with so many disks.
async fn start_with_disks(count: usize) -> (ReplicationTestQemu, Replication) {
    let disks: Vec<Disk> = (0..count)
        .map(|number| {
            let location = DiskLocation::File { path: "/disk".into() };
            Disk::new(ShortName::new(format!("d{number}")).unwrap(), location, 1)
        })
        .collect();
    let (qemu, mut copies) = start(&disks[0]).await;
    copies.disks = disks.into_iter().collect();
    (qemu, copies)
}

fn nbd(node: &str, socket: &Path) -> Value {
    let server = json!({ "type": "unix", "path": socket });
    json!({ "driver": "nbd", "node-name": node, "server": server, "reconnect-delay": 0 })
}

/// Cuts off a silent replica that has `attached` of `disks` disks, while QEMU waits for the last of these.
async fn cut_off_in_time(disks: usize, attached: usize) {
    let (qemu, copies) = start_with_disks(disks).await;
    let socket = qemu.directory.path().join("nbd");
    failing_replica(socket.clone(), false).await;
    let replicas = [ReplicaName::new("b", 1, 1)];
    let nodes = copies.replica_nodes(&replicas);
    for node in &nodes[..attached] {
        copies.execute_qmp("blockdev-add", nbd(node, &socket)).await.unwrap();
    }
    let write = json!({ "command-line": format!("qemu-io {} \"write 0 4k\"", nodes[attached - 1]) });
    let begun = Instant::now();
    let (written, cut) =
        tokio::join!(biased; copies.execute_qmp("human-monitor-command", write), copies.disconnect_replicas(&replicas));
    assert!(written.is_ok() && cut.is_ok(), "{written:?}, {cut:?}");
    let took = begun.elapsed();
    assert!((BLOCKED_TIMEOUT..BLOCKED_TIMEOUT * 16).contains(&took), "{took:?}");
}

#[tokio::test]
async fn the_wait_for_a_blocked_qemu_is_not_repeated_for_each_disk() {
    cut_off_in_time(32, 32).await;
}

#[tokio::test]
async fn a_replica_that_is_only_partly_attached_is_cut_off() {
    cut_off_in_time(32, 31).await;
}

/// QEMU pauses the guest and flushes all disks. It waits for the first, and then reconnects those that were reset.
async fn cut_silent_and_reset_connections(rounds: u64) {
    let (qemu, copies) = start_with_disks(4).await;
    let [silent, reset] = ["silent", "reset"].map(|name| qemu.directory.path().join(name));
    failing_replica(silent.clone(), false).await;
    failing_replica(reset.clone(), true).await;
    for round in 0..rounds {
        let replicas = [ReplicaName::new("b", round, 1)];
        let nodes = copies.replica_nodes(&replicas);
        copies
            .execute_qmp("blockdev-add", nbd(&nodes[0], &silent))
            .await
            .unwrap();
        for node in &nodes[1..] {
            copies.execute_qmp("blockdev-add", nbd(node, &reset)).await.unwrap();
            let write = json!({ "command-line": format!("qemu-io {node} \"write 0 4k\"") });
            copies.execute_qmp("human-monitor-command", write).await.unwrap();
        }
        let (paused, cut) =
            tokio::join!(biased; copies.execute_qmp("stop", json!({})), copies.disconnect_replicas(&replicas));
        assert!(paused.is_ok() && cut.is_ok(), "round {round}: {paused:?}, {cut:?}");
        let removals = nodes.iter().map(|node| blockdev_del_command(node)).collect();
        copies.execute_plans(vec![removals]).await.unwrap();
    }
}

#[tokio::test]
async fn a_replica_is_cut_off_while_one_disk_waits_and_the_others_were_reset() {
    cut_silent_and_reset_connections(5).await;
}

/// Adds the node of a replica that accepts every TCP connection, and answers no request.
async fn add_silent_tcp_node(copies: &Replication, node: &str) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port().to_string();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(serve_and_fail(client, false));
        }
    });
    let server = json!({ "type": "inet", "host": "127.0.0.1", "port": port });
    let options = json!({ "driver": "nbd", "node-name": node, "server": server, "export": "disk" });
    copies.execute_qmp("blockdev-add", options).await.unwrap();
}

#[tokio::test]
async fn a_blocked_qemu_is_freed_without_a_command_out_of_band_even_if_it_reconnects() {
    let (qemu, mut copies) = start_with_disks(1).await;
    // QEMU refuses commands out of band on this connection.
    copies.qmp.clone().close().await;
    let monitor = qemu.directory.path().join(file::REPLICATION_SOCKET);
    copies.qmp = crate::qmp::connect(&monitor, COMMAND_TIMEOUT).await.unwrap().qmp;
    let replicas = [ReplicaName::new("b", 1, 1)];
    let node = replicas[0].node_name(&copies.disks[0]);
    add_silent_tcp_node(&copies, &node).await;
    copies.attached_replicas(&replicas).await.unwrap();

    let write = json!({ "command-line": format!("qemu-io {node} \"write 0 4k\"") });
    let writes = vec![("human-monitor-command", write); 4];
    let (written, detached) =
        tokio::join!(biased; copies.qmp.execute_all(writes, COMMAND_TIMEOUT), copies.detach_replicas(&replicas));
    assert!(written.is_ok() && detached.is_ok(), "{written:?}, {detached:?}");
    assert!(!copies.query_block_graph().await.unwrap().has_node(&node));
}

mod slow {
    /// With `yank` out of band, QEMU 7.2 deadlocks once in some thousand rounds.
    #[tokio::test]
    async fn cutting_off_a_replica_that_has_just_failed_never_hangs_qemu() {
        super::cut_during_a_write(true, 20_000).await;
    }

    #[tokio::test]
    async fn cutting_off_several_disks_of_a_blocked_qemu_never_hangs_it() {
        super::cut_silent_and_reset_connections(200).await;
    }
}
