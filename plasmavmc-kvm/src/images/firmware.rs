//! The host's UEFI firmware, and each VM's own copy of its variables.

use std::io;
use std::path::{Path, PathBuf};

use super::ImageError;
use super::make::PartialImage;
use super::probe::{ImageUsage, ProbedImage, probe_image, with_io_timeout};
use crate::argv::{ImageMedium, UefiFirmware, UefiFirmwares};
use crate::pool_fs;
use crate::refused::{PreflightError, PreflightReason};

/// The directories that distributions install it in: Debian and its derivatives, then Fedora and its derivatives.
const OVMF_DIRECTORIES: &[&str] = &["/usr/share/OVMF", "/usr/share/edk2/ovmf"];
const NO_SECURE_BOOT_FILES: &[(&str, &str)] =
    &[("OVMF_CODE_4M.fd", "OVMF_VARS_4M.fd"), ("OVMF_CODE.fd", "OVMF_VARS.fd")];
/// The variables contain Microsoft's certificates, for which the boot loaders of distributions are signed.
const SECURE_BOOT_FILES: &[(&str, &str)] = &[
    ("OVMF_CODE_4M.secboot.fd", "OVMF_VARS_4M.ms.fd"),
    ("OVMF_CODE.secboot.fd", "OVMF_VARS.secboot.fd"),
];

/// Our own variables for secure boot, which our package installs. Those of older distributions lack the certificates
/// of 2023.
const BUNDLED_VARS_FILE: &str = "/usr/share/plasmavmc/OVMF_VARS_4M.ms.fd";

impl UefiFirmwares {
    /// The firmware that is installed on this host.
    pub fn installed() -> Self {
        let mut installed = Self::installed_in(OVMF_DIRECTORIES);
        if let Some(firmware) = &mut installed.secure_boot {
            firmware.prefer_vars_template(Path::new(BUNDLED_VARS_FILE));
        }
        installed
    }

    fn installed_in(directories: &[&str]) -> Self {
        let find = |names: &[(&str, &str)]| {
            let pairs = directories
                .iter()
                .flat_map(|directory| names.iter().map(move |names| (Path::new(directory), names)));
            let mut firmwares = pairs.map(|(directory, (code, vars))| UefiFirmware {
                code: directory.join(code),
                vars_template: directory.join(vars),
            });
            firmwares.find(|firmware| firmware.code.is_file() && firmware.vars_template.is_file())
        };
        Self {
            plain: find(NO_SECURE_BOOT_FILES),
            secure_boot: find(SECURE_BOOT_FILES),
        }
    }
}

impl UefiFirmware {
    /// Uses this template instead, if it exists and has the layout of this firmware.
    fn prefer_vars_template(&mut self, template: &Path) {
        let bytes = |file: &Path| file.metadata().ok().map(|file| file.len());
        if bytes(template).is_some_and(|size| bytes(&self.vars_template) == Some(size)) {
            template.clone_into(&mut self.vars_template);
        }
    }
}

/// The outcome of preparing a VM's own UEFI variables.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UefiVarsOutcome {
    Kept,
    /// There were none, so they were created from the template.
    New,
    /// This file has those of firmware with another layout, which this firmware would erase.
    Incompatible(PathBuf),
}

/// Creates the VM's copy of the firmware's variables, if it has none yet. An existing copy is kept: it holds the
/// guest's boot entries. `earlier` lists former paths, from which an existing copy is moved.
pub async fn ensure_uefi_vars(
    firmware: &UefiFirmware,
    copy: &Path,
    earlier: &[PathBuf],
) -> Result<UefiVarsOutcome, ImageError> {
    let refuse = |reason| ImageError::from(PreflightError::new("firmware", reason));
    let template = tokio::fs::metadata(&firmware.vars_template).await;
    let template_bytes = template.ok().map(|file| file.len());
    let fits = |probe: &ProbedImage| {
        probe.medium == ImageMedium::File && template_bytes.is_none_or(|bytes| bytes == probe.bytes)
    };
    match probe_image(copy, ImageUsage::WRITE).await {
        Ok(probe) if probe.medium != ImageMedium::File => {
            return Err(refuse(PreflightReason::NotAFile { path: copy.to_owned() }));
        }
        Ok(probe) if fits(&probe) => return Ok(UefiVarsOutcome::Kept),
        Ok(_) => return Ok(UefiVarsOutcome::Incompatible(copy.to_owned())),
        Err(PreflightReason::Missing { .. }) => {}
        Err(reason) => return Err(refuse(reason)),
    }
    for path in earlier {
        match probe_image(path, ImageUsage::WRITE).await {
            Ok(probe) if fits(&probe) => {
                copy_or_move(path, copy, true).await?;
                return Ok(UefiVarsOutcome::Kept);
            }
            // New variables would replace these permanently, because this path is never checked again.
            Ok(_) => return Ok(UefiVarsOutcome::Incompatible(path.clone())),
            Err(PreflightReason::Missing { .. }) => {}
            Err(reason) => return Err(refuse(reason)),
        }
    }
    copy_or_move(&firmware.vars_template, copy, false).await?;
    Ok(UefiVarsOutcome::New)
}

