//! The packages that the examples of the documentation install in the debian guest, as a repository for apt. Guests
//! in tests reach no mirror but the one that the test plays.
//!
//! ```text
//!   debian/   the packages that the guest lacks, and their index
//!   busybox   a static program, from which the test makes container images
//! ```

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use super::recipe::Recipe;
use super::{debian, packages};
use crate::setup::apt;
use crate::step;

const PACKAGES: &[&str] = &[
    "postgresql",
    "postgresql-client",
    "nginx",
    "docker.io",
    "docker-compose",
    "apparmor",
    "ca-certificates",
];
/// Does what `dpkg-scanpackages` does, which is not installed everywhere.
const INDEX: &str = r#"set -e
rm -r lock partial
for file in *.deb; do
    name=$(echo "$file" | sed 's/%3a/./; s/[+~]/./g')
    [ "$name" = "$file" ] || mv "$file" "$name"
    dpkg-deb --field "$name"
    printf 'Filename: %s\nSize: %s\nSHA256: %s\n\n' "$name" "$(stat -c %s "$name")" "$(sha256sum <"$name" | cut -c -64)"
done >Packages"#;

pub fn recipe() -> Recipe {
    let mut recipe = Recipe::new("mirror");
    recipe.ingredient("mirror.rs", include_str!("mirror.rs"));
    recipe.ingredient("debian", &debian::recipe().key());
    recipe
}

/// Builds the repository in `output`, for the debian guest in `guest`.
pub fn build(scratch: &Path, output: &Path, guest: &Path) -> Result<()> {
    let unpacked = packages::unpacked(scratch, &["busybox-static".to_owned()])?;
    let mut places = ["bin/busybox", "usr/bin/busybox"].into_iter();
    let busybox = places.find(|path| unpacked.join(path).is_file());
    let busybox = unpacked.join(busybox.context("busybox-static has no busybox")?);
    std::fs::copy(busybox, output.join("busybox")).context("cannot copy busybox")?;

    let repository = output.join("debian");
    std::fs::create_dir_all(repository.join("partial")).context("cannot make the repository")?;
    let mut download = Command::new("apt-get");
    download.args([
        "install",
        "--download-only",
        "--no-install-recommends",
        "--yes",
        "--quiet",
    ]);
    for option in [
        format!("Dir::State::status={}", guest.join(debian::INSTALLED).display()),
        format!("Dir::Cache::archives={}", repository.display()),
        // The caches of this machine must not describe the guest.
        "Dir::Cache::pkgcache=".to_owned(),
        "Dir::Cache::srcpkgcache=".to_owned(),
        "APT::Sandbox::User=root".to_owned(),
    ] {
        download.args(["-o", &option]);
    }
    // Stdout belongs to results.
    download.args(PACKAGES).stdout(std::io::stderr());
    apt::run("download what guests install", &mut download)?;
    step::run(
        "list the packages",
        Command::new("sh").args(["-c", INDEX]).current_dir(&repository),
    )
}
