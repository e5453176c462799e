//! A test host. No QEMU and no guard outlives its test, whatever happens.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::leases::{LeaseDeps, LeaseService};
use chainfire::kv::Kv;
use chainfire::kv::memory::MemoryKv;
use chainfire::log::LoggedMembership;
use chainfire::types::{Membership, Peer, StoredMembership};
use plasmavmc_core::view::{ClusterView, Stored, revision_of};
use plasmavmc_disks::images;
use plasmavmc_disks::images::ImageManager;
use plasmavmc_disks::pools::Pools;
use plasmavmc_disks::pools::storage::StorageMonitor;
use plasmavmc_identity::{Authority, pinned_client_config};
use plasmavmc_images::catalogue::Catalogue;
use plasmavmc_kvm::accel::AccelSetting;
use plasmavmc_kvm::guard_client::GuardClient;
use plasmavmc_kvm::machine::Hypervisor;
use plasmavmc_kvm::qemu::InstalledQemu;
use plasmavmc_store::clock::wall_ms;
use plasmavmc_store::{Cache, Entry, Key, Transaction, commit};
use plasmavmc_types::{
    AgentPolicy, HostId, HostName, HostRecord, ObservedState, Operation, OperationId, OperationKind, OperationState,
    Placement, PoolName, Progress, Task, VmId, VmName, VmNumber, VmRecord, VmRecordFields, VmSpec, VmSpecFields,
    VmStatus,
};
use rustix::process::{Pid, Signal, kill_process};
use rustls::ClientConfig;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::agent::claims::Claimant;
use crate::agent::hardware::HardwareIds;
use crate::agent::instance::{HostInstance, boot_id};
use crate::agent::networks::HostNetworks;
use crate::agent::prepare::{Provisioner, ProvisionerDeps};
use crate::agent::{AgentConfig, HostAgent, HostAgentDeps, LocalPool};

pub const SOON: Duration = Duration::from_secs(20);
const END: Duration = Duration::from_secs(20);
pub const QEMU_WRAPPER: &str = "slow-qemu";

pub struct TestHost {
    pub directory: PathBuf,
    pub host: HostId,
    pub kv: Arc<dyn Kv>,
    pub cache: Cache,
    stop: CancellationToken,
}

/// The guard that was built next to this program.
fn guard_binary() -> PathBuf {
    if let Some(path) = std::env::var_os("PLASMAVMC_GUARD_BIN") {
        return PathBuf::from(path);
    }
    let program = std::env::current_exe().unwrap();
    // A test is in `target/PROFILE/build/PACKAGE/HASH/out`.
    let beside = program.ancestors().skip(1).take(5);
    let mut candidates = beside.map(|directory| directory.join("plasmavmc-guard"));
    candidates
        .find(|path| path.is_file())
        .expect("no `plasmavmc-guard` beside this program: `cargo xtask test` builds it, PLASMAVMC_GUARD_BIN names it")
}

/// The micro guest, if `cargo xtask guest-image micro` has built it.
pub fn micro_guest() -> PathBuf {
    let directory = match std::env::var_os("PLASMAVMC_GUESTS") {
        Some(guests) => PathBuf::from(guests).join("micro"),
        None => {
            let program = std::env::current_exe().unwrap();
            let above = program
                .ancestors()
                .skip(1)
                .take(6)
                .map(|above| above.join("guests/micro"));
            above
                .into_iter()
                .find(|directory| directory.is_dir())
                .unwrap_or_default()
        }
    };
    assert!(
        directory.join("kernel").is_file(),
        "no micro guest: `cargo xtask guest-image micro` makes it, PLASMAVMC_GUESTS names the directory that holds it"
    );
    directory
}

/// Runs a test on a test host of its own.
pub fn at_a_place<F: Future<Output = ()>>(test: impl FnOnce(Arc<TestHost>) -> F) {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(async {
        let place = Arc::new(TestHost::new().await);
        test(Arc::clone(&place)).await;
        place.stop.cancel();
    });
}

impl TestHost {
    async fn new() -> Self {
        let directory = tempfile::Builder::new()
            .prefix("plasmavmc-agent-")
            .tempdir()
            .unwrap()
            .keep();
        std::fs::create_dir_all(directory.join("pools/default")).unwrap();
        let kv: Arc<dyn Kv> = Arc::new(MemoryKv::default());
        let stop = CancellationToken::new();
        let host = HostId::from_uuid(Uuid::new_v4());
        let record = HostRecord::new(
            host,
            HostName::new("alpha").unwrap(),
            vec!["127.0.0.1:50051".parse().unwrap()],
        );
        let cache = Cache::start(Arc::clone(&kv), stop.clone());
        cache.wait_until_loaded(SOON).await.unwrap();
        let place = Self {
            directory,
            host,
            kv,
            cache,
            stop,
        };
        place
            .write(
                Transaction::new()
                    .expect_absent(Key::HostRecord(host))
                    .put(record.unwrap()),
            )
            .await;
        place
    }

