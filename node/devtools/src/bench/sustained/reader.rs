//! The readers under test, and how each reports its progress.
//!
//! A slot's confirmed LSN is never used for this, because it only reflects how often the reader
//! confirms.
//!
//! An external program is run as `PROGRAM URL SLOT PUBLICATION`. The pgoutput slot and the
//! publication already exist and have the same name. The program must print its running count of
//! changes, one number per line, within 20 ms of a change. It must confirm changes periodically. It
//! exits when its stdin closes, or it is killed.

use std::{path::PathBuf, process::Stdio};

use anyhow::{Context as _, bail, ensure};
use futures_util::FutureExt as _;
use pgcapture_actors::agent::AgentHandle;
use pgcapture_engine::{lsn::Lsn, slot::reader_choice::ReaderMode};
use pgcapture_harness::{Server, Session};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader, Lines},
    process::{Child, ChildStdout, Command},
};

use super::backlog::Reached;
use crate::bench::{
    context::Bench,
    database::{Database, RUN_SLOT, start_server},
    node_side::{NodeSide, agent_failure, check_reader, limits},
    peer,
    workload::{PUBLICATION, SCHEMA, Table},
};

/// Settings for the source and for the subscriber's server.
pub(super) const SETTINGS: [(&str, &str); 5] = [
    // Remove WAL while the load runs, and write each segment only once.
    ("max_wal_size", "1GB"),
    ("wal_init_zero", "off"),
    ("wal_recycle", "off"),
    ("synchronous_commit", "off"),
    // An asynchronous commit is not readable until it is flushed, which by default takes up to 0.6
    // s.
    ("wal_writer_delay", "10ms"),
];

/// Retention limit of our change log.
const LOG_BYTES_MAX: u64 = 1 << 30;

/// `sent_lsn` is ahead of `pg_recvlogical` by the contents of the socket buffer, which favours the
/// baseline.
const SENT: &str = "SELECT coalesce(max(sent_lsn), '0/0') FROM pg_stat_get_wal_senders() \
     JOIN pg_replication_slots ON pid = active_pid";

const APPLIED: &str = "SELECT coalesce(max(remote_lsn), '0/0') FROM pg_replication_origin_status";

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ReaderKind {
    Nobody,
    Ours(ReaderMode),
    Receiver,
    Subscription,
    Program(PathBuf),
}

/// The environment and workload shared by all readers.
#[derive(Debug)]
pub(super) struct Environment<'a> {
    pub(super) database: &'a Database,
    pub(super) server: &'a Server,
    pub(super) bench: &'a Bench,
    pub(super) table: Table,
    pub(super) transaction_rows: u64,
}

/// A running reader.
#[derive(Debug)]
pub(super) enum Reader {
    Nobody,
    Ours(ReaderMode, AgentHandle, NodeSide),
    Receiver(Child, Session),
    Subscription(Session, Box<Server>),
    Program {
        process: Child,
        lines: Lines<BufReader<ChildStdout>>,
        changes: u64,
        /// Changes counted in earlier backlogs.
        before: u64,
    },
}

impl Reader {
    /// Starts a reader on an empty table and a new slot.
    pub(super) async fn start(who: &ReaderKind, stage: &Environment<'_>) -> anyhow::Result<Self> {
        let (database, server) = (stage.database, stage.server);
        database.drop_slot(RUN_SLOT).await?;
        reclaim_space(server).await?;
        if *who != ReaderKind::Nobody {
            database.create_slot(RUN_SLOT).await?;
        }
        Ok(match who {
            ReaderKind::Nobody => Self::Nobody,
            &ReaderKind::Ours(reader) => {
                let node = NodeSide::open_with_retention(stage.bench, Some(LOG_BYTES_MAX))?;
                let agent = node.capture(database.config.clone(), limits(reader));
                Self::Ours(reader, agent, node)
            }
            ReaderKind::Receiver => Self::Receiver(
                spawn(peer::receiver(database))?,
                server.session("postgres").await?,
            ),
            ReaderKind::Subscription => {
                let target = start_server(Some(server.programs()), &SETTINGS).await?;
                let session = target.session("postgres").await?;
                let subscribe = format!(
                    "CREATE SUBSCRIPTION {RUN_SLOT} CONNECTION '{}' PUBLICATION {PUBLICATION} \
                     WITH (binary, create_slot = false, copy_data = false)",
                    database.url
                );
                for statement in stage.table.setup_appending(1).iter().chain([&subscribe]) {
                    session.sql(statement).await?;
                }
                Self::Subscription(session, Box::new(target))
            }
            ReaderKind::Program(program) => {
                let mut command = Command::new(program);
                // Always use TCP, because JDBC supports nothing else.
                command.args([&server.url("postgres"), RUN_SLOT, RUN_SLOT]);
                let mut process = spawn(command)?;
                let output = process
                    .stdout
                    .take()
                    .context("the peer process has no stdout")?;
                Self::Program {
                    process,
                    lines: BufReader::new(output).lines(),
                    changes: 0,
                    before: 0,
                }
            }
        })
    }

