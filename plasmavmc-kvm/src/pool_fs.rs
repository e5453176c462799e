//! The gate to the files of pools, [`plasmavmc_sandbox::pool_fs`], for this crate and those above it.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

pub use plasmavmc_sandbox::pool_fs::*;

/// Works on a path on a thread that may hang with the storage.
pub async fn run<T: Send + 'static>(
    path: impl AsRef<Path>,
    work: impl FnOnce(PathBuf) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let path = path.as_ref().to_owned();
    tokio::task::spawn_blocking(move || work(path)).await?
}

/// Returns `None` if the file was not found. Every other error stays an error.
pub fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Whether the last change of a file is known to be longer ago than this.
pub fn is_older(entry: &DirEntry, limit: Duration) -> bool {
    let age = || entry.metadata().ok()?.modified().ok()?.elapsed().ok();
    age().is_some_and(|age| age > limit)
}
