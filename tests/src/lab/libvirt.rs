//! The benchmark baseline: a separate libvirt daemon in its own mount namespace, so that it does not touch the host's.

use std::io::BufRead;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::lab::stats::millis;

pub const MEMORY_MB: u64 = 64;

const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// Its directories are mounted over the host's. Debian's daemon requires its users to exist, even if it is configured
/// to use others. The second argument has more settings, and the third one more arguments.
pub const DAEMON_SCRIPT: &str = r#"
set -e
cd "$1"
mkdir -p lv/etc lv/lib lv/log lv/cache
mkdir -p /etc/libvirt /run/libvirt /var/lib/libvirt /var/log/libvirt /var/cache/libvirt
mount --bind lv/etc /etc/libvirt
mount -t tmpfs tmpfs /run/libvirt
for name in lib log cache; do mount --bind "lv/$name" "/var/$name/libvirt"; done
cat >/etc/libvirt/qemu.conf <<CONF
user = "root"
group = "root"
security_driver = "none"
stdio_handler = "file"
cgroup_controllers = [ ]
namespaces = [ ]
remember_owner = 0
CONF
printf 'listen_tls = 0\nauth_unix_rw = "none"\nauth_unix_ro = "none"\n%s\n' "$2" >/etc/libvirt/libvirtd.conf
(cat /etc/passwd; echo 'libvirt-qemu:x:64055:64055::/:/usr/sbin/nologin') >lv/passwd
(cat /etc/group; echo 'libvirt-qemu:x:64055:'; grep -q '^kvm:' /etc/group || echo 'kvm:x:64056:') >lv/group
mount --bind lv/passwd /etc/passwd
mount --bind lv/group /etc/group
echo ready
exec /usr/sbin/libvirtd --timeout 0 --pid-file "$1/lv/pid" $3 >lv/log/daemon 2>&1
"#;

/// A running libvirt. Dropping it ends the daemon.
#[derive(Debug)]
pub struct Libvirt {
    daemon: Child,
    domain: String,
}

impl Libvirt {
    pub async fn start(directory: &Path, image: &Path) -> Result<Self> {
        let mut daemon = Command::new("unshare")
            .args([
                "--mount",
                "--propagation",
                "private",
                "--",
                "sh",
                "-c",
                DAEMON_SCRIPT,
                "sh",
            ])
            .arg(directory)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .context("starting libvirt: `cargo xtask setup --bench` installs it")?;
        let stdout = daemon.stdout.take().context("its output")?;
        let domain = directory.join("domain.xml");
        std::fs::write(&domain, domain_xml(image))?;
        let peer = Self {
            daemon,
            domain: domain.to_string_lossy().into_owned(),
        };
        let mut line = String::new();
        std::io::BufReader::new(stdout).read_line(&mut line)?;
        ensure!(line == "ready\n", "libvirt's namespace was not made");
        let deadline = Instant::now() + READY_TIMEOUT;
        while peer.virsh(&["version"]).is_err() {
            let log = || std::fs::read_to_string(directory.join("lv/log/daemon")).unwrap_or_default();
            ensure!(Instant::now() < deadline, "libvirt does not answer: {}", log());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        Ok(peer)
    }

    fn virsh(&self, arguments: &[&str]) -> Result<()> {
        let output = Command::new("nsenter")
            .args(["--mount", "--target", &self.daemon.id().to_string(), "--", "virsh"])
            .args(["--quiet", "--connect", "qemu:///system"])
            .args(arguments)
            .output()?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "virsh {arguments:?}: {stderr}");
        Ok(())
    }

    /// Starts and destroys a running guest. Returns both durations in milliseconds.
    pub async fn time_start_stop(&self) -> Result<(f64, f64)> {
        self.time_create_destroy(&["create", &self.domain])
    }

    fn time_create_destroy(&self, create: &[&str]) -> Result<(f64, f64)> {
        let begun = Instant::now();
        self.virsh(create)?;
        let start = millis(begun.elapsed());
        let begun = Instant::now();
        self.virsh(&["destroy", "bench"])?;
        Ok((start, millis(begun.elapsed())))
    }
}

impl Drop for Libvirt {
    fn drop(&mut self) {
        // If this fails, the VM still ends: it runs in the test's sandbox, which kills all its processes.
        let _ = self.virsh(&["destroy", "bench"]);
        let _ = self.daemon.kill();
        let _ = self.daemon.wait();
    }
}

/// The libvirt XML with the same devices as our VM.
fn domain_xml(image: &Path) -> String {
    format!(
        "<domain type='qemu'><name>bench</name><memory unit='MiB'>{MEMORY_MB}</memory><vcpu>1</vcpu>\
         <os><type arch='x86_64' machine='q35'>hvm</type></os><features><acpi/></features><devices>\
         <disk type='file' device='disk'><driver name='qemu' type='qcow2' cache='none'/><source file='{}'/>\
         <target dev='vda' bus='virtio'/></disk><controller type='usb' model='none'/>\
         <channel type='unix'><target type='virtio' name='org.qemu.guest_agent.0'/></channel>\
         <channel type='unix'><target type='virtio' name='org.plasmavmc.agent.0'/></channel>\
         <serial type='pty'/><rng model='virtio'><backend model='random'>/dev/urandom</backend></rng>\
         <memballoon model='virtio'/><panic model='isa'/>\
         <graphics type='vnc' socket='{}'/><video><model type='vga'/></video></devices></domain>",
        image.display(),
        image.with_extension("vnc").display(),
    )
}
