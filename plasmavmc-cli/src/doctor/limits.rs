//! Resource limits of this process, which also apply to a server that is started the same way.

use rustix::process::{Resource, Rlimit, getrlimit};

use super::Finding;

/// A VM needs about eight descriptors in the server, and there may be hundreds of VMs.
const MIN_OPEN_FILES: u64 = 8192;
/// Each QEMU has several threads.
const MIN_PROCESSES: u64 = 4096;

pub fn findings() -> Vec<Finding> {
    vec![
        check_limit(
            "open files",
            getrlimit(Resource::Nofile),
            MIN_OPEN_FILES,
            "LimitNOFILE=1048576 in the unit; ulimit -Hn",
        ),
        check_limit(
            "processes",
            getrlimit(Resource::Nproc),
            MIN_PROCESSES,
            "TasksMax=infinity in the unit; ulimit -Hu",
        ),
        check_core_dump_limit(getrlimit(Resource::Core)),
    ]
}

/// Checks the hard limit, because a server raises its soft limit up to it.
fn check_limit(check: &str, limit: Rlimit, needed: u64, remedy: &str) -> Finding {
    match limit.maximum {
        None => Finding::good(check, "no limit"),
        Some(maximum) if maximum >= needed => Finding::good(check, format!("up to {maximum}")),
        Some(maximum) => {
            let message = format!("limited to {maximum}; a few hundred VMs require {needed}");
            Finding::warning(check, message).with_remedy(remedy)
        }
    }
}

/// A core dump of QEMU is as large as the memory of its guest.
fn check_core_dump_limit(limit: Rlimit) -> Finding {
    let check = "core dumps";
    match limit.current {
        Some(0) => Finding::good(check, "off"),
        _ => Finding::note(check, "on: a QEMU core dump can be as large as the guest's memory"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::CheckStatus;

    #[test]
    fn the_hard_limit_counts() {
        let limit = |current, maximum| Rlimit { current, maximum };
        assert_eq!(
            check_limit("x", limit(Some(1024), None), 8192, "").verdict,
            CheckStatus::Good
        );
        assert_eq!(
            check_limit("x", limit(Some(1024), Some(8192)), 8192, "").verdict,
            CheckStatus::Good
        );
        assert_eq!(
            check_limit("x", limit(Some(1024), Some(8191)), 8192, "").verdict,
            CheckStatus::Warning
        );
    }
}
