//! Small runs of the chaos scenarios, and tests of the harness itself: its checkers can fail, and
//! its readers and writers record accurately.

#![expect(
    clippy::indexing_slicing,
    clippy::unwrap_used,
    reason = "helpers of tests: a panic is a failure"
)]

mod bad_clusters;
mod bad_dumps;
mod bad_histories;
mod bad_sinks;
mod dump_parts;
mod experiments;
mod readers;
mod real_postgres;
mod scripted;
mod synthetic_run;
