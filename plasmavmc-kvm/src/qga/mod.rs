//! The client of the guest agent (qemu-ga), over a channel.
//!
//! The agent's protocol has no ids: a response belongs to the command before it, and after a slow, frozen or restarted
//! guest, the port may still hold responses to earlier commands. So every command is preceded by a
//! `guest-sync-delimited` with a unique number, and is sent only after the agent has echoed that number.
//!
//! ```text
//!            0xFF, sync n                     0xFF, {"return": n}
//!   idle ------------------> syncing n ------------------------------> answering ----> idle
//!    ^                          |        the command is sent              |  its line
//!    |   deadline, other end,   |                                         |
//!    |   bytes lost             v                                         v
//!    +------- NotAnswering: certainly not done      NoAnswer, Interrupted: not known
//! ```
//!
//! This costs a round trip of about a millisecond, and has three advantages: no response is assigned to the wrong
//! command; no command remains in the port of a guest without an agent, to be executed when one starts; and a dead
//! agent is detected within the timeout of a sync, however long the command may take.
//!
//! Must never: assume that an open port means a running agent, send a command without a sync, send two at a time.

mod agent;
mod command;
mod error;
mod exec;
mod file;
mod parser;
mod response;
mod task;

pub use agent::{AgentOptions, QgaClient};
pub use error::QgaError;
pub use exec::{CapturedOutput, ExecExit, ExecOutcome, GuestExec};
pub use file::{FileContent, OpenFile};
pub use task::AgentActivity;
