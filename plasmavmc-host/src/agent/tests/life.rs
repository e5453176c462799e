//! The normal lifecycle of a VM: created, running, given orders, stopped, deleted.

use std::time::Duration;

use plasmavmc_core::vms::conditions::DEVICE_NOT_REMOVED;
use plasmavmc_kvm::channel::ConsoleChunk;
use plasmavmc_types::{
    AgentHealth, AgentPolicy, BackingImage, DesiredPower, Disk, DiskFormat, DiskLocation, ObservedState, OperationKind,
    OperationState, PauseCause, PoolName, ShortName, VmRecord,
};
use rustix::process::test_kill_process;

use super::disks::disk;
use super::place::{SOON, at_a_place, micro, pid_of, small, small_with};

const BOOT: Duration = Duration::from_secs(180);

fn volume(name: &str) -> DiskLocation {
    DiskLocation::Volume {
        pool: PoolName::new("default").unwrap(),
        volume: ShortName::new(name).unwrap(),
    }
}

#[test]
fn a_vm_is_created_paused_resumed_and_stopped_by_force() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let (vm, create) = place.create(small("some")).await;
        let running = place.until_running(vm).await;
        assert_eq!(place.until_ended(create, SOON).await.state, OperationState::Done);

        let pause = place.ask(vm, OperationKind::Pause, SOON).await;
        assert_eq!(place.until_ended(pause, SOON).await.state, OperationState::Done);
        let paused = ObservedState::Paused {
            cause: PauseCause::Requested,
        };
        place.until_state(vm, |state| *state == paused, SOON).await;
        let resume = place.ask(vm, OperationKind::Resume, SOON).await;
        assert_eq!(place.until_ended(resume, SOON).await.state, OperationState::Done);
        place.until_running(vm).await;
        let reset = place.ask(vm, OperationKind::Reset, SOON).await;
        assert_eq!(place.until_ended(reset, SOON).await.state, OperationState::Done);

        let stop = place.ask(vm, OperationKind::Stop { force: true }, SOON).await;
        let ended = place.until_ended(stop, SOON).await;
        assert_eq!(ended.state, OperationState::Done, "{ended:?}");
        let status = place
            .until_state(vm, |state| *state == ObservedState::Stopped, SOON)
            .await;
        assert_eq!(status.process, None);
        assert_eq!(place.vm(vm).record.unwrap().value.power(), DesiredPower::Off);
        assert!(test_kill_process(pid_of(&running)).is_err(), "its process is left");

        place
            .want(vm, |record| record.with_desired_power(DesiredPower::On).unwrap())
            .await;
        place.until_running(vm).await;
        place.want(vm, |record| record.delete().unwrap()).await;
        place
            .until_state(vm, |state| *state == ObservedState::Stopped, SOON)
            .await;
        assert!(place.qemus().is_empty());
        agent.stop().await;
    });
}

#[test]
fn a_guest_that_starts_paused_waits_to_be_resumed_also_through_another_server() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let (vm, create) = place
            .create(small_with("held", |fields| fields.start_paused = true))
            .await;
        let created = place.until_ended(create, SOON).await;
        assert_eq!((created.state, created.step.as_str()), (OperationState::Done, "paused"));
        let is_held = |state: &ObservedState| {
            matches!(
                state,
                ObservedState::Paused {
                    cause: PauseCause::Requested
                }
            )
        };
        let held = place.until_state(vm, is_held, SOON).await;
        agent.stop().await;

        let agent = place.agent().await;
        let resume = place.ask(vm, OperationKind::Resume, SOON).await;
        assert_eq!(place.until_ended(resume, SOON).await.state, OperationState::Done);
        let running = place.until_running(vm).await;
        assert_eq!((running.process, running.attempt), (held.process, held.attempt));
        agent.stop().await;
    });
}

