//! A gRPC client, through which the tests run the conformance suite against real members.

pub mod client;
