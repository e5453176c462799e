//! QEMUs that die, servers that die, and VMs that no longer belong to this host.

use std::time::{Duration, Instant};

use plasmavmc_core::snapshots;
use plasmavmc_core::stored::DeletedVm;
use plasmavmc_core::view::ClusterView;
use plasmavmc_kvm::runtime::RuntimeDirectory;
use plasmavmc_store::{Entry, Key, Transaction};
use plasmavmc_types::{
    CpuModel, DesiredPower, DirectBoot, Disk, DiskBus, DiskLocation, HostId, LiveRestore, ObservedState, OperationKind,
    OperationState, Placement, PoolName, QemuExit, RestartPolicy, ShortName, VmId,
};
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use uuid::Uuid;

use super::place::{SOON, at_a_place, pid_of, small, small_with};

async fn until_gone(pid: Pid) {
    let gone = async {
        while test_kill_process(pid).is_ok() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(SOON, gone).await.unwrap();
}

#[test]
fn a_qemu_that_is_killed_is_restarted_and_a_crash_loop_ends() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let spec = small_with("fragile", |fields| {
            fields.restart = RestartPolicy::OnCrash {
                tries: 1,
                window_s: 600,
            };
        });
        let (vm, _) = place.create(spec).await;
        let first = place.until_running(vm).await;
        let begun = Instant::now();
        kill_process(pid_of(&first), Signal::KILL).unwrap();
        let down = place
            .until_state(vm, |state| *state != ObservedState::Running, SOON)
            .await;
        assert!(
            begun.elapsed() < Duration::from_secs(1),
            "it took {:?}",
            begun.elapsed()
        );
        assert_eq!(down.last_exit, Some(QemuExit::Signal(9)));
        assert_eq!(down.crashes_at_ms.len(), 1);
        let second = place.until_running(vm).await;
        assert_ne!(second.process, first.process);

        kill_process(pid_of(&second), Signal::KILL).unwrap();
        let failed = place
            .until_state(vm, |state| matches!(state, ObservedState::Failed { .. }), SOON)
            .await;
        let ObservedState::Failed { reason } = &failed.state else {
            panic!()
        };
        assert!(
            reason.contains("signal 9") && reason.contains("crashed 2 times"),
            "{reason}"
        );
        assert!(place.qemus().is_empty());
        agent.stop().await;
    });
}

#[test]
fn a_shutdown_that_was_never_stored_is_no_crash_after_the_next_boot() {
    at_a_place(async |place| {
        let until_requests = async |count| {
            let listed = || std::fs::read_dir(place.directory.join("shutdown-requests")).map_or(0, Iterator::count);
            let found = async {
                while listed() != count {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            };
            tokio::time::timeout(SOON, found).await.unwrap();
        };
        let agent = place.agent().await;
        let spec = small_with("once", |fields| fields.restart = RestartPolicy::Never);
        let (vm, _) = place.create(spec).await;
        let before = place.until_running(vm).await;
        let until_ms = plasmavmc_store::clock::wall_ms() + 600_000;
        assert_eq!(agent.local_shutdown.request(until_ms).await, Some(1));
        until_requests(1).await;

        agent.stop().await;
        place.break_guard();
        kill_process(pid_of(&before), Signal::KILL).unwrap();
        until_gone(pid_of(&before)).await;
        std::fs::remove_dir_all(place.vms().join(vm.to_string())).unwrap();
        place.mend_guard();

        let agent = place.agent().await;
        let started = |view: &ClusterView| {
            let status = &view.vms.get(&vm)?.status.as_ref()?.value;
            (status.state == ObservedState::Running && status.attempt != before.attempt).then(|| status.clone())
        };
        assert!(place.until("started", SOON, started).await.crashes_at_ms.is_empty());
        until_requests(0).await;
        agent.stop().await;
    });
}

#[test]
fn a_host_that_cannot_save_its_shutdown_warns_of_it() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let (vm, _) = place.create(small("some")).await;
        place.until_running(vm).await;
        std::fs::write(place.directory.join("shutdown-requests"), "not a directory").unwrap();
        let until_ms = plasmavmc_store::clock::wall_ms() + 600_000;
        assert_eq!(agent.local_shutdown.request(until_ms).await, Some(1));
        let warned = |view: &ClusterView| {
            let warnings = &view.hosts.get(&place.host)?.heartbeat.as_ref()?.value.facts.warnings;
            warnings.iter().find(|it| it.contains("may count as crashed")).cloned()
        };
        let warning = place.until("warned of", SOON, warned).await;
        assert!(warning.contains("shutdown-requests"), "{warning}");
        agent.stop().await;
    });
}

