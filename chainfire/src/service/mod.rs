//! The gRPC services of a member.

mod cluster;
mod connections;
mod hosts;
mod intake;
mod kv;
mod raft;
mod server;
mod unauthenticated;

pub use cluster::ClusterService;
pub use connections::ConnectionSlot;
pub use hosts::HostAddresses;
pub use kv::KvService;
pub use raft::RaftService;
pub use server::{
    CLIENT_WINDOW_BYTES, Server, ServerError, member_routes, require_http2, serve_client_connections,
    serve_connections, serve_local_connections,
};
