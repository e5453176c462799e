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

use super::debian;
use super::recipe::Recipe;
use crate::setup::apt;
use crate::setup::packages;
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
const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";
/// Does what `dpkg-scanpackages` does, which is not installed everywhere.
const INDEX_SCRIPT: &str = r#"set -e
rm -r lock partial
for file in *.deb; do
    name=$(echo "$file" | sed 's/%3a/./; s/[+~]/./g')
    [ "$name" = "$file" ] || mv "$file" "$name"
    dpkg-deb --field "$name"
    printf 'Filename: %s\nSize: %s\nSHA256: %s\n\n' "$name" "$(stat -c %s "$name")" "$(sha256sum <"$name" | cut -c -64)"
done >Packages"#;

pub fn recipe() -> Recipe {
    let mut recipe = Recipe::new("mirror");
    recipe.add_input("mirror.rs", include_str!("mirror.rs"));
    recipe.add_input("debian", &debian::recipe().cache_key());
    recipe
}

/// Builds the repository in `output`, for the debian guest in `guest`.
pub fn build(scratch: &Path, output: &Path, guest: &Path) -> Result<()> {
    let unpacked = packages::download_and_unpack(scratch, &["busybox-static".to_owned()])?;
    let mut places = ["bin/busybox", "usr/bin/busybox"].into_iter();
    let busybox = places.find(|path| unpacked.join(path).is_file());
    let busybox = unpacked.join(busybox.context("busybox-static has no busybox")?);
    std::fs::copy(busybox, output.join("busybox")).context("cannot copy busybox")?;

    let repository = output.join("debian");
    std::fs::create_dir_all(repository.join("partial")).context("cannot make the repository")?;
    // This machine may run another release of Debian than the guest, so apt gets sources and lists of its own.
    let (sources, lists) = (scratch.join("sources.list"), scratch.join("lists"));
    let source = format!("deb [signed-by={KEYRING}] {} {} main\n", apt::mirror()?, debian::SUITE);
    std::fs::write(&sources, source).context("cannot write the sources of apt")?;
    std::fs::create_dir_all(lists.join("partial")).context("cannot make a directory for the lists of apt")?;
    let options = [
        format!("Dir::Etc::sourcelist={}", sources.display()),
        "Dir::Etc::sourceparts=-".to_owned(),
        format!("Dir::State::lists={}", lists.display()),
        format!("Dir::State::status={}", guest.join(debian::PACKAGE_LIST_FILE).display()),
        format!("Dir::Cache::archives={}", repository.display()),
        // The caches of this machine must not describe the guest.
        "Dir::Cache::pkgcache=".to_owned(),
        "Dir::Cache::srcpkgcache=".to_owned(),
        "APT::Sandbox::User=root".to_owned(),
    ];
    let apt_get = |arguments: &[&str]| {
        let mut apt_get = Command::new("apt-get");
        apt_get
            .args(options.iter().flat_map(|option| ["-o", option]))
            .arg("--quiet")
            .args(arguments);
        // Stdout belongs to results.
        apt_get.stdout(std::io::stderr());
        apt_get
    };
    apt::run("list what guests can install", &mut apt_get(&["update"]))?;
    let mut download = apt_get(&["install", "--download-only", "--no-install-recommends", "--yes"]);
    apt::run("download what guests install", download.args(PACKAGES))?;
    step::run(
        "list the packages",
        Command::new("sh").args(["-c", INDEX_SCRIPT]).current_dir(&repository),
    )
}
