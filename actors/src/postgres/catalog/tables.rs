//! Reads the tables and publications of a database, for [`pgcapture_engine::tables::coverage`] to evaluate.
//!
//! Thousands of tables may be polled every few seconds, so they are compared only when their
//! fingerprint changes.

use std::collections::{BTreeMap, HashMap, HashSet};

use pgcapture_engine::{
    dump::TableName,
    lsn::Lsn,
    tables::coverage::{
        Generated, Identity, IdentitySetting, Key, Publication, Table, TableKind, TableSpec,
        unselected,
    },
};

use super::{
    partitions::{has_had_rows, with_partitions},
    server::{FLUSH_LSN, flush_lsn},
    slots::current_slot,
    spares::{publication_tables, with_spares},
};
use crate::postgres::{Connection, PgError, Row};

/// First version whose publications support schemas, row filters and column lists.
const SCHEMAS_SINCE: u32 = 150_000;
/// First version that publishes generated columns on request.
const GENERATED_SINCE: u32 = 180_000;
/// First version that can exclude tables from FOR ALL TABLES.
const EXCEPT_SINCE: u32 = 190_000;
/// First version that rejects UPDATE and DELETE if the replica identity contains an unpublished
/// generated column.
const GENERATED_CHECKED_SINCE: u32 = 180_000;

/// Selects all tables except temporary and system tables, and those with which pg_repack rebuilds ours.
/// Keys are the unique indexes that PostgreSQL accepts as a replica identity: valid, not deferrable, not partial and
/// without expressions. A partition whose concurrent detach has not finished has no parent, as for pgoutput.
///
/// Details are fetched with a lateral lookup per table. When the catalog lacks statistics, as after
/// many tables were created, plain joins scan the whole catalog for each table.
const TABLES: &str = "\
    SELECT c.oid, n.nspname, c.relname, c.relkind, c.relpersistence, h.inhparent, \
      c.relreplident, k.main, k.chosen, k.spare, m.kind AS generated, \
      CASE WHEN NOT pg_has_role(c.relowner, 'USAGE') THEN pg_get_userbyid(c.relowner) END AS foreign_owner \
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
    LEFT JOIN LATERAL (\
      SELECT inhparent FROM pg_inherits WHERE inhrelid = c.oid AND c.relispartition \
      AND NOT inhdetachpending LIMIT 1) h ON true \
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
      AND (n.nspname <> 'repack' OR NOT EXISTS (\
        SELECT FROM pg_class own JOIN pg_namespace s ON s.oid = own.relnamespace \
        WHERE s.nspname = 'pgcapture' AND c.relname IN ('log_' || own.oid, 'table_' || own.oid))) \
      AND n.nspname NOT IN ('pg_catalog', 'information_schema') ORDER BY n.nspname, c.relname";

/// The catalogs that determine which tables are captured, who owns them, and whether the event triggers
/// fire. Temporary tables are excluded because they change constantly and are never captured.
const CATALOGS: [&str; 13] = [
    "pg_class WHERE relkind IN ('r', 'p', 'f') AND relpersistence <> 't'",
    "pg_constraint WHERE contype = 'p' AND connamespace NOT IN \
     (SELECT oid FROM pg_namespace WHERE nspname LIKE 'pg\\_temp\\_%')",
    "pg_namespace WHERE nspname NOT LIKE 'pg\\_%'",
    "pg_index WHERE indisreplident",
    "pg_inherits",
    "pg_publication",
    "pg_publication_rel",
    "pg_publication_namespace",
    "pg_event_trigger",
    // After a change of an enum or a composite type, the event triggers may have left tables to report again.
    "pg_enum",
    "pg_attribute WHERE attrelid = ANY (ARRAY(SELECT oid FROM pg_class WHERE relkind = 'c'))",
    "pg_db_role_setting WHERE setconfig::text LIKE '%event_triggers=%'",
    // Replicas must follow REASSIGN OWNED, which fires no event trigger and may change no table.
    "pg_shdepend WHERE dbid = (SELECT oid FROM pg_database WHERE datname = current_database()) \
     AND classid = ANY ('{pg_class, pg_proc, pg_type}'::regclass[]) AND deptype = 'o' \
     AND objid NOT IN (SELECT objid FROM pg_depend WHERE refclassid = 'pg_namespace'::regclass \
         AND refobjid IN (SELECT oid FROM pg_namespace WHERE nspname LIKE 'pg\\_temp\\_%'))",
];

