//! `plasmavmc vm`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use plasmavmc_proto::api::{ExposedPort, Nic};

use super::cluster::parse_host;
use super::spec::parse_host_path;
use super::{CreateArgs, HardwareArgs, VmPolicyArgs};
use crate::parse::{
    DiskArg, RebootCheck, integer_parser, parse_allowed_ports, parse_bandwidth_mb, parse_check, parse_disk,
    parse_duration, parse_exposed_port, parse_image, parse_label, parse_label_change, parse_nic, parse_port,
    parse_size_mb, parse_vm,
};

#[derive(Debug, Subcommand)]
pub enum VmCommand {
    /// Create a VM and start it
    #[command(
        after_help = super::spec::EXAMPLES,
        group(clap::ArgGroup::new("system").args(["image", "isos"]).multiple(true))
    )]
    Create(Box<CreateArgs>),
    /// Clone a running or stopped VM, or one of its snapshots
    ///
    /// Clones get a copy of the disks, new network addresses, new UEFI variables and a new TPM. They
    /// do not inherit deletion protection.
    #[command(
        after_help = "Examples:\n  plasmavmc vm clone web web2\n  plasmavmc vm clone web worker --count 3   worker-1, worker-2 and worker-3"
    )]
    Clone(CloneArgs),
    /// Show details of a VM
    #[command(aliases = ["status", "config"], after_help = "Examples:\n  plasmavmc vm get web\n  plasmavmc vm get 101 -o json")]
    Get(GetArgs),
    /// List VMs
    #[command(
        visible_alias = "ls",
        after_help = "Examples:\n  plasmavmc vm list\n  plasmavmc vm ls --state failed --host h1\n  plasmavmc vm ls --label env=prod"
    )]
    List(ListArgs),
    /// Start one or more VMs, in dependency order
    #[command(
        after_help = "Examples:\n  plasmavmc vm start web\n  plasmavmc vm start web --wait=agent\n  plasmavmc vm start --label app=shop"
    )]
    Start(StartArgs),
    /// Shut down VMs gracefully, or kill them with --force
    #[command(
        alias = "shutdown",
        after_help = "Examples:\n  plasmavmc vm stop web\n  plasmavmc vm stop web --guest-timeout 5m\n  plasmavmc vm stop web --force\n  plasmavmc vm stop --label app=shop"
    )]
    Stop(StopArgs),
    /// Reboot the guest without restarting the QEMU process
    #[command(
        after_help = "Examples:\n  plasmavmc vm reboot web\n  plasmavmc vm reboot web --wait=agent\n  plasmavmc vm reboot db web --check service=ssh"
    )]
    Reboot(RebootArgs),
    /// Stop a VM, start it in a new QEMU process, and wait for the guest agent if it is required
    #[command(
        after_help = "Examples:\n  plasmavmc vm restart web --check port=80\n  plasmavmc vm restart web --force --wait=cloud-init\n  plasmavmc vm restart --label app=shop"
    )]
    Restart(RestartArgs),
    /// Hard reset a VM, like the reset button
    #[command(after_help = "Example:\n  plasmavmc vm reset web")]
    Reset(VmActionArgs),
    /// Pause a VM
    #[command(after_help = "Example:\n  plasmavmc vm pause web")]
    Pause(VmActionArgs),
    /// Resume a paused VM
    #[command(after_help = "Example:\n  plasmavmc vm resume web")]
    Resume(VmActionArgs),
    /// Live migrate a VM to another host
    ///
    /// The guest keeps its memory, addresses and connections, and pauses for a fraction of a
    /// second. Disks that are missing on the destination host are copied first. If the migration
    /// fails or is cancelled with `plasmavmc op cancel`, the VM keeps running on the source host.
    #[command(
        after_help = "Examples:\n  plasmavmc vm migrate web\n  plasmavmc vm migrate web h2\n  plasmavmc vm migrate web h2 --bandwidth 50M\n  plasmavmc vm migrate web h2 --cold"
    )]
    Migrate(MigrateArgs),
    /// Recover a VM from an out-of-sync replica when the host with the latest data is permanently
    /// lost
    ///
    /// Without --accept-loss, only shows the age of the replica. If the lost host does return, its
    /// files are set aside, not deleted.
    #[command(
        after_help = "Examples:\n  plasmavmc vm recover db --from-replica h2\n  plasmavmc vm recover db --from-replica h2 --accept-loss"
    )]
    Recover(RecoverArgs),
    /// Delete a VM permanently, with the disks that were created for it
    #[command(
        visible_alias = "rm",
        alias = "destroy",
        after_help = "Examples:\n  plasmavmc vm delete web\n  plasmavmc vm rm web --force --yes\n  plasmavmc vm delete web --keep-disks"
    )]
    Delete(DeleteArgs),
    /// Change the configuration of a VM
    #[command(
        alias = "set",
        after_help = "Examples:\n  \
             plasmavmc vm update web --memory 8G\n  \
             plasmavmc vm update web --agent optional --host h1 --host h2\n  \
             plasmavmc vm update web --size 40G\n  \
             plasmavmc vm update web --disk pool=default,size=10G --nic network=lan\n  \
             plasmavmc vm update web --remove disk0\n  \
             plasmavmc vm update win --iso virtio-win\n  \
             plasmavmc vm update win --eject cd0\n  \
             plasmavmc vm update web --set disks[disk0].size_mb=40G --generation 3\n  \
             plasmavmc vm update web --set affinity.hosts=      the default: any host\n  \
             plasmavmc vm update web --set disks[root].bandwidth_mb=50M --set \
             disks[root].iops=500\n  \
             plasmavmc vm update web --file web.yaml\n\n\
             Flags that take hosts or VMs replace the previous list."
    )]
    Update(Box<UpdateArgs>),
    /// Rename a VM. A guest with cloud-init gets the new host name at its next start
    #[command(after_help = "Example:\n  plasmavmc vm rename web shop")]
    Rename {
        /// VM name, vmid or ID
        #[arg(value_parser = parse_vm)]
        vm: String,
        /// New name
        name: String,
    },
    /// Show the changes that a running VM gets only at its next start, with their old values
    #[command(after_help = "Examples:\n  plasmavmc vm pending web\n  plasmavmc vm pending web --undo")]
    Pending {
        /// VM name, vmid or ID
        #[arg(value_parser = parse_vm)]
        vm: String,
        /// Take them back
        #[arg(long)]
        undo: bool,
    },
    /// Attach to the serial console; press Ctrl-] to detach
    #[command(after_help = "Examples:\n  \
             plasmavmc vm console web\n  \
             plasmavmc vm console web </dev/null          print recent output\n  \
             printf 'root\\n' | plasmavmc vm console web   send input")]
    Console(ConsoleArgs),
    /// Log in to a guest with SSH, even if it is reachable only from its host
    #[command(
        after_help = "Examples:\n  plasmavmc vm ssh web\n  plasmavmc vm ssh web -- uptime\n  plasmavmc vm ssh web -- -L 8080:localhost:80"
    )]
    Ssh(SshArgs),
    /// Connect standard input and output to a TCP port of a guest in a private network
    #[command(after_help = "Example:\n  plasmavmc vm proxy web 5432")]
    Proxy(ProxyArgs),
    /// Make a VM's screen available to a local VNC viewer, until Ctrl-C
    #[command(after_help = "Examples:\n  plasmavmc vm screen web\n  plasmavmc vm screen web --port 5901")]
    Screen(ScreenArgs),
    /// Manage disk snapshots
    #[command(subcommand, after_help = "Example:\n  plasmavmc vm snapshot create web")]
    Snapshot(super::SnapshotCommand),
    /// Move the disks of a VM, with their snapshots, to another pool
    ///
    /// The VM keeps running. Stop the VM to move disks into or out of Ceph, or to move the first
    /// disk of a VM with UEFI or a TPM.
    #[command(
        after_help = "Examples:\n  plasmavmc vm move-disk web fast\n  plasmavmc vm move-disk web archive --disk logs"
    )]
    MoveDisk {
        /// VM name, vmid or ID
        vm: String,
        /// Destination pool
        pool: String,
        /// Move only this disk; can be repeated
        #[arg(long = "disk", value_name = "NAME")]
        disks: Vec<String>,
        /// Accept that a replicated VM has one copy of its disks and cannot fail over, until its new replica is in sync
        #[arg(long)]
        allow_unprotected: bool,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Verify the disks of a VM, and repair damage from an intact replica
    ///
    /// Each host reads its copy, including snapshots, and compares it with its checksums. The VM
    /// keeps running. Hosts also do this by themselves every 30 days. Data gets its checksums at the next
    /// checkpoint, snapshot, backup or scrub. Damage before that shows only as a difference between replicas.
    #[command(after_help = "Example:\n  plasmavmc vm scrub web")]
    Scrub {
        /// VM name, vmid or ID
        vm: String,
        /// Keep damaged data that an earlier scrub could not repair, so that backups work again. What cannot be read
        /// becomes zeros. This cannot be undone
        #[arg(long)]
        accept_damage: bool,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Export the disks of a running or stopped VM to a directory, with configuration for Proxmox
    /// and libvirt
    #[command(after_help = "Example:\n  plasmavmc vm export web ./web")]
    Export {
        /// VM name, vmid or ID
        #[arg(value_parser = parse_vm)]
        vm: String,
        /// Output directory; must not exist
        directory: std::path::PathBuf,
    },
    /// Explain a VM's state and show which hosts can run it
    #[command(after_help = "Example:\n  plasmavmc vm explain web")]
    Explain(VmArg),
    /// Show a guest's current and average resource usage; requires plasmavmc-agent in the guest
    #[command(after_help = "Examples:\n  plasmavmc vm usage web\n  plasmavmc vm usage web -o json")]
    Usage(VmArg),
    /// List VMs and watch for changes
    #[command(after_help = "Examples:\n  plasmavmc vm watch\n  plasmavmc vm watch web -o json")]
    Watch(WatchArgs),
}

#[derive(Debug, Args)]
pub struct CloneArgs {
    /// VM name, vmid or ID
    #[arg(value_parser = parse_vm)]
    pub vm: String,
    /// Name of the new VM
    pub name: String,
    /// Number of clones; if more than one, a number is appended to each name
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = integer_parser(1..=100, 3))]
    pub count: u32,
    /// Copy the disks of this snapshot instead of the current ones
    #[arg(long, value_name = "NAME")]
    pub snapshot: Option<String>,
    /// Do not start the clones
    #[arg(long)]
    pub stopped: bool,
    #[command(flatten)]
    pub wait: WaitArgs,
}

