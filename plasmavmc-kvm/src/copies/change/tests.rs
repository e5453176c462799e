//! Changes that a server began and did not finish, with a real QEMU.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use plasmavmc_types::{DiskLocation, ShortName, VmName, VmSpec, VmSpecFields};
use tempfile::TempDir;

use super::*;

const SIZE_BYTES: u64 = 1 << 20;

struct Qemu {
    child: Child,
    directory: TempDir,
}

impl Drop for Qemu {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn memory(node: &str) -> Value {
    json!({ "driver": "null-co", "node-name": node, "size": SIZE_BYTES })
}

/// A QEMU whose disk is in its memory.
async fn start(disk: &Disk) -> (Qemu, Copies) {
    let directory = tempfile::tempdir().unwrap();
    let chardev = format!("socket,id=copies,path={},server=on,wait=off", file::COPIES_SOCKET);
    let child = Command::new("qemu-system-x86_64")
        .current_dir(directory.path())
        .args(["-nodefaults", "-display", "none", "-machine", "none", "-S"])
        .args(["-chardev", &chardev, "-mon", "chardev=copies,mode=control"])
        .args(["-blockdev", &memory(&disk_node(&disk.name)).to_string()])
        .args(["-blockdev", &top_options(disk, &disk_node(&disk.name)).to_string()])
        .stdin(Stdio::null())
        .spawn()
        .expect("install qemu-system-x86");
    let qemu = Qemu { child, directory };
    let mut fields = VmSpecFields::new(VmName::new("vm").unwrap(), 1, 64);
    fields.disks = vec![disk.clone()];
    let spec = VmSpec::new(fields).unwrap();
    let begun = Instant::now();
    loop {
        match Copies::connect(qemu.directory.path(), &spec, None).await {
            Ok(copies) => return (qemu, copies),
            Err(error) => assert!(begun.elapsed() < DISK_COMMAND, "{error}"),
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
        copies.ask("blockdev-add", memory(&name.node(&disk))).await.unwrap();
    }
    let (none, both) = (vec![], vec![b.clone(), c.clone()]);
    let (b, c) = (vec![b], vec![c]);
    let table = [(&none, &b), (&b, &both), (&both, &c), (&c, &b), (&both, &none)];
    let change = async |wanted: &[ReplicaName]| {
        let plans = copies.plan(wanted).await.unwrap();
        copies.carry_out(plans).await.unwrap();
        copies.require_members(wanted).await.unwrap();
    };
    for (before, after) in table {
        change(before).await;
        let steps = copies.plan(after).await.unwrap()[0].len();
        for step in 1..steps {
            change(before).await;
            let mut begun = copies.plan(after).await.unwrap().remove(0);
            begun.truncate(step);
            copies.qmp.execute_all(begun, COMMAND).await.unwrap();
            change(if step % 2 == 0 { before } else { after }).await;
        }
    }
}
