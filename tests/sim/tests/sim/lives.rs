//! Lives from seeds: none may break a rule, and a replay is exact.

use plasmavmc_sim::breaks::Break;
use plasmavmc_sim::log::LogLevel;
use plasmavmc_sim::run::{FaultProfile, detect_break, simulate_seed, simulate_seeds};

#[test]
fn a_guest_whose_write_fails_just_before_a_replica_joins_is_resumed() {
    let (lived, _) = simulate_seed(3_569_721_108, None, None);
    assert_eq!(lived.violations, Vec::new());
}

#[test]
fn hundreds_of_seeds_break_no_rule() {
    let (sum, failed) = simulate_seeds(1, 500, None);
    assert!(failed.is_empty(), "{failed:#?}");
    let counts = sum.counts;
    let happened = [
        counts.fences,
        counts.failovers,
        counts.thaws,
        counts.migrations,
        counts.resyncs,
        counts.cold_starts,
    ]
    .iter()
    .all(|count| *count > 100);
    assert!(happened, "too little happened: {sum:?}");
}

#[test]
fn rules_of_a_second_line_are_not_missed_while_the_first_holds() {
    let caught = detect_break(1, 60, Break::NoQmpStop);
    assert!(!caught.caught, "it alone breaks {:?}", caught.rule);
}

#[test]
fn a_replay_is_exact() {
    for seed in [3, 6, 9, 17] {
        let (first, world) = simulate_seed(seed, None, Some(LogLevel::Detail));
        let (second, again) = simulate_seed(seed, None, Some(LogLevel::Detail));
        assert_eq!(world.log.lines, again.log.lines, "seed {seed}");
        assert_eq!(first.counts, second.counts, "seed {seed}");
        let (silent, _) = simulate_seed(seed, None, None);
        assert_eq!(
            first.counts, silent.counts,
            "telling what happens changes it: seed {seed}"
        );
    }
}

#[test]
fn a_switch_that_reboots_makes_nobody_look_dead() {
    let gaps: Vec<u64> = (1..800)
        .filter(|seed| FaultProfile::for_seed(*seed, None) == FaultProfile::SwitchOutages)
        .collect();
    assert!(gaps.len() >= 30);
    for seed in gaps {
        let (lived, _) = simulate_seed(seed, None, None);
        assert_eq!((lived.violations, lived.counts.fences), (Vec::new(), 0), "seed {seed}");
    }
}

#[test]
fn without_the_rule_of_gaps_a_host_whose_port_is_late_is_fenced() {
    assert_eq!(detect_break(1, 30, Break::FenceAfterGap).rule, Some("false fence"));
}

#[test]
fn without_any_rule_of_the_leases_one_outlives_its_session() {
    for broken in Break::ALL.iter().filter(|it| it.affects_leases()) {
        let rule = detect_break(1, 400, *broken).rule;
        assert_eq!(rule, Some("no lease outlives its session"), "{}", broken.word());
    }
}

/// `cargo xtask sim breaks` tries all rules; some need thousands of seeds.
#[test]
fn disabled_rules_of_replicas_lose_writes() {
    for broken in [
        Break::StartKeepsSet,
        Break::NoBoot,
        Break::UncleanAttach,
        Break::OldExport,
        Break::GateOpen,
        Break::NoFlush,
        Break::InBeforeLayers,
        Break::QuitWithoutFlush,
        Break::OneDisk,
        Break::UnpreparedStays,
    ] {
        // A comparison of the replicas may find the loss before the guest does.
        let rule = detect_break(1, 400, broken).rule;
        let is_lost = matches!(rule, Some("no lost write" | "equal seals"));
        assert!(is_lost, "{}: {rule:?}", broken.word());
    }
}

#[test]
fn disabled_rules_of_reverts_restores_backups_and_moves_have_consequences() {
    for broken in Break::ALL.iter().filter(|it| it.affects_operations()) {
        assert!(detect_break(1, 400, *broken).caught, "{}", broken.word());
    }
}

#[test]
fn disabled_rules_of_replicas_lose_snapshots() {
    for broken in [Break::AnyCopy, Break::SnapshotKeepsSet] {
        assert!(detect_break(1, 400, broken).caught, "{}", broken.word());
    }
}

#[test]
fn disabled_rules_of_fences_have_consequences() {
    for (broken, rule) in [
        (Break::CephNoBlocklist, "no old write"),
        (Break::CephLateRegister, "no old write"),
        (Break::CephNoEvict, "no old write"),
        (Break::NfsRevokeEarly, "healthy hosts keep their locks"),
        (Break::NfsNoRevoke, "no wait for the lease"),
    ] {
        assert_eq!(detect_break(1, 200, broken).rule, Some(rule), "{}", broken.word());
    }
}

#[test]
fn a_stopped_vm_that_cannot_follow_its_only_replica_is_listed() {
    assert_eq!(simulate_seed(6_703_660, None, None).0.violations, []);
}

#[test]
fn a_vm_that_gives_up_its_replicas_after_a_power_cut_owes_only_its_flushed_writes() {
    assert_eq!(simulate_seed(1_124_723_891, None, None).0.violations, []);
}

#[test]
fn a_pause_that_meets_a_freeze_is_not_reported_as_done() {
    assert_eq!(simulate_seed(3_007_894_006, None, None).0.violations, []);
}

#[test]
fn a_repair_that_has_failed_is_tried_again() {
    for seed in [535, 1020, 2045] {
        let (lived, _) = simulate_seed(seed, None, None);
        assert_eq!(lived.violations, []);
        assert!(lived.counts.failed_repairs > 0, "seed {seed} no longer shows this");
        assert!(lived.counts.repairs > 0);
    }
}

#[test]
fn a_damaged_replica_that_becomes_unreadable_is_rebuilt() {
    assert_eq!(simulate_seed(1_124_721_342, None, None).0.violations, []);
}

#[test]
fn the_result_of_a_scrub_does_not_wait_for_a_backup() {
    assert_eq!(simulate_seed(1_124_729_037, None, None).0.violations, []);
}

#[test]
fn damage_that_a_paused_guest_has_copied_up_is_repaired() {
    assert_eq!(simulate_seed(384_179_646, None, None).0.violations, []);
}

#[test]
fn damage_that_a_guest_has_copied_up_before_it_was_killed_is_replaced() {
    assert_eq!(simulate_seed(3_537_428_689, None, None).0.violations, []);
}

#[test]
fn a_second_scrub_does_not_hide_damage_that_a_guest_has_copied_up() {
    for seed in [1_138_143_513, 1_138_144_202] {
        assert_eq!(simulate_seed(seed, None, None).0.violations, []);
    }
}

#[test]
fn a_host_with_slow_heartbeats_is_not_fenced_after_an_outage_of_the_switch() {
    assert_eq!(simulate_seed(384_178_737, None, None).0.violations, []);
}

#[test]
fn a_handover_from_a_damaged_replica_is_listed_as_needing_a_person() {
    assert_eq!(simulate_seed(6_715_119, None, None).0.violations, []);
}

#[test]
fn a_vm_that_could_go_on_and_does_not_is_found() {
    for broken in [Break::WaitsForBetterCopy, Break::NoRejoinWhenOff] {
        let rule = detect_break(1, 400, broken).rule;
        assert_eq!(rule, Some("it comes to rest"), "{}", broken.word());
    }
}
