//! Runs a command line and returns its exit status.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue};
use clap::{ColorChoice, CommandFactory, FromArgMatches};

use crate::access::{login, oidc, user};
use crate::args::{Cli, Command};
use crate::context::Context;
use crate::failure::{ExitKind, Failure};
use crate::show::Printer;
use crate::{
    app, cluster, convert, doctor, environments, events, first_steps, guests, host, images, kv, manual, networks,
    operations, patch, report, vms, volume,
};

/// Subcommands of `plasmavmc-server` that users may try here by mistake.
const SERVER_COMMANDS: [&str; 5] = ["recover", "end-vms", "take-over", "setup-bridge", "remove-bridge"];

/// Commands of Proxmox's `qm` that have another shape here.
const QM_COMMANDS: [(&str, &str); 8] = [
    ("rollback", "vm snapshot revert VM NAME"),
    ("listsnapshot", "vm snapshot list VM"),
    ("delsnapshot", "vm snapshot delete VM NAME"),
    ("resize", "vm update VM --size +10G"),
    ("suspend", "vm pause VM"),
    ("terminal", "vm console VM"),
    ("template", "image create --help"),
    ("importdisk", "image import FILE"),
];

/// The body of `main`. It is here so that the futures of all commands are compiled once, with this library.
pub fn main() -> anyhow::Result<ExitCode> {
    // A command does little in parallel, and starts faster with one thread.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let exit = runtime.block_on(run(std::env::args_os()));
    // The thread that reads standard input may block forever, so it is not waited for.
    runtime.shutdown_background();
    Ok(ExitCode::from(exit as u8))
}

/// Runs one command line.
pub async fn run(line: impl IntoIterator<Item = OsString>) -> ExitKind {
    let line: Vec<OsString> = line.into_iter().collect();
    let cli = match parse_command_line(&line) {
        Ok(cli) => cli,
        Err(error) => {
            // Clap reports help and version as errors too. If the output is closed, the text is lost.
            let _ = error.print();
            return if error.use_stderr() {
                ExitKind::Usage
            } else {
                ExitKind::Ok
            };
        }
    };
    let screen = Printer::new(&cli.global);
    match dispatch_command(cli, screen).await {
        Ok(()) => ExitKind::Ok,
        Err(failure) => {
            let exit = failure.exit_kind();
            if exit != ExitKind::Ok {
                screen.print_error(&failure);
            }
            exit
        }
    }
}

fn parse_command_line(line: &[OsString]) -> Result<Cli, clap::Error> {
    let plain = line.iter().any(|word| word == "--no-color");
    let colours = if plain { ColorChoice::Never } else { ColorChoice::Auto };
    let matches = Cli::command().color(colours).try_get_matches_from(line);
    let matches = matches.map_err(|error| with_subcommand_tip(error, line))?;
    Cli::from_arg_matches(&matches)
}

fn with_subcommand_tip(mut error: clap::Error, line: &[OsString]) -> clap::Error {
    let Some(ContextValue::String(typed)) = error.get(ContextKind::InvalidSubcommand) else {
        return error;
    };
    let mut words = line.iter().filter_map(|word| word.to_str());
    let is_first = words
        .clone()
        .take_while(|word| word != typed)
        .all(|word| Cli::command().find_subcommand(word).is_none());
    let is_for_vms = Cli::command()
        .find_subcommand("vm")
        .is_some_and(|vm| vm.find_subcommand(typed).is_some());
    let of_qm = QM_COMMANDS.iter().find(|(theirs, _)| theirs == typed);
    let tip = match of_qm {
        _ if SERVER_COMMANDS.contains(&typed.as_str()) => {
            format!("this is a server command that must be run on the host: see 'plasmavmc-server {typed} --help'")
        }
        _ if ["rollback", "downgrade"].contains(&typed.as_str()) && words.any(|word| word == "cluster") => {
            "use 'plasmavmc cluster upgrade --back'".to_owned()
        }
        Some((_, ours)) => format!("use 'plasmavmc {ours}'"),
        None if is_first && is_for_vms => format!("for VMs, use 'plasmavmc vm {typed}'"),
        None => return error,
    };
    error.remove(ContextKind::SuggestedSubcommand);
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    error
}

async fn dispatch_command(cli: Cli, screen: Printer) -> Result<(), Failure> {
    let command = match cli.command {
        None => return first_steps::print(),
        Some(Command::Completions { shell }) => return manual::print_completions(shell),
        Some(Command::Man { dir }) => return manual::write_pages(&dir, screen),
        Some(Command::Schema) => return environments::print_schema(),
        Some(Command::Convert(args)) => return convert::run(&args, screen),
        Some(command) => command,
    };
    let context = match command.targets_local_host() {
        true => Context::for_local_host(&cli.global, screen)?,
        false => Context::new(&cli.global, screen)?,
    };
    match command {
        Command::Vm(command) => match vms::run(&context, command).await {
            Err(failure) => Err(vms::with_similar_name(&context, failure).await),
            done => done,
        },
        Command::Guest(command) => guests::run(&context, command).await,
        Command::Host(command) => host::run(&context, command).await,
        Command::Image(command) => images::run(&context, command).await,
        Command::Volume(command) => volume::run(&context, command).await,
        Command::Backup(command) => crate::backups::run(&context, command).await,
        Command::Import(command) => crate::import::run(&context, command).await,
        Command::Pool(command) => crate::pools::run(&context, command).await,
        Command::Device(command) => crate::devices::run(&context, command).await,
        Command::Network(command) => networks::run(&context, command).await,
        Command::Cluster(command) => cluster::run(&context, command).await,
        Command::User(command) => user::run(&context, command).await,
        Command::Diff(args) => environments::diff(&context, args).await,
        Command::Apply(args) => environments::apply(&context, args).await,
        Command::Export { objects } => environments::export(&context, &objects).await,
        Command::Environment(command) => environments::run(&context, command).await,
        Command::Patch(args) => patch::run(&context, args).await,
        Command::App(command) => app::run(&context, command).await,
        Command::Login {
            invitation: Some(invitation),
            ..
        } => login::login(&context, &invitation).await,
        Command::Login { invitation: None, .. } => login::print_web_login_link(&context).await,
        Command::Alert(command) => crate::alert::run(&context, command).await,
        Command::Certificate(command) => crate::certificate::run(&context, command).await,
        Command::Oidc(command) => oidc::run(&context, command).await,
        Command::Logout => login::logout(&context),
        Command::Whoami => login::whoami(&context).await,
        Command::Op(command) => operations::run(&context, command).await,
        Command::Events(args) => events::run(&context, args).await,
        Command::Whatif { lose, lose_zone } => host::simulate_failure(&context, lose, lose_zone).await,
        Command::Kv(command) => kv::run(&context, command).await,
        Command::Doctor(args) => doctor::run(&context, args).await,
        Command::Report(args) => report::run(&context, args).await,
        Command::Completions { .. } | Command::Man { .. } | Command::Convert(_) | Command::Schema => Ok(()),
    }
}

#[cfg(test)]
mod tests;
