//! Short simulations. `cargo xtask prove` has the long ones.

mod copies;
mod lives;
mod scenarios;