#[derive(Debug, Args)]
pub struct GetArgs {
    /// VM name, vmid or ID
    #[arg(value_parser = parse_vm)]
    pub vm: String,
    /// Read the contacted server's local state, which can be outdated; works without quorum
    #[arg(long)]
    pub stale: bool,
}

#[derive(Debug, Args)]
pub struct VmArg {
    /// VM name, vmid or ID
    #[arg(value_parser = parse_vm)]
    pub vm: String,
}

#[derive(Debug, Args)]
pub struct ListArgs {
    /// Only VMs on this host
    #[arg(long, value_name = "HOST")]
    pub host: Option<String>,
    /// Only VMs in this state (repeatable)
    #[arg(long = "state", value_name = "STATE", value_parser = parse_state)]
    pub states: Vec<i32>,
    /// Only VMs with this label (repeatable; all must match)
    #[arg(short, long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    pub labels: Vec<(String, String)>,
    /// Read the contacted server's local state, which can be outdated; works without quorum
    #[arg(long)]
    pub stale: bool,
    /// Also show each VM's ID, its labels, and the reason for its state
    #[arg(short, long)]
    pub wide: bool,
}

fn parse_state(text: &str) -> Result<i32, String> {
    use plasmavmc_proto::api::vm::State;
    let state = State::from_str_name(&text.to_ascii_uppercase()).filter(|state| *state != State::Unspecified);
    let all = "pending, starting, running, paused, frozen, stopping, stopped, migrating, failed, unknown";
    state.map(i32::from).ok_or_else(|| format!("expected one of {all}"))
}

