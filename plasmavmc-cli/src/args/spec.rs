//! The flags of `plasmavmc vm create`: one for every common setting. A file can set all others.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use plasmavmc_proto::api::{AgentPolicy, Dependency, Display, ExposedPort, HaPolicy, Nic, ReadyWhen, RestartPolicy};

use super::{UntilArgs, WaitArgs};
use crate::parse::{
    DiskArg, parse_allowed_ports, parse_dependency, parse_disk, parse_duration, parse_exposed_port, parse_image,
    parse_label, parse_nic, parse_ready_when, parse_restart, parse_size_mb, parse_vm, whole_number,
};

pub const EXAMPLES: &str = "\
Examples:
  plasmavmc vm create web --image debian-12
  plasmavmc vm create web --image debian-12 --size 40G --vcpus 4 --memory 8G --nic network=lan
  plasmavmc vm create web --image debian-12 --expose 8080:80
  plasmavmc vm create web --image debian-12 --nic network=lan --allow 22,80,443
  plasmavmc vm create web --image debian-12 --wait=cloud-init
  plasmavmc vm create db --image debian-12 --ready-when port:5432
  plasmavmc vm create shop --image debian-12 --depends-on db
  plasmavmc vm create old --iso debian-12-netinst --size 20G
  plasmavmc vm create db --vcpus 4 --memory 8G --disk path=/srv/db.qcow2,size=20G --nic bridge=br0
  plasmavmc vm create tiny --vcpus 1 --memory 512M --kernel /srv/vmlinuz --initrd /srv/initrd
  plasmavmc vm create web --file web.yaml --vmid 101 --stopped

With --image or --iso, a VM has a first disk called root, 2 CPUs, 2G of memory and a card in the network private, \
unless you choose otherwise. With --image, `vm ssh` logs in. With --iso, you install the system by hand: `vm screen` \
shows it.

--disk is a list of:
  path=/FILE              a file or block device below a directory that the host opens to VMs
                          (/srv), or
  pool=POOL[,volume=V]    a volume of a pool, created for this VM and deleted with it. Without
                          path= and pool=, it is in the pool default
  size=SIZE               10G, 512M; needed, except with image=
  image=IMAGE             make it from an image of the cluster
  from=/IMAGE             make it a clone of this image (or of POOL:IMAGE, a file in a pool);
                          from-format=qcow2|raw
  kept-from=ID            take over the volume that a deleted VM has kept: `volume list` prints
                          all of it
  iops=N                  the most reads and writes per second
  bandwidth=SIZE          the most bytes per second: 50M are 50 MiB/s
  name= format=qcow2|raw bus=virtio-blk|virtio-scsi|sata readonly serial=
  cache=none|writeback|writethrough|directsync|unsafe aio=threads|native|io-uring
  discard=unmap|ignore

--nic is a list of:
  network=NETWORK         a network of the cluster; in a private one also address=10.90.1.20, or
  bridge=BRIDGE           a bridge of the host, or
  user                    the network of the host, through QEMU; nobody can connect to the VM
  bandwidth=SIZE          the most bytes per second in each direction: 10M are 10 MiB/s
  mac= model=virtio|e1000 queues= name=

A file has the fields of `plasmavmc vm get VM -o yaml` under `spec`; flags override it.";