/// Returns a publication, or `None` if it does not exist. Poll this while a slot is being read: a
/// publication that is missing or has a new `oid` means a gap (PGC-S33).
pub async fn publication(
    connection: &mut Connection,
    name: &str,
) -> Result<Option<Publication>, PgError> {
    let sql = publication_query(connection.server_version());
    let Some(row) = connection.query_opt(&sql, &[&name]).await? else {
        return Ok(None);
    };
    Ok(Some(Publication {
        name: row.get("pubname")?,
        oid: row.get("oid")?,
        all_tables: row.get("puballtables")?,
        inserts: row.get("pubinsert")?,
        updates: row.get("pubupdate")?,
        deletes: row.get("pubdelete")?,
        truncates: row.get("pubtruncate")?,
        via_root: row.get("pubviaroot")?,
        generated: row.get("generated")?,
        members: row.get::<Vec<u32>>("members")?.into_iter().collect(),
        excepted: row.get::<Vec<u32>>("excepted")?.into_iter().collect(),
        schemas: row.get::<Vec<String>>("schemas")?.into_iter().collect(),
    }))
}

/// Returns the query for publication `$1`, with the tables and schemas that it or its spares name.
fn publication_query(version: u32) -> String {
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
        "ARRAY(SELECT s.nspname FROM pg_publication_namespace r \
         JOIN pg_namespace s ON s.oid = r.pnnspid WHERE r.pnpubid = p.oid)"
    } else {
        "ARRAY[]::name[]"
    };
    let tables = format!(
        "SELECT r.prrelid FROM pg_publication_rel r WHERE r.prpubid IN ({})",
        with_spares("$1::name")
    );
    format!(
        "SELECT p.pubname, p.oid, p.puballtables, p.pubinsert, p.pubupdate, p.pubdelete, \
         p.pubtruncate, p.pubviaroot, {generated} AS generated, \
         ARRAY({tables} AND NOT {excepted}) AS members, \
         ARRAY({tables} AND {excepted}) AS excepted, {schemas} AS schemas \
         FROM pg_publication p WHERE p.pubname = $1::name"
    )
}

/// Returns a publication (`None` if it does not exist) and all tables, for
/// [`pgcapture_engine::tables::coverage::evaluate`].
pub async fn published_tables(
    connection: &mut Connection,
    name: &str,
) -> Result<(Option<Publication>, Vec<Table>), PgError> {
    let minds_generated = connection.server_version() >= GENERATED_CHECKED_SINCE;
    let found = publication(connection, name).await?;
    let rows = connection.query(TABLES, &[]).await?;
    let tables = rows.iter().map(|row| table(row, minds_generated));
    Ok((found, tables.collect::<Result<_, _>>()?))
}

/// Returns those of `tables` whose rows `pg_dump` includes, but that `spec` does not select and the publication lacks.
/// Takes no table lock.
pub async fn unselected_tables(
    connection: &mut Connection,
    publication: Option<&Publication>,
    spec: &TableSpec,
    tables: &[Table],
) -> Result<Vec<TableName>, PgError> {
    let Some(publication) = publication else {
        return Ok(Vec::new());
    };
    let not_dumped = "SELECT objid FROM pg_depend JOIN pg_extension e ON e.oid = refobjid \
         WHERE classid = 'pg_class'::regclass AND refclassid = e.tableoid AND deptype = 'e' \
         AND objid <> ALL (coalesce(extconfig, '{}'))";
    let not_dumped: Vec<u32> = connection.query_column(not_dumped, &[]).await?;
    let not_dumped = HashSet::<u32>::from_iter(not_dumped);
    let found = unselected(publication, spec, tables).into_iter();
    let found = found.filter(|it| !not_dumped.contains(&it.oid));
    let mut names = Vec::from_iter(found.map(|it| it.name.clone()));
    names.sort();
    Ok(names)
}

