//! Replays the source's DDL on a logical replica and reports its effects.
//!
//! Each statement runs inside a `SECURITY DEFINER` function owned by the statement's author. Code
//! in such a function cannot change its role, which it could after `SET ROLE`. Any session state
//! that the code leaves is removed before the applier continues with its own privileges.

use pgcapture_engine::apply::{
    ddl::Context,
    effects::{DroppedObject, Object},
    superusers::Superuser,
};
use serde_json::json;

use super::Session;
use crate::postgres::{
    PgError, Row,
    ddl::FACTS,
    guard::{self, replay_role::close_definers_sql},
    quote_ident, quote_literal, superusers,
};

/// The wrapper function that runs a statement. It applies only the settings that the event triggers
/// record. It fires deferred triggers itself, because at commit they would run with the applier's
/// privileges.
///
/// The function is replaced on every call, because its previous owner may have changed it. It is
/// not dropped between calls, because the server never frees the compiled form of a dropped
/// function.
const WRAPPER: &str = include_str!("wrapper.sql");

const REJECT_PENDING_TRIGGERS: &str = include_str!("pending_triggers.sql");

/// The wrapper with its argument types.
const SIGNATURE: &str = "pg_temp.pgcapture_replay(text, jsonb, text)";

/// Selects the database if role `$1` needs `TEMP` on it to become the wrapper's owner, and our role can grant that.
const LACKS_TEMP: &str = "SELECT datname::text FROM pg_database d, pg_roles r WHERE datname = current_database() AND rolname = $1::name \
     AND current_setting('is_superuser') = 'off' AND pg_has_role(datdba, 'USAGE') AND NOT has_database_privilege(r.oid, d.oid, 'TEMP')";

/// Lists the session's temporary objects, and the function that has the wrapper's name.
const TEMPORARY: &str = "SELECT objid::text FROM pg_depend WHERE refclassid = 'pg_namespace'::regclass \
     AND refobjid = pg_my_temp_schema() UNION ALL SELECT 'wrapper ' || to_regprocedure(\
     'pg_temp.pgcapture_replay(text, jsonb, text)')::oid ORDER BY 1";

/// Lists the objects that the wrapper dropped. Must be part of the query that calls the wrapper:
/// that query's snapshot still shows the objects and their names, while catalog functions already
/// see them as dropped. A dropped object stays locked until commit.
const DROPPED: &str = "WITH locked AS MATERIALIZED (\
      SELECT coalesce(classid, 'pg_class'::regclass) AS classid, coalesce(objid, relation) AS objid FROM pg_locks \
      WHERE pid = pg_backend_pid() AND mode = 'AccessExclusiveLock' AND locktype IN ('relation', 'object') \
      AND database = (SELECT oid FROM pg_database WHERE datname = current_database())), \
     gone AS MATERIALIZED (SELECT * FROM locked WHERE (pg_identify_object(classid, objid, 0)).identity IS NULL), \
     named (kind, classid, objid, namespace, names) AS (\
      SELECT 'relation', classid, objid, relnamespace, ARRAY[relname] FROM gone \
       JOIN pg_class c ON c.tableoid = classid AND c.oid = objid WHERE relkind IN ('r', 'p', 'm', 'f', 'v', 'S') \
      UNION ALL SELECT 'column', classid, objid, relnamespace, ARRAY[relname, attname] \
       FROM (TABLE locked EXCEPT TABLE gone) kept JOIN pg_class c ON c.tableoid = classid AND c.oid = objid \
       JOIN pg_attribute ON attrelid = objid WHERE relkind IN ('r', 'p') AND NOT relispartition AND attnum > 0 \
       AND NOT attisdropped AND has_column_privilege(objid, attnum, 'SELECT') IS NULL \
      UNION ALL SELECT 'routine', classid, objid, pronamespace, ARRAY[proname] FROM gone \
       JOIN pg_proc p ON p.tableoid = classid AND p.oid = objid \
      UNION ALL SELECT 'type', classid, objid, typnamespace, ARRAY[typname] FROM gone \
       JOIN pg_type t ON t.tableoid = classid AND t.oid = objid \
      UNION ALL SELECT 'policy', classid, objid, relnamespace, ARRAY[relname, polname] FROM gone \
       JOIN pg_policy p ON p.tableoid = classid AND p.oid = objid JOIN pg_class c ON c.oid = polrelid \
      UNION ALL SELECT 'trigger', classid, objid, relnamespace, ARRAY[relname, tgname] FROM gone \
       JOIN pg_trigger g ON g.tableoid = classid AND g.oid = objid JOIN pg_class c ON c.oid = tgrelid \
       WHERE NOT tgisinternal AND tgparentid = 0 \
      UNION ALL SELECT 'rule', classid, objid, relnamespace, ARRAY[relname, rulename] FROM gone \
       JOIN pg_rewrite r ON r.tableoid = classid AND r.oid = objid JOIN pg_class c ON c.oid = ev_class \
      UNION ALL SELECT 'schema', classid, objid, objid, '{}' FROM gone \
       JOIN pg_namespace s ON s.tableoid = classid AND s.oid = objid \
      UNION ALL SELECT 'extension', classid, objid, NULL, ARRAY[extname] FROM gone \
       JOIN pg_extension e ON e.tableoid = classid AND e.oid = objid) \
     SELECT jsonb_build_object('kind', kind, 'names', array_remove(nspname || names, NULL), 'is_member', \
      EXISTS (SELECT FROM pg_depend d WHERE d.classid = o.classid AND d.objid = o.objid AND deptype = 'e')) \
     FROM named o LEFT JOIN pg_namespace n ON n.oid = namespace WHERE coalesce(nspname, '') !~ '^pg_' \
     AND (kind = 'column' OR NOT EXISTS (SELECT FROM pg_depend d WHERE d.classid = o.classid AND d.objid = o.objid \
      AND objsubid = 0 AND deptype IN ('a', 'e', 'i') AND (refobjsubid > 0 OR (refclassid, refobjid) IN (TABLE gone))))";

