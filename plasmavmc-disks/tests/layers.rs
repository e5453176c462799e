//! What a server that dies in the middle of a seal or a merge leaves, and how the next one goes on.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use plasmavmc_disks::content::DiskTools;
use plasmavmc_kvm::argv::{ImageMedium, ResolvedImage, VmResources, VolumeLayer};
use plasmavmc_kvm::images::{QemuImg, VerifiedDisk, layers};
use plasmavmc_kvm::layers::{LayerChain, LayerError, commit_seals, seal_offline};
use plasmavmc_kvm::qmp::Qmp;
use plasmavmc_kvm::storage_daemon::export_locally;
use plasmavmc_types::{Disk, DiskCache, DiskFormat, DiskLocation};
use serde_json::{Value, json};
use tokio::process::Child;

fn tag(number: u8) -> String {
    format!("{number:032}")
}

fn io(volume: &Path, commands: &[&str]) {
    let commands = commands.iter().flat_map(|command| ["-c", command]);
    let done = Command::new("qemu-io")
        .args(["-f", "qcow2"])
        .args(commands)
        .arg(volume)
        .output()
        .unwrap();
    assert!(done.status.success(), "{done:?}");
}

/// A disk with one sealed layer for each list of writes.
async fn sealed_disk(directory: &Path, writes: [&[&str]; 2]) -> (Disk, PathBuf, VmResources) {
    let (volume, qemu_img) = (directory.join("disk"), QemuImg::find(None).await.unwrap());
    let location = DiskLocation::Volume {
        pool: "default".parse().unwrap(),
        volume: "disk".parse().unwrap(),
    };
    let disk = Disk {
        cache: DiskCache::Writeback,
        ..Disk::new("disk".parse().unwrap(), location.clone(), 64)
    };
    qemu_img.create("disk", &volume, DiskFormat::Qcow2, 64).await.unwrap();
    for (number, writes) in (1..).zip(writes) {
        io(&volume, writes);
        seal_offline(&qemu_img, &disk.name, &volume, &tag(number))
            .await
            .unwrap();
    }
    let (path, medium, layers) = (volume.clone(), ImageMedium::File, Vec::new());
    let placed = VmResources {
        images: vec![ResolvedImage {
            ceph: None,
            location,
            path,
            medium,
            layers,
        }],
        ..VmResources::default()
    };
    (disk, volume, placed)
}

async fn start_unconfined_daemon(nodes: &[Value]) -> (Child, Qmp) {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("monitor");
    let daemon = tokio::process::Command::new("qemu-storage-daemon")
        .args([
            "--chardev",
            "socket,id=m,fd=0,server=on,wait=off",
            "--monitor",
            "chardev=m",
        ])
        .args(nodes.iter().map(|node| format!("--blockdev={node}")))
        .stdin(Stdio::from(OwnedFd::from(UnixListener::bind(&socket).unwrap())))
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let connected = plasmavmc_kvm::qmp::connect(&socket, Duration::from_secs(20)).await;
    (daemon, connected.unwrap().qmp)
}

/// Merges the two sealed layers.
async fn merge(chain: &LayerChain, layers: &[VolumeLayer]) -> Result<(), LayerError> {
    let job = chain.copy_down(layers, 2, || false).await?.unwrap();
    let flushed = chain.flush_merge(&job).await;
    if flushed.is_ok() {
        chain.finalize_merge().await?;
    }
    let left = chain.close_merge(&layers[2], flushed.is_err()).await?;
    flushed.inspect(|()| assert_eq!(left.len(), layers.len() - 1))
}

/// The header of a layer can name any file of the pool, also a device.
#[tokio::test]
async fn a_daemon_that_merges_layers_opens_no_other_file_of_the_pool() {
    let directory = tempfile::tempdir().unwrap();
    fs::set_permissions(&directory, fs::Permissions::from_mode(0o711)).unwrap();
    let (disk, volume, placed) = sealed_disk(directory.path(), [&["write -P 1 0 1M"], &["write -P 2 1M 1M"]]).await;
    let other = directory.path().join("other");
    fs::write(&other, [0; 512]).unwrap();
    fs::set_permissions(&other, fs::Permissions::from_mode(0o666)).unwrap();
    let served = export_locally(&disk, &placed, false).await.unwrap();
    let qmp = served.monitor(&disk).await.unwrap();
    let node = json!({ "driver": "file", "node-name": "other", "filename": other });
    let opened = qmp.execute_io("blockdev-add", node).await;
    let is_denied = opened.is_err_and(|error| error.to_string().contains("Permission denied"));
    assert_eq!(is_denied, plasmavmc_sandbox::has_landlock());

    let chain = LayerChain { qmp, disk, volume };
    let before = chain.recover().await.unwrap();
    merge(&chain, &before).await.unwrap();
    served.stop().await;
    io(&chain.volume, &["read -P 1 0 1M", "read -P 2 1M 1M"]);
}

