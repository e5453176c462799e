//! Real VMs on this host for tests: a separate guard, the guests, and a cleanup that always runs.

mod agent;
mod specs;
pub mod telemetry;
mod test_host;

pub use agent::{agent_binary, stripped_agent};
pub use specs::{
    boot_id, debian_disk, debian_spec, disk, disk_dmesg, mentions_fs_recovery, micro_spec, paused_spec, wait_for_agent,
    wait_for_boot,
};
pub use test_host::{GUESTS_ENV, TestHost, guard_binary, guest_dir, guest_dir_containing};
