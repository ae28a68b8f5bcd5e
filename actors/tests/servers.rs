//! The shells that talk to PostgreSQL, against real servers.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "helpers of tests: a panic is a failure"
)]

/// What is committed is in the log, once, whatever ends a pipeline on the way; what cannot be had any more is
/// declared.
mod agent {
    mod alone;
    mod cluster;
    mod exactly_once;
    mod failing_disk;
    mod log_reader;
    mod lost_changes;
    mod partitions;
    mod publication;
    mod rights;
    mod slot_truth;
    mod take_over;
    mod values;
    pub(crate) mod world;
}

/// What is committed on the source is in the target, once, whatever ends a session on the way; what does not fit is
/// told.
mod apply {
    mod conflicts;
    mod faults;
    mod pair;
    mod position;
    mod rows;
    mod schema;
}

/// The initial copy of a replica.
mod copy {
    mod boundary;
    mod comparison;
    mod refusals;
    mod schema;
    mod world;
}

/// Reading existing rows: what is read, at which position, and what can go wrong.
mod dump {
    mod encodings;
    mod faults;
    mod planning;
    mod positions;
    mod ranges;
    mod world;
    mod zoo;
}

/// Our client: logging in, the catalog, both ways to read a slot, and the log itself.
mod postgres {
    mod catalog;
    mod catch_up;
    mod login;
    mod replication;
    mod shapes;
    mod source;
    mod wal;
}

mod support {
    pub(crate) mod process;
    pub(crate) mod runtime;
    pub(crate) mod server;
    pub(crate) mod wait;
}
