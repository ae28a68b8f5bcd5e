//! Finds the columns and routines that depend on a server's transaction IDs or WAL positions.

use pgcapture_engine::apply::upgrade::{Inventory, Topic};

use super::database::{Database, RELATIONS};
use crate::postgres::{
    PgError,
    catalog::{PARTS, server_info},
};

/// For each topic, the built-in types that store its values, and a pattern for the built-in functions that return them.
const KINDS: [(Topic, &[&str], Option<&str>); 3] = [
    (
        Topic::TransactionIds,
        &["xid8", "pg_snapshot", "txid_snapshot"],
        Some("(txid_current|pg_current_xact_id)(_if_assigned)?|(txid|pg)_current_snapshot"),
    ),
    (Topic::ShortTransactionIds, &["xid"], None),
    (
        Topic::WalPositions,
        &["pg_lsn"],
        Some("pg_current_wal_(insert_|flush_)?lsn"),
    ),
];

/// Unlike `pg_current_xact_id`, this does not assign an ID, so it works in a fenced database.
const NEXT_TRANSACTION_ID: &str = "SELECT pg_snapshot_xmax(pg_current_snapshot())::text";

/// Returns a query for the columns that contain one of the types `$1` or whose default calls a function that matches
/// `$2`, followed by the routines that call such a function. A routine can store the value in a column of any type.
///
/// Defaults are searched in their stored form, because `pg_get_expr` would wait for a lock on the table.
fn dependents_sql() -> String {
    format!(
        "WITH RECURSIVE stored AS (SELECT attrelid, attnum, attname, atttypid FROM {RELATIONS} \
          JOIN pg_attribute ON attrelid = c.oid AND attnum > 0 AND NOT attisdropped \
          WHERE relkind IN ('r', 'p') AND relpersistence = 'p'), \
         parts (whole, part) AS (SELECT atttypid, atttypid FROM stored \
          UNION SELECT whole, x.oid FROM parts JOIN pg_type t ON t.oid = part, LATERAL ({PARTS}) x (oid)), \
         calls (pattern) AS (SELECT ':funcid (' || string_agg(oid::text, '|') || ') ' FROM pg_proc \
          WHERE pronamespace = 'pg_catalog'::regnamespace AND proname ~ ('^(' || $2::text || ')$')) \
         SELECT format('%s.%I', coalesce(pg_partition_root(attrelid), attrelid::regclass), attname) AS name, \
          'column' AS value FROM stored JOIN pg_type t ON t.oid = atttypid \
          LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum) \
          WHERE coalesce(adbin, typdefaultbin)::text ~ (TABLE calls) \
          OR atttypid IN (SELECT whole FROM parts JOIN pg_type b ON b.oid = part \
           WHERE b.typnamespace = 'pg_catalog'::regnamespace AND b.typname = ANY ($1::text[])) \
         UNION SELECT 'routine ' || p.oid::regprocedure::text, 'routine' FROM pg_proc p \
          JOIN pg_namespace n ON n.oid = pronamespace AND nspname !~ '^(pg_.*|information_schema|pgcapture)$' \
          WHERE (prosrc ~* ('\\m(' || $2::text || ')\"?\\s*[(]') OR prosqlbody::text ~ (TABLE calls)) \
          AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (p.tableoid, p.oid, 'e'))"
    )
}

impl Database {
    /// Adds the server's counters to `inventory`, and the columns and routines that depend on them.
    pub(super) async fn add_counters(&mut self, inventory: &mut Inventory) -> Result<(), PgError> {
        let (connection, sql) = (&mut self.connection, dependents_sql());
        for (topic, types, functions) in KINDS {
            for row in connection.query(&sql, &[&types, &functions]).await? {
                let (name, value): (String, String) = (row.get("name")?, row.get("value")?);
                inventory.add(topic, &name, &value);
            }
        }
        let next_id: String = connection.query_value(NEXT_TRANSACTION_ID, &[]).await?;
        inventory.add(Topic::Counters, "transaction", &next_id);
        let position = server_info(connection).await?.flush_lsn;
        inventory.add(Topic::Counters, "wal", &position.0.to_string());
        Ok(())
    }
}
