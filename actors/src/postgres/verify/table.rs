//! What is compared of a table, and how its rows are hashed.
//!
//! A table is what the publication names, with the columns and rows that are published: partitions may be cut
//! differently on the replica. Rows are hashed as text, since binary forms hold OIDs of their own database.

use std::collections::BTreeSet;

use pgcapture_engine::{
    apply::guard::Guard, coverage::sql_name, dump::TableName, verify::RANGE_BITS,
};

use crate::postgres::{
    catalog::is_key,
    quote_ident, quote_literal,
    row::{Row, flag, owned, parsed, text},
};

/// First version with row filters and column lists.
const FILTERS_SINCE: u32 = 150_000;

/// Characters of a key that are shown.
const KEY_CHARS_MAX: u32 = 200;

/// Where two servers answer this alike, [`Hash::Native`] means the same on both.
pub(super) const HASH_PROBE: &str = "SELECT current_setting('server_encoding'), \
     hashtextextended('the same on both sides?' COLLATE \"C\", 0)";

/// A hash function of 64 bits.
#[derive(Clone, Copy, Debug)]
pub(super) enum Hash {
    /// That of hash partitioning: fast, and bound to encoding and byte order.
    Native,
    /// SHA-256 of UTF-8. Not MD5, which servers in FIPS mode refuse.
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
pub(crate) struct Table {
    pub(crate) name: TableName,
    /// Its size by the last VACUUM or ANALYZE.
    pub(crate) bytes: u64,
    oid: u32,
    /// Without generated ones, which the replica computes.
    pub(super) columns: Vec<String>,
    /// The replica identity; all columns where there is none.
    key: Vec<String>,
    pub(super) row_filter: Option<String>,
}

impl Table {
    /// Asks for what [`Self::all`] reads: a row for each column.
    pub(super) fn all_sql(version: u32, publication: &str) -> String {
        let (filter, listed) = match version >= FILTERS_SINCE {
            true => ("p.rowfilter", "AND a.attname = ANY (p.attnames)"),
            false => ("NULL", ""),
        };
        format!(
            "WITH p AS MATERIALIZED (SELECT * FROM pg_publication_tables \
               WHERE pubname = {} AND schemaname <> 'pgcapture') \
             SELECT c.oid, p.schemaname, p.tablename, \
             greatest(c.relpages, 1) * current_setting('block_size')::int8, {filter}, \
             a.attname, a.attgenerated = '' {listed}, {} \
             FROM p JOIN pg_namespace n ON n.nspname = p.schemaname \
             JOIN pg_class c ON c.relname = p.tablename AND c.relnamespace = n.oid \
             LEFT JOIN pg_attribute a ON a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped \
             WHERE c.relkind IN ('r', 'p') ORDER BY 2, 3, a.attnum",
            quote_literal(publication),
            is_key("c.relreplident")
        )
    }

    pub(super) fn all(rows: &[Row]) -> Vec<Self> {
        let tables = rows.chunk_by(|one, next| text(one, 0) == text(next, 0));
        tables.filter_map(Self::of).collect()
    }

    fn of(rows: &[Row]) -> Option<Self> {
        let names = |which| -> Vec<String> {
            let chosen = rows.iter().filter(|row| flag(row, which));
            chosen.map(|row| owned(row, 5)).collect()
        };
        let (first, columns, key) = (rows.first()?, names(6), names(7));
        let has_key = !key.is_empty() && key.iter().all(|name| columns.contains(name));
        Some(Self {
            name: TableName {
                schema: owned(first, 1),
                table: owned(first, 2),
            },
            bytes: parsed(first, 3).unwrap_or_default(),
            oid: parsed(first, 0).unwrap_or_default(),
            key: if has_key { key } else { columns.clone() },
            columns,
            row_filter: text(first, 4).map(str::to_owned),
        })
    }

    /// Tells whether it is the same table at another time: renamed, or made again.
    pub(crate) fn is(&self, other: &Self) -> bool {
        self.oid == other.oid || self.name == other.name
    }

    /// Says a key as PostgreSQL does: `(id)=(7)`.
    pub(super) fn key_text(&self, values: &str) -> String {
        let names = self.key.join(",");
        let names: String = names.chars().take(KEY_CHARS_MAX as usize).collect();
        format!("({names})={values}")
    }

    /// Asks for what [`Relation::of`] reads.
    pub(super) fn relation_sql(&self) -> String {
        format!(
            "SELECT c.oid, c.relkind = 'p', a.attname, a.attgenerated = '' FROM pg_class c \
             JOIN pg_namespace n ON n.oid = c.relnamespace \
             LEFT JOIN pg_attribute a ON a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped \
             WHERE n.nspname = {} AND c.relname = {} AND c.relkind IN ('r', 'p')",
            quote_literal(&self.name.schema),
            quote_literal(&self.name.table)
        )
    }
}

/// A table as one side has it in its snapshot.
#[derive(Debug)]
pub(super) struct Relation<'a> {
    table: &'a Table,
    hash: Hash,
    oid: u32,
    /// What stands behind `FROM`.
    pub(super) from: String,
    filter: &'a str,
    only: &'static str,
    /// Set if statements on the table run as its owner. Even planning a query can run the owner's code.
    pub(super) guard: Option<Guard>,
    /// Those that can be written.
    pub(super) columns: Vec<String>,
}

