//! Every setting, declared once: its flag, its type, its default and its help.
//!
//! The rest follows from the flag. `--run-dir` is also the variable `PLASMAVMC_RUN_DIR` and, because it is declared
//! under the heading `[vms]`, `run_dir` in that section of server.toml. A flag without such a heading cannot be set in
//! the file.

use std::net::IpAddr;
use std::num::{NonZeroU32, NonZeroU64};
use std::path::PathBuf;

use chainfire::transport::Address as Listen;
use clap::builder::ValueParser;
use clap::{Arg, CommandFactory, Subcommand, ValueHint, value_parser};
use plasmavmc_guard::wire::Owner;
use plasmavmc_identity::Invitation;
use plasmavmc_kvm::accel::Wanted;
use plasmavmc_types::{Address, CardName, HostName, InstanceNonce, PoolName};

use super::name::CalledName;
use super::owner;

/// Runs virtual machines on this host, as one of a cluster whose hosts watch each other.
#[derive(Debug, clap::Parser)]
#[command(name = "plasmavmc-server", version, after_long_help = LESSON)]
pub struct Settings {
    /// Settings file [default: server.toml in --dir, else /etc/plasmavmc/server.toml, if there is one]
    #[arg(long, value_name = "FILE", global = true)]
    config: Option<PathBuf>,
    /// Found a new cluster of this host, if it belongs to none
    #[arg(long, conflicts_with = "join")]
    pub init: bool,
    /// Join a cluster, if this host belongs to none: the line that `plasmavmc cluster token` printed on a host of it
    #[arg(long, value_name = "INVITATION", hide_env_values = true)]
    pub join: Option<Invitation>,
    /// Check the settings, say what is wrong with them, and end
    #[arg(long)]
    pub check_config: bool,

    #[command(flatten, next_help_heading = "[server]")]
    pub server: ServerSettings,
    #[command(flatten, next_help_heading = "[vms]")]
    pub vms: VmSettings,
    #[command(flatten, next_help_heading = "[files]")]
    pub files: FileSettings,
    #[command(flatten, next_help_heading = "[log]")]
    pub log: LogSettings,
}

#[derive(Debug, clap::Args)]
pub struct ServerSettings {
    /// Keep everything in this one directory, and need no other: several servers then fit on one machine. In the
    /// settings file, only what must survive a reboot is kept there [default: /var/lib/plasmavmc]
    #[arg(long, global = true)]
    pub dir: Option<PathBuf>,
    /// What this host is called in the cluster [default: its host name]
    #[arg(long)]
    pub name: Option<HostName>,
    /// Where clients call, and at which address exposed ports of VMs are open. 0.0.0.0 means all addresses of this
    /// host. Connections from other machines are encrypted, and people have to log in
    #[arg(long, value_name = "HOST:PORT", default_value = "0.0.0.0:50051")]
    pub listen: Listen,
    /// Where the other servers call. Only hosts of the same cluster can connect
    #[arg(long, value_name = "HOST:PORT", default_value = "0.0.0.0:50052", value_parser = with_port)]
    pub cluster_listen: Listen,
    /// Where clients reach this server [default: where it listens; if that is everywhere, the address from which it
    /// has joined its cluster, or that of the default route]
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise: Option<Address>,
    /// Where the other servers reach this one [default: likewise]
    #[arg(long, value_name = "HOST:PORT")]
    pub cluster_advertise: Option<Address>,
    /// The address of this host at which it receives the writes to replicas of disks, on ports that the kernel chooses
    /// [default: that of --cluster-advertise]
    #[arg(long, value_name = "ADDRESS")]
    pub storage_address: Option<IpAddr>,
    /// How many MiB per second this host sends at most for each disk whose replica it brings up to date [default: no
    /// limit]
    #[arg(long, value_name = "MIB")]
    pub resync_mb: Option<NonZeroU64>,
    /// While guests on this host use their disks, a backup reads for only this part of the time. With 100, it never
    /// pauses [default: 5]
    #[arg(long, value_name = "PERCENT")]
    pub backup_percent: Option<NonZeroU32>,
    /// More names that clients call this server by: of a proxy, or in a domain of your own. It answers by address, by
    /// its host name and by names of private networks, such as pve1.lan; under any other name a web page could call it
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub names: Vec<CalledName>,
    /// Be a witness, if it belongs to no cluster yet: it votes and can lead, and runs no VMs, so that two hosts can
    /// lose one and go on. It needs no QEMU: --join INVITATION --witness
    #[arg(long, conflicts_with = "init")]
    pub witness: bool,
    /// Refuse `plasmavmc cluster upgrade`. With it, the admins of the cluster can run any program as root on this host
    #[arg(long)]
    pub no_remote_upgrade: bool,
}

