//! The test harness: PostgreSQL servers of any major version with standbys, promotions and
//! restores, TCP proxies for fault injection, nodes of any version, and a writer and a consumer
//! that record what they write and receive.
//!
//! The harness uses only SQL, gRPC and processes, so tests observe the same behaviour as users.
//! Each component stops the processes it started when it is dropped, and also if the test panics or
//! is killed. There are no fixed sleeps: every wait polls for a condition, has a timeout, and
//! reports the last observed state on failure.
//!
//! A fault test takes about ten lines:
//!
//! ```no_run
//! # const PROGRAM: &str = "pgcapture";
//! use pgcapture_harness::{Result, Stop, Harness};
//!
//! # async fn test() -> Result<()> {
//! let mut harness = Harness::start(PROGRAM).await?; // env!("CARGO_BIN_EXE_pgcapture")
//! let consumer = harness.consumer().await?;
//! let mut writer = harness.writer().await?;
//! for stop in [Stop::Fast, Stop::Immediate] {
//!     harness.server.restart(stop).await?;
//!     writer.commits(50).await?;
//! }
//! writer.stop().await?;
//! consumer.compare(&writer, &harness.server).await?; // nothing lost, doubled or out of order
//! # Ok(())
//! # }
//! ```
//!
//! The components:
//!
//! | Component | Purpose |
//! | --- | --- |
//! | [`Server`] | A PostgreSQL server: start, stop, crash, recreate, copy, restore, run SQL |
//! | [`Server::standby`] | A standby that can be delayed, caught up or promoted |
//! | [`PgBouncer`] | A connection pooler in front of a server |
//! | [`Link`], [`Port`] | A TCP proxy that can change target, refuse or drop traffic; a reserved port with no listener |
//! | [`Node`] | A pgcapture process, standalone or in a cluster, with its status, events, log and HTTP endpoints |
//! | [`Shell`] | Runs CLI commands and checks their results; every node is also a shell |
//! | [`Writer`], [`History`] | A recorded write workload, and which of its transactions a server still has |
//! | [`Consumer`], [`check_deliveries`] | Records delivered messages in order, and checks them against the history |
//! | [`Numbers`], [`Capture`] | Rows numbered 1, 2, 3 …; a stream that the test drives directly |
//! | [`EDGE_VALUES`], [`Regression`] | SQL for edge values of every type; PostgreSQL's regression tests |
//! | [`Disk`], [`SyncFaults`] | Disks that are full, read-only, slow or failing |
//! | [`Pulsar`] | Apache Pulsar: brokers and a bookie that can stop, crash and restart; a proxy; an [`OAuth2Issuer`] |
//! | [`targets`] | Kafka, ClickHouse, S3 and a webhook receiver, with clients that read them |
//! | [`Folder`], [`Watchdog`] | Cleanup of directories and processes, even if this process is killed |
//! | [`Harness`] | A server, a link and a node, connected |
//! | [`Cluster`] | A server and three nodes |
//! | [`Network`] | Cluster nodes whose network can be partitioned and healed |
//! | [`ServerSetup::start_from_archive`], [`NodeSetup::start_from_archive`], [`PulsarSetup::start_from_archive`] | Start from archived data that a released version wrote |
//!
//! `PGCAPTURE_PG_BIN` sets the directory of the PostgreSQL binaries. The default is the newest
//! major version installed.
//!
//! | If a test | then it |
//! | --- | --- |
//! | needs a specific major version | starts its server with [`ServerSetup::with_major`] |
//! | expects different results on different major versions | has a name ending in `_on_each_major`, so that CI also runs it on 14 and 18 |
//! | cannot run for another reason | calls [`skip()`] before it returns |
//!
//! `PGCAPTURE_TEST_KEEP=1` keeps the temporary directories, with all logs.
//! `PGCAPTURE__AGENT__READER=log` is passed on to the nodes.

mod archive;
mod capture;
mod checker;
mod cluster;
mod consumer;
mod disk;
mod folder;
mod harness;
mod history;
mod http;
mod link;
mod network;
mod node;
mod pgbouncer;
mod port;
mod process;
mod pulsar;
mod samples;
mod server;
mod shell;
mod skip;
mod sql;
pub mod targets;
mod wait;
mod writer;

pub use anyhow::Result;

pub use self::{
    capture::{Capture, id},
    checker::{CheckResult, Delivery, Findings, Item, check_deliveries},
    cluster::Cluster,
    consumer::{Consumer, ConsumerSetup, Message, text},
    disk::{Disk, SyncFaults},
    folder::{Folder, Watchdog},
    harness::{Harness, SOURCE},
    history::{Event, History, Outcome, Transaction},
    http::{get, page},
    link::Link,
    network::Network,
    node::{Node, NodeSetup},
    pgbouncer::PgBouncer,
    port::Port,
    pulsar::{EntryId, OAuth2Issuer, Pulsar, PulsarSetup, TopicMessage, check_topic},
    samples::{EDGE_VALUES, Regression},
    server::{DataCopy, NoPrograms, Server, ServerSetup, Stop},
    shell::{CommandOutput, Running, Shell},
    skip::skip,
    sql::{Rows, Session, is_outcome_unknown},
    wait::{TIMEOUT, until, until_within},
    writer::{Load, Numbers, Writer},
};
