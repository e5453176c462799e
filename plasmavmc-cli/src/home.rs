//! The places of this program's files in the directories of the user.

use std::path::PathBuf;

/// The directory that an absolute path in this variable names, or else the one below HOME. `None` if neither is set.
pub fn xdg_dir(variable: &str, below_home: &str) -> Option<PathBuf> {
    let read = |name: &str| {
        std::env::var_os(name)
            .map(PathBuf::from)
            .filter(|path| path.is_absolute())
    };
    read(variable).or_else(|| Some(read("HOME")?.join(below_home)))
}
