//! The guard's side of a launch.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::process::Pid;

use super::{Assignment, Failure, FromLauncher, OriginalLimits, Prepared, ToLauncher, arguments};
use crate::process::{self, ITSELF};
use crate::wire::socket::{self, Received};
use crate::wire::{self, SpawnOrder, Step};

/// The time limit from starting a launcher to the exec of the program. A log directory on a dead mount would hang
/// forever.
pub const PATIENCE: Duration = Duration::from_secs(10);

/// A running launcher. Dropping it before [`Launch::go`] ends the launcher without executing anything.
#[derive(Debug)]
pub struct Launch {
    socket: OwnedFd,
    pub deadline: Instant,
}

/// A launcher that was just started, and its pidfd.
#[derive(Debug)]
pub struct Started {
    pub pid: Pid,
    pub pidfd: OwnedFd,
    pub launch: Launch,
}

/// The progress that a launcher reports.
#[derive(Debug)]
pub enum Progress {
    /// No new message.
    Waiting,
    /// Everything is set up, and the launcher waits for [`Launch::go`].
    Prepared(Prepared),
    Failed(Failure),
    /// The socket closed. After [`Launch::go`] this means that the program executes, before it that the launcher died.
    Closed,
}

/// Starts a launcher with this order and these descriptors.
pub fn start(
    order: SpawnOrder,
    descriptors: &[OwnedFd],
    limits: OriginalLimits,
    now: Instant,
) -> Result<Started, Failure> {
    let failed = |error: io::Error| Failure {
        step: Step::Start,
        errno: error.raw_os_error(),
        problem: error.to_string(),
    };
    let (ours, theirs) = socket::pair().map_err(|errno| failed(errno.into()))?;
    let command_line = arguments(order.key.vm);
    let assignment = ToLauncher::Prepare(Box::new(Assignment {
        order,
        guard_pid: rustix::process::getpid().as_raw_nonzero().get(),
        limits,
    }));
    let packet = wire::encode(&assignment).map_err(|error| failed(io::Error::other(error)))?;
    let borrowed: Vec<BorrowedFd<'_>> = descriptors.iter().map(AsFd::as_fd).collect();
    // The order waits in the socket until the launcher reads it.
    socket::send(&ours, &packet, &borrowed).map_err(|errno| failed(errno.into()))?;
    let launcher = process::start(Path::new(ITSELF), &command_line, Some(theirs.as_fd()), None).map_err(failed)?;
    Ok(Started {
        pid: launcher.pid,
        pidfd: launcher.pidfd,
        launch: Launch {
            socket: ours,
            deadline: now + PATIENCE,
        },
    })
}

impl Launch {
    /// Reads the next message from the launcher, if there is one.
    pub fn progress(&self) -> Progress {
        match socket::receive(&self.socket) {
            Err(Errno::AGAIN | Errno::INTR) => Progress::Waiting,
            Err(_) | Ok(Received::Closed | Received::Cut) => Progress::Closed,
            Ok(Received::Packet { bytes, .. }) => match wire::decode(&bytes) {
                Ok(FromLauncher::Prepared(prepared)) => Progress::Prepared(prepared),
                Ok(FromLauncher::Failed(failure)) => Progress::Failed(failure),
                Err(error) => Progress::Failed(Failure {
                    step: Step::ReadOrder,
                    errno: None,
                    problem: error.to_string(),
                }),
            },
        }
    }

    /// Lets the launcher execute the program. Must only be called after the child's record was written.
    pub fn go(&self) -> Result<(), Failure> {
        let packet = wire::encode(&ToLauncher::Go).map_err(|error| io::Error::other(error.to_string()));
        let sent = packet.and_then(|packet| Ok(socket::send(&self.socket, &packet, &[])?));
        sent.map_err(|error| Failure {
            step: Step::Execute,
            errno: error.raw_os_error(),
            problem: format!("failed to send the request to the launcher: {error}"),
        })
    }
}

impl AsFd for Launch {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}
