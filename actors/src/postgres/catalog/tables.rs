//! Reads the tables and publications of a database, for [`pgcapture_engine::tables::coverage`] to evaluate.
//!
//! Thousands of tables may be polled every few seconds, so they are compared only when their
//! fingerprint changes.

use std::collections::HashMap;

use pgcapture_engine::{
    dump::TableName,
    lsn::Lsn,
    tables::coverage::{Generated, Identity, IdentitySetting, Key, Publication, Table, TableKind},
};

use crate::postgres::{
    Connection, PgError, quote_literal,
    row::{Row, flag, owned, parsed, text},
};

/// First version whose publications support schemas, row filters and column lists.
const SCHEMAS_SINCE: u32 = 150_000;
/// First version that publishes generated columns on request.
const GENERATED_SINCE: u32 = 180_000;
/// First version that can exclude tables from FOR ALL TABLES.
const EXCEPT_SINCE: u32 = 190_000;
/// First version that rejects UPDATE and DELETE if the replica identity contains an unpublished
/// generated column.
const GENERATED_CHECKED_SINCE: u32 = 180_000;

/// Selects all tables except temporary and system tables. Keys are the unique indexes that
/// PostgreSQL accepts as a replica identity: valid, not deferrable, not partial and without
/// expressions.
///
/// Details are fetched with a lateral lookup per table. When the catalog lacks statistics, as after
/// many tables were created, plain joins scan the whole catalog for each table.
const TABLES: &str = "\
    SELECT 'relation', c.oid, n.nspname, c.relname, c.relkind, c.relpersistence, h.inhparent, \
      c.relreplident, k.main, k.chosen, k.spare, m.kind, \
      CASE WHEN NOT pg_has_role(c.relowner, 'USAGE') THEN pg_get_userbyid(c.relowner) END \
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
    LEFT JOIN LATERAL (\
      SELECT inhparent FROM pg_inherits WHERE inhrelid = c.oid AND c.relispartition LIMIT 1) h ON true \
    CROSS JOIN LATERAL (\
      SELECT bool_or(NOT generated) FILTER (WHERE indisprimary) AS main, \
        bool_or(NOT generated) FILTER (WHERE indisreplident) AS chosen, \
        min(relname) FILTER (WHERE filled AND NOT generated) AS spare \
      FROM (\
        SELECT i.indisprimary, i.indisreplident, x.relname, \
          bool_or(a.attgenerated <> '') AS generated, bool_and(a.attnotnull) AS filled \
        FROM pg_index i JOIN pg_class x ON x.oid = i.indexrelid \
        JOIN pg_attribute a ON a.attrelid = i.indrelid \
          AND a.attnum = ANY ((i.indkey::int2[])[0:i.indnkeyatts - 1]) \
        WHERE i.indrelid = c.oid AND i.indisunique AND i.indimmediate AND i.indisvalid \
          AND i.indpred IS NULL AND i.indexprs IS NULL GROUP BY 1, 2, 3) keys) k \
    CROSS JOIN LATERAL (\
      SELECT max(attgenerated) AS kind FROM pg_attribute \
      WHERE attrelid = c.oid AND attgenerated <> '' AND NOT attisdropped) m \
    WHERE c.relkind IN ('r', 'p', 'f') AND c.relpersistence <> 't' AND c.oid >= 16384 \
      AND n.nspname NOT IN ('pg_catalog', 'information_schema') ORDER BY 3, 4";

/// The catalogs that determine which tables are captured. Temporary tables are excluded because
/// they change constantly and are never captured.
const CATALOGS: [&str; 8] = [
    "pg_class WHERE relkind IN ('r', 'p', 'f') AND relpersistence <> 't'",
    "pg_constraint WHERE contype = 'p' AND connamespace NOT IN \
     (SELECT oid FROM pg_namespace WHERE nspname LIKE 'pg\\_temp\\_%')",
    "pg_namespace WHERE nspname NOT LIKE 'pg\\_%'",
    "pg_inherits",
    "pg_publication",
    "pg_publication_rel",
    "pg_publication_namespace",
    "pg_event_trigger",
];

/// Returns a publication, or `None` if it does not exist. Poll this while a slot is being read: a
/// publication that is missing or has a new `oid` means a gap (PGC-S33).
pub async fn publication(
    connection: &mut Connection,
    name: &str,
) -> Result<Option<Publication>, PgError> {
    let sql = query(connection.server_version(), name);
    Ok(read(&connection.query(&sql).await?))
}

