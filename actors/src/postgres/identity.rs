//! Changes the replica identity of a published table that has lost its key, for a source without event triggers.

use pgcapture_engine::{dump::TableName, tables::coverage::sql_name};

use super::{Connection, PgError, Row, quote_literal};

/// The application's queries queue behind the lock request, and then wait for its own event triggers.
const TIMEOUTS: &str = "SET LOCAL lock_timeout = '100ms'; SET LOCAL statement_timeout = '1s'";

/// Gives a table `REPLICA IDENTITY FULL`, and returns whether it has that identity.
///
/// Leaves the table unchanged if it has a key by the time it is locked. Also does so if a publication has a column list
/// for it, because PostgreSQL would then reject UPDATE and DELETE even after the table has a key again.
pub(crate) async fn set_full_identity(
    connection: &mut Connection,
    table: &TableName,
) -> Result<bool, PgError> {
    let name = sql_name(table);
    let id = format!("{}::regclass", quote_literal(&name));
    // The first lock fails without blocking a query while, for example, the next key's index is being built.
    let block = format!(
        "BEGIN LOCK TABLE ONLY {name} IN SHARE UPDATE EXCLUSIVE MODE NOWAIT; \
         IF pg_get_replica_identity_index({id}) IS NULL AND NOT EXISTS (\
          SELECT FROM pg_publication_rel r WHERE prrelid = {id} AND to_jsonb(r) ->> 'prattrs' IS NOT NULL) \
         THEN ALTER TABLE ONLY {name} REPLICA IDENTITY FULL; END IF; END"
    );
    let sql = format!(
        "{TIMEOUTS}; DO {}; SELECT relreplident = 'f' FROM pg_class WHERE oid = {id}",
        quote_literal(&block)
    );
    let rows = connection.simple_query(&sql).await?;
    rows.first().map_or(Ok(false), Row::value)
}
