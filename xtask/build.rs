//! Builds nothing. It names the build dependencies, which Cargo.toml has only for their features.

use {proc_macro2 as _, syn as _};

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
}