#[derive(Debug, clap::Args)]
pub struct VmSettings {
    /// Directory of what ends with a boot; sockets and logs of VMs are in DIR/vms/ID [default: run in --dir, else
    /// /run/plasmavmc]
    #[arg(long, value_name = "DIR")]
    pub run_dir: Option<PathBuf>,
    /// The QEMU to run [default: qemu-system-x86_64, wherever it is]
    #[arg(long, value_name = "PROGRAM", value_hint = ValueHint::CommandName)]
    pub qemu: Option<PathBuf>,
    /// The guard, which keeps QEMUs while this program restarts [default: plasmavmc-guard beside it]
    #[arg(long, value_name = "PROGRAM", value_hint = ValueHint::CommandName)]
    pub guard: Option<PathBuf>,
    /// The plasmavmc-agent that guests get, so that they report what they use. If this is no file, they get none
    #[arg(
        long,
        value_name = "FILE",
        default_value = "/usr/share/plasmavmc/guest/plasmavmc-agent"
    )]
    pub guest_agent: PathBuf,
    /// auto (a small guest shows whether KVM works), kvm or tcg
    #[arg(long, value_name = "WHICH", default_value = "auto")]
    pub accel: Wanted,
    /// Memory that VMs do not get: it is for this program, the guard and the page cache
    #[arg(long, value_name = "MIB", default_value = "512")]
    pub reserve_memory_mb: u64,
    /// Processors that VMs do not get
    #[arg(long, value_name = "N", default_value = "0")]
    pub reserve_vcpus: u32,
    /// How many virtual processors one real one carries
    #[arg(long, value_name = "N", default_value = "16", value_parser = value_parser!(u32).range(1..=1000))]
    pub vcpus_per_cpu: u32,
    /// How much of the memory that is not reserved may be promised to VMs
    #[arg(long, value_name = "PERCENT", default_value = "100", value_parser = value_parser!(u32).range(1..=10_000))]
    pub memory_percent: u32,
    /// User that QEMU runs as, where this program is root. VMs with disks or images do not start with it
    #[arg(long, value_name = "USER", value_parser = owner::find)]
    pub run_as: Option<Owner>,
    /// The cgroup (version 2) below which each VM gets its own
    #[arg(long, value_name = "DIR")]
    pub cgroup: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub struct FileSettings {
    /// Directories of disks, images and kernels that VMs may name by their path
    #[arg(
        long = "allow-files",
        value_name = "DIR",
        value_delimiter = ',',
        default_value = "/srv"
    )]
    pub allow: Vec<PathBuf>,
    /// Images of your own that this host offers besides those of the usual distributions: [[image]] tables with name,
    /// title, url, sha256, user and format
    #[arg(long, value_name = "FILE")]
    pub images: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub struct LogSettings {
    /// What to log: error, warn, info, debug, trace, or such a level for each part
    #[arg(long = "log", default_value = DEFAULT_FILTER, value_parser = log_filter)]
    pub filter: String,
    /// Log JSON, one object a line
    #[arg(long = "log-json")]
    pub json: bool,
}

/// A directory for disks. It is declared like the others, but can only stand in the file: once for each pool.
#[derive(Debug, clap::Args)]
pub struct PoolSettings {
    #[arg(long)]
    pub name: PoolName,
    #[arg(long, default_value = "dir")]
    pub kind: PoolKind,
    #[arg(long)]
    pub path: PathBuf,
}

/// What kind of storage a pool is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum PoolKind {
    /// A directory of this host.
    Dir,
    /// The same directory on every host that has the pool.
    Shared,
}

