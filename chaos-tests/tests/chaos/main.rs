//! The experiments in small, and the harness's own footing: judges that can fail, readers and writers that tell the truth.

#![expect(
    clippy::indexing_slicing,
    clippy::unwrap_used,
    reason = "helpers of tests: a panic is a failure"
)]

mod bad_clusters;
mod bad_dumps;
mod bad_histories;
mod dump_parts;
mod experiments;
mod readers;
mod real_postgres;
mod scripted;
mod story;
