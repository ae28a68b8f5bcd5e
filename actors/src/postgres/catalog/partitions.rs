//! Reads the catalog entries that pgoutput caches without noticing their change, for [`pgcapture_engine::partition_watch`].

use pgcapture_engine::{
    cache_guard::{PARTITIONS_FIXED_SINCE, SCHEMAS_FIXED_SINCE},
    lsn::Lsn,
    partition_watch::{Entries, Entry, Kind},
};

use crate::postgres::{
    Connection, PgError, quote_literal,
    row::{first_flag, first_parsed, flag, owned, parsed, text},
};

/// Limits a query that locks or reads an application's table.
const PROBE_LIMIT: &str = "SET LOCAL statement_timeout = '1s'";

const MEMBER_SCHEMAS: &str =
    "SELECT pnnspid FROM pg_publication_namespace JOIN source ON pnpubid = publication";

/// Partitioned tables. A rename or a move rewrites the row type's catalog row; nothing rewrites a system column's.
const ROOTS: &str = "\
    SELECT 'root', c.oid, format('%I.%I', nspname, relname), format('%s.%I %s', n.oid, relname, relreplident), \
      t.xmin::text, pubviaroot AND (puballtables OR c.oid IN (TABLE members)) OR n.oid IN (TABLE member_schemas), \
      age(t.xmin) BETWEEN 0 AND slot_age AND NOT t.xmin = created.xmin, false, NULL, NULL \
    FROM source, pg_class c JOIN pg_namespace n ON n.oid = relnamespace JOIN pg_type t ON t.oid = reltype \
    JOIN pg_attribute created ON attrelid = c.oid AND attnum = -1 \
    WHERE relkind = 'p' AND relpersistence <> 't'";

/// Schemas with published tables. One that was written after the slot's position but has an older table was altered.
const SCHEMAS: &str = "\
    SELECT 'schema', n.oid, 'schema ' || quote_ident(nspname), nspname::text, '', true, \
      age(n.xmin) BETWEEN 0 AND slot_age AND oldest > slot_age, false, NULL, NULL \
    FROM source, pg_namespace n JOIN (\
      SELECT relnamespace, max(age(c.xmin)) AS oldest FROM source, pg_class c \
      WHERE relkind IN ('r', 'p') AND relpersistence = 'p' AND c.oid >= 16384 \
        AND (puballtables OR relispartition OR c.oid IN (TABLE members) OR relnamespace IN (TABLE member_schemas)) \
      GROUP BY 1\
    ) tables ON relnamespace = n.oid";

/// Partitions, each with one row of `links` for every level above it. `ATTACH PARTITION` rewrites the rows of all
/// columns, so a table that still has a column from the command that created it was created as a partition.
const PARTITIONS: &str = "\
    SELECT 'partition', leaf, (SELECT format('%s.%I', relnamespace::regnamespace, relname) FROM pg_class WHERE oid = leaf), \
      string_agg(parent::text, ' ' ORDER BY parent), string_agg(link_xmin::text, ' ' ORDER BY parent), \
      bool_or(puballtables AND pubviaroot OR parent IN (TABLE members)), \
      bool_or(is_attach AND age(link_xmin) BETWEEN 0 AND slot_age), bool_or(is_attach), \
      min(link_xmin::text) FILTER (WHERE is_attach AND link_xmin = created_xmin), \
      min(link_cmin::text::int8) FILTER (WHERE is_attach AND link_xmin = created_xmin)::text \
    FROM source, (\
      WITH RECURSIVE links AS (\
        SELECT inhrelid AS leaf, inhrelid AS child, inhparent AS parent, h.xmin AS link_xmin, h.cmin AS link_cmin \
        FROM pg_inherits h JOIN pg_class c ON c.oid = inhrelid WHERE relispartition AND relkind = 'r' \
        UNION ALL SELECT leaf, inhrelid, inhparent, h.xmin, h.cmin FROM links JOIN pg_inherits h ON inhrelid = parent) \
      SELECT links.*, created.xmin AS created_xmin, age(link_xmin) <= age(created.xmin) AND NOT EXISTS (\
        SELECT FROM pg_attribute s JOIN pg_attribute a ON a.attrelid = child AND a.attnum > 0 \
        WHERE s.attrelid = child AND s.attnum = -1 AND a.xmin = s.xmin AND a.cmin = s.cmin) AS is_attach \
      FROM links JOIN pg_attribute created ON attrelid = leaf AND attnum = -1\
    ) links GROUP BY leaf";

