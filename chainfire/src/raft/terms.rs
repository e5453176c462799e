//! Checks whether the terms in messages from other members are plausible.
//!
//! openraft adopts any higher term that it receives, stores it, and increments it when it stands for election. A term
//! near the maximum, from a broken or hostile sender, would leave a cluster that can never elect a leader again.

use crate::types::{LogId, Vote};

/// Each election raises the term by one. No cluster can hold this many elections while one of its members is away.
const MAX_TERM_JUMP: u64 = 1 << 32;

/// Why a message is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ImplausibleTerm {
    #[error("term {theirs} rejected: implausibly far ahead of this member's term {ours}")]
    TooFarAhead { theirs: u64, ours: u64 },
    #[error("entry of term {entry} rejected: the message is from an earlier leader, of term {vote}")]
    EntryAheadOfVote { entry: u64, vote: u64 },
}

/// Checks the vote in a message against this member's term, and the log entries that the message names against the
/// vote.
pub fn check_plausible(ours: u64, vote: &Vote, named: impl IntoIterator<Item = LogId>) -> Result<(), ImplausibleTerm> {
    let theirs = vote.leader_id.term;
    if theirs.saturating_sub(ours) > MAX_TERM_JUMP {
        return Err(ImplausibleTerm::TooFarAhead { theirs, ours });
    }
    // A term can have several leaders, in the order of their ids.
    if let Some(later) = named.into_iter().find(|id| id.leader_id > vote.leader_id) {
        return Err(ImplausibleTerm::EntryAheadOfVote {
            entry: later.leader_id.term,
            vote: theirs,
        });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::new_log_id;

    #[test]
    fn terms_are_believed_that_elections_can_have_led_to() {
        let at = |term| new_log_id(term, 1, 7);
        let far = 5 + MAX_TERM_JUMP;
        for (theirs, named, expected) in [
            (3, vec![], Ok(())),
            (far, vec![at(4), at(far)], Ok(())),
            (
                far + 1,
                vec![],
                Err(ImplausibleTerm::TooFarAhead {
                    theirs: far + 1,
                    ours: 5,
                }),
            ),
            (
                u64::MAX,
                vec![],
                Err(ImplausibleTerm::TooFarAhead {
                    theirs: u64::MAX,
                    ours: 5,
                }),
            ),
            (
                6,
                vec![at(7), at(2)],
                Err(ImplausibleTerm::EntryAheadOfVote { entry: 7, vote: 6 }),
            ),
            (
                6,
                vec![new_log_id(6, 3, 7)],
                Err(ImplausibleTerm::EntryAheadOfVote { entry: 6, vote: 6 }),
            ),
        ] {
            assert_eq!(check_plausible(5, &Vote::new(theirs, 2), named), expected);
        }
    }
}