/// Counts the rows that this session has written to each table.
const ROWS_WRITTEN: &str = "SELECT nspname, relname, written, c.oid FROM pg_class c \
     JOIN pg_namespace n ON n.oid = relnamespace, LATERAL (SELECT pg_stat_get_xact_tuples_inserted(c.oid) \
      + pg_stat_get_xact_tuples_updated(c.oid) + pg_stat_get_xact_tuples_deleted(c.oid)) a (written) \
     WHERE c.oid >= 16384 AND relkind = 'r' AND relpersistence <> 't' AND nspname <> 'pgcapture' AND written > 0";

/// The settings under which the source formats its schema facts.
const FACT_SETTINGS: &str = "SET LOCAL TimeZone = 'UTC'; SET LOCAL DateStyle = 'ISO, MDY'; \
     SET LOCAL IntervalStyle = 'postgres'; SET LOCAL extra_float_digits = 3; SET LOCAL bytea_output = 'hex'; \
     SET LOCAL quote_all_identifiers = off";

/// Rows that a DDL statement wrote to a table as a side effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowsWritten {
    pub schema: String,
    pub table: String,
    pub count: u64,
    oid: u32,
}

/// The effects of a replayed statement on the replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReplayEffects {
    /// Dropped objects, excluding those that are part of another object.
    pub dropped: Vec<DroppedObject>,
    /// The tables that the statement wrote to.
    pub rows: Vec<RowsWritten>,
}

/// These methods require a session with an open transaction and no statements in flight.
impl Session {
    /// Runs DDL as the role in `context`, or as the session's role if `context` names none.
    /// `context` is `None` for DDL captured by the Go implementation's extension, which records no
    /// author.
    ///
    /// Deallocates the session's prepared statements and invalidates every table's guard.
    ///
    /// # Errors
    ///
    /// [`PgError::Server`] if the statement fails. The caller must then roll back to a savepoint
    /// and call [`Self::deallocate_prepared`].
    pub async fn run_ddl(
        &mut self,
        sql: &str,
        context: Option<&Context>,
    ) -> Result<ReplayEffects, PgError> {
        self.run_ddl_in(sql, context, false).await
    }

