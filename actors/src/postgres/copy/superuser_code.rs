//! Finds the objects whose copy would run another role's code as a superuser.
//!
//! An object that a superuser owns on the replica cannot be restored or refreshed with fewer privileges: PostgreSQL
//! evaluates an index or a materialized view as its owner, and lending the ownership would change the object's grants.
//! pgcapture refuses to copy such an object.

use crate::postgres::{Connection, PgError, guard::UNSAFE, quote_literal};

/// Returns the superusers of a replica. The list is empty if the replica's role is not a superuser.
pub(super) async fn superusers(replica: &mut Connection) -> Result<Vec<String>, PgError> {
    let sql =
        "SELECT rolname FROM pg_roles WHERE rolsuper AND current_setting('is_superuser')::boolean";
    replica.query_column(sql, &[]).await
}

/// Returns why the replica must not refresh a materialized view. `view` is its SQL name.
pub(in crate::postgres) async fn refresh_obstacle(
    replica: &mut Connection,
    view: &str,
) -> Result<Option<String>, PgError> {
    let superusers = superusers(replica).await?;
    let is_view = format!("oid = to_regclass({})", quote_literal(view));
    let unguarded = in_refreshes(replica, &is_view, &superusers).await?;
    Ok(unguarded.first().map(|it| format!("a superuser owns {it}")))
}

/// Like [`find`], for refreshing the materialized views whose row of `pg_class` meets `condition`.
pub(super) async fn in_refreshes(
    connection: &mut Connection,
    condition: &str,
    superusers: &[String],
) -> Result<Vec<String>, PgError> {
    let views = format!(
        "WITH seeds AS (SELECT oid, NULL::name, kind, oid FROM pg_class, unnest('{{query, relation}}'::text[]) kind \
          WHERE relkind = 'm' AND {condition}) \
         SELECT pg_class.tableoid AS host_class, oid AS host_id, pg_get_userbyid(relowner) AS owner_name, authors \
         FROM (\n{UNSAFE}\n) unsafe JOIN pg_class ON oid = subject"
    );
    find(connection, &views, superusers).await
}

/// Describes the objects that one of `superusers` owns, and whose code another role controls. `candidates` is a query
/// with the columns of `guarded/entries.sql`.
pub(super) async fn find(
    connection: &mut Connection,
    candidates: &str,
    superusers: &[String],
) -> Result<Vec<String>, PgError> {
    if superusers.is_empty() {
        return Ok(Vec::new());
    }
    let sql = format!(
        "SELECT DISTINCT format('%s %s (code of role %s)', o.type, o.identity, author::regrole) \
         FROM (\n{candidates}\n) candidates, unnest(authors) author, pg_identify_object(host_class, host_id, 0) o \
         WHERE owner_name = ANY ($1::name[]) AND pg_get_userbyid(author) <> ALL ($1::name[]) ORDER BY 1"
    );
    connection.query_column(&sql, &[&superusers]).await
}
