//! The way to a guard that is not well: every wait ends in time, and nothing is called undone that may be done.

use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use plasmavmc_guard::wire::socket::{ReceiveOutcome, SOCKET_NAME, receive, send};
use plasmavmc_guard::wire::{
    ChildInfo, ChildKey, ChildPhase, ExitReason, GuardRefusal, GuardRequest, GuardResponse, ToClient, ToGuard, decode,
    encode,
};
use plasmavmc_kvm::argv::{Accelerator, QemuCapabilities, UefiFirmwares, VmResources};
use plasmavmc_kvm::guard_client::{GuardClient, GuardClientError};
use plasmavmc_kvm::machine::{Hypervisor, MachineError, StartPlan, launch};
use plasmavmc_kvm::qemu::InstalledQemu;
use plasmavmc_types::{AttemptId, VmId, VmName, VmSpec, VmSpecFields};
use rustix::fs::{Mode, OFlags};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType};
use uuid::Uuid;

fn key() -> ChildKey {
    ChildKey {
        vm: VmId::from_uuid(Uuid::new_v4()),
        attempt: AttemptId::from_uuid(Uuid::new_v4()),
    }
}

/// A program that is started instead of a guard.
fn program(directory: &Path, script: &str) -> PathBuf {
    let path = directory.join("program");
    std::fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
    std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    path
}

/// The socket of a guard. What the kernel has accepted, nobody reads.
fn listen(directory: &Path) -> OwnedFd {
    let opened = rustix::fs::open(directory, OFlags::PATH | OFlags::DIRECTORY, Mode::empty()).unwrap();
    let address = format!("/proc/self/fd/{}/{SOCKET_NAME}", opened.as_raw_fd());
    let flags = SocketFlags::CLOEXEC;
    let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None).unwrap();
    rustix::net::bind(&socket, &SocketAddrUnix::new(address).unwrap()).unwrap();
    rustix::net::listen(&socket, 8).unwrap();
    socket
}

fn next_packet(client: &OwnedFd) -> ReceiveOutcome {
    let mut polled = [rustix::event::PollFd::new(client, rustix::event::PollFlags::IN)];
    rustix::event::poll(&mut polled, None).unwrap();
    receive(client).unwrap()
}

#[tokio::test]
async fn an_end_that_nobody_can_tell_of_is_unknown_in_time() {
    let directory = tempfile::tempdir().unwrap();
    let within = Duration::from_millis(300);
    let unknown = ExitReason::Unknown { kill_ordered: false };
    let check = async |what: &str, guard_client: GuardClient| {
        let begun = Instant::now();
        assert_eq!(guard_client.reap_process(key(), within).await, unknown, "{what}");
        assert!(
            begun.elapsed() < within + Duration::from_secs(3),
            "{what}: {:?}",
            begun.elapsed()
        );
    };
    let hangs = program(directory.path(), "exec sleep 600");
    check(
        "a start that hangs",
        GuardClient::new(directory.path().join("none"), hangs.clone()),
    )
    .await;
    let _guard = listen(directory.path());
    check(
        "a guard that is mute",
        GuardClient::new(directory.path().to_owned(), hangs),
    )
    .await;
}

async fn host(directory: &Path) -> Arc<Hypervisor> {
    Arc::new(Hypervisor {
        vms: directory.join("vms"),
        guard_client: GuardClient::new(directory.to_owned(), program(directory, "echo no guard >&2; exit 1")),
        qemu: InstalledQemu::find(None).await.unwrap(),
    })
}

fn plan(host: &Hypervisor) -> StartPlan {
    let fields = VmSpecFields::new(VmName::new("unclear").unwrap(), 1, 16);
    StartPlan {
        id: key().vm,
        attempt: key().attempt,
        spec: VmSpec::new(fields).unwrap(),
        capabilities: QemuCapabilities {
            qemu: host.qemu.version(),
            accelerator: Accelerator::Tcg,
            cpu_model: None,
            uefi: UefiFirmwares::default(),
        },
        resources: VmResources::default(),
        taps: Default::default(),
        device_locks: Vec::new(),
        seed: None,
        tpm: None,
        lease: None,
    }
}

#[tokio::test]
async fn a_start_that_reached_a_guard_is_not_called_undone_when_the_guard_is_gone() {
    let directory = tempfile::tempdir().unwrap();
    let host = host(directory.path()).await;
    let plan = plan(&host);
    let runtime = host.vms.join(plan.id.to_string());
    let guard = listen(directory.path());
    let socket = directory.path().join(SOCKET_NAME);
    // It takes the order, and with it the lock of the directory, and dies.
    let guard = std::thread::Builder::new()
        .spawn(move || {
            let client = rustix::net::accept(&guard).unwrap();
            let ReceiveOutcome::Packet { descriptors, .. } = next_packet(&client) else {
                panic!("no order");
            };
            std::fs::remove_file(socket).unwrap();
            descriptors
        })
        .unwrap();
    let error = launch(&host, plan).await.unwrap_err();
    let started = guard.join().unwrap();
    assert_eq!(started.len(), 1);
    assert!(
        matches!(error, MachineError::GuardClient(GuardClientError::OutcomeUnknown(_))),
        "{error:?}"
    );
    assert!(
        runtime.join("machine.json").exists(),
        "who adopts the process finds no directory"
    );
}

#[tokio::test]
async fn a_start_that_reached_no_guard_leaves_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let host = host(directory.path()).await;
    let plan = plan(&host);
    let runtime = host.vms.join(plan.id.to_string());
    let error = launch(&host, plan).await.unwrap_err();
    assert!(error.to_string().contains("no guard"), "{error}");
    assert!(!runtime.exists());
}

#[tokio::test]
async fn a_qemu_that_exits_before_it_is_watched_still_says_why() {
    let directory = tempfile::tempdir().unwrap();
    let host = host(directory.path()).await;
    let plan = plan(&host);
    let log = host.vms.join(plan.id.to_string()).join(plasmavmc_kvm::file::QEMU_LOG);
    let key = ChildKey {
        vm: plan.id,
        attempt: plan.attempt,
    };
    let guard = listen(directory.path());
    let serve = move || {
        let client = rustix::net::accept(&guard).unwrap();
        while let ReceiveOutcome::Packet { bytes, .. } = next_packet(&client) {
            let ToGuard { number, order } = decode(&bytes).unwrap();
            let answer = if matches!(order, GuardRequest::Spawn(_)) {
                std::fs::write(&log, "no such CPU").unwrap();
                GuardResponse::Held(ChildInfo {
                    key,
                    pid: i32::MAX,
                    start_ticks: 0,
                    phase: ChildPhase::Running,
                    notes: Vec::new(),
                    lease: None,
                })
            } else {
                GuardResponse::Refused(GuardRefusal::Unknown { key, instead: None })
            };
            send(&client, &encode(&ToClient::Answer { to: number, answer }).unwrap(), &[]).unwrap();
        }
    };
    std::thread::Builder::new().spawn(serve).unwrap();
    let error = launch(&host, plan).await.unwrap_err();
    assert!(
        matches!(&error, MachineError::ExitedAtStart { output } if output == "no such CPU"),
        "{error:?}"
    );
}