    /// Like [`Self::run_ddl`]. With `is_unrestricted`, user code could switch away from the role in
    /// `context`, so `sql` must not evaluate any user code.
    pub(crate) async fn run_ddl_in(
        &mut self,
        sql: &str,
        context: Option<&Context>,
        is_unrestricted: bool,
    ) -> Result<ReplayEffects, PgError> {
        let before = self.rows_written().await?;
        let mut muting = self.muting.clone();
        self.run_all(&muting.before_ddl()).await?;
        let drops = guard::drops(&mut self.connection).await?;
        self.run_all(&drops).await?;
        self.connection
            .batch_execute(&Self::default_plans_sql())
            .await?;
        let mut temporary = Vec::new();
        let dropped = match context {
            Some(context) => {
                temporary = self.temporary_objects_after(WRAPPER).await?;
                self.run_wrapped(sql, context, is_unrestricted).await?
            }
            None => {
                // The extension records no search path, so use PostgreSQL's default.
                self.connection
                    .batch_execute("SET search_path = \"$user\", public")
                    .await?;
                self.connection.batch_execute(sql).await?;
                self.connection.batch_execute("RESET ROLE").await?;
                Vec::new()
            }
        };
        // Send this as a separate query, so that the next query is parsed under the restored
        // settings.
        self.connection.batch_execute("RESET ALL").await?;
        self.set_up().await?;
        if context.is_some() {
            self.clean_up(&temporary).await?;
        }
        if !self.has_owners {
            self.connection.batch_execute(&close_definers_sql()).await?;
        }
        self.deallocate_prepared().await?;
        self.run_all(&muting.restore()).await?;
        let rows = self
            .rows_written()
            .await?
            .into_iter()
            .filter_map(|mut now| {
                let known = before.iter().find(|it| it.oid == now.oid);
                now.count = now.count.saturating_sub(known.map_or(0, |it| it.count));
                (now.count > 0).then_some(now)
            });
        Ok(ReplayEffects {
            dropped,
            rows: rows.collect(),
        })
    }

    async fn run_wrapped(
        &mut self,
        sql: &str,
        context: &Context,
        is_unrestricted: bool,
    ) -> Result<Vec<DroppedObject>, PgError> {
        if let Some(role) = &context.role {
            self.give_wrapper_to(role).await?;
        }
        if is_unrestricted {
            let role = context.role.as_deref().map(quote_ident);
            let set_role = role.map(|role| format!("; SET LOCAL ROLE {role}"));
            let sql = format!(
                "ALTER FUNCTION {SIGNATURE} SECURITY INVOKER{}",
                set_role.unwrap_or_default()
            );
            self.connection.batch_execute(&sql).await?;
        }
        // PL/pgSQL rejects SELECT INTO as the last statement of an EXECUTE.
        let statement = quote_literal(&format!("{sql}\n; SELECT"));
        let settings = quote_literal(context.settings.as_deref().unwrap_or("{}"));
        let path = quote_literal(&context.search_path);
        // The statement is a literal, so that `pg_stat_activity` and the server's log show it.
        let call = format!(
            "SELECT unnest(CASE WHEN pg_temp.pgcapture_replay({statement}, {settings}, {path}) \
             THEN ARRAY({DROPPED}) END)"
        );
        let rows = self.connection.simple_query(&call).await?;
        if is_unrestricted {
            self.connection.batch_execute("RESET ROLE").await?;
        }
        let dropped = rows.iter().map(|row| {
            serde_json::from_str(&row.value::<String>()?).map_err(|error| {
                PgError::Protocol(format!("cannot parse a list of dropped objects: {error}"))
            })
        });
        dropped.collect()
    }

    async fn give_wrapper_to(&mut self, role: &str) -> Result<(), PgError> {
        let lacking: Vec<String> = self.connection.query_column(LACKS_TEMP, &[&role]).await?;
        let role = quote_ident(role);
        let mut sql = format!("ALTER FUNCTION {SIGNATURE} OWNER TO {role}");
        if let Some(database) = lacking.first().map(|it| quote_ident(it)) {
            sql = format!(
                "GRANT TEMP ON DATABASE {database} TO {role}; {sql}; REVOKE TEMP ON DATABASE {database} FROM {role}"
            );
        }
        self.connection.batch_execute(&sql).await
    }

    /// Runs `statement` and [`TEMPORARY`] in one round trip. A missing wrapper is listed as `None`.
    async fn temporary_objects_after(
        &mut self,
        statement: &str,
    ) -> Result<Vec<Option<String>>, PgError> {
        let sql = format!("{statement}; {TEMPORARY}");
        let rows = self.connection.simple_query(&sql).await?;
        rows.iter().map(Row::value).collect()
    }

