//! Checks that the names in a replayed statement mean the same objects as on the source.

use pgcapture_engine::apply::bindings::Binding;
use serde_json::Value;

use super::Session;
use crate::postgres::{PgError, ddl::NAMED, quote_literal, row::Row};

/// Selects the rows of `pg_depend` that this transaction may have written. The lower bound keeps out frozen rows whose transaction
/// ID has wrapped around.
const IS_RECENT: &str = "age(d.xmin) BETWEEN -10000000 AND 0";

/// The objects that a statement can select by name, with their catalogs.
const CANDIDATES: &str = "SELECT tableoid, oid, relname FROM pg_class WHERE relkind NOT IN ('i', 'I') \
     UNION ALL SELECT tableoid, oid, typname FROM pg_type UNION ALL SELECT tableoid, oid, proname FROM pg_proc \
     UNION ALL SELECT tableoid, oid, oprname FROM pg_operator UNION ALL SELECT tableoid, oid, opcname FROM pg_opclass \
     UNION ALL SELECT tableoid, oid, collname FROM pg_collation UNION ALL SELECT tableoid, oid, cfgname FROM pg_ts_config";

impl Session {
    /// Returns the schema of each object with this name.
    pub(crate) async fn schemas_with(&mut self, name: &str) -> Result<Vec<String>, PgError> {
        let sql = format!(
            "SELECT nspname::text FROM (\n{NAMED}) named JOIN pg_namespace n ON n.oid = schema_id \
             WHERE object_name = $1::text::name"
        );
        self.connection.query_column(&sql, &[&name]).await
    }

    /// Describes an object that one of `names` would mean, because it is earlier on the search path than the source's. `names` is
    /// [`Effects::shadowing`](pgcapture_engine::apply::effects::Effects::shadowing).
    pub(crate) async fn earlier_object(&mut self, names: &str) -> Result<Option<String>, PgError> {
        let sql = format!(
            "SELECT min(format('%s %I.%I', s.kind, nspname, name)) \
             FROM jsonb_to_recordset($1::jsonb) s (kind text, name name, earlier name[]), LATERAL (\
              SELECT nspname FROM (\n{NAMED}) named JOIN pg_namespace n ON n.oid = schema_id \
              WHERE named.kind = s.kind AND object_name = name AND nspname = ANY (earlier) OFFSET 0) found"
        );
        self.connection.query_value(&sql, &[&names]).await
    }

    /// Returns the IDs of the subtransactions that have written dependencies so far, for [`Self::unexpected_bindings`].
    pub(crate) async fn dependency_writers(&mut self) -> Result<Vec<String>, PgError> {
        let sql = format!("SELECT DISTINCT d.xmin::text FROM pg_depend d WHERE {IS_RECENT}");
        self.connection.query_column(&sql, &[]).await
    }

    /// Returns the objects that have got a dependent since `earlier_writers` was read, and are not in `addresses`.
    pub(crate) async fn unexpected_bindings(
        &mut self,
        earlier_writers: &[String],
        addresses: &Value,
    ) -> Result<Vec<Binding>, PgError> {
        // No name selects the table that a definition is part of, the partitions that a foreign key refers to, or the types
        // that the constructors of a new range type take.
        let sql = format!(
            "WITH used (class, id) AS MATERIALIZED (\
              SELECT DISTINCT refclassid, refobjid FROM pg_depend d \
              WHERE deptype = 'n' AND refobjid >= 16384 AND {IS_RECENT} AND d.xmin::text <> ALL ($1::text[]) \
              AND NOT EXISTS (SELECT FROM pg_depend part WHERE part.deptype IN ('a', 'i') \
               AND (part.classid, part.objid, part.refclassid, part.refobjid) = (d.classid, d.objid, d.refclassid, d.refobjid)) \
              AND NOT EXISTS (SELECT FROM pg_depend part WHERE part.classid = 'pg_proc'::regclass \
               AND (part.classid, part.objid, part.deptype) = (d.classid, d.objid, 'i')) \
              AND NOT EXISTS (SELECT FROM pg_constraint k WHERE (k.tableoid, k.oid) = (d.classid, d.objid) AND conparentid <> 0)), \
             candidates (class, id, name) AS NOT MATERIALIZED ({CANDIDATES}) \
             SELECT (parse_ident(o.schema))[1] AS schema, c.name::text AS name, o.type || ' ' || o.identity AS description, \
              EXISTS (SELECT FROM candidates other \
               WHERE (other.class, other.name) = (used.class, c.name) AND other.id <> used.id OFFSET 0) AS is_ambiguous \
             FROM used, LATERAL (SELECT name FROM candidates c WHERE (c.class, c.id) = (used.class, used.id) OFFSET 0) c, \
              pg_identify_object(class, id, 0) o, pg_identify_object_as_address(class, id, 0) address \
             WHERE NOT EXISTS (SELECT FROM jsonb_to_recordset($2::jsonb) a (type text, object_names text[], object_args text[]) \
              WHERE a.object_names = address.object_names AND a.type = address.type \
              AND a.object_args IS NOT DISTINCT FROM address.object_args) ORDER BY description"
        );
        let rows = self
            .connection
            .query(&sql, &[&earlier_writers, &addresses.to_string()])
            .await?;
        let binding = |row: &Row| {
            Ok(Binding {
                schema: row.get("schema")?,
                name: row.get("name")?,
                description: row.get("description")?,
                is_ambiguous: row.get("is_ambiguous")?,
            })
        };
        rows.iter().map(binding).collect()
    }

    /// Checks that the required objects in [`Effects::uses`](pgcapture_engine::apply::effects::Effects::uses) exist.
    ///
    /// # Errors
    ///
    /// The server's error for the first object that does not exist.
    pub(crate) async fn check_used(&mut self, addresses: &Value) -> Result<(), PgError> {
        // PostgreSQL cannot look up the relation that holds a composite type's attributes.
        let sql = "SELECT count(pg_get_object_address(type, object_names, coalesce(object_args, '{}'))) \
             FROM jsonb_to_recordset($1::jsonb) a (type text, object_names text[], object_args text[], is_optional boolean) \
             WHERE is_optional IS NOT true AND type <> 'composite type'";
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
