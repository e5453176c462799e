//! Records what clients of a store saw, and checks it against the guarantees of the store.
//!
//! Clients record every call with its times, answer or lack of one ([`Op`]), every listing ([`ReadResult`]) and every
//! watch ([`WatchRun`]). [`check_history`] then asks:
//!
//! | question | module |
//! |---|---|
//! | can the calls on each key be put in an order that explains every answer? | [`linear`] |
//! | does every write have its own revision, and do revisions follow real time? | [`revisions`] |
//! | does every listing show the state at the revision it names? | [`reading`] |
//! | did every watch deliver every change, once, in order? | [`watching`] |
//! | does every acknowledged write exist at the end? | [`lost`] |
//!
//! The checkers must never accept a bad history to save time: a search that gives up is a violation too
//! ([`Violation::Undecided`]). Each kind of violation has a test with a handwritten history.

pub mod linear;
pub mod lost;
mod op;
pub mod reading;
pub mod revisions;
#[cfg(test)]
mod sample;
mod truth;
mod verdict;
mod violation;
pub mod watching;

pub use op::{Action, Answer, CasCondition, Nanos, Op, OpOutcome};
pub use reading::ReadResult;
pub use truth::ChangeLog;
pub use verdict::{History, Verdict, check_history};
pub use violation::{Violation, ViolationKind};
pub use watching::{ReceivedBatch, WatchRun};
