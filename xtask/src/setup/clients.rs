//! The programs of `prove clients`, in `target/tools/clients`. Nothing is installed, because that would start services.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result};

use super::packages;
use super::tool::CONDA_CLIENTS;
use crate::checkout::Checkout;
use crate::step;

const PACKAGES: [&str; 5] = ["opentofu=1.11", "ntfy", "jq", "curl", "python=3.11"];

pub fn ensure_installed(checkout: &Checkout) -> Result<()> {
    let (directory, requirements) = (
        checkout.tools_dir().join("clients"),
        checkout.root.join("tests/src/clients/requirements.txt"),
    );
    let (stamp, wanted) = (
        directory.join("installed"),
        fs::read_to_string(&requirements)? + &PACKAGES.join("\n"),
    );
    if fs::read_to_string(&stamp).is_ok_and(|installed| installed == wanted) {
        return Ok(());
    }
    let conda = CONDA_CLIENTS.into_iter().find_map(step::find_program);
    let mut conda = Command::new(conda.context("OpenTofu and ntfy come from conda-forge: install micromamba")?);
    // An installation that was interrupted may have left some files.
    let _ = fs::remove_dir_all(&directory);
    conda
        .args([
            "create",
            "--yes",
            "--quiet",
            "--override-channels",
            "--channel=conda-forge",
        ])
        .args(PACKAGES);
    step::run(
        "fetch clients from conda-forge",
        conda.arg("--prefix").arg(&directory).stdout(std::io::stderr()),
    )?;
    // conda-forge's build lacks promtool.
    packages::download_and_unpack(&directory, &["prometheus".to_owned()])?;
    let python = directory.join("python");
    step::run(
        "create a Python environment",
        Command::new(directory.join("bin/python"))
            .args(["-m", "venv"])
            .arg(&python),
    )?;
    let mut pip = Command::new(python.join("bin/pip"));
    pip.args(["install", "--quiet", "--requirement"]).arg(requirements);
    step::run("fetch clients with pip", pip.stdout(std::io::stderr()))?;
    Ok(fs::write(stamp, wanted)?)
}
