//! Finds the tables whose foreign keys would make the replica reject a `TRUNCATE`.

use pgcapture_engine::{dump::TableName, tables::coverage::sql_name};

use super::{Session, stale::table_name};
use crate::postgres::PgError;

/// Selects the other tables that `TRUNCATE … CASCADE` of the tables in `$1` would include, if their files
/// are all empty.
const EMPTY_REFERENCING: &str = "WITH RECURSIVE named (id) AS (\
      SELECT coalesce(relid, to_regclass(name))::oid FROM unnest($1) name \
      LEFT JOIN LATERAL pg_partition_tree(to_regclass(name)) ON true), \
     reached (id) AS (TABLE named UNION SELECT conrelid FROM reached JOIN pg_constraint ON confrelid = id), \
     others AS (TABLE reached EXCEPT TABLE named) \
     SELECT nspname, relname FROM others JOIN pg_class c ON c.oid = id JOIN pg_namespace n ON n.oid = relnamespace \
     WHERE NOT EXISTS (SELECT FROM others WHERE pg_relation_size(id) > 0 OR NOT has_table_privilege(id, 'TRUNCATE'))";

impl Session {
    /// Locks and returns the other tables that reference `tables`, if all of them are empty. Tables
    /// that the source does not capture are empty on the replica.
    pub(crate) async fn empty_referencing_tables(
        &mut self,
        tables: &[TableName],
    ) -> Result<Vec<TableName>, PgError> {
        let names = Vec::from_iter(tables.iter().map(sql_name));
        let mut rows = self.connection.query(EMPTY_REFERENCING, &[&names]).await?;
        for row in &rows {
            let lock = format!("LOCK TABLE ONLY {}", sql_name(&table_name(row)?));
            self.connection.batch_execute(&lock).await?;
        }
        if !rows.is_empty() {
            // Another session may have written rows before the lock.
            rows = self.connection.query(EMPTY_REFERENCING, &[&names]).await?;
        }
        rows.iter().map(table_name).collect()
    }
}
