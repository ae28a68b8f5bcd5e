//! The logs: the contract of all, and what the embedded one does on disks that crash, fill and rot.

#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

mod anew;
mod apart;
mod checks;
mod contract;
mod crash;
mod damage;
mod disk;
mod memory;
mod retention;
mod routed;
mod rows;
