//! What a process of pgcapture is told, and what it says of itself: configuration, certificates, logs.
//!
//! Everything else reads it; nothing in it runs.

pub mod units;

pub mod check;

pub mod config;

pub mod tls;

pub mod telemetry;

pub mod process;

pub mod version;
