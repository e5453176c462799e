//! Every case is a specification and its command line, both in files: what is reviewed is what is tested.
//! `PLASMAVMC_BLESS=1` writes the command lines anew.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use plasmavmc_kvm::argv::{
    Accelerator, CommandLine, QemuCapabilities, ResolvedImage, UefiFirmware, UefiFirmwares, VmResources, command_line,
    parse_vm_id,
};
use plasmavmc_kvm::qemu::QemuVersion;
use plasmavmc_types::{ShortName, VmId, VmSpec};
use serde::Deserialize;
use uuid::Uuid;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CaseFile {
    spec: VmSpec,
    #[serde(default = "oldest")]
    qemu: QemuVersion,
    #[serde(default = "tcg")]
    accelerator: Accelerator,
    #[serde(default)]
    placed: CaseResources,
}

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields)]
struct CaseResources {
    #[serde(default)]
    images: Vec<ResolvedImage>,
    #[serde(default)]
    taps: BTreeMap<ShortName, Vec<i32>>,
    seed: Option<String>,
    #[serde(default)]
    copies: bool,
}

fn oldest() -> QemuVersion {
    QemuVersion::MIN_SUPPORTED
}

fn tcg() -> Accelerator {
    Accelerator::Tcg
}

/// A case with its images below some directory.
pub struct ArgvCase {
    pub name: String,
    pub spec: VmSpec,
    pub host: QemuCapabilities,
    pub placed: VmResources,
}

pub fn id() -> VmId {
    VmId::from_uuid(Uuid::from_u128(0x00a1_b2c3_d4e5_4f60_8123_4567_89ab_cdef))
}

/// The host of the tests, with the firmware of Debian's ovmf.
pub fn host(qemu: QemuVersion, accelerator: Accelerator) -> QemuCapabilities {
    let firmware = |code: &str, vars: &str| {
        Some(UefiFirmware {
            code: Path::new("/usr/share/OVMF").join(code),
            vars_template: Path::new("/usr/share/OVMF").join(vars),
        })
    };
    let uefi = UefiFirmwares {
        plain: firmware("OVMF_CODE_4M.fd", "OVMF_VARS_4M.fd"),
        secure_boot: firmware("OVMF_CODE_4M.secboot.fd", "OVMF_VARS_4M.ms.fd"),
    };
    QemuCapabilities {
        qemu,
        accelerator,
        cpu_model: None,
        uefi,
    }
}

/// All cases; the images of the files, `/images`, are in the given directory.
pub fn all(images: &str) -> Vec<ArgvCase> {
    let mut paths: Vec<PathBuf> = directory()
        .read_dir()
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "json"));
    paths.sort();
    assert!(!paths.is_empty(), "no cases in {}", directory().display());
    paths.iter().map(|path| read(path, images)).collect()
}

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/kvm/argv/cases")
}

fn read(path: &Path, images: &str) -> ArgvCase {
    let text = std::fs::read_to_string(path).unwrap();
    let text = text.replace("\"/images/", &format!("\"{images}/"));
    let file: CaseFile = serde_json::from_str(&text).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let placed = VmResources {
        restoring: Vec::new(),
        pci: Default::default(),
        generation_id: None,
        vhost_net: false,
        incoming: None,
        images: file.placed.images,
        taps: file.placed.taps,
        uefi_vars: Some(format!("{images}/uefi-vars.fd").into()),
        seed: file.placed.seed,
        tpm: None,
        copies: file.placed.copies,
    };
    ArgvCase {
        name: path.file_stem().unwrap().to_str().unwrap().to_owned(),
        spec: file.spec,
        host: host(file.qemu, file.accelerator),
        placed,
    }
}

impl ArgvCase {
    pub fn command_line(&self) -> CommandLine {
        command_line(&self.spec, id(), &self.host, &self.placed).unwrap_or_else(|refused| panic!("{refused}"))
    }
}

#[test]
fn every_case_has_the_command_line_that_was_reviewed() {
    for case in all("/images") {
        let line = case.command_line();
        assert_eq!(line, case.command_line(), "{}: not the same twice", case.name);
        let path = directory().join(format!("{}.args", case.name));
        if std::env::var_os("PLASMAVMC_BLESS").is_some() {
            std::fs::write(&path, line.to_string()).unwrap();
        }
        let reviewed = std::fs::read_to_string(&path).unwrap_or_default();
        assert_eq!(line.to_string(), reviewed, "{}: not as reviewed", case.name);
    }
}

#[test]
fn the_seed_takes_no_name_of_a_disk() {
    for case in all("/images") {
        let line = case.command_line().to_string();
        let is_disk = |argument: &&str| {
            let drivers = ["virtio-blk-pci", "scsi-hd", "ide-hd"];
            drivers
                .iter()
                .any(|name| argument.contains(&format!(r#""driver":"{name}""#)))
        };
        assert_eq!(
            line.lines().filter(is_disk).count(),
            case.spec.disks.len(),
            "{}",
            case.name
        );
    }
}

#[test]
fn a_qemu_of_ours_is_known_by_its_arguments() {
    for case in all("/images") {
        assert_eq!(parse_vm_id(&case.command_line().arguments), Some(id()), "{}", case.name);
    }
    let uuid = id().to_string();
    let marked = format!("guest=plasmavmc/{uuid}/a,debug-threads=on");
    let other = Uuid::from_u128(1).to_string();
    for strange in [
        vec!["-uuid", &uuid],
        vec!["-name", "guest=web", "-uuid", &uuid],
        vec!["-name", &marked],
        vec!["-name", &marked, "-uuid", &other],
        vec!["-uuid", &uuid, "-name"],
    ] {
        assert_eq!(parse_vm_id(&strange), None, "{strange:?}");
    }
}
