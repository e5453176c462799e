//! Every setting, declared once: its flag, its type, its default and its help.
//!
//! The rest follows from the flag. `--run-dir` is also the variable `PLASMAVMC_RUN_DIR` and, because it is declared
//! under the heading `[vms]`, `run_dir` in that section of server.toml. A flag without such a heading cannot be set in
//! the file.

use std::net::IpAddr;
use std::num::{NonZeroU32, NonZeroU64};
use std::ops::RangeInclusive;
use std::path::PathBuf;

use chainfire::transport::Address as Listen;
use clap::builder::ValueParser;
use clap::{Arg, CommandFactory, Subcommand, ValueHint, value_parser};
use plasmavmc_identity::Invitation;
use plasmavmc_kvm::accel::AccelSetting;
use plasmavmc_types::{Address, HostName, InstanceNonce, InterfaceName, PoolName};

use super::name::ServerAlias;

/// Runs virtual machines on this host as part of a PlasmaVMC cluster.
#[derive(Debug, clap::Parser)]
#[command(name = "plasmavmc-server", version, after_long_help = LONG_HELP)]
pub struct Settings {
    /// Configuration file [default: server.toml in --dir, otherwise /etc/plasmavmc/server.toml, if
    /// it exists]
    #[arg(long, value_name = "FILE", global = true)]
    config: Option<PathBuf>,
    /// Create a new cluster, unless this host is already part of one
    #[arg(long, conflicts_with = "join")]
    pub init: bool,
    /// Join a cluster with an invitation from `plasmavmc cluster token`, unless this host is
    /// already part of one
    #[arg(long, value_name = "INVITATION", hide_env_values = true)]
    pub join: Option<Invitation>,
    /// Validate the configuration, report any errors, and exit
    #[arg(long)]
    pub check_config: bool,

    #[command(flatten, next_help_heading = "[server]")]
    pub server: ServerSettings,
    #[command(flatten, next_help_heading = "[vms]")]
    pub vms: VmSettings,
    #[command(flatten, next_help_heading = "[files]")]
    pub files: FileAccessSettings,
    #[command(flatten, next_help_heading = "[log]")]
    pub log: LogSettings,
}

