//! One host: power, disk, and the processes on it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};

use super::cheap_disk::{CheapDisk, StalledDisk};
use super::disk::HostDisk;
use super::namespace::{HolderProcess, NetNamespace, run_with_input, spawn_in_pid_namespace};
use super::process::Process;
use super::volatile::VolatileFs;
use super::{HostDiskKind, LabError, Program, links};

const IPV4_PREFIX: [u8; 3] = [10, 77, 0];
const IPV6_PREFIX: u16 = 0xfd77;
const FIRST_ADDRESS: u8 = 10;
/// How long a killed PID namespace may take to disappear; the measured time is 25 ms.
const POWER_CUT_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs as PID 1 of a host. It prints its process id as seen from outside; bash reaps orphaned processes. /sys must be
/// mounted in the host's network namespace to show its interfaces.
const INIT_SCRIPT: &str = "
read -r outside _ </proc/self/stat
mount -t sysfs sys /mnt && mount --rbind /sys/fs/cgroup /mnt/fs/cgroup && mount --move /mnt /sys &&
mount -t proc proc /proc && echo \"$0\" >/proc/sys/kernel/hostname && echo \"$outside\"
";

/// The serial number is where a Raspberry Pi has it.
const IDENTITY_SCRIPT: &str = "
mount -t tmpfs firmware /sys/firmware
mkdir -p /sys/firmware/devicetree/base
echo \"$0\" >/sys/firmware/devicetree/base/serial-number
cat /proc/sys/kernel/random/uuid >/sys/firmware/boot_id
mount --bind /sys/firmware/boot_id /proc/sys/kernel/random/boot_id
";

/// A FUSE file system whose server never answers. It ends with this process, which holds its only descriptor.
const HANG_SCRIPT: &str = "
exec 9<>/dev/fuse
mount -i -t fuse -o fd=9,rootmode=40000,user_id=0,group_id=0,allow_other nas \"$0\" && echo ready
trap 'exec 9>&-; umount -l \"$0\"' EXIT
";

/// Storage that hangs until this value is dropped.
#[derive(Debug)]
pub struct HungMount {
    _holder: HolderProcess,
}

/// A machine of the lab.
#[derive(Debug)]
pub struct LabHost {
    index: usize,
    network: NetNamespace,
    disk: HostDisk,
    logs: PathBuf,
    anchor_mounts: PathBuf,
    power: Mutex<Option<PoweredState>>,
    volatile: Mutex<Vec<VolatileFs>>,
    cheap_disk: Mutex<Option<CheapDisk>>,
}

/// The parts that exist only while the host is on.
#[derive(Debug)]
struct PoweredState {
    /// The parent of PID 1. It exits with PID 1.
    shell: HolderProcess,
    /// PID 1 of the host, with its id outside of the namespace.
    init: u32,
    processes: Vec<Process>,
}

impl LabHost {
    /// Creates a host, connects it to the switch and turns it on.
    pub(super) fn create(
        index: usize,
        disk_kind: HostDiskKind,
        directory: &Path,
        switch: &NetNamespace,
        anchor: &HolderProcess,
    ) -> Result<Self, LabError> {
        let name = links::port_name(index);
        let logs = directory.join(&name);
        let disk = HostDisk::create(disk_kind, &logs.join("disk"), anchor)?;
        let mut unshare = Command::new("unshare");
        unshare.args(["--net", "--"]);
        let plug = HolderProcess::start(unshare, "echo ready", &name)?;
        let network = NetNamespace::from_holder(&plug)?;
        let wire = format!(
            "link add {name} type veth peer name eth0 netns {}\nlink set {name} master switch up\n",
            plug.pid()
        );
        switch.run_with_input("ip", "iproute2", &["-batch", "-"], &wire)?;
        let host = Self {
            index,
            network,
            disk,
            logs,
            anchor_mounts: anchor.namespace("mnt"),
            power: Mutex::new(None),
            volatile: Mutex::default(),
            cheap_disk: Mutex::default(),
        };
        let addresses = format!(
            "link set lo up\naddr add {}/24 dev eth0\naddr add {}/64 dev eth0 nodad\nlink set eth0 up\n",
            host.ipv4(),
            host.ipv6()
        );
        host.network
            .run_with_input("ip", "iproute2", &["-batch", "-"], &addresses)?;
        host.power_on()?;
        Ok(host)
    }

    pub fn index(&self) -> usize {
        self.index
    }

    pub fn ipv4(&self) -> Ipv4Addr {
        let last = FIRST_ADDRESS + u8::try_from(self.index).unwrap_or(u8::MAX);
        Ipv4Addr::new(IPV4_PREFIX[0], IPV4_PREFIX[1], IPV4_PREFIX[2], last)
    }

    pub fn ipv6(&self) -> Ipv6Addr {
        let last = u16::from(FIRST_ADDRESS) + u16::try_from(self.index).unwrap_or(u16::MAX);
        Ipv6Addr::new(IPV6_PREFIX, 0, 0, 0, 0, 0, 0, last)
    }

    /// The host's IPv4 address.
    pub fn address(&self) -> IpAddr {
        self.ipv4().into()
    }