#[test]
fn a_new_agent_adopts_what_the_old_one_left() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let (stays, _) = place.create(small("stays")).await;
        let (dies, _) = place.create(small("dies")).await;
        let (goes, _) = place.create(small("goes")).await;
        let before = place.until_running(stays).await;
        let dying = place.until_running(dies).await;
        place.until_running(goes).await;
        agent.stop().await;
        assert!(
            test_kill_process(pid_of(&before)).is_ok(),
            "stopping the agent stopped a guest"
        );
        kill_process(pid_of(&dying), Signal::KILL).unwrap();
        place.want(goes, |record| record.delete().unwrap()).await;

        let revision = place.status(stays).unwrap().revision;
        let agent = place.agent().await;
        let crashed = |view: &ClusterView| {
            let status = &view.vms.get(&dies)?.status.as_ref()?.value;
            let again = status.state == ObservedState::Running && status.process != dying.process;
            again.then(|| status.clone())
        };
        let restarted = place.until("restarted", SOON, crashed).await;
        assert_eq!(restarted.crashes_at_ms.len(), 1);
        place
            .until_state(goes, |state| *state == ObservedState::Stopped, SOON)
            .await;
        assert!(agent.consoles.attach(stays).is_ok());
        assert!(agent.consoles.attach(goes).is_err());
        let status = place.status(stays).unwrap();
        assert_eq!(
            (status.value.process, status.value.attempt),
            (before.process, before.attempt)
        );
        assert_eq!(status.revision, revision, "nothing was new, and it was written");
        agent.stop().await;
    });
}

#[test]
fn a_vm_that_was_placed_elsewhere_is_killed_and_an_orphan_is_not() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let (moved, _) = place.create(small("moved")).await;
        let (orphan, _) = place.create(small("orphan")).await;
        let lost = pid_of(&place.until_running(moved).await);
        let kept = pid_of(&place.until_running(orphan).await);
        let elsewhere = HostId::from_uuid(Uuid::from_u128(9));
        place
            .place_at(moved, Placement::first(place.host).next(elsewhere).unwrap())
            .await;
        until_gone(lost).await;
        let vm = place.vm(orphan);
        let forget = Transaction::new().purge_vm(orphan, &vm);
        place.write(forget).await;
        let warned = |view: &ClusterView| {
            let heartbeat = &view.hosts.get(&place.host)?.heartbeat.as_ref()?.value;
            let mut warnings = heartbeat.facts.warnings.iter();
            warnings.find(|warning| warning.contains(&orphan.to_string())).cloned()
        };
        let warning = place.until("warned of", SOON, warned).await;
        assert!(warning.contains("unknown to the cluster"), "{warning}");
        assert!(
            warning.contains(&format!("`kill -KILL {}`", kept.as_raw_nonzero())),
            "{warning}"
        );
        assert!(test_kill_process(kept).is_ok(), "an orphan was killed");
        agent.stop().await;
    });
}

#[test]
fn a_vm_that_was_deleted_while_its_host_was_away_is_killed() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let (vm, _) = place.create(small("deleted")).await;
        let pid = pid_of(&place.until_running(vm).await);
        agent.stop().await;
        let deleted = Entry::DeletedVm(
            vm,
            DeletedVm {
                at_ms: 1,
                recovery: 0,
                has_backups: false,
            },
        );
        let purge = Transaction::new().purge_vm(vm, &place.vm(vm)).create(deleted);
        place.write(purge).await;
        let agent = place.agent().await;
        until_gone(pid).await;
        agent.stop().await;
    });
}

#[test]
fn what_cannot_be_started_fails_with_the_reason_until_it_is_changed() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let missing = DiskLocation::File {
            path: place.directory.join("missing.qcow2"),
        };
        let disk = Disk::new(ShortName::new("root").unwrap(), missing, 8);
        let (vm, create) = place
            .create(small_with("broken", |fields| fields.disks = vec![disk]))
            .await;
        let status = place
            .until_state(vm, |state| matches!(state, ObservedState::Failed { .. }), SOON)
            .await;
        let ObservedState::Failed { reason } = &status.state else {
            panic!()
        };
        assert!(
            reason.contains("disks[0].location") && reason.contains("missing.qcow2"),
            "{reason}"
        );
        let ended = place.until_ended(create, SOON).await;
        assert!(matches!(ended.state, OperationState::Failed(_)), "{ended:?}");
        assert!(std::fs::read_dir(place.directory.join("run/vms")).map_or(true, |mut left| left.next().is_none()));

        place
            .want(vm, |record| {
                let spec = record.spec().edit(|fields| fields.disks.clear()).unwrap();
                record.with_spec(spec).unwrap()
            })
            .await;
        place.until_running(vm).await;
        agent.stop().await;
    });
}

#[test]
fn what_qemu_refuses_fails_at_the_first_try() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let no_kernel = place.directory.join("no-kernel");
        std::fs::write(&no_kernel, "not a kernel").unwrap();
        let model = small_with("model", |fields| {
            fields.cpu.model = Some(CpuModel::new("nonsense").unwrap());
        });
        let kernel = small_with("kernel", |fields| {
            fields.direct_boot = Some(DirectBoot {
                kernel: no_kernel,
                initrd: None,
                cmdline: String::new(),
            });
        });
        for (spec, said) in [(model, "unable to find CPU model 'nonsense'"), (kernel, "kernel")] {
            let (vm, create) = place.create(spec).await;
            let ended = place.until_ended(create, SOON).await;
            let OperationState::Failed(error) = &ended.state else {
                panic!("{ended:?}")
            };
            assert!(
                error.message.contains(said) && error.message.contains("update or start VM "),
                "{error}"
            );
            let status = place.status(vm).unwrap().value;
            assert_eq!(status.crashes_at_ms, Vec::<u64>::new(), "it was tried again");
        }
        agent.stop().await;
    });
}

