//! Finds the tables that match a source's `--tables`, including those that are not captured yet.
//!
//! A replica needs their definitions, because a statement such as `ADD PRIMARY KEY` makes them captured.

use crate::postgres::{Connection, PgError, ddl::ddl_capture};

const HAS_PATTERNS: &str = "SELECT EXISTS (SELECT FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
     WHERE nspname = 'pgcapture' AND relname = 'ddl_patterns' \
     AND has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT'))";

/// Matches like `pgcapture.is_selected`, which only the owner of the event triggers may call.
/// Omits the members of extensions, and the tables that `pg_dump` may not read.
const SELECTED: &str = "SELECT t.oid FROM pg_class t \
     CROSS JOIN LATERAL (SELECT t.oid UNION SELECT relid FROM pg_partition_ancestors(t.oid)) above (id) \
     JOIN pg_class c ON c.oid = id JOIN pg_namespace n ON n.oid = c.relnamespace \
     LEFT JOIN pgcapture.ddl_patterns ON nspname LIKE schema_like AND c.relname LIKE table_like \
      AND publication = (SELECT oid FROM pg_publication WHERE pubname = $1::name) \
     WHERE t.oid >= 16384 AND t.relkind IN ('r', 'p') AND t.relpersistence <> 't' AND nspname <> 'pgcapture' \
     AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = t.tableoid AND objid = t.oid AND deptype = 'e') \
     GROUP BY t.oid HAVING NOT bool_or(is_excluded) \
      AND bool_and(has_table_privilege(c.oid, 'SELECT') AND has_schema_privilege(n.oid, 'USAGE'))";

/// Returns the tables' OIDs, or `None` without event triggers whose patterns the role may read.
pub(super) async fn selected_tables(
    source: &mut Connection,
    publication: &str,
) -> Result<Option<Vec<u32>>, PgError> {
    // Without DDL capture, any role could have created a view with the table's name.
    if !source.query_value::<bool>(HAS_PATTERNS, &[]).await?
        || !ddl_capture(source, publication).await?.has_functions
    {
        return Ok(None);
    }
    source
        .query_column(SELECTED, &[&publication])
        .await
        .map(Some)
}