#[tokio::test]
async fn a_merge_whose_flush_fails_keeps_both_layers_and_the_next_one_succeeds() {
    let directory = tempfile::tempdir().unwrap();
    let (disk, volume, placed) = sealed_disk(directory.path(), [&["write -P 1 0 8M"], &["write -P 2 16M 8M"]]).await;
    let mut nodes = VerifiedDisk::verify(&disk, &placed)
        .await
        .unwrap()
        .block_nodes()
        .unwrap();
    // The first flush after a write to the lowest file fails.
    let mut file = nodes[0].take();
    let name = file.as_object_mut().unwrap().remove("node-name");
    let fault = json!({ "event": "write_aio", "iotype": "flush", "once": true });
    nodes[0] = json!({ "driver": "blkdebug", "node-name": name, "image": file, "inject-error": [fault] });
    let (mut daemon, qmp) = start_unconfined_daemon(&nodes).await;
    let chain = LayerChain { qmp, disk, volume };
    let before = chain.recover().await.unwrap();

    let error = merge(&chain, &before).await.unwrap_err().to_string();
    assert!(
        error.contains("the flush failed") && error.contains("Input/output error"),
        "{error}"
    );
    assert_eq!(chain.recover().await.unwrap(), before);

    merge(&chain, &before).await.unwrap();
    daemon.kill().await.unwrap();
    io(&chain.volume, &["read -P 1 0 8M", "read -P 2 16M 8M"]);
}

#[tokio::test]
async fn a_layer_without_its_reference_counts_or_its_header_is_damaged() {
    let directory = tempfile::tempdir().unwrap();
    let (disk, volume, placed) = sealed_disk(directory.path(), [&["write 0 1M"], &["write 1M 1M"]]).await;
    let qemu_img = QemuImg::find(None).await.unwrap();
    let (tools, layer) = (DiskTools { qemu_img }, layers::read_chain(&volume).unwrap().remove(1));
    let file = fs::File::options().write(true).open(&layer.path).unwrap();
    assert!(tools.check_layer(&disk, &placed, layer.clone()).await.unwrap());
    // The reference counts are in the third cluster.
    file.write_all_at(&[0; 512], 2 << 16).unwrap();
    assert!(!tools.check_layer(&disk, &placed, layer).await.unwrap());
    file.write_all_at(&[0; 512], 0).unwrap();
    assert_eq!(
        layers::read_chain(&volume).unwrap_err().kind(),
        std::io::ErrorKind::InvalidData
    );
}

#[tokio::test]
async fn a_cluster_that_lies_in_two_layers_is_repaired_in_both() {
    let directory = tempfile::tempdir().unwrap();
    let (disk, volume, placed) = sealed_disk(directory.path(), [&["write -P 1 0 64k"], &["write 1M 1M"]]).await;
    let qemu_img = QemuImg::find(None).await.unwrap();
    let sealed = layers::read_chain(&volume).unwrap().split_off(1);
    fs::remove_file(&volume).unwrap();
    qemu_img
        .create_sector_overlay(&volume, &sealed[0].path, 64 << 20)
        .await
        .unwrap();
    io(&sealed[1].path, &["write -P 9 8k 512"]);
    io(&volume, &["write -P 9 0 4k"]);

    let intact = BTreeMap::from([(0, [vec![2; 4 << 10], vec![1; 60 << 10]].concat())]);
    let (tools, chain) = (DiskTools { qemu_img }, layers::read_chain(&volume).unwrap());
    for depth in 0..chain.len() {
        let clusters = BTreeSet::from([0]);
        let plan = tools
            .plan_repair(&disk, &placed, &chain[..=depth], &clusters, &intact)
            .await;
        if let Some(plan) = plan.unwrap() {
            plan.write().await.unwrap();
        }
    }
    io(&volume, &["read -P 2 0 4k", "read -P 1 4k 60k"]);
    io(&sealed[1].path, &["read -P 1 0 64k"]);
}

