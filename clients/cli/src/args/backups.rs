//! The arguments of `plasmavmc vm snapshot`, `plasmavmc backup` and `plasmavmc import`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::WaitArgs;
use crate::parse::{parse_duration, parse_label, parse_size_mb, parse_vm};

#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Take a snapshot of all disks of a VM without stopping it
    ///
    /// If the guest agent responds, the file systems are briefly frozen. A snapshot is stored in
    /// the same pool as the disks, so it is not a backup. It does not include the VM's memory or
    /// configuration.
    #[command(
        after_help = "Examples:\n  plasmavmc vm snapshot create web\n  plasmavmc vm snapshot create web before-upgrade"
    )]
    Create {
        #[arg(value_parser = parse_vm)]
        /// VM name, vmid or ID
        vm: String,
        /// Snapshot name [default: generated from the current time]
        name: Option<String>,
        /// Snapshot description
        #[arg(short, long, default_value = "", hide_default_value = true)]
        description: String,
    },
    /// List the snapshots of a VM and the hosts that store them
    #[command(visible_alias = "ls", after_help = "Example:\n  plasmavmc vm snapshot list web")]
    List {
        /// VM name, vmid or ID
        #[arg(value_parser = parse_vm)]
        vm: String,
    },
    /// Revert the disks to a snapshot. Later snapshots are kept. A running VM is powered off
    /// and restarted
    ///
    /// The replaced disks are kept as the snapshot 'undo' for one day, or until the next revert or
    /// restore.
    #[command(
        visible_alias = "rollback",
        after_help = "Example:\n  plasmavmc vm snapshot revert web before-upgrade"
    )]
    Revert {
        /// VM name, vmid or ID
        #[arg(value_parser = parse_vm)]
        vm: String,
        /// Snapshot name
        name: String,
        /// Do not ask for confirmation. Without a terminal, the command goes ahead without asking
        #[arg(short, long)]
        yes: bool,
        /// Permanently delete the snapshot 'undo' of an earlier revert or restore, if there is one. When you
        /// undo a restore: give up the snapshots that were taken since
        #[arg(long)]
        discard_undo: bool,
    },
    /// Delete a snapshot. The current disk contents are not affected
    #[command(
        visible_alias = "rm",
        after_help = "Example:\n  plasmavmc vm snapshot delete web before-upgrade"
    )]
    Delete {
        /// VM name, vmid or ID
        #[arg(value_parser = parse_vm)]
        vm: String,
        /// Snapshot name
        name: String,
    },
}

#[derive(Debug, Clone, Args)]
pub struct TargetArg {
    /// Backup target; optional if there is only one
    #[arg(short, long, value_name = "NAME", default_value = "", hide_default_value = true)]
    pub target: String,
}

