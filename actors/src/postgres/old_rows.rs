//! Queries for [`pgcapture_engine::decode::old_row`]: the column defaults of partitions, and old rows as
//! printed by `test_decoding`.

use std::collections::{BTreeMap, VecDeque};

use pgcapture_engine::{
    decode::old_row::{DefaultValue, Defaults},
    lsn::Lsn,
};

use super::{
    Config, Connection, PgError, Replication, advance_slot, quote_literal,
    row::{Row, bytea, first_parsed, owned, parsed},
};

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
    SELECT root, attname, quote_ident(attname), format('%s.%I', relnamespace::regnamespace, relname), \
      array_to_string(attmissingval, ''), \
      CASE WHEN typsend <> 0 AND $binary THEN encode(substr(anyarray_send(attmissingval), 25), 'base64') END \
    FROM ancestors JOIN pg_class c ON c.oid = leaf JOIN pg_attribute ON attrelid = leaf \
    JOIN pg_type t ON t.oid = atttypid WHERE atthasmissing AND NOT attisdropped";

/// Returns the defaults, keyed by the OID of each partitioned table, and the LSN up to which they
/// reflect every change.
pub(crate) async fn partition_defaults(
    connection: &mut Connection,
    is_binary: bool,
) -> Result<(BTreeMap<u32, Defaults>, Lsn), PgError> {
    let end = connection
        .query("SELECT pg_current_wal_flush_lsn()")
        .await?;
    let sql = DEFAULTS.replace("$binary", &is_binary.to_string());
    let mut roots = BTreeMap::<u32, Defaults>::new();
    for row in &connection.query(&sql).await? {
        let defaults = roots.entry(parsed(row, 0).unwrap_or_default()).or_default();
        let column = defaults.entry(owned(row, 1)).or_default();
        column.quoted_name = owned(row, 2);
        let value =
            bytea(row, 5).map_or_else(|| DefaultValue::Text(owned(row, 4)), DefaultValue::Binary);
        column.values.insert(owned(row, 3), value);
    }
    Ok((roots, first_parsed(&end, 0).unwrap_or_default()))
}

/// The old rows of consecutive transactions in commit order, from a temporary copy of the slot.
#[derive(Debug)]
pub(crate) struct OldRowCursor {
    /// The session that owns the slot copy and the cursor. `None` once the last row has been
    /// fetched.
    connection: Option<Connection>,
    /// Each row holds the LSN, the transaction ID and the `test_decoding` line.
    rows: VecDeque<Row>,
}

impl OldRowCursor {
    /// Starts at the transaction that commits at `commit`.
    pub(crate) async fn open(config: &Config, slot: &str, commit: Lsn) -> Result<Self, PgError> {
        let mut connection = Connection::connect(config, Replication::Off).await?;
        connection.enable_disconnect_check().await?;
        let (slot, copy) = (
            quote_literal(slot),
            format!("pgcapture_old_rows_{}", connection.backend_pid()),
        );
        connection
            .query(&format!(
                "SELECT pg_copy_logical_replication_slot({slot}, '{copy}', true, 'test_decoding')"
            ))
            .await?;
        advance_slot(&mut connection, &copy, commit).await?;
        let end = Lsn(commit.0.saturating_add(AHEAD_BYTES));
        // The pattern removes string literals. It skips quoted identifiers, because they may
        // contain an apostrophe.
        let sql = format!(
            r#"BEGIN; DECLARE old_rows NO SCROLL CURSOR FOR
               SELECT lsn, xid, regexp_replace(data, $$("[^"]*")|'[^']*'$$, $$\1$$, 'g')
               FROM pg_logical_slot_peek_changes('{copy}', '{end}', NULL)
               WHERE data LIKE 'table %: DELETE:%' OR data LIKE 'table %: UPDATE: old-key:%'"#
        );
        connection.query(&sql).await?;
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
        while self
            .rows
            .front()
            .is_some_and(|row| parsed(row, 1) == Some(xid))
        {
            let row = self.rows.pop_front().unwrap_or_default();
            self.refill().await?;
            if lsn.is_some() && parsed(&row, 0) == lsn {
                return Ok(Some(owned(&row, 2)));
            }
        }
        Ok(None)
    }

    async fn refill(&mut self) -> Result<(), PgError> {
        if let Some(connection) = self.connection.as_mut().filter(|_| self.rows.is_empty()) {
            self.rows = connection
                .query(&format!("FETCH {FETCH_ROWS} FROM old_rows"))
                .await?
                .into();
            if self.rows.len() < FETCH_ROWS {
                self.connection = None;
            }
        }
        Ok(())
    }
}