#[derive(Debug, Clone, Copy, Args)]
pub struct WaitArgs {
    /// Print the operation without waiting for it to finish
    #[arg(long)]
    pub no_wait: bool,
}

#[derive(Debug, Clone, Copy, Args)]
pub struct MilestoneArgs {
    /// Wait until the guest reaches this boot stage, for up to 10 minutes or --timeout
    #[arg(long = "wait", value_enum, value_name = "UNTIL", conflicts_with = "no_wait")]
    pub until: Option<BootMilestone>,
}

/// A boot stage of a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum BootMilestone {
    /// QEMU is running (the default)
    Running,
    /// The guest agent reports an address, or the SSH port responds
    Ip,
    /// The guest agent responds
    Agent,
    /// cloud-init has finished in this boot; fails if there were errors
    CloudInit,
}

#[derive(Debug, Args)]
pub struct StartArgs {
    #[command(flatten)]
    pub power: PowerArgs,
    #[command(flatten)]
    pub until: MilestoneArgs,
}

#[derive(Debug, Args)]
pub struct PowerArgs {
    /// VM names, vmids or IDs; processed one at a time, stopping at the first failure
    #[arg(value_name = "VM", value_parser = parse_vm, required_unless_present = "labels")]
    pub vms: Vec<String>,
    /// Select VMs by label instead (repeatable; all must match)
    #[arg(short, long = "label", value_name = "KEY=VALUE", value_parser = parse_label, conflicts_with = "vms")]
    pub labels: Vec<(String, String)>,
    #[command(flatten)]
    pub wait: WaitArgs,
    /// Timeout for the operation on each VM [default: 2m for stop and reboot, 5m for start and restart]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub guest_timeout: Option<Duration>,
}

