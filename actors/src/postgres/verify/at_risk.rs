//! Finds the captured tables whose rows can differ on a replica although every change was applied.

use pgcapture_engine::{apply::verify::at_risk::AtRiskTable, dump::TableName};
use pgcapture_values::oid::FIRST_NORMAL;

use crate::postgres::{
    Config, Connection, PgError, Replication,
    catalog::{PARTS, publication_tables},
    ddl::ddl_capture,
};

/// Lists the tables of `publication` that are at risk. `has_all_tables` is false for a replica with its own table patterns,
/// which replays no DDL.
///
/// # Errors
///
/// Fails if the source cannot be queried.
pub async fn at_risk_tables(
    source: &Config,
    publication: &str,
    has_all_tables: bool,
) -> Result<Vec<AtRiskTable>, PgError> {
    let config = source.clone().with_application_name("pgcapture/row-check");
    let mut source = Box::pin(Connection::connect(&config, Replication::Off)).await?;
    // Listing a publication can lock its tables. In a deadlock with a migration, this session must fail first.
    source.batch_execute("SET lock_timeout = '500ms'").await?;
    let capture = ddl_capture(&mut source, publication).await?;
    let replays_ddl = has_all_tables && capture.has_functions && capture.is_published;
    let sql = at_risk_sql(source.server_version());
    let rows = source.query(&sql, &[&publication, &replays_ddl]).await?;
    let tables = rows.iter().map(|row| {
        Ok(AtRiskTable {
            name: TableName {
                schema: row.get("schemaname")?,
                table: row.get("tablename")?,
            },
            bytes: row.get("bytes")?,
        })
    });
    tables.collect()
}

/// `$1` is the publication, and `$2` is whether the replica replays DDL. A size is that of the last VACUUM or ANALYZE,
/// because measuring a table locks it. A table is at risk for one of these reasons:
///
/// - The replica computes a stored generated column itself.
/// - A value of `regclass` or a similar type arrives as an OID, and one of `xml` without its declaration.
/// - The text of a `money` value inside another type depends on the locale.
/// - Some multibyte encodings have several codes for one Unicode character.
/// - Only DDL capture notices the `TRUNCATE` of a partition.
fn at_risk_sql(version: u32) -> String {
    let published = publication_tables(version, "$1::name");
    format!(
        "WITH RECURSIVE published AS MATERIALIZED (SELECT c.oid, c.relkind, schemaname, tablename FROM {published} p \
          JOIN pg_namespace n ON nspname = schemaname JOIN pg_class c ON relname = tablename AND relnamespace = n.oid \
          WHERE schemaname <> 'pgcapture'), \
         columns AS (SELECT attrelid, atttypid, attgenerated FROM pg_attribute \
          WHERE attrelid IN (SELECT oid FROM published) AND attnum > 0 AND NOT attisdropped), \
         parts (whole, part) AS (SELECT atttypid, atttypid FROM columns \
          UNION SELECT whole, x.oid FROM parts JOIN pg_type t ON t.oid = part, LATERAL ({PARTS}) x (oid)), \
         at_risk AS (SELECT * FROM published WHERE relkind = 'p' AND NOT $2 \
          OR getdatabaseencoding() <> 'UTF8' AND pg_encoding_max_length(pg_char_to_encoding(getdatabaseencoding())) > 1 \
          OR oid IN (SELECT attrelid FROM columns WHERE attgenerated = 's' OR atttypid IN (\
           SELECT whole FROM parts JOIN pg_type ON oid = part \
           WHERE oid < {FIRST_NORMAL} AND (typname ~ '^(reg|xml$)' OR typname = 'money' AND whole <> part)))), \
         heaps (root, heap) AS (SELECT oid, oid FROM at_risk UNION ALL SELECT root, inhrelid FROM heaps \
          JOIN pg_inherits ON inhparent = heap JOIN pg_class c ON c.oid = inhrelid AND relispartition) \
         SELECT schemaname, tablename, \
          sum(greatest(h.relpages, 0)::int8 + greatest(toast.relpages, 0))::int8 * current_setting('block_size')::int8 AS bytes \
         FROM at_risk JOIN heaps ON root = at_risk.oid JOIN pg_class h ON h.oid = heap \
         LEFT JOIN pg_class toast ON toast.oid = h.reltoastrelid GROUP BY 1, 2 ORDER BY 1, 2"
    )
}
