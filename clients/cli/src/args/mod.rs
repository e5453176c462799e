//! The arguments of the command line and their help texts.
//!
//! Every command shows an example that a test parses. A command about a VM requires its name: without it the command
//! fails before it sends anything.

mod access;
mod alert;
mod app;
mod backups;
mod certificate;
mod cluster;
mod convert;
mod devices;
mod environments;
mod guests;
mod images;
mod oidc;
mod patch;
mod spec;
mod tools;
mod vms;
mod volume;

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgAction, Args, Parser, Subcommand, ValueEnum};

use crate::failure::EXIT_STATUSES;
use crate::parse::parse_duration;

pub use access::{QuotaArgs, RoleArg, TokenCommand, UserCommand};
pub use alert::AlertCommand;
pub use app::{AppArgs, AppCommand};
pub use backups::{
    BackupCommand, BackupSelector, EsxiArgs, ImportCommand, ImportFileArgs, ImportedHardwareArgs, ImportedVmArgs,
    PlanArgs, PlanCommand, ProxmoxArgs, ReclaimArgs, RecoveryArgs, RepositoryAccessArgs, RestoreArgs, SftpArgs,
    SnapshotCommand, TakeOverArgs, TargetCommand, UpdateTargetArgs, WatchTargetArgs,
};
pub use certificate::{AcmeArgs, CertificateCommand};
pub use cluster::{
    AddPool, ClusterCommand, DrillArgs, HostCommand, HostPowerArgs, JoinTokenArgs, NetworkCommand, PoolCommand,
    RemoveHostArgs, ShutdownArgs, ShutdownVmPolicy, SshKeysArgs, TimingsArgs, UpgradeArgs,
};
pub use convert::{ConvertArgs, DefinitionKind};
pub use devices::{DEVICE_EXAMPLES, DeviceCommand};
pub use environments::{ApplyArgs, ApplyFilesArgs, DiffArgs, EnvironmentCommand};
pub use guests::GuestCommand;
pub use images::{ImageArgs, ImageCommand, ImportArgs};
pub use oidc::{OidcArgs, OidcCommand};
pub use patch::{PatchArgs, RebootPolicyArg};
pub use spec::{CreateArgs, GuestArgs, HardwareArgs, VmPolicyArgs};
pub use tools::{DoctorArgs, EventsArgs, KvCommand, OpCommand, OpListArgs, ReportArgs};
pub use vms::{
    BootMilestone, CloneArgs, ConsoleArgs, DeleteArgs, GetArgs, ListArgs, MigrateArgs, MilestoneArgs, NewSize,
    PowerArgs, ProxyArgs, RebootArgs, RecoverArgs, RestartArgs, ScreenArgs, SshArgs, StartArgs, StopArgs, UpdateArgs,
    VmActionArgs, VmArg, VmCommand, WaitArgs, WatchArgs,
};
pub use volume::VolumeCommand;

const EXAMPLES: &str = "\
Examples:
  plasmavmc vm create web --image debian-12
  plasmavmc vm ssh web
  plasmavmc vm list
  plasmavmc vm stop web
  plasmavmc --server 10.0.0.1:50051,10.0.0.2:50051 cluster status";

/// Manage virtual machines on a PlasmaVMC cluster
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
    pub global: GlobalArgs,
    #[command(subcommand)]
    pub command: Option<Command>,
}

#[derive(Debug, Clone, Args)]
pub struct GlobalArgs {
    /// Servers to connect to; any server in the cluster works, and the next is tried if one does
    /// not respond
    ///
    /// Defaults to the servers of the cluster that you are logged in to, otherwise the local
    /// server.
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
    /// On a host: directory with the keys that root uses to connect to other hosts
    #[arg(
        long,
        global = true,
        env = "PLASMAVMC_AUTHORITY",
        value_name = "DIR",
        default_value = "/var/lib/plasmavmc/tls",
        help_heading = "Global options"
    )]
    pub authority: PathBuf,
    /// Timeout for the response and for the operation to finish (500ms, 30s, 5m)
    ///
    /// Defaults to 30 seconds for a response, and to the cluster's own time limit for an operation.
    #[arg(long, global = true, value_name = "TIME", value_parser = parse_duration, help_heading = "Global options")]
    pub timeout: Option<Duration>,
    /// Output format
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        value_name = "FORMAT",
        default_value = "table",
        help_heading = "Global options"
    )]
    pub output: OutputFormat,
    /// Disable colored output (same as NO_COLOR)
    #[arg(long, global = true, action = ArgAction::SetTrue, help_heading = "Global options")]
    pub no_color: bool,
    /// Print only the requested data; for VMs, only their IDs
    #[arg(short, long, global = true, action = ArgAction::SetTrue, help_heading = "Global options")]
    pub quiet: bool,
    /// Idempotency key: a change with the same ID is applied only once, so it is safe to retry
    /// [default: random]
    #[arg(long, global = true, value_name = "ID", value_parser = parse_request_id, help_heading = "Global options")]
    pub request_id: Option<String>,
}