/// Returns the entries, and a position that every change in them precedes.
///
/// # Errors
///
/// A lost connection.
pub async fn cached_entries(
    connection: &mut Connection,
    slot: &str,
    publication: &str,
) -> Result<(Entries, Lsn), PgError> {
    let (member_schemas, queries): (_, &[_]) = match connection.server_version() {
        ..PARTITIONS_FIXED_SINCE => ("SELECT 0::oid", &[ROOTS, SCHEMAS, PARTITIONS]),
        PARTITIONS_FIXED_SINCE..SCHEMAS_FIXED_SINCE => (MEMBER_SCHEMAS, &[ROOTS, SCHEMAS]),
        SCHEMAS_FIXED_SINCE.. => (MEMBER_SCHEMAS, &[ROOTS]),
    };
    let queries = queries.join(" UNION ALL ");
    let sql = format!(
        "SET LOCAL jit = off; \
         WITH source AS (SELECT p.oid AS publication, puballtables, pubviaroot, age(catalog_xmin) AS slot_age \
           FROM pg_publication p, pg_replication_slots WHERE pubname = {} AND slot_name = {} AND plugin = 'pgoutput'), \
         members AS (SELECT prrelid FROM pg_publication_rel JOIN source ON prpubid = publication), \
         member_schemas AS ({member_schemas}) {queries}; \
         SELECT pg_current_wal_flush_lsn()",
        quote_literal(publication),
        quote_literal(slot),
    );
    let mut rows = connection.query(&sql).await?;
    let end = first_parsed(rows.pop().as_slice(), 0).unwrap_or_default();
    let entries = rows.iter().map(|row| {
        let kind = match text(row, 0) {
            Some("root") => Kind::Root,
            Some("schema") => Kind::Schema,
            _ => Kind::Partition,
        };
        let entry = Entry {
            name: owned(row, 2),
            state: owned(row, 3),
            version: owned(row, 4),
            is_published: flag(row, 5),
            is_recent: flag(row, 6),
            was_attached: flag(row, 7),
            attached_by_creator: parsed(row, 8).zip(parsed(row, 9)),
        };
        ((kind, parsed(row, 1).unwrap_or_default()), entry)
    });
    Ok((entries.collect(), end))
}

/// Tells whether a table exists and has had rows.
///
/// # Errors
///
/// [`PgError::Server`] when the table is locked for more than a second.
pub async fn has_had_rows(connection: &mut Connection, table: u32) -> Result<bool, PgError> {
    let sql = format!("{PROBE_LIMIT}; SELECT pg_relation_size({table}::oid) > 0");
    Ok(first_flag(&connection.query(&sql).await?, 0))
}

/// Tells whether a table has rows that a transaction wrote before one of its commands, and rows that it wrote after it.
/// `table` is quoted for SQL.
///
/// # Errors
///
/// [`PgError::Server`] when the role may not read the table, or reading it takes more than a second.
pub async fn has_rows_around(
    connection: &mut Connection,
    table: &str,
    (xid, command): (u32, u32),
) -> Result<bool, PgError> {
    let rows = format!("SELECT FROM ONLY {table} WHERE xmin = '{xid}'::xid AND cmin::text::int8");
    // With row security off, a policy causes an error and none of its code runs.
    let sql = format!(
        "{PROBE_LIMIT}; SET LOCAL row_security = off; SELECT EXISTS ({rows} < {command}) AND EXISTS ({rows} > {command})"
    );
    Ok(first_flag(&connection.query(&sql).await?, 0))
}
