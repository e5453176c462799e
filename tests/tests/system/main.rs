//! Tests with real processes: members of the store, servers, guards and QEMUs.

mod cluster;
mod durability;
mod elections;
mod heavy_load;
mod hosts;
mod machine;
mod prose;
mod telemetry;
mod torture;
mod walk;
