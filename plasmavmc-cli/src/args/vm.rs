//! `plasmavmc vm`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use plasmavmc_proto::api::{ExposedPort, Nic};

use super::cluster::parse_host;
use super::spec::parse_file_of_host;
use super::{BoardArgs, CreateArgs, PolicyArgs};
use crate::parse::{
    Check, DiskArg, parse_allowed_ports, parse_bandwidth_mb, parse_check, parse_disk, parse_duration,
    parse_exposed_port, parse_image, parse_label, parse_label_change, parse_nic, parse_port, parse_size_mb, parse_vm,
    whole_number,
};

#[derive(Debug, Subcommand)]
pub enum VmCommand {
    /// Create a VM and start it
    #[command(
        after_help = super::spec::EXAMPLES,
        group(clap::ArgGroup::new("system").args(["image", "isos"]).multiple(true))
    )]
    Create(Box<CreateArgs>),
    /// Create copies of a VM that is off, with copies of its disks; they are not protected from deletion
    #[command(
        after_help = "Examples:\n  plasmavmc vm clone web web2\n  plasmavmc vm clone web worker --count 3   worker-1, worker-2 and worker-3"
    )]
    Clone(CloneArgs),
    /// Show one VM
    #[command(after_help = "Examples:\n  plasmavmc vm get web\n  plasmavmc vm get 101 -o json")]
    Get(GetArgs),
    /// Show all VMs
    #[command(
        visible_alias = "ls",
        after_help = "Examples:\n  plasmavmc vm list\n  plasmavmc vm ls --state failed --host h1\n  plasmavmc vm ls --label env=prod"
    )]
    List(ListArgs),
    /// Start a VM, or several in the order of their dependencies
    #[command(
        after_help = "Examples:\n  plasmavmc vm start web\n  plasmavmc vm start web --wait=agent\n  plasmavmc vm start --label app=shop"
    )]
    Start(StartArgs),
    /// Stop VMs through their guests, or with --force by killing them
    #[command(
        after_help = "Examples:\n  plasmavmc vm stop web\n  plasmavmc vm stop web --within 5m\n  plasmavmc vm stop web --force\n  plasmavmc vm stop --label app=shop"
    )]
    Stop(StopArgs),
    /// Reboot the guest; the QEMU process stays the same
    #[command(
        after_help = "Examples:\n  plasmavmc vm reboot web\n  plasmavmc vm reboot web --wait=agent\n  plasmavmc vm reboot db web --check service=ssh"
    )]
    Reboot(RebootArgs),
    /// Stop a VM, wait until its process is gone, start it, and wait for its agent if it requires one
    #[command(
        after_help = "Examples:\n  plasmavmc vm restart web --check port=80\n  plasmavmc vm restart web --force --wait=cloud-init\n  plasmavmc vm restart --label app=shop"
    )]
    Restart(RestartArgs),
    /// Reset a VM, as with the reset button
    #[command(after_help = "Example:\n  plasmavmc vm reset web")]
    Reset(QuickArgs),
    /// Pause a VM
    #[command(after_help = "Example:\n  plasmavmc vm pause web")]
    Pause(QuickArgs),
    /// Continue a paused VM
    #[command(after_help = "Example:\n  plasmavmc vm resume web")]
    Resume(QuickArgs),
    /// Move a running VM to another host, without stopping it
    ///
    /// The guest keeps its memory, its addresses and its connections, and stands still for a fraction of a second. Disks
    /// that the other host lacks are copied first. If anything fails, or with `plasmavmc op cancel`, the VM runs on where
    /// it is.
    #[command(
        after_help = "Examples:\n  plasmavmc vm migrate web\n  plasmavmc vm migrate web h2\n  plasmavmc vm migrate web h2 --bandwidth 50M\n  plasmavmc vm migrate web h2 --cold"
    )]
    Migrate(MigrateArgs),
    /// Continue a VM with an older replica of its disks, because the host that has all data does not come back
    ///
    /// Without --accept-loss, this only says how old the replica is. If the host comes back after all, its files are
    /// kept aside.
    #[command(
        after_help = "Examples:\n  plasmavmc vm recover db --from-replica h2\n  plasmavmc vm recover db --from-replica h2 --accept-loss"
    )]
    Recover(RecoverArgs),
    /// Delete a VM permanently, with the disks that were created for it
    #[command(
        visible_alias = "rm",
        after_help = "Examples:\n  plasmavmc vm delete web\n  plasmavmc vm rm web --force --yes\n  plasmavmc vm delete web --keep-disks"
    )]
    Delete(DeleteArgs),
    /// Change the specification of a VM
    #[command(
        after_help = "Examples:\n  plasmavmc vm update web --memory 8G\n  plasmavmc vm update web --agent optional --host h1 --host h2\n  plasmavmc vm update web --size 40G\n  plasmavmc vm update web --disk pool=default,size=10G --nic network=lan\n  plasmavmc vm update web --remove disk0\n  plasmavmc vm update win --iso virtio-win\n  plasmavmc vm update win --eject cd0\n  plasmavmc vm update web --set disks[disk0].size_mb=40G --generation 3\n  plasmavmc vm update web --set affinity.hosts=      the default again: any host\n  plasmavmc vm update web --set disks[root].bandwidth_mb=50M --set disks[root].iops=500\n  plasmavmc vm update web --file web.yaml\n\nThe hosts or VMs that a flag names replace those that it named before."
    )]
    Update(Box<UpdateArgs>),
    /// Open a terminal on the serial port; Ctrl-] leaves it
    #[command(
        after_help = "Examples:\n  plasmavmc vm console web\n  plasmavmc vm console web </dev/null          only its latest output\n  printf 'root\\n' | plasmavmc vm console web   type into it"
    )]
    Console(ConsoleArgs),
    /// Log in to a guest with SSH, also if only its host reaches it
    #[command(
        after_help = "Examples:\n  plasmavmc vm ssh web\n  plasmavmc vm ssh web -- uptime\n  plasmavmc vm ssh web -- -L 8080:localhost:80"
    )]
    Ssh(SshArgs),
    /// Connect standard input and output to a TCP port of a guest in a private network
    #[command(after_help = "Example:\n  plasmavmc vm proxy web 5432")]
    Proxy(ProxyArgs),
    /// Show the screen of a VM in a VNC program on this machine, until Ctrl-C
    #[command(after_help = "Examples:\n  plasmavmc vm screen web\n  plasmavmc vm screen web --port 5901")]
    Screen(ScreenArgs),
    /// Earlier states of the disks of a VM, to go back to
    #[command(subcommand, after_help = "Example:\n  plasmavmc vm snapshot create web")]
    Snapshot(super::SnapshotCommand),
    /// Write the disks of a VM into a directory, with what Proxmox and libvirt need to run it. The VM may run
    #[command(after_help = "Example:\n  plasmavmc vm export web ./web")]
    Export {
        /// By id, vmid or name
        #[arg(value_parser = parse_vm)]
        vm: String,
        /// A directory that does not exist yet
        directory: std::path::PathBuf,
    },
    /// Show why a VM is in its state, and where it could run
    #[command(after_help = "Example:\n  plasmavmc vm explain web")]
    Explain(ExplainArgs),
    /// Show what a guest uses, now and on average; needs plasmavmc-agent in the guest
    #[command(after_help = "Examples:\n  plasmavmc vm usage web\n  plasmavmc vm usage web -o json")]
    Usage(UsageArgs),
    /// Show all VMs, and then every change
    #[command(after_help = "Examples:\n  plasmavmc vm watch\n  plasmavmc vm watch web -o json")]
    Watch(WatchArgs),
}

