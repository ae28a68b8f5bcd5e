//! Queries for [`pgcapture_engine::decode::old_row`]: the column defaults of partitions, and old rows as
//! printed by `test_decoding`.

use std::collections::{BTreeMap, VecDeque};

use pgcapture_engine::{
    decode::old_row::{DefaultValue, Defaults},
    lsn::Lsn,
};

use super::{Config, Connection, PgError, Replication, Row, advance_slot};

/// How much WAL a cursor decodes beyond the transaction that it was opened for.
const AHEAD_BYTES: u64 = 64 << 20;

/// Rows fetched and buffered at a time.
const FETCH_ROWS: usize = 1_000;

/// Only a partition with `REPLICA IDENTITY FULL` logs a row as stored. `attmissingval` is a
/// one-element array, whose element starts after 24 bytes in binary format.
const DEFAULTS: &str = "\
    WITH RECURSIVE ancestors AS (\
      SELECT inhrelid AS leaf, inhparent AS root FROM pg_inherits JOIN pg_class c ON c.oid = inhrelid \
      WHERE relispartition AND relkind = 'r' AND relreplident = 'f' \
      UNION ALL SELECT leaf, inhparent FROM ancestors JOIN pg_inherits ON inhrelid = root) \
    SELECT root, attname AS name, quote_ident(attname) AS quoted_name, \
      format('%s.%I', relnamespace::regnamespace, relname) AS partition, \
      array_to_string(attmissingval, '') AS text_value, \
      CASE WHEN typsend <> 0 AND $1 THEN substr(anyarray_send(attmissingval), 25) END AS binary_value \
    FROM ancestors JOIN pg_class c ON c.oid = leaf JOIN pg_attribute ON attrelid = leaf \
    JOIN pg_type t ON t.oid = atttypid WHERE atthasmissing AND NOT attisdropped";

/// Returns the defaults, keyed by the OID of each partitioned table, and the LSN up to which they
/// reflect every change.
pub(crate) async fn partition_defaults(
    connection: &mut Connection,
    is_binary: bool,
) -> Result<(BTreeMap<u32, Defaults>, Lsn), PgError> {
    let end = connection
        .query_value("SELECT pg_current_wal_flush_lsn()", &[])
        .await?;
    let mut roots = BTreeMap::<u32, Defaults>::new();
    for row in connection.query(DEFAULTS, &[&is_binary]).await? {
        let defaults = roots.entry(row.get("root")?).or_default();
        let column = defaults.entry(row.get("name")?).or_default();
        column.quoted_name = row.get("quoted_name")?;
        let value = match row.get("binary_value")? {
            Some(bytes) => DefaultValue::Binary(bytes),
            None => DefaultValue::Text(row.get("text_value")?),
        };
        column.values.insert(row.get("partition")?, value);
    }
    Ok((roots, end))
}

/// An update or a delete that has an old row.
#[derive(Debug)]
struct PrintedChange {
    lsn: Lsn,
    xid: u32,
    /// The output of `test_decoding`, without string literals.
    line: String,
}

impl PrintedChange {
    fn read(row: &Row) -> Result<Self, PgError> {
        Ok(Self {
            lsn: row.get("lsn")?,
            xid: row.get("xid")?,
            line: row.get("line")?,
        })
    }
}

/// The old rows of consecutive transactions in commit order, from a temporary copy of the slot.
#[derive(Debug)]
pub(crate) struct OldRowCursor {
    /// The session that owns the slot copy and the cursor. `None` once the last row has been
    /// fetched.
    connection: Option<Connection>,
    rows: VecDeque<PrintedChange>,
}

impl OldRowCursor {
    /// Starts at the transaction that commits at `commit`.
    pub(crate) async fn open(config: &Config, slot: &str, commit: Lsn) -> Result<Self, PgError> {
        let mut connection = Connection::connect(config, Replication::Off).await?;
        connection.enable_disconnect_check().await?;
        let copy = format!("pgcapture_old_rows_{}", connection.backend_pid());
        let sql =
            "SELECT pg_copy_logical_replication_slot($1::name, $2::name, true, 'test_decoding')";
        connection.execute(sql, &[&slot, &copy]).await?;
        advance_slot(&mut connection, &copy, commit).await?;
        let end = Lsn(commit.0.saturating_add(AHEAD_BYTES));
        // The pattern removes string literals. It skips quoted identifiers, because they may
        // contain an apostrophe.
        let sql = format!(
            r#"BEGIN; DECLARE old_rows NO SCROLL CURSOR FOR
               SELECT lsn, xid, regexp_replace(data, $$("[^"]*")|'[^']*'$$, $$\1$$, 'g') AS line
               FROM pg_logical_slot_peek_changes('{copy}', '{end}', NULL)
               WHERE data LIKE 'table %: DELETE:%' OR data LIKE 'table %: UPDATE: old-key:%'"#
        );
        connection.batch_execute(&sql).await?;
        let mut cursor = Self {
            connection: Some(connection),
            rows: VecDeque::new(),
        };
        cursor.refill().await?;
        Ok(cursor)
    }

    /// Returns the line for the change at `lsn`, skipping earlier changes of its transaction. If
    /// `lsn` is `None` or there is no such change, skips the whole transaction.
    pub(crate) async fn find(
        &mut self,
        xid: u32,
        lsn: Option<Lsn>,
    ) -> Result<Option<String>, PgError> {
        while self.rows.front().is_some_and(|change| change.xid == xid) {
            let change = self.rows.pop_front();
            self.refill().await?;
            if let Some(change) = change.filter(|change| Some(change.lsn) == lsn) {
                return Ok(Some(change.line));
            }
        }
        Ok(None)
    }

    async fn refill(&mut self) -> Result<(), PgError> {
        if let Some(connection) = self.connection.as_mut().filter(|_| self.rows.is_empty()) {
            let sql = format!("FETCH {FETCH_ROWS} FROM old_rows");
            let rows = connection.query(&sql, &[]).await?;
            let changes = rows.iter().map(PrintedChange::read);
            self.rows = changes.collect::<Result<_, _>>()?;
            if self.rows.len() < FETCH_ROWS {
                self.connection = None;
            }
        }
        Ok(())
    }
}
