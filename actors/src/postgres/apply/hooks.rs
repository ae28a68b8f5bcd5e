//! Hooks: finds the triggers, rules and event triggers that came from the source and would fire in
//! the applier's session.
//!
//! Hooks created by the replica's administrator are meant to fire. The table `pgcapture.hooks`
//! distinguishes the two kinds, and exists only on a replica that has hooks.
//! [`pgcapture_engine::apply::muting`] decides when the source's hooks are disabled.

use pgcapture_engine::{
    apply::muting::{Hook, Muting},
    dump::TableName,
};

use super::{
    Session,
    readers::{REPLICA_TABLES, grant_to_owner_sql},
    tables::has_table,
};
use crate::postgres::{
    Connection, PgError,
    event_triggers::{create_missing_sql, disable_sql},
};

/// Selects the hooks that fire with `session_replication_role = replica`. For a trigger that a
/// partition inherits, `root` is the trigger on the partitioned table. Otherwise it is the hook
/// itself.
const FIRING: &str = "SELECT tableoid AS classid, oid AS objid, xmin AS written, tgrelid AS relid, 'TRIGGER' AS kind, \
      tgname AS name, tgenabled AS state, (WITH RECURSIVE up (id, parent, depth) AS (SELECT g.oid, g.tgparentid, 0 \
       UNION ALL SELECT oid, tgparentid, depth + 1 FROM up JOIN pg_trigger ON oid = parent WHERE tgenabled IN ('A', 'R')) \
       SELECT id FROM up ORDER BY depth DESC LIMIT 1) AS root \
      FROM pg_trigger g WHERE tgenabled IN ('A', 'R') AND (NOT tgisinternal OR tgparentid <> 0) \
     UNION ALL SELECT tableoid, oid, xmin, ev_class, 'RULE', rulename, ev_enabled, oid FROM pg_rewrite \
      WHERE ev_enabled IN ('A', 'R') \
     UNION ALL SELECT e.tableoid, e.oid, e.xmin, NULL, 'EVENT TRIGGER', evtname, evtenabled, e.oid \
      FROM pg_event_trigger e JOIN pg_proc f ON f.oid = evtfoid JOIN pg_namespace n ON n.oid = pronamespace \
      WHERE evtenabled IN ('A', 'R') AND nspname <> 'pgcapture'";

pub(in crate::postgres) const TABLE: &str = "CREATE TABLE IF NOT EXISTS pgcapture.hooks \
     (classid oid, objid oid, is_of_source boolean NOT NULL, PRIMARY KEY (classid, objid))";

/// SQL expression that identifies a hook by kind and name. The names are not quoted as identifiers,
/// because the keywords that need quotes differ between major versions.
const IDENTITY: &str =
    "kind || ' ' || (pg_identify_object_as_address(classid, objid, 0)).object_names::text";

/// Returns a statement that records the hooks created or enabled by the open transaction as the
/// source's, except those that [`Session::restore_triggers`] has enabled. It also records a partition's trigger that
/// still fires although the source's trigger from which it is inherited no longer does.
pub(in crate::postgres) fn remember_new_hooks_sql() -> String {
    let new = format!(
        "FROM ({FIRING}) h WHERE root = objid AND age(written) <= 0 AND age(written) > -10000000"
    );
    let orphans = format!(
        "FROM ({FIRING}) h WHERE root = objid AND kind = 'TRIGGER' AND EXISTS (\
          WITH RECURSIVE up (id) AS (SELECT h.objid UNION SELECT tgparentid FROM up JOIN pg_trigger ON oid = id) \
          SELECT FROM up JOIN pgcapture.hooks k ON (k.classid, k.objid) = (h.classid, id) WHERE is_of_source)"
    );
    let create = format!("{TABLE}; {}", grant_to_owner_sql(&["hooks"]));
    let create = create_missing_sql("hooks", &create);
    // List the hooks first, because creating the table rewrites the catalog rows of all event triggers.
    format!(
        "DO $hooks$ DECLARE classes oid[]; objects oid[]; BEGIN \
         SELECT array_agg(classid), array_agg(objid) INTO classes, objects {new}; IF objects IS NOT NULL THEN {create}; \
         INSERT INTO pgcapture.hooks SELECT unnest(classes), unnest(objects), true \
         ON CONFLICT (classid, objid) DO UPDATE SET is_of_source = true WHERE age(hooks.xmin) > 0; END IF; \
         IF to_regclass('pgcapture.hooks') IS NOT NULL THEN \
         INSERT INTO pgcapture.hooks SELECT classid, objid, true {orphans} ON CONFLICT DO NOTHING; END IF; END $hooks$"
    )
}

