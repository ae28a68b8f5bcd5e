//! Checks that the names in a replayed statement mean the same objects as on the source.

use serde_json::Value;

use super::Session;
use crate::postgres::{PgError, ddl::NAMED, quote_literal};

impl Session {
    /// Checks that the objects in [`Effects::uses`](pgcapture_engine::apply::effects::Effects::uses) exist.
    ///
    /// # Errors
    ///
    /// The server's error for the first object that does not exist.
    pub(crate) async fn check_used(&mut self, addresses: &Value) -> Result<(), PgError> {
        let sql = "SELECT count(pg_get_object_address(type, object_names, coalesce(object_args, '{}'))) \
             FROM jsonb_to_recordset($1::jsonb) a (type text, object_names text[], object_args text[])";
        self.connection
            .query(sql, &[&addresses.to_string()])
            .await
            .map(drop)
    }

    /// Checks that unqualified names resolve to the same schemas as on the source. `names` is
    /// [`Effects::shadowing`](pgcapture_engine::apply::effects::Effects::shadowing).
    ///
    /// # Errors
    ///
    /// The server's error for an undefined object, if the replica lacks the object that a name means
    /// on the source and has one that is later on the search path.
    pub(crate) async fn check_shadowing(&mut self, names: &str) -> Result<(), PgError> {
        let block = format!(
            "DECLARE wrong record; BEGIN \
             SELECT s.kind, name, schemas[1] AS meant, nspname AS other INTO wrong \
             FROM jsonb_to_recordset({}) s (kind text, name name, schemas name[]), LATERAL (\
              SELECT nspname FROM (\n{NAMED}) named JOIN pg_namespace n ON n.oid = schema_id \
              WHERE named.kind = s.kind AND object_name = name AND nspname = ANY (schemas) \
              ORDER BY array_position(schemas, nspname) LIMIT 1) first WHERE nspname <> schemas[1]; \
             IF FOUND THEN RAISE undefined_object USING MESSAGE = format(\
              '%s %I.%I does not exist, so its unqualified name would mean %I.%3$I', \
              wrong.kind, wrong.meant, wrong.name, wrong.other); END IF; END",
            quote_literal(names)
        );
        let sql = format!("DO {}", quote_literal(&block));
        self.connection.batch_execute(&sql).await
    }
}
