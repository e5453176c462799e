//! Real VMs on this host for tests: a separate guard, the guests, and a cleanup that always runs.

mod agent;
mod place;
mod specs;

pub use agent::{agent_binary, stripped_agent};
pub use place::{GUESTS_ENV, Place, built, guard_binary, guest};
pub use specs::{
    boot_id, debian, debian_disk, disk, has_agent, has_booted, micro, paused, said_of_disk, tells_of_repair,
};