#[derive(Debug, Args)]
pub struct StopArgs {
    #[command(flatten)]
    pub power: PowerArgs,
    /// Kill the VM: data that the guest has not written yet is lost
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Args)]
pub struct RebootArgs {
    #[command(flatten)]
    pub power: PowerArgs,
    #[command(flatten)]
    pub until: MilestoneArgs,
    #[command(flatten)]
    pub check: HealthCheckArgs,
}

#[derive(Debug, Args)]
pub struct HealthCheckArgs {
    /// Check that must pass afterwards, within 5 minutes or --timeout: port=80 or service=nginx
    /// (repeatable)
    #[arg(long = "check", value_name = "CHECK", value_parser = parse_check, conflicts_with = "no_wait")]
    pub checks: Vec<RebootCheck>,
}

#[derive(Debug, Args)]
pub struct RestartArgs {
    #[command(flatten)]
    pub power: PowerArgs,
    #[command(flatten)]
    pub until: MilestoneArgs,
    #[command(flatten)]
    pub check: HealthCheckArgs,
    /// Kill the VM instead of shutting it down gracefully: data that the guest has not written yet is lost
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Args)]
pub struct VmActionArgs {
    /// VM name, vmid or ID
    #[arg(value_parser = parse_vm)]
    pub vm: String,
    #[command(flatten)]
    pub wait: WaitArgs,
}

#[derive(Debug, Args)]
pub struct MigrateArgs {
    /// VM name, vmid or ID
    #[arg(value_parser = parse_vm)]
    pub vm: String,
    /// Destination host [default: the host of the replica, otherwise automatic placement]
    #[arg(value_parser = parse_host)]
    pub host: Option<String>,
    /// Bandwidth limit for the memory transfer, in bytes per second, such as 50M
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| parse_bandwidth_mb(Some(text)))]
    pub bandwidth: Option<u64>,
    /// Cold migration: stop the VM if it is running, move it, and start it again. Use for stopped
    /// VMs, or between Intel and AMD CPUs. Local disks are copied first, while the VM still runs
    #[arg(long, conflicts_with_all = ["bandwidth", "no_wait"])]
    pub cold: bool,
    #[command(flatten)]
    pub wait: WaitArgs,
}

