//! The lifecycle of VMs.

pub mod clones;
pub mod disk_full;
pub mod disks;
pub mod life;
pub mod qemu_killed;
pub mod race;
pub mod ready;
pub mod screen;
pub mod server_killed;
