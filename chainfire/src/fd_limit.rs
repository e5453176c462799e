//! Raises the limit of file descriptors: each connection needs one, and the usual 1,024 are fewer than the clients of a
//! member.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Raises this process's limit of open files to the maximum. Processes that it starts later inherit the limit.
pub fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::warn!(%error, current = ?limit.current, "failed to raise the open file limit");
    }
}

/// How many connections of strangers one port may hold. A few such shares leave most descriptors to the process.
pub fn share_for_strangers() -> usize {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    usize::try_from(limit / 16).unwrap_or(usize::MAX)
}