    pub async fn agent(&self) -> HostAgent {
        self.agent_of(false, 1).await
    }

    /// Starts the host agent with a shared or a local pool, in a cluster with this many voters.
    pub async fn agent_of(&self, is_shared: bool, voters: usize) -> HostAgent {
        let (kvm, config) = self.set_up(is_shared).await;
        let parts = HostAgentDeps {
            host: self.host,
            kv: Arc::clone(&self.kv),
            cache: self.cache.clone(),
            kvm,
            config,
            voters: tokio::sync::watch::channel(voters).1,
            tls: tls(),
            leases: self.start_leases(),
            vm_loop: Default::default(),
            control: tokio::runtime::Handle::current(),
            stop: self.stop.clone(),
        };
        HostAgent::start(parts).await.unwrap()
    }

    /// This host is the only voter, whatever the host agent is told.
    fn start_leases(&self) -> LeaseService {
        let voters = Membership::new(vec![[1].into()], BTreeMap::from([(1, Peer::default())])).unwrap();
        let membership = LoggedMembership {
            member: 1,
            last: StoredMembership::new(None, voters),
            changes: 1,
            ..LoggedMembership::default()
        };
        let deps = LeaseDeps {
            host: self.host,
            socket: crate::leases::bind("127.0.0.1:0".parse().unwrap()).unwrap(),
            tls: Authority::generate().unwrap().host_tls(self.host, &[]).unwrap(),
            kv: Arc::clone(&self.kv),
            cache: self.cache.clone(),
            membership: tokio::sync::watch::channel(membership).1,
            resolved: tokio::sync::watch::channel(BTreeMap::new()).1,
            leadership: tokio::sync::watch::channel(false).1,
            control: tokio::runtime::Handle::current(),
            runtime: tokio::runtime::Handle::current(),
            stop: self.stop.clone(),
        };
        LeaseService::start(deps).unwrap()
    }

    async fn set_up(&self, is_shared: bool) -> (Arc<Hypervisor>, AgentConfig) {
        let wrapper = self.directory.join(QEMU_WRAPPER);
        let kvm = Arc::new(Hypervisor {
            vms: self.vms(),
            guard_client: GuardClient::new(self.directory.join("guard"), guard_binary()),
            qemu: InstalledQemu::find(wrapper.exists().then_some(&*wrapper))
                .await
                .unwrap(),
        });
        let pool = LocalPool {
            ceph: None,
            directory: self.pool(),
            is_shared,
        };
        let config = AgentConfig {
            pools: BTreeMap::from([(PoolName::new("default").unwrap(), pool)]),
            accelerator: AccelSetting::Tcg,
            allowed_dirs: vec!["/".into()],
            ..AgentConfig::with_state_dir(&self.directory)
        };
        (kvm, config)
    }

