use plasmavmc_types::{Closing, Epoch};

use super::*;
use crate::samples::{Cluster, NOW_MS, host_id};
use crate::stored::{Entry, Key};

/// A leader in good contact.
fn leading(mut cluster: Cluster) -> Cluster {
    cluster.heard.leading_for_ms = Some(60_000);
    cluster.heard.voters.gapless_for_ms = Some(600_000);
    cluster
}

fn with_silent(hosts: u32, silent_ms: u64) -> Cluster {
    leading(Cluster::with_hosts(hosts)).with_silent_host(1, silent_ms)
}

fn closing(mut cluster: Cluster) -> Cluster {
    cluster.view.revision += 1;
    let closing = Entry::Closing(host_id(1), Closing { epoch: Epoch::FIRST });
    cluster.view.put(closing, cluster.view.revision);
    cluster
}

fn with_report(mut cluster: Cluster, edit: impl FnOnce(&mut SessionReport)) -> Cluster {
    edit(cluster.heard.voters.sessions.get_mut(&host_id(1)).unwrap());
    cluster
}

fn steps(cluster: &Cluster) -> Vec<&'static str> {
    let name = |next: FenceStep| match next.step {
        EndingStep::Close(_) => "close",
        EndingStep::TakeBack(_) => "take back",
        EndingStep::End(_) => "end",
    };
    let steps = decide_fencing(&cluster.view, &cluster.heard, NOW_MS);
    steps.into_iter().map(name).collect()
}

const NOTHING: [&str; 0] = [];

#[test]
fn a_host_is_closed_after_its_time_and_not_before() {
    assert_eq!(steps(&with_silent(3, 5999)), NOTHING);
    assert_eq!(steps(&with_silent(3, 6000)), ["close"]);
    let mut follower = with_silent(3, 6000);
    follower.heard.leading_for_ms = None;
    assert_eq!(steps(&follower), NOTHING);
    let no_quorum = with_report(with_silent(3, 6000), |report| report.silent_ms = None);
    assert_eq!(steps(&no_quorum), NOTHING);
    let earlier_session = with_report(with_silent(3, 6000), |report| report.session -= 1);
    assert_eq!(steps(&earlier_session), NOTHING);
}

#[test]
fn a_host_is_judged_by_its_stored_terms() {
    let long = Cluster::with_hosts(3).with_host(1, |it| (it.lease_ms, it.failover_ms) = (16_000, 24_000));
    assert_eq!(steps(&leading(long.clone()).with_silent_host(1, 23_999)), NOTHING);
    assert_eq!(steps(&leading(long).with_silent_host(1, 24_000)), ["close"]);
}

#[test]
fn the_fence_needs_answers_about_this_closing_and_these_terms_and_compares_them() {
    let closed = closing(with_silent(3, 6000));
    assert_eq!(steps(&closed), NOTHING);
    let run_out = closed.with_grants_run_out(1);
    let decided = decide_fencing(&run_out.view, &run_out.heard, NOW_MS);
    let EndingStep::End(change) = &decided[0].step else {
        panic!("{decided:?}");
    };
    let id = host_id(1);
    for key in [Key::Session(id), Key::Closing(id), Key::Heartbeat(id)] {
        assert_eq!(change.expects[&key], run_out.view.revision_of(&key), "{key}");
    }
    assert!(change.voters.is_some() && change.deletes == [Key::Closing(id)]);

    assert_eq!(steps(&closing(run_out.clone())), NOTHING, "a later closing");
    let other_terms = with_report(run_out, |report| report.run_out.as_mut().unwrap().1.failover_ms = 5000);
    assert_eq!(steps(&other_terms), NOTHING);
}

#[test]
fn a_closing_is_taken_back_for_a_host_that_was_heard_and_never_for_a_missing_answer() {
    assert_eq!(steps(&closing(with_silent(3, 500))), ["take back"]);
    let one_answers = with_report(closing(with_silent(3, 7000)), |report| report.silent_ms = None);
    assert_eq!(steps(&one_answers), NOTHING);
    let restarted = with_report(closing(with_silent(3, 500)), |report| report.heard_ms = None);
    assert_eq!(steps(&restarted), NOTHING);
    let one_has_restarted = with_report(closing(with_silent(3, 500)), |report| report.heard_ms = Some(7000));
    assert_eq!(steps(&one_has_restarted), NOTHING);
}

#[test]
fn a_host_that_no_voter_has_heard_gets_the_time_of_a_boot() {
    let unheard = |silent_ms| with_report(with_silent(3, silent_ms), |report| report.heard_ms = None);
    assert_eq!(steps(&unheard(BOOT_GRACE_MS - 1)), NOTHING);
    assert_eq!(steps(&unheard(BOOT_GRACE_MS)), ["close"]);
    let is_back = closing(unheard(7000)).with_grants_run_out(1);
    assert_eq!(
        steps(&is_back),
        NOTHING,
        "it ends the session of its earlier boot itself"
    );
}

#[test]
fn after_a_gap_a_late_host_gets_as_long_as_it_was_silent_in_it() {
    for (gap_ms, silent_before_ms, wait_ms) in [
        (2100, 6000, 2500),
        (20_000, 21_000, 20_000),
        (600_000, 600_000, MAX_LATE_MS),
        // The others have heard it until shortly before the end of this leader's gap.
        (600_000, 4000, 4000),
    ] {
        let after = |gapless_ms: u64| {
            let mut cluster = with_silent(3, silent_before_ms + gapless_ms);
            cluster.heard.voters.gapless_for_ms = Some(gapless_ms);
            cluster.heard.voters.last_gap_ms = gap_ms;
            steps(&cluster)
        };
        assert_eq!(after(wait_ms - 1), NOTHING, "{gap_ms}");
        assert_eq!(after(wait_ms), ["close"], "{gap_ms}");
    }
}

#[test]
fn when_most_seem_gone_it_waits_one_heartbeat_longer() {
    let silent = |for_ms| {
        (2..=3).fold(with_silent(5, for_ms), |cluster, host| {
            cluster.with_silent_host(host, for_ms)
        })
    };
    assert_eq!(steps(&silent(6999)), NOTHING);
    assert_eq!(steps(&silent(7000)), ["close"; 3]);
}

#[test]
fn a_host_that_no_other_could_take_over_from_is_left_in_peace() {
    assert_eq!(steps(&with_silent(1, 60_000)), NOTHING);
    assert_eq!(steps(&with_silent(1, 60_000).with_witness(2).with_witness(3)), NOTHING);
    assert_eq!(steps(&with_silent(2, 60_000).with_witness(3)), ["close"]);
}
