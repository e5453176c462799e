//! A model of leases that voters grant from memory, tried in every order. No lease may outlive the end of its session.
//! `plasmavmc_core::leases` keeps these rules.
//!
//! A host asks each voter for a lease. The leader ends its session with a *closing*, the answers of a quorum, and a
//! fence. Meanwhile any message may be late or lost, members and the host's server restart, the timings change, the host
//! is removed and comes back, and voters are added, removed or replaced, in changes that may be truncated or undone.
//!
//! Each [`Rule`] is needed: without it, the search finds a lease that outlives its session, and prints the steps.
//!
//! Clocks run at one rate and there is no margin, so a rule that is only nearly right fails. The model says nothing about
//! whether a lease or a fence ever comes.
//!
//! Three things keep it small:
//!
//! - It follows one renewal, because one lease is enough for a violation. Other grants only make a voter wait longer.
//! - A lease lasts one tick. A wait that begins after the sending cannot end before the lease, and one that begins
//!   earlier can always end before the sending. Only a change of the terms needs a second length.
//! - What can only help a violation is done at once: a member answers as early as it can. If the closing is the only
//!   entry, it also reads as early as it can: an earlier read shows less, and it can still apply the closing later.

mod voters;
mod world;

use foldhash::fast::FixedState;
use indexmap::IndexMap;

use voters::Sets;
use world::{Followed, Step, World};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Rule {
    /// A lease runs from the sending of its renewal.
    CountFromSending,
    /// The host counts only grants under one set of voters.
    SetInGrant,
    /// The host asks for no longer terms than are stored.
    StoreBeforeUse,
    /// It stores shorter terms only when every lease that it has asked for under the longer ones has ended.
    WaitBeforeShorter,
    /// A server that has restarted first waits the stored terms out.
    WaitAfterServerStart,
    /// A write of terms compares the timings that it follows from, because it may commit after they have changed back.
    TimingsInWrite,

    /// A voter grants only to the session that the renewal names.
    SessionInGrant,
    /// It takes a missing session for one that is yet to come only if it has not applied that revision.
    RevisionInGrant,
    /// It keeps the latest end of all its grants to a host.
    KeepLatestEnd,
    /// It keeps that when it applies the removal of the host, because it may have granted to a later session.
    KeepAfterRemoval,
    /// It counts its start as a grant under the stored terms.
    WaitAfterStart,
    /// It grants nothing after its start until it has made a linearizable read.
    ReadAfterStart,
    /// It counts each new set of voters as a grant, too.
    WaitAfterNewSet,
    /// It makes that read after each new set, too.
    ReadAfterNewSet,
    /// It is told of a set before its log acknowledges the entry.
    ToldOfAppend,
    /// It is also told when its log loses a set.
    ToldOfTruncation,

    /// The leader counts only the answers of voters that have applied a closing.
    ClosingBeforeAnswer,
    /// The fence compares the revision of that closing.
    ClosingInFence,
    /// The fence compares the set of voters of the answers.
    SetInFence,
    /// The fence compares the stored terms of the answers.
    TermsInFence,
    /// An open session is replaced only after a fence.
    FenceBeforeReplacing,
}

/// What may happen in one search. Messages are late or lost, and members restart, in all of them.
#[derive(Debug, Clone, Copy)]
struct Scope {
    sets: Sets,
    /// How many entries about the host are committed at most.
    entries: u8,
    changes_terms: bool,
    changes_sessions: bool,
    /// The rule that is not kept.
    without: Option<Rule>,
}

impl Scope {
    fn keeps(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }
}

/// One bit for each member.
const ONE: u8 = 0b0001;
const ANOTHER_ONE: u8 = 0b0010;
const THREE: u8 = 0b0111;
const ANOTHER_THIRD: u8 = 0b1011;

/// A closing may be taken back, and come again.
const CLOSINGS: Scope = Scope {
    sets: Sets::fixed(THREE),
    entries: 3,
    changes_terms: false,
    changes_sessions: false,
    without: None,
};
const TERMS: Scope = Scope {
    changes_terms: true,
    ..CLOSINGS
};
const SESSIONS: Scope = Scope {
    entries: 5,
    changes_sessions: true,
    ..CLOSINGS
};

const fn change_of_voters(old: u8, new: u8) -> Scope {
    Scope {
        sets: Sets { old, new },
        entries: 1,
        ..CLOSINGS
    }
}

/// In the order in which they were found. Each has the position of the world before it, and the step from there.
type Worlds = IndexMap<World, Option<(u32, Step)>, FixedState>;

#[derive(Default)]
struct Searched {
    states: usize,
    has_lease: bool,
    has_fence: bool,
}

