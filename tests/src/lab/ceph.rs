//! A Ceph cluster from Debian's packages, on a machine of its own in a lab. `ceph.sh` starts it.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::hosts::{Lab, LabHost, Process, Program};
use super::machine::guest_dir;

/// The name of the pool in PlasmaVMC. In Ceph it is `vms`.
pub const CEPH_POOL: &str = "ceph";
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Debug)]
pub struct CephLab {
    host: LabHost,
    lab: Arc<Lab>,
    is_redundant: bool,
    setup: Process,
}

impl CephLab {
    /// Begins to start Ceph. A redundant one has three monitors and two copies of everything.
    pub fn start(lab: &Arc<Lab>, is_redundant: bool) -> Result<Self> {
        let host = lab.add_appliance()?;
        Ok(Self {
            setup: host.spawn(&daemon_script(&host, is_redundant, "")?)?,
            host,
            lab: Arc::clone(lab),
            is_redundant,
        })
    }

    /// Waits until Ceph works, and returns what a script needs to use it: `ceph` and `rbd` as its administrator, and
    /// `add_ceph_pool NAME [KEYRING]`.
    pub fn script_prelude(&self) -> Result<String> {
        wait_for(&self.setup)?;
        let ports = 3300..if self.is_redundant { 3303 } else { 3301 };
        let monitors: Vec<String> = ports.map(|port| format!("{}:{port}", self.host.ipv4())).collect();
        Ok(format!(
            "export CEPH={0} CEPH_CONF={0}/ceph.conf CEPH_ARGS=--log-file= MONITORS={1}\n\
             add_ceph_pool() {{ plasmavmc pool add $1 --ceph vms --monitors $MONITORS --keyring ${{2:-$CEPH/vms.keyring}}; }}\n",
            self.host.disk().display(),
            monitors.join(",")
        ))
    }

    /// Waits until Ceph works, and returns the flags of `pool add` for its pool.
    pub fn pool_flags(&self) -> Result<String> {
        wait_for(&self.setup)?;
        let (address, directory) = (self.host.ipv4(), self.host.disk().display());
        Ok(format!(
            "--ceph vms --monitors {address}:3300 --keyring {directory}/vms.keyring"
        ))
    }

    /// The configuration of a client, which knows the key of `admin`.
    pub fn config_file(&self) -> PathBuf {
        self.host.disk().join("ceph.conf")
    }

    pub fn processes(&self) -> Vec<u32> {
        self.host.processes()
    }

    /// Runs a script on Ceph's machine, in its directory, and returns the output.
    pub fn run(&self, script: &str) -> Result<String> {
        let script = format!("{}cd $CEPH; {script}", self.script_prelude()?);
        let name = format!("script-{}", uuid::Uuid::new_v4());
        wait_for(
            &self
                .host
                .spawn(&Program::new("bash").args(["-ec", &script]).log(name))?,
        )
    }

    /// Starts a daemon that was killed, such as `osd.0` or `mon.m1`.
    pub fn restart(&self, daemon: &str) -> Result<()> {
        wait_for(
            &self
                .host
                .spawn(&daemon_script(&self.host, self.is_redundant, daemon)?)?,
        )
        .map(drop)
    }

    /// Drops all packets between a host and Ceph, until the lab's network is healed.
    pub fn cut_off(&self, host: usize) -> Result<()> {
        self.lab.cut_one_way(host, self.host.index())?;
        Ok(self.lab.cut_one_way(self.host.index(), host)?)
    }

    /// The addresses on the blocklist.
    pub fn blocklist(&self) -> Result<Vec<String>> {
        let output = self.run("ceph osd blocklist ls")?;
        let addresses = output.lines().filter_map(|line| line.split_whitespace().next());
        Ok(addresses
            .filter(|it| it.starts_with("10.77."))
            .map(str::to_owned)
            .collect())
    }
}

fn daemon_script(host: &LabHost, is_redundant: bool, daemon: &str) -> Result<Program> {
    let root = guest_dir("micro")?.join("../../tools/ceph/root").canonicalize();
    Ok(Program::new("bash")
        .args(["-ec", include_str!("ceph.sh"), "ceph.sh", daemon])
        .env(
            "ROOT",
            root.context("Ceph is not unpacked: `cargo xtask setup` does that")?,
        )
        .env("DISK", host.disk())
        .env("ADDRESS", host.ipv4().to_string())
        .env("COPIES", if is_redundant { "2" } else { "1" })
        .env("MONITORS", if is_redundant { "3" } else { "1" })
        .log("ceph"))
}

fn wait_for(script: &Process) -> Result<String> {
    let (status, output) = (script.wait(SCRIPT_TIMEOUT), script.log_tail(usize::MAX));
    ensure!(status.is_some_and(|it| it.success()), "{status:?}: {output}");
    Ok(output)
}
