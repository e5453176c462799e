//! `plasmavmc import file`: a VM from an OVA or OVF file, from a definition of libvirt's, or from its disks alone.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::{fs, io};

use plasmavmc_proto::api::nic::Network;
use plasmavmc_proto::api::{CreateVmRequest, DiskBus, Firmware, NicModel, Progress};
use plasmavmc_types::VmDefaults;

use super::described::{Described, DiskFile};
use super::image::{Image, PART_BYTES};
use super::upload::Upload;
use super::{UEFI_VARS_BYTES, adapt, arrived, libvirt, ovf};
use crate::args::FileArgs;
use crate::context::Context;
use crate::convert::PRIVATE;
use crate::failure::Failure;
use crate::parse::show_size_mb;
use crate::progress::{StepLine, interruptible};
use crate::vms::{read_text, set_usual};

const MAX_DESCRIPTION_BYTES: u64 = 16 << 20;

/// Where each file of an archive begins, and its size.
type Members = BTreeMap<PathBuf, (u64, u64)>;

/// The content of each disk; `None`: it is blank.
type Images = Vec<Option<Image>>;

pub async fn run(context: &Context, args: FileArgs) -> Result<(), Failure> {
    let (mut found, images) = open(&args.files).await?;
    let uefi_vars = uefi_vars(&mut found);
    let vm = &mut found.vm;
    for (disk, image) in vm.disks.iter_mut().zip(&images) {
        let size_bytes = image.as_ref().map_or(0, |image| image.size_bytes);
        disk.size_mb = disk.size_mb.max(size_bytes.div_ceil(1 << 20));
    }
    set_options(vm, &args);
    adapt(context, vm, ("the VM", &found.devices, &found.notes), &args.arrival).await?;
    context.screen.note(&summary(vm));
    let sends = async {
        let mut upload = Upload::begin(context, vm, &found.uuid, &args.arrival).await?;
        let mut line = StepLine::new(&context.screen);
        for (disk, image) in vm.disks.iter().zip(&images) {
            let Some(image) = image else { continue };
            line.say(format!("copying {} to the cluster", disk.name));
            send(&mut upload, &disk.name, image, &mut line).await?;
        }
        upload.write_uefi_vars(uefi_vars).await?;
        images
            .iter()
            .flatten()
            .try_for_each(Image::check_unchanged)
            .map(|()| upload)
    };
    let ended = interruptible(context, "import cancelled, no VM was created", sends)
        .await?
        .complete()
        .await?;
    if vm.disks.iter().any(|disk| disk.bus() == DiskBus::Sata) {
        let hint = "if the guest cannot find its disk (cloud images have no SATA driver), import it \
             again with --virtio";
        context.screen.note(hint);
    }
    context.screen.one(&ended, || {
        format!("{}; to view its screen: plasmavmc vm screen {}", arrived(vm), vm.name)
    })
}

async fn open(files: &[PathBuf]) -> Result<(Described, Images), Failure> {
    let has_ending = |path: &Path, endings: &[&str]| {
        path.extension()
            .is_some_and(|ending| endings.iter().any(|it| ending.eq_ignore_ascii_case(it)))
    };
    let (path, text, members) = match files {
        [path] if has_ending(path, &["ova"]) => {
            let read = archive(path).map_err(|error| Failure::io(format!("read {}", path.display()), error))?;
            (path, read.0, Some(read.1))
        }
        [path] if has_ending(path, &["ovf", "xml"]) => (path, read_text(path)?, None),
        _ if files.iter().any(|path| has_ending(path, &["ova", "ovf", "xml"])) => {
            return Err(Failure::Usage(
                "import one VM at a time: specify only its definition file, which lists the disks".to_owned(),
            ));
        }
        disks => return of_disks(disks).await,
    };
    let wrong = |problem: String| Failure::Usage(format!("{}: {problem}", path.display()));
    // A definition of libvirt's may name any file, so an appliance must not pass for one.
    let found = describe(&text, has_ending(path, &["xml"])).map_err(wrong)?;
    let mut images = Images::new();
    for file in &found.files {
        images.push(match (file, &members) {
            (None, _) => None,
            (Some(file), None) => {
                let (path, trusted) = (path.with_file_name("").join(&file.path), file.format.as_deref());
                // An archive that was unpacked may have had links and devices in it.
                if trusted.is_none() && path.symlink_metadata().is_ok_and(|it| !it.is_file()) {
                    return Err(wrong(format!("disk {} is not a regular file", path.display())));
                }
                Some(Image::open(&path, trusted).await?)
            }
            (Some(file), Some(members)) => {
                let missing = || wrong(format!("disk {} not found in the archive", file.path.display()));
                let (offset, size) = members.get(&file.path).ok_or_else(missing)?;
                Some(Image::inside(path, *offset, *size).await?)
            }
        });
    }
    Ok((found, images))
}