#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Unique in the cluster; the file may contain it instead
    pub name: Option<String>,
    /// Make the first disk from this image; it is pulled first if the cluster does not have it
    #[arg(long, value_name = "IMAGE", value_parser = parse_image)]
    pub image: Option<String>,
    /// The size of the first disk: 10G if not given, or that of the image if it is larger
    #[arg(long, value_name = "SIZE", requires = "system", value_parser = parse_size_mb)]
    pub size: Option<u64>,
    /// The pool of the first disk: default, if not given
    #[arg(long, value_name = "POOL", requires = "system")]
    pub pool: Option<String>,
    /// Number of virtual CPUs
    #[arg(long, value_name = "N", value_parser = whole_number(1..=u32::MAX, 2))]
    pub vcpus: Option<u32>,
    /// Memory, such as 512M or 4G
    #[arg(short, long, value_name = "SIZE", value_parser = parse_size_mb)]
    pub memory: Option<u64>,
    /// A disk, such as pool=default,size=10G; may be given more than once
    #[arg(short, long = "disk", value_name = "SPEC", value_parser = parse_disk)]
    pub disks: Vec<DiskArg>,
    /// A network card, such as network=lan; may be given more than once
    #[arg(short, long = "nic", value_name = "SPEC", value_parser = parse_nic)]
    pub nics: Vec<Nic>,
    /// Put this ISO image of the cluster into a CD-ROM drive, to install from it; may be given more than once
    #[arg(long = "iso", value_name = "IMAGE", value_parser = parse_image)]
    pub isos: Vec<String>,
    /// Let port PORT of every host lead to a port of this VM, which needs a card in a private network; may be given
    /// more than once
    #[arg(long, value_name = "PORT:GUEST_PORT", value_parser = parse_exposed_port)]
    pub expose: Vec<ExposedPort>,
    /// Accept connections only at these ports, such as 22,80,8000-8100, and at exposed ones (all if not given)
    #[arg(long, value_name = "PORTS", value_parser = parse_allowed_ports)]
    pub allow: Option<String>,
    /// An ISO file of the host in a CD-ROM drive; may be given more than once
    #[arg(long = "cdrom", value_name = "/ISO", value_parser = parse_file_of_host)]
    pub cdroms: Vec<String>,
    /// A label for selecting VMs, such as env=prod; may be given more than once
    #[arg(short, long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    pub labels: Vec<(String, String)>,
    /// The specification as JSON or YAML; - reads it from standard input
    #[arg(short, long, value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Numeric id of the VM; the cluster chooses one if not given
    #[arg(long, value_name = "N", value_parser = whole_number(1..=u32::MAX, 101))]
    pub vmid: Option<u32>,
    /// Do not start the VM
    #[arg(long, conflicts_with = "until")]
    pub stopped: bool,
    #[command(flatten)]
    pub wait: WaitArgs,
    #[command(flatten)]
    pub until: UntilArgs,
    #[command(flatten)]
    pub guest: GuestArgs,
    #[command(flatten)]
    pub board: BoardArgs,
    #[command(flatten)]
    pub policy: PolicyArgs,
}

#[derive(Debug, Default, PartialEq, Args)]
#[command(next_help_heading = "First boot of a guest with cloud-init")]
pub struct GuestArgs {
    /// A public SSH key, or a file of them; may be given more than once (those of the cluster if not given, or
    /// ~/.ssh/*.pub)
    #[arg(long = "ssh-key", value_name = "KEY|FILE")]
    pub ssh_keys: Vec<String>,
    /// The user to log in as, who may use sudo (the one of the image if not given)
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    /// The hash of this user's password, for the console: "$(openssl passwd -6)" asks for the password and hashes it
    #[arg(long, value_name = "HASH")]
    pub password_hash: Option<String>,
    /// A #cloud-config or a script of your own; - reads it from standard input
    #[arg(long, value_name = "FILE")]
    pub user_data: Option<PathBuf>,
}

#[derive(Debug, Clone, Default, PartialEq, Args)]
#[command(next_help_heading = "Board and boot")]
pub struct BoardArgs {
    /// A kernel file on the host to boot instead of a disk
    #[arg(long, value_name = "/FILE", value_parser = parse_file_of_host)]
    pub kernel: Option<String>,
    /// The initrd for the kernel
    #[arg(long, value_name = "/FILE", requires = "kernel", value_parser = parse_file_of_host)]
    pub initrd: Option<String>,
    /// The kernel command line
    #[arg(long, value_name = "TEXT", requires = "kernel")]
    pub cmdline: Option<String>,
    /// UEFI instead of a BIOS
    #[arg(long)]
    pub uefi: bool,
    /// UEFI with Secure Boot
    #[arg(long)]
    pub secure_boot: bool,
    /// A TPM 2.0, which Windows 11 requires
    #[arg(long)]
    pub tpm: bool,
    /// q35, pc, or a version of one, such as pc-q35-7.2
    #[arg(long, value_name = "TYPE")]
    pub machine: Option<String>,
    /// A CPU model of QEMU; by default all features of the host, or the best model that all hosts have
    #[arg(long, value_name = "MODEL")]
    pub cpu: Option<String>,
    /// Number of CPU sockets
    #[arg(long, value_name = "N", value_parser = whole_number(1..=u32::MAX, 2))]
    pub sockets: Option<u32>,
    /// Boot order: names of disks, CD-ROMs and network cards
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    pub boot_order: Vec<String>,
    /// Whether the VM has a screen
    #[arg(long, value_enum)]
    pub display: Option<DisplayWord>,
}

