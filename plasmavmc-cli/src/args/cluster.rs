//! `plasmavmc host`, `plasmavmc pool`, `plasmavmc network` and `plasmavmc cluster`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};

use crate::parse::{parse_bridge_at, parse_duration, whole_number};

#[derive(Debug, Subcommand)]
pub enum HostCommand {
    /// Show all hosts
    #[command(visible_alias = "ls", after_help = "Example:\n  plasmavmc host list")]
    List {
        /// Show what the contacted server knows, even if it is cut off from the cluster
        #[arg(long)]
        stale: bool,
    },
    /// Show one host
    #[command(after_help = "Example:\n  plasmavmc host get h1")]
    Get {
        /// By id or name
        #[arg(value_parser = parse_host)]
        host: String,
    },
    /// Move all VMs to other hosts, and place no new ones here
    ///
    /// Running VMs are migrated live, those with the highest priority first. The command says which ones stay and why, and
    /// fails if there are any. The cluster does the work, also after Ctrl-C. Run it again to retry migrations that have
    /// failed. `plasmavmc host activate` ends the drain.
    #[command(
        after_help = "Examples:\n  plasmavmc host drain h1\n  plasmavmc host drain h1 --maintenance --parallel 4\n  plasmavmc host drain h1 --no-migrate"
    )]
    Drain {
        /// By id or name
        #[arg(value_parser = parse_host)]
        host: String,
        /// Stay in maintenance once it is empty
        #[arg(long)]
        maintenance: bool,
        /// Migrate so many VMs at a time
        #[arg(long, value_name = "N", default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=16))]
        parallel: u8,
        /// Leave running VMs here until they are stopped
        #[arg(long, conflicts_with = "parallel")]
        no_migrate: bool,
    },
    /// Empty a host before a shutdown or reboot, and wait until it is empty
    ///
    /// VMs whose disks another host has already are migrated live. The others power off; their desired state stays "on".
    /// They start on other hosts if they fit there, otherwise when this host is back. A VM that does not power off in time
    /// is killed. This command does not switch the machine off. The preparation ends when the host has booted again, or
    /// with `plasmavmc host activate`.
    ///
    /// The unit plasmavmc-guests runs this at every shutdown of a host.
    #[command(
        after_help = "Examples:\n  plasmavmc host prepare-shutdown h1\n  plasmavmc host prepare-shutdown h1 --vms stay --within 5min\n  plasmavmc host prepare-shutdown --this-host"
    )]
    PrepareShutdown {
        /// By id or name
        #[arg(value_parser = parse_host, required_unless_present = "this_host", conflicts_with = "this_host")]
        host: Option<String>,
        /// The host of the contacted server
        #[arg(long)]
        this_host: bool,
        /// Whether its VMs go to other hosts, or wait for this one
        #[arg(long, value_enum, default_value = "move", env = "PLASMAVMC_ON_SHUTDOWN")]
        vms: LeavingVms,
        /// How long VMs may migrate at most, before the remaining ones power off; 0s: none migrates
        #[arg(long, value_name = "TIME", default_value = "60s", value_parser = parse_time_or_zero, env = "PLASMAVMC_MIGRATE_FOR")]
        migrate_for: Duration,
        /// How long guests may take to power off
        #[arg(long, default_value = "90s", value_parser = parse_duration)]
        within: Duration,
        /// Do not wait until no VM is left
        #[arg(long)]
        no_wait: bool,
    },
    /// Place VMs here again, also after its shutdown was prepared
    #[command(after_help = "Example:\n  plasmavmc host activate h1")]
    Activate {
        /// By id or name
        #[arg(value_parser = parse_host)]
        host: String,
    },
}

#[derive(Debug, Subcommand)]
pub enum PoolCommand {
    /// Show the pools of each host and their free space
    #[command(visible_alias = "ls", after_help = "Example:\n  plasmavmc pool list")]
    List {
        /// Show what the contacted server knows, even if it is cut off from the cluster
        #[arg(long)]
        stale: bool,
    },
}

