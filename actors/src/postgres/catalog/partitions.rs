//! Reads the catalog entries that pgoutput caches but fails to invalidate, for
//! [`pgcapture_engine::decode::partition_watch`] and the cache guard, and finds the partitions that were attached with rows.
//!
//! A query with a timeout is a simple query, because it is sent together with its `SET LOCAL`.

use std::collections::BTreeSet;

use pgcapture_engine::{
    decode::{
        cache_guard::{PARTITIONS_FIXED_SINCE, SCHEMAS_FIXED_SINCE, Suspect},
        partition_watch::{Entries, Entry, Kind},
    },
    lsn::Lsn,
};

use super::slots::current_slot;
use super::spares::with_spares;
use crate::postgres::{Connection, PgError, Row, quote_literal, row::only};

/// Timeout for queries that lock or read an application's table.
const PROBE_TIMEOUT_SQL: &str = "SET LOCAL statement_timeout = '1s'";

const MEMBER_SCHEMAS: &str =
    "SELECT pnnspid FROM pg_publication_namespace JOIN source ON pnpubid = publication";

/// Selects partitioned tables. A rename or schema move rewrites the catalog row of the table's row
/// type. The catalog row of a system column is never rewritten. This query comes first in the union,
/// so it names the columns.
const ROOTS: &str = "\
    SELECT 'root' AS kind, c.oid, format('%I.%I', nspname, relname) AS name, \
      format('%s.%I %s', n.oid, relname, relreplident) AS state, t.xmin::text AS version, \
      pubviaroot AND (puballtables OR c.oid IN (TABLE members)) OR n.oid IN (TABLE member_schemas) AS is_published, \
      age(t.xmin) BETWEEN 0 AND slot_age AND NOT t.xmin = created.xmin AS is_recent, \
      false AS was_attached, NULL AS attach_xid, NULL AS attach_command \
    FROM source, pg_class c JOIN pg_namespace n ON n.oid = relnamespace JOIN pg_type t ON t.oid = reltype \
    JOIN pg_attribute created ON attrelid = c.oid AND attnum = -1 \
    WHERE relkind = 'p' AND relpersistence <> 't'";

/// Selects schemas with published tables. A schema was altered if its catalog row was written after
/// the slot's position but it contains an older table.
const SCHEMAS: &str = "\
    SELECT 'schema', n.oid, 'schema ' || quote_ident(nspname), nspname::text, '', true, \
      age(n.xmin) BETWEEN 0 AND slot_age AND oldest > slot_age, false, NULL, NULL \
    FROM source, pg_namespace n JOIN (\
      SELECT relnamespace, max(age(c.xmin)) AS oldest FROM source, pg_class c \
      WHERE relkind IN ('r', 'p') AND relpersistence = 'p' AND c.oid >= 16384 \
        AND (puballtables OR relispartition OR c.oid IN (TABLE members) OR relnamespace IN (TABLE member_schemas)) \
      GROUP BY 1\
    ) tables ON relnamespace = n.oid";

/// Selects one row for each level above a partition. `ATTACH PARTITION` rewrites the catalog rows of all
/// columns. A table that still has a column row from its creating command was therefore created as a partition.
const LINKS: &str = "\
    WITH RECURSIVE links AS (\
      SELECT inhrelid AS leaf, inhrelid AS child, inhparent AS parent, h.xmin AS link_xmin, h.cmin AS link_cmin \
      FROM pg_inherits h JOIN pg_class c ON c.oid = inhrelid WHERE relispartition AND relkind = 'r' \
      UNION ALL SELECT leaf, inhrelid, inhparent, h.xmin, h.cmin FROM links JOIN pg_inherits h ON inhrelid = parent) \
    SELECT links.*, created.xmin AS created_xmin, age(link_xmin) <= age(created.xmin) AND NOT EXISTS (\
      SELECT FROM pg_attribute s JOIN pg_attribute a ON a.attrelid = child AND a.attnum > 0 \
      WHERE s.attrelid = child AND s.attnum = -1 AND a.xmin = s.xmin AND a.cmin = s.cmin) AS is_attach \
    FROM links JOIN pg_attribute created ON attrelid = leaf AND attnum = -1";

