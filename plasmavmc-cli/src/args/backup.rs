//! The arguments of `plasmavmc vm snapshot`, `plasmavmc backup` and `plasmavmc import`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use plasmavmc_types::Keep;

use super::WaitArgs;
use crate::parse::{parse_duration, parse_label, parse_size_mb, parse_vm};

#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Keep the content of all disks of a VM as it is now. The VM keeps running
    ///
    /// The guest agent freezes the file systems for that moment, if it answers. A snapshot is in the same pool as the
    /// disks, so it is no backup. It has neither the memory nor the settings of the VM.
    #[command(
        after_help = "Examples:\n  plasmavmc vm snapshot create web\n  plasmavmc vm snapshot create web before-upgrade"
    )]
    Create {
        #[arg(value_parser = parse_vm)]
        /// By id, vmid or name
        vm: String,
        /// Its name [default: made of the time]
        name: Option<String>,
        /// What it is for
        #[arg(short, long, default_value = "", hide_default_value = true)]
        description: String,
    },
    /// Show the snapshots of a VM, and which hosts have them
    #[command(visible_alias = "ls", after_help = "Example:\n  plasmavmc vm snapshot list web")]
    List {
        /// By id, vmid or name
        #[arg(value_parser = parse_vm)]
        vm: String,
    },
    /// Take the disks back to a snapshot, and delete all later snapshots. A VM that runs is switched off and started again
    ///
    /// For a day, the snapshot 'undo' brings back the replaced disks. Another revert or restore deletes them.
    #[command(after_help = "Example:\n  plasmavmc vm snapshot revert web before-upgrade")]
    Revert {
        /// By id, vmid or name
        #[arg(value_parser = parse_vm)]
        vm: String,
        /// The snapshot
        name: String,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
    /// Delete a snapshot. What the guest sees stays as it is
    #[command(
        visible_alias = "rm",
        after_help = "Example:\n  plasmavmc vm snapshot delete web before-upgrade"
    )]
    Delete {
        /// By id, vmid or name
        #[arg(value_parser = parse_vm)]
        vm: String,
        /// The snapshot
        name: String,
    },
}

#[derive(Debug, Clone, Args)]
pub struct TargetArg {
    /// The backup target [default: the only one]
    #[arg(short, long, value_name = "NAME", default_value = "", hide_default_value = true)]
    pub target: String,
}

