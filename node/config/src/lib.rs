//! Process-level setup: configuration, TLS certificates and logging.
//!
//! The other crates depend on this one. It runs no tasks of its own.

pub mod units;

pub mod check;
pub mod check_interval;

pub mod source_options;

pub mod config;

pub mod tls;

pub mod telemetry;

pub mod process;

pub mod version;
