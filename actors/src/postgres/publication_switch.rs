//! Finds the tables whose rows the stream lacks because a source has switched to another publication.

use pgcapture_engine::dump::TableName;

use super::{
    Connection, PgError,
    catalog::publication_tables,
    ddl::{DdlRecorder, ddl_capture, report_stale_sql},
};

/// Returns a query for the tables, rows, columns and operations that a publication sends.
///
/// `rowfilter` and `attnames` exist from PostgreSQL 15 on. Reading the row as JSON makes them NULL on older versions.
fn captured(version: u32, publication: &str) -> String {
    format!(
        "SELECT schemaname, tablename, to_jsonb(t)->>'rowfilter' AS filter, coalesce(to_jsonb(t)->'attnames', '[]') AS columns, \
         pubinsert, pubupdate, pubdelete, pubtruncate FROM {} t, pg_publication WHERE pubname = {publication}",
        publication_tables(version, publication)
    )
}

/// Returns the tables of which publication `wide` may send rows, columns or operations that `narrow` does not.
///
/// # Errors
///
/// Fails if the connection is lost.
pub async fn wider_tables(
    connection: &mut Connection,
    wide: &str,
    narrow: &str,
) -> Result<Vec<TableName>, PgError> {
    let version = connection.server_version();
    let sql = format!(
        "WITH w AS MATERIALIZED ({}), n AS MATERIALIZED ({}) \
         SELECT schemaname, tablename FROM w WHERE schemaname <> 'pgcapture' AND NOT EXISTS (\
          SELECT FROM n WHERE n.schemaname = w.schemaname AND n.tablename = w.tablename \
          AND (n.filter IS NULL OR n.filter = w.filter) AND n.columns @> w.columns AND n.pubinsert >= w.pubinsert \
          AND n.pubupdate >= w.pubupdate AND n.pubdelete >= w.pubdelete AND n.pubtruncate >= w.pubtruncate) ORDER BY 1, 2",
        captured(version, "$1::name"),
        captured(version, "$2::name")
    );
    let mut tables = Vec::new();
    for row in connection.query(&sql, &[&wide, &narrow]).await? {
        tables.push(TableName {
            schema: row.get("schemaname")?,
            table: row.get("tablename")?,
        });
    }
    Ok(tables)
}

/// Reports in the stream that it lacks earlier rows of these tables. Returns whether logical replicas are sure to act on that.
/// They may ignore a report that does not come from the event triggers, because any role could have sent it.
///
/// # Errors
///
/// Fails if the connection is lost.
pub async fn report_stale(
    connection: &mut Connection,
    publication: &str,
    tables: &[TableName],
) -> Result<bool, PgError> {
    let may_call = "SELECT coalesce(bool_and(has_function_privilege(p.oid, 'EXECUTE')), false) FROM pg_proc p \
         JOIN pg_namespace n ON n.oid = pronamespace WHERE nspname = 'pgcapture' AND proname = 'report_stale'";
    let is_trusted = ddl_capture(connection, publication).await?.recorder == DdlRecorder::Triggers
        && connection.query_value(may_call, &[]).await?;
    let notice = "SELECT pgcapture.report_stale(to_regclass(format('%I.%I', $1::text, $2::text))::oid, $3::text)";
    if is_trusted {
        for table in tables {
            connection
                .execute(notice, &[&table.schema, &table.table, &publication])
                .await?;
        }
    } else if !tables.is_empty() {
        connection
            .batch_execute(&report_stale_sql(tables, publication))
            .await?;
    }
    Ok(is_trusted)
}