pub(super) fn describe(text: &str, may_be_libvirt: bool) -> Result<Described, String> {
    let document = roxmltree::Document::parse(text).map_err(|error| format!("invalid XML: {error}"))?;
    let root = document.root_element();
    let found = match root.tag_name().name() {
        "Envelope" => ovf::read(root)?,
        "domain" if may_be_libvirt => libvirt::read(root)?,
        _ => return Err("expected OVF, or a .xml file from 'virsh dumpxml'".to_owned()),
    };
    match found.files.is_empty() {
        true => Err("the VM has no disk".to_owned()),
        false => Ok(found),
    }
}

/// The description in an OVA file, and its other files.
fn archive(path: &Path) -> io::Result<(String, Members)> {
    let file = File::open(path)?;
    let (length, mut archive) = (file.metadata()?.len(), tar::Archive::new(file));
    let (mut text, mut members) = (String::new(), Members::new());
    for entry in archive.entries_with_seek()? {
        // The error would quote binary data.
        let entry = entry.map_err(|_| {
            io::Error::other("the file is damaged or not a tar archive. If it is compressed, unpack it")
        })?;
        let (name, offset) = (
            PathBuf::from(entry.path()?.file_name().unwrap_or_default()),
            entry.raw_file_position(),
        );
        if offset.saturating_add(entry.size()) > length {
            return Err(io::Error::other("the file is truncated"));
        }
        members.insert(name.clone(), (offset, entry.size()));
        if text.is_empty() && name.extension().is_some_and(|ending| ending == "ovf") {
            entry.take(MAX_DESCRIPTION_BYTES).read_to_string(&mut text)?;
        }
    }
    match text.is_empty() {
        true => Err(io::Error::other("no .ovf file found in the archive")),
        false => Ok((text, members)),
    }
}

async fn of_disks(paths: &[PathBuf]) -> Result<(Described, Images), Failure> {
    let stem = paths.first().and_then(|path| path.file_stem()).unwrap_or_default();
    let (mut found, mut images) = (Described::named(&stem.to_string_lossy()), Images::new());
    for path in paths {
        let image = Image::open(path, None).await?;
        let (bus, card) = match image.is_of_qemu() {
            true => (DiskBus::VirtioBlk, "virtio"),
            false => (DiskBus::Sata, "e1000"),
        };
        if images.is_empty() {
            found.add_nic(PRIVATE, card, "");
        }
        let (path, format) = (path.clone(), None);
        found.add_disk(bus, 0, Some(DiskFile { path, format }));
        images.push(Some(image));
    }
    set_usual(&mut found.vm, &VmDefaults::default());
    let note = "disk images contain no VM configuration: set it with --memory, --vcpus and --uefi";
    found.notes.push(note.to_owned());
    Ok((found, images))
}

/// Empty if our firmware cannot use them, which is noted.
fn uefi_vars(found: &mut Described) -> Vec<u8> {
    let fits = |path: &&PathBuf| path.metadata().is_ok_and(|it| it.len() == UEFI_VARS_BYTES as u64);
    let vars = found
        .uefi_vars
        .as_ref()
        .filter(fits)
        .and_then(|path| fs::read(path).ok());
    if vars.is_none() && found.vm.firmware() != Firmware::Bios {
        let note = "UEFI boot entries are reset; if the guest does not boot, start its boot loader in \
             'vm screen'";
        found.notes.push(note.to_owned());
    }
    vars.unwrap_or_default()
}

fn set_options(vm: &mut CreateVmRequest, args: &FileArgs) {
    vm.vcpus = args.vcpus.unwrap_or(vm.vcpus);
    vm.memory_mb = args.memory.unwrap_or(vm.memory_mb);
    if args.uefi {
        vm.set_firmware(Firmware::Uefi);
    }
    if args.virtio {
        vm.disks.iter_mut().for_each(|disk| disk.set_bus(DiskBus::VirtioBlk));
        vm.nics.iter_mut().for_each(|nic| nic.set_model(NicModel::Virtio));
    }
}

fn summary(vm: &CreateVmRequest) -> String {
    let firmware = if vm.firmware() == Firmware::Bios {
        "BIOS"
    } else {
        "UEFI"
    };
    let (name, vcpus, memory) = (&vm.name, vm.vcpus, show_size_mb(vm.memory_mb));
    let mut told = vec![format!("{name}: {vcpus} vCPUs, {memory} of memory, {firmware}")];
    told.extend(vm.disks.iter().map(|disk| {
        let bus = if disk.bus() == DiskBus::Sata { "SATA" } else { "virtio" };
        format!("{} of {} on {bus}", disk.name, show_size_mb(disk.size_mb))
    }));
    told.extend(vm.nics.iter().filter_map(|nic| match &nic.network {
        Some(Network::Named(network)) => Some(format!("{} in network {network}", nic.name)),
        _ => None,
    }));
    told.join(", ")
}

async fn send(upload: &mut Upload, disk: &str, image: &Image, line: &mut StepLine) -> Result<(), Failure> {
    let total_bytes = image.size_bytes;
    for start in (0..total_bytes).step_by(PART_BYTES as usize) {
        let mut part = image.part(start).await?;
        while let Some((done_bytes, data)) = part
            .next()
            .map_err(|error| Failure::io("read a temporary file", error))?
        {
            upload.write(disk, done_bytes, data).await?;
            line.advance(Progress {
                done_bytes,
                total_bytes,
            });
        }
    }
    Ok(())
}
