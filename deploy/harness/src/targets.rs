//! The servers that sinks write to, each with an independent client that reads it back.
//!
//! `deploy/lib/sink_targets.sh` installs them, and sets the variables through which they are found.

pub mod clickhouse;
pub mod connect;
pub mod installed;
pub mod kafka;
pub mod lake;
pub mod observer;
pub mod webhook;
