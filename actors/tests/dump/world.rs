//! Test harness for dumps: a source with publication `p`, an optional standby, and helpers to read
//! from them.

use std::time::Duration;

use pgcapture_actors::{
    dump::RowBatch,
    postgres::{
        Connection, SlotCopy, SlotCopyOptions, catalog,
        dump::{
            DumpTable, RangeReader, RangeRequest, ReadError, ReadLimits, Replica, ReplicaKind,
            ReplicaOptions, TablePlan,
        },
    },
};
use pgcapture_engine::{
    decode::{
        decoder::{Decoder, DecoderOptions},
        transcode::Transcoder,
    },
    dump::{DumpId, Extent, PageRange},
    lsn::Lsn,
};
use pgcapture_harness::{Server, ServerSetup, TIMEOUT, until_within};
use pgcapture_proto::pgcapture::{Change, Field, Message, field::Value, message::Type};
use prost::Message as _;

use crate::support::server::{Address as _, Sql as _};

pub(crate) struct Harness {
    pub(crate) sql: Connection,
    pub(crate) standby: Option<Server>,
    pub(crate) source: Server,
}

impl Harness {
    /// Starts a source and runs `statements` on it.
    pub(crate) async fn of(statements: &[&str]) -> Self {
        Self::with_settings(&[], statements).await
    }

    pub(crate) async fn with_settings(settings: &[(&str, &str)], statements: &[&str]) -> Self {
        Self::with_server(Server::setup().settings(settings), statements).await
    }

    pub(crate) async fn with_server(setup: ServerSetup, statements: &[&str]) -> Self {
        let source = setup.start().await.unwrap();
        let mut harness = Self {
            sql: source.connect("postgres").await,
            standby: None,
            source,
        };
        harness.run(statements).await;
        harness
    }

    /// Starts a source and a standby, runs `statements` and waits until the standby has replayed
    /// them.
    pub(crate) async fn with_standby(statements: &[&str]) -> Self {
        Self::with_standby_settings(&[], statements).await
    }

    pub(crate) async fn with_standby_settings(
        settings: &[(&str, &str)],
        statements: &[&str],
    ) -> Self {
        let mut harness = Self::with_settings(&[("wal_keep_size", "256MB")], &[]).await;
        // Use PostgreSQL's default, under which replay can conflict with a query.
        let settings = [&[("hot_standby_feedback", "off")], settings].concat();
        harness.standby = Some(harness.source.standby_with(&settings).await.unwrap());
        harness.run(statements).await;
        harness.catch_up().await;
        harness
    }

    pub(crate) async fn run(&mut self, statements: &[&str]) {
        for statement in statements {
            self.sql.run(statement).await;
        }
    }

    pub(crate) async fn insert_lsn(&mut self) -> Lsn {
        let lsn = self.sql.value("SELECT pg_current_wal_insert_lsn()").await;
        lsn.parse().unwrap()
    }

    pub(crate) fn standby(&self) -> &Server {
        self.standby.as_ref().unwrap()
    }

    pub(crate) fn standby_mut(&mut self) -> &mut Server {
        self.standby.as_mut().unwrap()
    }

    pub(crate) async fn catch_up(&self) {
        let end = self.source.value("SELECT pg_current_wal_insert_lsn()");
        let is_replayed = format!(
            "SELECT pg_last_wal_replay_lsn() >= '{}'",
            end.await.unwrap()
        );
        self.standby().until(&is_replayed, "t").await.unwrap();
    }

    pub(crate) async fn options(&mut self, kind: ReplicaKind) -> ReplicaOptions {
        let server = match kind {
            ReplicaKind::Standby => self.standby(),
            ReplicaKind::Source | ReplicaKind::Logical => &self.source,
        };
        let config = server.config("postgres");
        let info = catalog::server_info(&mut self.sql).await.unwrap();
        ReplicaOptions {
            server: None,
            config,
            kind,
            system_identifier: info.system_identifier,
            publication: "p".to_owned(),
            binary: true,
            connections_max: 2,
            limits: ReadLimits {
                catch_up_timeout: TIMEOUT,
                snapshot_timeout: TIMEOUT,
                lock_timeout: TIMEOUT,
                row_bytes_max: 1 << 20,
                ..ReadLimits::default()
            },
            applied: None,
        }
    }

    pub(crate) async fn replica(&mut self, kind: ReplicaKind) -> Replica {
        Replica::new(self.options(kind).await)
    }

    /// Returns the changes in slot `s`, each with its commit LSN.
    pub(crate) async fn changes(
        &mut self,
        binary: bool,
        mut transcoder: Option<Transcoder>,
    ) -> Vec<(Lsn, Change)> {
        let end = self.insert_lsn().await;
        let mut options = SlotCopyOptions::new("s", "p");
        options.binary = binary;
        let config = self.source.config("postgres");
        let mut copy = SlotCopy::open(&config, options).await.unwrap();
        let mut chunk = copy.chunk(end).await.unwrap();
        let options = DecoderOptions {
            row_bytes_max: 1 << 20,
        };
        let mut decoder = Decoder::new(options, None, Lsn::ZERO);
        while let Some(rows) = chunk.receive().await.unwrap() {
            for row in rows {
                let message = match &mut transcoder {
                    Some(transcoder) => transcoder.message(row.payload).unwrap(),
                    None => row.payload,
                };
                decoder.decode(message).unwrap();
            }
        }
        let mut changes = Vec::new();
        for entry in &decoder.take().unwrap() {
            let entry = entry.unwrap();
            if let Some(Type::Change(change)) = Message::decode(entry.payload).unwrap().r#type {
                changes.push((entry.checkpoint.lsn, change));
            }
        }
        changes
    }

    /// Returns a dump source with short timeouts, for reads that must time out. On a busy machine
    /// other reads can time out too: see [`read_with_retry`].
    pub(crate) async fn with_short_timeouts(&mut self, kind: ReplicaKind) -> Replica {
        let mut options = self.options(kind).await;
        options.limits.catch_up_timeout = Duration::from_millis(300);
        options.limits.snapshot_timeout = Duration::from_millis(700);
        options.limits.lock_timeout = Duration::from_millis(300);
        Replica::new(options)
    }
}