    /// Empties the table for the next trial. Baselines keep running so that a JVM stays warm. Our
    /// reader is restarted, because the WAL reader's slot would retain the previous trial's WAL for
    /// a while.
    pub(super) async fn reset(self, stage: &Environment<'_>) -> anyhow::Result<Self> {
        if let Self::Ours(reader, ..) = self {
            self.stop().await?;
            return Self::start(&ReaderKind::Ours(reader), stage).await;
        }
        if let Self::Subscription(_, target) = &self {
            reclaim_space(target).await?;
        }
        reclaim_space(stage.server).await?;
        Ok(self)
    }

    /// Checks that an external program has counted exactly the `committed` changes of a fully read backlog,
    /// plus those of earlier backlogs.
    pub(super) fn settle(&mut self, committed: u64) -> anyhow::Result<()> {
        if let Self::Program {
            changes, before, ..
        } = self
        {
            *before += committed;
            ensure!(
                changes == before,
                "the reader counted {changes} changes, expected {before}"
            );
        }
        Ok(())
    }

    /// Returns the reader's progress. For pgcapture, this is the durable position in the change
    /// log.
    pub(super) async fn reached(&mut self) -> anyhow::Result<Reached> {
        let position = match self {
            Self::Nobody => Lsn(u64::MAX),
            Self::Ours(spec, agent, node) => {
                if let Some(diagnostic) = agent_failure(agent).now_or_never() {
                    return Err(diagnostic);
                }
                check_reader(agent, *spec)?;
                node.log.tail().borrow().resume_lsn
            }
            Self::Receiver(process, source) => {
                if let Some(status) = process.try_wait()? {
                    bail!("the reader exited ({status})");
                }
                source.value(SENT).await?.parse()?
            }
            Self::Subscription(target, _) => target.value(APPLIED).await?.parse()?,
            Self::Program {
                lines,
                changes,
                before,
                ..
            } => {
                while let Some(line) = lines.next_line().now_or_never() {
                    let line = line?.context("the reader exited")?;
                    let number = line.parse();
                    *changes = number.with_context(|| {
                        format!("the reader printed {line:?} instead of a number")
                    })?;
                }
                return Ok(Reached::Changes(changes.saturating_sub(*before)));
            }
        };
        Ok(Reached::Position(position))
    }

    pub(super) async fn stop(self) -> anyhow::Result<()> {
        match self {
            Self::Nobody | Self::Subscription(..) => {}
            Self::Ours(_, agent, node) => {
                agent.drain().await;
                node.close().await;
            }
            Self::Receiver(mut process, _) | Self::Program { mut process, .. } => {
                process.kill().await?;
            }
        }
        Ok(())
    }
}

fn spawn(mut command: Command) -> anyhow::Result<Child> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let process = command.kill_on_drop(true).spawn();
    process.with_context(|| format!("run {}", command.as_std().get_program().display()))
}

/// Frees the table's disk space and the WAL that no slot needs.
async fn reclaim_space(server: &Server) -> anyhow::Result<()> {
    server.sql(&format!("TRUNCATE {SCHEMA}.t")).await?;
    server.sql("CHECKPOINT").await.map(drop)
}