#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Manage backup targets
    #[command(subcommand, after_help = "Example:\n  plasmavmc backup target add nas /mnt/nas/vms")]
    Target(TargetCommand),
    /// Manage backup plans: schedules and retention
    #[command(subcommand, after_help = "Example:\n  plasmavmc backup plan set nightly")]
    Plan(PlanCommand),
    /// Show each VM's latest backup, and the latest one that passed a restore test
    #[command(after_help = "Example:\n  plasmavmc backup status")]
    Status,
    /// Back up VMs now, without stopping them. These backups are kept until you delete them
    #[command(after_help = "Examples:\n  plasmavmc backup create web db\n  plasmavmc backup create --all")]
    Create {
        /// VM name, vmid or ID
        #[arg(value_name = "VM", value_parser = parse_vm, required_unless_present = "all")]
        vms: Vec<String>,
        /// Back up all VMs that have disks
        #[arg(long, conflicts_with = "vms")]
        all: bool,
        #[command(flatten)]
        target: TargetArg,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// List the backups in a backup target
    #[command(
        visible_alias = "ls",
        after_help = "Examples:\n  plasmavmc backup list\n  plasmavmc backup list web"
    )]
    List {
        /// Only backups of this VM, which can be a deleted VM
        vm: Option<String>,
        #[command(flatten)]
        target: TargetArg,
    },
    /// Run a restore test: boot a VM's latest backup in a temporary VM without a network
    #[command(after_help = "Example:\n  plasmavmc backup test web")]
    Test {
        /// VM name, vmid or ID
        #[arg(value_parser = parse_vm)]
        vm: String,
        #[command(flatten)]
        target: TargetArg,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Restore a VM from a backup
    ///
    /// For an existing VM, the disks are replaced, and the configuration is kept. The old disks and
    /// their snapshots stay for a day, as the snapshot undo. The VM keeps running until the whole
    /// backup has been read, and is then powered off and restarted. A deleted VM is recreated.
    ///
    /// 'vm snapshot revert VM undo' recovers the replaced disks for one day, or until the next
    /// restore or revert.
    #[command(
        after_help = "Examples:\n  plasmavmc backup restore web\n  plasmavmc backup restore web --backup 1a2b3c4d --as web-yesterday --start"
    )]
    Restore(RestoreArgs),
    /// List the files in a backup, without booting it
    ///
    /// A path begins with a partition; without a path, the partitions are listed. Reads ext2, ext3,
    /// ext4 and NTFS. For other file systems, LVM or encryption, use 'backup open'.
    #[command(after_help = "Examples:\n  plasmavmc backup files web\n  plasmavmc backup files web /root.1/etc")]
    Files {
        #[command(flatten)]
        which: BackupSelector,
        /// Directory in the backup
        #[arg(default_value = "/")]
        path: String,
    },
    /// Copy a file from a backup, without booting it
    #[command(after_help = "Example:\n  plasmavmc backup cp web /root.1/etc/fstab .")]
    Cp {
        #[command(flatten)]
        which: BackupSelector,
        /// File in the backup, as shown by 'backup files'
        path: String,
        /// Local file or directory. An existing file is replaced
        destination: std::path::PathBuf,
    },
    /// Boot a backup in a temporary VM, to look at it or to copy files with 'guest cp'
    ///
    /// The original VM is not affected. The temporary VM has no network, needs the same resources
    /// as the original, and is deleted after one day.
    #[command(after_help = "Examples:\n  plasmavmc backup open web\n  plasmavmc backup open web --backup 1a2b3c4d")]
    Open(BackupSelector),
    /// Bring the VMs and settings of another cluster here, from its backups (disaster recovery)
    ///
    /// First shows how old the state of each VM is, and what cannot be brought. This cluster then
    /// becomes their owner in the repository, and they start at once, in the order of their
    /// dependencies. If the old cluster comes back, it pauses them as soon as it reaches the
    /// repository. Until then they would run twice. The command is safe to repeat.
    #[command(
        visible_alias = "restore-cluster",
        after_help = "Examples:\n  plasmavmc backup take-over --from /srv/restic/vms --key-file far.key --dry-run\n  plasmavmc backup take-over --cluster-is-dead\n  plasmavmc backup take-over --cluster-is-dead --at 2026-03-14T09:00\n  plasmavmc backup take-over web"
    )]
    TakeOver(TakeOverArgs),
    /// Rehearse a take-over: boot copies of the VMs in isolated networks, report, and remove them
    ///
    /// The real VMs go on running, here or elsewhere, and the repository is not changed. The copies
    /// find each other by the names of the originals.
    #[command(after_help = "Examples:\n  plasmavmc backup rehearse\n  plasmavmc backup rehearse web db --at 6h")]
    Rehearse(RecoveryArgs),
    /// Move a VM to another cluster: shut it down, back it up, and release it for 'take-over' there
    ///
    /// It never runs in both, and loses nothing. It stays here, stopped and with its disks, until you
    /// delete it or take it over again.
    #[command(after_help = "Example:\n  plasmavmc backup hand-over web --target far")]
    HandOver {
        /// VM name, vmid or ID
        #[arg(value_parser = parse_vm)]
        vm: String,
        #[command(flatten)]
        target: TargetArg,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Undo a take-over or a hand-over: VMs go on here, with the disks that they have here
    ///
    /// What they have written in another cluster is not brought back. For that, use 'hand-over'
    /// there and 'take-over' here.
    #[command(after_help = "Examples:\n  plasmavmc backup reclaim web\n  plasmavmc backup reclaim --all")]
    Reclaim(ReclaimArgs),
    /// Delete a backup. The space is freed within two days
    #[command(visible_alias = "rm", after_help = "Example:\n  plasmavmc backup delete 1a2b3c4d")]
    Delete {
        /// Backup ID, as shown by `backup list`
        backup: String,
        #[command(flatten)]
        target: TargetArg,
        /// Do not ask for confirmation. Without a terminal, the command goes ahead without asking
        #[arg(short, long)]
        yes: bool,
    },
}

