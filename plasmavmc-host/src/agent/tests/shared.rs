//! Shared pools are offered once another host is seen in them, and hold claims.

use std::collections::BTreeMap;
use std::time::Duration;

use plasmavmc_disks::pools::Pools;
use plasmavmc_guard::client::Client;
use plasmavmc_store::{Entry, Key, Transaction};
use plasmavmc_types::{
    BootId, DesiredPower, Disk, DiskLocation, Epoch, HaPolicy, Heartbeat, HeartbeatFields, HostCapacity, HostId,
    HostInfo, HostName, HostRecord, InstanceNonce, ObservedState, OperationKind, PoolName, RestartPolicy, Session,
    SessionState, ShortName, Usage, VmId,
};
use rustix::process::{Pid, Signal, kill_process};
use uuid::Uuid;

use super::contact::eventually;
use super::place::{QEMU_WRAPPER, SOON, TestHost, at_a_place, small_with};
use crate::agent::LocalPool;
use crate::agent::probe::SharedPoolProbes;

fn pool() -> PoolName {
    PoolName::new("default").unwrap()
}

/// Another live host that offers the pool, with its file in it. The lock of the file is released when the result is
/// dropped.
async fn neighbour(place: &TestHost) -> SharedPoolProbes {
    let host = HostId::from_uuid(Uuid::new_v4());
    let (instance, boot_id) = (
        InstanceNonce::from_uuid(Uuid::new_v4()),
        BootId::from_uuid(Uuid::new_v4()),
    );
    let addresses = vec!["127.0.0.2:50051".parse().unwrap()];
    let record = HostRecord::new(host, HostName::new("beta").unwrap(), addresses).unwrap();
    let session = Session {
        epoch: Epoch::FIRST,
        instance,
        boot_id,
        state: SessionState::Open,
    };
    let heartbeat = Heartbeat::new(HeartbeatFields {
        epoch: Epoch::FIRST,
        instance,
        boot_id,
        at_ms: 1,
        lease_ms: 4000,
        failover_ms: 6000,
        capacity: HostCapacity { vcpus: 1, memory_mb: 1 },
        usage: Usage::default(),
        facts: HostInfo {
            pools: vec![pool()],
            shared_pools: vec![pool()],
            ..HostInfo::default()
        },
    });
    let write = Transaction::new()
        .create(record.clone())
        .create(Entry::Session(host, session))
        .create(Entry::Heartbeat(host, heartbeat.unwrap()));
    place.write(write).await;
    let settings = LocalPool {
        ceph: None,
        directory: place.pool(),
        is_shared: true,
    };
    let pools = Pools::new(BTreeMap::from([(pool(), settings)]), &place.directory);
    let mut probes = SharedPoolProbes::new(host, instance, &pools);
    probes.check_if_due(0, |_, _| BTreeMap::new()).await;
    probes
}

#[test]
fn a_leased_vm_is_claimed_beside_its_disks_and_waits_below_a_higher_claim() {
    at_a_place(async |place| {
        let _neighbour = neighbour(&place).await;
        let agent = place.agent_of(true, 3).await;
        let offers = |view: &plasmavmc_core::view::ClusterView| {
            let heartbeat = view.hosts.get(&place.host)?.heartbeat.as_ref()?;
            (heartbeat.value.facts.shared_pools == [pool()]).then_some(())
        };
        place.until("offering its pool", SOON, offers).await;
        let location = DiskLocation::Volume {
            pool: pool(),
            volume: ShortName::new("root").unwrap(),
        };
        let disk = Disk::new(ShortName::new("root").unwrap(), location, 8);
        let (vm, _) = place
            .create(small_with("some", |fields| fields.disks = vec![disk]))
            .await;
        let running = place.until_running(vm).await;
        assert!(running.leased);
        let claims = place.pool().join(format!("{vm}.claims"));
        let claim = std::fs::read_to_string(claims.join("1")).unwrap();
        assert!(claim.contains(&place.host.to_string()), "{claim}");

        let stop = place.ask(vm, OperationKind::Stop { force: true }, SOON).await;
        place.until_ended(stop, SOON).await;
        std::fs::write(claims.join("2"), "").unwrap();
        place
            .want(vm, |record| record.with_desired_power(DesiredPower::On).unwrap())
            .await;
        let waits = |view: &plasmavmc_core::view::ClusterView| {
            let status = &view.vms.get(&vm)?.status.as_ref()?.value;
            let mut conditions = status.conditions.iter();
            let waiting = conditions.find(|condition| condition.text.contains("claim by incarnation 2"))?;
            (status.state == ObservedState::Starting).then(|| waiting.clone())
        };
        place.until("waiting", SOON, waits).await;
        assert!(place.qemus().is_empty());
        std::fs::remove_file(claims.join("2")).unwrap();
        place.until_running(vm).await;
        agent.stop().await;
    });
}