#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Where backups go
    #[command(subcommand, after_help = "Example:\n  plasmavmc backup target add nas /mnt/nas/vms")]
    Target(TargetCommand),
    /// Which VMs are backed up when, and how long their backups stay
    #[command(subcommand, after_help = "Example:\n  plasmavmc backup plan set nightly")]
    Plan(PlanCommand),
    /// Show for each VM its last backup, and the last one that is known to boot
    #[command(after_help = "Example:\n  plasmavmc backup status")]
    Status,
    /// Back up VMs now. They keep running, and these backups stay until they are deleted
    #[command(after_help = "Examples:\n  plasmavmc backup create web db\n  plasmavmc backup create --all")]
    Create {
        /// By id, vmid or name
        #[arg(value_name = "VM", value_parser = parse_vm, required_unless_present = "all")]
        vms: Vec<String>,
        /// All VMs that have disks
        #[arg(long, conflicts_with = "vms")]
        all: bool,
        #[command(flatten)]
        target: TargetArg,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Show the backups in a target
    #[command(
        visible_alias = "ls",
        after_help = "Examples:\n  plasmavmc backup list\n  plasmavmc backup list web"
    )]
    List {
        /// Only those of this VM, which may be deleted
        vm: Option<String>,
        #[command(flatten)]
        target: TargetArg,
    },
    /// Boot the last backup of a VM in another VM without a network, to see that it works
    #[command(after_help = "Example:\n  plasmavmc backup test web")]
    Test {
        /// By id, vmid or name
        #[arg(value_parser = parse_vm)]
        vm: String,
        #[command(flatten)]
        target: TargetArg,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Bring a VM back from a backup
    ///
    /// A VM that exists keeps its settings, gets the disks of the backup, and loses its snapshots. It runs on until the
    /// whole backup is read, and is then switched off and started again. A VM that was deleted is created as it was.
    ///
    /// For a day, 'vm snapshot revert VM undo' brings back the replaced disks. Another restore or revert deletes them.
    #[command(
        after_help = "Examples:\n  plasmavmc backup restore web\n  plasmavmc backup restore web --backup 1a2b3c4d --as web-yesterday --start"
    )]
    Restore(RestoreArgs),
    /// Get single files back: boot a backup in a temporary VM, from which 'guest cp' copies them
    ///
    /// The original is not touched. The temporary VM has no network, needs as much room as the original, and is deleted
    /// after a day.
    #[command(after_help = "Examples:\n  plasmavmc backup open web\n  plasmavmc backup open web --backup 1a2b3c4d")]
    Open(WhichBackup),
    /// Give a new cluster the networks, users, plans and VMs of a lost one
    ///
    /// Add the target first, with its key. Nothing that this cluster has is replaced, so the command can be repeated.
    /// VMs that were on are started: see to it that the old hosts are off.
    #[command(after_help = "Example:\n  plasmavmc backup restore-cluster --from /mnt/nas/vms --key-file nas.key")]
    RestoreCluster {
        /// Add this repository as a target first
        #[arg(long, value_name = "URL", requires = "key_file")]
        from: Option<String>,
        /// The name of the target, as the old cluster had it [default: the only one, or `backups`]
        #[arg(short, long, value_name = "NAME")]
        target: Option<String>,
        #[command(flatten)]
        access: AccessArgs,
        /// Leave all VMs with disks switched off
        #[arg(long)]
        no_start: bool,
    },
    /// Delete one backup. Its space is freed within two days
    #[command(visible_alias = "rm", after_help = "Example:\n  plasmavmc backup delete 1a2b3c4d")]
    Delete {
        /// Its id, as `backup list` shows it
        backup: String,
        #[command(flatten)]
        target: TargetArg,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
}

#[derive(Debug, Args)]
pub struct WhichBackup {
    /// By id, vmid or name. It may be deleted
    pub vm: String,
    /// Its id, as `backup list` shows it [default: the newest one]
    #[arg(long, value_name = "ID")]
    pub backup: Option<String>,
    #[command(flatten)]
    pub target: TargetArg,
}

#[derive(Debug, Args)]
pub struct RestoreArgs {
    #[command(flatten)]
    pub which: WhichBackup,
    /// Make another VM with this name and new network addresses, and leave the original alone
    #[arg(long = "as", value_name = "NAME")]
    pub new_name: Option<String>,
    /// The host of a VM that is created [default: the best one]
    #[arg(long)]
    pub host: Option<String>,
    /// You have made sure that the VM's host is off: create the VM on another one, with its name and addresses
    #[arg(long, conflicts_with = "new_name")]
    pub host_is_dead: bool,
    /// Start a VM that is created
    #[arg(long)]
    pub start: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
    #[command(flatten)]
    pub wait: WaitArgs,
}

#[derive(Debug, Args)]
pub struct AccessArgs {
    /// The key of a repository that exists; - is standard input
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    /// For SFTP: the private key that the hosts log in with, without a passphrase
    #[arg(long, value_name = "FILE")]
    pub ssh_key: Option<PathBuf>,
    /// For SFTP: the server's public keys, as ssh-keyscan prints them
    #[arg(long, value_name = "FILE", requires = "ssh_key")]
    pub known_hosts: Option<PathBuf>,
    /// The server refuses to delete, so the cluster does not try to. 'plasmavmc-backup expire' does it there
    #[arg(long)]
    pub append_only: bool,
}

