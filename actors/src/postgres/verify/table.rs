//! Defines the columns and rows of a table to compare, and how rows are hashed.
//!
//! The unit of comparison is the relation that the publication names, with its published columns
//! and rows, because the replica may be partitioned differently. Rows are hashed as text, because
//! binary formats contain database-specific OIDs.

use std::collections::BTreeSet;

use pgcapture_engine::{
    apply::{
        guard::Guard,
        verify::{KEY_CHARS_MAX, RANGE_BITS},
    },
    dump::TableName,
    tables::coverage::sql_name,
};

use crate::postgres::{
    PgError, Row,
    catalog::{is_key, publication_tables},
    lock_waits::lock_block,
    quote_ident, quote_literal,
};

/// First version with row filters and column lists.
const FILTERS_SINCE: u32 = 150_000;

/// First version that can publish generated columns.
const GENERATED_SINCE: u32 = 180_000;

/// If two servers return the same result for this query, [`Hash::Native`] is comparable between
/// them.
pub(super) const HASH_PROBE: &str = "SELECT current_setting('server_encoding') || ' ' || \
     hashtextextended('the same on both sides?' COLLATE \"C\", 0)";

/// Selects the rows that [`Relation::of`] parses, for table `$2` in schema `$1`.
pub(super) const RELATION: &str = "SELECT c.oid, c.relkind = 'p' AS is_partitioned, \
     CASE WHEN a.attgenerated = '' THEN a.attname END AS writable_column, \
     CASE WHEN a.attgenerated = 's' AND has_column_privilege(c.oid, a.attnum, 'SELECT') THEN a.attname END \
      AS generated_column FROM pg_class c \
     JOIN pg_namespace n ON n.oid = c.relnamespace \
     LEFT JOIN pg_attribute a ON a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped \
     WHERE n.nspname = $1::name AND c.relname = $2::name AND c.relkind IN ('r', 'p')";

/// Checks that the table with OID `$1` still has the name `$2`, and that its columns, partitions and
/// files still match the snapshot. The check is needed because TRUNCATE and ALTER TABLE also affect
/// older snapshots. Catalog tables reflect the snapshot, while catalog functions reflect the present.
pub(super) const IS_UNALTERED: &str = "WITH RECURSIVE tree (oid) AS (SELECT $1 UNION SELECT i.inhrelid FROM tree t \
       JOIN pg_inherits i ON i.inhparent = t.oid \
       JOIN pg_class c ON c.oid = i.inhrelid AND c.relispartition) \
     SELECT (to_regclass($2)::oid = $1 \
     AND ARRAY(SELECT oid FROM tree ORDER BY 1) = ARRAY(SELECT $1 \
       UNION SELECT relid::oid FROM pg_partition_tree($1) ORDER BY 1) \
     AND NOT EXISTS (SELECT FROM tree JOIN pg_class c USING (oid) WHERE c.relkind = 'r' \
       AND c.relfilenode IS DISTINCT FROM pg_relation_filenode(c.oid)) \
     AND NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = $1 AND attnum > 0 \
       AND NOT attisdropped AND attname::text IS DISTINCT FROM \
       (pg_identify_object_as_address('pg_class'::regclass, $1, attnum)).object_names[3])) IS TRUE";

/// The result columns of [`Relation::checksums_sql`].
pub(super) const CHECKSUM_COLUMNS: &str = "range int8, row_count int8, hash_sum numeric";

/// A 64-bit hash function.
#[derive(Clone, Copy, Debug)]
pub(super) enum Hash {
    /// The hash used for hash partitioning. It is fast, but depends on encoding and byte order.
    Native,
    /// SHA-256 of the UTF-8 text. MD5 is avoided because servers in FIPS mode reject it.
    Portable,
}

impl Hash {
    fn of(self, columns: &[String]) -> String {
        let text = format!("ROW({})::text", list(columns));
        match self {
            Self::Native => format!("hashtextextended({text} COLLATE \"C\", 0)"),
            Self::Portable => format!(
                "('x' || encode(substr(sha256(convert_to({text}, 'UTF8')), 1, 8), 'hex'))::bit(64)::int8"
            ),
        }
    }
}