#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// VM name, vmid or ID
    #[arg(value_parser = parse_vm)]
    pub vm: String,
    /// Host of the replica
    #[arg(long, value_name = "HOST")]
    pub from_replica: String,
    /// Confirm that the VM's host is powered off, and accept losing the writes missing from the
    /// replica
    #[arg(long)]
    pub accept_loss: bool,
}

#[derive(Debug, Args)]
pub struct DeleteArgs {
    /// VM name, vmid or ID
    #[arg(value_parser = parse_vm)]
    pub vm: String,
    /// Kill the VM first if it is running
    #[arg(long)]
    pub force: bool,
    /// Keep the disks in their pools, and print how to attach them to a new VM
    #[arg(long)]
    pub keep_disks: bool,
    /// Do not ask for confirmation. Without a terminal, the command goes ahead without asking
    #[arg(short, long)]
    pub yes: bool,
    /// Proceed only if the VM is still at this generation, which increases with every configuration change
    #[arg(long, value_name = "N")]
    pub generation: Option<u64>,
    #[command(flatten)]
    pub wait: WaitArgs,
}

#[derive(Debug, Args)]
pub struct UpdateArgs {
    /// VM name, vmid or ID
    #[arg(value_parser = parse_vm)]
    pub vm: String,
    /// Set a spec field to a YAML value (repeatable)
    ///
    /// Field names are those under `spec` in `plasmavmc vm get VM -o yaml`. An empty value or
    /// `null` restores the default.
    #[arg(long = "set", value_name = "FIELD=VALUE")]
    pub sets: Vec<String>,
    /// New name
    #[arg(long, value_name = "NAME", conflicts_with = "file")]
    pub name: Option<String>,
    /// Number of vCPUs
    #[arg(long, visible_alias = "cores", value_name = "N", value_parser = integer_parser(1..=u32::MAX, 2))]
    pub vcpus: Option<u32>,
    /// Memory, such as 512M or 4G
    #[arg(long, value_name = "SIZE", value_parser = parse_size_mb)]
    pub memory: Option<u64>,
    /// New size of the first disk, or so much more, such as +10G; disks cannot shrink
    #[arg(long, value_name = "[+]SIZE", value_parser = parse_new_size)]
    pub size: Option<NewSize>,
    /// Add a disk, such as pool=default,size=10G; hot-plugged if the VM is running
    #[arg(short, long = "disk", value_name = "SPEC", value_parser = parse_disk)]
    pub disks: Vec<DiskArg>,
    /// Add a network card, such as network=lan; hot-plugged if the VM is running
    #[arg(short, long = "nic", value_name = "SPEC", value_parser = parse_nic)]
    pub nics: Vec<Nic>,
    /// Remove the disk, network card, CD-ROM or device with this name; a disk's volume is kept until
    /// `volume delete`
    #[arg(long, value_name = "NAME")]
    pub remove: Vec<String>,
    /// Insert this ISO image into the first empty CD-ROM drive, or the first drive if none is empty
    #[arg(long, value_name = "IMAGE", value_parser = parse_image)]
    pub iso: Option<String>,
    /// Add a CD-ROM drive with an ISO file on the host (repeatable)
    #[arg(long = "cdrom", value_name = "/ISO", value_parser = parse_host_path)]
    pub cdroms: Vec<String>,
    /// Eject the disc from this CD-ROM drive (repeatable)
    #[arg(long, value_name = "DRIVE")]
    pub eject: Vec<String>,
    /// Forward PORT on every host to a port of this VM; with /udp at the end, also UDP (repeatable)
    #[arg(long, value_name = "PORT:GUEST_PORT", conflicts_with = "file", value_parser = parse_exposed_port)]
    pub expose: Vec<ExposedPort>,
    /// Stop forwarding this host port (repeatable)
    #[arg(long, value_name = "PORT", conflicts_with = "file", value_parser = parse_port)]
    pub unexpose: Vec<u16>,
    /// Allow inbound connections only to these ports, such as 80,8000-8100, and to forwarded
    /// ports. 22@192.168.1.0/24 allows a port only from these addresses; `all` opens every port
    #[arg(long, value_name = "PORTS|all", conflicts_with = "file", value_parser = parse_allowed_ports)]
    pub allow: Option<String>,
    /// Allow outbound connections only to these ports, such as 53,443,all@10.0.0.5, or `none`; `all` allows every port
    #[arg(long, value_name = "PORTS|all", conflicts_with = "file", value_parser = parse_allowed_ports)]
    pub allow_out: Option<String>,
    /// Set a label, or remove it with KEY= (repeatable)
    #[arg(short, long = "label", value_name = "KEY=VALUE", value_parser = parse_label_change)]
    pub labels: Vec<(String, String)>,
    /// Disable deletion protection
    #[arg(long, conflicts_with_all = ["file", "deletion_protection"])]
    pub no_deletion_protection: bool,
    /// Replace the whole VM spec with this JSON or YAML file, or - for standard input
    #[arg(short, long, value_name = "FILE", conflicts_with_all = ["sets", "vcpus", "memory", "disks", "nics", "remove", "labels", "iso", "eject", "size", "cdroms", "HardwareArgs", "VmPolicyArgs"])]
    pub file: Option<PathBuf>,
    /// Proceed only if the VM is still at this generation, which increases with every configuration change
    #[arg(long, value_name = "N")]
    pub generation: Option<u64>,
    /// Do not wait for live changes to be applied to a running VM
    #[arg(long)]
    pub no_wait: bool,
    #[command(flatten)]
    pub board: HardwareArgs,
    #[command(flatten)]
    pub policy: VmPolicyArgs,
}

