//! Finds what was built together with this program.

use std::path::PathBuf;

use anyhow::{Context, Result};

/// A test is in `target/PROFILE/build/PACKAGE/HASH/out`, and the programs are in `target/PROFILE`.
const LEVELS_TO_TARGET: usize = 6;

/// The nearest file or directory of this name, from this program up to the target directory.
pub fn find_built(name: &str) -> Result<Option<PathBuf>> {
    let program = std::env::current_exe()?;
    let above = program.ancestors().skip(1).take(LEVELS_TO_TARGET);
    Ok(above.map(|directory| directory.join(name)).find(|path| path.exists()))
}

/// The program that the environment variable names, or the one of this build.
pub fn find_program(variable: &str, name: &str) -> Result<PathBuf> {
    if let Some(path) = std::env::var_os(variable) {
        return Ok(PathBuf::from(path));
    }
    find_built(name)?.with_context(|| {
        format!("no `{name}` beside this program: `cargo xtask test` builds it, or name it in {variable}")
    })
}