/// Returns the names of a source's current hooks.
pub(crate) async fn hooks_of_source(source: &mut Connection) -> Result<Vec<String>, PgError> {
    let sql = format!("SELECT {IDENTITY} FROM ({FIRING}) h");
    // The name of a concurrently dropped hook is NULL.
    let names: Vec<Option<String>> = source.query_column(&sql, &[]).await?;
    Ok(names.into_iter().flatten().collect())
}

pub(in crate::postgres) async fn has_unknown_hooks(
    connection: &mut Connection,
) -> Result<bool, PgError> {
    let mut sql = format!("SELECT 1 FROM ({FIRING}) h WHERE root = objid");
    if has_table(connection, "pgcapture.hooks").await? {
        sql.push_str(" AND (classid, objid) NOT IN (SELECT classid, objid FROM pgcapture.hooks)");
    }
    Ok(!connection.query(&sql, &[]).await?.is_empty())
}

/// Returns the statement that records each unknown hook. `$1` is the result of [`hooks_of_source`].
fn classify_sql(on_conflict: &str) -> String {
    format!(
        "INSERT INTO pgcapture.hooks SELECT classid, objid, {IDENTITY} = ANY ($1) FROM ({FIRING}) h \
         WHERE root = objid ON CONFLICT {on_conflict}"
    )
}

/// Like [`classify_sql`], but a hook that was the replica's own becomes the source's if the source has it too.
pub(in crate::postgres) fn reclassify_sql() -> String {
    classify_sql("(classid, objid) DO UPDATE SET is_of_source = true WHERE excluded.is_of_source")
}

/// Reads the source's hooks on a replica. Call only while no hook is muted.
pub(in crate::postgres) async fn read_hooks(
    connection: &mut Connection,
) -> Result<Muting, PgError> {
    if !has_table(connection, "pgcapture.hooks").await? {
        return Ok(Muting::default());
    }
    let disable = disable_sql("name");
    // A replayed statement may drop an event trigger while it is disabled.
    let sql = format!(
        "SELECT CASE WHEN relid IS NULL THEN {disable} \
          ELSE format('ALTER TABLE ONLY %s DISABLE %s %I', relid::regclass, kind, name) END AS disable, \
         CASE WHEN relid IS NULL THEN format('DO %L', format('BEGIN IF EXISTS (SELECT FROM pg_event_trigger \
          WHERE oid = %s) THEN ALTER EVENT TRIGGER %I ENABLE %s; END IF; END', h.objid, name, mode)) \
          ELSE format('ALTER TABLE ONLY %s ENABLE %s %s %I', relid::regclass, mode, kind, name) END AS enable, \
         (SELECT coalesce(jsonb_agg(jsonb_build_object('schema', nspname, 'table', relname)), '[]')::text FROM pg_class c \
          JOIN pg_namespace n ON n.oid = relnamespace \
          WHERE c.oid = ANY (h.relid || ARRAY(SELECT a.relid::oid FROM pg_partition_ancestors(h.relid) a))) AS tables \
         FROM ({FIRING}) h JOIN pgcapture.hooks k ON k.classid = h.classid AND k.objid = root, \
         LATERAL (SELECT CASE state WHEN 'A' THEN 'ALWAYS' ELSE 'REPLICA' END) m (mode) WHERE is_of_source"
    );
    let rows = connection.query(&sql, &[]).await?;
    let hooks = rows.iter().map(|row| {
        let tables: Vec<TableName> =
            serde_json::from_str(&row.get::<String>("tables")?).map_err(|error| {
                PgError::Protocol(format!("cannot parse the tables of a trigger: {error}"))
            })?;
        Ok(Hook {
            tables,
            disable: row.get("disable")?,
            enable: row.get("enable")?,
        })
    });
    Ok(Muting::new(hooks.collect::<Result<_, PgError>>()?))
}