fn parse_request_id(text: &str) -> Result<String, String> {
    match text.len() {
        1..=128 => Ok(text.to_owned()),
        length => Err(format!("must be 1 to 128 bytes long, got {length}")),
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    /// Human-readable output
    Table,
    /// A JSON object or list; streaming commands (watch, events) print one object per line
    Json,
    /// Same content as json, in YAML
    Yaml,
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Manage virtual machines
    #[command(subcommand, after_help = "Example:\n  plasmavmc vm list")]
    Vm(VmCommand),
    /// Manage guests through the guest agent
    #[command(subcommand, after_help = "Example:\n  plasmavmc guest status web")]
    Guest(GuestCommand),
    /// Manage hosts
    #[command(subcommand, after_help = "Example:\n  plasmavmc host list")]
    Host(HostCommand),
    /// Manage images
    #[command(subcommand, after_help = "Example:\n  plasmavmc image pull debian-12")]
    Image(ImageCommand),
    /// Manage volumes, the files that store VM disks
    #[command(subcommand, after_help = "Example:\n  plasmavmc volume list")]
    Volume(VolumeCommand),
    /// Back up and restore VMs and the cluster
    #[command(subcommand, after_help = "Example:\n  plasmavmc backup status")]
    Backup(BackupCommand),
    /// Import VMs from other systems
    #[command(
        subcommand,
        after_help = "Examples:\n  plasmavmc import proxmox root@pve1 100\n  plasmavmc import file appliance.ova"
    )]
    Import(ImportCommand),
    /// Manage storage pools
    #[command(subcommand, after_help = "Example:\n  plasmavmc pool list")]
    Pool(PoolCommand),
    /// Manage USB and PCI devices for VMs
    #[command(subcommand, after_help = DEVICE_EXAMPLES)]
    Device(DeviceCommand),
    /// Manage networks
    #[command(subcommand, after_help = "Example:\n  plasmavmc network list")]
    Network(NetworkCommand),
    /// Manage the cluster
    #[command(subcommand, after_help = "Example:\n  plasmavmc cluster status")]
    Cluster(ClusterCommand),
    /// Manage users
    #[command(subcommand, after_help = "Example:\n  plasmavmc user list")]
    User(UserCommand),
    /// Show what `apply` would change; exit status 8 if there are changes
    #[command(after_help = "Examples:\n  plasmavmc diff -f shop.yaml\n  plasmavmc diff -f ./shop --prune")]
    Diff(DiffArgs),
    /// Create or update the images, networks and VMs declared in files
    ///
    /// Shows the planned changes and asks for confirmation. Does nothing if the cluster is already
    /// up to date.
    #[command(
        after_help = "Examples:\n  plasmavmc apply -f shop.yaml\n  plasmavmc apply -f ./shop --prune --yes\n  plasmavmc apply -f shop.yaml --rebuild db"
    )]
    Apply(ApplyFilesArgs),
    /// Export cluster objects as a file for `apply`
    #[command(
        after_help = "Examples:\n  plasmavmc export > cluster.yaml\n  plasmavmc export vm web network backend > web.yaml"
    )]
    Export {
        /// One or more of vm NAME, network NAME or image NAME [default: all objects]
        #[arg(value_name = "KIND NAME")]
        objects: Vec<String>,
    },
    /// Manage environments: groups of objects created by `apply`
    #[command(
        subcommand,
        visible_alias = "env",
        after_help = "Example:\n  plasmavmc environment list"
    )]
    Environment(EnvironmentCommand),
    /// Print the JSON Schema of environment files, for use in editors
    #[command(after_help = "Example:\n  plasmavmc schema > plasmavmc.schema.json")]
    Schema,
    /// Install guest updates, one VM at a time, stopping at the first failure
    #[command(
        after_help = "Examples:\n  plasmavmc patch --dry-run\n  plasmavmc patch web db\n  plasmavmc patch --label env=prod --parallel 2 --reboot=never"
    )]
    Patch(PatchArgs),
    /// Convert VM definitions from other systems into an environment file
    ///
    /// Reports the settings that are changed or dropped.
    #[command(
        after_help = "Examples:\n  plasmavmc convert /etc/pve/qemu-server/100.conf\n  plasmavmc convert 100.conf 101.conf > shop.yaml\n  plasmavmc convert --from json vms.json > shop.yaml"
    )]
    Convert(ConvertArgs),
    /// Run container applications, each in its own VM
    #[command(subcommand, after_help = "Example:\n  plasmavmc app create compose.yaml")]
    App(AppCommand),
    /// Log in to a cluster
    #[command(
        after_help = "Examples:\n  plasmavmc login alice.Zk3v...@10.0.0.1:50051\n  plasmavmc login -\n  plasmavmc login --web"
    )]
    Login {
        /// Invitation printed by `plasmavmc user add`, or - for standard input
        #[arg(required_unless_present = "web")]
        invitation: Option<String>,
        /// Print a single-use login link for the web UI, valid for 15 minutes
        #[arg(long, conflicts_with = "invitation")]
        web: bool,
    },
    /// Manage alerts by email, ntfy and webhook, and the heartbeat to an outside monitor
    #[command(subcommand, after_help = "Example:\n  plasmavmc alert show")]
    Alert(AlertCommand),
    /// Manage the certificate of the web UI
    #[command(subcommand, after_help = "Example:\n  plasmavmc certificate show")]
    Certificate(CertificateCommand),
    /// Manage single sign-on (OpenID Connect) for the web UI
    #[command(subcommand, after_help = "Example:\n  plasmavmc oidc show")]
    Oidc(OidcCommand),
    /// Log out of the cluster
    #[command(after_help = "Example:\n  plasmavmc logout")]
    Logout,
    /// Show the current user and role
    #[command(after_help = "Example:\n  plasmavmc whoami")]
    Whoami,
    /// List, wait for or cancel long-running operations
    #[command(subcommand, after_help = "Example:\n  plasmavmc op list")]
    Op(OpCommand),
    /// Show past events, or follow new ones with -f
    #[command(
        after_help = "Examples:\n  plasmavmc events\n  plasmavmc events -f --vm web\n  plasmavmc events --by alice"
    )]
    Events(EventsArgs),
    /// Show where VMs would run after the failure of a host or a zone
    #[command(after_help = "Examples:\n  plasmavmc whatif --lose h1\n  plasmavmc whatif --lose-zone rack1")]
    #[command(group = clap::ArgGroup::new("lost").required(true))]
    Whatif {
        /// Host name or ID
        #[arg(long, value_name = "HOST", group = "lost")]
        lose: Option<String>,
        /// All hosts of this zone
        #[arg(long, value_name = "ZONE", group = "lost")]
        lose_zone: Option<String>,
    },
    /// Read the cluster's key-value store, for troubleshooting only
    #[command(subcommand, after_help = "Example:\n  plasmavmc kv list /vms/ --keys-only")]
    Kv(KvCommand),
    /// Check this machine and the connection to the cluster
    #[command(after_help = "Examples:\n  plasmavmc doctor\n  sudo plasmavmc doctor --dir /var/lib/plasmavmc")]
    Doctor(DoctorArgs),
    /// Write one file for a bug report, without secrets
    ///
    /// It has the versions, the problems, the VMs, the operations and the decisions of the cluster. For an admin, it also has
    /// the logs and the hardware of all hosts that respond. It shows names and addresses, so read it before you publish it.
    #[command(after_help = "Example:\n  plasmavmc report --to /tmp/plasmavmc-report.tar")]
    Report(ReportArgs),
    /// Generate shell completions
    #[command(after_help = "Example:\n  plasmavmc completions bash > /etc/bash_completion.d/plasmavmc")]
    Completions { shell: clap_complete::Shell },
    /// Generate man pages
    #[command(after_help = "Example:\n  plasmavmc man /usr/local/share/man/man1")]
    Man {
        /// Output directory; created if it does not exist
        dir: PathBuf,
    },
}

impl Command {
    /// Whether it concerns the host that it runs on, and not the cluster that the user is logged in to.
    pub fn targets_local_host(&self) -> bool {
        matches!(
            self,
            Command::Cluster(ClusterCommand::Init | ClusterCommand::Join { .. })
                | Command::Host(HostCommand::PrepareShutdown { this_host: true, .. })
        )
    }
}

#[cfg(test)]
mod tests;