/// A table of the publication.
#[derive(Clone, Debug)]
pub struct Table {
    pub name: TableName,
    /// The size according to the last VACUUM or ANALYZE.
    pub bytes: u64,
    pub oid: u32,
    /// The columns that the change stream has.
    pub(super) published: Vec<String>,
    /// Excludes generated columns, which the replica computes.
    pub(super) columns: Vec<String>,
    /// The replica identity columns, or all columns if there is no identity.
    key: Vec<String>,
    pub(super) row_filter: Option<String>,
}

impl Table {
    /// Returns the query that [`Self::all`] parses, with one row per column. `$1` is the publication.
    pub(super) fn all_sql(version: u32) -> String {
        let (filter, listed) = match version >= FILTERS_SINCE {
            true => ("p.rowfilter", "AND a.attname = ANY (p.attnames)"),
            false => ("NULL", ""),
        };
        let is_sent = match version >= GENERATED_SINCE {
            true => "a.attgenerated <> 'v'",
            false => "a.attgenerated = ''",
        };
        let published = publication_tables(version, "$1::name");
        format!(
            "WITH p AS MATERIALIZED (SELECT * FROM {published} p WHERE schemaname <> 'pgcapture') \
             SELECT c.oid, p.schemaname, p.tablename, \
             greatest(c.relpages, 1) * current_setting('block_size')::int8 AS bytes, {filter} AS row_filter, \
             a.attname, (a.attgenerated = '' {listed}) IS TRUE AS is_compared, \
             ({is_sent} {listed}) IS TRUE AS is_published, {} AS is_key \
             FROM p JOIN pg_namespace n ON n.nspname = p.schemaname \
             JOIN pg_class c ON c.relname = p.tablename AND c.relnamespace = n.oid \
             LEFT JOIN pg_attribute a ON a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped \
             WHERE c.relkind IN ('r', 'p') ORDER BY 2, 3, a.attnum",
            is_key("c.relreplident")
        )
    }

    pub(super) fn all(rows: &[Row]) -> Result<Vec<Self>, PgError> {
        let mut tables: Vec<Self> = Vec::new();
        for row in rows {
            let oid: u32 = row.get("oid")?;
            let mut table = match tables.pop_if(|table| table.oid == oid) {
                Some(table) => table,
                None => Self::without_columns(row)?,
            };
            if row.get::<bool>("is_compared")? {
                table.columns.push(row.get("attname")?);
            }
            if row.get::<bool>("is_published")? {
                table.published.push(row.get("attname")?);
            }
            if row.get::<bool>("is_key")? {
                table.key.push(row.get("attname")?);
            }
            tables.push(table);
        }
        for Self { key, columns, .. } in &mut tables {
            if key.is_empty() || !key.iter().all(|name| columns.contains(name)) {
                key.clone_from(columns);
            }
        }
        Ok(tables)
    }

    fn without_columns(row: &Row) -> Result<Self, PgError> {
        Ok(Self {
            name: TableName {
                schema: row.get("schemaname")?,
                table: row.get("tablename")?,
            },
            bytes: row.get("bytes")?,
            oid: row.get("oid")?,
            published: Vec::new(),
            columns: Vec::new(),
            key: Vec::new(),
            row_filter: row.get("row_filter")?,
        })
    }

    /// Returns whether `other` is the same table in another snapshot, even if it was renamed or
    /// recreated.
    #[must_use]
    pub fn is_same_table(&self, other: &Self) -> bool {
        self.oid == other.oid || self.name == other.name
    }

    /// Formats a key as PostgreSQL does: `(id)=(7)`.
    pub(super) fn key_text(&self, values: &str) -> String {
        let names = self.key.join(",");
        let names: String = names.chars().take(KEY_CHARS_MAX).collect();
        format!("({names})={values}")
    }
}

/// A table as it exists in one side's snapshot.
#[derive(Debug)]
pub(super) struct Relation<'a> {
    table: &'a Table,
    hash: Hash,
    pub(super) oid: u32,
    /// The table's quoted name for a `FROM` clause, with `ONLY` unless the table is partitioned.
    pub(super) from: String,
    filter: &'a str,
    only: &'static str,
    /// Set if statements on the table run as its owner. Even planning a query can run the owner's code.
    pub(super) guard: Option<Guard>,
    /// The writable columns.
    pub(super) columns: Vec<String>,
    /// The stored generated columns that are part of a row's hash.
    pub(super) generated: Vec<String>,
}

