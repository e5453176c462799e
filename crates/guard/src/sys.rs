//! The few system calls that have no safe wrapper. The only unsafe code of this crate.
//!
//! None of them keeps a pointer after the call, and none touches an object that safe code owns in a way it
//! could notice: they set a scheduling class, a signal mask, a flag on descriptors and two limits of the
//! allocator, replace the whole program, and start another one. (std's own `exec` changes the handling of SIGPIPE
//! before it fails; here a failure changes nothing.)

#![expect(unsafe_code, reason = "each block states why it is sound")]

use std::ffi::{CStr, CString, c_char};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::ptr;

/// Gives this thread real-time priority, or takes it away. Its children start with normal priority.
pub fn set_realtime(is_realtime: bool) -> io::Result<()> {
    let (policy, sched_priority) = match is_realtime {
        true => (libc::SCHED_RR, 1),
        false => (libc::SCHED_OTHER, 0),
    };
    let parameter = libc::sched_param { sched_priority };
    let policy = policy | libc::SCHED_RESET_ON_FORK;
    // SAFETY: the pointer is to a live, initialised value that the kernel only reads during the call.
    let outcome = unsafe { libc::sched_setscheduler(0, policy, &parameter) };
    if outcome == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

pub fn is_realtime() -> bool {
    // SAFETY: it takes no pointer, and changes nothing.
    let policy = unsafe { libc::sched_getscheduler(0) };
    policy & !libc::SCHED_RESET_ON_FORK == libc::SCHED_RR
}

/// Makes the allocator return large buffers, and the free end of each heap, to the kernel. Call it before any thread
/// starts.
///
/// By default, glibc raises both limits to fit the largest buffer that was ever freed, up to 32 and 64 MiB. Then the
/// heap of each thread stays as large as it ever was.
pub fn limit_retained_memory() {
    // The parts of uploads and migrations are smaller, so they do not pay for new pages.
    #[cfg(target_env = "gnu")]
    for (setting, bytes) in [(libc::M_MMAP_THRESHOLD, 768 << 10), (libc::M_TRIM_THRESHOLD, 4 << 20)] {
        // SAFETY: the call takes two numbers, and the allocator works with any value of these settings. It fails only
        // for a threshold above 32 MiB.
        unsafe { libc::mallopt(setting, bytes) };
    }
}

/// Blocks these signals until [`unblock_signals`], also across an exec.
pub fn block_signals(signals: &[i32]) -> io::Result<()> {
    let mut set = MaybeUninit::<libc::sigset_t>::uninit();
    // SAFETY: sigemptyset initialises the set it is given; sigaddset is given that initialised set, and an
    // invalid signal number makes it fail, not misbehave; pthread_sigmask reads the set and accepts a null
    // pointer for the old mask.
    let outcome = unsafe {
        libc::sigemptyset(set.as_mut_ptr());
        for signal in signals {
            libc::sigaddset(set.as_mut_ptr(), *signal);
        }
        libc::pthread_sigmask(libc::SIG_BLOCK, set.as_ptr(), ptr::null_mut())
    };
    if outcome == 0 {
        Ok(())
    } else {
        Err(io::Error::from_raw_os_error(outcome))
    }
}

/// Unblocks all signals, including pending ones.
pub fn unblock_signals() -> io::Result<()> {
    let mut set = MaybeUninit::<libc::sigset_t>::uninit();
    // SAFETY: as above: the set is initialised by sigemptyset before it is read.
    let outcome = unsafe {
        libc::sigemptyset(set.as_mut_ptr());
        libc::pthread_sigmask(libc::SIG_SETMASK, set.as_ptr(), ptr::null_mut())
    };
    if outcome == 0 {
        Ok(())
    } else {
        Err(io::Error::from_raw_os_error(outcome))
    }
}

/// Replaces the program of this process, with the same environment. Returns only if that failed, with nothing
/// changed.
pub fn replace_program(program: &CStr, arguments: &[&CStr]) -> io::Error {
    let own_name = [program.as_ptr()];
    let arguments = arguments.iter().map(|argument| argument.as_ptr());
    let argv: Vec<*const c_char> = own_name.into_iter().chain(arguments).chain([ptr::null()]).collect();
    // SAFETY: `program` and all of `argv` are strings that end in zero and live through the call, and `argv`
    // ends in a null pointer. This process has one thread, so nobody changes the environment meanwhile.
    unsafe { libc::execv(program.as_ptr(), argv.as_ptr()) };
    io::Error::last_os_error()
}

/// The exit code after a failed exec, as in shells.
pub const EXIT_EXEC_FAILED: u8 = 127;

/// Starts a program with these three descriptors, an empty environment and nothing else inherited, and returns its pid
/// immediately. std's `Command` waits for the exec, which a disk can block indefinitely. So a failed exec only shows in
/// the exit code.
pub fn fork_and_execute(program: &CStr, arguments: &[CString], descriptors: [BorrowedFd<'_>; 3]) -> io::Result<i32> {
    let own_name = [program.as_ptr()];
    let arguments = arguments.iter().map(|argument| argument.as_ptr());
    let argv: Vec<*const c_char> = own_name.into_iter().chain(arguments).chain([ptr::null()]).collect();
    let environment = [ptr::null()];
    let descriptors = descriptors.map(|descriptor| descriptor.as_raw_fd());
    // SAFETY: between fork and exec the child makes system calls only, which is permitted whatever threads there
    // are, and returns to no Rust code. What it reads was made before the fork and lives in its own copy: strings
    // that end in zero, in arrays that end in a null pointer. The descriptors that it closes are its own.
    let pid = unsafe {
        let pid = libc::fork();
        if pid == 0 {
            for (number, descriptor) in (0..).zip(descriptors) {
                libc::dup2(descriptor, number);
            }
            // While its exec hangs it holds nothing open: no lock, no socket, no end of a pipe.
            libc::syscall(libc::SYS_close_range, 3, u32::MAX, 0);
            libc::execve(program.as_ptr(), argv.as_ptr(), environment.as_ptr());
            libc::_exit(EXIT_EXEC_FAILED.into());
        }
        pid
    };
    if pid < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(pid)
    }
}

/// Marks every descriptor from `lowest` on to be closed by the next exec, whoever opened it.
pub fn close_on_exec_from(lowest: u32) -> io::Result<()> {
    // SAFETY: with CLOSE_RANGE_CLOEXEC nothing is closed now; only a flag is set, which no owner of a
    // descriptor relies on for soundness. No pointer is passed.
    let outcome = unsafe { libc::syscall(libc::SYS_close_range, lowest, u32::MAX, libc::CLOSE_RANGE_CLOEXEC) };
    if outcome == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}
