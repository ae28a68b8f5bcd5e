//! Our client against real servers: logging in, the catalog, and both ways to read a slot.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod address;
mod catalog;
mod catch_up;
mod login;
mod replication;
mod shapes;
mod support;