#[derive(Debug, clap::Args)]
pub struct ServerSettings {
    /// Data directory for all files of this server, so that several servers can run on one host. If
    /// set in the configuration file, it only holds persistent state [default: /var/lib/plasmavmc]
    #[arg(long, global = true)]
    pub dir: Option<PathBuf>,
    /// Name of this host in the cluster [default: the system host name]
    #[arg(long)]
    pub name: Option<HostName>,
    /// Listen address for clients; forwarded VM ports use the same IP address. 0.0.0.0 means all
    /// addresses of this host. Remote connections require TLS and a login
    #[arg(long, value_name = "HOST:PORT", default_value = "0.0.0.0:50051")]
    pub listen: Listen,
    /// Listen address for other servers. Only hosts of the same cluster can connect
    #[arg(long, value_name = "HOST:PORT", default_value = "0.0.0.0:50052", value_parser = parse_fixed_port)]
    pub cluster_listen: Listen,
    /// Second listen address for clients, such as 0.0.0.0:8006. It turns on the part of the Proxmox
    /// API that reads, and starts and stops VMs [default: off]
    #[arg(long, value_name = "HOST:PORT", value_parser = parse_fixed_port)]
    pub proxmox_listen: Option<Listen>,
    /// Address advertised to clients [default: the listen address; if that is a wildcard, the
    /// address from which this host joined its cluster, or that of the default route]
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise: Option<Address>,
    /// Address advertised to other servers [default: chosen as for --advertise]
    #[arg(long, value_name = "HOST:PORT")]
    pub cluster_advertise: Option<Address>,
    /// Address on which this host receives disk replication traffic [default: that of
    /// --cluster-advertise]
    #[arg(long, value_name = "ADDRESS")]
    pub storage_address: Option<IpAddr>,
    /// TCP ports on which this host receives disk replication traffic. Each disk of a replica takes
    /// one, and the last one answers the probes of other hosts
    #[arg(long, value_name = "FIRST-LAST", default_value = "61000-61255", value_parser = parse_port_range)]
    pub replica_ports: RangeInclusive<u16>,
    /// Outgoing bandwidth limit for syncing replicas, in MiB/s for this host [default: no limit]
    #[arg(long, value_name = "MIB")]
    pub resync_mb: Option<NonZeroU64>,
    /// Minimum percentage of time that a backup, scrub or large merge works while it slows guests down.
    /// 100 disables throttling [default: 10]
    #[arg(long, value_name = "PERCENT")]
    pub backup_percent: Option<NonZeroU32>,
    /// Days between scrubs of each replica and image on this host. 0: only on request [default: 30]
    #[arg(long, value_name = "DAYS")]
    pub scrub_days: Option<u32>,
    /// Additional host names that clients use for this server, such as a proxy or a name in your
    /// own domain. IP addresses, the system host name and private names such as pve1.lan are always
    /// accepted; other names are rejected to prevent DNS rebinding
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub names: Vec<ServerAlias>,
    /// Join as a witness, unless this host is already part of a cluster. A witness votes and can be
    /// leader but runs no VMs, so that a two-host cluster survives a host failure. QEMU is not
    /// required: --join INVITATION --witness
    #[arg(long, conflicts_with = "init")]
    pub witness: bool,
    /// Reject `plasmavmc cluster upgrade`, also from the signed apt repository
    #[arg(long)]
    pub no_remote_upgrade: bool,
    /// Accept `plasmavmc cluster upgrade FILE`, which lets cluster admins run any program as root on
    /// this host
    #[arg(long)]
    pub allow_unsigned_upgrade: bool,
    /// Program that reboots or powers off this host, called with `reboot` or `poweroff`. Without it,
    /// `plasmavmc host reboot` and `cluster shutdown` are refused. The systemd unit sets systemctl
    #[arg(long, value_name = "PROGRAM", value_hint = ValueHint::CommandName)]
    pub power_command: Option<PathBuf>,
    /// Directory of the manual, which is served at /docs
    #[arg(long, value_name = "DIR", default_value = "/usr/share/plasmavmc/manual")]
    pub manual: PathBuf,
    /// Program that publishes the TXT record of an ACME DNS-01 challenge, called with `present` or
    /// `cleanup`, the record's name, and its value
    #[arg(long, value_name = "PROGRAM", default_value = "/etc/plasmavmc/acme-dns-hook")]
    pub acme_dns_hook: PathBuf,
}

#[derive(Debug, clap::Args)]
pub struct VmSettings {
    /// Runtime directory, not needed after a reboot; VM sockets and logs are in DIR/vms/ID
    /// [default: run in --dir, else /run/plasmavmc]
    #[arg(long, value_name = "DIR")]
    pub run_dir: Option<PathBuf>,
    /// QEMU executable [default: qemu-system-x86_64, located automatically]
    #[arg(long, value_name = "PROGRAM", value_hint = ValueHint::CommandName)]
    pub qemu: Option<PathBuf>,
    /// Guard executable, which supervises QEMU across server restarts [default: plasmavmc-guard in
    /// the server's directory]
    #[arg(long, value_name = "PROGRAM", value_hint = ValueHint::CommandName)]
    pub guard: Option<PathBuf>,
    /// The plasmavmc-agent executable to install in guests for usage metrics. If this is not a
    /// regular file, no agent is installed
    #[arg(
        long,
        value_name = "FILE",
        default_value = "/usr/share/plasmavmc/guest/plasmavmc-agent"
    )]
    pub guest_agent: PathBuf,
    /// Accelerator: auto (detect KVM with a small test guest), kvm or tcg
    #[arg(long, value_name = "WHICH", default_value = "auto")]
    pub accel: AccelSetting,
    /// Memory reserved for the server, the guard and the page cache, not allocated to VMs
    #[arg(long, value_name = "MIB", default_value = "512")]
    pub reserve_memory_mb: u64,
    /// CPUs reserved for the host, not allocated to VMs
    #[arg(long, value_name = "N", default_value = "0")]
    pub reserve_vcpus: u32,
    /// CPU overcommit ratio: vCPUs per host CPU
    #[arg(long, value_name = "N", default_value = "16", value_parser = value_parser!(u32).range(1..=1000))]
    pub vcpus_per_cpu: u32,
    /// Percentage of unreserved memory that can be allocated to VMs
    #[arg(long, value_name = "PERCENT", default_value = "100", value_parser = value_parser!(u32).range(1..=10_000))]
    pub memory_percent: u32,
    /// Start kernel same-page merging (KSM), which shares equal memory pages between VMs. Guests can
    /// then detect by timing what other guests have in memory
    #[arg(long)]
    pub ksm: bool,
    /// Delegated cgroup (v2) for VMs and their helper processes. The systemd unit sets this
    #[arg(long, value_name = "DIR")]
    pub cgroup: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub struct FileAccessSettings {
    /// Directories from which VMs can use disks, images and kernels by path
    #[arg(
        long = "allow-files",
        value_name = "DIR",
        value_delimiter = ',',
        default_value = "/srv"
    )]
    pub allow: Vec<PathBuf>,
    /// Catalogue of custom images, in addition to the built-in distributions: [[image]] tables with
    /// name, title, url, sha256, user and format
    #[arg(long, value_name = "FILE")]
    pub images: Option<PathBuf>,
}

