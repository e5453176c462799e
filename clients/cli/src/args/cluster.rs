//! `plasmavmc host`, `plasmavmc pool`, `plasmavmc network` and `plasmavmc cluster`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};

use crate::parse::{integer_parser, parse_duration, parse_host_bridge};

#[derive(Debug, Subcommand)]
pub enum HostCommand {
    /// List hosts
    #[command(visible_alias = "ls", after_help = "Example:\n  plasmavmc host list")]
    List {
        /// Read the contacted server's local state, which can be outdated; works without quorum
        #[arg(long)]
        stale: bool,
    },
    /// Show the state, the capacity and the warnings of a host
    #[command(after_help = "Example:\n  plasmavmc host get h1")]
    Get {
        /// Host name or ID
        #[arg(value_parser = parse_host)]
        host: String,
    },
    /// Show the uptime, processor, kernel, drives, network cards and pending updates of a host
    #[command(after_help = "Example:\n  plasmavmc host details h1")]
    Details {
        /// Host name or ID
        #[arg(value_parser = parse_host)]
        host: String,
    },
    /// Show the CPU, memory, disk and network usage of a host, with averages of up to a year
    #[command(after_help = "Example:\n  plasmavmc host usage h1")]
    Usage {
        /// Host name or ID
        #[arg(value_parser = parse_host)]
        host: String,
    },
    /// Assign hosts to a zone, such as a rack or a room
    ///
    /// The hosts of a zone may fail together. The cluster spreads its voters over the zones, keeps
    /// each replica in another zone than its VM, and prefers different zones for VMs that are kept
    /// apart. A host without a zone counts as a zone of its own.
    #[command(after_help = "Example:\n  plasmavmc host set-zone rack1 h1 h2 h3")]
    SetZone {
        /// Name of the zone, in lower case; an empty name takes the hosts out of their zones
        zone: String,
        /// Host names or IDs
        #[arg(value_parser = parse_host, required = true)]
        hosts: Vec<String>,
    },
    /// Migrate all VMs off a host and stop placing new VMs on it
    ///
    /// Running VMs are live migrated, highest priority first. If any VMs remain, the command lists
    /// them with the reason and fails. The drain continues after Ctrl-C. Run the command again to
    /// retry failed migrations. `plasmavmc host activate` ends the drain.
    #[command(
        after_help = "Examples:\n  plasmavmc host drain h1\n  plasmavmc host drain h1 --maintenance --parallel 4\n  plasmavmc host drain h1 --no-migrate"
    )]
    Drain {
        /// Host name or ID
        #[arg(value_parser = parse_host)]
        host: String,
        /// Put the host in maintenance once it is empty
        #[arg(long)]
        maintenance: bool,
        /// Number of parallel migrations
        #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=16))]
        parallel: u8,
        /// Leave running VMs on the host until they are stopped
        #[arg(long, conflicts_with = "parallel")]
        no_migrate: bool,
    },
    /// Evacuate a host before a shutdown or reboot, and wait until it is empty
    ///
    /// VMs whose disks are already available on another host are live migrated. The others are shut
    /// down, but their desired state remains running: they start on other hosts if possible,
    /// otherwise when this host is back online. A VM that does not shut down in time is killed.
    /// This command does not power off the host. The host returns to service after its next boot,
    /// or with `plasmavmc host activate`.
    ///
    /// The systemd unit plasmavmc-guests runs this command at every host shutdown.
    #[command(
        after_help = "Examples:\n  plasmavmc host prepare-shutdown h1\n  plasmavmc host prepare-shutdown h1 --vms stay --guest-timeout 5min\n  plasmavmc host prepare-shutdown --this-host"
    )]
    PrepareShutdown {
        /// Host name or ID
        #[arg(value_parser = parse_host, required_unless_present = "this_host", conflicts_with = "this_host")]
        host: Option<String>,
        /// Use the host of the contacted server
        #[arg(long)]
        this_host: bool,
        /// Whether VMs move to other hosts or wait for this host to return
        #[arg(long, value_enum, default_value = "move", env = "PLASMAVMC_ON_SHUTDOWN")]
        vms: ShutdownVmPolicy,
        /// Time limit for migrations, after which the remaining VMs are shut down; 0s disables
        /// migration
        #[arg(long, value_name = "TIME", default_value = "60s", value_parser = parse_time_or_zero, env = "PLASMAVMC_MIGRATE_FOR")]
        migrate_for: Duration,
        /// Timeout for guests to shut down, after which their VMs are killed
        #[arg(long, default_value = "90s", value_parser = parse_duration)]
        guest_timeout: Duration,
        /// Do not wait until the host is empty
        #[arg(long)]
        no_wait: bool,
    },
    /// Reboot a host, and return its VMs afterwards
    ///
    /// VMs whose disks are available on another host are live migrated. The others are shut down
    /// until the host is back; drain the host first to keep them running. The operation continues if
    /// this command is interrupted.
    #[command(after_help = "Example:\n  plasmavmc host reboot h1")]
    Reboot(HostPowerArgs),
    /// Evacuate a host and power it off
    ///
    /// VMs whose disks are available on another host are live migrated. The others are shut down
    /// until the host is powered on again.
    #[command(after_help = "Example:\n  plasmavmc host poweroff h1")]
    Poweroff(HostPowerArgs),
    /// Return a host to service after a drain, maintenance or prepare-shutdown
    #[command(after_help = "Example:\n  plasmavmc host activate h1")]
    Activate {
        /// Host name or ID
        #[arg(value_parser = parse_host)]
        host: String,
    },
}

