//! Checks that the unqualified names of a replayed statement mean the same objects as on the source.

use super::Session;
use crate::postgres::{PgError, ddl::NAMED, quote_literal};

impl Session {
    /// `names` is [`Effects::shadowing`](pgcapture_engine::apply::effects::Effects::shadowing).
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
