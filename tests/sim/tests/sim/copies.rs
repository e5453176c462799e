//! Replicated disks: random lives lose nothing, and rules that are taken away are missed.

use plasmavmc_sim::copies::{Break, catch, play};

/// So many lives at most until a break has to be noticed. Those below need about ten; `plasmavmc-sim copies --break all`
/// tries the others, some of which need thousands.
const LIVES: u64 = 400;

#[test]
fn no_life_of_replicated_disks_loses_an_acknowledged_write() {
    let (sum, failed) = play(1, 150, None);
    assert!(failed.is_empty(), "{failed:#?}");
    let counts = sum.counts;
    let happened = counts.joins > 100 && counts.takeovers > 30 && counts.cold_starts > 30 && counts.deleted > 30;
    assert!(happened, "too little happened: {sum:?}");
}

#[test]
fn rules_of_replicated_disks_that_are_taken_away_are_missed() {
    for broken in [
        Break::StartKeepsSet,
        Break::NoBoot,
        Break::UncleanAttach,
        Break::StartOpenExport,
        Break::GateOpen,
        Break::NoFlush,
        Break::NotedAnyQemu,
        Break::AnyCopy,
        Break::QuitWithoutFlush,
        Break::OneDisk,
    ] {
        let caught = catch(1, LIVES, broken);
        assert!(caught.caught, "nothing notices {} within {LIVES} lives", broken.word());
    }
}