/// Returns the queries that [`read`] parses: one row for the publication, and one for each table or
/// schema that it names.
fn query(version: u32, name: &str) -> String {
    let name = quote_literal(name);
    let generated = if version >= GENERATED_SINCE {
        "p.pubgencols <> 'n'"
    } else {
        "false"
    };
    let excepted = if version >= EXCEPT_SINCE {
        "r.prexcept"
    } else {
        "false"
    };
    let schemas = if version >= SCHEMAS_SINCE {
        format!(
            "; SELECT 'schema', s.nspname FROM pg_publication_namespace r \
             JOIN pg_publication p ON p.oid = r.pnpubid JOIN pg_namespace s ON s.oid = r.pnnspid \
             WHERE p.pubname = {name}"
        )
    } else {
        String::new()
    };
    format!(
        "SELECT 'publication', p.pubname, p.oid, p.puballtables, p.pubinsert, p.pubupdate, \
         p.pubdelete, p.pubtruncate, p.pubviaroot, {generated} \
         FROM pg_publication p WHERE p.pubname = {name}; \
         SELECT CASE WHEN {excepted} THEN 'except' ELSE 'table' END, r.prrelid \
         FROM pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid \
         WHERE p.pubname = {name}{schemas}"
    )
}

/// Parses the rows of [`query`] and ignores all others.
fn read(rows: &[Row]) -> Option<Publication> {
    let of_kind = |kind: &'static str| rows.iter().filter(move |row| text(row, 0) == Some(kind));
    let row = of_kind("publication").next()?;
    Some(Publication {
        name: owned(row, 1),
        oid: parsed(row, 2).unwrap_or_default(),
        all_tables: flag(row, 3),
        inserts: flag(row, 4),
        updates: flag(row, 5),
        deletes: flag(row, 6),
        truncates: flag(row, 7),
        via_root: flag(row, 8),
        generated: flag(row, 9),
        members: of_kind("table").filter_map(|row| parsed(row, 1)).collect(),
        excepted: of_kind("except").filter_map(|row| parsed(row, 1)).collect(),
        schemas: of_kind("schema").map(|row| owned(row, 1)).collect(),
    })
}

/// Returns a publication (`None` if it does not exist) and all tables in one round trip, for
/// [`pgcapture_engine::tables::coverage::evaluate`].
pub async fn published_tables(
    connection: &mut Connection,
    publication: &str,
) -> Result<(Option<Publication>, Vec<Table>), PgError> {
    let version = connection.server_version();
    let sql = format!("{}; {TABLES}", query(version, publication));
    let rows = connection.query(&sql).await?;
    let is_table = |row: &&Row| text(row, 0) == Some("relation");
    let tables = rows.iter().filter(is_table);
    let tables = tables.map(|row| table(row, version >= GENERATED_CHECKED_SINCE));
    Ok((read(&rows), tables.collect()))
}

/// Returns the user tables of a publication, under the names that consumers see.
pub async fn published_names(
    connection: &mut Connection,
    publication: &str,
) -> Result<Vec<TableName>, PgError> {
    let sql = format!(
        "SELECT schemaname, tablename FROM pg_catalog.pg_publication_tables \
         WHERE pubname = {} AND schemaname <> 'pgcapture'",
        quote_literal(publication)
    );
    let name = |row: &Row| TableName {
        schema: owned(row, 0),
        table: owned(row, 1),
    };
    Ok(connection.query(&sql).await?.iter().map(name).collect())
}

fn table(row: &Row, minds_generated: bool) -> Table {
    let kind = match text(row, 4) {
        Some("f") => TableKind::Foreign,
        Some("p") => TableKind::Partitioned,
        _ => TableKind::Ordinary,
    };
    // NULL means that the key does not exist. False means that it contains a generated column.
    let key = |column| match text(row, column) {
        None => Key::Missing,
        Some(_) if flag(row, column) || !minds_generated => Key::Usable,
        Some(_) => Key::Generated,
    };
    let identity = Identity {
        setting: match text(row, 7) {
            Some("f") => IdentitySetting::Full,
            Some("n") => IdentitySetting::Nothing,
            Some("i") => IdentitySetting::Chosen,
            _ => IdentitySetting::Primary,
        },
        primary: key(8),
        chosen: key(9),
        candidate_index: text(row, 10).map(str::to_owned),
        generated: match text(row, 11) {
            Some("v") if minds_generated => Generated::Virtual,
            Some(_) if minds_generated => Generated::Stored,
            _ => Generated::None,
        },
    };
    Table {
        oid: parsed(row, 1).unwrap_or_default(),
        name: TableName {
            schema: owned(row, 2),
            table: owned(row, 3),
        },
        kind,
        is_logged: text(row, 5) != Some("u"),
        parent: parsed(row, 6),
        identity,
        foreign_owner: text(row, 12).map(str::to_owned),
    }
}

