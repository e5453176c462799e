//! The messages of the public API (`proto/plasmavmc/`), compiled with protox, so no protoc is needed.
//!
//! This crate owns the generated types and services, their descriptors for reflection, and the conversions between the
//! types and plasmavmc-types. The messages of the store (`proto/chainfire/`) belong to the crate `chainfire`, which
//! compiles its own.
//!
//! It must never contain logic, reuse a field number, or give an old field a new meaning.

#![forbid(unsafe_code)]

/// The public API.
#[allow(clippy::all, clippy::pedantic, missing_docs, reason = "generated code")]
pub mod api {
    tonic::include_proto!("plasmavmc");

    /// What the agents of guests report.
    pub mod agent {
        tonic::include_proto!("plasmavmc.agent");
    }

    /// The API between the servers of a cluster.
    pub mod node {
        tonic::include_proto!("plasmavmc.node");
    }
}

pub mod convert;

pub use api::node;

/// The descriptors of all messages, for reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// The REST route of a call, as `google/api/annotations.proto` describes it.
#[derive(Debug)]
pub struct HttpRule {
    pub service: &'static str,
    pub method: &'static str,
    pub verb: &'static str,
    pub path: &'static str,
    pub body: &'static str,
    pub response_body: &'static str,
}

pub const HTTP_RULES: &[HttpRule] = include!(concat!(env!("OUT_DIR"), "/routes.rs"));

/// A request with one response. The build script implements this for the public API.
pub trait UnaryCall: prost::Message + Clone + 'static {
    type Answer: prost::Message + Default + 'static;
    const PATH: &'static str;

    /// The ID that makes a retry safe, if the request has one.
    fn request_id(&self) -> Option<&str> {
        None
    }
}

/// A request with a stream of responses.
pub trait StreamingCall: prost::Message + Clone + 'static {
    type Item: prost::Message + Default + 'static;
    const PATH: &'static str;
}