/// Returns the user tables of a publication, under the names that consumers see.
pub async fn published_names(
    connection: &mut Connection,
    publication: &str,
) -> Result<Vec<TableName>, PgError> {
    let published = publication_tables(connection.server_version(), "$1::name");
    let sql = format!(
        "SELECT schemaname, tablename FROM {published} p WHERE schemaname <> 'pgcapture' AND (schemaname, tablename) NOT IN (\
         SELECT nspname, relname FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace WHERE relkind = 'f')"
    );
    let rows = connection.query(&sql, &[&publication]).await?;
    rows.iter().map(published_name).collect()
}

/// Returns the generated columns that a publication sends, with their tables.
pub async fn published_generated_columns(
    connection: &mut Connection,
    publication: &str,
) -> Result<Vec<(TableName, String)>, PgError> {
    if connection.server_version() < GENERATED_SINCE {
        return Ok(Vec::new());
    }
    columns_where(
        connection,
        publication,
        "a.attgenerated = 's' AND a.attname = ANY (attnames)",
    )
    .await
}

/// Returns the columns that a publication's column lists omit, with their tables. Generated columns are left out.
pub async fn unlisted_columns(
    connection: &mut Connection,
    publication: &str,
) -> Result<Vec<(TableName, String)>, PgError> {
    if connection.server_version() < 150_000 {
        return Ok(Vec::new());
    }
    columns_where(
        connection,
        publication,
        "a.attgenerated = '' AND a.attname <> ALL (attnames)",
    )
    .await
}

async fn columns_where(
    connection: &mut Connection,
    publication: &str,
    condition: &str,
) -> Result<Vec<(TableName, String)>, PgError> {
    let published = publication_tables(connection.server_version(), "$1::name");
    let sql = format!(
        "SELECT schemaname, tablename, a.attname FROM {published} p \
         JOIN pg_catalog.pg_namespace n ON n.nspname = schemaname \
         JOIN pg_catalog.pg_class c ON c.relnamespace = n.oid AND c.relname = tablename \
         JOIN pg_catalog.pg_attribute a ON a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped \
         WHERE {condition}"
    );
    let rows = connection.query(&sql, &[&publication]).await?;
    let column = |row: &Row| Ok((published_name(row)?, row.get("attname")?));
    rows.iter().map(column).collect()
}

/// Returns the current names of those tables that still exist, by OID.
pub async fn current_names(
    connection: &mut Connection,
    oids: &[u32],
) -> Result<HashMap<u32, TableName>, PgError> {
    let sql = "SELECT c.oid, nspname AS schemaname, relname AS tablename FROM pg_catalog.pg_class c \
         JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace WHERE c.oid = ANY ($1)";
    let rows = connection.query(sql, &[&oids]).await?;
    rows.iter()
        .map(|row| Ok((row.get("oid")?, published_name(row)?)))
        .collect()
}

