//! Cluster membership: founding a cluster, joining one, adding and removing hosts, and the cluster's status.
//!
//! ```text
//!   enrolment    takes this server into a cluster
//!   identity     who this host is;  endpoint: where others reach it, and its certificates
//!   member       what runs once it belongs to a cluster: store, cache, controller, host agent, cluster port
//!   records      what this server writes about itself
//!   feature_level  keeps a version that does not fit the cluster from running
//!   admit        the other side of joining; tokens: who may join
//!   remove       takes a host out of the cluster
//!   rotate       replaces the key of the cluster
//!   reachability  asks other members whether they serve, and since when they hear every commit
//!   host_addresses  tells the ports which addresses belong to hosts
//!   status       the state of the cluster, with warnings
//!   timings      changes the timings while the cluster runs
//!   leadership   whether this server's member of the store leads
//!   voters       replaces voters, and spreads them over zones
//!   service      the gRPC service
//! ```

mod admit;
mod endpoint;
mod enrolment;
pub mod feature_level;
mod host_addresses;
pub mod identity;
mod leadership;
mod member;
mod overview;
mod reachability;
mod records;
mod remove;
mod rotate;
mod service;
mod ssh_keys;
mod status;
#[cfg(test)]
mod tests;
mod timings;
mod tokens;
mod voters;

pub use endpoint::{AdvertisedAddresses, ip_to_advertise, load_or_generate_authority};
pub use enrolment::Enrolment;
pub use identity::{HostIdentity, IdentityError};
pub use member::{MemberError, MemberStarter};
pub use records::own_host_record;
pub use service::ClusterService;