#[derive(Debug, clap::Args)]
pub struct LogSettings {
    /// Log level: error, warn, info, debug or trace, globally or per module
    #[arg(long = "log", default_value = DEFAULT_LOG_FILTER, value_parser = parse_log_filter)]
    pub filter: String,
    /// Log in JSON format, one object per line
    #[arg(long = "log-json")]
    pub json: bool,
}

/// A directory for disks. Declared like the other settings, but only valid in the configuration
/// file, once per pool.
#[derive(Debug, clap::Args)]
pub struct PoolSettings {
    #[arg(long)]
    pub name: PoolName,
    #[arg(long, default_value = "dir")]
    pub kind: PoolKind,
    #[arg(long)]
    pub path: PathBuf,
}

/// The storage type of a pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum PoolKind {
    /// A local directory on this host.
    Dir,
    /// The same directory on every host that has the pool.
    Shared,
}

// What is done instead of running a server. As a doc comment, this would be the first line of the program's help.
#[derive(Debug, clap::Subcommand)]
pub enum Command {
    /// Create a new cluster from this member after the old cluster has permanently lost its
    /// majority
    #[command(after_help = RECOVER_HELP)]
    Recover(RecoverFlags),
    /// Kill all VMs on this host immediately, as the last step before it powers off
    #[command(after_help = END_VMS_HELP)]
    EndVms,
    /// Confirm that this hardware replaces the host's previous hardware, which is powered off
    #[command(after_help = TAKE_OVER_HELP)]
    TakeOver {
        /// ID of the previous instance, from the server log
        instance: InstanceNonce,
    },
    /// Add this host's network card to a bridge, so that the host and its VMs in lan can reach each
    /// other
    #[command(after_help = BRIDGE_HELP)]
    SetupBridge {
        /// The network card [default: that of the default route]
        card: Option<InterfaceName>,
        /// Print all commands and file changes without applying them
        #[arg(long)]
        dry_run: bool,
    },
    /// Undo setup-bridge and move the addresses back to the network card
    RemoveBridge {
        /// Print all commands and file changes without applying them
        #[arg(long)]
        dry_run: bool,
    },
    /// Started by setup-bridge and remove-bridge: rolls back their change if connectivity is lost
    #[command(hide = true)]
    UndoBridge { directory: PathBuf },
}

#[derive(Debug, clap::Args)]
pub struct RecoverFlags {
    /// Restore a backup created by 'plasmavmc cluster backup' into a data directory that is not
    /// part of a cluster
    #[arg(long, value_name = "FILE")]
    pub backup: Option<PathBuf>,
    /// Perform the recovery; without this flag, only show what would be done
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
        let variable = env_var_name(&arg);
        // clap needs such names for the lifetime of the program.
        arg.env(&*variable.leak())
    })
}

