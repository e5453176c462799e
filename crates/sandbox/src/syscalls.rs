//! The system calls that no confined process needs. QEMU and swtpm add filters of their own.

use std::collections::BTreeMap;

use libc::*;
use seccompiler::{
    BackendError, BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter,
    SeccompRule,
};

/// Landlock does not cover metadata. Links and pipes could mislead the server, also on a kernel without Landlock.
const FILE_CALLS: &[c_long] = &[
    SYS_fchmodat,
    SYS_fchownat,
    SYS_setxattr,
    SYS_lsetxattr,
    SYS_fsetxattr,
    SYS_removexattr,
    SYS_lremovexattr,
    SYS_fremovexattr,
    SYS_symlinkat,
    SYS_linkat,
    SYS_mknodat,
];
/// Other processes, and large parts of the kernel that unprivileged users can reach.
const KERNEL_CALLS: &[c_long] = &[
    SYS_ptrace,
    SYS_process_vm_readv,
    SYS_process_vm_writev,
    SYS_pidfd_getfd,
    SYS_unshare,
    SYS_setns,
    SYS_clone3,
    SYS_bpf,
    SYS_perf_event_open,
    SYS_userfaultfd,
    SYS_keyctl,
    SYS_add_key,
    SYS_request_key,
    SYS_syslog,
];
/// A filter cannot see the requests in a ring. They could open the sockets, and make the links and attributes, that are
/// denied here.
const IO_URING_CALLS: &[c_long] = &[SYS_io_uring_setup, SYS_io_uring_enter, SYS_io_uring_register];
/// What these create keeps its memory after the process has ended.
const SYSTEM_V_CALLS: &[c_long] = &[SYS_shmget, SYS_msgget, SYS_semget];
/// fchmodat2, setxattrat, removexattrat and file_setattr, which have these numbers on all architectures.
const NEW_FILE_CALLS: &[c_long] = &[452, 463, 466, 469];
/// They also work on a file that is open for reading. swtpm gives up if they fail, so they succeed and do nothing.
const IGNORED_CALLS: [c_long; 2] = [SYS_fchmod, SYS_fchown];
const NOT_FOR_TOOLS: &[c_long] = &[
    SYS_socket,
    #[cfg(target_arch = "x86_64")]
    SYS_fork,
    #[cfg(target_arch = "x86_64")]
    SYS_vfork,
];
#[cfg(target_arch = "x86_64")]
const ALIASES: &[c_long] = &[SYS_chmod, SYS_chown, SYS_lchown, SYS_symlink, SYS_link, SYS_mknod];
#[cfg(not(target_arch = "x86_64"))]
const ALIASES: &[c_long] = &[];

/// Denied calls fail with ENOSYS. Libraries then fall back, for example from clone3 to clone, whose flags a filter can
/// read.
pub fn filters(has_network: bool) -> Result<Vec<BpfProgram>, BackendError> {
    let clone_flag = |flag: c_int, value: c_int| {
        let condition = SeccompCondition::new(
            0,
            SeccompCmpArgLen::Dword,
            SeccompCmpOp::MaskedEq(flag as u64),
            value as u64,
        )?;
        SeccompRule::new(vec![condition])
    };
    let mut denied = [
        FILE_CALLS,
        NEW_FILE_CALLS,
        KERNEL_CALLS,
        IO_URING_CALLS,
        SYSTEM_V_CALLS,
        ALIASES,
    ]
    .concat();
    let mut clones = vec![clone_flag(CLONE_NEWUSER, CLONE_NEWUSER)?];
    if !has_network {
        denied.extend(NOT_FOR_TOOLS);
        // A child would keep an image open for writing after the tool has exited.
        clones.push(clone_flag(CLONE_THREAD, 0)?);
    }
    let always = |call| (call, Vec::new());
    let sockets = has_network.then_some((SYS_socket, unusual_sockets()?));
    let denied = denied
        .into_iter()
        .map(always)
        .chain([(SYS_clone, clones)])
        .chain(sockets);
    Ok(vec![
        compile(denied.collect(), ENOSYS)?,
        compile(IGNORED_CALLS.map(always).into(), 0)?,
    ])
}

/// The kernel sends the packets of protocols such as SMC, RDS and RxRPC from sockets of its own, in which the firewall
/// sees no user. SMC then falls back to plain TCP. It is both a family and a protocol of IP.
fn unusual_sockets() -> Result<Vec<SeccompRule>, BackendError> {
    let above = |argument: u8, last: c_int| {
        let condition = SeccompCondition::new(argument, SeccompCmpArgLen::Dword, SeccompCmpOp::Gt, last as u64)?;
        SeccompRule::new(vec![condition])
    };
    Ok(vec![above(0, AF_NETLINK)?, above(2, IPPROTO_RAW)?])
}

/// The calls with which a daemon keeps capabilities when it gives up root, or leaves its working directory or its process
/// group, succeed and do nothing. It gets no threads, which could outlive the one that `/proc` shows.
pub fn daemon_filters() -> Result<[BpfProgram; 2], BackendError> {
    let flag = CLONE_THREAD as u64;
    let is_thread = SeccompCondition::new(0, SeccompCmpArgLen::Dword, SeccompCmpOp::MaskedEq(flag), flag)?;
    let denied = [(SYS_clone, vec![SeccompRule::new(vec![is_thread])?])];
    let keeps = SeccompCondition::new(0, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, PR_SET_KEEPCAPS as u64)?;
    let ignored = [
        (SYS_capset, Vec::new()),
        (SYS_chdir, Vec::new()),
        (SYS_setsid, Vec::new()),
        (SYS_setpgid, Vec::new()),
        (SYS_prctl, vec![SeccompRule::new(vec![keeps])?]),
    ];
    Ok([compile(denied.into(), ENOSYS)?, compile(ignored.into(), 0)?])
}

fn compile(rules: BTreeMap<c_long, Vec<SeccompRule>>, errno: c_int) -> Result<BpfProgram, BackendError> {
    let action = SeccompAction::Errno(errno.cast_unsigned());
    SeccompFilter::new(rules, SeccompAction::Allow, action, std::env::consts::ARCH.try_into()?)?.try_into()
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_confined_process_cannot_leave_shared_memory_behind() {
        let filters = super::filters(true).unwrap();
        // The filters apply to this thread and its children.
        let attempt = || {
            for filter in &filters {
                seccompiler::apply_filter(filter).unwrap();
            }
            let mut command = std::process::Command::new("ipcmk");
            command.args(["-M", "4096"]).env("LC_ALL", "C").output().unwrap()
        };
        let output = std::thread::scope(|scope| scope.spawn(attempt).join()).unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(error.contains("not implemented"), "{output:?}");
    }
}