#[derive(Debug, Subcommand)]
pub enum PoolCommand {
    /// List each host's pools and their free space
    #[command(visible_alias = "ls", after_help = "Example:\n  plasmavmc pool list")]
    List {
        /// Read the contacted server's local state, which can be outdated; works without quorum
        #[arg(long)]
        stale: bool,
    },
    /// Add a pool on all hosts, or on some
    ///
    /// A pool is a directory, an NFS export that the hosts mount, or a pool of an existing Ceph.
    /// The hosts offer it within seconds, without a restart. A host that cannot use it says why,
    /// and keeps trying. An export or a Ceph pool that no host can use is refused.
    #[command(
        visible_alias = "create",
        after_help = "Examples:\n  plasmavmc pool add ssd --path /mnt/ssd/vms\n  plasmavmc pool add bulk --path /mnt/hdd/vms --host h1 --host h2\n  plasmavmc pool add nas --nfs 192.168.1.9:/volume1/vms\n  plasmavmc pool add fast --ceph vms --monitors 10.0.0.1,10.0.0.2,10.0.0.3 --keyring plasmavmc.keyring"
    )]
    Add(AddPool),
    /// Change the monitors, the user or the key of a Ceph pool
    ///
    /// The hosts use the new settings within seconds. A running VM keeps the old ones until it is
    /// restarted or migrated, so revoke the old key in Ceph only after that.
    #[command(
        after_help = "Examples:\n  plasmavmc pool update fast --keyring new.keyring\n  plasmavmc pool update fast --monitors 10.0.0.2,10.0.0.3,10.0.0.4"
    )]
    Update {
        /// Pool name
        name: String,
        /// IP addresses of all of Ceph's monitors, separated by commas
        #[arg(
            long,
            value_name = "ADDRESS",
            value_delimiter = ',',
            required_unless_present = "keyring"
        )]
        monitors: Vec<String>,
        /// Keyring with one Ceph user that has `profile rbd`, as `ceph auth get` prints it
        #[arg(long, value_name = "FILE")]
        keyring: Option<std::path::PathBuf>,
    },
    /// Remove a pool that holds no volumes; its storage is not erased
    #[command(visible_aliases = ["rm", "delete"], after_help = "Example:\n  plasmavmc pool remove fast")]
    Remove {
        name: String,
        /// Also if one of its hosts is offline or cannot read it, so that volumes may be left in it
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, clap::Args)]
pub struct AddPool {
    /// Pool name, such as fast
    pub name: String,
    /// Empty directory on each host, created if its parent exists [default: pools/NAME in the
    /// server's data directory]
    #[arg(long, value_name = "DIR", group = "source")]
    pub path: Option<String>,
    /// You mount the same file system at --path on all hosts
    #[arg(long, requires = "path")]
    pub shared: bool,
    /// NFS export that the hosts mount; needs NFS 4.1 or later
    #[arg(long, value_name = "SERVER:/PATH", group = "source")]
    pub nfs: Option<String>,
    /// Pool in Ceph; the hosts need the packages ceph-common and qemu-block-extra
    #[arg(long, value_name = "POOL", group = "source", requires_all = ["monitors", "keyring"])]
    pub ceph: Option<String>,
    /// IP addresses of Ceph's monitors, separated by commas
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', requires = "ceph")]
    pub monitors: Vec<String>,
    /// Keyring with one Ceph user that has `profile rbd`, as `ceph auth get` prints it
    #[arg(long, value_name = "FILE", requires = "ceph")]
    pub keyring: Option<std::path::PathBuf>,
    /// Only on this host (repeatable) [default: all hosts, also future ones]
    #[arg(long, value_name = "NAME")]
    pub host: Vec<String>,
}

