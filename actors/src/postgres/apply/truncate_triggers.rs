//! Keeps a superuser's `TRUNCATE` from firing the triggers of other roles.
//!
//! One statement truncates the tables of several owners, so it cannot run as an owner, as the other writes do.

use pgcapture_engine::{dump::TableName, tables::coverage::sql_name};

use super::{Session, stale::table_name};
use crate::postgres::{PgError, quote_literal};

/// Returns a query for `columns` of the `TRUNCATE` triggers `g` that would fire, and of their tables `c`.
fn firing_sql(columns: &str, tables: &[TableName], cascades: bool) -> String {
    let names = Vec::from_iter(tables.iter().map(|it| quote_literal(&sql_name(it))));
    format!(
        "WITH RECURSIVE reached (id) AS (SELECT to_regclass(name)::oid FROM unnest(ARRAY[{}]::text[]) name \
          UNION SELECT next FROM reached, LATERAL (SELECT relid::oid FROM pg_partition_tree(id) \
           UNION ALL SELECT conrelid FROM pg_constraint WHERE {cascades} AND confrelid = id) more (next)) \
         SELECT {columns} FROM reached JOIN pg_class c ON c.oid = id \
         JOIN pg_trigger g ON tgrelid = id AND tgtype & 32 <> 0 AND tgenabled IN ('A', 'R')",
        names.join(", ")
    )
}

impl Session {
    /// Returns the tables whose triggers `TRUNCATE … CASCADE` of `tables` would fire. No statements may be in flight.
    pub(crate) async fn tables_with_truncate_triggers(
        &mut self,
        tables: &[TableName],
    ) -> Result<Vec<TableName>, PgError> {
        let firing = firing_sql("DISTINCT nspname, relname", tables, true);
        let sql = format!("{firing} JOIN pg_namespace n ON n.oid = relnamespace");
        let rows = self.connection.query(&sql, &[]).await?;
        rows.iter().map(table_name).collect()
    }

    /// Queues statements that fail if a `TRUNCATE` of `tables` would run another role's trigger as a superuser. `lock` must
    /// lock the tables, so that no trigger is added after the check.
    pub(crate) fn reject_untrusted_truncate_triggers(
        &mut self,
        lock: &str,
        tables: &[TableName],
        cascades: bool,
    ) {
        if !self.is_superuser() {
            return;
        }
        let message = "format('role %I controls trigger %I on table %s, which would run as a superuser; disable the trigger, \
             or let a superuser own both the table and the trigger''s function', rolname, tgname, tgrelid::regclass)";
        // A stand-in cannot log in, so only a superuser can have created the replica's own triggers on its table.
        let block = format!(
            "DECLARE problem text := ({} JOIN pg_proc f ON f.oid = tgfoid JOIN pg_roles o ON NOT rolsuper \
              AND (o.oid = proowner OR o.oid = relowner AND NOT starts_with(rolname, 'pgcapture_')) LIMIT 1); \
             BEGIN IF problem IS NOT NULL THEN RAISE integrity_constraint_violation USING MESSAGE = problem; END IF; END",
            firing_sql(message, tables, cascades)
        );
        self.run(lock);
        self.run(&format!("DO {}", quote_literal(&block)));
    }
}
