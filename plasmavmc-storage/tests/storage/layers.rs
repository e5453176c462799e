//! What a server that dies in the middle of a seal or a merge leaves, and how the next one goes on.

use std::fs;
use std::path::Path;
use std::process::Command;

use plasmavmc_kvm::argv::{ImageMedium, ResolvedImage, VmResources};
use plasmavmc_kvm::images::{QemuImg, layers};
use plasmavmc_kvm::layers::{LayerChain, commit_seals, seal_offline};
use plasmavmc_types::{Disk, DiskCache, DiskFormat, DiskLocation};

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

#[tokio::test]
async fn files_and_qemu_agree_again_and_discarded_space_stays_free() {
    let directory = tempfile::tempdir().unwrap();
    let (volume, qemu_img) = (directory.path().join("disk"), QemuImg::find(None).await.unwrap());
    let location = DiskLocation::Volume {
        pool: "default".parse().unwrap(),
        volume: "disk".parse().unwrap(),
    };
    let disk = Disk {
        cache: DiskCache::Writeback,
        ..Disk::new("disk".parse().unwrap(), location.clone(), 64)
    };
    qemu_img.create("disk", &volume, DiskFormat::Qcow2, 64).await.unwrap();
    for (number, writes) in [
        (1, ["write -P 1 0 32M", "flush"]),
        (2, ["discard 1M 63M", "write -P 2 2M 1M"]),
    ] {
        io(&volume, &writes);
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
    let served = plasmavmc_storage::replicas::export_locally(&disk, &placed, false)
        .await
        .unwrap();
    let (qmp, volume) = (served.monitor(&disk).await.unwrap(), volume.clone());
    let chain = LayerChain { qmp, disk, volume };
    let before = chain.recover().await.unwrap();

    // QEMU has not switched to the new file.
    drop(chain.prepare_seal(&qemu_img, &tag(3)).await.unwrap());
    assert_eq!(layers::read_chain(&chain.volume).unwrap().len(), 4);
    assert_eq!(chain.recover().await.unwrap(), before);

    // QEMU has merged two layers, and the files still have their old names.
    let upper = directory.path().join("upper");
    fs::hard_link(&before[1].path, &upper).unwrap();
    assert!(chain.merge(&before, 2, || false).await.unwrap());
    let merged = chain.recover().await.unwrap();
    fs::rename(&before[1].path, &before[2].path).unwrap();
    fs::rename(&upper, &before[1].path).unwrap();
    assert_eq!(layers::read_chain(&chain.volume).unwrap(), before);
    assert_eq!(chain.recover().await.unwrap(), merged);

    let prepared = chain.prepare_seal(&qemu_img, &tag(4)).await.unwrap();
    commit_seals(&chain.qmp, vec![prepared]).await.unwrap();
    served.stop().await;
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
