//! A world to test the product in: PostgreSQL servers of any major with standbys, promotions and
//! restores, addresses that wander, nodes of any version, a writer that knows what it wrote and a
//! consumer that knows what it got.
//!
//! It sees SQL, gRPC and processes only, so what holds here holds for users. Every part is a value that
//! ends what it started when it is dropped, also when the test panics or is killed. Nothing sleeps for
//! luck: each wait is for a fact, with a limit, and says in its error what was seen last.
//!
//! A test of a fault needs about ten lines:
//!
//! ```no_run
//! # const PROGRAM: &str = "pgcapture";
//! use pgcapture_world::{Result, Stop, World};
//!
//! # async fn test() -> Result<()> {
//! let mut world = World::start(PROGRAM).await?; // env!("CARGO_BIN_EXE_pgcapture")
//! let consumer = world.consumer().await?;
//! let mut writer = world.writer().await?;
//! for stop in [Stop::Fast, Stop::Immediate] {
//!     world.server.restart(stop).await?;
//!     writer.commits(50).await?;
//! }
//! writer.stop().await?;
//! consumer.compare(&writer, &world.server).await?; // nothing lost, doubled or out of order
//! # Ok(())
//! # }
//! ```
//!
//! The parts, for everything else:
//!
//! | part | does |
//! | --- | --- |
//! | [`Server`] | starts, stops, crashes, is made anew, is copied and restored, runs SQL |
//! | [`Server::standby`] | a standby: held back, caught up, promoted |
//! | [`PgBouncer`] | a pooler in front of a server |
//! | [`Link`], [`Port`] | an address whose target changes, refuses, falls silent; one where nobody is |
//! | [`Node`] | a process of the product, alone or in a cluster; its state, events, log, pages |
//! | [`Shell`] | commands as people type them, and how they must end; every node is one |
//! | [`Writer`], [`History`] | known rows under load, and what of them a server still has |
//! | [`Consumer`], [`judge()`] | what came, in order, compared with that |
//! | [`Numbers`], [`Capture`] | rows 1, 2, 3 …, and a stream in the test's own hand |
//! | [`EDGE_VALUES`], [`Regression`] | SQL for every type; PostgreSQL's own tests |
//! | [`Disk`], [`Syncs`] | disks that are full, read-only, slow or refuse |
//! | [`Pulsar`] | Apache Pulsar: brokers and a bookie that stop, crash, come back; a proxy, an [`OAuth2Issuer`] |
//! | [`Folder`], [`Caretaker`] | what is gone at the end, also when this process is killed |
//! | [`World`] | a server, a link and a node, connected |
//! | [`Cluster`] | a server and three nodes |
//! | [`Network`] | nodes of a cluster whose ways to each other are cut and healed |
//! | [`ServerSetup::start_kept`], [`NodeSetup::start_kept`], [`PulsarSetup::start_kept`] | what a released version has left on disks |
//!
//! `PGCAPTURE_PG_BIN` names the directory of PostgreSQL's programs; the default is the system's newest major.
//!
//! | a test that | does this |
//! | --- | --- |
//! | needs a certain major | starts its server with [`ServerSetup::with_major`] |
//! | expects different results on different majors | has a name that ends in `_on_each_major`, which CI also runs on 14 and 18 |
//! | cannot run for another reason | calls [`skip()`] before it returns |
//!
//! With `PGCAPTURE_WORLD_KEEP=1` the folders stay, with all logs. `PGCAPTURE__AGENT__READER=log` reaches the nodes.

mod archive;
mod capture;
mod cluster;
mod consumer;
mod disk;
mod folder;
mod history;
mod http;
mod judge;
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
mod wait;
mod world;
mod writer;

pub use anyhow::Result;

pub use self::{
    capture::{Capture, id},
    cluster::Cluster,
    consumer::{Consumer, ConsumerSetup, Message, text},
    disk::{Disk, Syncs},
    folder::{Caretaker, Folder},
    history::{Event, History, Outcome, Transaction},
    http::{get, page},
    judge::{Findings, Got, Item, Verdict, judge},
    link::Link,
    network::Network,
    node::{Node, NodeSetup},
    pgbouncer::PgBouncer,
    port::Port,
    pulsar::{EntryId, OAuth2Issuer, Pulsar, PulsarSetup, TopicMessage, judge_topic},
    samples::{EDGE_VALUES, Regression},
    server::{DataCopy, NoPrograms, Server, ServerSetup, Stop},
    shell::{Ended, Running, Shell},
    skip::skip,
    sql::{Rows, Session, leaves_open},
    wait::{PATIENCE, until, until_within},
    world::{SOURCE, World},
    writer::{Load, Numbers, Writer},
};
