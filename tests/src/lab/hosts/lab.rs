//! A lab: hosts on a switch, and the network from which the test's clients reach them.

use std::collections::BTreeSet;
use std::future::Future;
use std::ops::Index;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use parking_lot::Mutex;

use super::links::{LinkFilter, partition_cuts};
use super::namespace::{HolderProcess, NetNamespace};
use super::{HostDiskKind, LabError, LabHost, OwnedDirectory};

const SWITCH_SETUP: &str = "\
link add switch type bridge mcast_snooping 0
addr add 10.77.0.1/24 dev switch
addr add fd77::1/64 dev switch nodad
link set lo up
link set switch up
";

/// The number and the disks of a lab's hosts.
#[derive(Debug, Clone, Copy)]
pub struct LabConfig {
    pub hosts: usize,
    pub disk: HostDiskKind,
}

/// Hosts on one switch. Labs are isolated, so their addresses do not collide.
#[derive(Debug)]
pub struct Lab {
    // Dropped in this order: hosts lose power before their disks are unmounted, and the directory is removed last.
    hosts: Vec<LabHost>,
    links: Mutex<LinkFilter>,
    switch: Arc<NetNamespace>,
    anchor: HolderProcess,
    directory: OwnedDirectory,
}

impl Lab {
    /// Creates the switch and the hosts and turns them on.
    pub fn build(config: LabConfig) -> Result<Self, LabError> {
        let uid = rustix::process::getuid();
        if !uid.is_root() {
            return Err(LabError::NotRoot { uid: uid.as_raw() });
        }
        let directory = OwnedDirectory::create("lab")?;
        crate::lab::stacks::register_directory(directory.path());
        let mut unshare = Command::new("unshare");
        unshare.args(["--net", "--mount", "--"]);
        let anchor = HolderProcess::start(unshare, "echo ready", "the switch")?;
        let switch = NetNamespace::from_holder(&anchor)?;
        switch.run_with_input("ip", "iproute2", &["-batch", "-"], SWITCH_SETUP)?;
        let links = LinkFilter::install(&switch)?;
        let hosts = (0..config.hosts)
            .map(|index| LabHost::create(index, config.disk, directory.path(), &switch, &anchor))
            .collect::<Result<Vec<_>, _>>()?;
        Ok(Self {
            hosts,
            links: Mutex::new(links),
            switch: Arc::new(switch),
            anchor,
            directory,
        })
    }

    /// Hosts whose disks are plain directories.
    pub fn with_hosts(hosts: usize) -> Result<Self, LabError> {
        Self::build(LabConfig {
            hosts,
            disk: HostDiskKind::Directory,
        })
    }

    /// Adds one more machine, such as a storage server. It is not among [`Self::hosts`], and has to be dropped first.
    pub fn add_appliance(&self) -> Result<LabHost, LabError> {
        let (index, directory) = (self.hosts.len(), self.directory.path());
        LabHost::create(index, HostDiskKind::Directory, directory, &self.switch, &self.anchor)
    }

    pub fn hosts(&self) -> &[LabHost] {
        &self.hosts
    }

    /// The directory of logs and data while the lab exists.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Partitions the network: hosts without a common group cannot reach each other; hosts in no group keep all their
    /// links. Replaces earlier cuts.
    pub fn partition(&self, groups: &[&[usize]]) -> Result<(), LabError> {
        self.links.lock().set_cuts(&self.switch, partition_cuts(groups))
    }

    /// From now on, packets from `from` do not reach `to`. Adds to earlier cuts.
    pub fn cut_one_way(&self, from: usize, to: usize) -> Result<(), LabError> {
        let mut links = self.links.lock();
        let mut cuts = links.cuts().clone();
        cuts.insert((from, to));
        links.set_cuts(&self.switch, cuts)
    }

    /// From now on, a host receives nothing from the others. Adds to earlier cuts.
    pub fn block_inbound(&self, host: usize) -> Result<(), LabError> {
        self.other_hosts(host)
            .try_for_each(|other| self.cut_one_way(other, host))
    }

    /// From now on, the others receive nothing from a host. Adds to earlier cuts.
    pub fn block_outbound(&self, host: usize) -> Result<(), LabError> {
        self.other_hosts(host)
            .try_for_each(|other| self.cut_one_way(host, other))
    }

    fn other_hosts(&self, host: usize) -> impl Iterator<Item = usize> + use<> {
        (0..self.hosts.len()).filter(move |other| *other != host)
    }

    /// Cuts exactly these links, as (from, to).
    pub fn set_cuts(&self, cuts: BTreeSet<(usize, usize)>) -> Result<(), LabError> {
        self.links.lock().set_cuts(&self.switch, cuts)
    }

    /// Restores every link.
    pub fn heal_network(&self) -> Result<(), LabError> {
        self.links.lock().set_cuts(&self.switch, BTreeSet::new())
    }

    /// Limits what the switch sends to a host.
    pub fn limit_inbound(&self, host: usize, mbit: u32) -> Result<(), LabError> {
        let port = super::links::port_name(host);
        let batch = format!("qdisc add dev {port} root tbf rate {mbit}mbit burst 32k latency 50ms\n");
        self.switch.run_with_input("tc", "iproute2", &["-batch", "-"], &batch)
    }

    /// Runs a future on a runtime whose threads are in the switch's network: sockets opened there reach the hosts.
    pub fn run<F>(&self, future: F) -> F::Output
    where
        F: Future + Send,
        F::Output: Send,
    {
        self.run_with(|| future)
    }

    /// The same with a future that is created on that runtime and stays there.
    pub fn run_with<F>(&self, make: impl FnOnce() -> F + Send) -> F::Output
    where
        F: Future,
        F::Output: Send,
    {
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                // A thread in the wrong network would make every later result wrong, so this panics.
                self.switch
                    .enter()
                    .expect("this process made the switch and may enter it");
                let switch = Arc::clone(&self.switch);
                let runtime = tokio::runtime::Builder::new_multi_thread()
                    .worker_threads(2)
                    .on_thread_start(move || {
                        switch.enter().expect("this process made the switch and may enter it");
                    })
                    .enable_all()
                    .build()
                    .expect("a runtime starts where threads and descriptors are to be had");
                runtime.block_on(make())
            });
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }
}

impl Index<usize> for Lab {
    type Output = LabHost;

    fn index(&self, index: usize) -> &LabHost {
        &self.hosts[index]
    }
}
