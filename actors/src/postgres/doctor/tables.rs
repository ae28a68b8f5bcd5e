//! Probes of the publication, the tables and their columns.

use pgcapture_engine::{
    doctor::facts::{Catalog, ColumnType, Ddl, TableDetails, Uncaptured},
    dump::TableName,
    tables::coverage::{TableSpec, evaluate},
};

use super::session::Session;
use crate::postgres::{
    Connection, PgError, Row,
    catalog::{self, DEFAULT_TABLE_PATTERN, is_key, lacks_binary},
    ddl::{DdlRecorder, ddl_capture},
};

pub(super) async fn catalog(session: &mut Session) -> Result<Catalog, PgError> {
    let Session {
        connection, spec, ..
    } = session;
    let (publication, tables) = catalog::published_tables(connection, &spec.publication).await?;
    let mut patterns = spec.tables.clone();
    if patterns.is_empty() && publication.is_none() {
        patterns.push(DEFAULT_TABLE_PATTERN.to_owned());
    }
    let requested = TableSpec::new(&patterns, &spec.exclude);
    let filtered = catalog::filtered_tables(connection, &spec.publication).await?;
    let conflicting = match filtered.is_empty() {
        true => Vec::new(),
        false => conflicting_filters(connection, &spec.publication).await?,
    };
    Ok(Catalog {
        coverage: evaluate(publication.as_ref(), &requested, &tables),
        publication,
        tables,
        filtered: filtered.into_keys().collect(),
        conflicting,
    })
}

/// Returns the tables whose column list lacks a replica identity column, or whose row filter uses
/// another column. The filter's columns are read from its stored tree, because deparsing the filter
/// would lock the table.
async fn conflicting_filters(
    connection: &mut Connection,
    publication: &str,
) -> Result<Vec<u32>, PgError> {
    let sql = format!(
        "SELECT c.oid FROM pg_publication p JOIN pg_publication_rel r ON r.prpubid = p.oid \
         JOIN pg_class c ON c.oid = r.prrelid CROSS JOIN LATERAL (SELECT ARRAY(\
         SELECT a.attnum FROM pg_attribute a WHERE a.attrelid = c.oid AND {}) AS key) k \
         WHERE p.pubname = $1::name AND (p.pubupdate OR p.pubdelete) AND c.relkind = 'r' AND (\
         r.prattrs IS NOT NULL AND (c.relreplident = 'f' OR NOT k.key <@ r.prattrs::int2[]) \
         OR c.relreplident <> 'f' AND EXISTS (\
         SELECT FROM regexp_matches(r.prqual::text, ':varattno ([0-9]+)', 'g') m (found) \
         WHERE found[1]::int2 <> ALL (k.key)))",
        is_key("c.relreplident")
    );
    connection.query_column(&sql, &[&publication]).await
}

pub(super) async fn details(session: &mut Session) -> Result<Vec<TableDetails>, PgError> {
    // Sizes come from statistics, because the size functions lock the table. A TOAST chunk holds about
    // a quarter of a page. A table that was dropped meanwhile has NULL privileges.
    let sql = "SELECT n.nspname, c.relname, \
               has_table_privilege(c.oid, 'SELECT') IS NOT FALSE AS may_select, \
               has_schema_privilege(n.oid, 'USAGE') IS NOT FALSE AS may_use_schema, \
               c.relkind = 'r' AND c.relreplident = 'f' AS has_full_identity, \
               EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary) AS has_primary_key, \
               t.chunks > 0 AS has_toasted_values, (t.chunks * current_setting('block_size')::int / 4 \
               / greatest(1, c.reltuples, pg_stat_get_live_tuples(c.oid)))::int8 AS toast_bytes_per_row, \
               's' = ANY (g.kinds) AS has_stored_columns, 'v' = ANY (g.kinds) AS has_virtual_columns \
               FROM unnest($1) examined (oid) JOIN pg_class c USING (oid) \
               JOIN pg_namespace n ON n.oid = c.relnamespace \
               CROSS JOIN LATERAL (SELECT greatest(0, pg_stat_get_live_tuples(c.reltoastrelid), \
               (SELECT reltuples::float8 FROM pg_class WHERE oid = c.reltoastrelid)) AS chunks OFFSET 0) t \
               CROSS JOIN LATERAL (SELECT ARRAY(SELECT attgenerated FROM pg_attribute \
               WHERE attrelid = c.oid AND attgenerated <> '' AND NOT attisdropped) AS kinds OFFSET 0) g \
               ORDER BY 1, 2";
    let rows = session.connection.query(sql, &[&session.tables]).await?;
    let details = |row: &Row| {
        Ok(TableDetails {
            name: name(row)?,
            may_select: row.get("may_select")?,
            may_use_schema: row.get("may_use_schema")?,
            has_full_identity: row.get("has_full_identity")?,
            has_primary_key: row.get("has_primary_key")?,
            toast_bytes_per_row: row.get("toast_bytes_per_row")?,
            has_toasted_values: row.get("has_toasted_values")?,
            has_stored_columns: row.get("has_stored_columns")?,
            has_virtual_columns: row.get("has_virtual_columns")?,
        })
    };
    rows.iter().map(details).collect()
}

fn name(row: &Row) -> Result<TableName, PgError> {
    Ok(TableName {
        schema: row.get("nspname")?,
        table: row.get("relname")?,
    })
}

pub(super) async fn types(session: &mut Session) -> Result<Vec<ColumnType>, PgError> {
    let sql = format!(
        "SELECT format_type(type, NULL) AS name, lacks_binary FROM (SELECT used.type, {} AS lacks_binary \
         FROM (SELECT DISTINCT atttypid AS type FROM unnest($1) examined (oid) \
         JOIN pg_attribute ON attrelid = examined.oid AND attnum > 0 AND NOT attisdropped) used) judged \
         WHERE lacks_binary OR type >= 16384 ORDER BY 1",
        lacks_binary("used.type")
    );
    let rows = session.connection.query(&sql, &[&session.tables]).await?;
    let column_type = |row: &Row| {
        Ok(ColumnType {
            name: row.get("name")?,
            lacks_binary: row.get("lacks_binary")?,
        })
    };
    rows.iter().map(column_type).collect()
}

pub(super) async fn uncaptured(session: &mut Session) -> Result<Uncaptured, PgError> {
    const NEARBY: &str = "FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
                          WHERE n.oid IN (SELECT relnamespace FROM pg_class WHERE oid = ANY ($1))";
    let Session {
        connection, tables, ..
    } = session;
    let sql = format!("SELECT n.nspname, c.relname {NEARBY} AND c.relkind = 'm' ORDER BY 1, 2");
    let views = connection.query(&sql, &[&*tables]).await?;
    let sql = format!(
        "SELECT count(*) AS sequences, EXISTS (SELECT FROM pg_largeobject_metadata) AS has_large_objects \
         {NEARBY} AND c.relkind = 'S'"
    );
    let row = connection.query_one(&sql, &[&*tables]).await?;
    Ok(Uncaptured {
        materialized_views: views.iter().map(name).collect::<Result<_, _>>()?,
        sequences: row.get("sequences")?,
        has_large_objects: row.get("has_large_objects")?,
    })
}

pub(super) async fn ddl(session: &mut Session) -> Result<Ddl, PgError> {
    let found = ddl_capture(&mut session.connection, &session.spec.publication).await?;
    Ok(if found.recorder == DdlRecorder::Disabled {
        Ddl::NotRecorded
    } else if found.is_outdated {
        Ddl::Outdated
    } else if found.is_published {
        Ddl::Captured
    } else {
        Ddl::NotPublished
    })
}
