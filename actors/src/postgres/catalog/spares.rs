//! SQL for [spare publications](pgcapture_engine::tables::spares).
//!
//! A table in a spare is captured, so every reader and every list of captured tables must include the spares. The
//! event triggers' side is in `ddl/spares.sql`.

use pgcapture_engine::tables::spares::{COUNT, PREFIX, spare_names};

use crate::postgres::{Connection, PgError, quote_ident, quote_literal};

/// First version in which `ALTER PUBLICATION` locks the publication.
const SINCE: u32 = 150_000;

/// Returns a subquery for the rows of `pg_publication` of a publication's spares. Here and below, `publication` is an
/// SQL expression for its name.
pub(in crate::postgres) fn spares(publication: &str) -> String {
    format!(
        "(SELECT spare.* FROM pg_catalog.pg_publication main JOIN pg_catalog.pg_publication spare \
         ON spare.oid < main.oid AND spare.pubname ~ '^{PREFIX}[1-{COUNT}]_' AND substr(spare.pubname, 9) = main.pubname \
         WHERE main.pubname = {publication})"
    )
}

/// Returns a query for the OIDs of a publication and its spares.
pub(in crate::postgres) fn with_spares(publication: &str) -> String {
    format!(
        "SELECT oid FROM pg_catalog.pg_publication WHERE pubname = {publication} UNION ALL SELECT oid FROM {} spare",
        spares(publication)
    )
}

/// Returns a query for the OIDs of the tables in a publication's spares.
pub(in crate::postgres) fn spare_members(publication: &str) -> String {
    format!(
        "SELECT prrelid FROM pg_catalog.pg_publication_rel WHERE prpubid IN (SELECT oid FROM {} spare)",
        spares(publication)
    )
}

/// Returns an expression for pgoutput's option `publication_names`.
pub(in crate::postgres) fn publication_names(publication: &str) -> String {
    format!(
        "concat_ws(',', quote_ident({publication}), (SELECT string_agg(quote_ident(pubname), ',') FROM {} spare))",
        spares(publication)
    )
}

/// Returns a subquery that substitutes for one publication's rows of `pg_publication_tables`, and includes its spares.
///
/// That view ignores the query's snapshot, so it could miss a table that is moving from a spare, or list it twice. The
/// tables of the spares are therefore read from the catalog. Like pgoutput, the result lists a partition only under its
/// topmost published ancestor.
#[must_use]
pub fn publication_tables(version: u32, publication: &str) -> String {
    let view = format!("pg_catalog.pg_publication_tables WHERE pubname = {publication}");
    if version < SINCE {
        // PostgreSQL 14 lists a partition twice if the publication has both it and its parent.
        return format!("(SELECT DISTINCT schemaname, tablename FROM {view})");
    }
    let (members, spares) = (spare_members(publication), spares(publication));
    let publications = with_spares(publication);
    format!(
        "(SELECT schemaname, tablename, attnames, rowfilter FROM {view} AND (schemaname, tablename) NOT IN (\
           WITH RECURSIVE tree (id) AS ({members} \
             UNION SELECT inhrelid FROM tree JOIN pg_catalog.pg_inherits ON inhparent = id \
             WHERE (SELECT relispartition FROM pg_catalog.pg_class WHERE oid = inhrelid)) \
           SELECT nspname, relname FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace \
           WHERE c.oid = ANY (ARRAY(TABLE tree))) \
         UNION ALL SELECT nspname, relname, ARRAY(\
           SELECT attname FROM pg_catalog.pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped \
           AND (attgenerated = '' OR attgenerated = 's' AND EXISTS (\
             SELECT FROM {spares} spare JOIN pg_catalog.pg_publication_rel ON prpubid = spare.oid \
             WHERE prrelid = c.oid AND to_jsonb(spare) ->> 'pubgencols' = 's')) ORDER BY attnum), NULL \
         FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace \
         WHERE c.oid = ANY (ARRAY({members})) AND NOT EXISTS (\
           SELECT FROM pg_catalog.pg_partition_ancestors(c.oid) JOIN pg_catalog.pg_publication_rel ON prrelid = relid \
           WHERE relid <> c.oid AND prpubid IN ({publications})))"
    )
}

/// Returns the statements that create the spares of a publication, or `None` if it can have none. Run them before the
/// publication is created. They replace the spares of an earlier publication with the same name.
pub async fn create_spares_sql(
    connection: &mut Connection,
    publication: &str,
) -> Result<Option<String>, PgError> {
    let names = spare_names(publication);
    if connection.server_version() < SINCE || names.is_empty() {
        return Ok(None);
    }
    let mut lines =
        vec!["-- Spare publications, for tables that concurrent transactions create".to_owned()];
    let sql =
        "SELECT pubname::text FROM pg_publication WHERE pubname = ANY ($1::text[]) ORDER BY 1";
    let earlier: Vec<String> = connection.query_column(sql, &[&names]).await?;
    lines.extend(
        earlier
            .iter()
            .map(|name| format!("DROP PUBLICATION {};", quote_ident(name))),
    );
    let comment = quote_literal(&format!(
        "pgcapture: holds new tables while publication {publication} is locked; usually empty"
    ));
    for name in names.iter().map(|name| quote_ident(name)) {
        lines.push(format!(
            "CREATE PUBLICATION {name} WITH (publish_via_partition_root = true); COMMENT ON PUBLICATION {name} IS {comment};"
        ));
    }
    Ok(Some(lines.join("\n").trim_end_matches(';').to_owned()))
}

/// Returns the statement that drops a publication and its spares, if they exist.
pub async fn drop_publication_sql(
    connection: &mut Connection,
    publication: &str,
) -> Result<String, PgError> {
    let sql = "SELECT pubname::text FROM pg_publication \
               WHERE pubname = ANY ($1::text[]) AND pg_has_role(pubowner, 'USAGE') ORDER BY 1";
    let spares: Vec<String> = connection
        .query_column(sql, &[&spare_names(publication)])
        .await?;
    let names = std::iter::once(publication).chain(spares.iter().map(String::as_str));
    let names: Vec<String> = names.map(quote_ident).collect();
    Ok(format!("DROP PUBLICATION IF EXISTS {}", names.join(", ")))
}