    /// The QEMUs of later host agents stop before they have begun, until they get SIGCONT.
    pub async fn hold_starts(&self) {
        let (qemu, wrapper) = (
            InstalledQemu::find(None).await.unwrap(),
            self.directory.join(QEMU_WRAPPER),
        );
        let hold = r#"case "$*" in *qmp.sock*) kill -STOP $$;; esac"#;
        let script = format!("#!/bin/sh\n{hold}\nexec {} \"$@\"\n", qemu.program().display());
        std::fs::write(&wrapper, script).unwrap();
        std::fs::set_permissions(wrapper, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    }

    /// The provisioner of a host agent, without the agent.
    pub async fn provisioner(&self) -> Provisioner {
        let (kvm, config) = self.set_up(false).await;
        let instance = HostInstance::load(&config.instance_file, boot_id().unwrap(), HardwareIds::detect()).unwrap();
        let claimant = Claimant {
            host: self.host,
            instance,
        };
        let directory = config.state_dir.join("networks");
        let (networks, _) = HostNetworks::start(self.host, self.cache.clone(), directory, self.stop.clone());
        let pools = Arc::new(Pools::new(config.pools.clone(), &config.state_dir));
        let images = ImageManager::start(images::ImageManagerDeps {
            host: self.host,
            kv: Arc::clone(&self.kv),
            cache: self.cache.clone(),
            pools: Arc::clone(&pools),
            storage: StorageMonitor::default(),
            qemu_img: "qemu-img".into(),
            catalogue: Catalogue::load(None).unwrap(),
            scrub_days: config.scrub_days,
            tls: tls(),
            stop: self.stop.clone(),
        });
        let parts = ProvisionerDeps {
            pools,
            storage: StorageMonitor::default(),
            networks,
            images,
        };
        Provisioner::open(kvm, config, claimant, self.cache.clone(), parts)
            .await
            .unwrap()
    }

    /// The directory that holds the runtime directories of VMs.
    pub fn vms(&self) -> PathBuf {
        self.directory.join("run/vms")
    }

    pub fn pool(&self) -> PathBuf {
        self.directory.join("pools/default")
    }

    pub async fn write(&self, write: Transaction) -> u64 {
        let revision = commit(&*self.kv, write).await.unwrap().revision;
        self.cache.wait_for_revision(revision, SOON).await.unwrap();
        revision
    }

    /// Creates a VM that should be on and is placed here. Returns it with the operation that created it.
    pub async fn create(&self, spec: VmSpec) -> (VmId, OperationId) {
        self.create_as(VmId::from_uuid(Uuid::new_v4()), spec).await
    }

    /// Like [`Self::create`], with a given id.
    pub async fn create_as(&self, id: VmId, spec: VmSpec) -> (VmId, OperationId) {
        let last = self.cache.read(|view| view.numbers.keys().next_back().copied());
        let number = last.map_or(0, VmNumber::get) + 1;
        let mut fields = VmRecordFields::new(id, VmNumber::new(number).unwrap(), spec);
        // Otherwise a scrub is due at once, and seals the disks while a test changes their files.
        fields.created_at_ms = wall_ms();
        let record = VmRecord::from_fields(fields).unwrap();
        let operation = self.operation(id, OperationKind::Create);
        let write = Transaction::new().create_vm(record.clone()).create(operation.clone());
        self.write(write).await;
        self.place_at(id, Placement::first(self.host)).await;
        (id, operation.id)
    }

    pub async fn place_at(&self, vm: VmId, placement: Placement) {
        let seen = self.vm(vm).placement.map_or(0, |placement| placement.revision);
        self.write(
            Transaction::new()
                .expect(Key::Placement(vm), seen)
                .put(Entry::Placement(vm, placement)),
        )
        .await;
    }

    fn operation(&self, vm: VmId, kind: OperationKind) -> Operation {
        let now_ms = wall_ms();
        Operation {
            id: OperationId::from_uuid(Uuid::new_v4()),
            task: Task::Lifecycle {
                kind,
                vm,
                name: VmName::new("some").unwrap(),
            },
            requester: None,
            progress: Progress::default(),
            state: OperationState::Pending,
            step: String::new(),
            created_at_ms: now_ms,
            updated_at_ms: now_ms,
            deadline_ms: now_ms + 120_000,
            cancel_requested: false,
            runner: None,
            steps: Vec::new(),
        }
    }

    pub async fn ask(&self, vm: VmId, kind: OperationKind, within: Duration) -> OperationId {
        let mut operation = self.operation(vm, kind);
        operation.deadline_ms = wall_ms() + u64::try_from(within.as_millis()).unwrap();
        self.write(Transaction::new().create(operation.clone())).await;
        operation.id
    }

    /// Changes the record of a VM.
    pub async fn want(&self, vm: VmId, change: impl Fn(&VmRecord) -> VmRecord) {
        loop {
            let record = self.vm(vm).record.unwrap();
            let write = Transaction::new()
                .expect(Key::VmRecord(vm), record.revision)
                .put(change(&record.value));
            if let Ok(committed) = commit(&*self.kv, write).await {
                return self.cache.wait_for_revision(committed.revision, SOON).await.unwrap();
            }
        }
    }

    pub fn vm(&self, vm: VmId) -> plasmavmc_core::view::VmView {
        self.cache.read(|view| view.vms.get(&vm).cloned()).unwrap_or_default()
    }

    pub fn status(&self, vm: VmId) -> Option<Stored<VmStatus>> {
        self.vm(vm).status
    }

    /// Waits until `look` finds what it wants in the stored state.
    pub async fn until<T>(&self, what: &str, within: Duration, look: impl Fn(&ClusterView) -> Option<T>) -> T {
        let mut revision = self.cache.revision();
        let wait = async {
            loop {
                revision.borrow_and_update();
                if let Some(found) = self.cache.read(|view| look(view)) {
                    return found;
                }
                revision.changed().await.unwrap();
            }
        };
        match tokio::time::timeout(within, wait).await {
            Ok(found) => found,
            Err(_) => panic!(
                "not {what} within {within:?}: {:#?}",
                self.cache.read(|view| (view.vms.clone(), view.operations.clone()))
            ),
        }
    }

    pub async fn until_state(&self, vm: VmId, state: impl Fn(&ObservedState) -> bool, within: Duration) -> VmStatus {
        let look = |view: &ClusterView| {
            let status = &view.vms.get(&vm)?.status.as_ref()?.value;
            state(&status.state).then(|| status.clone())
        };
        self.until("in the wanted state", within, look).await
    }

    pub async fn until_running(&self, vm: VmId) -> VmStatus {
        self.until_state(vm, |state| *state == ObservedState::Running, SOON)
            .await
    }

    pub async fn until_ended(&self, operation: OperationId, within: Duration) -> Operation {
        let look = |view: &ClusterView| {
            let operation = &view.operations.get(&operation)?.value;
            operation.is_finished().then(|| operation.clone())
        };
        self.until("ended", within, look).await
    }

    /// Ends the session, as the controller does.
    pub async fn fence(&self) {
        let session = self.cache.read(|view| view.hosts[&self.host].session.clone());
        let fenced = session.as_ref().unwrap().value.fenced();
        let write = Transaction::new().expect(Key::Session(self.host), revision_of(session.as_ref()));
        self.write(write.put(Entry::Session(self.host, fenced))).await;
    }

    fn processes(&self) -> Vec<Pid> {
        let here = self.directory.to_string_lossy().into_owned();
        let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
        let is_here = |pid: &i32| {
            let process = PathBuf::from(format!("/proc/{pid}"));
            let line = std::fs::read(process.join("cmdline")).unwrap_or_default();
            let directory = std::fs::read_link(process.join("cwd")).unwrap_or_default();
            let own = *pid == rustix::process::getpid().as_raw_pid();
            !own && (String::from_utf8_lossy(&line).contains(&here) || directory.starts_with(&self.directory))
        };
        pids.filter(is_here).filter_map(Pid::from_raw).collect()
    }

    pub fn qemus(&self) -> Vec<Pid> {
        self.processes_named("qemu-system")
    }

    pub fn tpms(&self) -> Vec<Pid> {
        self.processes_named("swtpm")
    }

    /// Kills the guard. No other one can be started until [`Self::mend_guard`].
    pub fn break_guard(&self) {
        let lock = self.directory.join("guard/guard.lock");
        std::fs::remove_file(&lock).unwrap();
        std::fs::create_dir(lock).unwrap();
        for guard in self.processes_named("plasmavmc-guard") {
            kill_process(guard, Signal::KILL).unwrap();
        }
    }

    pub fn mend_guard(&self) {
        std::fs::remove_dir(self.directory.join("guard/guard.lock")).unwrap();
    }

    pub fn processes_named(&self, name: &str) -> Vec<Pid> {
        // The kernel truncates process names to 15 characters.
        let name = &name[..name.len().min(15)];
        let is_it =
            |pid: &Pid| std::fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|comm| comm.starts_with(name));
        self.processes().into_iter().filter(is_it).collect()
    }
}

