//! Integration tests of the binary against real PostgreSQL.
//!
//! Every test has its own harness and uses only the interfaces of a user or a legacy client: the
//! CLI, gRPC, HTTP, SQL and signals.

#![expect(
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "helpers of tests: a panic is a failure, a measured figure is printed"
)]

/// Tests with three node processes. Whichever node dies, leaves, joins or has a bad disk, a
/// consumer on another node receives every row once and in order.
mod cluster {
    mod auth;
    mod doctor;
    mod dump_fixture;
    mod dump_roles;
    mod dumps;
    mod failover;
    mod liveness_logging;
    mod log_moves;
    mod member_metrics;
    mod missing_ranges;
    mod postgres_failover;
    mod publication;
    mod recover;
    mod reopen;
    mod replicas;
    mod rolling;
    mod sdk;
    mod sinks;
    mod slow_disk;
    mod stalls;
    mod starting;
    mod stops;
    mod take_over;
    mod tls;
    mod topics;
    mod upgrades;
}

/// Tests with one node: user-visible behavior, failures and changes to the environment.
mod one_node {
    mod advice;
    mod bad_dumps;
    mod bad_sources;
    mod checker;
    mod concurrent_setup;
    mod consumers;
    mod ddl;
    mod disk;
    mod doctor;
    mod dump_limits;
    mod dump_marks;
    mod dump_older_writers;
    mod dump_output;
    mod dump_partitions;
    mod dumps;
    mod encodings;
    mod failed_sync;
    mod go_program;
    mod history;
    mod input_limits;
    mod log_lines;
    mod logical_dumps;
    mod login;
    mod lost_changes;
    mod managed;
    mod manifest;
    mod monitoring;
    mod outages;
    mod passwords;
    mod pglogical;
    mod reload;
    mod replicas;
    mod resolver;
    mod rows;
    mod schemas;
    mod search_path;
    mod sessions;
    mod sinks;
    mod slot_replacement;
    mod sources;
    mod systemd;
    mod tables;
    mod tail;
    mod transparency;
    mod upgrades;
    mod values;
    mod verify;
    mod version;
    mod wal_budget;
    mod walkthrough;
    mod watch;
}

/// Compatibility with released versions: their stored data still opens, and programs written
/// against them still work.
///
/// `fixtures/released` has a directory for each release, with data directories that its binary
/// wrote and lists of its public interfaces. A new release adds a directory and an entry in
/// `RELEASES`. Existing files never change.
mod released {
    mod fixture;
    mod lists;
    mod live;
    mod releases;
    mod rolling;
    mod stored;
    mod surface;
    mod topic;
    mod upgrades;
}

mod support {
    pub(crate) mod advice;
    pub(crate) mod assertions;
    pub(crate) mod clusters;
    pub(crate) mod doctor;
    pub(crate) mod setups;
    pub(crate) mod sinks;
}

/// The binary under test.
const PROGRAM: &str = env!("CARGO_BIN_EXE_pgcapture");

/// The table that most tests use.
const T: &str = "CREATE TABLE t (id bigint PRIMARY KEY, v text)";