    /// The path of the disk for processes on the host.
    pub fn disk(&self) -> &Path {
        self.disk.inside_path()
    }

    /// The same disk, for the test to inspect or damage. Works with the power off.
    pub fn disk_from_outside(&self) -> &Path {
        self.disk.outside_path()
    }

    /// Fills the host's limited disk.
    pub fn fill_disk(&self) -> Result<(), LabError> {
        match self.disk.fill()? {
            true => Ok(()),
            false => Err(LabError::UnlimitedDisk { host: self.index }),
        }
    }

    /// Frees the space that [`Self::fill_disk`] used.
    pub fn free_disk(&self) -> Result<(), LabError> {
        self.disk.remove_filler()
    }

    /// Mounts an empty directory over this one, only on this host, until its power is cut.
    pub fn hide_directory(&self, directory: &Path) -> Result<(), LabError> {
        self.change_mounts("mount -t tmpfs -o size=1m,mode=000 gone \"$0\"", directory)
    }

    /// Gives the host a new boot id and a serial number of its own, until its power is cut. Otherwise it has those of
    /// this machine.
    pub fn assign_identity(&self) -> Result<(), LabError> {
        self.change_mounts(IDENTITY_SCRIPT, format!("lab-4711-{}", self.index))
    }

    /// From now on, this directory is a file system of its own that loses in a power cut what was not synced.
    pub fn make_volatile(&self, directory: &Path, size_bytes: u64) -> Result<(), LabError> {
        let number = self.volatile.lock().len();
        let volatile = VolatileFs::create(self.volatile_image(number), directory, size_bytes)?;
        self.add_volatile(volatile)
    }

    /// The same for several directories, which share one disk that writes so many megabytes in a second.
    pub fn make_cheap_disk(&self, directories: &[(PathBuf, u64)], write_mb_per_s: u64) -> Result<(), LabError> {
        let mut partitions = Vec::new();
        for (number, (directory, size_bytes)) in (self.volatile.lock().len()..).zip(directories) {
            partitions.push(VolatileFs::create(self.volatile_image(number), directory, *size_bytes)?);
        }
        let images: Vec<PathBuf> = partitions.iter().map(|it| it.image.clone()).collect();
        let disk = CheapDisk::start(&images, write_mb_per_s, &self.logs.join("disk.pid"))?;
        for partition in &mut partitions {
            disk.take(partition);
        }
        *self.cheap_disk.lock() = Some(disk);
        partitions.into_iter().try_for_each(|it| self.add_volatile(it))
    }

    /// Stops that disk until the returned value is dropped, which must be before a power cut.
    pub fn stall_disk(&self) -> Option<StalledDisk> {
        self.cheap_disk.lock().as_ref().map(CheapDisk::stall)
    }

    fn volatile_image(&self, number: usize) -> PathBuf {
        self.logs.join(format!("volatile-{number}.img"))
    }

    fn add_volatile(&self, volatile: VolatileFs) -> Result<(), LabError> {
        self.mount_volatile(&volatile)?;
        self.volatile.lock().push(volatile);
        Ok(())
    }

    fn mount_volatile(&self, volatile: &VolatileFs) -> Result<(), LabError> {
        volatile.mount(|script| self.change_mounts(script, &volatile.directory))
    }

    /// The first of those directories as the test sees it, while the host is on.
    pub fn volatile_from_outside(&self) -> Option<PathBuf> {
        let directory = self.volatile.lock().first()?.directory.clone();
        self.path_from_outside(&directory)
    }

    /// Where the test finds what the processes of this host find at a path, while the host is on.
    pub fn path_from_outside(&self, directory: &Path) -> Option<PathBuf> {
        let init = self.power.lock().as_ref()?.init;
        Some(format!("/proc/{init}/root{}", directory.display()).into())
    }

    /// Runs a script in the mount namespace of the host. It gets the argument as `$0`.
    fn change_mounts(&self, script: &str, argument: impl AsRef<std::ffi::OsStr>) -> Result<(), LabError> {
        let power = self.power.lock();
        let Some(power) = power.as_ref() else {
            return Err(LabError::NoPower { host: self.index });
        };
        let mut enter = Command::new("nsenter");
        enter
            .arg(format!("--target={}", power.init))
            .args(["--mount", "--pid", "--", "sh", "-ec", script])
            .arg(argument);
        run_with_input(enter, "mount", "mount", "")
    }

    /// Mounts storage that never answers over a directory, only on this host, until the returned value is dropped.
    pub fn hang_directory(&self, directory: &Path) -> Result<HungMount, LabError> {
        let power = self.power.lock();
        let Some(power) = power.as_ref() else {
            return Err(LabError::NoPower { host: self.index });
        };
        // Enters the PID namespace too, because /proc there shows its process ids, and umount looks itself up.
        let mut enter = Command::new("nsenter");
        enter
            .arg(format!("--target={}", power.init))
            .args(["--mount", "--pid", "--"]);
        let holder = HolderProcess::start(enter, HANG_SCRIPT, &directory.to_string_lossy())?;
        Ok(HungMount { _holder: holder })
    }