#[test]
fn a_qemu_that_is_frozen_during_its_start_is_replaced_and_has_not_crashed() {
    at_a_place(async |place| {
        let _neighbour = neighbour(&place).await;
        place.hold_starts().await;
        let agent = place.agent_of(true, 3).await;
        let offers = |view: &plasmavmc_core::view::ClusterView| {
            let heartbeat = view.hosts.get(&place.host)?.heartbeat.as_ref()?;
            (heartbeat.value.facts.shared_pools == [pool()]).then_some(())
        };
        place.until("offering its pool", SOON, offers).await;
        let spec = small_with("some", |fields| fields.restart = RestartPolicy::Never);
        let (vm, _) = place.create(spec).await;
        let is_stopped =
            |pid: &Pid| std::fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| stat.contains(") T "));
        let held = || place.processes_named(QEMU_WRAPPER).into_iter().find(is_stopped);
        eventually("held", || held().is_some()).await;
        assert!(is_held(&place, vm).await);

        // While another instance has the session, the lease is not renewed.
        let session = place
            .cache
            .read(|view| view.hosts[&place.host].session.clone())
            .unwrap();
        let taken = Session {
            instance: InstanceNonce::from_uuid(Uuid::new_v4()),
            ..session.value
        };
        let write = Transaction::new().expect(Key::Session(place.host), session.revision);
        let revision = place.write(write.put(Entry::Session(place.host, taken))).await;
        eventually("killed", || held().is_none()).await;
        let write = Transaction::new().expect(Key::Session(place.host), revision);
        place
            .write(write.put(Entry::Session(place.host, session.value.fenced())))
            .await;
        let runs_when_released = || {
            // An error means that the process has ended.
            let _ = held().map(|pid| kill_process(pid, Signal::CONT));
            place
                .status(vm)
                .is_some_and(|it| it.value.state == ObservedState::Running)
        };
        eventually("started again", runs_when_released).await;
        let running = place.until_running(vm).await;
        assert!(running.leased && running.crashes_at_ms.is_empty(), "{running:?}");
        agent.stop().await;
    });
}

/// Whether the guard treats a VM as leased.
async fn is_held(place: &TestHost, vm: VmId) -> bool {
    let guard = place.pool().join("../../guard").canonicalize().unwrap();
    let held = Client::connect(&guard).unwrap().list_children().await.unwrap();
    held.iter().any(|held| held.key.vm == vm && held.lease.is_some())
}

#[test]
fn a_vm_that_runs_is_leased_as_soon_as_another_host_could_run_it_and_no_longer_than_it_may_be_moved() {
    at_a_place(async |place| {
        let agent = place.agent_of(true, 3).await;
        let location = DiskLocation::Volume {
            pool: pool(),
            volume: ShortName::new("root").unwrap(),
        };
        let disk = Disk::new(ShortName::new("root").unwrap(), location, 8);
        let spec = small_with("first", |fields| fields.disks = vec![disk]);
        let (vm, _) = place.create(spec).await;
        let alone = place.until_running(vm).await;
        let claim = place.pool().join(format!("{vm}.claims/1"));
        assert!(!alone.leased && !claim.exists() && !is_held(&place, vm).await);

        let _neighbour = neighbour(&place).await;
        let is_leased = |wanted: bool| {
            move |view: &plasmavmc_core::view::ClusterView| {
                let status = &view.vms.get(&vm)?.status.as_ref()?.value;
                (status.leased == wanted).then(|| status.clone())
            }
        };
        let leased = place.until("leased", SOON * 2, is_leased(true)).await;
        assert!(claim.exists() && is_held(&place, vm).await);
        assert_eq!((leased.attempt, leased.process), (alone.attempt, alone.process));

        place
            .want(vm, |record| {
                let spec = record.spec().edit(|fields| fields.ha = HaPolicy::Off).unwrap();
                record.with_spec(spec).unwrap()
            })
            .await;
        place.until("not leased", SOON, is_leased(false)).await;
        let let_go = async {
            while is_held(&place, vm).await {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(SOON, let_go).await.unwrap();
        agent.stop().await;
    });
}

#[test]
fn a_pool_that_no_other_host_has_is_offered_but_not_as_shared() {
    at_a_place(async |place| {
        let agent = place.agent_of(true, 3).await;
        let facts = |view: &plasmavmc_core::view::ClusterView| {
            Some(view.hosts.get(&place.host)?.heartbeat.as_ref()?.value.facts.clone())
        };
        let facts = place.until("heartbeats", SOON, facts).await;
        assert_eq!((facts.pools, facts.shared_pools), (vec![pool()], Vec::new()));
        assert_eq!(facts.warnings, Vec::<String>::new());
        agent.stop().await;
    });
}
