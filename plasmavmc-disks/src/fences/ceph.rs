//! Records the Ceph clients of this host's QEMUs, and blocklists earlier ones. [`plasmavmc_core::ceph`] has the rules.
//!
//! Must never: let a guest execute before its clients are stored, or open its disks before the earlier ones are listed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use crate::pools::ceph::if_found;
use futures::future::try_join_all;
use plasmavmc_core::ceph::{self, Fence, FenceStep};
use plasmavmc_core::stored::CephClient;
use plasmavmc_kvm::machine::Machine;
use plasmavmc_kvm::runtime::RuntimeDirectory;
use plasmavmc_store::chain::error_chain;
use plasmavmc_store::clock::next_tick;
use plasmavmc_store::task;
use plasmavmc_types::{AttemptId, PoolName, VmId, VmSpec, Volume, is_file_of_vm};
use tokio::time::{Instant, sleep, sleep_until};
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
        self.run_fence(self.new_fence(vm, pools)).await
    }

    fn new_fence(&self, vm: VmId, pools: BTreeSet<PoolName>) -> Fence {
        let own = self.clients(vm, |client| client.host == self.host);
        let attempts = own.iter().map(|client| client.attempt);
        Fence {
            vm,
            host: self.host,
            pools,
            exited: attempts.filter(|attempt| self.has_exited(vm, *attempt)).collect(),
            done: Vec::new(),
        }
    }

    async fn run_fence(&self, mut fence: Fence) -> Result<(), StorageError> {
        loop {
            let step = self.cache.read(|view| fence.next(view)).unwrap_or(None);
            match &step {
                Some(FenceStep::Blocklist(clients)) => self.blocklist(clients).await?,
                Some(FenceStep::Evict(dead, watchers)) => self.evict(fence.vm, dead, *watchers).await?,
                Some(FenceStep::SaveFirmware) => {
                    if let Some(firmware) = self.ceph_firmware_of(fence.vm) {
                        firmware.save().await?;
                    }
                }
                // A commit, a refusal and the end are decided again on a view that is up to date.
                Some(FenceStep::Commit(_)) | None => {
                    let is_over = self.store.change(|view, _| match fence.next(view)? {
                        Some(FenceStep::Commit(write)) => Ok::<_, FencingError>((Some(*write), false)),
                        other => Ok((None, other.is_none())),
                    });
                    if is_over.await? {
                        return Ok(());
                    }
                }
            }
            fence.done.extend(step);
        }
    }

    async fn evict(&self, vm: VmId, dead: &[CephClient], includes_watchers: bool) -> Result<(), FencingError> {
        for pool in BTreeSet::from_iter(dead.iter().map(|client| client.pool.clone())) {
            let Some(ceph) = self.pools.ceph(&pool) else { continue };
            let mut connected = BTreeSet::<String>::new();
            for image in ceph.images().await?.iter().filter(|image| is_file_of_vm(image, vm)) {
                connected.extend(if_found(ceph.lock_owners(image).await)?.unwrap_or_default());
                if includes_watchers {
                    connected.extend(if_found(ceph.watchers(image).await)?.unwrap_or_default());
                }
            }
            connected.retain(|address| dead.iter().any(|client| client.address == *address));
            try_join_all(connected.iter().map(|it| ceph.blocklist(it, DEAD_CLIENT_EXPIRY))).await?;
        }
        Ok(())
    }

    async fn blocklist(&self, clients: &[CephClient]) -> Result<(), FencingError> {
        let list = async |client: &CephClient| {
            let Some(ceph) = self.pools.ceph(&client.pool) else {
                return Ok(());
            };
            tracing::info!(address = client.address, pool = %client.pool, "blocklisting an earlier QEMU in Ceph");
            ceph.blocklist(&client.address, UNKNOWN_CLIENT_EXPIRY).await
        };
        Ok(try_join_all(clients.iter().map(list)).await.map(drop)?)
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
        self.register_images(machine, images.collect(), bystanders).await
    }

    /// Stores the Ceph clients with which a QEMU has opened these images, before the guest gets them. `bystanders` must
    /// have been listed before it opened them, or else be empty.
    pub async fn register_images(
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
            let registered = self.store.change(|view, _| {
                Ok::<_, FencingError>((ceph::register(view, key.vm, (self.host, key.attempt), &addresses)?, ()))
            });
            registered.await?;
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

    /// Retires the clients of this host, and keeps the fenced ones of its VMs on the blocklist. Runs until it is dropped.
    pub(crate) async fn maintain_fences(self: std::sync::Arc<Self>) {
        let mut tasks = BTreeMap::<Option<VmId>, AbortOnDropHandle<()>>::new();
        let mut listed_at = Instant::now();
        loop {
            sleep_until(next_tick(POLL_INTERVAL)).await;
            tasks.retain(|_, task| !task.is_finished());
            let mut due: Vec<Option<VmId>> = self.cache.read(|view| {
                let is_ours = |client: &CephClient| client.host == self.host || view.host_record(client.host).is_none();
                let has_ours = |vm: &VmId| ceph::clients(view, *vm).iter().any(is_ours);
                view.ceph_clients.keys().copied().filter(has_ours).map(Some).collect()
            });
            let has_work = |fence: Fence| self.cache.read(|view| fence.next(view) != Ok(None));
            due.retain(|vm| vm.is_some_and(|vm| has_work(self.new_fence(vm, BTreeSet::new()))));
            if listed_at.elapsed() > RELIST_INTERVAL {
                listed_at = Instant::now();
                due.push(None);
            }
            for vm in due {
                let context = std::sync::Arc::clone(&self);
                let work = async move {
                    let done = match vm {
                        Some(vm) => context.run_fence(context.new_fence(vm, BTreeSet::new())).await,
                        None => context.relist().await.map_err(StorageError::from),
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

    async fn relist(&self) -> Result<(), FencingError> {
        let mut fenced: Vec<CephClient> = self.cache.read(|view| {
            let here = view.vms.iter().filter(|(_, vm)| vm.host() == Some(self.host));
            let clients = here.flat_map(|(vm, _)| ceph::clients(view, *vm));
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

/// Whether `IP:0/NONCE` has an address of this host.
fn is_local(address: &str) -> bool {
    let socket = address
        .rsplit_once('/')
        .and_then(|(socket, _)| socket.parse::<SocketAddr>().ok());
    socket.is_some_and(|socket| UdpSocket::bind((socket.ip(), 0)).is_ok())
}