/// Returns the published table that is the partition `table` or one of its ancestors.
pub async fn published_ancestor(
    connection: &mut Connection,
    publication: &str,
    table: &TableName,
) -> Result<Option<TableName>, PgError> {
    let published = publication_tables(connection.server_version(), "$1::name");
    let sql = format!(
        "SELECT schemaname, tablename FROM {published} p WHERE (schemaname, tablename) IN ( \
           SELECT an.nspname, a.relname \
           FROM pg_catalog.pg_class c \
           JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
           CROSS JOIN pg_catalog.pg_partition_ancestors(c.oid) AS ancestor (id) \
           JOIN pg_catalog.pg_class a ON a.oid = ancestor.id \
           JOIN pg_catalog.pg_namespace an ON an.oid = a.relnamespace \
           WHERE n.nspname = $2::pg_catalog.name AND c.relname = $3::pg_catalog.name)"
    );
    let (schema, name) = (table.schema.as_str(), table.table.as_str());
    let rows = connection
        .query(&sql, &[&publication, &schema, &name])
        .await?;
    rows.first().map(published_name).transpose()
}

/// Returns each published table that has an unlogged partition, with that partition. PostgreSQL sends none of its changes.
pub async fn unlogged_partitions(
    connection: &mut Connection,
    publication: &str,
) -> Result<Vec<(TableName, TableName)>, PgError> {
    let published = publication_tables(connection.server_version(), "$1::name");
    let sql = format!(
        "SELECT schemaname, tablename, n.nspname, c.relname FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
         CROSS JOIN pg_partition_ancestors(c.oid) AS ancestor (id) \
         JOIN pg_class a ON a.oid = ancestor.id JOIN pg_namespace an ON an.oid = a.relnamespace \
         JOIN {published} p ON (schemaname, tablename) = (an.nspname, a.relname) \
         WHERE c.relispartition AND c.relkind = 'r' AND c.relpersistence = 'u' ORDER BY 3, 4"
    );
    let pair = |row: &Row| {
        let (schema, table) = (row.get("nspname")?, row.get("relname")?);
        Ok((published_name(row)?, TableName { schema, table }))
    };
    let rows = connection.query(&sql, &[&publication]).await?;
    rows.iter().map(pair).collect()
}

/// Selects the OID of the table whose schema and name are `$1` and `$2`.
const BY_NAME: &str = "SELECT c.oid FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
    WHERE nspname = $1::name AND relname = $2::name";

/// Returns the partitions of `table` that the publication sends under their own names.
pub async fn published_partitions(
    connection: &mut Connection,
    publication: &str,
    table: &TableName,
) -> Result<Vec<TableName>, PgError> {
    let published = publication_tables(connection.server_version(), "$3::name");
    let sql = format!(
        "SELECT schemaname, tablename FROM {published} p WHERE (schemaname, tablename) IN (\
           SELECT nspname, relname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
           WHERE c.oid IN ({}) AND relkind <> 'f' AND (nspname, relname) <> ($1::name, $2::name)) ORDER BY 1, 2",
        with_partitions(BY_NAME)
    );
    let (schema, name) = (table.schema.as_str(), table.table.as_str());
    let rows = connection
        .query(&sql, &[&schema, &name, &publication])
        .await?;
    rows.iter().map(published_name).collect()
}

/// Returns whether a table may have rows: it or one of its partitions has pages.
///
/// # Errors
///
/// [`PgError::Server`] if the table is locked for more than a second.
pub async fn may_have_rows(
    connection: &mut Connection,
    table: &TableName,
) -> Result<bool, PgError> {
    let (schema, name) = (table.schema.as_str(), table.table.as_str());
    let oids: Vec<u32> = connection.query_column(BY_NAME, &[&schema, &name]).await?;
    match oids.first() {
        Some(&oid) => has_had_rows(connection, oid).await,
        None => Ok(false),
    }
}

/// Returns the tables that may have been renamed or moved to another schema after the slot's position. Both statements
/// rewrite the catalog row of the table's row type. So does a change of the owner.
pub async fn recently_renamed(
    connection: &mut Connection,
    slot: &str,
) -> Result<Vec<u32>, PgError> {
    let sql = format!(
        "SELECT typrelid FROM pg_type t JOIN pg_attribute created ON attrelid = typrelid AND attnum = -1 \
         WHERE NOT t.xmin = created.xmin AND age(t.xmin) BETWEEN 0 AND (SELECT age(catalog_xmin) FROM {})",
        current_slot(slot)
    );
    connection.query_column(&sql, &[]).await
}

