//! Records the Ceph clients of this host's QEMUs, and blocklists earlier ones. [`plasmavmc_core::ceph`] has the rules.
//!
//! Must never: let a guest execute before its clients are stored, or open its disks before the earlier ones are listed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use crate::pools::ceph::{Ceph, CephError, if_found};
use futures::future::try_join_all;
use plasmavmc_core::ceph::{self, NotOwner};
use plasmavmc_core::snapshots::disk_jobs;
use plasmavmc_core::stored::CephClient;
use plasmavmc_core::view::ClusterView;
use plasmavmc_kvm::machine::Machine;
use plasmavmc_kvm::runtime::RuntimeDirectory;
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::{Transaction, task};
use plasmavmc_types::{AttemptId, PoolName, VmId, VmSpec, Volume, is_file_of_vm};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use crate::context::{DiskContext, FencingError, StorageError};

/// A frozen QEMU may wake at any time. Ceph does not extend an entry, and `profile rbd` may not remove one.
const UNKNOWN_CLIENT_EXPIRY: Duration = Duration::from_secs(10 * 365 * 24 * 3600);
/// The kernel may send the last writes of a dead process for some minutes.
const DEAD_CLIENT_EXPIRY: Duration = Duration::from_secs(3600);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Somebody may clear the blocklist.
const RELIST_INTERVAL: Duration = Duration::from_secs(60);

impl DiskContext {
    async fn commit_clients(
        &self,
        decide: impl Fn(&ClusterView) -> Result<Option<Transaction>, NotOwner> + Sync,
    ) -> Result<(), FencingError> {
        self.store.change(|view, _| Ok((decide(view)?, ()))).await
    }

    fn clients(&self, vm: VmId, is_selected: impl Fn(&CephClient) -> bool) -> Vec<CephClient> {
        let mut clients = self.cache.read(|view| ceph::clients(view, vm).to_vec());
        clients.retain(is_selected);
        clients
    }

    /// Ensures that no earlier QEMU of a VM can write to those of these pools that are in Ceph.
    pub async fn fence_old_writers(&self, vm: VmId, mut pools: BTreeSet<PoolName>) -> Result<(), StorageError> {
        pools.retain(|pool| self.pools.ceph(pool).is_some());
        if pools.is_empty() {
            return Ok(());
        }
        self.retire_clients(vm).await?;
        self.commit_clients(|view| ceph::fence(view, vm, self.host, &pools))
            .await?;
        let fenced = self.clients(vm, |client| client.is_fenced && pools.contains(&client.pool));
        Ok(self.blocklist(&fenced).await.map_err(FencingError::from)?)
    }

    async fn blocklist(&self, clients: &[CephClient]) -> Result<(), CephError> {
        let list = async |client: &CephClient| {
            let Some(ceph) = self.pools.ceph(&client.pool) else {
                return Ok(());
            };
            tracing::info!(address = client.address, pool = %client.pool, "blocklisting an earlier QEMU in Ceph");
            ceph.blocklist(&client.address, UNKNOWN_CLIENT_EXPIRY).await
        };
        try_join_all(clients.iter().map(list)).await.map(drop)
    }

    /// The clients that have the disks of a VM open, such as `rbd-mirror`. Every connection has a random address of its
    /// own, so none of them is a QEMU that is started after this returns.
    pub async fn list_bystanders(&self, vm: VmId, spec: &VmSpec) -> Result<Vec<String>, StorageError> {
        let mut found = Vec::new();
        for volume in spec.own_volumes() {
            if let Some(ceph) = self.pools.ceph(&volume.pool) {
                found.extend(ceph.watchers(&volume.file_name(vm)).await.map_err(FencingError::from)?);
            }
        }
        Ok(found)
    }

