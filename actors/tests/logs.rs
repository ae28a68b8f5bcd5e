//! Logs, and the gateway that reads them; no PostgreSQL.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "helpers of tests: a panic is a failure"
)]

/// The gateway as a whole, by a clock that the test moves.
mod gateway {
    mod dumps;
    mod opening;
    mod paused;
}

/// The contract of all logs, and what the embedded one does on disks that crash, fill and rot.
mod log {
    mod anew;
    mod apart;
    mod checks;
    mod contract;
    mod crash;
    mod damage;
    mod disk;
    mod files;
    mod memory;
    mod retention;
    mod routed;
    pub(crate) mod rows;
}

/// A log in a topic, on a real Apache Pulsar: what the contract of a log does not say.
mod pulsar {
    mod bookie;
    mod broker;
    mod checks;
    mod connections;
    mod faults;
    mod foreign;
    mod kept;
    mod logins;
    mod oauth2;
    mod progress;
    mod removals;
    mod sizes;
    mod taken_over;
}

mod support {
    pub(crate) mod process;
    pub(crate) mod wait;
}
