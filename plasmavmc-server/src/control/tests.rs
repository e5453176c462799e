//! Tests of the controller, on a cluster with simulated hosts.

mod forgetting;
mod leading;
mod life;
mod played;
