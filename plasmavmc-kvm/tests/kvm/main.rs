//! This crate against real QEMUs, and against peers that break the rules.

mod accel;
mod argv;
mod channel;
mod guard_client;
mod image;
mod pool_fs;
mod qemu;
mod qga;
mod qmp;
mod telemetry;
