use plasmavmc_types::OperationKind;

use super::*;

const PLENTY: OwnLease = OwnLease {
    left_ms: 3000,
    voters: 3,
};

impl ReconcileFixture {
    fn lease(mut self, left_ms: u64) -> Self {
        self.lease = OwnLease { left_ms, ..PLENTY };
        self
    }

    /// A leased VM of attempt 1 in this state, as it is stored and as it is seen.
    fn leased(stored: ObservedState, seen: MachinePhase) -> Self {
        let cluster = Cluster::with_hosts(3)
            .with_vm(1)
            .with_placement(1, 1)
            .with_vm_status(1, |fields| {
                fields.leased = true;
                fields.process = Some(qemu_process());
                fields.state = stored;
            });
        Self::of(cluster).seen(seen).lease(PLENTY.left_ms).local(|local| {
            if let Some(machine) = &mut local.machine {
                machine.leased = true;
            }
        })
    }
}

#[test]
fn a_claim_says_whether_the_vm_is_leased() {
    let claimed = |bench: ReconcileFixture| {
        let bench = bench.written("claim starting");
        bench.view().vms[&vm_id(1)].status.as_ref().unwrap().value.leased
    };
    assert!(claimed(ReconcileFixture::placed().lease(3000)));
    let mut two = ReconcileFixture::placed().lease(3000);
    two.lease.voters = 2;
    assert!(!claimed(two));
}

#[test]
fn nothing_leased_is_started_without_a_lease() {
    let claimed = ReconcileFixture::placed().lease(0).written("claim starting");
    claimed.check("retry in 250 ms");
    claimed.clone().lease(1000).check("retry in 250 ms");
    claimed.lease(1001).check("launch");
    let prepared = ReconcileFixture::leased(ObservedState::Starting, MachinePhase::Prepared);
    prepared.clone().lease(1000).check("retry in 250 ms");
    prepared.lease(1001).check("cont");
}

#[test]
fn what_is_leased_is_frozen_in_time_whatever_else_there_is() {
    let running = || ReconcileFixture::leased(ObservedState::Running, MachinePhase::Running);
    running().lease(301).check("nothing");
    running().lease(300).check("freeze");
    running()
        .lease(0)
        .local(|local| local.is_writing = true)
        .check("freeze");
    running()
        .lease(0)
        .local(|local| local.activity = Some(MachineActivity::Cont))
        .check("freeze");
    running()
        .lease(0)
        .local(|local| local.seen_revision = 1_000_000)
        .check("freeze");
    let mut lost = running().lease(0);
    lost.is_session_lost = true;
    lost.check("freeze");
    let freezing = running()
        .lease(0)
        .local(|local| local.lease_activity = Some(LeaseActivity::Freezing));
    freezing.check("nothing");
    let free = running()
        .lease(0)
        .local(|local| local.machine.as_mut().unwrap().leased = false);
    free.check("nothing");
}

#[test]
fn a_frozen_vm_is_thawed_only_where_it_is_still_this_hosts() {
    let frozen = || ReconcileFixture::leased(ObservedState::Running, MachinePhase::Frozen);
    frozen().check("thaw");
    frozen().lease(1000).check("report frozen");
    frozen()
        .local(|local| local.lease_activity = Some(LeaseActivity::Thawing))
        .check("report frozen");
    frozen()
        .cluster(|cluster| cluster.with_placement(1, 2))
        .check("kill superseded");
    frozen()
        .cluster(|cluster| cluster.with_placement(1, 1))
        .check("kill superseded");
    frozen()
        .cluster(|cluster| cluster.with_deleted_vm(1))
        .check("kill deleted");
    let mut lost = frozen();
    lost.is_session_lost = true;
    lost.check("nothing");
    let forgotten = frozen().cluster(|mut cluster| {
        cluster.view.vms.clear();
        cluster
    });
    forgotten.check("nothing");
}