impl<'a> Relation<'a> {
    /// `None` when the side has no such table.
    pub(super) fn of(
        table: &'a Table,
        hash: Hash,
        filter: Option<&'a str>,
        rows: &[Row],
    ) -> Option<Self> {
        let first = rows.first()?;
        // Children by inheritance are published, and compared, by themselves.
        let only = if flag(first, 1) { "" } else { "ONLY " };
        let written = rows.iter().filter(|row| flag(row, 3));
        Some(Self {
            table,
            hash,
            oid: parsed(first, 0)?,
            from: format!("{only}{}", sql_name(&table.name)),
            filter: filter.unwrap_or("true"),
            only,
            guard: None,
            columns: written.map(|row| owned(row, 2)).collect(),
        })
    }

    /// Has later statements run as the table's owner.
    pub(super) fn set_guard(&mut self, guard: Guard) {
        self.from = format!("{}{}", self.only, guard.relation);
        self.guard = Some(guard);
    }

    /// Returns the SQL that runs a statement without a result as the right role.
    pub(super) fn run_sql(&self, statement: String) -> String {
        match &self.guard {
            Some(guard) => guard.run_sql(&statement),
            None => statement,
        }
    }

    /// Locks it, and asks whether name, columns, partitions and files are still those of the snapshot: TRUNCATE and
    /// ALTER TABLE show in older snapshots too. Catalog tables answer for the snapshot, functions for now.
    pub(super) fn lock_sql(&self) -> String {
        let Self { oid, from, .. } = self;
        format!(
            "LOCK TABLE {from} IN ACCESS SHARE MODE; \
             WITH RECURSIVE tree (oid) AS (SELECT {oid}::oid UNION SELECT i.inhrelid FROM tree t \
               JOIN pg_inherits i ON i.inhparent = t.oid \
               JOIN pg_class c ON c.oid = i.inhrelid AND c.relispartition) \
             SELECT to_regclass({})::oid = {oid}::oid \
             AND ARRAY(SELECT oid FROM tree ORDER BY 1) = ARRAY(SELECT {oid}::oid \
               UNION SELECT relid::oid FROM pg_partition_tree({oid}::oid) ORDER BY 1) \
             AND NOT EXISTS (SELECT FROM tree JOIN pg_class c USING (oid) WHERE c.relkind = 'r' \
               AND c.relfilenode IS DISTINCT FROM pg_relation_filenode(c.oid)) \
             AND NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = {oid}::oid AND attnum > 0 \
               AND NOT attisdropped AND attname::text IS DISTINCT FROM \
               (pg_identify_object_as_address('pg_class'::regclass, {oid}::oid, attnum)).object_names[3])",
            quote_literal(&sql_name(&self.table.name))
        )
    }

    fn range(&self) -> String {
        format!("({} >> {})", self.hash.of(&self.table.key), 64 - RANGE_BITS)
    }

    /// Asks for range, row count and sum of row hashes.
    pub(super) fn checksums_sql(&self) -> String {
        let (range, row) = (self.range(), self.hash.of(&self.table.columns));
        let Self { from, filter, .. } = self;
        let query =
            format!("SELECT {range}, count(*), sum({row}) FROM {from} WHERE {filter} GROUP BY 1");
        if self.guard.is_none() {
            return query;
        }
        let declare = self.run_sql(format!("DECLARE pgcapture_sums CURSOR FOR {query}"));
        format!("{declare}; FETCH ALL FROM pgcapture_sums; CLOSE pgcapture_sums")
    }

    /// Asks for hashes, address and key of every row in some ranges, sorted by the hashes.
    pub(super) fn rows_sql(&self, ranges: &BTreeSet<i64>) -> String {
        let Table { key, columns, .. } = self.table;
        let ranges: Vec<_> = ranges.iter().map(i64::to_string).collect();
        format!(
            "SELECT {}, {}, tableoid, ctid, left(ROW({})::text, {KEY_CHARS_MAX}) FROM {} \
             WHERE ({}) AND {} = ANY ('{{{}}}'::int8[]) ORDER BY 1, 2",
            self.hash.of(key),
            self.hash.of(columns),
            list(key),
            self.from,
            self.filter,
            self.range(),
            ranges.join(",")
        )
    }
}

/// Quotes and joins names of columns.
pub(super) fn list(columns: &[String]) -> String {
    let quoted: Vec<_> = columns.iter().map(|name| quote_ident(name)).collect();
    quoted.join(", ")
}