pub(crate) async fn plan(replica: &Replica, name: &str) -> TablePlan {
    replica.plan(&[name.to_owned()]).await.unwrap()
}

/// Plans a dump of `name` and returns the single physical table that the name resolves to.
pub(crate) async fn table(replica: &Replica, name: &str) -> DumpTable {
    let mut plan = plan(replica, name).await;
    assert!(plan.problems.is_empty(), "{:?}", plan.problems);
    assert_eq!(plan.tables.len(), 1);
    plan.tables.remove(0)
}

pub(crate) fn request(table: &DumpTable, extent: Extent) -> RangeRequest {
    RangeRequest {
        dump: DumpId(41),
        heap: table.heap.clone(),
        extent,
        at_least: Lsn::ZERO,
        bytes_per_second: None,
        keys: None,
    }
}

pub(crate) fn whole(table: &DumpTable) -> RangeRequest {
    request(table, Extent::Pages(PageRange::ALL))
}

pub(crate) fn pages(table: &DumpTable, first: u32, last: u32) -> RangeRequest {
    request(table, Extent::Pages(PageRange { first, last }))
}

pub(crate) fn changes_in(batch: &RowBatch) -> Vec<Change> {
    let change = |(start, length): &(u32, u32)| {
        let (start, length) = (*start as usize, *length as usize);
        let message = Message::decode(&batch.bytes[start..start + length]).unwrap();
        let Some(Type::Change(change)) = message.r#type else {
            panic!("{message:?} is not a change");
        };
        change
    };
    batch.rows.iter().map(change).collect()
}

pub(crate) async fn read_remaining(reader: &mut RangeReader) -> Result<Vec<Change>, ReadError> {
    let mut changes = Vec::new();
    while let Some(batch) = reader.next().await? {
        assert!(batch.rows.len() <= 1_024);
        changes.extend(changes_in(&batch));
    }
    assert!(
        reader.next().await?.is_none(),
        "a finished reader returns nothing more"
    );
    assert_eq!(reader.row_count(), changes.len() as u64);
    Ok(changes)
}

/// A rate limit in bytes per second. The tests never reach it, but it makes the reader fetch 16 KiB at a time.
const RATE: u64 = 8 << 20;

/// Adds a rate limit to the request, so that the range is fetched in steps.
pub(crate) fn in_steps(request: RangeRequest) -> RangeRequest {
    RangeRequest {
        bytes_per_second: Some(RATE),
        ..request
    }
}

/// Reads a range twice, with COPY and in steps, and asserts that the rows or the error are the
/// same.
pub(crate) async fn read(
    replica: &Replica,
    request: RangeRequest,
) -> Result<Vec<Change>, ReadError> {
    let by_copy = read_once(replica, request.clone()).await;
    let by_steps = read_once(replica, in_steps(request)).await;
    match (&by_copy, &by_steps) {
        (Err(one), Err(other)) => {
            assert_eq!(one.error_code().code, other.error_code().code, "{other}");
            assert_eq!(one.retry_policy(), other.retry_policy());
        }
        (one, other) => assert!(one.as_ref().ok() == other.as_ref().ok(), "{other:?}"),
    }
    by_copy
}

/// Reads from a dump source with short timeouts. Retries on a timeout and panics on any other
/// error.
pub(crate) async fn read_with_retry(replica: &Replica, request: &RangeRequest) -> Vec<Change> {
    let attempt = async || match read_once(replica, request.clone()).await {
        Err(error) if matches!(error.error_code().code, "PGC-E30" | "PGC-E32") => {
            Err(error.to_string())
        }
        rows => Ok(rows.unwrap()),
    };
    until_within("rows", TIMEOUT, attempt).await.unwrap()
}

async fn read_once(replica: &Replica, request: RangeRequest) -> Result<Vec<Change>, ReadError> {
    let mut reader = replica.open(request).await?;
    read_remaining(&mut reader).await
}

/// Decodes an `int4` field.
pub(crate) fn number(field: &Field) -> i32 {
    let Some(Value::Binary(bytes)) = &field.value else {
        panic!("{field:?} is not a number");
    };
    i32::from_be_bytes(bytes[..].try_into().unwrap())
}

/// Returns the sorted values of an `int4` column.
pub(crate) fn numbers(changes: &[Change], column: &str) -> Vec<i32> {
    let value = |it: &Change| number(it.new.iter().find(|it| it.name == column).unwrap());
    let mut numbers: Vec<i32> = changes.iter().map(value).collect();
    numbers.sort_unstable();
    numbers
}

pub(crate) fn names(row: &Change) -> Vec<&str> {
    row.new.iter().map(|field| field.name.as_str()).collect()
}
