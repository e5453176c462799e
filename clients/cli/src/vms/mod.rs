//! `plasmavmc vm`.

mod clone;
mod confirm;
mod console;
mod create;
mod export;
mod exposed_ports;
mod file;
mod guest;
mod inspect;
mod kept_disks;
mod milestone;
mod power;
mod proxy;
mod replica_limits;
mod rolling;
mod screen;
mod set;
pub mod snapshots;
mod ssh;
mod update;
mod watch;

use crate::args::VmCommand;
use crate::context::Context;
use crate::failure::Failure;

pub use confirm::{confirm, is_interactive};
pub use create::{create_and_start, fetch_vm_defaults};
pub use exposed_ports::print_endpoints as note_exposed_ports;
pub use file::read as read_text;
pub use guest::{choose_ssh_keys, key_comment, keys_from_arg};
pub use inspect::{all_vms, fetch_vm, list_pages, with_similar_name};
pub use milestone::wait_for_milestone;
pub use proxy::{open_tunnel_when_listening, relay};
pub use snapshots::take_before_change as snapshot_before;
pub use ssh::{shell_quote, shell_quote_if_needed};

pub async fn run(context: &Context, command: VmCommand) -> Result<(), Failure> {
    match command {
        VmCommand::Create(args) => create::run(context, *args).await,
        VmCommand::Clone(args) => clone::run(context, args).await,
        VmCommand::Get(args) => inspect::get(context, args).await,
        VmCommand::List(args) => inspect::list(context, args).await,
        VmCommand::Start(args) => power::start(context, args).await,
        VmCommand::Stop(args) => power::stop(context, args).await,
        VmCommand::Reboot(args) => power::reboot(context, args).await,
        VmCommand::Restart(args) => power::restart(context, args).await,
        VmCommand::Reset(args) => power::reset(context, args).await,
        VmCommand::Pause(args) => power::pause(context, args).await,
        VmCommand::Resume(args) => power::resume(context, args).await,
        VmCommand::Migrate(args) => power::migrate(context, args).await,
        VmCommand::Recover(args) => power::recover(context, args).await,
        VmCommand::Delete(args) => power::delete(context, args).await,
        VmCommand::Update(args) => update::run(context, *args).await,
        VmCommand::Rename { vm, name } => update::rename(context, vm, name).await,
        VmCommand::Pending { vm, undo } => update::pending(context, vm, undo).await,
        VmCommand::Console(args) => console::run(context, args).await,
        VmCommand::Ssh(args) => ssh::run(context, args).await,
        VmCommand::Proxy(args) => proxy::run(context, args).await,
        VmCommand::Screen(args) => screen::run(context, args).await,
        VmCommand::MoveDisk {
            vm,
            pool,
            disks,
            allow_unprotected,
            wait,
        } => snapshots::move_disks(context, vm, pool, disks, allow_unprotected, wait).await,
        VmCommand::Scrub {
            vm,
            accept_damage,
            wait,
        } => snapshots::scrub(context, vm, accept_damage, wait).await,
        VmCommand::Snapshot(command) => snapshots::run(context, command).await,
        VmCommand::Export { vm, directory } => export::run(context, &vm, &directory).await,
        VmCommand::Explain(args) => inspect::explain(context, args).await,
        VmCommand::Usage(args) => inspect::print_resource_usage(context, args).await,
        VmCommand::Watch(args) => watch::run(context, args).await,
    }
}