#[derive(Debug, Subcommand)]
pub enum NetworkCommand {
    /// List networks and the hosts that provide them
    #[command(visible_alias = "ls", after_help = "Example:\n  plasmavmc network list")]
    List {
        /// Read the contacted server's local state, which can be outdated; works without quorum
        #[arg(long)]
        stale: bool,
    },
    /// Create a network
    ///
    /// Without --bridge or --vlan, the network is private (NAT): it spans all hosts, and its VMs
    /// can reach your LAN and the internet. Inbound connections require port forwarding (`vm update
    /// --expose`).
    ///
    /// With --bridge, VMs are bridged to the hosts' network. You must create the bridges and
    /// connect them to the physical network. VMs in this network run only on hosts that have the
    /// bridge, unless --direct is specified.
    ///
    /// With --vlan, VMs are connected to a VLAN of the hosts' network, and the hosts are configured
    /// automatically. The switch must deliver the tagged frames of this VLAN to the hosts.
    #[command(
        after_help = "Examples:\n  plasmavmc network create blue\n  plasmavmc network create blue --subnet 10.1.0.0/16 --isolated\n  plasmavmc network create lan --bridge br0 --direct\n  plasmavmc network create lan --bridge br0 --at h3=vmbr0\n  plasmavmc network create iot --vlan 30",
        group(clap::ArgGroup::new("lan").args(["bridge", "vlan"]).multiple(true))
    )]
    Create {
        /// Network name, such as lan
        name: String,
        /// Bridge name on all hosts, unless overridden by --at
        #[arg(long, value_name = "BRIDGE")]
        bridge: Option<String>,
        /// Override the bridge name for one host (repeatable)
        #[arg(long, value_name = "HOST=BRIDGE", requires = "lan", value_parser = parse_host_bridge)]
        at: Vec<(String, String)>,
        /// VLAN ID, from 1 to 4094. Uses the network card in the bridge (default: br0) or, if the
        /// bridge does not exist, the card with the default route
        #[arg(
            long,
            value_name = "NUMBER",
            conflicts_with_all = ["direct", "subnet", "isolated"],
            value_parser = integer_parser(1..=4094, 30)
        )]
        vlan: Option<u32>,
        /// On hosts without the bridge, connect VMs directly to the network card; these VMs cannot
        /// communicate with their host
        #[arg(long, requires = "bridge")]
        direct: bool,
        /// Subnet of a private network, such as 10.1.0.0/16 [default: assigned automatically]
        #[arg(long, value_name = "SUBNET", conflicts_with = "bridge")]
        subnet: Option<String>,
        /// Isolate a private network: VMs can reach only each other and their host
        #[arg(long, conflicts_with = "bridge")]
        isolated: bool,
        /// Let the VMs of a private network reach the internet, but not your LAN
        #[arg(long, conflicts_with_all = ["bridge", "vlan", "isolated"])]
        block_lan: bool,
        /// Encrypt a private network between the hosts with WireGuard. They need the package wireguard-tools
        #[arg(long, conflicts_with_all = ["bridge", "vlan"])]
        encrypted: bool,
    },
    /// Change the bridges of a network; running VMs keep the old bridge until they are restarted
    #[command(
        after_help = "Examples:\n  plasmavmc network update lan --bridge br1\n  plasmavmc network update lan --at h3=vmbr0\n  plasmavmc network update lan --at h3="
    )]
    Update {
        name: String,
        /// Bridge name on all hosts that have no override
        #[arg(long, value_name = "BRIDGE", required_unless_present = "at")]
        bridge: Option<String>,
        /// Override the bridge name for one host; HOST= removes the override
        #[arg(long, value_name = "HOST=BRIDGE", value_parser = parse_host_bridge)]
        at: Vec<(String, String)>,
    },
    /// Delete an unused network; manually created bridges are kept
    #[command(after_help = "Example:\n  plasmavmc network delete lan")]
    Delete { name: String },
}

