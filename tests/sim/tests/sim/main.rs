//! Short simulations. `cargo xtask prove` has the long ones.

mod lease_model;
mod lives;
mod scenarios;