impl<'a> Relation<'a> {
    /// Returns `None` if the table does not exist on this side.
    pub(super) fn of(
        table: &'a Table,
        hash: Hash,
        filter: Option<&'a str>,
        rows: &[Row],
    ) -> Result<Option<Self>, PgError> {
        let Some(first) = rows.first() else {
            return Ok(None);
        };
        // Inheritance children are published and compared separately.
        let is_partitioned: bool = first.get("is_partitioned")?;
        let only = if is_partitioned { "" } else { "ONLY " };
        let (mut columns, mut generated) = (Vec::new(), Vec::new());
        for row in rows {
            columns.extend(row.get::<Option<String>>("writable_column")?);
            generated.extend(row.get::<Option<String>>("generated_column")?);
        }
        Ok(Some(Self {
            table,
            hash,
            oid: first.get("oid")?,
            from: format!("{only}{}", sql_name(&table.name)),
            filter: filter.unwrap_or("true"),
            only,
            guard: None,
            columns,
            generated,
        }))
    }

    /// Makes later statements run as the table's owner.
    pub(super) fn set_guard(&mut self, guard: Guard) {
        self.from = format!("{}{}", self.only, guard.relation);
        self.guard = Some(guard);
    }

    /// Returns the SQL that runs a statement without a result, as the owner if the table is
    /// guarded.
    pub(super) fn run_sql(&self, statement: String) -> String {
        match &self.guard {
            Some(guard) => guard.run_sql(&statement),
            None => statement,
        }
    }

    /// Waiting for a partition while holding the others could deadlock with a migration. A partitioned table is therefore
    /// locked in short attempts, until the session's `lock_timeout`.
    pub(super) fn lock_sql(&self) -> String {
        let lock = format!("LOCK TABLE {} IN ACCESS SHARE MODE", self.from);
        if !self.only.is_empty() {
            return lock;
        }
        format!("DO {}", quote_literal(&lock_block(&quote_literal(&lock))))
    }

    fn row_hash(&self) -> String {
        self.hash
            .of(&[&self.table.columns[..], &self.generated].concat())
    }

    fn range(&self) -> String {
        format!("({} >> {})", self.hash.of(&self.table.key), 64 - RANGE_BITS)
    }

    /// Returns a query for the row count and the sum of row hashes in each range.
    pub(super) fn checksums_sql(&self) -> String {
        let (range, row) = (self.range(), self.row_hash());
        let Self { from, filter, .. } = self;
        let query = format!(
            "SELECT {range} AS range, count(*) AS row_count, sum({row}) AS hash_sum \
             FROM {from} WHERE {filter} GROUP BY 1"
        );
        if self.guard.is_none() {
            return query;
        }
        let (query, columns) = (quote_literal(&query), quote_literal(CHECKSUM_COLUMNS));
        let store = self.run_sql(format!(
            "SELECT pg_temp.pgcapture_store_result({query}, {columns})"
        ));
        format!("{store}; FETCH ALL FROM pgcapture_result; CLOSE pgcapture_result")
    }

    /// Returns a query for the hashes, physical location and key of every row in `ranges`, sorted
    /// by the hashes.
    pub(super) fn rows_sql(&self, ranges: &BTreeSet<i64>) -> String {
        let key = &self.table.key;
        let ranges: Vec<_> = ranges.iter().map(i64::to_string).collect();
        format!(
            "SELECT {} AS key_hash, {} AS row_hash, tableoid, ctid, left(ROW({})::text, {KEY_CHARS_MAX}) AS key FROM {} \
             WHERE ({}) AND {} = ANY ('{{{}}}'::int8[]) ORDER BY 1, 2",
            self.hash.of(key),
            self.row_hash(),
            list(key),
            self.from,
            self.filter,
            self.range(),
            ranges.join(",")
        )
    }
}

/// Returns a quoted, comma-separated column list.
pub(super) fn list(columns: &[String]) -> String {
    let quoted: Vec<_> = columns.iter().map(|name| quote_ident(name)).collect();
    quoted.join(", ")
}