fn published_name(row: &Row) -> Result<TableName, PgError> {
    Ok(TableName {
        schema: row.get("schemaname")?,
        table: row.get("tablename")?,
    })
}

fn table(row: &Row, minds_generated: bool) -> Result<Table, PgError> {
    let kind = match row.get::<String>("relkind")?.as_str() {
        "f" => TableKind::Foreign,
        "p" => TableKind::Partitioned,
        _ => TableKind::Ordinary,
    };
    // NULL means that the key does not exist. False means that it contains a generated column.
    let key = |is_plain: Option<bool>| match is_plain {
        None => Key::Missing,
        Some(false) if minds_generated => Key::Generated,
        Some(_) => Key::Usable,
    };
    let identity = Identity {
        setting: match row.get::<String>("relreplident")?.as_str() {
            "f" => IdentitySetting::Full,
            "n" => IdentitySetting::Nothing,
            "i" => IdentitySetting::Chosen,
            _ => IdentitySetting::Primary,
        },
        primary: key(row.get("main")?),
        chosen: key(row.get("chosen")?),
        candidate_index: row.get("spare")?,
        generated: match row.get::<Option<String>>("generated")?.as_deref() {
            Some("v") if minds_generated => Generated::Virtual,
            Some(_) if minds_generated => Generated::Stored,
            _ => Generated::None,
        },
    };
    Ok(Table {
        oid: row.get("oid")?,
        name: TableName {
            schema: row.get("nspname")?,
            table: row.get("relname")?,
        },
        kind,
        is_logged: row.get::<String>("relpersistence")? != "u",
        parent: row.get("inhparent")?,
        identity,
        foreign_owner: row.get("foreign_owner")?,
    })
}

/// Returns a fingerprint that changes whenever the database's tables, publications or owners change.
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
    connection.query_value(&sql, &[]).await
}

/// Returns each partition whose concurrent detach has not finished, with its parent. Both are quoted SQL names.
pub async fn unfinished_detaches(
    connection: &mut Connection,
) -> Result<Vec<(String, String)>, PgError> {
    let sql = "SELECT inhrelid::regclass::text AS child, inhparent::regclass::text AS parent \
               FROM pg_inherits WHERE inhdetachpending ORDER BY 1";
    let rows = connection.query(sql, &[]).await?;
    let names = |row: &Row| Ok((row.get("child")?, row.get("parent")?));
    rows.iter().map(names).collect()
}

/// Returns each partition whose replica identity index differs from an ancestor's key, including an
/// ancestor without a key. Each result is the partition's quoted SQL name and that ancestor.
pub async fn mismatched_identities(
    connection: &mut Connection,
) -> Result<Vec<(String, TableName)>, PgError> {
    let key = |table: &str| {
        format!(
            "(SELECT array_agg(attname ORDER BY attname) FROM pg_index JOIN pg_attribute ON attrelid = indrelid \
          AND attnum = ANY ((indkey::int2[])[0:indnkeyatts - 1]) WHERE indrelid = {table}.oid \
          AND CASE {table}.relreplident WHEN 'i' THEN indisreplident ELSE indisprimary END)"
        )
    };
    let sql = format!(
        "SELECT leaf.oid::regclass::text AS name, nspname, ancestor.relname \
         FROM pg_class leaf, pg_partition_ancestors(leaf.oid) JOIN pg_class ancestor ON ancestor.oid = relid \
         JOIN pg_namespace n ON n.oid = ancestor.relnamespace \
         WHERE leaf.relispartition AND leaf.relkind = 'r' AND leaf.relreplident IN ('d', 'i') \
         AND CASE WHEN 'i' IN (leaf.relreplident, ancestor.relreplident) OR {1} IS NULL \
         THEN {0} <> coalesce({1}, '{{}}') END ORDER BY 1",
        key("leaf"),
        key("ancestor")
    );
    let names = |row: &Row| {
        let (schema, table) = (row.get("nspname")?, row.get("relname")?);
        Ok((row.get("name")?, TableName { schema, table }))
    };
    connection
        .query(&sql, &[])
        .await?
        .iter()
        .map(names)
        .collect()
}

