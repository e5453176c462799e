//! Sequences of faults, each of which leaves one rule of the leases as the only thing between a lease and a fence. They
//! take four or five faults in the right order, which chance would bring together once in many thousand seeds.

use plasmavmc_types::{Timings, TimingsFields};

use super::faults::FaultGenerator;
use crate::breaks::Break;
use crate::world::external::ExternalEvent;
use crate::world::voters::member_id;

/// By then the parts are cast.
const BEGINS_MS: u64 = 20_000;
/// Longer than any plot.
const LAG_MS: u64 = 25_000;

#[derive(Debug, Clone, Copy)]
pub(super) enum Plot {
    LongerTermsAreNotStored,
    TermsGetShorter,
    TermsGetShorterWhileServerIsDown,
    ShorterTermsCommitLate,
    ShorterTimingsAreMissed,
    VoterForgetsClosing,
    VotersAreAddedAfterFence,
    VotersAreRemovedBeforeFence,
    FenceCommitsLate,
}

impl Plot {
    pub const ALL: [Self; 9] = [
        Self::LongerTermsAreNotStored,
        Self::TermsGetShorter,
        Self::TermsGetShorterWhileServerIsDown,
        Self::ShorterTermsCommitLate,
        Self::ShorterTimingsAreMissed,
        Self::VoterForgetsClosing,
        Self::VotersAreAddedAfterFence,
        Self::VotersAreRemovedBeforeFence,
        Self::FenceCommitsLate,
    ];

    pub fn that_reveals(broken: Break) -> Option<Self> {
        match broken {
            Break::TermsUsedUnstored => Some(Self::LongerTermsAreNotStored),
            Break::ShorterAtOnce => Some(Self::TermsGetShorter),
            Break::ShorterAfterStart => Some(Self::TermsGetShorterWhileServerIsDown),
            Break::TermsWithoutTimings => Some(Self::ShorterTermsCommitLate),
            Break::GrantsCountByTimings => Some(Self::ShorterTimingsAreMissed),
            Break::NoReadAfterStart => Some(Self::VoterForgetsClosing),
            Break::NoReadAfterNewSet => Some(Self::VotersAreAddedAfterFence),
            Break::SetToldWhenApplied => Some(Self::VotersAreRemovedBeforeFence),
            Break::FenceWithoutClosing => Some(Self::FenceCommitsLate),
            _ => None,
        }
    }
}

/// The three voters of a plot. The victim is the one that gets fenced.
#[derive(Debug, Clone, Copy)]
struct Cast {
    victim: usize,
    leader: usize,
    third: usize,
}

impl Cast {
    fn all_vote(self) -> ExternalEvent {
        ExternalEvent::Voters([self.victim, self.leader, self.third].map(member_id).into())
    }

    fn only_leader_votes(self) -> ExternalEvent {
        ExternalEvent::Voters(vec![member_id(self.leader)])
    }
}

fn short_timings() -> ExternalEvent {
    ExternalEvent::Timings(Timings::default())
}

fn long_timings() -> ExternalEvent {
    let fields = TimingsFields {
        heartbeat_ms: 1000,
        freeze_after_ms: 12_000,
        failover_after_ms: 15_000,
    };
    ExternalEvent::Timings(Timings::new(fields).unwrap_or_default())
}