/// What happens to the VMs of a host that is shut down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ShutdownVmPolicy {
    Move,
    Stay,
}

#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Create a cluster on this host
    #[command(after_help = "Example:\n  plasmavmc cluster init")]
    Init,
    /// Add this host to a cluster
    #[command(
        after_help = "Examples:\n  plasmavmc cluster join 3f2a9c.Zk3v...@10.0.0.1:50051\n  plasmavmc cluster join -"
    )]
    Join {
        /// Invitation printed by `plasmavmc cluster token` on a cluster host, or - for standard
        /// input
        invitation: String,
    },
    /// Create a join token and print the command to run on new hosts
    #[command(after_help = "Examples:\n  plasmavmc cluster token\n  plasmavmc cluster token --valid 10m --uses 2 -q")]
    Token(JoinTokenArgs),
    /// Show the cluster status
    #[command(after_help = "Example:\n  plasmavmc cluster status")]
    Status,
    /// List cluster members and their roles
    #[command(after_help = "Example:\n  plasmavmc cluster members")]
    Members,
    /// Show or run the migrations that would balance the hosts
    ///
    /// Hosts are compared by the percentage of memory allocated to VMs. They are balanced if they
    /// differ by less than 10 percentage points, or if no migration would help. VMs are also moved
    /// to their preferred hosts, and never away from them.
    #[command(
        after_help = "Examples:\n  plasmavmc cluster balance\n  plasmavmc cluster balance --apply\n  plasmavmc cluster balance --per-hour 4"
    )]
    Balance {
        /// Migrate the VMs now, one at a time
        #[arg(long)]
        apply: bool,
        /// Enable automatic balancing with at most this many migrations per hour; 0 disables it
        #[arg(long, value_name = "N", conflicts_with = "apply", value_parser = integer_parser(0..=60, 4))]
        per_hour: Option<u32>,
    },
    /// Upgrade all hosts, one at a time, without stopping VMs
    ///
    /// Every host first downloads the package from its signed apt repository, or gets the file that
    /// you specify, and checks it. Each host then installs it,
    /// which restarts the server but not the VMs. The upgrade proceeds to the next host once the
    /// server and guard run the new version, the VMs are in their previous state, and their
    /// replicas are in sync. The command stops at the first error. Run it again to resume: hosts
    /// that already have this package are skipped.
    ///
    /// You can take an upgrade back with --back. If the new version has a higher feature level, its
    /// new features are refused until you run --finish. After that, you cannot go back.
    #[command(
        after_help = "Examples:\n  plasmavmc cluster upgrade\n  plasmavmc cluster upgrade --to 0.10.0 --host h3\n  plasmavmc cluster upgrade plasmavmc_0.10.0_amd64.deb --drain --yes\n  plasmavmc cluster upgrade --back\n  plasmavmc cluster upgrade --finish"
    )]
    Upgrade(UpgradeArgs),
    /// Test the cluster on this hardware: disks, links, replicas, migration, a crash, a backup
    ///
    /// The drill takes a few minutes. It uses small VMs of its own, touches no others, and removes
    /// everything. Each line of the result has a figure and a verdict, and a remedy if it is bad.
    /// The command fails if a check has failed.
    #[command(
        after_help = "Examples:\n  plasmavmc cluster drill\n  plasmavmc cluster drill --pull-the-plug h2\n  plasmavmc cluster drill --last"
    )]
    Drill(DrillArgs),
    /// Reboot all hosts, one at a time, for example for a new kernel
    ///
    /// Each host is rebooted as with `plasmavmc host reboot`. The next one follows once the VMs are
    /// back and their replicas are in sync. The operation stops if a host does not come back within
    /// 15 minutes.
    #[command(after_help = "Example:\n  plasmavmc cluster reboot")]
    Reboot {
        /// Proceed even if a replica is out of sync, or if the cluster loses its quorum
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        options: ShutdownArgs,
    },
    /// Shut down all VMs, and then power off all hosts
    ///
    /// Guests shut down in reverse order of their dependencies. Nothing migrates or fails over. The
    /// VMs that were running start again when you power the hosts on.
    #[command(
        after_help = "Examples:\n  plasmavmc cluster shutdown\n  plasmavmc cluster shutdown --yes --guest-timeout 45s"
    )]
    Shutdown(ShutdownArgs),
    /// Remove an empty host from the cluster
    #[command(
        after_help = "Examples:\n  plasmavmc cluster remove h3\n  plasmavmc cluster remove h3 --dead\n  plasmavmc cluster remove h3 --stolen"
    )]
    Remove(RemoveHostArgs),
    /// Rotate the cluster's CA key on all hosts, without downtime
    ///
    /// Removed hosts can no longer use the old key. All hosts must be online. Remote users need a
    /// new invitation afterwards. If the command is interrupted, run it again.
    #[command(after_help = "Examples:\n  plasmavmc cluster rotate-ca\n  plasmavmc cluster rotate-ca --stolen")]
    RotateCa {
        /// Somebody else may have the old key: also end the invitations, API tokens, passwords and
        /// TOTP secrets of all users. Run this as root on a host
        #[arg(long)]
        stolen: bool,
        /// Do not ask for confirmation. Without a terminal, the command goes ahead without asking
        #[arg(short, long)]
        yes: bool,
    },
    /// Change the timeouts after which an unreachable host freezes its HA VMs and is fenced
    #[command(
        after_help = "Timings that you do not specify are unchanged. No VM is frozen or moved by the \
             change itself.\n\n\
             Examples:\n  \
             plasmavmc cluster set-timings --failover-after 8s\n  \
             plasmavmc cluster set-timings --scale 4\n  \
             plasmavmc cluster set-timings --heartbeat 500ms --freeze-after 2500ms \
             --failover-after 4s"
    )]
    SetTimings(TimingsArgs),
    /// Show or change the default SSH keys for new VMs
    #[command(
        after_help = "Existing VMs keep their keys.\n\nExamples:\n  plasmavmc cluster ssh-keys\n  plasmavmc cluster ssh-keys --add ~/.ssh/id_ed25519.pub\n  plasmavmc cluster ssh-keys --remove me@home"
    )]
    SshKeys(SshKeysArgs),
    /// Back up the cluster state, excluding VM disks
    ///
    /// `plasmavmc-server recover` creates a new cluster from this backup. Store the file securely:
    /// it contains the full configuration of all VMs, including passwords.
    #[command(after_help = "Example:\n  plasmavmc cluster backup /srv/backup/cluster.plasmavmc")]
    Backup {
        /// Output file; an existing file is replaced only once the backup is complete
        file: PathBuf,
    },
}