/// Selects partitions. `links` is [`LINKS`].
const PARTITIONS: &str = "\
    SELECT 'partition', leaf, (SELECT format('%s.%I', relnamespace::regnamespace, relname) FROM pg_class WHERE oid = leaf), \
      string_agg(parent::text, ' ' ORDER BY parent), string_agg(link_xmin::text, ' ' ORDER BY parent), \
      bool_or(puballtables AND pubviaroot OR parent IN (TABLE members)), \
      bool_or(is_attach AND age(link_xmin) BETWEEN 0 AND slot_age), bool_or(is_attach), \
      min(link_xmin::text) FILTER (WHERE is_attach AND link_xmin = created_xmin), \
      min(link_cmin::text::int8) FILTER (WHERE is_attach AND link_xmin = created_xmin)::text \
    FROM source, links GROUP BY leaf";

/// Returns the catalog entries, and an LSN that is after every change they reflect.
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
        "WITH source AS (SELECT p.oid AS publication, puballtables, pubviaroot, age(catalog_xmin) AS slot_age \
           FROM pg_publication p, {} WHERE pubname = {} AND plugin = 'pgoutput'), \
         members AS (SELECT prrelid FROM pg_publication_rel WHERE prpubid IN ({})), \
         member_schemas AS ({member_schemas}), links AS ({LINKS}) {queries}; \
         SELECT pg_current_wal_flush_lsn()",
        current_slot(slot),
        quote_literal(publication),
        with_spares(&quote_literal(publication)),
    );
    let mut rows = connection.simple_query(&sql).await?;
    let end = only(Vec::from_iter(rows.pop()))?.value()?;
    let entries: Result<Entries, PgError> = rows.iter().map(entry).collect();
    Ok((entries?, end))
}

fn entry(row: &Row) -> Result<((Kind, u32), Entry), PgError> {
    let kind = match row.get::<String>("kind")?.as_str() {
        "root" => Kind::Root,
        "schema" => Kind::Schema,
        _ => Kind::Partition,
    };
    let attach_xid: Option<u32> = row.get("attach_xid")?;
    let attach_command: Option<u32> = row.get("attach_command")?;
    let entry = Entry {
        name: row.get("name")?,
        state: row.get("state")?,
        version: row.get("version")?,
        is_published: row.get("is_published")?,
        // NULL if the slot has no `catalog_xmin`.
        is_recent: row.get::<Option<bool>>("is_recent")?.unwrap_or_default(),
        was_attached: row.get("was_attached")?,
        attached_by_creator: attach_xid.zip(attach_command),
    };
    Ok(((kind, row.get("oid")?), entry))
}

/// A suspect whose description in pgoutput's cache may be outdated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AlteredTable {
    /// The name that pgoutput sent and the current name, if they differ.
    pub renamed: Option<(String, String)>,
}

/// Returns the suspects whose schema, or a partitioned table at or above them, may have been altered after the slot's
/// position. That includes the suspects that no longer exist. This locks no table of the application.
pub async fn altered_suspects(
    connection: &mut Connection,
    slot: &str,
    suspects: &[Suspect],
) -> Result<Vec<AlteredTable>, PgError> {
    let sql = format!(
        "SELECT s.nspname || '.' || s.relname AS sent, n.nspname || '.' || c.relname AS current \
         FROM (SELECT age(catalog_xmin) AS slot_age FROM {}) slot, \
           ROWS FROM (unnest($1::oid[]), unnest($2::text[]), unnest($3::text[])) s (id, nspname, relname) \
         LEFT JOIN pg_class c ON c.oid = s.id LEFT JOIN pg_namespace n ON n.oid = c.relnamespace \
         WHERE c.oid IS NULL OR s.nspname <> 'pgcapture' AND NOT EXISTS (\
           SELECT FROM pg_namespace WHERE nspname = s.nspname::name AND age(xmin) NOT BETWEEN 0 AND slot_age) \
         OR EXISTS (SELECT FROM pg_class root WHERE relkind = 'p' \
           AND root.oid = ANY (ARRAY(SELECT relid::oid FROM pg_partition_ancestors(c.oid))) \
           AND (age(root.xmin) BETWEEN 0 AND slot_age OR EXISTS (\
             SELECT FROM pg_index i WHERE indrelid = root.oid AND age(i.xmin) BETWEEN 0 AND slot_age)))",
        current_slot(slot)
    );
    let oids = Vec::from_iter(suspects.iter().map(|it| it.oid));
    let schemas = Vec::from_iter(suspects.iter().map(|it| it.schema.clone()));
    let names = Vec::from_iter(suspects.iter().map(|it| it.name.clone()));
    let rows = connection.query(&sql, &[&oids, &schemas, &names]).await?;
    let altered = |row: &Row| {
        let (sent, current): (String, Option<String>) = (row.get("sent")?, row.get("current")?);
        let renamed = current.filter(|it| *it != sent).map(|it| (sent, it));
        Ok(AlteredTable { renamed })
    };
    rows.iter().map(altered).collect()
}

