//! Integration tests of the components that talk to PostgreSQL, against real servers.

#![expect(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "helpers of tests: a panic is a failure"
)]

/// Every committed change is in the change log exactly once, however the pipeline fails. Changes
/// that are lost for good are reported as a gap.
mod agent {
    mod cluster;
    mod exactly_once;
    mod failing_disk;
    mod lease_and_wal_guard;
    mod lost_changes;
    mod partitions;
    mod polling;
    mod publication;
    mod single_node;
    mod slot_truth;
    mod take_over;
    mod values;
    mod wal_reader;
    pub(crate) mod world;
}

/// Every change committed on the source is applied to the target exactly once, however a session
/// fails. Conflicts are reported.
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

/// Dumps: which rows are read, at which LSN, and how faults are handled.
mod dump {
    mod encodings;
    mod faults;
    mod planning;
    mod positions;
    mod ranges;
    mod world;
    mod zoo;
}

/// Our PostgreSQL client: authentication, the catalog, both ways to read a slot, and the WAL
/// reader.
mod postgres {
    mod catalog;
    mod catch_up;
    mod login;
    mod queries;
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
