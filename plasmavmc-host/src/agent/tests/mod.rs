//! The host agent as a whole: real QEMUs, a guard of their own, and a store in memory.

mod contact;
mod disks;
mod life;
mod place;
mod shared;
mod tpm;
mod trouble;
mod uefi_vars;