#[tokio::test]
async fn a_header_that_has_lost_the_name_of_its_backing_file_does_not_end_the_chain() {
    let directory = tempfile::tempdir().unwrap();
    let (disk, volume, placed) = sealed_disk(directory.path(), [&["write 0 1M"], &["write 1M 1M"]]).await;
    let qemu_img = QemuImg::find(None).await.unwrap();
    let chain = layers::read_chain(&volume).unwrap();
    for (layer, own_tag) in chain.iter().zip([String::new(), tag(2)]) {
        let file = fs::File::options().read(true).write(true).open(&layer.path).unwrap();
        let mut header = [0; 4096];
        file.read_exact_at(&mut header, 0).unwrap();
        let name = u64::from_be_bytes(header[8..16].try_into().unwrap());
        // The offset of the name, its length, both, the name, and its end.
        for (offset, length, byte) in [
            (8, 8, 0),
            (16, 4, 0),
            (8, 12, 0),
            (name, 512, 0),
            (name, 512, 0xff),
            (name + 20, 512, 0),
        ] {
            file.write_all_at(&vec![byte; length], offset).unwrap();
            let error = layers::read_chain(&volume).unwrap_err();
            assert_eq!(error.kind(), std::io::ErrorKind::InvalidData, "{error}");
            // No layer counts as unused while the chain has a cycle.
            assert_eq!(layers::read_tree(&volume).unwrap()[&own_tag].as_ref(), Some(&own_tag));
            let refused = qemu_img.check_disk("disk", &disk, &placed).await.unwrap_err();
            assert!(refused.to_string().contains("has lost the name"), "{refused}");
            file.write_all_at(&header, 0).unwrap();
        }
        // Only the tag counts.
        file.write_all_at(&[0; 2], name).unwrap();
        assert_eq!(layers::read_chain(&volume).unwrap(), chain);
        file.write_all_at(&header, 0).unwrap();
    }
}

#[tokio::test]
async fn files_and_qemu_agree_again_and_discarded_space_stays_free() {
    let directory = tempfile::tempdir().unwrap();
    let qemu_img = QemuImg::find(None).await.unwrap();
    let writes: [&[&str]; 2] = [&["write -P 1 0 32M"], &["discard 1M 63M", "write -P 2 2M 1M"]];
    let (disk, volume, placed) = sealed_disk(directory.path(), writes).await;
    let verified = VerifiedDisk::verify(&disk, &placed).await.unwrap();
    let (mut daemon, qmp) = start_unconfined_daemon(&verified.block_nodes().unwrap()).await;
    let chain = LayerChain { qmp, disk, volume };
    let before = chain.recover().await.unwrap();

    // QEMU has not switched to the new file.
    drop(chain.prepare_seal(&qemu_img, &tag(3)).await.unwrap());
    assert_eq!(layers::read_chain(&chain.volume).unwrap().len(), 4);
    assert_eq!(chain.recover().await.unwrap(), before);

    // QEMU has merged two layers, and the files still have their old names.
    let upper = directory.path().join("upper");
    fs::hard_link(&before[1].path, &upper).unwrap();
    merge(&chain, &before).await.unwrap();
    let merged = chain.recover().await.unwrap();
    fs::rename(&before[1].path, &before[2].path).unwrap();
    fs::rename(&upper, &before[1].path).unwrap();
    assert_eq!(layers::read_chain(&chain.volume).unwrap(), before);
    assert_eq!(chain.recover().await.unwrap(), merged);

    let prepared = chain.prepare_seal(&qemu_img, &tag(4)).await.unwrap();
    commit_seals(&chain.qmp, vec![prepared]).await.unwrap();
    daemon.kill().await.unwrap();
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 3);
    io(
        &chain.volume,
        &[
            "read -P 1 0 1M",
            "read -P 0 1M 1M",
            "read -P 2 2M 1M",
            "read -P 0 3M 61M",
        ],
    );
    assert!(layers::used_bytes(&chain.volume).unwrap() < 4 << 20);
}