/// What a take-over or a rehearsal brings.
#[derive(Debug, Args)]
pub struct RecoveryArgs {
    /// Only these VMs, and their networks [default: all]
    #[arg(value_name = "VM")]
    pub vms: Vec<String>,
    /// Leave this VM out (repeatable)
    #[arg(long, value_name = "VM")]
    pub except: Vec<String>,
    /// Use the last backups before this local time, such as 2026-03-14T09:00, or this long ago, such as 6h
    #[arg(long, value_name = "TIME", value_parser = parse_past_time)]
    pub at: Option<u64>,
    /// If several clusters write to the repository: the one with this host
    #[arg(long, value_name = "HOST")]
    pub of_host: Option<String>,
    /// Only show what would be done
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub target: TargetArg,
    #[command(flatten)]
    pub wait: WaitArgs,
}

#[derive(Debug, Args)]
pub struct TakeOverArgs {
    #[command(flatten)]
    pub which: RecoveryArgs,
    /// Confirm that the VMs no longer run in their old cluster. Not needed after a hand-over
    #[arg(long)]
    pub cluster_is_dead: bool,
    /// Do not start the VMs
    #[arg(long)]
    pub no_start: bool,
    /// Copy the disks of each VM before it starts. Use this if the link to the repository is slow
    #[arg(long)]
    pub copy_first: bool,
    /// Restore missing users with their old secrets, single sign-on and the SSH keys for new
    /// VMs, even if this cluster already has users or VMs
    #[arg(long, conflicts_with = "vms")]
    pub with_users: bool,
    /// Permanently delete the snapshot 'undo' of a VM that comes back, if it has one
    #[arg(long)]
    pub discard_undo: bool,
    /// Do not ask for confirmation. Without a terminal, the command goes ahead without asking
    #[arg(short, long)]
    pub yes: bool,
    /// Add this repository as a backup target first, named by --target or else `backups`
    #[arg(long, value_name = "URL", requires = "key_file")]
    pub from: Option<String>,
    #[command(flatten)]
    pub access: RepositoryAccessArgs,
}

#[derive(Debug, Args)]
pub struct ReclaimArgs {
    /// VM name, vmid or ID
    #[arg(value_name = "VM", value_parser = parse_vm, required_unless_present = "all")]
    pub vms: Vec<String>,
    /// All VMs that another cluster has taken without a hand-over
    #[arg(long, conflicts_with = "vms")]
    pub all: bool,
    /// Also if another cluster is known to have a newer state of a VM
    #[arg(long)]
    pub force: bool,
    /// Do not ask for confirmation. Without a terminal, the command goes ahead without asking
    #[arg(short, long)]
    pub yes: bool,
    #[command(flatten)]
    pub target: TargetArg,
    #[command(flatten)]
    pub wait: WaitArgs,
}

/// In milliseconds since 1970.
fn parse_past_time(text: &str) -> Result<u64, String> {
    let now = jiff::Timestamp::now();
    let local = || {
        Some(
            text.parse::<jiff::civil::DateTime>()
                .ok()?
                .to_zoned_datetime(jiff::tz::TimeZone::system())
                .ok()?
                .timestamp(),
        )
    };
    let ago = || now.checked_sub(humantime::parse_duration(text).ok()?).ok();
    match text.parse().ok().or_else(local).or_else(ago) {
        Some(time) if time > now => Err("that time is in the future".to_owned()),
        Some(time) => Ok(time.as_millisecond().max(1).unsigned_abs()),
        None => Err("expected a time such as 2026-03-14T09:00, or an age such as 6h".to_owned()),
    }
}

