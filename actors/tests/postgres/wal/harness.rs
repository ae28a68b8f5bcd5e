//! Test harness: one server whose slot `s` and publication `p` are read by both the WAL reader and
//! pgoutput.

use std::{collections::BTreeMap, ops::Range};

use anyhow::{Context as _, ensure};
use pgcapture_actors::postgres::{
    Connection, Replication, advance_slot,
    wal::{WalError, WalOptions, WalStream},
};
use pgcapture_engine::{
    decode::{
        pgoutput::Message,
        wal::{FallbackReason, digest::Canonical},
    },
    lsn::Lsn,
};
use pgcapture_harness::{Result, Server, ServerSetup, Session, Stop, TIMEOUT};
use tokio::time::timeout;

use crate::support::server::Address as _;

/// Returns the seeds of a random test, which `PGCAPTURE_SEEDS` overrides.
pub(super) fn seeds() -> Result<Range<u64>> {
    let seeds = std::env::var("PGCAPTURE_SEEDS").unwrap_or_else(|_| "0..8".to_owned());
    let (first, end) = seeds
        .split_once("..")
        .context("the seeds must be a range")?;
    Ok(first.parse()?..end.parse()?)
}

/// The messages to compare, each prefixed with its context, keyed by their transaction's LSN.
#[derive(Default)]
struct Transactions {
    canonical: Canonical,
    at: Lsn,
    all: BTreeMap<Lsn, Vec<Vec<u8>>>,
}

impl Transactions {
    fn add(&mut self, message: &[u8]) {
        let parsed = Message::parse(message).unwrap();
        let before = self.at;
        if let Message::Begin(begin) = parsed {
            self.at = begin.final_lsn;
        } else if let Message::Logical(logical) = parsed
            && !logical.is_transactional
        {
            self.at = Lsn(logical.lsn.0 - 1);
        }
        assert!(self.at >= before, "out of order");
        if let Some(context) = self.canonical.context(message) {
            self.all
                .entry(self.at)
                .or_default()
                .push([context, message].concat());
        }
    }
}

#[derive(Debug)]
pub(super) struct Comparison {
    /// Number of messages that were equal.
    pub(super) messages: usize,
    pub(super) fallbacks: Vec<FallbackReason>,
}

pub(super) struct Harness {
    pub(super) buffer_bytes_max: usize,
    pub(super) spills: bool,
    pub(super) stream: Option<WalStream>,
    control: Connection,
    session: Session,
    ours: Transactions,
    pub(super) fallbacks: BTreeMap<Lsn, FallbackReason>,
    pub(super) server: Server,
}

impl Harness {
    pub(super) async fn start(schema: &str) -> Result<Self> {
        Self::on(Server::setup(), schema).await
    }

    pub(super) async fn on(setup: ServerSetup, schema: &str) -> Result<Self> {
        let settings = [
            ("max_prepared_transactions", "8"),
            ("wal_compression", "on"),
            ("autovacuum", "off"),
        ];
        let server = setup.settings(&settings).start().await?;
        server.sql(schema).await?;
        server
            .sql("SELECT pg_create_logical_replication_slot('s', 'pgoutput')")
            .await?;
        Ok(Self {
            buffer_bytes_max: usize::MAX,
            spills: true,
            stream: None,
            control: Connection::connect(&server.config("postgres"), Replication::Off).await?,
            session: server.session("postgres").await?,
            ours: Transactions::default(),
            fallbacks: BTreeMap::new(),
            server,
        })
    }

    pub(super) async fn restart(&mut self, how: Stop) -> Result<()> {
        self.server.restart(how).await?;
        self.control =
            Connection::connect(&self.server.config("postgres"), Replication::Off).await?;
        self.session = self.server.session("postgres").await?;
        Ok(())
    }

    pub(super) async fn sql(&self, sql: &str) -> Result<()> {
        self.session.sql(sql).await.map(drop)
    }

    /// Advances the slot to the end of the WAL, together with the catalog state that it retains.
    pub(super) async fn settle(&mut self) -> Result<()> {
        for _ in 0..2 {
            self.sql("CHECKPOINT").await?;
            let end = self.end().await?;
            advance_slot(&mut self.control, "s", end).await?;
        }
        Ok(())
    }

    async fn end(&self) -> Result<Lsn> {
        Ok(self
            .session
            .value("SELECT pg_current_wal_flush_lsn()")
            .await?
            .parse()?)
    }

    /// Runs the WAL reader to the end of the WAL and returns the LSN that it reached.
    pub(super) async fn read(&mut self) -> Result<Lsn> {
        let end = self.end().await?;
        if self.stream.is_none() {
            let options = WalOptions {
                slot: "s".to_owned(),
                publication: "p".to_owned(),
                start: Lsn::ZERO,
                buffer_bytes_max: self.buffer_bytes_max,
                spill_directory: self.spills.then(std::env::temp_dir),
            };
            self.stream = Some(
                WalStream::open(&self.server.config("postgres"), &mut self.control, options)
                    .await?,
            );
        }
        let stream = self.stream.as_mut().unwrap();
        loop {
            match stream.next(&mut self.control).await {
                Ok(Some(message)) => self.ours.add(message),
                Ok(None) => match stream.reader.next_lsn() >= end.max(stream.reader.furthest()) {
                    true => return Ok(stream.reader.passed()),
                    false => timeout(TIMEOUT, stream.receive()).await??,
                },
                Err(WalError::Fallback(fallback_reason))
                    if !matches!(fallback_reason, FallbackReason::Malformed { .. }) =>
                {
                    self.fallbacks.insert(
                        stream
                            .reader
                            .skip_transaction()
                            .context(fallback_reason.clone())?,
                        fallback_reason,
                    );
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Compares all messages since the last call and advances the slot past them.
    ///
    /// For a transaction that caused a fallback, the messages sent before the fallback must match
    /// too. The next read opens a new WAL reader.
    pub(super) async fn compare(&mut self) -> Result<Comparison> {
        let end = self.read().await?;
        self.stream = None;
        let (mut ours, fallbacks) = (
            std::mem::take(&mut self.ours).all,
            std::mem::take(&mut self.fallbacks),
        );
        let sql = format!(
            "SELECT data FROM pg_logical_slot_get_binary_changes('s', '{end}', NULL, 'proto_version', '1', \
             'publication_names', 'p', 'binary', 'true', 'messages', 'true')"
        );
        let mut theirs = Transactions::default();
        for row in self
            .server
            .session("postgres")
            .await?
            .client
            .query(&sql, &[])
            .await?
        {
            theirs.add(row.get(0));
        }
        let messages = ours.values().map(Vec::len).sum();
        for (at, theirs) in theirs.all {
            let ours = ours.remove(&at).unwrap_or_default();
            for (ours, theirs) in ours.iter().zip(&theirs) {
                ensure!(
                    ours == theirs,
                    "at {at}:\n{}\ninstead of\n{}",
                    ours.escape_ascii(),
                    theirs.escape_ascii()
                );
            }
            let is_whole = ours.len() == theirs.len();
            ensure!(
                is_whole || (ours.len() < theirs.len() && fallbacks.contains_key(&at)),
                "at {at}: {} of {} messages",
                ours.len(),
                theirs.len()
            );
        }
        ensure!(ours.is_empty(), "pgoutput has nothing at {:?}", ours.keys());
        Ok(Comparison {
            messages,
            fallbacks: fallbacks.into_values().collect(),
        })
    }
}
