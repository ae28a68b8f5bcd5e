//! Links debug builds at a fixed address on Linux.
//!
//! As a position-independent executable, the unoptimised binary applies 400,000 relocations at each
//! start, and the tests start it thousands of times. Optimised builds keep address randomisation.

use std::env;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let is = |name: &str, value: &str| env::var(name).is_ok_and(|it| it == value);
    if is("PROFILE", "debug") && is("TARGET", "x86_64-unknown-linux-gnu") {
        println!("cargo::rustc-link-arg-bins=-no-pie");
    }
}