async fn copy_or_move(from: &Path, to: &Path, is_move: bool) -> Result<(), ImageError> {
    let (source, target) = (from.to_owned(), to.to_owned());
    let copied = with_io_timeout(to, move || -> Result<(), ImageError> {
        let wanted_bytes = source.metadata().map_or(0, |file| file.len());
        let mut partial =
            PartialImage::create(&target, wanted_bytes).map_err(|reason| PreflightError::new("firmware", reason))?;
        let copied = pool_fs::open(&source).and_then(|mut from| io::copy(&mut from, &mut partial.file));
        let finished = copied.and_then(|_| partial.commit());
        finished.map_err(|source| ImageError::Io {
            action: "create",
            path: target,
            source,
        })?;
        if is_move {
            // If this fails, the file stays until its VM is deleted.
            let _ = pool_fs::remove_file(&source);
        }
        Ok(())
    });
    copied.await.map_err(|reason| PreflightError::new("firmware", reason))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_firmware_counts_only_with_its_variables() {
        let directory = tempfile::tempdir().unwrap();
        let directories = [directory.path().to_str().unwrap()];
        let put = |name: &str| std::fs::write(directory.path().join(name), name).unwrap();
        put("OVMF_CODE_4M.fd");
        put("OVMF_CODE.fd");
        assert_eq!(UefiFirmwares::installed_in(&directories), UefiFirmwares::default());
        put("OVMF_VARS.fd");
        let plain = UefiFirmwares::installed_in(&directories).plain.unwrap();
        assert!(plain.code.ends_with("OVMF_CODE.fd"));
    }

    #[test]
    fn other_variables_are_preferred_only_for_firmware_of_their_layout() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        for (name, text) in [("old", "2011"), ("current", "2023"), ("small", "23")] {
            std::fs::write(path(name), text).unwrap();
        }
        for (preferred, expected) in [("missing", "old"), ("small", "old"), ("current", "current")] {
            let mut firmware = UefiFirmware {
                code: path("code"),
                vars_template: path("old"),
            };
            firmware.prefer_vars_template(&path(preferred));
            assert_eq!(firmware.vars_template, path(expected));
        }
    }

    #[tokio::test]
    async fn variables_are_created_once_then_kept_and_moved_to_a_new_place() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let firmware = UefiFirmware {
            code: path("code"),
            vars_template: path("template"),
        };
        std::fs::write(&firmware.vars_template, "empty").unwrap();
        let check = async |name: &str, earlier: &[PathBuf], expected: UefiVarsOutcome, text: &str| {
            let kept = ensure_uefi_vars(&firmware, &path(name), earlier).await.unwrap();
            assert_eq!(kept, expected, "{name}");
            assert_eq!(std::fs::read_to_string(path(name)).unwrap(), text, "{name}");
        };
        check("vars", &[], UefiVarsOutcome::New, "empty").await;
        std::fs::write(path("vars"), "entry").unwrap();
        check("vars", &[path("template")], UefiVarsOutcome::Kept, "entry").await;
        check(
            "moved",
            &[path("missing"), path("vars")],
            UefiVarsOutcome::Kept,
            "entry",
        )
        .await;
        assert!(!path("vars").exists());
        std::fs::write(path("moved"), "of other firmware").unwrap();
        let incompatible = UefiVarsOutcome::Incompatible(path("moved"));
        check("moved", &[], incompatible.clone(), "of other firmware").await;
        let elsewhere = ensure_uefi_vars(&firmware, &path("vars"), &[path("moved")]).await;
        assert_eq!(elsewhere.unwrap(), incompatible);
        assert_eq!(directory.path().read_dir().unwrap().count(), 2);
    }
}