#[derive(Debug, Args)]
pub struct BackupSelector {
    /// Name, vmid or ID of an existing or deleted VM
    pub vm: String,
    /// Backup ID, as shown by `backup list` [default: the latest backup]
    #[arg(long, value_name = "ID")]
    pub backup: Option<String>,
    #[command(flatten)]
    pub target: TargetArg,
}

#[derive(Debug, Args)]
pub struct RestoreArgs {
    #[command(flatten)]
    pub which: BackupSelector,
    /// Restore as a new VM with this name and new network addresses; the original is not affected
    #[arg(long = "as", value_name = "NAME")]
    pub new_name: Option<String>,
    /// Host for the VM if the restore creates one [default: automatic placement]
    #[arg(long)]
    pub host: Option<String>,
    /// Confirm that the VM's host is powered off, and recreate the VM on another host with the same
    /// name and addresses
    #[arg(long, conflicts_with = "new_name")]
    pub host_is_dead: bool,
    /// If the restore creates a VM, drop the placement rules that limit where it may run, such as a pin to a dead host
    #[arg(long)]
    pub drop_affinity: bool,
    /// Start the VM if the restore creates one
    #[arg(long)]
    pub start: bool,
    /// Run the VM from the backup at once, and copy its disks in the background (implies --start;
    /// an existing VM that is stopped stays stopped).
    /// Until `vm get` no longer shows the restore, the guest waits whenever the target is unreachable
    #[arg(long)]
    pub live: bool,
    /// Permanently delete the snapshot 'undo' of an earlier revert or restore, if there is one. During a
    /// live restore: delete what the guest has written since it began
    #[arg(long, conflicts_with = "new_name")]
    pub discard_undo: bool,
    /// Do not ask for confirmation. Without a terminal, the command goes ahead without asking
    #[arg(short, long)]
    pub yes: bool,
    #[command(flatten)]
    pub wait: WaitArgs,
}

