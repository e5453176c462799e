//! Signed apt repositories, made by the script of the release.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/publish.sh");
const NEW_KEY: &str = r#"
mkdir -p -m 700 "$GNUPGHOME"
trap 'gpgconf --kill all' EXIT
[ -e "$GNUPGHOME/pubring.kbx" ] || gpg --batch --quiet --passphrase '' --quick-generate-key test ed25519 sign never
bash "$0" test "$@""#;

/// Adds packages to the repository `name` in a directory. Each repository has a key of its own.
pub fn publish(directory: &Path, name: &str, packages: &[PathBuf]) -> Result<()> {
    let repository = directory.join(name);
    let output = Command::new("bash")
        .args(["-ec", NEW_KEY, SCRIPT, &format!("file:{}", repository.display())])
        .arg(&repository)
        .args(packages)
        .env("GNUPGHOME", repository.with_extension("keys"))
        .output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}