    /// Reclaims ownership of the wrapper, and removes the cursors and temporary objects that a
    /// statement left. Fails if it has left a trigger pending. `before` is the result of [`TEMPORARY`] from before the
    /// statement.
    async fn clean_up(&mut self, before: &[Option<String>]) -> Result<(), PgError> {
        let sql = format!("CLOSE ALL;\n{REJECT_PENDING_TRIGGERS}");
        let now = self.temporary_objects_after(&sql).await?;
        let sql = match now == before {
            true => format!("ALTER FUNCTION {SIGNATURE} OWNER TO CURRENT_USER"),
            false => "DISCARD TEMP".to_owned(),
        };
        self.connection.batch_execute(&sql).await
    }

    async fn rows_written(&mut self) -> Result<Vec<RowsWritten>, PgError> {
        let rows = self.connection.query(ROWS_WRITTEN, &[]).await?;
        let tables = rows.iter().map(|row| {
            Ok(RowsWritten {
                schema: row.get("nspname")?,
                table: row.get("relname")?,
                count: row.get("written")?,
                oid: row.get("oid")?,
            })
        });
        tables.collect()
    }

    /// Returns the schema facts of each object, in input order. The list is empty for an object
    /// that does not exist.
    pub async fn facts(&mut self, objects: &[Object]) -> Result<Vec<Vec<String>>, PgError> {
        let subjects = subjects_sql(objects);
        let sql = format!(
            "SAVEPOINT facts; {FACT_SETTINGS}; WITH subject AS ({subjects}) \
             SELECT n, fact FROM (\n{FACTS}\n) facts; ROLLBACK TO facts; RELEASE facts"
        );
        let mut facts = vec![Vec::new(); objects.len()];
        // A simple query applies the settings, reads the facts and restores the settings in one round
        // trip.
        for row in self.connection.simple_query(&sql).await? {
            if let Some(of_object) = facts.get_mut(row.get::<usize>("n")?) {
                of_object.push(row.get::<Option<String>>("fact")?.unwrap_or_default());
            }
        }
        Ok(facts)
    }

    pub(crate) async fn untrusted_superusers(&mut self) -> Result<Vec<Superuser>, PgError> {
        let mut found = superusers::read(&mut self.connection).await?;
        found.retain(|it| !it.is_trusted());
        Ok(found)
    }

    /// Returns whether any of the objects exists.
    pub(crate) async fn has_any(&mut self, objects: &[Object]) -> Result<bool, PgError> {
        let sql = format!("SELECT EXISTS ({})", subjects_sql(objects));
        self.connection.query_value(&sql, &[]).await
    }

    /// Returns whether the table was created in the open transaction.
    pub async fn is_new(&mut self, schema: &str, table: &str) -> Result<bool, PgError> {
        let sql = "SELECT EXISTS (SELECT FROM pg_catalog.pg_class c \
             JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
             JOIN pg_catalog.pg_type t ON t.oid = c.reltype WHERE n.nspname = $1::name AND c.relname = $2::name \
             AND age(t.xmin) <= age(pg_current_xact_id()::xid))";
        self.connection.query_value(sql, &[&schema, &table]).await
    }
}

/// Returns a query that looks up objects by name, with the columns that [`FACTS`] needs.
fn subjects_sql(objects: &[Object]) -> String {
    let names = objects.iter().enumerate();
    let names =
        names.map(|(n, it)| json!({"n": n, "kind": it.kind, "schema": it.schema, "name": it.name}));
    let names = quote_literal(&serde_json::Value::from_iter(names).to_string());
    format!(
        "SELECT n, kind, id, true AS has_clock \
         FROM jsonb_to_recordset({names}) o (n int, kind text, schema name, name name) \
         LEFT JOIN pg_namespace s ON nspname = schema, LATERAL (\
          SELECT oid FROM pg_class WHERE kind = 'relation' AND relname = name AND relnamespace = s.oid \
          UNION ALL SELECT oid FROM pg_type WHERE kind = 'type' AND typname = name AND typnamespace = s.oid \
          UNION ALL SELECT oid FROM pg_proc WHERE kind = 'routine' AND proname = name AND pronamespace = s.oid \
          UNION ALL SELECT oid FROM pg_extension WHERE kind = 'extension' AND extname = name\
         ) found (id)"
    )
}
