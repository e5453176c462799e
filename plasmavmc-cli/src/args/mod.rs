//! The arguments of the command line and their help texts.
//!
//! Every command shows an example that a test parses. A command about a VM requires its name: without it the command
//! fails before it sends anything.

mod alert;
mod app;
mod backup;
mod cluster;
mod convert;
mod environment;
mod guest;
mod image;
mod patch;
mod spec;
mod tools;
mod user;
mod vm;
mod volume;

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgAction, Args, Parser, Subcommand, ValueEnum};

use crate::failure::EXIT_STATUSES;
use crate::parse::parse_duration;

pub use alert::AlertCommand;
pub use app::{AppArgs, AppCommand};
pub use backup::{
    AccessArgs, ArrivalArgs, BackupCommand, FileArgs, ImportCommand, PlanArgs, PlanCommand, ProxmoxArgs, RestoreArgs,
    SnapshotCommand, TargetCommand, WhichBackup,
};
pub use cluster::{
    ClusterCommand, HostCommand, LeavingVms, NetworkCommand, PoolCommand, RemoveArgs, SshKeysArgs, TimingsArgs,
    TokenArgs, UpgradeArgs,
};
pub use convert::{ConvertArgs, DefinitionKind};
pub use environment::{ApplyArgs, ApplyFilesArgs, DiffArgs, EnvironmentCommand};
pub use guest::GuestCommand;
pub use image::{ImageArgs, ImageCommand, ImportArgs};
pub use patch::{PatchArgs, RebootWhen};
pub use spec::{BoardArgs, CreateArgs, GuestArgs, PolicyArgs};
pub use tools::{BundleArgs, DoctorArgs, EventsArgs, KvCommand, OpCommand, OpListArgs};
pub use user::{QuotaArgs, RoleArg, UserCommand};
pub use vm::{
    CloneArgs, ConsoleArgs, DeleteArgs, ExplainArgs, GetArgs, ListArgs, MigrateArgs, Milestone, PowerArgs, ProxyArgs,
    QuickArgs, RebootArgs, RecoverArgs, RestartArgs, ScreenArgs, SshArgs, StartArgs, StopArgs, UntilArgs, UpdateArgs,
    UsageArgs, VmCommand, WaitArgs, WatchArgs,
};
pub use volume::VolumeCommand;

const EXAMPLES: &str = "\
Examples:
  plasmavmc vm create web --image debian-12
  plasmavmc vm ssh web
  plasmavmc vm list
  plasmavmc vm stop web
  plasmavmc --server 10.0.0.1:50051,10.0.0.2:50051 cluster status";

/// The command line of PlasmaVMC: virtual machines on a handful of hosts
#[derive(Debug, Parser)]
#[command(
    name = "plasmavmc",
    version,
    after_help = format!("{EXAMPLES}\n\n{EXIT_STATUSES}"),
    disable_help_subcommand = true,
    max_term_width = 110
)]
pub struct Cli {
    #[command(flatten)]
    pub global: Global,
    #[command(subcommand)]
    pub command: Option<Command>,
}

#[derive(Debug, Clone, Args)]
pub struct Global {
    /// Servers to connect to; any server of the cluster will do, and the next is tried if one does not answer
    ///
    /// By default those of the cluster that you are logged in to, or else the server of this machine.
    #[arg(
        short,
        long = "server",
        global = true,
        env = "PLASMAVMC_SERVER",
        value_name = "HOST:PORT,...",
        value_delimiter = ',',
        help_heading = "Global options"
    )]
    pub servers: Vec<String>,
    /// On a host: the directory with the keys by which root reaches the other hosts
    #[arg(
        long,
        global = true,
        env = "PLASMAVMC_AUTHORITY",
        value_name = "DIR",
        default_value = "/var/lib/plasmavmc/tls",
        help_heading = "Global options"
    )]
    pub authority: PathBuf,
    /// How long to wait for a response and for the end of the action (500ms, 30s, 5m)
    ///
    /// By default a response may take 30 seconds, and an action as long as the cluster allows.
    #[arg(long, global = true, value_name = "TIME", value_parser = parse_duration, help_heading = "Global options")]
    pub timeout: Option<Duration>,
    /// Output format
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        value_name = "FORM",
        default_value = "table",
        help_heading = "Global options"
    )]
    pub output: Form,
    /// No colours (as NO_COLOR does)
    #[arg(long, global = true, action = ArgAction::SetTrue, help_heading = "Global options")]
    pub no_color: bool,
    /// Print only the requested data, and only the ids of VMs
    #[arg(short, long, global = true, action = ArgAction::SetTrue, help_heading = "Global options")]
    pub quiet: bool,
    /// Makes it safe to repeat a change: the cluster applies the same id only once. Random if not given
    #[arg(long, global = true, value_name = "ID", value_parser = parse_request_id, help_heading = "Global options")]
    pub request_id: Option<String>,
}