#[derive(Debug, Args)]
pub struct RepositoryAccessArgs {
    /// Key file of an existing repository, or - for standard input
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
    #[command(flatten)]
    pub sftp: SftpArgs,
    /// The repository is append-only, so the cluster never deletes from it. Run 'plasmavmc-backup
    /// expire' on the backup server instead
    #[arg(long)]
    pub append_only: bool,
    /// The repository would survive a fire here. 'cluster status' counts only such backups against one
    #[arg(long)]
    pub off_site: bool,
    /// Upload limit for all hosts together, in Mbit/s [default: none]
    #[arg(long, value_name = "MBIT")]
    pub upload_limit: Option<u32>,
    /// Add the backup target even if some hosts cannot open it. Backups of their VMs will fail
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Args)]
pub struct SftpArgs {
    /// SFTP: private key that the hosts log in with; must not have a passphrase
    #[arg(long, value_name = "FILE")]
    pub ssh_key: Option<PathBuf>,
    /// SFTP: the server's public keys, in ssh-keyscan format
    #[arg(long, value_name = "FILE", requires = "ssh_key")]
    pub known_hosts: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub struct UpdateTargetArgs {
    /// Backup target name
    pub name: String,
    /// New address of the same repository. For S3, credentials in the environment replace the old ones
    #[arg(long)]
    pub url: Option<String>,
    #[command(flatten)]
    pub sftp: SftpArgs,
    /// Whether the repository is append-only
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub append_only: Option<bool>,
    /// Whether the repository would survive a fire here
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub off_site: Option<bool>,
    /// Upload limit for all hosts together, in Mbit/s; 0 removes it
    #[arg(long, value_name = "MBIT")]
    pub upload_limit: Option<u32>,
    /// Change the address even if some hosts cannot open it
    #[arg(long)]
    pub force: bool,
}

#[derive(Debug, Args)]
pub struct WatchTargetArgs {
    /// Backup target name
    pub name: String,
    /// Send an alert if the last backup of a VM is older than this [default: 30h]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub max_age: Option<Duration>,
    /// Interval between rehearsals. The first one begins now [default: 168h]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub rehearse_every: Option<Duration>,
    /// Do not rehearse
    #[arg(long, conflicts_with = "rehearse_every")]
    pub no_rehearsals: bool,
    /// Stop watching
    #[arg(long, conflicts_with_all = ["max_age", "rehearse_every", "no_rehearsals"])]
    pub off: bool,
}

#[derive(Debug, Subcommand)]
pub enum TargetCommand {
    /// Add a backup target: create an encrypted restic repository, or use an existing one
    ///
    /// For S3, AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_DEFAULT_REGION are read from the
    /// environment. S3 and SFTP require rclone on every host.
    #[command(
        after_help = "Examples:\n  plasmavmc backup target add nas nfs:192.168.1.9:/volume1/backups\n  plasmavmc backup target add share /mnt/share/vms\n  plasmavmc backup target add vault rest:https://vms:secret@vault:8000/vms --append-only\n  plasmavmc backup target add cloud s3:https://s3.example.org/bucket\n  plasmavmc backup target add far sftp:me@far:vms --ssh-key far.key --known-hosts far.pub"
    )]
    Add {
        /// Backup target name
        name: String,
        /// A directory mounted on every host, nfs:SERVER:/PATH, rest:URL, s3:URL/BUCKET or sftp:USER@HOST:PATH
        url: String,
        #[command(flatten)]
        access: RepositoryAccessArgs,
    },
    /// Change the address, the credentials or the options of a backup target
    #[command(
        after_help = "Examples:\n  plasmavmc backup target update far --upload-limit 15 --off-site\n  plasmavmc backup target update far --url rest:https://vms:secret@far:8000/vms"
    )]
    Update(UpdateTargetArgs),
    /// Watch the backups that another cluster writes to a target, and rehearse a take-over regularly
    ///
    /// An alert is sent when they get old, as when that site is gone, and when a rehearsal fails.
    /// For a target that is watched already, what you do not specify stays as it is.
    #[command(
        after_help = "Examples:\n  plasmavmc backup target watch home --max-age 30m\n  plasmavmc backup target watch home --off"
    )]
    Watch(WatchTargetArgs),
    /// Confirm that you have saved a backup target's key, by entering or piping it
    #[command(after_help = "Example:\n  plasmavmc backup target confirm nas")]
    Confirm {
        /// Backup target name
        name: String,
    },
    /// List backup targets
    #[command(visible_alias = "ls", after_help = "Example:\n  plasmavmc backup target list")]
    List,
    /// Check the integrity of a repository
    #[command(after_help = "Example:\n  plasmavmc backup target check nas --read-data")]
    Check {
        /// Backup target name
        name: String,
        /// Verify all data, not only the metadata
        #[arg(long)]
        read_data: bool,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Remove a backup target and its key from the cluster. The repository is not modified
    #[command(visible_alias = "rm", after_help = "Example:\n  plasmavmc backup target remove nas")]
    Remove {
        /// Backup target name
        name: String,
        /// Do not ask for confirmation. Without a terminal, the command goes ahead without asking
        #[arg(short, long)]
        yes: bool,
    },
}

#[derive(Debug, Subcommand)]
pub enum PlanCommand {
    /// Create or change a backup plan. VMs without a backup are backed up immediately
    ///
    /// The defaults apply to a new plan. In an existing one, what you do not specify stays as it is.
    #[command(
        after_help = "Examples:\n  plasmavmc backup plan set nightly\n  plasmavmc backup plan set often --label env=prod --every 5m --keep-last 12"
    )]
    Set(Box<PlanArgs>),
    /// List backup plans
    #[command(visible_alias = "ls", after_help = "Example:\n  plasmavmc backup plan list")]
    List,
    /// Delete a backup plan. Existing backups are kept
    #[command(
        visible_alias = "rm",
        after_help = "Example:\n  plasmavmc backup plan delete nightly"
    )]
    Delete {
        /// Backup plan name
        name: String,
    },
}

