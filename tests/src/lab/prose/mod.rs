//! Runs the commands from our documentation exactly as they are printed.
//!
//! ```text
//!   docs/*.md, runbooks/*.md ── blocks ──> what to type, and on which machine
//!                                              │
//!                                            Home    alpha, beta, gamma: network, processes and files of their own
//! ```
//! Fenced blocks of `sh` are run. The first line may name the place: `# on alpha`, `# on every host`, `# in a terminal
//! of its own`. Files that a reader downloads (the packages, a guest) are put into the home directory before. No
//! command is changed: the documentation must not contain text that the reader has to replace.

mod blocks;
mod home;

pub use blocks::{BlockTarget, CommandBlock, parse_blocks};
pub use home::{DocsLab, HOST_NAMES, Terminal};