/// Returns the tables whose changes carry an incomplete key, because it has a generated column. PostgreSQL 18 either sends that
/// column, or rejects the change. A table with `REPLICA IDENTITY FULL` and only generated key columns counts as keyless.
pub async fn generated_keys(connection: &mut Connection) -> Result<Vec<TableName>, PgError> {
    if connection.server_version() >= 180_000 {
        return Ok(Vec::new());
    }
    let sql = format!(
        "SELECT nspname AS schemaname, relname AS tablename FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace, \
         LATERAL (SELECT bool_or(attgenerated <> '') AS has_any, bool_and(attgenerated <> '') AS has_only \
          FROM pg_attribute a WHERE attrelid = c.oid AND attnum > 0 AND {}) key \
         WHERE c.oid IN (SELECT adrelid FROM pg_attrdef JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum) WHERE attgenerated <> '') \
         AND has_any AND NOT (relreplident = 'f' AND has_only) ORDER BY 1, 2",
        is_key("c.relreplident")
    );
    connection
        .query(&sql, &[])
        .await?
        .iter()
        .map(published_name)
        .collect()
}

/// Returns the OIDs of a publication's tables that have a row filter or a column list.
/// Each is mapped to the OID of its entry, which changes when the filter or the list does.
pub async fn filtered_tables(
    connection: &mut Connection,
    publication: &str,
) -> Result<BTreeMap<u32, u32>, PgError> {
    if connection.server_version() < SCHEMAS_SINCE {
        return Ok(BTreeMap::new());
    }
    let sql = "SELECT r.prrelid, r.oid FROM pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid \
               WHERE p.pubname = $1::name AND (r.prqual IS NOT NULL OR r.prattrs IS NOT NULL) AND NOT EXISTS (\
                 SELECT FROM pg_publication_namespace JOIN pg_class c ON relnamespace = pnnspid \
                 WHERE pnpubid = p.oid AND c.oid = r.prrelid)";
    let rows = connection.query(sql, &[&publication]).await?;
    rows.iter().map(publication_entry).collect()
}

/// Returns the OIDs of the tables that a publication lists, each with the OID of its entry.
pub async fn publication_entries(
    connection: &mut Connection,
    publication: &str,
) -> Result<BTreeMap<u32, u32>, PgError> {
    let sql = "SELECT r.prrelid, r.oid FROM pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid \
               WHERE p.pubname = $1::name";
    let rows = connection.query(sql, &[&publication]).await?;
    rows.iter().map(publication_entry).collect()
}

fn publication_entry(row: &Row) -> Result<(u32, u32), PgError> {
    Ok((row.get("prrelid")?, row.get("oid")?))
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
    // Decoding waits for the result, so both statements share one round trip. The LSN is read first.
    let sql = format!(
        "SELECT {FLUSH_LSN}; \
         SELECT c.oid, a.attname FROM pg_catalog.pg_class c \
         JOIN pg_catalog.pg_attribute a ON a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped \
         WHERE (c.relreplident = 'f' AND c.relkind IN ('r', 'p') OR c.oid = {relation}) AND {}",
        is_key("'f'")
    );
    let mut until = Lsn::ZERO;
    let mut keys: HashMap<u32, Vec<String>> = HashMap::new();
    for row in connection.simple_query(&sql).await? {
        if row.has("flush_lsn") {
            until = flush_lsn(&row)?;
        } else {
            let key = keys.entry(row.get("oid")?).or_default();
            key.push(row.get("attname")?);
        }
    }
    Ok((until, keys))
}