/// The environment variable that corresponds to the flag.
pub fn env_var_name(arg: &Arg) -> String {
    let flag = arg.get_long().unwrap_or_default();
    format!("PLASMAVMC_{}", flag.to_uppercase().replace('-', "_"))
}

fn parse_fixed_port(text: &str) -> Result<Listen, String> {
    match text.parse::<Listen>() {
        Ok(address) if address.port() == 0 => {
            Err("port 0 is not allowed: the cluster requires a fixed port for this server".to_owned())
        }
        parsed => parsed.map_err(|error| error.to_string()),
    }
}

fn parse_port_range(text: &str) -> Result<RangeInclusive<u16>, String> {
    let (first, last) = text.split_once('-').unwrap_or_default();
    match (first.parse::<u16>(), last.parse::<u16>()) {
        (Ok(first), Ok(last)) if 0 < first && first < last => Ok(first..=last),
        _ => Err("expected a range of at least two ports, such as 61000-61255".to_owned()),
    }
}

fn parse_log_filter(text: &str) -> Result<String, tracing_subscriber::filter::ParseError> {
    tracing_subscriber::EnvFilter::try_new(text).map(|_| text.to_owned())
}

/// Messages of the libraries below the store are logged only on request.
const DEFAULT_LOG_FILTER: &str = "info,openraft=off,chunked_wal=warn,raft_log=warn";

const END_VMS_HELP: &str = "\
The unit plasmavmc-guests does this at every shutdown, after the guests had time to power off. To do it manually, run 'plasmavmc host prepare-shutdown --this-host' first. Otherwise, a running server starts the VMs again:

  plasmavmc-server end-vms --dir ~/vms";

const TAKE_OVER_HELP: &str = "\
After a reboot, the server identifies its host by the mainboard and network cards. If too many of them have changed, it starts no VMs: the disk could be a clone, and the original host could still be running the same VMs. The log then shows this command. Make sure that the original is powered off, run the command, and restart the server. VMs and disks are not changed:

  plasmavmc-server take-over 3f0c9a52-6c1e-4a38-9f5e-0d6b7a1c2e4f
  systemctl restart plasmavmc-server

If the server was started with --dir, add it here, too.";

const BRIDGE_HELP: &str = "\
Connections of this host stay open, and no VM is stopped. If the gateway or the majority of the cluster does not respond, the change is rolled back automatically within 4 seconds, even if this command is killed or its terminal is closed. Change one host at a time:

  sudo plasmavmc-server setup-bridge --dry-run
  sudo plasmavmc-server setup-bridge";

const RECOVER_HELP: &str = "\
Stop the server first. Use the same addresses as before, in server.toml or as flags before 'recover':

  plasmavmc-server recover --dir ~/vms
  plasmavmc-server --cluster-advertise 10.0.0.1:50052 recover --backup store.backup --dir ~/vms";

const LONG_HELP: &str = "\
Create a single-host cluster, without root:

  plasmavmc-server --dir ~/vms --init
  plasmavmc vm create test-vm --vcpus 1 --memory 512M
  plasmavmc vm list

Any gRPC client works as well, and needs no .proto file:

  grpcurl -plaintext -d '{\"name\":\"test-vm\",\"vcpus\":1,\"memory_mb\":512}' \\
      localhost:50051 plasmavmc.VmService/CreateVm

Add a second host with an invitation from a host of the cluster:

  plasmavmc cluster token                       (on the first host)
  plasmavmc-server --join INVITATION            (on the second host)

Two hosts need a third vote to survive a host failure. Any small computer can be a witness, without QEMU:

  plasmavmc-server --witness --join INVITATION

Once a server is part of a cluster, --init and --join are ignored, so the same command line works for every
start. Every flag can also be set with the environment variable shown next to it. Flags under a heading in
brackets can be set in that section of the configuration file, with _ instead of -. Flags override variables,
and variables override the file:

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

Killing or restarting the server does not stop VMs: they keep running, and the server reconnects to them.";