/// The async methods require that the session has no pending results.
impl Session {
    /// Returns whether there are hooks of unknown origin. That happens if the replica predates
    /// `pgcapture.hooks`, was the source before a switchover, or has been given a hook of its own.
    pub(crate) async fn has_unknown_hooks(&mut self) -> Result<bool, PgError> {
        has_unknown_hooks(&mut self.connection).await
    }

    /// Classifies each unknown hook as the source's if the source has a hook of the same name, and
    /// as the replica's otherwise.
    pub(crate) async fn classify_hooks(&mut self, of_source: &[String]) -> Result<(), PgError> {
        self.connection
            .batch_execute(&create_missing_sql("hooks", TABLE))
            .await?;
        self.connection
            .execute(&classify_sql("DO NOTHING"), &[&of_source])
            .await
    }

    /// Records the hooks that a replayed statement has created, and reloads all hooks.
    pub(crate) async fn remember_new_hooks(&mut self) -> Result<(), PgError> {
        self.connection
            .batch_execute(&remember_new_hooks_sql())
            .await?;
        self.load_hooks().await
    }

    /// Returns the replica's own firing triggers for [`Self::restore_triggers`], if it has any. A trigger
    /// that one of `facts` names exists on the source too, and must get the source's state.
    pub(crate) async fn own_triggers(
        &mut self,
        facts: &[String],
    ) -> Result<Option<String>, PgError> {
        let mut sql = format!(
            "SELECT jsonb_agg(h)::text FROM ({FIRING}) h WHERE kind = 'TRIGGER' AND NOT EXISTS (\
              SELECT FROM unnest($1) fact WHERE starts_with(fact, format('trigger %I in state', name)) \
               OR starts_with(replace(fact, '\"', ''), format('trigger %s in state', name)))"
        );
        if has_table(&mut self.connection, "pgcapture.hooks").await? {
            sql.push_str(" AND (classid, root) NOT IN (SELECT classid, objid FROM pgcapture.hooks WHERE is_of_source)");
        }
        self.connection.query_value(&sql, &[&facts]).await
    }

    /// Enables the replica's own triggers again after a statement on all triggers of a table.
    pub(crate) async fn restore_triggers(&mut self, triggers: &str) -> Result<(), PgError> {
        let sql = "SELECT format('ALTER TABLE ONLY %s ENABLE %s TRIGGER %I; INSERT INTO pgcapture.hooks \
              VALUES (%s, %s, false) ON CONFLICT (classid, objid) DO UPDATE SET is_of_source = false', \
              tgrelid::regclass, CASE state WHEN 'A' THEN 'ALWAYS' ELSE 'REPLICA' END, tgname, classid, objid) \
             FROM jsonb_to_recordset($1::jsonb) h (classid oid, objid oid, state text) \
             JOIN pg_trigger ON oid = objid WHERE tgenabled::text <> state";
        let mut statements = vec![TABLE.to_owned(), grant_to_owner_sql(&["hooks"])];
        let restores: Vec<String> = self.connection.query_column(sql, &[&triggers]).await?;
        statements.extend(restores);
        self.run_own_ddl(statements).await
    }

    /// Loads the source's hooks. Call only while no hook is muted.
    pub(crate) async fn load_hooks(&mut self) -> Result<(), PgError> {
        self.muting = read_hooks(&mut self.connection).await?;
        Ok(())
    }

    /// Queues the statements that disable the source's hooks on a table until [`Self::unmute`] or
    /// the commit.
    pub(crate) fn mute(&mut self, schema: &str, table: &str) {
        for statement in self.muting.before_write(schema, table) {
            self.run(&statement);
        }
    }

    /// Queues the statements that re-enable the triggers and rules that `mute` disabled.
    pub(crate) fn unmute(&mut self) {
        for statement in self.muting.restore() {
            self.run(&statement);
        }
    }

    /// Lets the database's owner read the tables that exist now, including those of an earlier
    /// release, and revokes the write access that default privileges have given. The hooks must be loaded.
    pub(crate) async fn correct_privileges(&mut self) -> Result<(), PgError> {
        self.run_own_ddl(vec![grant_to_owner_sql(REPLICA_TABLES)])
            .await
    }

    /// Runs our own DDL without firing the source's event triggers.
    pub(super) async fn run_own_ddl(&mut self, statements: Vec<String>) -> Result<(), PgError> {
        if statements.is_empty() {
            return Ok(());
        }
        let all = self.muting.around_ddl(statements);
        self.run_all(&all).await
    }
}
