//! The paths of this checkout and of cargo's target directory.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

/// The directories of this checkout.
#[derive(Debug, Clone)]
pub struct Checkout {
    pub root: PathBuf,
    pub target: PathBuf,
}

fn find_root(directory: &Path) -> Option<&Path> {
    directory
        .ancestors()
        .find(|candidate| candidate.join("xtask/Cargo.toml").is_file())
}

/// The two build profiles.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Profile {
    Dev,
    Release,
}

impl Profile {
    pub fn from_release_flag(release: bool) -> Self {
        if release { Profile::Release } else { Profile::Dev }
    }

    /// Cargo's name for it.
    pub fn name(self) -> &'static str {
        match self {
            Profile::Dev => "dev",
            Profile::Release => "release",
        }
    }
}

impl Checkout {
    /// Finds the checkout around the current directory. This may not be the one that this program was built from,
    /// because checkouts may share a target directory and thus one program. Asks cargo for the target directory,
    /// because the environment or a configuration file may have changed it.
    pub fn find() -> Result<Self> {
        let here = std::env::current_dir().context("there is no current directory")?;
        let root = find_root(&here)
            .with_context(|| format!("{} is in no checkout of PlasmaVMC", here.display()))?
            .to_owned();
        let metadata = cargo_metadata::MetadataCommand::new()
            .manifest_path(root.join("Cargo.toml"))
            .no_deps()
            .exec()
            .context("cargo metadata failed")?;
        Ok(Self {
            root,
            target: metadata.target_directory.into_std_path_buf(),
        })
    }

    /// The path of a built binary.
    pub fn binary(&self, profile: Profile, name: &str) -> PathBuf {
        let directory = match profile {
            Profile::Dev => "debug",
            Profile::Release => "release",
        };
        self.target.join(directory).join(name)
    }

    /// The tools that `setup` fetched. They are always in the target directory, so that removing it removes everything.
    pub fn tools_dir(&self) -> PathBuf {
        self.target.join("tools")
    }

    /// The guests that `guest-image` built.
    pub fn guests_dir(&self) -> PathBuf {
        self.target.join("guests")
    }

    /// Where tests and proofs write. nextest ignores a target directory in another place.
    pub fn output_dirs(&self) -> [PathBuf; 2] {
        [self.target.clone(), self.root.join("target/nextest")]
    }

    /// A cargo command that runs in the root of the checkout.
    pub fn cargo(&self, arguments: &[&str]) -> Command {
        let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
        let mut command = self.build_tool_command(cargo);
        command.args(arguments);
        command
    }

    /// Cargo, or a program that calls it, without the variables in which `cargo run` describes the package xtask.
    /// Build scripts watch some of them, so with them all would be compiled again after each plain `cargo build`.
    pub fn build_tool_command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new(program);
        for (name, _) in std::env::vars_os() {
            let starts_with = |prefix: &str| name.as_encoded_bytes().starts_with(prefix.as_bytes());
            if starts_with("CARGO_PKG_") || starts_with("CARGO_MANIFEST_") || name == "OUT_DIR" {
                command.env_remove(name);
            }
        }
        command.current_dir(&self.root);
        command
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cargo_does_not_inherit_the_description_of_this_package() {
        let (root, target) = ("/".into(), "/target".into());
        let output = Checkout { root, target }.build_tool_command("env").output().unwrap();
        let variables = String::from_utf8_lossy(&output.stdout);
        assert!(variables.contains("PATH="), "{variables}");
        for name in ["CARGO_PKG_NAME", "CARGO_MANIFEST_DIR", "OUT_DIR"] {
            assert!(std::env::var_os(name).is_some(), "{name}");
            assert!(!variables.contains(&format!("{name}=")), "{name}");
        }
    }

    #[test]
    fn the_root_is_found_from_any_directory_below_and_only_there() {
        let directory = tempfile::tempdir().unwrap();
        let deep = directory.path().join("chainfire/src");
        std::fs::create_dir_all(&deep).unwrap();
        assert_eq!(find_root(&deep), None);
        std::fs::create_dir(directory.path().join("xtask")).unwrap();
        std::fs::write(directory.path().join("xtask/Cargo.toml"), "").unwrap();
        assert_eq!(find_root(&deep), Some(directory.path()));
        assert_eq!(find_root(directory.path()), Some(directory.path()));
    }
}