#[test]
fn nothing_is_written_by_who_lost_the_session() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let (vm, _) = place.create(small("some")).await;
        let running = place.until_running(vm).await;
        let session = place
            .cache
            .read(|view| view.hosts[&place.host].session.clone().unwrap());
        let other = plasmavmc_types::Session {
            epoch: session.value.epoch.next().unwrap(),
            instance: plasmavmc_types::InstanceNonce::from_uuid(Uuid::from_u128(3)),
            ..session.value
        };
        let write = Transaction::new().expect(Key::Session(place.host), session.revision);
        place.write(write.put(Entry::Session(place.host, other))).await;
        let revision = place.status(vm).unwrap().revision;
        kill_process(pid_of(&running), Signal::KILL).unwrap();
        // No condition shows that nothing happens, so this waits longer than the pause before a VM is started again.
        tokio::time::sleep(Duration::from_millis(1500)).await;
        assert_eq!(place.status(vm).unwrap().revision, revision);
        assert!(place.qemus().is_empty(), "it was started without a session");
        agent.stop().await;
    });
}

#[test]
fn a_start_that_finds_its_directory_taken_waits_until_it_is_free() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        // Existing VMs are taken over before anything is started.
        let (first, _) = place.create(small("first")).await;
        place.until_running(first).await;
        let id = VmId::from_uuid(Uuid::new_v4());
        let directory = RuntimeDirectory::create(&place.vms(), id).unwrap();
        let lock = directory.lock().unwrap();
        let (vm, create) = place.create_as(id, small("late")).await;
        let waits = |view: &ClusterView| {
            let status = &view.vms.get(&vm)?.status.as_ref()?.value;
            let names = status.conditions.iter().map(|condition| condition.name.as_str());
            names.into_iter().any(|name| name == "left-alone").then_some(())
        };
        place.until("said to be left alone", SOON, waits).await;
        assert_eq!(place.qemus().len(), 1);
        drop(lock);
        let running = place.until_running(vm).await;
        assert_eq!(running.crashes_at_ms, Vec::<u64>::new(), "to wait is no crash");
        assert_eq!(place.until_ended(create, SOON).await.state, OperationState::Done);
        agent.stop().await;
    });
}

#[test]
fn a_deleted_vm_whose_start_waits_for_its_backup_is_killed() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let name = ShortName::new("root").unwrap();
        let location = DiskLocation::Volume {
            pool: PoolName::new("default").unwrap(),
            volume: name.clone(),
        };
        let mut root = Disk::new(name, location, 16);
        // QEMU reads the partition table of such a disk before its monitor responds.
        root.bus = DiskBus::Sata;
        let spec = small_with("waits", |fields| fields.disks = vec![root]);
        let (vm, operation) = place.create(spec).await;
        place.until_running(vm).await;
        let stop = place.ask(vm, OperationKind::Stop { force: true }, SOON).await;
        place.until_ended(stop, SOON).await;
        let layer = format!("root.{vm}.layer-{}", snapshots::tag(operation));
        let rebased = std::process::Command::new("qemu-img")
            .args(["rebase", "-u", "-F", "qcow2", "-b", &layer])
            .arg(place.pool().join(format!("root.{vm}")))
            .status();
        assert!(rebased.unwrap().success());
        let restore = LiveRestore {
            operation,
            target: ShortName::new("gone").unwrap(),
            backup: String::new(),
            sizes: [("root".to_owned(), 16 << 20)].into(),
            data_bytes: 0,
            copied_bytes: 0,
            problem: None,
        };
        let write = place.cache.read(|view| {
            snapshots::edit_restore_points(view, vm, |points| points.live_restore = Some(restore.clone()))
        });
        place.write(write.unwrap()).await;
        place
            .want(vm, |record| record.with_desired_power(DesiredPower::On).unwrap())
            .await;
        let spawned = async {
            while place.qemus().is_empty() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let spawned = tokio::time::timeout(SOON, spawned).await;
        assert!(spawned.is_ok(), "no QEMU was started: {:#?}", place.vm(vm));

        place.want(vm, |record| record.delete().unwrap()).await;
        // Less than the start would wait for QEMU.
        let stopped = place
            .until_state(vm, |state| *state == ObservedState::Stopped, SOON / 2)
            .await;
        assert_eq!(stopped.crashes_at_ms, Vec::<u64>::new());
        assert!(place.qemus().is_empty());
        assert!(!place.vms().join(vm.to_string()).exists());
        agent.stop().await;
    });
}
