//! Our client against real servers: logging in, the catalog, both ways to read a slot, and the log itself.

#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test fails by panicking"
)]

mod address;
mod catalog;
mod catch_up;
mod login;
mod replication;
mod shapes;
mod support;
mod wal;