#[test]
fn a_qemu_that_does_not_respond_to_its_thaw_is_killed_unless_its_storage_hangs_or_the_lease_is_over() {
    let unexplained = |for_ms| Some(MonitorSilence::Unexplained { for_ms });
    let thawing = ReconcileFixture::leased(ObservedState::Frozen, MachinePhase::Frozen)
        .local(|local| (local.lease_activity, local.silence) = (Some(LeaseActivity::Thawing), unexplained(0)))
        .written("report frozen");
    assert!(thawing.has_condition(conditions::MONITOR_UNRESPONSIVE));
    thawing.check("nothing");
    let declared = thawing
        .local(|local| local.silence = unexplained(crate::reconcile::hang::HUNG_AFTER_MS))
        .written("report frozen");
    declared.check("kill hung");
    let between_thaws = declared.local(|local| local.lease_activity = None);
    between_thaws.check("kill hung");
    between_thaws.clone().lease(0).check("report frozen");
    let storage_hangs = Some(MonitorSilence::Explained("pool nas hangs".to_owned()));
    between_thaws.local(|local| local.silence = storage_hangs).check("thaw");
}

#[test]
fn an_order_at_a_frozen_vm_waits_and_a_forced_one_does_not() {
    let ordered = |kind| {
        ReconcileFixture::leased(ObservedState::Frozen, MachinePhase::Frozen)
            .lease(0)
            .cluster(|cluster| cluster.with_operation(1, 1, kind))
    };
    ordered(OperationKind::Stop { force: false }).check("nothing");
    ordered(OperationKind::Pause).check("nothing");
    ordered(OperationKind::Stop { force: true })
        .written("take")
        .check("kill ordered");
}

fn is_stored_as_leased(bench: &ReconcileFixture) -> bool {
    bench.view().vms[&vm_id(1)].status.as_ref().unwrap().value.leased
}

/// The guard has done what it was asked to do.
fn held(bench: ReconcileFixture, leased: bool) -> ReconcileFixture {
    bench.local(|local| {
        local.lease_unconfirmed = false;
        local.machine.as_mut().unwrap().leased = leased;
    })
}

/// The VM runs on the first of three hosts, and was started when there was no other one.
fn young() -> ReconcileFixture {
    let cluster = Cluster::with_hosts(3).with_vm(1).with_placement(1, 1);
    ReconcileFixture::of(cluster.with_vm_state(1, ObservedState::Running))
        .seen(MachinePhase::Running)
        .lease(3000)
}

#[test]
fn what_runs_is_held_by_the_guard_before_it_is_stored_as_leased() {
    young().lease(1000).check("nothing");
    young().check("hold");
    let leased = held(young(), true).written("report running");
    assert!(is_stored_as_leased(&leased));
    leased.check("nothing");
    // It is unknown whether the guard enforces the lease.
    held(young(), true)
        .local(|local| local.lease_unconfirmed = true)
        .check("hold");
    let mut two = young();
    two.lease.voters = 2;
    two.check("nothing");
}

#[test]
fn what_can_no_longer_be_moved_is_stored_so_before_the_guard_lets_go_of_it() {
    let running = || ReconcileFixture::leased(ObservedState::Running, MachinePhase::Running);
    let two_voters = |mut bench: ReconcileFixture| {
        bench.lease.voters = 2;
        bench
    };
    let stored = two_voters(running()).written("report running");
    assert!(!is_stored_as_leased(&stored));
    stored.check("let go");
    held(stored.clone(), false).check("nothing");
    // A transaction that stores the VM as leased may still be committed: a later status must come before it.
    let revision = stored.view().revision_of(&Key::Status(vm_id(1)));
    let unsettled = stored.local(|local| local.in_doubt_revision = revision);
    unsettled.written("report running").check("let go");
    // A pool that is missing for a moment changes nothing.
    let away = running().cluster(|cluster| {
        let nas = vec![plasmavmc_types::PoolName::new("nas").unwrap()];
        let cluster = cluster.with_host(2, |fields| fields.facts.shared_pools = nas);
        cluster.change_vm(1, |record| {
            let spec = record.spec().edit(|fields| {
                let pool = plasmavmc_types::PoolName::new("nas").unwrap();
                let name = plasmavmc_types::ShortName::new("root").unwrap();
                let volume = name.clone();
                let location = plasmavmc_types::DiskLocation::Volume { pool, volume };
                fields.disks = vec![plasmavmc_types::Disk::new(name, location, 64)];
            });
            record.with_spec(spec.unwrap()).unwrap()
        })
    });
    away.check("nothing");
}
