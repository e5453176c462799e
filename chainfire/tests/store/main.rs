//! The storage of a member, through its public interface.

mod log;
mod openraft_suite;
