//! Hosts for tests: each is a network and a PID namespace on one switch, so that a test can cut the power of a machine,
//! partition networks and fill disks, on any Linux machine where it is root.
//!
//! ```text
//!  the test's process                     the lab
//!  ┌──────────────┐ setns   ┌──────────────────────────────────┐
//!  │ Lab::run ────┼────────▶│ switch: bridge, 10.77.0.1        │  links: nftables on the bridge
//!  │              │         └──┬──────────────┬─────────────┬──┘
//!  │ pipes to     │         ┌──┴───┐       ┌──┴───┐      ┌──┴───┐
//!  │ every init ──┼────────▶│ h0   │       │ h1   │      │ h2   │  net + pid + mount + uts namespace
//!  └──────────────┘         │ init │       │ init │      │ init │  each with its own disk
//!                           └──────┘       └──────┘      └──────┘
//! ```
//!
//! Nothing of a lab may outlive the process that created it, however that process ends. So nothing has a name in the
//! system: processes and descriptors of the owner keep the namespaces alive, and every process that holds a resource
//! reads a pipe from the owner and exits when the pipe closes. Only the lab's directory has a name; [`directory`]
//! explains how it is removed.
//!
//! A lab needs root. If namespaces cannot be created, the lab returns an error; it never skips the test.

mod cheap_disk;
mod directory;
mod disk;
mod error;
mod host;
mod lab;
mod links;
mod namespace;
mod process;
mod volatile;

pub use cheap_disk::StalledDisk;
pub use directory::{CleanupProcess, KEEP_ENV, OwnedDirectory};
pub use disk::HostDiskKind;
pub use error::LabError;
pub use host::{HungMount, LabHost};
pub use lab::{Lab, LabConfig};
pub use process::{Process, Program};