#[derive(Debug, Args)]
pub struct PlanArgs {
    /// Backup plan name
    pub name: String,
    #[command(flatten)]
    pub target: TargetArg,
    /// Only the VM with this name (repeatable) [default: all VMs, including future ones]
    #[arg(long = "vm", value_name = "NAME")]
    pub vms: Vec<String>,
    /// Only VMs with this label (repeatable; all must match)
    #[arg(short, long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    pub labels: Vec<(String, String)>,
    /// Remove the plan's VM names and labels, except those that you specify now
    #[arg(long)]
    pub all_vms: bool,
    /// Interval between backups; at least 1m. Below 15m, the guests' file systems are not frozen [default: 24h]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub every: Option<Duration>,
    /// Time of day that the schedule is aligned to [default: 02:00]
    #[arg(long, value_name = "HH:MM", value_parser = parse_time_of_day)]
    pub at: Option<u64>,
    /// Time zone for --at, such as Europe/Berlin [default: the local time zone]
    #[arg(long, value_name = "ZONE")]
    pub time_zone: Option<String>,
    /// Number of most recent backups to keep per VM [default: 3]
    #[arg(long, value_name = "N")]
    pub keep_last: Option<u32>,
    /// Number of hourly backups to keep per VM [default: 24 if the interval is at most 1h, otherwise 0]
    #[arg(long, value_name = "N")]
    pub keep_hourly: Option<u32>,
    /// Number of daily backups to keep per VM [default: 7]
    #[arg(long, value_name = "N")]
    pub keep_daily: Option<u32>,
    /// Number of weekly backups to keep per VM [default: 4]
    #[arg(long, value_name = "N")]
    pub keep_weekly: Option<u32>,
    /// Number of monthly backups to keep per VM [default: 6]
    #[arg(long, value_name = "N")]
    pub keep_monthly: Option<u32>,
    /// Number of yearly backups to keep per VM [default: 0]
    #[arg(long, value_name = "N")]
    pub keep_yearly: Option<u32>,
    /// Interval between restore tests, which boot each VM's latest backup [default: 168h]
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub test_every: Option<Duration>,
    /// Disable restore tests
    #[arg(long, conflicts_with = "test_every")]
    pub no_test: bool,
    /// Number of VMs that each host backs up to the target in parallel. First backups count separately [default: 1]
    #[arg(long, value_name = "N")]
    pub parallel: Option<u32>,
    /// Accept that a shorter retention deletes backups. Without a terminal, it is refused otherwise
    #[arg(short, long)]
    pub yes: bool,
}

/// Seconds since midnight.
fn parse_time_of_day(text: &str) -> Result<u64, String> {
    let parts = text
        .split_once(':')
        .and_then(|(hours, minutes)| Some((hours.parse().ok()?, minutes.parse().ok()?)));
    match parts {
        Some((hours @ 0_u64..24, minutes @ 0_u64..60)) => Ok(hours * 3600 + minutes * 60),
        _ => Err("expected a time of day, such as 02:30".to_owned()),
    }
}