    pub fn has_power(&self) -> bool {
        self.power.lock().is_some()
    }

    /// Turns the host on, with no processes but its old disk. Does nothing if it is on.
    pub fn power_on(&self) -> Result<(), LabError> {
        let mut power = self.power.lock();
        if power.is_some() {
            return Ok(());
        }
        let mut enter = Command::new("nsenter");
        enter
            .arg(format!("--net={}", self.network.path().display()))
            .arg(format!("--mount={}", self.anchor_mounts.display()))
            .args([
                "--",
                "unshare",
                "--pid",
                "--mount",
                "--uts",
                "--fork",
                "--kill-child",
                "--",
                // As on a real host. When an orphan ends whose new parent is in its session but not in its group, Linux
                // may take that group for an abandoned job, and sends SIGHUP if a member is stopped. The programs of
                // all hosts are in one group, so a fault on one host would end a stopped server on another.
                "setsid",
            ]);
        let name = links::port_name(self.index);
        let shell = HolderProcess::start(enter, INIT_SCRIPT, &name)?;
        let init = shell
            .ready_line
            .parse()
            .map_err(|_| LabError::ExitedEarly { what: name })?;
        *power = Some(PoweredState {
            shell,
            init,
            processes: Vec::new(),
        });
        drop(power);
        let volatile = self.volatile.lock().clone();
        volatile.iter().try_for_each(|it| self.mount_volatile(it))
    }

    /// Kills every process on the host at once, like a power cut. The disk stays.
    pub fn power_cut(&self) -> Result<(), LabError> {
        let volatile = self.volatile.lock().clone();
        let mounted = volatile.iter().filter_map(|it| self.path_from_outside(&it.directory));
        let pins: Vec<_> = mounted.map(|mounted| VolatileFs::pin_mount(&mounted)).collect();
        self.kill_all()?;
        volatile
            .iter()
            .zip(pins)
            .try_for_each(|(volatile, pin)| volatile.drop_unsynced(pin?))
    }

    fn kill_all(&self) -> Result<(), LabError> {
        let Some(mut power) = self.power.lock().take() else {
            return Ok(());
        };
        // The holder is the only process that reaps PID 1, and it has not been waited for, so the id cannot have been
        // reused.
        if let Some(init) = i32::try_from(power.init).ok().and_then(Pid::from_raw) {
            let _ = kill_process(init, Signal::KILL);
        }
        // The kernel keeps PID 1 until every process of its namespace is reaped. These are our children, so we reap
        // them.
        for process in &power.processes {
            process.kill();
        }
        if power.shell.wait(POWER_CUT_TIMEOUT) {
            return Ok(());
        }
        Err(LabError::Timeout {
            what: format!("the power cut of host {}", self.index),
            waited: POWER_CUT_TIMEOUT,
        })
    }

    /// Every process on the host, including PID 1, by its id outside of the namespace.
    pub fn processes(&self) -> Vec<u32> {
        let power = self.power.lock();
        let Some(PoweredState { init, processes, .. }) = power.as_ref() else {
            return Vec::new();
        };
        // Asking for the exit status reaps ended processes, so that they are not listed.
        for process in processes {
            let _ = process.exit_status();
        }
        let Ok(namespace) = std::fs::read_link(format!("/proc/{init}/ns/pid")) else {
            return Vec::new();
        };
        let pids = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
        pids.filter(|pid| std::fs::read_link(format!("/proc/{pid}/ns/pid")).is_ok_and(|other| other == namespace))
            .collect()
    }

    /// Runs a closure on a thread in the host's network namespace. Sockets created there stay in it.
    pub fn run_in_netns<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Result<T, LabError> {
        let done = std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                self.network.enter()?;
                Ok(work())
            });
            thread.join()
        });
        done.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Starts a program on the host. Its output goes to a log file in the lab's directory.
    pub fn spawn(&self, program: &Program) -> Result<Process, LabError> {
        let mut power = self.power.lock();
        let Some(power) = power.as_mut() else {
            return Err(LabError::NoPower { host: self.index });
        };
        let log = self.logs.join(format!("{}.log", program.log_name()));
        let out = std::fs::File::options()
            .create(true)
            .append(true)
            .open(&log)
            .map_err(LabError::for_path(&log))?;
        let both = out.try_clone().map_err(LabError::for_path(&log))?;
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--net={}", self.network.path().display()))
            .arg(format!("--mount=/proc/{}/ns/mnt", power.init))
            .arg(format!("--uts=/proc/{}/ns/uts", power.init))
            .arg("--")
            .arg(&program.path)
            .args(&program.args)
            .envs(program.env.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null())
            .stdout(out)
            .stderr(both);
        let child = spawn_in_pid_namespace(power.init, command)?;
        let process = Process::adopt(child, log).map_err(|source| LabError::Start {
            program: program.path.display().to_string(),
            source,
        })?;
        power.processes.retain(|old| old.exit_status().is_none());
        power.processes.push(process.clone());
        Ok(process)
    }
}

impl Drop for LabHost {
    fn drop(&mut self) {
        // If this fails, the remaining processes end when the pipe to their init closes.
        let _ = self.power_cut();
    }
}
