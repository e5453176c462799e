//! The disks of the machines in `prove machines`.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

use super::recipe::Recipe;
use crate::setup::apt;
use crate::step;

const SCRIPT: &str = include_str!("files/machine.sh");

pub fn recipe() -> Recipe {
    let mut recipe = Recipe::new("machine");
    recipe.add_input("machine.sh", SCRIPT);
    recipe
}

pub fn build(suite: &str, scratch: &Path, output: &Path) -> Result<()> {
    let mut command = Command::new("setpriv");
    command
        .args("--pdeathsig KILL unshare --mount --pid --fork --kill-child --mount-proc bash -c".split(' '))
        .args([SCRIPT, "machine.sh", suite, &apt::mirror()?])
        .args([&scratch.join("root"), output])
        .stdout(std::io::stderr());
    step::run(&format!("install Debian {suite} (some minutes)"), &mut command)
}