/// In MiB.
#[derive(Debug, Clone, Copy)]
pub enum NewSize {
    Total(u64),
    More(u64),
}

fn parse_new_size(text: &str) -> Result<NewSize, String> {
    match text.strip_prefix('+') {
        Some(more) => parse_size_mb(more).map(NewSize::More),
        None => parse_size_mb(text).map(NewSize::Total),
    }
}

#[derive(Debug, Args)]
pub struct ConsoleArgs {
    /// VM name, vmid or ID
    #[arg(value_parser = parse_vm)]
    pub vm: String,
    /// Do not print the console output from before attaching
    #[arg(long)]
    pub no_history: bool,
    /// If standard input is not a terminal: after the input ends, exit once there is no output for
    /// this long. With empty input, exit after this time
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "2s")]
    pub linger: Duration,
}

#[derive(Debug, Args)]
pub struct SshArgs {
    /// VM name, vmid or ID
    #[arg(value_parser = parse_vm)]
    pub vm: String,
    /// Login user [default: the user that the VM was created with]
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    /// Additional ssh options, or a command to run in the guest
    #[arg(last = true, value_name = "SSH ARGS")]
    pub ssh_args: Vec<String>,
}

#[derive(Debug, Args)]
pub struct ProxyArgs {
    /// VM name, vmid or ID
    #[arg(value_parser = parse_vm)]
    pub vm: String,
    /// Guest port
    #[arg(value_parser = parse_port)]
    pub port: u16,
}

#[derive(Debug, Args)]
pub struct ScreenArgs {
    /// VM name, vmid or ID
    #[arg(value_parser = parse_vm)]
    pub vm: String,
    /// Local port for the VNC viewer [default: a free port]
    #[arg(long, value_name = "PORT", value_parser = parse_port)]
    pub port: Option<u16>,
}

#[derive(Debug, Args)]
pub struct WatchArgs {
    /// Only this VM (name, vmid or ID)
    #[arg(value_parser = parse_vm)]
    pub vm: Option<String>,
    /// Only changes after this revision of the cluster state
    #[arg(long, value_name = "REVISION", default_value_t = 0)]
    pub from: u64,
    /// Print the current state, then exit
    #[arg(long)]
    pub once: bool,
}
