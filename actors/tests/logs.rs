//! Tests of the change log backends and the gateway that need no PostgreSQL.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "helpers of tests: a panic is a failure"
)]

/// End-to-end gateway tests on a paused clock.
mod gateway {
    mod dumps;
    mod local;
    mod opening;
    mod paused;
}

/// The contract of all change logs, and the embedded log's handling of crashes, full disks and
/// corruption.
mod log {
    mod apart;
    mod checks;
    mod compression;
    mod contract;
    mod crash;
    mod damage;
    mod disk;
    mod files;
    mod memory;
    mod reset;
    mod retention;
    mod routed;
    pub(crate) mod rows;
    mod shared_reads;
}

/// Tests of the Pulsar backend against a real Apache Pulsar, beyond the change log contract.
mod pulsar {
    mod bookie;
    mod broker;
    mod broker_retention;
    mod checks;
    mod connections;
    mod faults;
    mod foreign;
    mod logins;
    mod oauth2;
    mod progress;
    mod removals;
    mod sizes;
    mod takeover;
}

mod support {
    pub(crate) mod process;
    pub(crate) mod wait;
}
