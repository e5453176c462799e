//! Errors of a lab.

use std::path::PathBuf;
use std::time::Duration;

/// The failed step, with the message of the tool or the kernel.
#[derive(Debug, thiserror::Error)]
pub enum LabError {
    #[error("hosts are made of namespaces, which needs root: run the tests as root or with sudo (this is uid {uid})")]
    NotRoot { uid: u32 },
    #[error("`{program}` is missing; `cargo xtask test` installs it (Debian package {package})")]
    MissingTool {
        program: &'static str,
        package: &'static str,
    },
    #[error("cannot start `{program}`")]
    Start {
        program: String,
        #[source]
        source: std::io::Error,
    },
    #[error("`{command}` failed: {stderr}")]
    CommandFailed { command: String, stderr: String },
    #[error("{what} did not answer within {waited:?}")]
    Timeout { what: String, waited: Duration },
    #[error("{what} ended before it was ready")]
    ExitedEarly { what: String },
    #[error("host {host} has no power")]
    NoPower { host: usize },
    #[error("host {host} has no disk of limited size")]
    UnlimitedDisk { host: usize },
    #[error("cannot use {path}")]
    File {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("cannot enter a namespace")]
    EnterNamespace(#[source] std::io::Error),
}

impl LabError {
    /// For `map_err` on calls about one path.
    pub fn for_path(path: impl Into<PathBuf>) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { path, source }
    }
}
