//! The flags of `plasmavmc vm create`: one for every common setting. A file can set all others.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, ValueEnum};
use plasmavmc_proto::api::{
    AgentPolicy, Dependency, Display, ExposedPort, GuestOs, HaPolicy, Nic, ReadyWhen, RestartPolicy, VmDevice,
};

use super::devices::parse_vm_device;
use super::{MilestoneArgs, WaitArgs};
use crate::parse::{
    DiskArg, integer_parser, parse_allowed_ports, parse_dependency, parse_disk, parse_duration, parse_exposed_port,
    parse_image, parse_label, parse_nic, parse_ready_when, parse_restart, parse_size_mb, parse_vm,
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
  plasmavmc vm create home --image haos --usb zigbee
  plasmavmc vm create win --iso win11 --os windows
  plasmavmc vm create db --vcpus 4 --memory 8G --disk path=/srv/db.qcow2,size=20G --nic bridge=br0
  plasmavmc vm create tiny --vcpus 1 --memory 512M --kernel /srv/vmlinuz --initrd /srv/initrd
  plasmavmc vm create web --file web.yaml --vmid 101 --stopped

With --image or --iso, the defaults are a first disk named root, 2 vCPUs, 2G of memory and a network card in the \
network private; appliances such as haos have their own. With --image, log in with `vm ssh`. With --iso, install the operating system manually using \
`vm screen`.

--disk options (comma-separated):
  path=/FILE              a file or block device under a host directory that VMs can access
                          (/srv), or
  path=/dev/disk/by-id/ID a whole disk of a host, with its size and serial number (`device list`), or
  pool=POOL[,volume=V]    a volume in a pool, created for this VM and deleted with it. Without
                          path= or pool=, the pool named default is used
  size=SIZE               10G, 512M; required unless image= is specified
  image=IMAGE             create the disk from one of the cluster's images
  from=/IMAGE             clone this image file (or POOL:IMAGE, a file in a pool);
                          from-format=qcow2|raw
  kept-from=ID            attach a volume kept from a deleted VM; `volume list` prints
                          the full options
  iops=N                  maximum I/O operations per second
  bandwidth=SIZE          maximum bytes per second: 50M is 50 MiB/s
  name= format=qcow2|raw bus=virtio-blk|virtio-scsi|sata readonly serial=
  cache=none|writeback|writethrough|directsync|unsafe aio=auto|threads|native
  discard=unmap|ignore

--nic options (comma-separated):
  network=NETWORK         a cluster network (if private, optionally with address=10.90.1.20), or
  bridge=BRIDGE           a bridge on the host, or
  user                    QEMU user-mode networking; no inbound connections, but the
                          guest reaches all that its host does, also localhost
  bandwidth=SIZE          maximum bytes per second in each direction: 10M is 10 MiB/s
  ip=192.168.1.2/24       a fixed address outside of private networks, set by cloud-init;
                          gateway=192.168.1.1 dns=192.168.1.1+9.9.9.9
  vlans=10+20             a trunk with these tagged VLANs
  any-mac                 the guest may use other MAC addresses, as for CARP, VRRP or macvlan
  extra-addresses=A+B     more addresses that the guest may use in a private network
  mac= model=virtio|e1000 queues= name=

--file takes the fields of `plasmavmc vm get VM -o yaml` under `spec`; flags override the file.";

#[derive(Debug, Args)]
pub struct CreateArgs {
    /// VM name, unique in the cluster; optional if set in --file
    pub name: Option<String>,
    /// Create the first disk from this image, which is pulled if necessary
    #[arg(long, value_name = "IMAGE", value_parser = parse_image)]
    pub image: Option<String>,
    /// Size of the first disk [default: 10G, or the image size if larger]
    #[arg(long, value_name = "SIZE", requires = "system", value_parser = parse_size_mb)]
    pub size: Option<u64>,
    /// Pool for the first disk [default: default]
    #[arg(long, value_name = "POOL", requires = "system")]
    pub pool: Option<String>,
    /// Number of vCPUs
    #[arg(long, visible_alias = "cores", value_name = "N", value_parser = integer_parser(1..=u32::MAX, 2))]
    pub vcpus: Option<u32>,
    /// Memory, such as 512M or 4G
    #[arg(short, long, value_name = "SIZE", value_parser = parse_size_mb)]
    pub memory: Option<u64>,
    /// Disk, such as pool=default,size=10G (repeatable)
    #[arg(short, long = "disk", value_name = "SPEC", value_parser = parse_disk)]
    pub disks: Vec<DiskArg>,
    /// Network card, such as network=lan (repeatable)
    #[arg(short, long = "nic", value_name = "SPEC", value_parser = parse_nic)]
    pub nics: Vec<Nic>,
    /// Attach one of the cluster's ISO images as a CD-ROM to install from (repeatable)
    #[arg(long = "iso", value_name = "IMAGE", value_parser = parse_image)]
    pub isos: Vec<String>,
    /// Forward PORT on every host to a port of this VM; requires a network card in a private
    /// network. With /udp at the end, UDP is forwarded, too (repeatable)
    #[arg(long, value_name = "PORT:GUEST_PORT", value_parser = parse_exposed_port)]
    pub expose: Vec<ExposedPort>,
    /// Allow inbound connections only to these ports, such as 80,8000-8100, and to forwarded
    /// ports. 22@192.168.1.0/24 allows a port only from these addresses [default: all]
    #[arg(long, value_name = "PORTS", value_parser = parse_allowed_ports)]
    pub allow: Option<String>,
    /// Allow outbound connections only to these ports, such as 53,443,all@10.0.0.5, or `none`. Ping, and
    /// UDP to ports from 32768 up, stay open [default: all]
    #[arg(long, value_name = "PORTS", value_parser = parse_allowed_ports)]
    pub allow_out: Option<String>,
    /// Attach an ISO file on the host as a CD-ROM (repeatable)
    #[arg(long = "cdrom", value_name = "/ISO", value_parser = parse_host_path)]
    pub cdroms: Vec<String>,
    /// Label for selecting VMs, such as env=prod (repeatable)
    #[arg(short, long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    pub labels: Vec<(String, String)>,
    /// VM spec in JSON or YAML, or - for standard input; other options override its values
    #[arg(short, long, value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Numeric VM ID [default: assigned automatically]
    #[arg(long, value_name = "N", value_parser = integer_parser(1..=u32::MAX, 101))]
    pub vmid: Option<u32>,
    /// Do not start the VM
    #[arg(long, conflicts_with = "until")]
    pub stopped: bool,
    #[command(flatten)]
    pub wait: WaitArgs,
    #[command(flatten)]
    pub until: MilestoneArgs,
    #[command(flatten)]
    pub guest: GuestArgs,
    #[command(flatten)]
    pub board: HardwareArgs,
    #[command(flatten)]
    pub policy: VmPolicyArgs,
}

#[derive(Debug, Default, PartialEq, Args)]
#[command(next_help_heading = "First boot (cloud-init)")]
pub struct GuestArgs {
    /// Public SSH key or a file of keys (repeatable) [default: the cluster's keys, or ~/.ssh/*.pub]
    #[arg(long = "ssh-key", value_name = "KEY|FILE")]
    pub ssh_keys: Vec<String>,
    /// Login user, with sudo access [default: the image's user]
    #[arg(long, value_name = "NAME")]
    pub user: Option<String>,
    /// Password hash for console login; generate one with "$(openssl passwd -6)"
    #[arg(long, value_name = "HASH")]
    pub password_hash: Option<String>,
    /// Custom #cloud-config file or script, or - for standard input
    #[arg(long, value_name = "FILE")]
    pub user_data: Option<PathBuf>,
}

#[derive(Debug, Clone, Default, PartialEq, Args)]
#[command(next_help_heading = "Hardware and boot")]
pub struct HardwareArgs {
    /// Kernel file on the host, for direct kernel boot, or built-in:tiny for the test guest
    #[arg(long, value_name = "/FILE", value_parser = parse_kernel)]
    pub kernel: Option<String>,
    /// Initrd for --kernel
    #[arg(long, value_name = "/FILE", requires = "kernel", value_parser = parse_host_path)]
    pub initrd: Option<String>,
    /// Kernel command line
    #[arg(long, value_name = "TEXT", requires = "kernel")]
    pub cmdline: Option<String>,
    /// Operating system, if it needs special virtual hardware. A new Windows VM with an image or an
    /// ISO also gets Secure Boot, a TPM, 4G of memory, a disk of 64G, and a disc with drivers
    #[arg(long, value_enum)]
    pub os: Option<OsWord>,
    /// Use BIOS, also if the image or the operating system would get UEFI
    #[arg(long, conflicts_with_all = ["uefi", "secure_boot"])]
    pub bios: bool,
    /// Use UEFI instead of BIOS
    #[arg(long)]
    pub uefi: bool,
    /// Use UEFI with Secure Boot
    #[arg(long)]
    pub secure_boot: bool,
    /// Add a TPM 2.0 (required by Windows 11)
    #[arg(long)]
    pub tpm: bool,
    /// USB device of the cluster: NAME, or NAME,optional to start without it if it is missing (repeatable)
    #[arg(long, value_name = "DEVICE", value_parser = parse_vm_device)]
    pub usb: Vec<VmDevice>,
    /// PCI device of the cluster: NAME, or NAME,optional to run without it on other hosts (repeatable)
    #[arg(long, value_name = "DEVICE", value_parser = parse_vm_device)]
    pub pci: Vec<VmDevice>,
    /// Machine type: q35, pc, or a specific version such as pc-q35-7.2 [default: the newest q35 that all hosts have]
    #[arg(long, value_name = "TYPE")]
    pub machine: Option<String>,
    /// QEMU CPU model [default: all host CPU features, or the best model that all hosts support]
    #[arg(long, value_name = "MODEL")]
    pub cpu: Option<String>,
    /// CPU features to add to the model or to remove from it, such as +aes,-svm,-vmx. Replaces the whole list
    #[arg(long, value_name = "FLAGS", value_delimiter = ',', allow_hyphen_values = true)]
    pub cpu_flags: Vec<String>,
    /// Number of CPU sockets that the vCPUs are divided among
    #[arg(long, value_name = "N", value_parser = integer_parser(1..=u32::MAX, 2))]
    pub sockets: Option<u32>,
    /// Boot order: names of disks, CD-ROMs and network cards
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    pub boot_order: Vec<String>,
    /// Display type
    #[arg(long, value_enum)]
    pub display: Option<DisplayWord>,
}

#[derive(Debug, Clone, Default, PartialEq, Args)]
#[command(next_help_heading = "Policies")]
pub struct VmPolicyArgs {
    /// Whether stop and reboot require the guest agent (default for new VMs: required)
    #[arg(long, value_enum)]
    pub agent: Option<AgentWord>,
    /// High availability: restart the VM on another host after a host failure (default for new VMs:
    /// auto)
    #[arg(long, value_enum, num_args = 0..=1, default_missing_value = "on")]
    pub ha: Option<HaWord>,
    /// Number of disk replicas. With 2, every flushed write is replicated to a second host, which
    /// takes over after a host failure (default for new VMs: 2 if the cluster has enough hosts and
    /// capacity). With 3, the VM stays protected while one host is down
    #[arg(long, value_name = "N", value_parser = integer_parser(1..=3, 2))]
    pub replicas: Option<u32>,
    /// Priority from 0 to 255: higher is first in start, failover and drain, last in stop (default for new VMs: 100)
    #[arg(long, value_name = "N", value_parser = integer_parser(0..=255, 200))]
    pub priority: Option<u32>,
    /// Restart policy after a crash: never, or ATTEMPTS/PERIOD (default for new VMs: 3/10m)
    #[arg(long, value_name = "POLICY", value_parser = parse_restart)]
    pub restart: Option<RestartPolicy>,
    /// VM that must start first: db, db:ready or db:running (repeatable)
    #[arg(long, value_name = "VM", value_parser = parse_dependency)]
    pub depends_on: Vec<Dependency>,
    /// Start delay after the dependencies are up
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub start_delay: Option<Duration>,
    /// Readiness check that dependent VMs wait for: port:5432 (the port accepts connections),
    /// script:'pg_isready -q' (the script succeeds in the guest), or agent (the guest agent
    /// responds) [default: agent]
    #[arg(long, value_name = "CONDITION", value_parser = parse_ready_when)]
    pub ready_when: Option<ReadyWhen>,
    /// Always start the VM paused, before its first instruction, until `vm resume`
    #[arg(long)]
    pub start_paused: bool,
    /// Enable deletion protection. Any user with permission to delete the VM can disable it with
    /// `vm update --no-deletion-protection`
    #[arg(long)]
    pub deletion_protection: bool,
    /// VM description
    #[arg(long, value_name = "TEXT")]
    pub notes: Option<String>,
    /// Run only on this host (repeatable)
    #[arg(long = "host", value_name = "HOST")]
    pub hosts: Vec<String>,
    /// Anti-affinity: never run on the same host as this VM (repeatable)
    #[arg(long, value_name = "VM", value_parser = parse_vm)]
    pub apart_from: Vec<String>,
    /// Affinity: run on the same host as this VM (repeatable)
    #[arg(long, value_name = "VM", value_parser = parse_vm)]
    pub together_with: Vec<String>,
    /// Prefer this host if it has capacity (repeatable)
    #[arg(long, value_name = "HOST")]
    pub prefer_host: Vec<String>,
    /// Soft anti-affinity: avoid the host of this VM (repeatable)
    #[arg(long, value_name = "VM", value_parser = parse_vm)]
    pub prefer_apart_from: Vec<String>,
    /// Soft affinity: prefer the host of this VM (repeatable)
    #[arg(long, value_name = "VM", value_parser = parse_vm)]
    pub prefer_together_with: Vec<String>,
}

pub(super) fn parse_host_path(text: &str) -> Result<String, String> {
    if text.starts_with('/') {
        Ok(text.to_owned())
    } else {
        Err("must be an absolute path on the host".to_owned())
    }
}

fn parse_kernel(text: &str) -> Result<String, String> {
    match text {
        plasmavmc_types::DirectBoot::BUILT_IN_KERNEL => Ok(text.to_owned()),
        path => parse_host_path(path),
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
    /// Graceful actions require a responding guest agent
    Required,
    /// Use the guest agent if it responds, otherwise the ACPI power button
    Optional,
    /// No guest agent: always use the ACPI power button
    None,
});
words!(HaWord is HaPolicy {
    /// Enabled if the cluster and the disks support HA
    Auto,
    /// Required; fails if the cluster or the disks do not support HA
    On,
    Off,
});
words!(DisplayWord is Display {
    /// Graphical display over VNC
    Vnc,
    /// Serial console only
    None,
});
words!(OsWord is GuestOs {
    /// Linux, BSD, and all others
    Other,
    /// Hyper-V enlightenments, local time, and a generation ID
    Windows,
});