#[derive(Debug, Args)]
pub struct CloneArgs {
    /// By id, vmid or name
    #[arg(value_parser = parse_vm)]
    pub vm: String,
    /// The name of the new VM
    pub name: String,
    /// How many to create; more than one get numbers after their name
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = whole_number(1..=100, 3))]
    pub count: u32,
    /// Do not start them
    #[arg(long)]
    pub stopped: bool,
    #[command(flatten)]
    pub wait: WaitArgs,
}

#[derive(Debug, Args)]
pub struct GetArgs {
    /// By id, vmid or name
    #[arg(value_parser = parse_vm)]
    pub vm: String,
    /// Show what the contacted server knows, even if it is cut off from the cluster
    #[arg(long)]
    pub stale: bool,
}

#[derive(Debug, Args)]
pub struct ExplainArgs {
    /// By id, vmid or name
    #[arg(value_parser = parse_vm)]
    pub vm: String,
}

#[derive(Debug, Args)]
pub struct UsageArgs {
    /// By id, vmid or name
    #[arg(value_parser = parse_vm)]
    pub vm: String,
}

#[derive(Debug, Args)]
pub struct ListArgs {
    /// Only VMs on this host
    #[arg(long, value_name = "HOST")]
    pub host: Option<String>,
    /// Only VMs in this state; may be given more than once
    #[arg(long = "state", value_name = "STATE", value_parser = parse_state)]
    pub states: Vec<i32>,
    /// Only VMs with this label; if given more than once, with all of them
    #[arg(short, long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    pub labels: Vec<(String, String)>,
    /// Show what the contacted server knows, even if it is cut off from the cluster
    #[arg(long)]
    pub stale: bool,
    /// Also show ids, reasons and labels
    #[arg(short, long)]
    pub wide: bool,
}

