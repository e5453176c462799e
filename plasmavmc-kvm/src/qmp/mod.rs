//! The QMP client: one connection to the monitor of one QEMU.
//!
//! Commands, responses and events are plain JSON. The transport is our own, because that of the `qapi` crate
//! fails permanently on an unknown event, an unknown error class, or a late response. Here each of these
//! affects at most the one command it belongs to.
//!
//! ```text
//!  Qmp (any number of clones) --bounded queue--> task --> Session (pure) --> socket
//!                             <-----oneshot----- task <-- Session (pure) <-- socket
//!  Events (any number)        <----broadcast----
//! ```
//!
//! The life cycle of a command:
//!
//! ```text
//!            room in the window              its reply
//!  waiting -------------------> on the wire ------------> answered: Ok or Refused
//!     |                              |
//!     | deadline: NotSent            | deadline: NoAnswer
//!     v (certainly not done)         v (may have been done, or be done later)
//!   gone                          orphaned --its reply--> dropped, its place in the window is free
//! ```
//!
//! Must never: assign a response to the wrong command, lose an event without reporting it, wait without a deadline, or
//! report a command as failed that may have been executed.
//!
//! A closed connection stays closed. The owner of the VM reconnects after it has checked the process: a monitor that
//! does not respond does not mean that QEMU is dead.

mod connect;
mod error;
mod event;
pub(crate) mod files;
mod freeze;
mod handle;
mod limits;
mod message;
mod refusal;
mod session;
mod task;

use std::time::Duration;

pub use connect::{ConnectError, QmpConnection, connect, connect_oob};
pub use error::{CloseReason, QmpError};
pub use event::{EventsError, QmpEvent, QmpEvents};
pub use freeze::FreezeProbe;
pub use handle::Qmp;
pub(crate) use handle::whole_milliseconds;
pub use refusal::ErrorReply;

/// No reply is longer. Most have a much lower limit, by their command.
pub const MAX_LINE_BYTES: usize = 32 * 1024 * 1024;
/// The maximum size of a command.
pub const MAX_COMMAND_BYTES: usize = 16 * 1024 * 1024;
/// For a command that QEMU answers from memory.
pub(crate) const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// For a command that may have to wait for a disk, or for a replica that still answers.
pub(crate) const DISK_COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