#[derive(Debug, Subcommand)]
pub enum TargetCommand {
    /// Create an encrypted repository in restic's format, or open one that exists
    ///
    /// S3 takes AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_DEFAULT_REGION from the environment. S3 and SFTP need
    /// rclone on every host.
    #[command(
        after_help = "Examples:\n  plasmavmc backup target add nas /mnt/nas/vms\n  plasmavmc backup target add vault rest:https://vms:secret@vault:8000/vms --append-only\n  plasmavmc backup target add cloud s3:https://s3.example.org/bucket\n  plasmavmc backup target add far sftp:me@far:vms --ssh-key far.key --known-hosts far.pub"
    )]
    Add {
        /// What the cluster calls it
        name: String,
        /// A directory that every host has mounted, rest:URL, s3:URL/BUCKET or sftp:USER@HOST:PATH
        url: String,
        #[command(flatten)]
        access: AccessArgs,
    },
    /// Show that you have a copy of the key. It is asked for, or read from standard input
    #[command(after_help = "Example:\n  plasmavmc backup target confirm nas")]
    Confirm {
        /// The target
        name: String,
    },
    /// Show the targets
    #[command(visible_alias = "ls", after_help = "Example:\n  plasmavmc backup target list")]
    List,
    /// Look for damage in a repository
    #[command(after_help = "Example:\n  plasmavmc backup target check nas --read-data")]
    Check {
        /// The target
        name: String,
        /// Read all data, not only the lists of it
        #[arg(long)]
        read_data: bool,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Forget a target and its key. The repository stays as it is
    #[command(visible_alias = "rm", after_help = "Example:\n  plasmavmc backup target remove nas")]
    Remove {
        /// The target
        name: String,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
    },
}

#[derive(Debug, Subcommand)]
pub enum PlanCommand {
    /// Create a plan, or replace it as a whole. VMs without a backup get one at once
    #[command(
        after_help = "Examples:\n  plasmavmc backup plan set nightly\n  plasmavmc backup plan set hourly --label env=prod --every 1h --keep-last 24"
    )]
    Set(PlanArgs),
    /// Show the plans
    #[command(visible_alias = "ls", after_help = "Example:\n  plasmavmc backup plan list")]
    List,
    /// Delete a plan. Its backups stay
    #[command(
        visible_alias = "rm",
        after_help = "Example:\n  plasmavmc backup plan delete nightly"
    )]
    Delete {
        /// The plan
        name: String,
    },
}

#[derive(Debug, Args)]
pub struct PlanArgs {
    /// The plan
    pub name: String,
    #[command(flatten)]
    pub target: TargetArg,
    /// Only this VM, by name; may be given more than once [default: all, also future ones]
    #[arg(long = "vm", value_name = "NAME")]
    pub vms: Vec<String>,
    /// Only VMs with this label; if given more than once, with all of them
    #[arg(short, long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    pub labels: Vec<(String, String)>,
    /// How often
    #[arg(long, value_name = "TIME", default_value = "24h", value_parser = parse_duration)]
    pub every: Duration,
    /// When one of the backups is due
    #[arg(long, value_name = "HH:MM", default_value = "02:00", value_parser = parse_time_of_day)]
    pub at: u64,
    /// The time zone of --at, such as Europe/Berlin [default: that of this machine]
    #[arg(long, value_name = "ZONE")]
    pub time_zone: Option<String>,
    /// Keep so many of the newest backups of each VM
    #[arg(long, value_name = "N", default_value_t = Keep::USUAL.last)]
    pub keep_last: u32,
    /// Keep the last one of so many days
    #[arg(long, value_name = "N", default_value_t = Keep::USUAL.daily)]
    pub keep_daily: u32,
    /// Keep the last one of so many weeks
    #[arg(long, value_name = "N", default_value_t = Keep::USUAL.weekly)]
    pub keep_weekly: u32,
    /// Keep the last one of so many months
    #[arg(long, value_name = "N", default_value_t = Keep::USUAL.monthly)]
    pub keep_monthly: u32,
    /// Keep the last one of so many years
    #[arg(long, value_name = "N", default_value_t = Keep::USUAL.yearly)]
    pub keep_yearly: u32,
    /// How often the newest backup of each VM is booted, to see that it works
    #[arg(long, value_name = "TIME", default_value = "168h", value_parser = parse_duration)]
    pub test_every: Duration,
    /// Never boot them
    #[arg(long, conflicts_with = "test_every")]
    pub no_test: bool,
    /// How many VMs each host works on at the same time
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub at_once: u32,
}

