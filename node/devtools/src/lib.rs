//! The `pgcapture dev` and `pgcapture bench` commands.
//!
//! Both start their own PostgreSQL servers and nodes with the test harness. This is the only crate
//! in the shipped binary that depends on the harness. Both commands also start the current
//! executable as a child process (`start --end-with-stdin`, `bench child`), so they work only as
//! part of the `pgcapture` binary.

mod admin_calls;
pub mod bench;
pub mod dev;