impl Drop for TestHost {
    #[expect(clippy::disallowed_methods, reason = "a drop cannot await; bounded by its deadline")]
    fn drop(&mut self) {
        let deadline = Instant::now() + END;
        loop {
            let left = self.processes();
            if left.is_empty() || Instant::now() > deadline {
                break;
            }
            for pid in left {
                // An error means that the process has already ended.
                let _ = kill_process(pid, Signal::KILL);
            }
            std::thread::sleep(Duration::from_millis(2));
        }
        let _ = std::fs::remove_dir_all(&self.directory);
    }
}

/// For connections to other servers, which there are not.
fn tls() -> Arc<ClientConfig> {
    pinned_client_config(Authority::generate().unwrap().fingerprint()).unwrap()
}

/// A VM without an operating system, as small as QEMU accepts.
pub fn small(name: &str) -> VmSpec {
    small_with(name, |_| {})
}

pub fn small_with(name: &str, change: impl FnOnce(&mut VmSpecFields)) -> VmSpec {
    let mut fields = VmSpecFields::new(VmName::new(name).unwrap(), 1, 16);
    fields.agent = AgentPolicy::None;
    change(&mut fields);
    VmSpec::new(fields).unwrap()
}

/// The micro guest, which has a guest agent.
pub fn micro(name: &str) -> VmSpec {
    let directory = micro_guest();
    let cmdline = std::fs::read_to_string(directory.join("cmdline")).unwrap();
    let mut fields = VmSpecFields::new(VmName::new(name).unwrap(), 1, 256);
    fields.direct_boot = Some(plasmavmc_types::DirectBoot {
        kernel: directory.join("kernel"),
        initrd: Some(directory.join("initrd")),
        cmdline: cmdline.trim().to_owned(),
    });
    VmSpec::new(fields).unwrap()
}

pub fn pid_of(status: &VmStatus) -> Pid {
    Pid::from_raw(i32::try_from(status.process.unwrap().pid).unwrap()).unwrap()
}