    /// Stores the Ceph clients of a QEMU whose guest has not executed yet, unless they are stored. `bystanders` must
    /// have been listed before that QEMU was started, or else be empty.
    pub async fn register_machine(&self, machine: &Machine, bystanders: &[String]) -> Result<(), StorageError> {
        let key = machine.key();
        if self.cache.read(|view| ceph::is_registered(view, key.vm, key.attempt)) {
            return Ok(());
        }
        let volumes = machine.state().borrow().spec.own_volumes();
        let images = volumes.into_iter().map(|volume| (volume.file_name(key.vm), volume));
        self.register_watchers(machine, images.collect(), bystanders).await
    }

    /// Stores the Ceph clients with which a QEMU has opened these images, before the guest gets them.
    pub async fn register_images(&self, machine: &Machine, images: Vec<(String, Volume)>) -> Result<(), StorageError> {
        // An earlier attempt may have left them open, so any of their clients may be QEMU.
        self.register_watchers(machine, images, &[]).await
    }

    async fn register_watchers(
        &self,
        machine: &Machine,
        images: Vec<(String, Volume)>,
        bystanders: &[String],
    ) -> Result<(), StorageError> {
        let (key, mut addresses) = (machine.key(), Vec::new());
        let other_qemus = self.clients(key.vm, |client| client.attempt != key.attempt);
        let mut others = bystanders.to_vec();
        others.extend(other_qemus.into_iter().map(|client| client.address));
        for (image, volume) in images {
            let Some(ceph) = self.pools.ceph(&volume.pool) else {
                continue;
            };
            let watchers = ceph.watchers(&image).await.map_err(FencingError::from)?;
            let watchers = ceph::possible_writers(watchers, &others, is_local);
            if watchers.is_empty() {
                return Err(FencingError::NotConnected(volume).into());
            }
            addresses.extend(watchers.into_iter().map(|address| (volume.pool.clone(), address)));
        }
        if !addresses.is_empty() {
            self.commit_clients(|view| ceph::register(view, key.vm, (self.host, key.attempt), &addresses))
                .await?;
        }
        Ok(())
    }

    /// The directory of a QEMU is removed only after its lock has shown that the process is gone.
    fn has_exited(&self, vm: VmId, attempt: AttemptId) -> bool {
        match RuntimeDirectory::open(&self.kvm.vms, vm) {
            Ok(None) => true,
            Ok(Some(directory)) => matches!(directory.read_record(), Ok(Some(record)) if record.attempt != attempt),
            Err(_) => false,
        }
    }

    fn ended_clients(&self, vm: VmId) -> Vec<CephClient> {
        let mut ended = self.clients(vm, |client| {
            client.host == self.host && self.has_exited(vm, client.attempt)
        });
        ended.extend(self.cache.read(|view| ceph::abandoned_clients(view, vm)));
        ended
    }

    /// Forgets the clients of QEMUs that have exited here. One that was killed is blocklisted first: its last writes
    /// may be under way, and the next writer would wait 30 s for it.
    async fn retire_clients(&self, vm: VmId) -> Result<(), StorageError> {
        let ended = self.ended_clients(vm);
        if ended.is_empty() {
            return Ok(());
        }
        let (last_run, has_readers) = self.cache.read(|view| {
            let here = view.vms.get(&vm).filter(|vm| vm.host() == Some(self.host));
            let attempt = here.and_then(|vm| Some(vm.current_status()?.value.attempt));
            (attempt, disk_jobs(view, vm).next().is_some())
        });
        let mut by_pool = BTreeMap::<_, Vec<&str>>::new();
        for client in ended.iter().filter(|client| !client.is_fenced) {
            by_pool.entry(&client.pool).or_default().push(&client.address);
        }
        let was_last_run = ended.iter().any(|client| Some(client.attempt) == last_run);
        for (pool, addresses) in by_pool {
            if let Some(ceph) = self.pools.ceph(pool) {
                // A backup's reader may be among the addresses. It never has the lock.
                let evicted = evict(&ceph, vm, &addresses, was_last_run && !has_readers).await;
                evicted.map_err(FencingError::from)?;
            }
        }
        if was_last_run && let Some(firmware) = self.ceph_firmware_of(vm) {
            firmware.save().await?;
        }
        Ok(self.commit_clients(|view| Ok(ceph::retire(view, vm, &ended))).await?)
    }