#[test]
fn a_guest_that_does_not_power_off_fails_the_stop_and_runs_on() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let (vm, _) = place.create(small("deaf")).await;
        let running = place.until_running(vm).await;
        let stop = place
            .ask(vm, OperationKind::Stop { force: false }, Duration::from_secs(3))
            .await;
        let ended = place.until_ended(stop, SOON).await;
        let OperationState::Failed(error) = ended.state else {
            panic!("{ended:?}")
        };
        assert_eq!(error.reason, "GUEST_DID_NOT_POWER_OFF", "{error}");
        let is_on = |view: &plasmavmc_core::view::ClusterView| {
            let vm = view.vms.get(&vm)?;
            (vm.record.as_ref()?.value.power() == DesiredPower::On).then_some(())
        };
        place.until("wanted on", SOON, is_on).await;
        let status = place.until_running(vm).await;
        assert_eq!(status.process, running.process);
        agent.stop().await;
    });
}

#[test]
fn a_silent_agent_fails_the_stop_at_once_and_changes_nothing() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let spec = small_with("mute", |fields| fields.agent = AgentPolicy::Required);
        let (vm, _) = place.create(spec).await;
        place.until_running(vm).await;
        let begun = std::time::Instant::now();
        let stop = place
            .ask(vm, OperationKind::Stop { force: false }, Duration::from_secs(60))
            .await;
        let ended = place.until_ended(stop, SOON).await;
        let OperationState::Failed(error) = ended.state else {
            panic!("{ended:?}")
        };
        assert_eq!(
            (error.code, error.reason.as_str()),
            (9, "AGENT_UNRESPONSIVE"),
            "{error}"
        );
        assert!(
            begun.elapsed() < Duration::from_secs(10),
            "it took {:?}",
            begun.elapsed()
        );
        let record = place.vm(vm).record.unwrap().value;
        assert_eq!((record.power(), record.generation().get()), (DesiredPower::On, 1));
        agent.stop().await;
    });
}

#[test]
fn a_running_vm_that_is_said_to_have_no_agent_is_stopped_without_one() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let spec = small_with("mute", |fields| fields.agent = AgentPolicy::Required);
        let (vm, _) = place.create(spec).await;
        place.until_running(vm).await;
        let without_agent = |record: &VmRecord| {
            let spec = record.spec().edit(|fields| fields.agent = AgentPolicy::None);
            record.with_spec(spec.unwrap()).unwrap()
        };
        place.want(vm, without_agent).await;
        let stop = place
            .ask(vm, OperationKind::Stop { force: false }, Duration::from_secs(3))
            .await;
        let ended = place.until_ended(stop, SOON).await;
        let OperationState::Failed(error) = ended.state else {
            panic!("{ended:?}")
        };
        // Its power button was pressed, and there is no system that could notice.
        assert_eq!(error.reason, "GUEST_DID_NOT_POWER_OFF", "{error}");
        agent.stop().await;
    });
}

#[test]
fn volumes_that_are_missing_are_made_and_kept() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let base = place.pool().join("base");
        let made = std::process::Command::new("qemu-img")
            .args(["create", "-q", "-f", "qcow2"])
            .arg(&base)
            .arg("16M")
            .status();
        assert!(made.unwrap().success());
        let mut root = Disk::new(ShortName::new("root").unwrap(), volume("vm-root"), 32);
        root.backing = vec![BackingImage {
            location: volume("base"),
            format: DiskFormat::Qcow2,
        }];
        let mut data = Disk::new(ShortName::new("data").unwrap(), volume("vm-data"), 8);
        data.format = DiskFormat::Raw;
        let spec = small_with("disks", |fields| fields.disks = vec![root, data]);
        let (vm, _) = place.create(spec).await;
        place.until_running(vm).await;
        let file = |name: &str| place.pool().join(format!("{name}.{vm}"));
        assert!(file("vm-root").is_file());
        assert_eq!(file("vm-data").metadata().unwrap().len(), 8 << 20);

        let stop = place.ask(vm, OperationKind::Stop { force: true }, SOON).await;
        place.until_ended(stop, SOON).await;
        std::fs::write(file("vm-data"), vec![7; 8 << 20]).unwrap();
        place
            .want(vm, |record| record.with_desired_power(DesiredPower::On).unwrap())
            .await;
        place.until_running(vm).await;
        assert_eq!(std::fs::read(file("vm-data")).unwrap()[0], 7, "a disk was made anew");
        agent.stop().await;
    });
}

