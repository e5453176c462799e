//! Signed apt repositories, made by the script of the release.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/publish.sh");

/// Adds packages to the repository `name` in a directory. Each repository has a key of its own.
pub fn publish(directory: &Path, name: &str, packages: &[PathBuf]) -> Result<()> {
    let repository = directory.join(name);
    let output = Command::new("bash")
        .args([SCRIPT, "trial", &format!("file:{}", repository.display())])
        .arg(&repository)
        .args(packages)
        .output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}
