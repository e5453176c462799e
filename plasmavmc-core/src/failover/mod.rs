//! High availability: which VMs are leased, when a host is fenced, and which failures the cluster tolerates.

pub mod ha;
pub(crate) mod history;
pub mod liveness;
pub mod protection;