/// Returns a fingerprint that changes whenever the database's tables or publications change.
///
/// A statement never updates a catalog row in place, so every changed row gets a newer `xmin`. The
/// row count and the sum of `xmin` therefore detect anything that was added, dropped or altered.
pub async fn tables_fingerprint(connection: &mut Connection) -> Result<String, PgError> {
    let has_schemas = connection.server_version() >= SCHEMAS_SINCE;
    let catalogs = CATALOGS.iter();
    let catalogs = catalogs.filter(|it| has_schemas || **it != "pg_publication_namespace");
    let sums = catalogs.map(|catalog| {
        format!("(SELECT concat(count(*), ':', sum(xmin::text::int8)) FROM {catalog})")
    });
    let sums: Vec<_> = sums.collect();
    let sql = format!("SELECT concat_ws(' ', {})", sums.join(", "));
    let rows = connection.query(&sql).await?;
    Ok(rows.first().map(|row| owned(row, 0)).unwrap_or_default())
}

/// Returns the OIDs of a publication's tables that have a row filter or a column list.
pub async fn filtered_tables(
    connection: &mut Connection,
    publication: &str,
) -> Result<Vec<u32>, PgError> {
    if connection.server_version() < SCHEMAS_SINCE {
        return Ok(Vec::new());
    }
    let sql = format!(
        "SELECT r.prrelid FROM pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid \
         WHERE p.pubname = {} AND (r.prqual IS NOT NULL OR r.prattrs IS NOT NULL)",
        quote_literal(publication)
    );
    let rows = connection.query(&sql).await?;
    let oids = rows.iter().filter_map(|row| text(row, 0)?.parse().ok());
    Ok(oids.collect())
}

/// Returns an expression that is true if column `a` is a key column of a relation with replica
/// identity `identity`. The key is the replica identity index, or the primary key under
/// `REPLICA IDENTITY FULL`. `INCLUDE` columns and deferrable indexes do not count.
pub(in crate::postgres) fn is_key(identity: &str) -> String {
    format!(
        "EXISTS (SELECT FROM pg_catalog.pg_index i \
         WHERE i.indrelid = a.attrelid AND i.indisvalid AND i.indimmediate \
         AND CASE {identity} WHEN 'd' THEN i.indisprimary WHEN 'f' THEN i.indisprimary \
         WHEN 'i' THEN i.indisreplident END \
         AND a.attnum = ANY ((i.indkey::int2[])[0:i.indnkeyatts - 1]))"
    )
}

/// Returns the primary keys of `relation` and of all tables with `REPLICA IDENTITY FULL`, and the
/// LSN up to which the result is current.
pub async fn full_identity_keys(
    connection: &mut Connection,
    relation: u32,
) -> Result<(Lsn, HashMap<u32, Vec<String>>), PgError> {
    let sql = format!(
        "SELECT CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() \
         ELSE pg_current_wal_flush_lsn() END, NULL; \
         SELECT c.oid, a.attname FROM pg_catalog.pg_class c \
         JOIN pg_catalog.pg_attribute a ON a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped \
         WHERE (c.relreplident = 'f' AND c.relkind IN ('r', 'p') OR c.oid = {relation}) AND {}",
        is_key("'f'")
    );
    let mut rows = connection.query(&sql).await?.into_iter();
    let until = rows.next().and_then(|row| parsed(&row, 0));
    let mut keys: HashMap<u32, Vec<String>> = HashMap::new();
    for row in rows {
        let key = keys.entry(parsed(&row, 0).unwrap_or_default());
        key.or_default().push(owned(&row, 1));
    }
    Ok((until.unwrap_or_default(), keys))
}