/// The error is a shortest way to a violation.
fn search(scope: &Scope, followed: Followed) -> Result<Searched, Vec<Step>> {
    let mut worlds = Worlds::from_iter([(World::new(followed), None)]);
    let mut searched = Searched::default();
    while let Some((&world, _)) = worlds.get_index(searched.states) {
        let position = searched.states;
        if world.has_ended() && world.has_lease(scope) {
            return Err(steps_to(&worlds, position));
        }
        searched.states += 1;
        searched.has_lease |= world.has_lease(scope);
        searched.has_fence |= world.has_ended();
        for step in world.steps(scope) {
            let next = world.after(step, scope);
            worlds.entry(next).or_insert(Some((position as u32, step)));
        }
    }
    Ok(searched)
}

fn steps_to(worlds: &Worlds, mut position: usize) -> Vec<Step> {
    let mut steps = Vec::new();
    while let Some((before, step)) = worlds[position] {
        steps.push(step);
        position = before as usize;
    }
    steps.reverse();
    steps
}

fn assert_holds(scope: Scope) {
    let mut states = 0;
    for followed in Followed::all(&scope) {
        let searched = search(&scope, followed).unwrap_or_else(|steps| panic!("{followed:?}: {steps:#?}"));
        if followed.set_of_grants == followed.set_of_answers {
            assert!(searched.has_lease, "{followed:?} never gets a lease");
        }
        assert!(searched.has_fence, "{followed:?} is never fenced");
        states += searched.states;
    }
    println!("it holds in {states} states");
}

fn assert_needed(scope: Scope, rules: &[Rule]) {
    for rule in rules {
        let scope = Scope {
            without: Some(*rule),
            ..scope
        };
        let mut searches = Followed::all(&scope).into_iter();
        let steps = searches.find_map(|followed| search(&scope, followed).err());
        let steps = steps.unwrap_or_else(|| panic!("it also holds without {rule:?}"));
        println!("without {rule:?}: {steps:?}");
    }
}

#[test]
fn the_rules_hold_with_closings_that_are_taken_back() {
    assert_holds(CLOSINGS);
}

#[test]
fn the_rules_for_closings_are_needed() {
    use Rule::{ClosingBeforeAnswer, ClosingInFence, CountFromSending, ReadAfterStart, WaitAfterStart};
    let rules = [
        CountFromSending,
        WaitAfterStart,
        ReadAfterStart,
        ClosingBeforeAnswer,
        ClosingInFence,
    ];
    assert_needed(CLOSINGS, &rules);
}

#[test]
fn the_rules_for_terms_are_needed() {
    use Rule::{KeepLatestEnd, StoreBeforeUse, TermsInFence, TimingsInWrite, WaitAfterServerStart, WaitBeforeShorter};
    let rules = [
        StoreBeforeUse,
        WaitBeforeShorter,
        WaitAfterServerStart,
        TimingsInWrite,
        KeepLatestEnd,
        TermsInFence,
    ];
    assert_needed(
        Scope {
            sets: Sets::fixed(ONE),
            ..TERMS
        },
        &rules,
    );
}

#[test]
fn the_rules_for_sessions_are_needed() {
    use Rule::{FenceBeforeReplacing, KeepAfterRemoval, RevisionInGrant, SessionInGrant};
    let rules = [SessionInGrant, RevisionInGrant, KeepAfterRemoval, FenceBeforeReplacing];
    assert_needed(
        Scope {
            sets: Sets::fixed(ONE),
            ..SESSIONS
        },
        &rules,
    );
}

mod slow {
    use super::*;

    #[test]
    fn the_rules_for_changes_of_voters_are_needed() {
        use Rule::{ReadAfterNewSet, SetInFence, SetInGrant, ToldOfAppend, ToldOfTruncation, WaitAfterNewSet};
        let rules = [
            SetInGrant,
            SetInFence,
            WaitAfterNewSet,
            ReadAfterNewSet,
            ToldOfAppend,
            ToldOfTruncation,
        ];
        assert_needed(change_of_voters(THREE, ONE), &rules);
    }

    #[test]
    fn the_rules_hold_while_the_terms_change() {
        assert_holds(Scope { entries: 2, ..TERMS });
    }

    #[test]
    fn the_rules_hold_for_one_voter_while_the_terms_and_the_session_change() {
        assert_holds(Scope {
            sets: Sets::fixed(ONE),
            changes_terms: true,
            ..SESSIONS
        });
    }

    #[test]
    fn the_rules_hold_while_the_terms_change_and_the_only_voter_is_replaced() {
        assert_holds(Scope {
            changes_terms: true,
            entries: 2,
            ..change_of_voters(ONE, ANOTHER_ONE)
        });
    }

    #[test]
    fn the_rules_hold_for_a_second_session_and_a_removed_host() {
        assert_holds(SESSIONS);
    }

    #[test]
    fn the_rules_hold_while_voters_are_added() {
        assert_holds(change_of_voters(ONE, THREE));
    }

    #[test]
    fn the_rules_hold_while_voters_are_removed() {
        assert_holds(change_of_voters(THREE, ONE));
    }

    #[test]
    fn the_rules_hold_while_a_voter_is_replaced() {
        assert_holds(change_of_voters(THREE, ANOTHER_THIRD));
    }
}