/// Seconds since midnight.
fn parse_time_of_day(text: &str) -> Result<u64, String> {
    let parts = text
        .split_once(':')
        .and_then(|(hours, minutes)| Some((hours.parse().ok()?, minutes.parse().ok()?)));
    match parts {
        Some((hours @ 0_u64..24, minutes @ 0_u64..60)) => Ok(hours * 3600 + minutes * 60),
        _ => Err("it is no time of day such as 02:30".to_owned()),
    }
}

#[derive(Debug, Subcommand)]
pub enum ImportCommand {
    /// Move a VM here from a Proxmox host, with its disks, MAC addresses, UUID and UEFI variables
    ///
    /// The disks are copied while the VM runs there. Then it is shut down, what has changed is sent, and it starts here.
    /// The original stays as it is, switched off. Everything goes through this machine, and ssh logs in as it usually does.
    #[command(
        after_help = "Examples:\n  plasmavmc import proxmox root@pve1 100\n  plasmavmc import proxmox root@pve1 101 --pool fast --network lan --yes"
    )]
    Proxmox(ProxmoxArgs),
    /// Make a VM from files on this machine: an OVA or OVF file, a definition of libvirt's, or disks
    ///
    /// The original has to be off, and is only read. This machine needs qemu-img. A guest from VMware, VirtualBox or
    /// Hyper-V gets SATA disks and e1000 cards. A cloud image has no drivers for those, and needs --virtio.
    #[command(
        after_help = "Examples:\n  plasmavmc import file appliance.ova\n  plasmavmc import file web.xml\n  plasmavmc import file system.vmdk data.vmdk --name shop --memory 4G --uefi"
    )]
    File(FileArgs),
}

#[derive(Debug, Args)]
pub struct FileArgs {
    /// One .ova, .ovf or .xml (of 'virsh dumpxml'), or the disks of one VM: .vmdk, .vdi, .vhd, .vhdx, .qcow2, .raw, .img
    #[arg(value_name = "FILE", required = true)]
    pub files: Vec<PathBuf>,
    /// Instead of the number in the file
    #[arg(long, value_name = "N")]
    pub vcpus: Option<u32>,
    /// Instead of the size in the file, such as 4G
    #[arg(long, value_name = "SIZE", value_parser = parse_size_mb)]
    pub memory: Option<u64>,
    /// The guest boots with UEFI
    #[arg(long)]
    pub uefi: bool,
    /// The guest has virtio drivers, so give it these faster disks and cards
    #[arg(long)]
    pub virtio: bool,
    #[command(flatten)]
    pub arrival: ArrivalArgs,
}

#[derive(Debug, Args)]
pub struct ProxmoxArgs {
    /// The host that has the VM, for ssh
    #[arg(value_name = "root@HOST")]
    pub login: String,
    /// The number of the VM there
    pub id: u32,
    #[command(flatten)]
    pub arrival: ArrivalArgs,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
}

/// What an imported VM is here.
#[derive(Debug, Args)]
pub struct ArrivalArgs {
    /// Its name here [default: as there]
    #[arg(long)]
    pub name: Option<String>,
    /// The pool for its disks
    #[arg(long, default_value = "default")]
    pub pool: String,
    /// The host for it [default: the best one]
    #[arg(long)]
    pub host: Option<String>,
    /// Connect all its cards to this network [default: lan for those on a bridge, otherwise private]
    #[arg(long, value_name = "NAME")]
    pub network: Option<String>,
    /// Import it although it has a TPM or devices of its host, which are left out
    #[arg(long)]
    pub without_devices: bool,
    /// Leave it switched off here
    #[arg(long)]
    pub no_start: bool,
}