/// Returns the IDs of the open transactions that may have written to some tables or their partitions.
pub async fn open_writers(
    connection: &mut Connection,
    tables: &[u32],
) -> Result<BTreeSet<u32>, PgError> {
    let sql = format!(
        "WITH locks AS (TABLE pg_locks) SELECT transactionid::text::oid FROM locks \
         WHERE mode = 'ExclusiveLock' AND transactionid IS NOT NULL AND virtualtransaction IN (\
           SELECT virtualtransaction FROM locks WHERE mode = 'RowExclusiveLock' AND granted AND relation IN ({}) \
           AND database = (SELECT oid FROM pg_database WHERE datname = current_database()))",
        with_partitions("SELECT unnest($1::oid[])")
    );
    let xids: Vec<u32> = connection.query_column(&sql, &[&tables]).await?;
    Ok(BTreeSet::from_iter(xids))
}

/// Returns a query for the OIDs that `tables` selects, and those of their partitions. Unlike `pg_partition_tree`, it takes no
/// lock, and so cannot deadlock with a migration.
pub(in crate::postgres) fn with_partitions(tables: &str) -> String {
    format!(
        "WITH RECURSIVE tree (id) AS (({tables}) UNION SELECT inhrelid FROM tree JOIN pg_inherits ON inhparent = id \
         JOIN pg_class child ON child.oid = inhrelid WHERE child.relispartition AND NOT inhdetachpending) TABLE tree"
    )
}

/// Returns those of `partitions` that were attached at some level, instead of being created as partitions.
pub async fn attached_partitions(
    connection: &mut Connection,
    partitions: &[u32],
) -> Result<Vec<u32>, PgError> {
    let sql =
        format!("SELECT DISTINCT leaf FROM ({LINKS}) links WHERE is_attach AND leaf = ANY ($1)");
    connection.query_column(&sql, &[&partitions]).await
}

/// Returns whether a table or one of its partitions has had rows.
///
/// # Errors
///
/// [`PgError::Server`] if the table is locked for more than a second.
pub async fn has_had_rows(connection: &mut Connection, table: u32) -> Result<bool, PgError> {
    let tree = with_partitions(&format!("SELECT {table}::oid"));
    let sql = format!(
        "{PROBE_TIMEOUT_SQL}; SELECT EXISTS (SELECT FROM ({tree}) tree WHERE pg_relation_size(id) > 0)"
    );
    only(connection.simple_query(&sql).await?)?.value()
}

/// Returns whether transaction `xid` wrote rows to a table both before and after its command number
/// `command`. `table` must already be quoted for SQL.
///
/// # Errors
///
/// [`PgError::Server`] if the role may not read the table, or if reading takes more than a second.
pub async fn has_rows_around(
    connection: &mut Connection,
    table: &str,
    xid: u32,
    command: u32,
) -> Result<bool, PgError> {
    let rows = format!("SELECT FROM ONLY {table} WHERE xmin = '{xid}'::xid AND cmin::text::int8");
    // With row security off, a policy causes an error and none of its code runs.
    let sql = format!(
        "{PROBE_TIMEOUT_SQL}; SET LOCAL row_security = off; SELECT EXISTS ({rows} < {command}) AND EXISTS ({rows} > {command})"
    );
    only(connection.simple_query(&sql).await?)?.value()
}