#[derive(Debug, Subcommand)]
pub enum NetworkCommand {
    /// Show all networks, and the hosts that connect VMs to them
    #[command(visible_alias = "ls", after_help = "Example:\n  plasmavmc network list")]
    List {
        /// Show what the contacted server knows, even if it is cut off from the cluster
        #[arg(long)]
        stale: bool,
    },
    /// Create a network that VMs connect to by this name
    ///
    /// Without --bridge and --vlan, it is private: it spans all hosts, and its VMs reach your network and the internet.
    /// Nobody outside can connect to them, except to ports that `vm update --expose` opens.
    ///
    /// With --bridge, VMs are connected to the network of the hosts. The administrator of the hosts creates the bridges
    /// and connects them outside of the hosts. A VM that uses the network runs only on hosts that have its bridge, or
    /// with --direct, also on others.
    ///
    /// With --vlan, VMs are in a VLAN of the network of the hosts, and the hosts make what it needs. The switch must
    /// send them the tagged frames of this VLAN.
    #[command(
        after_help = "Examples:\n  plasmavmc network create blue\n  plasmavmc network create blue --subnet 10.1.0.0/16 --isolated\n  plasmavmc network create lan --bridge br0 --direct\n  plasmavmc network create lan --bridge br0 --at h3=vmbr0\n  plasmavmc network create iot --vlan 30",
        group(clap::ArgGroup::new("lan").args(["bridge", "vlan"]).multiple(true))
    )]
    Create {
        /// For example lan
        name: String,
        /// The bridge on every host without an --at
        #[arg(long, value_name = "BRIDGE")]
        bridge: Option<String>,
        /// The bridge on one host, if its name differs there; may be given more than once
        #[arg(long, value_name = "HOST=BRIDGE", requires = "lan", value_parser = parse_bridge_at)]
        at: Vec<(String, String)>,
        /// The number of a VLAN, from 1 to 4094. It is on the network card in the bridge (br0 if not given), or without
        /// the bridge, on the card of the default route
        #[arg(
            long,
            value_name = "NUMBER",
            conflicts_with_all = ["direct", "subnet", "isolated"],
            value_parser = whole_number(1..=4094, 30)
        )]
        vlan: Option<u32>,
        /// Connect VMs on hosts without the bridge directly to the network card; such a VM and its host do not see each
        /// other
        #[arg(long, requires = "bridge")]
        direct: bool,
        /// The addresses of a private network, such as 10.1.0.0/16; the cluster chooses them if not given
        #[arg(long, value_name = "SUBNET", conflicts_with = "bridge")]
        subnet: Option<String>,
        /// Let the VMs of a private network reach only each other and their host
        #[arg(long, conflicts_with = "bridge")]
        isolated: bool,
    },
    /// Change the bridges of a network; running VMs stay on their old bridge until their next start
    #[command(
        after_help = "Examples:\n  plasmavmc network update lan --bridge br1\n  plasmavmc network update lan --at h3=vmbr0\n  plasmavmc network update lan --at h3="
    )]
    Update {
        name: String,
        /// The bridge on every host without one of its own
        #[arg(long, value_name = "BRIDGE", required_unless_present = "at")]
        bridge: Option<String>,
        /// The bridge on one host, if its name differs there; an empty value after = removes the exception
        #[arg(long, value_name = "HOST=BRIDGE", value_parser = parse_bridge_at)]
        at: Vec<(String, String)>,
    },
    /// Delete a network that no VM uses; bridges that people made stay
    #[command(after_help = "Example:\n  plasmavmc network delete lan")]
    Delete { name: String },
}

/// What happens to the VMs of a host that is shut down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum LeavingVms {
    Move,
    Stay,
}

