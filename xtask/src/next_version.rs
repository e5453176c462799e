//! Builds the server of a made-up next version, for the proof of upgrades. It is this source, changed as
//! ARCHITECTURE.md says for a new feature level. So the product needs no switch for it.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::checkout::Checkout;
use crate::step;

/// The file, a text that it has once, and what takes its place.
const CHANGES: [(&str, &str, &str); 3] = [
    (
        "plasmavmc-types/src/versions.rs",
        "CURRENT: Self = Self(",
        "CURRENT: Self = Self(1 + ",
    ),
    (
        "plasmavmc-core/src/versions.rs",
        "NEW_FEATURES: &[Feature] = &[",
        r#"NEW_FEATURES: &[Feature] = &[Feature {
            name: "the made-up feature",
            level: FeatureLevel::CURRENT,
            is_used_by: |entry| matches!(entry, Entry::VmRecord(_, vm) if vm.spec().notes == "made up"),
        },"#,
    ),
    // With another version, the crates of both builds can be in one directory.
    (
        "Cargo.toml",
        "[workspace.package]\nversion = \"",
        "[workspace.package]\nversion = \"99",
    ),
];
/// It keeps the times of the files, so that only what has changed is compiled again.
const COPY: &str = r#"rm -rf "$1"; mkdir -p "$1"; git ls-files -z | xargs -0 cp --parents --preserve=all -t "$1""#;

/// The server is then `next-version/debug/plasmavmc-server` in the target directory.
pub fn build(checkout: &Checkout) -> Result<()> {
    let target = checkout.target.join("next-version");
    let source = target.join("source");
    let mut copy = Command::new("sh");
    copy.args(["-ec", COPY, "copy"])
        .arg(&source)
        .current_dir(&checkout.root);
    step::run("copy the source for a next version", &mut copy)?;
    for (file, old, new) in CHANGES {
        replace_once(&source.join(file), old, new).with_context(|| format!("cannot change {file}"))?;
    }
    // The selection of `build`, so that the crates of others need no second build.
    let mut cargo = checkout.cargo(&["build", "--offline", "--workspace", "--example", "descriptors"]);
    cargo.arg("--bin=plasmavmc-server").current_dir(&source);
    cargo.env("CARGO_BUILD_BUILD_DIR", &checkout.target);
    step::run(
        "build the server of that version",
        cargo.env("CARGO_TARGET_DIR", &target),
    )
}

fn replace_once(path: &Path, old: &str, new: &str) -> Result<()> {
    let (text, changed_at) = (std::fs::read_to_string(path)?, path.metadata()?.modified()?);
    ensure!(text.matches(old).count() == 1, "it does not have {old:?} exactly once");
    std::fs::write(path, text.replace(old, new))?;
    Ok(std::fs::File::open(path)?.set_modified(changed_at)?)
}