#[derive(Debug, Subcommand)]
pub enum ImportCommand {
    /// Import a VM or an LXC container from a Proxmox host, with its disks and MAC addresses
    ///
    /// The disks are copied while the source VM is running. The source VM is then shut down, the
    /// remaining changes are copied, and the new VM starts. The source VM stays stopped and is
    /// otherwise unchanged. All data passes through this machine, using your usual ssh
    /// configuration.
    ///
    /// A Debian or Ubuntu container becomes a VM. It is shut down while its files are copied.
    #[command(
        after_help = "Examples:\n  plasmavmc import proxmox root@pve1 100\n  plasmavmc import proxmox root@pve1 101 --pool fast --network lan --yes"
    )]
    Proxmox(ProxmoxArgs),
    /// Import a VM from a VMware ESXi host, with its disks and MAC addresses
    ///
    /// The source VM must be stopped and have no snapshots, and is not modified. Enable SSH on the
    /// host first. All data passes through this machine, using your usual ssh configuration.
    #[command(
        after_help = "Examples:\n  plasmavmc import esxi root@esx1 'Web Shop' --dry-run\n  plasmavmc import esxi root@esx1 'Web Shop' --name shop"
    )]
    Esxi(EsxiArgs),
    /// Import VMs from local files: an OVA or OVF file, a VMware folder, libvirt domain XML, or disk images
    ///
    /// The source VM must be stopped, and is not modified. Requires qemu-img on this machine.
    /// Guests from VMware, VirtualBox or Hyper-V get SATA disks and e1000 network cards. Cloud
    /// images have no drivers for these and require --virtio.
    #[command(
        after_help = "Examples:\n  plasmavmc import file appliance.ova --dry-run\n  plasmavmc import file /mnt/datastore/shop\n  plasmavmc import file web.xml\n  plasmavmc import file system.vmdk data.vmdk --name shop --memory 4G --uefi"
    )]
    File(ImportFileArgs),
}

#[derive(Debug, Args)]
pub struct ImportFileArgs {
    /// One .ova, .ovf, .vmx (or its folder) or .xml (from 'virsh dumpxml'), or the disks of one VM:
    /// .vmdk, .vdi, .vhd, .vhdx, .qcow2, .raw, .img
    #[arg(value_name = "FILE", required = true)]
    pub files: Vec<PathBuf>,
    /// Import only this VM of a vApp [default: all]
    #[arg(long, value_name = "NAME")]
    pub only: Option<String>,
    #[command(flatten)]
    pub hardware: ImportedHardwareArgs,
    #[command(flatten)]
    pub arrival: ImportedVmArgs,
}

#[derive(Debug, Args)]
pub struct EsxiArgs {
    /// SSH destination of the ESXi host
    #[arg(value_name = "root@HOST")]
    pub login: String,
    /// Name or Vmid of the VM on that host
    pub vm: String,
    #[command(flatten)]
    pub hardware: ImportedHardwareArgs,
    #[command(flatten)]
    pub arrival: ImportedVmArgs,
}

#[derive(Debug, Args)]
pub struct ImportedHardwareArgs {
    /// Number of vCPUs; overrides the file
    #[arg(long, value_name = "N")]
    pub vcpus: Option<u32>,
    /// Memory, such as 4G; overrides the file
    #[arg(long, value_name = "SIZE", value_parser = parse_size_mb)]
    pub memory: Option<u64>,
    /// Boot with UEFI
    #[arg(long)]
    pub uefi: bool,
    /// Use faster virtio disks and network cards; requires virtio drivers in the guest
    #[arg(long)]
    pub virtio: bool,
}

#[derive(Debug, Args)]
pub struct ProxmoxArgs {
    /// SSH destination of the Proxmox host
    #[arg(value_name = "root@HOST")]
    pub login: String,
    /// VM or container ID in Proxmox
    pub id: u32,
    #[command(flatten)]
    pub arrival: ImportedVmArgs,
    /// Do not ask for confirmation. Without a terminal, the command goes ahead without asking
    #[arg(short, long)]
    pub yes: bool,
}

/// Settings of the imported VM.
#[derive(Debug, Args)]
pub struct ImportedVmArgs {
    /// Name of the new VM [default: the original name]
    #[arg(long)]
    pub name: Option<String>,
    /// Pool for the disks
    #[arg(long, default_value = "default")]
    pub pool: String,
    /// Destination host [default: automatic placement]
    #[arg(long)]
    pub host: Option<String>,
    /// Connect all network cards to this network [default: lan for bridged cards, otherwise
    /// private]
    #[arg(long, value_name = "NAME")]
    pub network: Option<String>,
    /// Import the VM without host devices that the cluster does not have, and with a new TPM if the
    /// state of its own cannot be read
    #[arg(long)]
    pub without_devices: bool,
    /// Do not start the imported VM
    #[arg(long)]
    pub no_start: bool,
    /// Show what the VM would get and whether the cluster accepts it, and change nothing
    #[arg(long)]
    pub dry_run: bool,
}