fn parse_state(text: &str) -> Result<i32, String> {
    use plasmavmc_proto::api::vm::State;
    let state = State::from_str_name(&text.to_ascii_uppercase()).filter(|state| *state != State::Unspecified);
    let all = "pending, starting, running, paused, frozen, stopping, stopped, migrating, failed, unknown";
    state.map(i32::from).ok_or_else(|| format!("{all} are allowed"))
}

#[derive(Debug, Clone, Copy, Args)]
pub struct WaitArgs {
    /// Do not wait for the end; print the operation
    #[arg(long)]
    pub no_wait: bool,
}

#[derive(Debug, Clone, Copy, Args)]
pub struct UntilArgs {
    /// Wait until the guest has got this far, for 10 minutes or for --timeout
    #[arg(long = "wait", value_enum, value_name = "UNTIL", conflicts_with = "no_wait")]
    pub until: Option<Milestone>,
}

/// How far a guest has got.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Milestone {
    /// QEMU runs, as without this option
    Running,
    /// Its agent reports an address, or its SSH port answers
    Ip,
    /// Its agent answers
    Agent,
    /// cloud-init has finished in this boot; fails if there were errors
    CloudInit,
}

#[derive(Debug, Args)]
pub struct StartArgs {
    #[command(flatten)]
    pub power: PowerArgs,
    #[command(flatten)]
    pub until: UntilArgs,
}

#[derive(Debug, Args)]
pub struct PowerArgs {
    /// By id, vmid or name; several are handled one after the other, until the first failure
    #[arg(value_name = "VM", value_parser = parse_vm, required_unless_present = "labels")]
    pub vms: Vec<String>,
    /// All VMs with this label instead; if given more than once, with all of them
    #[arg(short, long = "label", value_name = "KEY=VALUE", value_parser = parse_label, conflicts_with = "vms")]
    pub labels: Vec<(String, String)>,
    #[command(flatten)]
    pub wait: WaitArgs,
    /// How long this may take (if not given: 2m for a stop or reboot, 5m for a start or restart)
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub within: Option<Duration>,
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
    pub until: UntilArgs,
    #[command(flatten)]
    pub check: CheckArgs,
}

#[derive(Debug, Args)]
pub struct CheckArgs {
    /// What has to work afterwards, within 5 minutes or --timeout: port=80 or service=nginx; may be given more than once
    #[arg(long = "check", value_name = "CHECK", value_parser = parse_check, conflicts_with = "no_wait")]
    pub checks: Vec<Check>,
}