#[derive(Debug, Clone, Default, PartialEq, Args)]
#[command(next_help_heading = "Policies")]
pub struct PolicyArgs {
    /// Whether stopping and rebooting need the guest agent (new VMs: required)
    #[arg(long, value_enum)]
    pub agent: Option<AgentWord>,
    /// Whether it starts on another host when its own is lost (new VMs: auto)
    #[arg(long, value_enum, num_args = 0..=1, default_missing_value = "on")]
    pub ha: Option<HaWord>,
    /// With 2, another host has a replica of the disks with every flushed write, and takes over if this VM's host dies (new VMs:
    /// 2 if the cluster has the hosts and the room)
    #[arg(long, value_name = "N", value_parser = whole_number(1..=2, 2))]
    pub copies: Option<u32>,
    /// Priority from 0 to 255, higher first (new VMs: 100)
    #[arg(long, value_name = "N", value_parser = whole_number(0..=255, 200))]
    pub priority: Option<u32>,
    /// Restarts after a crash: never, or a number of tries within a time (new VMs: 3/10m)
    #[arg(long, value_name = "POLICY", value_parser = parse_restart)]
    pub restart: Option<RestartPolicy>,
    /// A VM that must run first: db, db:ready or db:running; may be given more than once
    #[arg(long, value_name = "VM", value_parser = parse_dependency)]
    pub depends_on: Vec<Dependency>,
    /// How long to wait after those VMs are up
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub start_delay: Option<Duration>,
    /// When VMs that depend on this one may start: port:5432 if it accepts connections there, script:'pg_isready -q' if
    /// that succeeds in the guest, or agent if the guest agent answers (agent if not given)
    #[arg(long, value_name = "CONDITION", value_parser = parse_ready_when)]
    pub ready_when: Option<ReadyWhen>,
    /// Leave the guest paused at every start, before its first instruction, until `vm resume`
    #[arg(long)]
    pub start_paused: bool,
    /// Refuse to delete the VM until somebody uses `vm update --unprotected`, which everybody may who may delete it
    #[arg(long)]
    pub protected: bool,
    /// For people: what the VM is for
    #[arg(long, value_name = "TEXT")]
    pub notes: Option<String>,
    /// Run only on this host; may be given more than once
    #[arg(long = "host", value_name = "HOST")]
    pub hosts: Vec<String>,
    /// Never run on the same host as this VM; may be given more than once
    #[arg(long, value_name = "VM", value_parser = parse_vm)]
    pub apart_from: Vec<String>,
    /// Run on the same host as this VM; may be given more than once
    #[arg(long, value_name = "VM", value_parser = parse_vm)]
    pub together_with: Vec<String>,
    /// Prefer this host if the VM fits there; may be given more than once
    #[arg(long, value_name = "HOST")]
    pub prefer_host: Vec<String>,
    /// Prefer another host than that of this VM; may be given more than once
    #[arg(long, value_name = "VM", value_parser = parse_vm)]
    pub prefer_apart_from: Vec<String>,
    /// Prefer the host of this VM; may be given more than once
    #[arg(long, value_name = "VM", value_parser = parse_vm)]
    pub prefer_together_with: Vec<String>,
}

pub(super) fn parse_file_of_host(text: &str) -> Result<String, String> {
    if text.starts_with('/') {
        Ok(text.to_owned())
    } else {
        Err("a host reads it, so it needs an absolute path".to_owned())
    }
}

macro_rules! words {
    ($(#[$doc:meta])* $word:ident is $policy:ident { $($(#[$value_doc:meta])* $value:ident),* $(,)? }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
        pub enum $word {
            $($(#[$value_doc])* $value,)*
        }

        impl From<$word> for i32 {
            fn from(word: $word) -> i32 {
                match word {
                    $($word::$value => $policy::$value.into(),)*
                }
            }
        }
    };
}

words!(AgentWord is AgentPolicy {
    /// Graceful actions start only if the agent has just answered
    Required,
    /// Through the agent if it answers, otherwise by the ACPI power button
    Optional,
    /// There is no agent: always by the ACPI power button
    None,
});
words!(HaWord is HaPolicy {
    /// If the cluster and the disks allow it
    Auto,
    /// Always; refused if the cluster or the disks do not allow it
    On,
    Off,
});
words!(DisplayWord is Display {
    /// A screen, over VNC
    Vnc,
    /// The serial console only
    None,
});
