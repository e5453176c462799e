//! `plasmavmc import file`: imports a VM from an OVA or OVF file, libvirt domain XML, or bare disk images.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::{fs, io};

use plasmavmc_proto::api::nic::Network;
use plasmavmc_proto::api::{CreateVmRequest, DiskBus, Firmware, NicModel};

use super::definition::{DiskFile, VmDefinition};
use super::image::{SEGMENT_BYTES, SourceImage};
use super::upload::VmUpload;
use super::{UEFI_VARS_BYTES, apply_options, imported_message, libvirt, ovf};
use crate::args::ImportFileArgs;
use crate::context::Context;
use crate::convert::PRIVATE_NETWORK;
use crate::failure::Failure;
use crate::parse::format_size_mb;
use crate::progress::{ProgressLine, run_until_ctrl_c};
use crate::vms::{apply_defaults, read_text};

const MAX_DESCRIPTION_BYTES: u64 = 16 << 20;

/// Offset and size of each file in an archive.
type ArchiveEntries = BTreeMap<PathBuf, (u64, u64)>;

/// The content of each disk; `None`: it is blank.
type SourceImages = Vec<Option<SourceImage>>;

pub async fn run(context: &Context, args: ImportFileArgs) -> Result<(), Failure> {
    let (mut definition, images) = open_source_files(&args.files).await?;
    let uefi_vars = uefi_vars(&mut definition);
    let vm = &mut definition.vm;
    for (disk, image) in vm.disks.iter_mut().zip(&images) {
        let size_bytes = image.as_ref().map_or(0, |image| image.size_bytes);
        disk.size_mb = disk.size_mb.max(size_bytes.div_ceil(1 << 20));
    }
    apply_hardware_flags(vm, &args);
    let original = ("the VM", &definition.unsupported_devices[..], &definition.notes[..]);
    apply_options(context, vm, original, &args.arrival).await?;
    context.print_note(&hardware_summary(vm));
    let sends = async {
        let mut upload = VmUpload::begin(context, vm, &definition.uuid, &args.arrival).await?;
        let mut line = ProgressLine::new(&context.screen);
        for (disk, image) in vm.disks.iter().zip(&images) {
            let Some(image) = image else { continue };
            line.set_message(format!("copying {} to the cluster", disk.name));
            upload_disk(&mut upload, &disk.name, image, &mut line).await?;
        }
        upload.write_uefi_vars(uefi_vars).await?;
        images
            .iter()
            .flatten()
            .try_for_each(SourceImage::check_unchanged)
            .map(|()| upload)
    };
    let upload = run_until_ctrl_c(context, "import cancelled, no VM was created", sends).await?;
    let ended = upload.complete().await?;
    if vm.disks.iter().any(|disk| disk.bus() == DiskBus::Sata) {
        let hint = "if the guest cannot find its disk (cloud images have no SATA driver), import it \
             again with --virtio";
        context.print_note(hint);
    }
    context.print(&ended, || {
        format!(
            "{}; to view its screen: plasmavmc vm screen {}",
            imported_message(vm),
            vm.name
        )
    })
}

async fn open_source_files(files: &[PathBuf]) -> Result<(VmDefinition, SourceImages), Failure> {
    let has_ending = |path: &Path, endings: &[&str]| {
        path.extension()
            .is_some_and(|ending| endings.iter().any(|it| ending.eq_ignore_ascii_case(it)))
    };
    let (path, text, members) = match files {
        [path] if has_ending(path, &["ova"]) => {
            let read = read_archive(path).map_err(|error| Failure::io(format!("read {}", path.display()), error))?;
            (path, read.0, Some(read.1))
        }
        [path] if has_ending(path, &["ovf", "xml"]) => (path, read_text(path)?, None),
        _ if files.iter().any(|path| has_ending(path, &["ova", "ovf", "xml"])) => {
            return Err(Failure::Usage(
                "import one VM at a time: specify only its definition file, which lists the disks".to_owned(),
            ));
        }
        disks => return open_disks(disks).await,
    };
    let wrong = |problem: String| Failure::Usage(format!("{}: {problem}", path.display()));
    // libvirt XML may reference any file, so an appliance must never be parsed as libvirt XML.
    let definition = parse_definition(&text, has_ending(path, &["xml"])).map_err(wrong)?;
    let mut images = SourceImages::new();
    for file in &definition.files {
        images.push(match (file, &members) {
            (None, _) => None,
            (Some(file), None) => {
                let (path, trusted) = (path.with_file_name("").join(&file.path), file.format.as_deref());
                // An unpacked archive may contain symlinks and device nodes.
                if trusted.is_none() && path.symlink_metadata().is_ok_and(|it| !it.is_file()) {
                    return Err(wrong(format!("disk {} is not a regular file", path.display())));
                }
                Some(SourceImage::open(&path, trusted).await?)
            }
            (Some(file), Some(members)) => {
                let missing = || wrong(format!("disk {} not found in the archive", file.path.display()));
                let (offset, size) = members.get(&file.path).ok_or_else(missing)?;
                Some(SourceImage::open_in_archive(path, *offset, *size).await?)
            }
        });
    }
    Ok((definition, images))
}

