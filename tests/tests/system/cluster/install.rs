//! Installs a system by hand, from an ISO image. The installer is a program of a few bytes for the BIOS.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use plasmavmc_tests::lab::cluster::{LoopbackCluster, until, with_cluster};

use super::vms::disks::typed;
use super::{BOOT, only_qemu};

const SECTOR: usize = 2048;
/// Where the BIOS puts the program that it boots.
const LOADED_AT: usize = 0x7c00;
/// Hosts remove an image seconds after its last user has gone. If one cannot do it then, it tries again every 30 s.
const CLEANED_TIMEOUT: Duration = Duration::from_secs(60);

/// Writes the program that the BIOS has loaded behind this one to the first sector of the first disk.
const INSTALL: [u8; 18] = [
    0x31, 0xc0, // xor ax, ax
    0x8e, 0xc0, // mov es, ax
    0xb8, 0x01, 0x03, // mov ax, 0x0301
    0xbb, 0x00, 0x7e, // mov bx, LOADED_AT + 512
    0xb9, 0x01, 0x00, // mov cx, 1
    0xba, 0x80, 0x00, // mov dx, 0x80
    0xcd, 0x13, // int 0x13
];

/// A program that prints a text on the serial port, and then does nothing. It lies `at` bytes behind the first one.
fn prints(at: usize, text: &str) -> Vec<u8> {
    const LENGTH: usize = 21;
    let [low, high, ..] = (LOADED_AT + at + LENGTH).to_le_bytes();
    let program: [u8; LENGTH] = [
        0x31, 0xc0, // xor ax, ax
        0x8e, 0xd8, // mov ds, ax
        0xbe, low, high, // mov si, the text
        0xba, 0xf8, 0x03, // mov dx, 0x3f8
        0xac, // next: lodsb
        0x84, 0xc0, // test al, al
        0x74, 0x03, // jz end
        0xee, // out dx, al
        0xeb, 0xf8, // jmp next
        0xf4, // end: hlt
        0xeb, 0xfd, // jmp end
    ];
    [&program[..], text.as_bytes(), &[0]].concat()
}

/// An ISO image that boots, installs a system on the first disk, and says so.
fn installer(label: &str) -> Vec<u8> {
    let mut disc = vec![0; 21 * SECTOR];
    let mut put = |sector: usize, offset: usize, bytes: &[u8]| {
        let at = sector * SECTOR + offset;
        disc[at..at + bytes.len()].copy_from_slice(bytes);
    };
    put(16, 0, b"\x01CD001\x01");
    put(16, 40, label.as_bytes());
    put(17, 0, b"\x00CD001\x01EL TORITO SPECIFICATION");
    // The sector of the catalogue. That of the program, and its length in units of 512 bytes, are in the catalogue.
    put(17, 71, &[19]);
    put(18, 0, b"\xffCD001\x01");
    put(19, 0, &[1]);
    put(19, 28, &[0xaa, 0x55, 0x55, 0xaa]);
    put(19, 32, &[0x88, 0, 0, 0, 0, 0, 4, 0, 20]);
    put(20, 0, &INSTALL);
    put(20, INSTALL.len(), &prints(INSTALL.len(), "installs\n"));
    put(20, 512, &prints(0, "installed\n"));
    put(20, 1022, &[0x55, 0xaa]);
    disc
}

/// Whether the VM has printed this.
async fn says(cluster: &LoopbackCluster, words: &str) -> Result<(), String> {
    let said = typed(cluster, "vm console old").await;
    let said = said.map_err(|error| format!("{error:#}"))?;
    if said.contains(words) { Ok(()) } else { Err(said) }
}

/// The images that QEMU has open.
fn opened(qemu: i32) -> Result<BTreeSet<String>> {
    let files = std::fs::read_dir(format!("/proc/{qemu}/fd"))?;
    let files = files.filter_map(|file| std::fs::read_link(file.ok()?.path()).ok());
    let names = files.filter_map(|file| Some(file.file_name()?.to_string_lossy().into_owned()));
    Ok(names.filter(|name| name.starts_with("image-")).collect())
}

/// Waits until the pools of all hosts have only these images.
async fn until_left(cluster: &LoopbackCluster, images: &BTreeSet<String>) -> Result<()> {
    let pools = typed(cluster, "pool list").await?;
    let pools = pools.lines().filter(|line| line.starts_with("default "));
    let pools: Vec<&str> = pools.filter_map(|line| line.split_whitespace().last()).collect();
    ensure!(pools.len() == 2, "{pools:?}");
    until("the other images to be removed", CLEANED_TIMEOUT, async || {
        let entries = pools.iter().flat_map(std::fs::read_dir).flatten().flatten();
        let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
        let found: BTreeSet<String> = names.filter(|name| name.starts_with("image-")).collect();
        if found == *images {
            Ok(())
        } else {
            Err(format!("{found:?} and not {images:?}"))
        }
    })
    .await
}

mod slow {
    use super::*;

    #[test]
    fn an_empty_disk_is_installed_from_an_iso_image_and_boots_by_itself_afterwards() {
        with_cluster(2, |cluster| async move {
            let directory = tempfile::tempdir()?;
            for name in ["installer", "drivers"] {
                let file = directory.path().join(format!("{name}.iso"));
                std::fs::write(&file, installer(name))?;
                typed(&cluster, &format!("image import {}", file.display())).await?;
            }
            // The same file may be sent again, but not another one of the same name.
            let file = directory.path().join("drivers.iso");
            typed(&cluster, &format!("image import {}", file.display())).await?;
            std::fs::write(&file, installer("others"))?;
            let refused = typed(&cluster, &format!("image import {}", file.display())).await;
            let refused = format!("{:#}", refused.err().context("it replaces the image")?);
            ensure!(refused.contains("--replace"), "{refused}");
            // One of the two hosts has to copy the image first.
            let create = "vm create old --vcpus 1 --memory 64M --agent none --nic user --host h2";
            typed(&cluster, &format!("{create} --disk size=8M --iso installer")).await?;
            until("the installer", BOOT, async || says(&cluster, "installs").await).await?;
            typed(&cluster, "vm reset old").await?;
            until("the system", BOOT, async || says(&cluster, "installed").await).await?;

            let vm = cluster.client(0)?.get_vm("old").await?;
            let qemu = only_qemu(&cluster, &vm)?;
            let first = opened(qemu)?;
            let said = typed(&cluster, "vm update old --iso drivers").await?;
            ensure!(!said.contains("restart to apply"), "{said}");
            let second = opened(qemu)?;
            ensure!(
                first.len() == 1 && second.len() == 1 && first != second,
                "{first:?} {second:?}"
            );
            for name in ["installer", "drivers"] {
                typed(&cluster, &format!("image delete {name}")).await?;
            }
            until_left(&cluster, &second).await?;
            let said = typed(&cluster, "vm update old --eject cd0").await?;
            ensure!(!said.contains("restart to apply"), "{said}");
            ensure!(opened(qemu)?.is_empty(), "the disc is still in its drive");
            until_left(&cluster, &BTreeSet::new()).await
        });
    }
}
