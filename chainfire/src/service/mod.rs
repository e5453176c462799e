//! The gRPC services of a member.

mod cluster;
mod connections;
mod kv;
mod raft;
mod server;
mod strangers;

pub use cluster::ClusterService;
pub use kv::KvService;
pub use raft::RaftService;
pub use server::{Server, ServerError, member_routes, only_http2, serve_connections, serve_local_connections};