impl FaultGenerator<'_> {
    pub fn add_plot(&mut self, plot: Plot) {
        // Only the last host can be a witness.
        let victim = self.rng.index(2);
        let cast = Cast {
            victim,
            leader: 1 - victim,
            third: 2,
        };
        self.push_event(7000, ExternalEvent::ForceLeader(cast.leader));
        self.push_event(7000, cast.all_vote());
        self.push_event(9000, short_timings());
        let at_ms = BEGINS_MS + self.rng.below(2000);
        match plot {
            Plot::LongerTermsAreNotStored => self.keep_longer_terms_unstored(cast, at_ms),
            Plot::TermsGetShorter => self.shorten_terms(cast, at_ms),
            Plot::TermsGetShorterWhileServerIsDown => {
                self.push_event(at_ms - 100, ExternalEvent::KillServer(victim));
                self.push_event(at_ms + 100, ExternalEvent::StartServer(victim));
                self.shorten_terms(cast, at_ms);
            }
            Plot::ShorterTermsCommitLate => self.delay_shorter_terms(cast, at_ms),
            Plot::ShorterTimingsAreMissed => self.hide_shorter_timings(cast, at_ms),
            Plot::VoterForgetsClosing => self.make_voter_forget_closing(cast, at_ms),
            Plot::VotersAreAddedAfterFence => {
                self.push_event(at_ms - 8000, cast.only_leader_votes());
                self.fence_behind_lagging_members(cast, at_ms);
                self.push_event(at_ms + 9000, cast.all_vote());
            }
            Plot::VotersAreRemovedBeforeFence => {
                self.fence_behind_lagging_members(cast, at_ms);
                self.push_event(at_ms + 100, cast.only_leader_votes());
            }
            Plot::FenceCommitsLate => self.delay_fence(cast, at_ms),
        }
    }

    /// The other voters forget their grants, so only the stored terms say how long the lease of the victim may last.
    fn fence_by_stored_terms(&mut self, cast: Cast, at_ms: u64) {
        self.push_event(at_ms, ExternalEvent::Isolate(cast.victim));
        self.push_event(at_ms, ExternalEvent::Suspect(cast.victim, true));
        for site in [cast.leader, cast.third] {
            self.push_event(at_ms, ExternalEvent::KillServer(site));
            self.push_event(at_ms + 50, ExternalEvent::StartServer(site));
        }
    }

    fn keep_longer_terms_unstored(&mut self, cast: Cast, at_ms: u64) {
        self.push_event(at_ms, ExternalEvent::SlowStore(cast.leader, 3000));
        self.push_event(at_ms, long_timings());
        self.push_event(at_ms + 1500, ExternalEvent::SlowStore(cast.leader, 0));
        self.fence_by_stored_terms(cast, at_ms + 1500);
    }

    fn shorten_terms(&mut self, cast: Cast, at_ms: u64) {
        self.push_event(at_ms - 8000, long_timings());
        self.push_event(at_ms, short_timings());
        let later_ms = at_ms + self.rng.in_range((300, 2000));
        self.fence_by_stored_terms(cast, later_ms);
    }

    /// The write of the shorter terms is on its way when the timings get longer again.
    fn delay_shorter_terms(&mut self, cast: Cast, at_ms: u64) {
        self.push_event(at_ms - 8000, long_timings());
        self.push_event(at_ms, short_timings());
        self.push_event(at_ms + 12_000, ExternalEvent::SlowStore(cast.leader, 4000));
        self.push_event(at_ms + 16_000, long_timings());
        let later_ms = at_ms + self.rng.in_range((18_000, 20_500));
        self.push_event(later_ms, ExternalEvent::SlowStore(cast.leader, 0));
        self.fence_by_stored_terms(cast, later_ms);
    }

    /// The victim goes on to ask for the longer terms.
    fn hide_shorter_timings(&mut self, cast: Cast, at_ms: u64) {
        self.push_event(at_ms - 8000, long_timings());
        self.push_event(at_ms, ExternalEvent::Lag(cast.victim, LAG_MS));
        self.push_event(at_ms + 100, short_timings());
        self.push_event(at_ms + 17_000, ExternalEvent::Isolate(cast.victim));
        self.push_event(at_ms + 17_000, ExternalEvent::Suspect(cast.victim, true));
    }

    /// After the fence, the victim reaches only a voter that has started with an older state.
    fn make_voter_forget_closing(&mut self, cast: Cast, at_ms: u64) {
        self.push_event(at_ms, ExternalEvent::CopyDisk(cast.third));
        self.push_event(at_ms, ExternalEvent::Isolate(cast.victim));
        let fenced_ms = at_ms + 10_000;
        self.cut_between(cast.leader, cast.third, fenced_ms, fenced_ms + 10_000);
        self.push_event(fenced_ms, ExternalEvent::Replay(cast.third));
        self.push_event(fenced_ms, ExternalEvent::Lag(cast.victim, LAG_MS));
        self.push_event(fenced_ms, ExternalEvent::RestoreLink(cast.victim, cast.third));
        self.push_event(fenced_ms, ExternalEvent::RestoreLink(cast.third, cast.victim));
    }

    /// The others log what the leader sends, and apply none of it.
    fn fence_behind_lagging_members(&mut self, cast: Cast, at_ms: u64) {
        self.push_event(at_ms, ExternalEvent::Lag(cast.victim, LAG_MS));
        self.push_event(at_ms, ExternalEvent::Lag(cast.third, LAG_MS));
        self.push_event(at_ms + 1000, ExternalEvent::Suspect(cast.victim, true));
    }

    /// The closing is taken back while the fence is on its way.
    fn delay_fence(&mut self, cast: Cast, at_ms: u64) {
        self.push_event(at_ms, ExternalEvent::Suspect(cast.victim, true));
        self.push_event(at_ms + 3000, ExternalEvent::SlowStore(cast.leader, 10_000));
        let back_ms = at_ms + self.rng.in_range((6500, 8000));
        self.push_event(back_ms, ExternalEvent::SlowStore(cast.leader, 0));
        self.push_event(back_ms, ExternalEvent::Suspect(cast.victim, false));
    }
}