#[test]
fn a_disk_that_is_removed_while_its_guest_boots_is_asked_for_again() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let spec = micro("boots").edit(|fields| fields.disks = vec![disk("root"), disk("data")]);
        let (vm, _) = place.create(spec.unwrap()).await;
        let before = place.until_running(vm).await;
        let without_data = |record: &VmRecord| {
            let spec = record.spec().edit(|fields| fields.disks.truncate(1));
            record.with_spec(spec.unwrap()).unwrap()
        };
        place.want(vm, without_data).await;
        let removed = |view: &plasmavmc_core::view::ClusterView| {
            let status = &view.vms.get(&vm)?.status.as_ref()?.value;
            let mut conditions = status.conditions.iter();
            let is_kept = conditions.any(|condition| condition.name.as_str() == DEVICE_NOT_REMOVED);
            (status.generation > before.generation && !is_kept).then_some(status.attempt)
        };
        assert_eq!(place.until("removed", BOOT, removed).await, before.attempt);
        agent.stop().await;
    });
}

#[test]
fn a_guest_with_an_agent_is_ready_restarted_rebooted_and_stopped_gracefully() {
    at_a_place(async |place| {
        let agent = place.agent().await;
        let (vm, _) = place.create(micro("guest")).await;
        let ready = |view: &plasmavmc_core::view::ClusterView| {
            let status = &view.vms.get(&vm)?.status.as_ref()?.value;
            (status.agent == AgentHealth::Responding).then(|| status.clone())
        };
        let first = place.until("ready", BOOT, ready).await;
        // The VM would be started on another host only if that host reports the same.
        let kernel = place
            .vm(vm)
            .record
            .unwrap()
            .value
            .spec()
            .direct_boot
            .clone()
            .unwrap()
            .kernel;
        let tells = |view: &plasmavmc_core::view::ClusterView| {
            let heartbeat = view.hosts[&place.host].heartbeat.as_ref()?;
            heartbeat.value.facts.files.contains(&kernel).then_some(())
        };
        place.until("telling of the kernel", SOON, tells).await;
        let mut console = agent.consoles.attach(vm).unwrap();
        let Some(ConsoleChunk::Bytes(history)) = console.next_output().await else {
            panic!("the console shows nothing")
        };
        assert!(!history.is_empty());

        let reboot = place.ask(vm, OperationKind::Reboot, BOOT).await;
        let ended = place.until_ended(reboot, BOOT).await;
        assert_eq!(ended.state, OperationState::Done, "{ended:?}");
        place.until("ready again", BOOT, ready).await;

        let restart = place.ask(vm, OperationKind::Restart { force: false }, BOOT).await;
        let ended = place.until_ended(restart, BOOT).await;
        assert_eq!(ended.state, OperationState::Done, "{ended:?}");
        let second = place.status(vm).unwrap().value;
        assert_ne!(first.process, second.process);
        assert_eq!(
            second.agent,
            AgentHealth::Responding,
            "it is ready when the restart is done"
        );

        let stop = place.ask(vm, OperationKind::Stop { force: false }, BOOT).await;
        let ended = place.until_ended(stop, BOOT).await;
        assert_eq!(ended.state, OperationState::Done, "{ended:?}");
        place
            .until_state(vm, |state| *state == ObservedState::Stopped, SOON)
            .await;
        assert!(place.qemus().is_empty());
        agent.stop().await;
    });
}