    /// Retires the clients of this host, and keeps the fenced ones of its VMs on the blocklist. Runs until it is dropped.
    pub(crate) async fn maintain_fences(self: std::sync::Arc<Self>) {
        let mut tasks = BTreeMap::<Option<VmId>, AbortOnDropHandle<()>>::new();
        let mut listed_at = Instant::now();
        loop {
            sleep(POLL_INTERVAL).await;
            tasks.retain(|_, task| !task.is_finished());
            let mut due: Vec<Option<VmId>> = self.cache.read(|view| {
                let is_ours = |client: &CephClient| client.host == self.host || view.host_record(client.host).is_none();
                let records = view
                    .ceph_clients
                    .iter()
                    .filter(|(_, clients)| clients.value.iter().any(is_ours));
                records.map(|(vm, _)| Some(*vm)).collect()
            });
            due.retain(|vm| vm.is_some_and(|vm| !self.ended_clients(vm).is_empty()));
            if listed_at.elapsed() > RELIST_INTERVAL {
                listed_at = Instant::now();
                due.push(None);
            }
            for vm in due {
                let context = std::sync::Arc::clone(&self);
                let work = async move {
                    let done = match vm {
                        Some(vm) => context.retire_clients(vm).await,
                        None => context.relist().await.map_err(|error| FencingError::from(error).into()),
                    };
                    // The state of the pool shows the cause, and the next start of the VM fails with it.
                    if let Err(error) = done {
                        tracing::warn!(error = %error_chain(&error), "maintenance of Ceph's blocklist postponed");
                        sleep(RETRY_INTERVAL).await;
                    }
                };
                tasks
                    .entry(vm)
                    .or_insert_with(|| AbortOnDropHandle::new(task::spawn(work)));
            }
        }
    }

    async fn relist(&self) -> Result<(), CephError> {
        let mut fenced: Vec<CephClient> = self.cache.read(|view| {
            let is_here = |vm: &&VmId| view.vms.get(vm).is_some_and(|vm| vm.host() == Some(self.host));
            let clients = view
                .ceph_clients
                .keys()
                .filter(is_here)
                .flat_map(|vm| ceph::clients(view, *vm));
            clients.filter(|client| client.is_fenced).cloned().collect()
        });
        let pools: BTreeSet<PoolName> = fenced.iter().map(|client| client.pool.clone()).collect();
        for (pool, ceph) in pools.iter().filter_map(|pool| Some((pool, self.pools.ceph(pool)?))) {
            let listed = ceph.blocklisted().await?;
            fenced.retain(|client| client.pool != *pool || !listed.contains(&client.address));
        }
        self.blocklist(&fenced).await
    }
}

/// Blocklists those of these dead clients that still have a lock on an image of the VM, or else have one open.
async fn evict(ceph: &Ceph, vm: VmId, dead: &[&str], includes_watchers: bool) -> Result<(), CephError> {
    let mut connected = BTreeSet::new();
    for image in ceph.images().await?.iter().filter(|image| is_file_of_vm(image, vm)) {
        connected.extend(if_found(ceph.lock_owners(image).await)?.unwrap_or_default());
        if includes_watchers {
            connected.extend(if_found(ceph.watchers(image).await)?.unwrap_or_default());
        }
    }
    let left = dead.iter().filter(|address| connected.contains(**address));
    try_join_all(left.map(|address| ceph.blocklist(address, DEAD_CLIENT_EXPIRY)))
        .await
        .map(drop)
}

/// Whether `IP:0/NONCE` has an address of this host.
fn is_local(address: &str) -> bool {
    let socket = address
        .rsplit_once('/')
        .and_then(|(socket, _)| socket.parse::<SocketAddr>().ok());
    socket.is_some_and(|socket| UdpSocket::bind((socket.ip(), 0)).is_ok())
}
