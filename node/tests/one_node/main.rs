//! One node and real PostgreSQL: what a user sees, and what happens when things break or change.
//!
//! Every test has its own world and talks to it only as a user or an old client can: the command line,
//! gRPC, HTTP, SQL, signals.

#![expect(
    clippy::indexing_slicing,
    clippy::print_stdout,
    reason = "helpers of tests: a panic is a failure, a measured figure is printed"
)]

mod bad_dumps;
mod bad_sources;
mod consumers;
mod ddl;
mod disk;
mod dump_limits;
mod dump_words;
mod dumps;
mod go_program;
mod history;
mod judge;
mod log_lines;
mod logical_dumps;
mod login;
mod lost_changes;
mod outages;
mod passwords;
mod pglogical;
mod refused_sync;
mod replicas;
mod rows;
mod sessions;
mod sources;
mod story;
mod tables;
mod tail;
mod upgrades;
mod values;
mod verify;
mod wal_budget;
mod watch;

use pgcapture_world::{Node, Result, Server, World};

/// The program under test.
const PROGRAM: &str = env!("CARGO_BIN_EXE_pgcapture");

/// The table of most tests.
const T: &str = "CREATE TABLE t (id bigint PRIMARY KEY, v text)";

/// A server and a node that know nothing of each other.
async fn strangers() -> Result<World> {
    World::bare(Server::setup(), Node::setup(PROGRAM)).await
}