// What is done instead of running a server. As a doc comment, this would be the first line of the program's help.
#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Continue with this one member as a new cluster, if the majority of the old one is lost permanently
    #[command(after_help = RECOVER_LESSON)]
    Recover(RecoverFlags),
    /// Kill all VMs of this host at once, as the last step before it is switched off
    #[command(after_help = END_LESSON)]
    EndVms,
    /// Confirm that this machine replaces an earlier one, which is off, as the same host
    #[command(after_help = TAKE_OVER_LESSON)]
    TakeOver {
        /// The number of the earlier one, from the log of the server
        instance: InstanceNonce,
    },
    /// Put the network card of this host into a bridge, so that this host and its VMs in lan reach each other
    #[command(after_help = BRIDGE_LESSON)]
    SetupBridge {
        /// The network card [default: that of the default route]
        card: Option<CardName>,
        /// Print every command and file, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Undo setup-bridge: the network card gets its addresses back
    RemoveBridge {
        /// Print every command and file, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Started by the two above: undoes their change if there is no contact
    #[command(hide = true)]
    UndoBridge { directory: PathBuf },
}

#[derive(Debug, clap::Args)]
pub struct RecoverFlags {
    /// Begin with what a backup knows (of 'plasmavmc cluster backup'), in a directory that belongs to no cluster
    #[arg(long, value_name = "FILE")]
    pub backup: Option<PathBuf>,
    /// Do it; without this it is only said what would be done
    #[arg(long = "i-accept-that-what-only-the-lost-members-knew-is-lost")]
    pub accept: bool,
}

/// The command line. It accepts settings as plain text: they are checked later, together with those of the file.
pub fn command_line() -> clap::Command {
    Command::augment_subcommands(Settings::command()).mut_args(|arg| {
        let arg = match arg.get_action().takes_values() {
            true => arg.value_parser(ValueParser::os_string()),
            false => arg,
        };
        let variable = variable(&arg);
        // clap needs such names for the lifetime of the program.
        arg.env(&*variable.leak())
    })
}

/// The environment variable that corresponds to the flag.
pub fn variable(arg: &Arg) -> String {
    let flag = arg.get_long().unwrap_or_default();
    format!("PLASMAVMC_{}", flag.to_uppercase().replace('-', "_"))
}

fn with_port(text: &str) -> Result<Listen, String> {
    match text.parse::<Listen>() {
        Ok(address) if address.port() == 0 => {
            Err("port 0 would be another port at every start, and the cluster knows this server by it".to_owned())
        }
        parsed => parsed.map_err(|error| error.to_string()),
    }
}

fn log_filter(text: &str) -> Result<String, tracing_subscriber::filter::ParseError> {
    tracing_subscriber::EnvFilter::try_new(text).map(|_| text.to_owned())
}

/// Messages of the libraries below the store are logged only on request.
const DEFAULT_FILTER: &str = "info,openraft=off,chunked_wal=warn,raft_log=warn";

const END_LESSON: &str = "\
The unit plasmavmc-guests does this at every shutdown, after the guests had time to power off. To do it by hand, run \
'plasmavmc host prepare-shutdown --this-host' first. Otherwise, a running server starts the VMs again:

  plasmavmc-server end-vms --dir ~/vms";

const TAKE_OVER_LESSON: &str = "\
A server recognises its host after a reboot by the board and the network cards. If too many of them are new, it starts \
no VMs: this machine may have a copy of the disk, and the original may still run the same VMs. The log then shows this \
command. Make sure that no such machine is on, run the command, and restart the server. VMs and disks stay as they are:

  plasmavmc-server take-over 3f0c9a52-6c1e-4a38-9f5e-0d6b7a1c2e4f
  systemctl restart plasmavmc-server

If the server was started with --dir, add it here, too.";

const BRIDGE_LESSON: &str = "\
Connections of this host stay open, and no VM is stopped. If the gateway or the majority of the cluster does not \
answer, the old network comes back by itself within 4 seconds, even if this command or its terminal is gone. Change \
one host at a time:

  sudo plasmavmc-server setup-bridge --dry-run
  sudo plasmavmc-server setup-bridge";

const RECOVER_LESSON: &str = "\
Its server must be stopped. Start it with the addresses it has always had, in server.toml or as flags before the word:

  plasmavmc-server recover --dir ~/vms
  plasmavmc-server --cluster-advertise 10.0.0.1:50052 recover --backup store.backup --dir ~/vms";

const LESSON: &str = "\
A first cluster, on one machine, without root:

  plasmavmc-server --dir ~/vms --init
  plasmavmc vm create test-vm --vcpus 1 --memory 512M
  plasmavmc vm list

Any gRPC client works as well, and needs no .proto file:

  grpcurl -plaintext -d '{\"name\":\"test-vm\",\"vcpus\":1,\"memory_mb\":512}' \\
      localhost:50051 plasmavmc.VmService/CreateVm

A second host joins with an invitation, one line that a host of the cluster prints:

  plasmavmc cluster token                       (on the first host)
  plasmavmc-server --join INVITATION            (on the second host)

Two hosts need a third vote, or losing one stops both. Any small machine gives it, without QEMU:

  plasmavmc-server --witness --join INVITATION

A server that belongs to a cluster goes on with it: --init and --join are then ignored, so that the same
command line can start it every time. Every flag can also be given as the variable shown with it. Those under a
heading in brackets can stand in that section of the settings file, with _ for -. Flags count more than variables,
and those more than the file:

  [server]
  cluster_listen = \"0.0.0.0:50052\"

  [files]
  allow = [\"/srv\"]              # --allow-files

  [log]
  filter = \"info\"               # --log
  json = false                  # --log-json

  [[pool]]
  name = \"default\"
  kind = \"dir\"                  # or \"shared\": the same directory on every host
  path = \"/var/lib/plasmavmc/pools/default\"

Killing or restarting this program stops no VM: they run on, and are found again.";
