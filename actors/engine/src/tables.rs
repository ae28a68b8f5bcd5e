//! Selects the tables that a source captures, and tracks how that set changes.

pub mod coverage;
pub mod pattern;
pub mod schedule;
pub mod spares;
pub mod watch;
