//! The tables of the `sink` scenario and their writers.

use std::time::Duration;

use anyhow::{Context as _, Result};
use pgcapture_harness::{Session, is_outcome_unknown};
use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};
use tokio::sync::watch;
use tokio_postgres::error::SqlState;

use super::columns;
use crate::task_group::PhaseSignal;

/// Number of writer connections. Each has its own keys, so writers cannot deadlock.
pub(super) const WRITERS: u32 = 2;

/// A table that gets only inserts, and is empty when the sink is added.
pub(super) const JOURNAL: &str = "journal";

/// The tables that only the first dump may include. A later dump would hide their lost changes.
pub(super) const NEVER_RESYNCED: [&str; 2] = ["public.accounts", "public.journal"];

/// The tables that are never truncated or replaced.
pub(super) const STABLE: [&str; 4] = ["accounts", JOURNAL, ARCHIVE.name, DOCUMENTS.name];

/// A table whose rows serve only to advance the sink's position. They are not compared.
pub(super) const MARKS: &str = "marks";

/// The table that the scenario resyncs repeatedly.
pub(super) const ARCHIVE: Table<'static> = Table::new("archive", 1_000);

/// The only table in which a key changes while a TOASTed value stays unchanged. The files sink
/// resyncs a table after such an update.
const DOCUMENTS: Table<'static> = Table {
    moves_toasted_rows: true,
    ..Table::new("documents", 100)
};

/// The rows whose key is a multiple of this number have a TOASTed value.
const TOASTED_EVERY: u32 = 11;

/// Half of the writes go to this many keys, so that a batch often changes a key several times.
const HOT_KEYS: u32 = 24;

/// The number of rows that a large transaction inserts into `journal`: more than fit in one webhook batch.
const LARGE_TRANSACTION_ROWS: u32 = 1_500;

/// A table that gets inserts, updates and deletes. A key change negates the key.
#[derive(Clone, Copy, Debug)]
pub(super) struct Table<'a> {
    pub(super) name: &'a str,
    rows: u32,
    moves_toasted_rows: bool,
}

impl<'a> Table<'a> {
    pub(super) const fn new(name: &'a str, rows: u32) -> Self {
        Self {
            name,
            rows,
            moves_toasted_rows: false,
        }
    }

    /// A table whose schema changes.
    pub(super) const fn changing(name: &'a str) -> Self {
        Self::new(name, 60)
    }

    /// Returns the SQL that creates and fills the table. Each of `more_columns` follows a comma.
    pub(super) fn create(self, more_columns: &str) -> String {
        let (name, typed) = (self.name, columns::definitions());
        format!(
            "CREATE TABLE {name} (id bigint PRIMARY KEY, n bigint NOT NULL, note text, wide text, \
               {typed}{more_columns}); \
             ALTER TABLE {name} ALTER wide SET STORAGE EXTERNAL; {}",
            self.insert(1, self.rows)
        )
    }

    fn insert(self, first: u32, last: u32) -> String {
        let (name, typed, values) = (self.name, columns::names(), columns::values());
        format!(
            "INSERT INTO {name} (id, n, note, wide, {typed}) \
             SELECT k, 0, repeat(md5(random()::text), 4), \
               CASE WHEN k % {TOASTED_EVERY} = 0 THEN repeat(md5(random()::text), 70) END, {values} \
             FROM generate_series({first}, {last}) k \
             WHERE NOT EXISTS (SELECT FROM {name} WHERE id IN (k, -k))"
        )
    }

    fn write(self, writer: u32, random: &mut StdRng) -> String {
        let keys = if random.random() { HOT_KEYS } else { self.rows };
        let key = random.random_range(0..keys / WRITERS) * WRITERS + writer + 1;
        let (name, is_toasted) = (self.name, key.is_multiple_of(TOASTED_EVERY));
        let row = format!("WHERE id IN ({key}, -{key})");
        let update = |more: &str| format!("UPDATE {name} SET n = n + 1{more} {row}");
        match random.random_range(0..12) {
            0 => format!("DELETE FROM {name} {row}"),
            1..4 => self.insert(key, key),
            4 | 5 if !is_toasted || self.moves_toasted_rows => update(", id = -id"),
            6 if is_toasted => update(", wide = repeat(md5(random()::text), 70)"),
            7 => update(", note = CASE WHEN note IS NULL THEN md5(random()::text) END"),
            8 | 9 => update(&format!(
                ", ({}) = ({})",
                columns::names(),
                columns::values()
            )),
            _ => update(""),
        }
    }
}

/// Returns the SQL that creates and fills the tables whose schema never changes.
pub(super) fn schema(rows: u32) -> String {
    let tables = [Table::new("accounts", rows), ARCHIVE, DOCUMENTS];
    format!(
        "{}; CREATE TABLE {JOURNAL} (id bigserial PRIMARY KEY, n bigint NOT NULL); \
         CREATE TABLE {MARKS} (id bigserial PRIMARY KEY)",
        tables.map(|table| table.create("")).join("; ")
    )
}

#[derive(Debug)]
pub(super) struct Writer {
    pub(super) number: u32,
    pub(super) url: String,
    pub(super) seed: u64,
    /// The initial size of `accounts`.
    pub(super) rows: u32,
    pub(super) pause: Duration,
    /// The name of the table whose schema currently changes.
    pub(super) changing: watch::Receiver<String>,
    pub(super) commits: watch::Sender<u64>,
}

impl Writer {
    /// Writes until stopped, and reconnects after a crash of the server.
    pub(super) async fn run(self, phase: PhaseSignal) -> Result<()> {
        let mut random = StdRng::seed_from_u64(self.seed);
        let mut session = Session::connect_with_retry(&self.url).await?;
        while phase.sleep(self.pause).await {
            let transaction = self.transaction(&mut random);
            match session.client.batch_execute(&transaction).await {
                Ok(()) => self.commits.send_modify(|count| *count += 1),
                // The changing table has just been renamed or dropped.
                Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => {}
                Err(error) if is_outcome_unknown(&error) => {
                    session = Session::connect_with_retry(&self.url).await?;
                }
                Err(error) => return Err(error).context("write to the source"),
            }
        }
        Ok(())
    }

    fn transaction(&self, random: &mut StdRng) -> String {
        let (accounts, changing) = (Table::new("accounts", self.rows), self.changing.borrow());
        let other = match random.random_range(0..3) {
            0 => ARCHIVE,
            1 => DOCUMENTS,
            _ => Table::changing(&changing),
        };
        let count = match random.random_ratio(1, 1_000) {
            true => LARGE_TRANSACTION_ROWS,
            false => 1,
        };
        let writes = [accounts, accounts, other].map(|table| table.write(self.number, random));
        format!(
            "{}; INSERT INTO {JOURNAL} (n) SELECT generate_series(1, {count})",
            writes.join("; ")
        )
    }
}