#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Create a cluster with this host as its first
    #[command(after_help = "Example:\n  plasmavmc cluster init")]
    Init,
    /// Add this host to a cluster
    #[command(
        after_help = "Examples:\n  plasmavmc cluster join 3f2a9c.Zk3v...@10.0.0.1:50051\n  plasmavmc cluster join -"
    )]
    Join {
        /// The line that `plasmavmc cluster token` printed on a host of the cluster; - reads it from standard input
        invitation: String,
    },
    /// Print the command by which new hosts join
    #[command(after_help = "Examples:\n  plasmavmc cluster token\n  plasmavmc cluster token --valid 10m --uses 2 -q")]
    Token(TokenArgs),
    /// Show the state of the cluster
    #[command(after_help = "Example:\n  plasmavmc cluster status")]
    Status,
    /// Show the members and their roles
    #[command(after_help = "Example:\n  plasmavmc cluster members")]
    Members,
    /// Show which migrations would even out the hosts, and carry them out
    ///
    /// Hosts are compared by the share of their memory that is promised to VMs. They are balanced if these shares differ
    /// by less than 10 points, or if no move would help. VMs also go to the hosts that they prefer, and never away from
    /// them.
    #[command(
        after_help = "Examples:\n  plasmavmc cluster balance\n  plasmavmc cluster balance --apply\n  plasmavmc cluster balance --per-hour 4"
    )]
    Balance {
        /// Migrate the VMs now, one after the other
        #[arg(long)]
        apply: bool,
        /// From now on, let the cluster migrate up to so many VMs in an hour by itself; 0 ends that
        #[arg(long, value_name = "N", conflicts_with = "apply", value_parser = whole_number(0..=60, 4))]
        per_hour: Option<u32>,
    },
    /// Install a new package on all hosts, one after the other, while the VMs run
    ///
    /// First, every host gets the file, and checks that it could install it. Then each one installs it, which restarts its
    /// server and none of its VMs. The next one follows when its server and its guard run the new programs, its VMs are
    /// as before, and their replicas are in sync. At the first problem, the command stops. Run it again to go on: hosts
    /// that have this package are left alone.
    #[command(
        after_help = "Examples:\n  plasmavmc cluster upgrade plasmavmc_0.2.0_amd64.deb\n  plasmavmc cluster upgrade plasmavmc_0.2.0_amd64.deb --host h3\n  plasmavmc cluster upgrade plasmavmc_0.2.0_amd64.deb --drain --yes"
    )]
    Upgrade(UpgradeArgs),
    /// Remove a host that runs nothing
    #[command(
        after_help = "Examples:\n  plasmavmc cluster remove h3\n  plasmavmc cluster remove h3 --dead\n  plasmavmc cluster remove h3 --stolen"
    )]
    Remove(RemoveArgs),
    /// Replace the key of the cluster on all hosts, while everything runs
    ///
    /// Hosts that were removed cannot use the old key any more. All hosts have to run. Users outside of the hosts need a
    /// new invitation afterwards. If it is interrupted, run it again.
    #[command(after_help = "Example:\n  plasmavmc cluster rotate-ca")]
    RotateCa {
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// Change how soon a silent host freezes its VMs and is fenced
    #[command(
        after_help = "What is not given stays as it is. No VM is frozen or moved by the change itself.\n\nExamples:\n  \
                      plasmavmc cluster set-timings --failover-after 8s\n  \
                      plasmavmc cluster set-timings --scale 4\n  \
                      plasmavmc cluster set-timings --heartbeat 500ms --freeze-after 2500ms --failover-after 4s"
    )]
    SetTimings(TimingsArgs),
    /// Show or change the SSH keys that new VMs get if none are given for them
    #[command(
        after_help = "Existing VMs keep their keys.\n\nExamples:\n  plasmavmc cluster ssh-keys\n  plasmavmc cluster ssh-keys --add ~/.ssh/id_ed25519.pub\n  plasmavmc cluster ssh-keys --remove me@home"
    )]
    SshKeys(SshKeysArgs),
    /// Save everything that the cluster has stored, except for the disks of VMs
    ///
    /// `plasmavmc-server recover` makes a new cluster from it. Keep it safe: it contains everything that VMs were created
    /// with, also their passwords.
    #[command(after_help = "Example:\n  plasmavmc cluster backup /srv/backup/cluster.plasmavmc")]
    Backup {
        /// Replaced only by a complete backup
        file: PathBuf,
    },
}

#[derive(Debug, Args)]
pub struct UpgradeArgs {
    /// The Debian package
    pub file: PathBuf,
    /// Only this host, for a trial or while another one is off; may be given more than once
    #[arg(long = "host", value_name = "HOST", value_parser = parse_host)]
    pub hosts: Vec<String>,
    /// Migrate the VMs of each host away first, and back afterwards. This takes longer, but then they do not depend on a
    /// quick restart of its server
    #[arg(long)]
    pub drain: bool,
    /// Begin with a host although a replica is not in sync, or although the quorum is lost while its server restarts
    #[arg(long)]
    pub force: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
}

#[derive(Debug, Args)]
pub struct SshKeysArgs {
    /// Add a public key, or those in a file; - reads them from standard input; may be given more than once
    #[arg(long, value_name = "KEY|FILE")]
    pub add: Vec<String>,
    /// Remove a key, given as it is shown, or by its comment; may be given more than once
    #[arg(long, value_name = "KEY|COMMENT")]
    pub remove: Vec<String>,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub struct TimingsArgs {
    /// For slow disks and small boards: make every timing this many times its default, those of the store too
    #[arg(long, value_name = "N", value_parser = whole_number(1..=10_u32, 4), conflicts_with_all = ["heartbeat", "freeze_after", "failover_after"])]
    pub scale: Option<u32>,
    /// Time between two heartbeats of a host
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub heartbeat: Option<Duration>,
    /// A host freezes its leased VMs this long after its last heartbeat: at least two heartbeats and 1.5 s
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub freeze_after: Option<Duration>,
    /// The cluster fences a host after this long without a heartbeat: at least 1.25 times freeze-after, and 1 s more
    /// than it
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub failover_after: Option<Duration>,
}

#[derive(Debug, Args)]
pub struct TokenArgs {
    /// How long hosts can join with it
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "1h")]
    pub valid: Duration,
    /// How many hosts can join with it
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = whole_number(1..=u32::MAX, 2))]
    pub uses: u32,
}

#[derive(Debug, Args)]
pub struct RemoveArgs {
    /// By id or name
    #[arg(value_parser = parse_host)]
    pub host: String,
    /// The host is off and will never come back
    #[arg(long)]
    pub dead: bool,
    /// The same, and somebody else may have its disk: also replace the key of the cluster, as rotate-ca does
    #[arg(long)]
    pub stolen: bool,
    /// Do not ask for confirmation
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
        Err("no host is named: give an id or a name".to_owned())
    } else {
        Ok(text.to_owned())
    }
}
