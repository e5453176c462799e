//! Short simulations. `cargo xtask prove` has the long ones.

mod lives;
mod scenarios;