fn parse_request_id(text: &str) -> Result<String, String> {
    match text.len() {
        1..=128 => Ok(text.to_owned()),
        length => Err(format!("it has {length} bytes; 1 to 128 are allowed")),
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Form {
    /// For people
    Table,
    /// For programs: an object or a list; commands without an end (watch, events) print one object per line
    Json,
    /// Same content as json, in YAML
    Yaml,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Virtual machines
    #[command(subcommand, after_help = "Example:\n  plasmavmc vm list")]
    Vm(VmCommand),
    /// What happens inside of VMs, through the guest agent
    #[command(subcommand, after_help = "Example:\n  plasmavmc guest status web")]
    Guest(GuestCommand),
    /// Hosts that run VMs
    #[command(subcommand, after_help = "Example:\n  plasmavmc host list")]
    Host(HostCommand),
    /// Images, from which the disks of VMs are made
    #[command(subcommand, after_help = "Example:\n  plasmavmc image pull debian-12")]
    Image(ImageCommand),
    /// The disks of VMs, as files in the pools
    #[command(subcommand, after_help = "Example:\n  plasmavmc volume list")]
    Volume(VolumeCommand),
    /// Backups of VMs and of the cluster
    #[command(subcommand, after_help = "Example:\n  plasmavmc backup status")]
    Backup(BackupCommand),
    /// Move VMs here from other systems
    #[command(
        subcommand,
        after_help = "Examples:\n  plasmavmc import proxmox root@pve1 100\n  plasmavmc import file appliance.ova"
    )]
    Import(ImportCommand),
    /// Directories for disks on the hosts
    #[command(subcommand, after_help = "Example:\n  plasmavmc pool list")]
    Pool(PoolCommand),
    /// Networks that VMs connect to by name
    #[command(subcommand, after_help = "Example:\n  plasmavmc network list")]
    Network(NetworkCommand),
    /// The cluster of the hosts
    #[command(subcommand, after_help = "Example:\n  plasmavmc cluster status")]
    Cluster(ClusterCommand),
    /// People and programs that use the cluster from other machines
    #[command(subcommand, after_help = "Example:\n  plasmavmc user list")]
    User(UserCommand),
    /// Show what `apply` would change; exit status 8 if there is anything
    #[command(after_help = "Examples:\n  plasmavmc diff -f shop.yaml\n  plasmavmc diff -f ./shop --prune")]
    Diff(DiffArgs),
    /// Give the cluster the images, networks and VMs that files declare
    ///
    /// Shows first what will change, and asks. If the cluster already has everything, nothing happens.
    #[command(
        after_help = "Examples:\n  plasmavmc apply -f shop.yaml\n  plasmavmc apply -f ./shop --prune --yes\n  plasmavmc apply -f shop.yaml --rebuild db"
    )]
    Apply(ApplyFilesArgs),
    /// Print objects of the cluster as a file for `apply`
    #[command(
        after_help = "Examples:\n  plasmavmc export > cluster.yaml\n  plasmavmc export vm web network backend > web.yaml"
    )]
    Export {
        /// vm NAME, network NAME or image NAME, several if needed; everything if none is given
        #[arg(value_name = "KIND NAME")]
        objects: Vec<String>,
    },
    /// Environments: objects that were created together by `apply`
    #[command(
        subcommand,
        visible_alias = "env",
        after_help = "Example:\n  plasmavmc environment list"
    )]
    Environment(EnvironmentCommand),
    /// Print the JSON Schema of the files for `apply`, for editors
    #[command(after_help = "Example:\n  plasmavmc schema > plasmavmc.schema.json")]
    Schema,
    /// Install the updates of guests, one VM after the other, and stop at the first failure
    #[command(
        after_help = "Examples:\n  plasmavmc patch --dry-run\n  plasmavmc patch web db\n  plasmavmc patch --label env=prod --parallel 2 --reboot=never"
    )]
    Patch(PatchArgs),
    /// Turn definitions of VMs from other systems into an environment file, and say what is different here
    #[command(
        after_help = "Examples:\n  plasmavmc convert /etc/pve/qemu-server/100.conf\n  plasmavmc convert 100.conf 101.conf > shop.yaml\n  plasmavmc convert --from json vms.json > shop.yaml"
    )]
    Convert(ConvertArgs),
    /// Applications in containers, each in a VM of its own
    #[command(subcommand, after_help = "Example:\n  plasmavmc app create compose.yaml")]
    App(AppCommand),
    /// Use a cluster from this machine, as one of its users
    #[command(
        after_help = "Examples:\n  plasmavmc login alice.Zk3v...@10.0.0.1:50051\n  plasmavmc login -\n  plasmavmc login --web"
    )]
    Login {
        /// The line that `plasmavmc user add` printed; - reads it from standard input
        #[arg(required_unless_present = "web")]
        invitation: Option<String>,
        /// Print a link that opens the web page as you. It works once, within 15 minutes
        #[arg(long, conflicts_with = "invitation")]
        web: bool,
    },
    /// Be told by mail or webhook when something needs you
    #[command(subcommand, after_help = "Example:\n  plasmavmc alert show")]
    Alert(AlertCommand),
    /// Forget the login
    #[command(after_help = "Example:\n  plasmavmc logout")]
    Logout,
    /// Show who you are for the cluster, and your role
    #[command(after_help = "Example:\n  plasmavmc whoami")]
    Whoami,
    /// Long-running operations: show, wait for, cancel
    #[command(subcommand, after_help = "Example:\n  plasmavmc op list")]
    Op(OpCommand),
    /// Show past events, and with -f new ones
    #[command(
        after_help = "Examples:\n  plasmavmc events\n  plasmavmc events -f --vm web\n  plasmavmc events --by alice"
    )]
    Events(EventsArgs),
    /// Show where the VMs would run if a host died now
    #[command(after_help = "Example:\n  plasmavmc whatif --lose h1")]
    Whatif {
        /// The host, by id or name
        #[arg(long, value_name = "HOST")]
        lose: String,
    },
    /// Read the store of the cluster, for troubleshooting only
    #[command(subcommand, after_help = "Example:\n  plasmavmc kv list /vms/ --keys-only")]
    Kv(KvCommand),
    /// Check this machine and the connection to the cluster
    #[command(after_help = "Examples:\n  plasmavmc doctor\n  sudo plasmavmc doctor --dir /var/lib/plasmavmc")]
    Doctor(DoctorArgs),
    /// Collect what a supporter needs to see, without secrets, in one .tar
    #[command(after_help = "Example:\n  plasmavmc support-bundle --to /tmp/plasmavmc-support.tar")]
    SupportBundle(BundleArgs),
    /// Completions for a shell
    #[command(after_help = "Example:\n  plasmavmc completions bash > /etc/bash_completion.d/plasmavmc")]
    Completions { shell: clap_complete::Shell },
    /// Manual pages
    #[command(after_help = "Example:\n  plasmavmc man /usr/local/share/man/man1")]
    Man {
        /// Directory to write them to; created if it does not exist
        dir: PathBuf,
    },
}

impl Command {
    /// Whether it concerns the host that it runs on, and not the cluster that the user is logged in to.
    pub fn is_about_this_host(&self) -> bool {
        matches!(
            self,
            Command::Cluster(ClusterCommand::Init | ClusterCommand::Join { .. })
                | Command::Host(HostCommand::PrepareShutdown { this_host: true, .. })
        )
    }
}

#[cfg(test)]
mod tests;