#[derive(Debug, Args)]
pub struct RestartArgs {
    #[command(flatten)]
    pub power: PowerArgs,
    #[command(flatten)]
    pub until: UntilArgs,
    #[command(flatten)]
    pub check: CheckArgs,
    /// Kill the VM instead of asking the guest
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Args)]
pub struct QuickArgs {
    /// By id, vmid or name
    #[arg(value_parser = parse_vm)]
    pub vm: String,
    #[command(flatten)]
    pub wait: WaitArgs,
}

#[derive(Debug, Args)]
pub struct MigrateArgs {
    /// By id, vmid or name
    #[arg(value_parser = parse_vm)]
    pub vm: String,
    /// Where it goes [default: the host of its replica, or the best one]
    #[arg(value_parser = parse_host)]
    pub host: Option<String>,
    /// Send at most so many bytes of its memory a second, such as 50M
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| parse_bandwidth_mb(Some(text)))]
    pub bandwidth: Option<u64>,
    /// Stop the VM if it runs, move it, and start it again. For VMs that are off or have a TPM, and between processors of
    /// Intel and AMD. The other host must have its disks: in a shared pool, or as their replica
    #[arg(long, conflicts_with_all = ["bandwidth", "no_wait"])]
    pub cold: bool,
    #[command(flatten)]
    pub wait: WaitArgs,
}

#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// By id, vmid or name
    #[arg(value_parser = parse_vm)]
    pub vm: String,
    /// The host that has the replica
    #[arg(long, value_name = "HOST")]
    pub from_replica: String,
    /// The VM's host is switched off, and what the replica lacks may be lost
    #[arg(long)]
    pub accept_loss: bool,
}

#[derive(Debug, Args)]
pub struct DeleteArgs {
    /// By id, vmid or name
    #[arg(value_parser = parse_vm)]
    pub vm: String,
    /// Also delete a running VM, by killing it
    #[arg(long)]
    pub force: bool,
    /// Keep its disks in their pools, and print how to attach them to a new VM
    #[arg(long)]
    pub keep_disks: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
    /// Only if the VM still has this generation
    #[arg(long, value_name = "N")]
    pub generation: Option<u64>,
    #[command(flatten)]
    pub wait: WaitArgs,
}