pub(super) fn parse_definition(text: &str, may_be_libvirt: bool) -> Result<VmDefinition, String> {
    let document = roxmltree::Document::parse(text).map_err(|error| format!("invalid XML: {error}"))?;
    let root = document.root_element();
    let definition = match root.tag_name().name() {
        "Envelope" => ovf::read_envelope(root)?,
        "domain" if may_be_libvirt => libvirt::read_domain(root)?,
        _ => return Err("expected OVF, or a .xml file from 'virsh dumpxml'".to_owned()),
    };
    match definition.files.is_empty() {
        true => Err("the VM has no disk".to_owned()),
        false => Ok(definition),
    }
}

/// The description in an OVA file, and its other files.
fn read_archive(path: &Path) -> io::Result<(String, ArchiveEntries)> {
    let file = File::open(path)?;
    let (length, mut archive) = (file.metadata()?.len(), tar::Archive::new(file));
    let (mut text, mut members) = (String::new(), ArchiveEntries::new());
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

async fn open_disks(paths: &[PathBuf]) -> Result<(VmDefinition, SourceImages), Failure> {
    let stem = paths.first().and_then(|path| path.file_stem()).unwrap_or_default();
    let (mut definition, mut images) = (VmDefinition::with_name(&stem.to_string_lossy()), SourceImages::new());
    for path in paths {
        let image = SourceImage::open(path, None).await?;
        let (bus, card) = match image.is_qemu_format() {
            true => (DiskBus::VirtioBlk, "virtio"),
            false => (DiskBus::Sata, "e1000"),
        };
        if images.is_empty() {
            definition.add_nic(PRIVATE_NETWORK, card, "");
        }
        let (path, format) = (path.clone(), None);
        definition.add_disk(bus, 0, Some(DiskFile { path, format }));
        images.push(Some(image));
    }
    apply_defaults(&mut definition.vm, &crate::vms::general_defaults());
    let note = "disk images contain no VM configuration: set it with --memory, --vcpus and --uefi";
    definition.add_note(note);
    Ok((definition, images))
}

/// Returns no data, and adds a note, if our firmware cannot use the variables.
fn uefi_vars(definition: &mut VmDefinition) -> Vec<u8> {
    let fits = |path: &&PathBuf| path.metadata().is_ok_and(|it| it.len() == UEFI_VARS_BYTES as u64);
    let vars = definition
        .uefi_vars
        .as_ref()
        .filter(fits)
        .and_then(|path| fs::read(path).ok());
    if vars.is_none() && definition.vm.firmware() != Firmware::Bios {
        let note = "UEFI boot entries are reset; if the guest does not boot, start its boot loader in \
             'vm screen'";
        definition.add_note(note);
    }
    vars.unwrap_or_default()
}

fn apply_hardware_flags(vm: &mut CreateVmRequest, args: &ImportFileArgs) {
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

fn hardware_summary(vm: &CreateVmRequest) -> String {
    let firmware = if vm.firmware() == Firmware::Bios {
        "BIOS"
    } else {
        "UEFI"
    };
    let (name, vcpus, memory) = (&vm.name, vm.vcpus, format_size_mb(vm.memory_mb));
    let mut parts = vec![format!("{name}: {vcpus} vCPUs, {memory} of memory, {firmware}")];
    parts.extend(vm.disks.iter().map(|disk| {
        let bus = if disk.bus() == DiskBus::Sata { "SATA" } else { "virtio" };
        format!("{} of {} on {bus}", disk.name, format_size_mb(disk.size_mb))
    }));
    parts.extend(vm.nics.iter().filter_map(|nic| match &nic.network {
        Some(Network::Named(network)) => Some(format!("{} in network {network}", nic.name)),
        _ => None,
    }));
    parts.join(", ")
}

async fn upload_disk(
    upload: &mut VmUpload,
    disk: &str,
    image: &SourceImage,
    line: &mut ProgressLine,
) -> Result<(), Failure> {
    let total_bytes = image.size_bytes;
    for start in (0..total_bytes).step_by(SEGMENT_BYTES as usize) {
        let mut part = image.read_segment(start).await?;
        while let Some((done_bytes, data)) = part
            .next_chunk()
            .map_err(|error| Failure::io("read a temporary file", error))?
        {
            upload.write_disk(disk, done_bytes, data).await?;
            line.set_progress(done_bytes, total_bytes);
        }
    }
    Ok(())
}