#[derive(Debug, Args)]
pub struct HostPowerArgs {
    /// Host name or ID
    #[arg(value_parser = parse_host)]
    pub host: String,
    /// Proceed even if a replica is out of sync, or if the cluster loses its quorum
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub options: ShutdownArgs,
}

#[derive(Debug, Args)]
pub struct ShutdownArgs {
    /// Timeout for guests to shut down, after which their VMs are killed
    #[arg(long, value_name = "TIME", default_value = "90s", value_parser = parse_duration)]
    pub guest_timeout: Duration,
    /// Do not ask for confirmation. Without a terminal, the command goes ahead without asking
    #[arg(short, long)]
    pub yes: bool,
    #[command(flatten)]
    pub wait: super::WaitArgs,
}

#[derive(Debug, Args)]
pub struct DrillArgs {
    /// Test a real failover instead: you cut the power of this host when the drill tells you
    #[arg(long, value_name = "HOST")]
    pub pull_the_plug: Option<String>,
    /// Migrate the VMs that run on that host first. Otherwise they crash with it
    #[arg(long, requires = "pull_the_plug")]
    pub move_vms: bool,
    /// How long to wait for the plug to be pulled, and again for the host to come back
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_duration, requires = "pull_the_plug")]
    pub patience: Duration,
    /// Do not ask for confirmation
    #[arg(long, short)]
    pub yes: bool,
    /// Show the result of the last drill, or follow it if it still runs
    #[arg(long, conflicts_with = "pull_the_plug")]
    pub last: bool,
    #[command(flatten)]
    pub wait: super::WaitArgs,
}