#[derive(Debug, Args)]
pub struct UpdateArgs {
    /// By id, vmid or name
    #[arg(value_parser = parse_vm)]
    pub vm: String,
    /// A field of the specification and its new value, in YAML; may be given more than once
    ///
    /// Fields have the names that `plasmavmc vm get VM -o yaml` prints under `spec`. An empty value or `null` restores
    /// the default.
    #[arg(long = "set", value_name = "FIELD=VALUE")]
    pub sets: Vec<String>,
    /// Number of virtual CPUs
    #[arg(long, value_name = "N", value_parser = whole_number(1..=u32::MAX, 2))]
    pub vcpus: Option<u32>,
    /// Memory, such as 512M or 4G
    #[arg(long, value_name = "SIZE", value_parser = parse_size_mb)]
    pub memory: Option<u64>,
    /// The new size of the first disk, which can only grow
    #[arg(long, value_name = "SIZE", value_parser = parse_size_mb)]
    pub size: Option<u64>,
    /// Add a disk, such as pool=default,size=10G; a running VM gets it at once
    #[arg(short, long = "disk", value_name = "SPEC", value_parser = parse_disk)]
    pub disks: Vec<DiskArg>,
    /// Add a network card, such as network=lan; a running VM gets it at once
    #[arg(short, long = "nic", value_name = "SPEC", value_parser = parse_nic)]
    pub nics: Vec<Nic>,
    /// Remove the disk, network card or CD-ROM with this name; the volume of a disk stays until `volume delete`
    #[arg(long, value_name = "NAME")]
    pub remove: Vec<String>,
    /// Put this ISO image into the first empty CD-ROM drive, or if none is empty, into the first one
    #[arg(long, value_name = "IMAGE", value_parser = parse_image)]
    pub iso: Option<String>,
    /// Add a CD-ROM drive with an ISO file of the host; may be given more than once
    #[arg(long = "cdrom", value_name = "/ISO", value_parser = parse_file_of_host)]
    pub cdroms: Vec<String>,
    /// Take the disc out of the CD-ROM drive with this name; may be given more than once
    #[arg(long, value_name = "DRIVE")]
    pub eject: Vec<String>,
    /// Let port PORT of every host lead to a port of this VM; may be given more than once
    #[arg(long, value_name = "PORT:GUEST_PORT", conflicts_with = "file", value_parser = parse_exposed_port)]
    pub expose: Vec<ExposedPort>,
    /// Close this port of the hosts; may be given more than once
    #[arg(long, value_name = "PORT", conflicts_with = "file", value_parser = parse_port)]
    pub unexpose: Vec<u16>,
    /// Accept connections only at these ports, such as 22,80,8000-8100, and at exposed ones; `all` opens every port
    #[arg(long, value_name = "PORTS|all", conflicts_with = "file", value_parser = parse_allowed_ports)]
    pub allow: Option<String>,
    /// Set a label, or remove it with KEY=; may be given more than once
    #[arg(short, long = "label", value_name = "KEY=VALUE", value_parser = parse_label_change)]
    pub labels: Vec<(String, String)>,
    /// Allow deleting the VM again
    #[arg(long, conflicts_with_all = ["file", "protected"])]
    pub unprotected: bool,
    /// The whole specification, as JSON or YAML; - reads it from standard input
    #[arg(short, long, value_name = "FILE", conflicts_with_all = ["sets", "vcpus", "memory", "disks", "nics", "remove", "labels", "iso", "eject", "size", "cdroms", "BoardArgs", "PolicyArgs"])]
    pub file: Option<PathBuf>,
    /// Only if the VM still has this generation
    #[arg(long, value_name = "N")]
    pub generation: Option<u64>,
    /// Do not wait until a running VM has applied what it can apply without a restart
    #[arg(long)]
    pub no_wait: bool,
    #[command(flatten)]
    pub board: BoardArgs,
    #[command(flatten)]
    pub policy: PolicyArgs,
}

#[derive(Debug, Args)]
pub struct ConsoleArgs {
    /// By id, vmid or name
    #[arg(value_parser = parse_vm)]
    pub vm: String,
    /// Do not print earlier output first
    #[arg(long)]
    pub no_history: bool,
    /// If standard input is not a terminal: leave this long after the last output, once the input has ended
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "2s")]
    pub linger: Duration,
}

#[derive(Debug, Args)]
pub struct SshArgs {
    /// By id, vmid or name
    #[arg(value_parser = parse_vm)]
    pub vm: String,
    /// The user to log in as, if not the one that the VM was created with
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    /// More options for ssh, or a command to run in the guest
    #[arg(last = true, value_name = "SSH ARGS")]
    pub ssh_args: Vec<String>,
}

#[derive(Debug, Args)]
pub struct ProxyArgs {
    /// By id, vmid or name
    #[arg(value_parser = parse_vm)]
    pub vm: String,
    /// The port in the guest
    #[arg(value_parser = parse_port)]
    pub port: u16,
}

#[derive(Debug, Args)]
pub struct ScreenArgs {
    /// By id, vmid or name
    #[arg(value_parser = parse_vm)]
    pub vm: String,
    /// The port of this machine at which VNC programs find the screen; a free one if not given
    #[arg(long, value_name = "PORT", value_parser = parse_port)]
    pub port: Option<u16>,
}

#[derive(Debug, Args)]
pub struct WatchArgs {
    /// Only this VM, by id, vmid or name
    #[arg(value_parser = parse_vm)]
    pub vm: Option<String>,
    /// Only changes after this revision
    #[arg(long, value_name = "REVISION", default_value_t = 0)]
    pub from: u64,
    /// Print the current state, then exit
    #[arg(long)]
    pub once: bool,
}
