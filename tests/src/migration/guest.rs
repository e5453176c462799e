//! A guest that writes its journal, checks its own memory, and keeps one TCP connection for as long as it runs.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use plasmavmc_proto::api::vm::State;
use plasmavmc_proto::api::{DiskFormat, HaPolicy, Vm};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::{MissedTickBehavior, timeout};

use super::{HOSTS, SETTLE_TIMEOUT, vm_qemus};
use crate::failover::guests::{ALWAYS_RESTART, workload_guest};
use crate::lab::cluster::{NamespaceCluster, private_nic, until};
use crate::replicas::{Journal, is_protected};

const SHELL_PORT: u16 = 7;
/// Nothing listens there, so the guest's kernel answers by itself.
const CLOSED_PORT: u16 = 9;
/// Changes a part of its memory again and again, and notes if it does not read what it has written.
const MEMORY_CHECK_SCRIPT: &str = "touch /damage; while :; do \
    sum=$(head -c 65536 /dev/urandom | tee /memory | md5sum); usleep 300000; \
    [ \"$sum\" = \"$(md5sum </memory)\" ] || echo damaged >/damage; done &";

/// Where the disk of a guest is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskLocation {
    Replicated,
    Local,
}

#[derive(Debug)]
pub struct Guest {
    pub vm: Vm,
    pub disks: DiskLocation,
    pub journal: Journal,
    /// A shell in the guest, and how often it was asked: it counts that, too.
    shell: (BufReader<TcpStream>, u64),
}

impl Guest {
    pub async fn start(cluster: &NamespaceCluster, number: u8, disks: DiskLocation, memory_mb: u64) -> Result<Self> {
        let address = Ipv4Addr::new(10, 77, 0, 200 + number);
        let listens = format!("mount -t devtmpfs dev /dev; nc -l -p {SHELL_PORT} -e /bin/sh & exec /init");
        let words = format!("journal micro.ip={address}/24 rdinit=/bin/sh -- -c \"{listens}\"");
        let mut request = workload_guest(&format!("guest-{number}"), &words, "default", 16)?;
        request
            .disks
            .iter_mut()
            .for_each(|disk| disk.set_format(DiskFormat::Qcow2));
        request.set_ha(HaPolicy::Auto);
        (request.memory_mb, request.nics) = (memory_mb, vec![private_nic("lan", "")]);
        request.replicas = if disks == DiskLocation::Replicated { 2 } else { 1 };
        request.restart = Some(ALWAYS_RESTART);
        let vm = cluster.client(0)?.create_running(request).await?;
        let journal = Journal::follow(cluster, &vm.id);
        let mut guest = Self {
            shell: (connect_shell(address).await?, 0),
            vm,
            disks,
            journal,
        };
        guest.until_healthy(cluster).await?;
        Ok(guest)
    }

    /// Fails unless it is the same guest on the same connection, and its memory is sound.
    pub async fn check_intact(&mut self) -> Result<()> {
        let (shell, asked) = &mut self.shell;
        *asked += 1;
        shell.write_all(b"n=$((n+1)); echo $n $(cat /damage)\n").await?;
        let mut answer = String::new();
        timeout(SETTLE_TIMEOUT, shell.read_line(&mut answer))
            .await
            .context("its connection is silent")??;
        ensure!(
            answer.trim() == asked.to_string(),
            "asked {asked} times, it says {answer:?}"
        );
        Ok(())
    }

    /// Waits until the guest writes, in the only QEMU of its VM, and is as well protected as its disks allow.
    pub async fn until_healthy(&mut self, cluster: &NamespaceCluster) -> Result<()> {
        self.journal.until_more_writes().await?;
        let client = cluster.client(0)?;
        self.vm = until("the VM to be in one place", SETTLE_TIMEOUT, async || {
            let vm = client.get_vm(&self.vm.id).await?;
            let is_protected = match self.disks {
                DiskLocation::Replicated => is_protected(&vm),
                DiskLocation::Local => true,
            };
            ensure!(vm.state() == State::Running && is_protected, "{vm:?}");
            let hosts = (0..HOSTS).flat_map(|host| vm_qemus(cluster, host, &vm.id).into_iter().map(move |_| host));
            let hosts: Vec<usize> = hosts.collect();
            ensure!(hosts == [cluster.host_index(&vm.host)?], "QEMUs on {hosts:?}: {vm:?}");
            Ok(vm)
        })
        .await?;
        let said = self.journal.summary();
        ensure!(said.lost == 0 && said.faults.is_empty(), "{said:?}");
        Ok(())
    }

    /// Waits until no host has files of the VM that it does not need.
    pub async fn until_no_leftovers(&self, cluster: &NamespaceCluster) -> Result<()> {
        let copies = match self.disks {
            DiskLocation::Local => 1,
            DiskLocation::Replicated => 2,
        };
        until("surplus copies to be deleted", SETTLE_TIMEOUT, async || {
            let mut files = Vec::new();
            for host in 0..HOSTS {
                let names = std::fs::read_dir(cluster.local_pool(host))?.flatten();
                let names = names.map(|entry| entry.file_name().to_string_lossy().into_owned());
                // One for each host: a copy may have several layers.
                files.extend(
                    names
                        .filter(|name| name.contains(&self.vm.id) && !name.starts_with('.'))
                        .take(1),
                );
            }
            ensure!(files.len() == copies, "{files:?}");
            Ok(())
        })
        .await
    }
}

/// Does something, and returns the longest time in which the guest with this address did not answer meanwhile.
pub async fn measure_downtime<T>(
    address: Ipv4Addr,
    probe_every: Duration,
    during: impl Future<Output = Result<T>>,
) -> Result<(T, Duration)> {
    let answers = Arc::new(Mutex::new(vec![Instant::now()]));
    let probes = async {
        let mut every = tokio::time::interval(probe_every);
        every.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            every.tick().await;
            tokio::spawn(probe((address, CLOSED_PORT).into(), Arc::clone(&answers)));
        }
    };
    let done = async {
        let done = during.await?;
        let ended = Instant::now();
        let has_answered = async || {
            answers
                .lock()
                .last()
                .filter(|at| **at > ended)
                .map(drop)
                .ok_or("silent")
        };
        until("the guest to answer", SETTLE_TIMEOUT, has_answered).await?;
        anyhow::Ok(done)
    };
    let done = tokio::select! {
        done = done => done?,
        never = probes => never,
    };
    let longest = answers.lock().windows(2).map(|pair| pair[1] - pair[0]).max();
    Ok((done, longest.unwrap_or_default()))
}

/// One packet that is never sent again, so that a lost one does not count as a long pause.
async fn probe(address: SocketAddr, answers: Arc<Mutex<Vec<Instant>>>) {
    let answer = timeout(Duration::from_millis(900), TcpStream::connect(address)).await;
    if answer.is_ok_and(|it| it.is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionRefused)) {
        answers.lock().push(Instant::now());
    }
}

async fn connect_shell(address: Ipv4Addr) -> Result<BufReader<TcpStream>> {
    let connects = async || TcpStream::connect((address, SHELL_PORT)).await;
    let mut shell = until("the guest to listen", SETTLE_TIMEOUT, connects).await?;
    shell.write_all(format!("{MEMORY_CHECK_SCRIPT}\n").as_bytes()).await?;
    Ok(BufReader::new(shell))
}