#[derive(Debug, Args)]
pub struct UpgradeArgs {
    /// Debian package to install instead, on hosts with the setting allow_unsigned_upgrade
    pub file: Option<PathBuf>,
    /// Version to install from the apt repository [default: the newest]
    #[arg(long, value_name = "VERSION", conflicts_with = "file")]
    pub to: Option<String>,
    /// Take the last upgrade back. With --to or a file, install that older version instead
    #[arg(long)]
    pub back: bool,
    /// Install nothing, and raise the feature level if the hosts have a higher one: then new features work, and you cannot go back
    #[arg(long, conflicts_with_all = ["file", "to", "back", "hosts", "drain", "force"])]
    pub finish: bool,
    /// Upgrade only this host, as a trial or while another host is offline (repeatable)
    #[arg(long = "host", value_name = "HOST", value_parser = parse_host)]
    pub hosts: Vec<String>,
    /// Drain each host first and migrate its VMs back afterwards. Slower, but the VMs do not depend
    /// on a quick server restart
    #[arg(long)]
    pub drain: bool,
    /// Upgrade a host even if a replica is out of sync, or if quorum is lost while its server
    /// restarts
    #[arg(long)]
    pub force: bool,
    /// Do not ask for confirmation. Required without a terminal
    #[arg(short, long)]
    pub yes: bool,
}

#[derive(Debug, Args)]
pub struct SshKeysArgs {
    /// Add a public key or a file of keys; - reads standard input (repeatable)
    #[arg(long, value_name = "KEY|FILE")]
    pub add: Vec<String>,
    /// Remove a key, specified as listed or by its comment (repeatable)
    #[arg(long, value_name = "KEY|COMMENT")]
    pub remove: Vec<String>,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub struct TimingsArgs {
    /// Set all timings, including the store's, to this multiple of their defaults; for slow disks
    /// and low-end hardware
    #[arg(long, value_name = "N", value_parser = integer_parser(1..=10_u32, 4), conflicts_with_all = ["heartbeat", "freeze_after", "failover_after"])]
    pub scale: Option<u32>,
    /// Interval between host heartbeats
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub heartbeat: Option<Duration>,
    /// Time after the last heartbeat until a host freezes its HA VMs: at least two heartbeats and
    /// 1.5 s
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub freeze_after: Option<Duration>,
    /// Time without a heartbeat until a host is fenced: at least 1.25 times freeze-after, and at
    /// least freeze-after plus 1 s
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub failover_after: Option<Duration>,
}

#[derive(Debug, Args)]
pub struct JoinTokenArgs {
    /// Token lifetime
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "1h")]
    pub valid: Duration,
    /// Number of hosts that can join with the token
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = integer_parser(1..=u32::MAX, 2))]
    pub uses: u32,
}

#[derive(Debug, Args)]
pub struct RemoveHostArgs {
    /// Host name or ID
    #[arg(value_parser = parse_host)]
    pub host: String,
    /// Remove an unreachable host, confirming that it is permanently powered off
    #[arg(long)]
    pub dead: bool,
    /// Like --dead, for a host whose disk could be compromised: also rotate the cluster's CA key
    /// and end all secrets of users, as rotate-ca --stolen does. Run this as root on a host
    #[arg(long)]
    pub stolen: bool,
    /// Do not ask for confirmation. Without a terminal, the command goes ahead without asking
    #[arg(short, long)]
    pub yes: bool,
}

fn parse_time_or_zero(text: &str) -> Result<Duration, String> {
    match text {
        "0" | "0s" => Ok(Duration::ZERO),
        _ => parse_duration(text),
    }
}

pub(super) fn parse_host(text: &str) -> Result<String, String> {
    if text.trim().is_empty() {
        Err("expected a host name or ID".to_owned())
    } else {
        Ok(text.to_owned())
    }
}
