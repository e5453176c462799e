//! Writes and copies files, with their directories and with modes that do not depend on the umask.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use anyhow::{Context, Result};

pub fn copy_file(from: &Path, to: &Path, mode: u32) -> Result<()> {
    let content = std::fs::read(from).with_context(|| format!("cannot read {}", from.display()))?;
    write_file(to, &content, mode)
}

pub fn write_file(to: &Path, content: &[u8], mode: u32) -> Result<()> {
    let make = || -> std::io::Result<()> {
        std::fs::create_dir_all(to.parent().unwrap_or(Path::new(".")))?;
        std::fs::write(to, content)?;
        std::fs::set_permissions(to, std::fs::Permissions::from_mode(mode))
    };
    make().with_context(|| format!("cannot write {}", to.display()))
}

pub fn copy_directory(from: &Path, to: &Path) -> Result<()> {
    for entry in std::fs::read_dir(from).with_context(|| format!("cannot read {}", from.display()))? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_directory(&entry.path(), &target)?;
        } else {
            let mode = entry.metadata()?.permissions().mode();
            copy_file(&entry.path(), &target, mode & 0o755)?;
        }
    }
    Ok(())
}
