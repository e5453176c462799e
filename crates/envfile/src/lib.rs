//! The files that declare an environment, and the text of a plan. The CLI reads its files with this, and the server reads
//! those of the web UI.
//!
//! ```text
//!   text --yaml--> tree (with lines) --read--> DeclaredEnvironment --> the server's plan --plan--> text
//! ```
//! Must never: do I/O; let a small file unfold without a limit, or take a time that grows faster than its size.

#![forbid(unsafe_code)]

mod check;
pub mod defaults;
pub mod differences;
pub mod image_files;
mod merge;
pub mod new_vm;
pub mod plan;
pub mod read;
pub mod source_map;
pub mod yaml;
