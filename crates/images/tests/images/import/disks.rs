//! Images from the disks of VMs.

use std::ops::ControlFlow;
use std::path::Path;

use plasmavmc_images::import::{SourceFormat, TargetPool, flatten};
use plasmavmc_kvm::argv::VmResources;
use plasmavmc_kvm::images::{QemuImg, backing_name};
use plasmavmc_types::{BackingImage, Disk, DiskFormat, DiskLocation, ShortName};

use super::{ImportFixture, qemu_img};

#[tokio::test]
async fn the_image_of_a_clone_has_all_that_its_guest_saw_and_needs_no_other_image() {
    let place = ImportFixture::new();
    let base = place.import(&place.disk(), SourceFormat::Raw).await.unwrap();
    let (base, disk) = (
        place.pool().join(base.digest.volume_name().as_str()),
        place.path("web-root"),
    );
    let (base_text, disk_text) = (base.to_str().unwrap(), disk.to_str().unwrap());
    qemu_img(&[
        "create", "-q", "-f", "qcow2", "-F", "qcow2", "-b", base_text, disk_text, "48M",
    ]);
    qemu_img(&["bench", "-w", "-c", "3", "--pattern", "7", "-f", "qcow2", disk_text]);

    let location = |path: &Path| DiskLocation::File { path: path.to_owned() };
    // The VM gets the 64 MB at its next start.
    let wanted = Disk {
        backing: vec![BackingImage {
            location: location(&base),
            format: DiskFormat::Qcow2,
        }],
        ..Disk::new(ShortName::new("root").unwrap(), location(&disk), 64)
    };
    let program = QemuImg::find(None).await.unwrap();
    let content = program
        .disk_content("root", &wanted, &VmResources::default())
        .await
        .unwrap();
    let pool = TargetPool {
        directory: &place.pool(),
        keep_free_bytes: 0,
    };
    let converted = flatten(Path::new("qemu-img"), &content, pool, |_| ControlFlow::Continue(())).await;
    let made = converted.unwrap().publish().await.unwrap();
    let image = place.pool().join(made.digest.volume_name().as_str());
    assert_eq!((made.size_mb, backing_name(&image).unwrap()), (48, None));
    let image_text = image.to_str().unwrap();
    qemu_img(&["compare", "-f", "qcow2", "-F", "qcow2", disk_text, image_text]);
    assert_eq!(place.images().len(), 2, "{:?}", place.images());
}

#[tokio::test]
async fn a_disk_that_is_larger_than_its_settings_is_not_copied() {
    let place = ImportFixture::new();
    let path = place.path("web-root");
    let text = path.to_str().unwrap();
    qemu_img(&["create", "-q", "-f", "qcow2", text, "2M"]);
    let location = DiskLocation::File { path: path.clone() };
    let disk = |size_mb: u64| Disk::new(ShortName::new("root").unwrap(), location.clone(), size_mb);
    let (program, resources) = (QemuImg::find(None).await.unwrap(), VmResources::default());
    let content = program.disk_content("root", &disk(1), &resources).await.unwrap();
    let refused = content.check_fits(&disk(1)).unwrap_err().to_string();
    assert!(refused.contains("has 2 MiB"), "{refused}");
    content.check_fits(&disk(2)).unwrap();

    // The pool enlarges it after the check.
    qemu_img(&["resize", "-q", "-f", "qcow2", text, "32M"]);
    qemu_img(&[
        "bench",
        "-w",
        "-c",
        "32",
        "-s",
        "1M",
        "--pattern",
        "7",
        "-f",
        "qcow2",
        text,
    ]);
    let pool = TargetPool {
        directory: &place.pool(),
        keep_free_bytes: 0,
    };
    let converted = flatten(Path::new("qemu-img"), &content, pool, |_| ControlFlow::Continue(())).await;
    assert!(converted.is_err());
}
