//! The replica's side of the initial copy: its lock, schema creation, and cleanup of an unfinished
//! copy.
//!
//! While a copy is unfinished, `pgcapture.copies` has a marker row that lists the created objects
//! by catalog and OID. The row is written in the transaction that creates them, so a restarted copy
//! drops exactly those objects. The last transaction creates the indexes, stores the position and
//! deletes the row. A copy is therefore either complete or restartable.

use std::collections::HashMap;

use pgcapture_engine::{
    apply::effects::OwnedObject,
    codes::initial_copy as codes,
    excerpt::short_list,
    lsn::Lsn,
    tables::coverage::{quote_ident, sql_name},
};

use super::{CopyError, CopyTable, Plan, Snapshot, error::without_row, whole};
use crate::postgres::{
    Config, Connection, PgError,
    apply::{
        hooks::remember_new_hooks_sql,
        position::{self, Position, PositionError},
        readers::grant_to_owner_sql,
    },
    ddl_guard::{self, GuardedDdl},
    guard::{
        self,
        replay_role::{close_definers_sql, transfer_ownership_sql},
    },
    quote_literal,
    stand_ins::{
        CREATE_HANDOVERS, align_owners_sql, align_privileges_sql, hand_over_sql, obstacle,
        owned_objects, record_handover_sql, role_names,
    },
};

/// Maximum number of conflicting tables to name in an error.
const REPORTED_MAX: usize = 10;

const CREATE_PROGRESS_TABLES: &str = "CREATE TABLE IF NOT EXISTS pgcapture.copies \
     (id text PRIMARY KEY, catalogs oid[] NOT NULL, objects oid[] NOT NULL, \
     is_whole boolean NOT NULL, signature bytea NOT NULL, snapshot text NOT NULL, at pg_lsn NOT NULL, \
     pages bigint[] NOT NULL, bytes bigint[] NOT NULL, made_at timestamptz NOT NULL DEFAULT current_timestamp); \
     CREATE TABLE IF NOT EXISTS pgcapture.copied_pieces (place int, first_page bigint, file oid NOT NULL, \
     row_count bigint NOT NULL, horizon bigint NOT NULL, PRIMARY KEY (place, first_page))";

/// The order matters: the first DELETE waits for pieces that are being committed.
const CLEAR_PROGRESS: &str = "DELETE FROM pgcapture.copies; DELETE FROM pgcapture.copied_pieces";

/// Catalogs of the objects that belong to no schema and are copied only with the whole schema.
const OUTSIDE_SCHEMAS: [&str; 8] = [
    "pg_namespace",
    "pg_extension",
    "pg_cast",
    "pg_language",
    "pg_transform",
    "pg_am",
    "pg_foreign_data_wrapper",
    "pg_foreign_server",
];

/// Lists the remaining objects of unfinished copies in a valid drop order: tables first, then the
/// objects that they used, newest first.
const LEFTOVER_OBJECTS: &str = "SELECT CASE i.type WHEN 'statistics object' THEN 'statistics' \
     ELSE replace(i.type, '-', ' ') END AS kind, i.identity, c.is_whole FROM pgcapture.copies c \
     CROSS JOIN LATERAL unnest(c.catalogs, c.objects) o (catalog, object) \
     CROSS JOIN LATERAL pg_identify_object(o.catalog, o.object, 0) i WHERE i.identity IS NOT NULL \
     ORDER BY i.type <> 'view', i.type <> 'table', i.type <> 'sequence', o.object DESC";

/// Selects the OIDs of the objects that an unfinished copy has created, with their parts: the relation of a composite type,
/// the sequence of an identity column, and the members of an extension.
const UNFINISHED_OBJECTS: &str = "WITH RECURSIVE parts (catalog, part) AS (SELECT unnest(catalogs), unnest(objects) FROM pgcapture.copies \
     UNION SELECT classid, objid FROM parts JOIN pg_depend ON (refclassid, refobjid) = (catalog, part) \
     WHERE deptype IN ('i', 'e')) SELECT part FROM parts";

/// Selects whether any other object depends on an object that an unfinished copy created.
const HAS_DEPENDENTS: &str = "WITH RECURSIVE parts (catalog, part) AS (SELECT unnest(catalogs), unnest(objects) FROM pgcapture.copies \
     UNION SELECT classid, objid FROM parts JOIN pg_depend ON (refclassid, refobjid) = (catalog, part) WHERE deptype <> 'n') \
     SELECT EXISTS (SELECT FROM parts JOIN pg_depend ON (refclassid, refobjid) = (catalog, part) \
     WHERE (classid, objid) NOT IN (TABLE parts))";

/// The settings that `pg_dump` output expects.
pub(super) const SETTINGS: &str = "SET check_function_bodies = false; \
     SET client_min_messages = warning; SET search_path = ''; SET row_security = off; ";

/// Commits to disk even on a server whose commits are asynchronous. The cluster never repeats a finished copy.
const DURABLE_COMMIT: &str = "SELECT pg_catalog.set_config('synchronous_commit', 'local', true) \
     WHERE pg_catalog.current_setting('synchronous_commit') = 'off'; COMMIT";

/// A session that holds the replica's lock.
#[derive(Debug)]
pub struct Target {
    pub(super) connection: Connection,
}

impl Target {
    /// Connects and takes the database's apply lock.
    ///
    /// # Errors
    ///
    /// Also fails if another session is applying changes to the database.
    pub async fn open(config: &Config) -> Result<Self, CopyError> {
        let mut connection = connect(config).await?;
        let doing = "take the database's apply lock";
        match position::reclaim_lock(&mut connection, None).await {
            Ok(()) => {}
            Err(PositionError::Postgres(error)) => return Err(CopyError::on_target(doing)(error)),
            Err(held @ PositionError::Held { .. }) => {
                return Err(CopyError::check(held.error_code(), held.to_string()));
            }
        }
        let prepared = async {
            // Keep the replica's event triggers from recording the copy as local DDL.
            connection
                .batch_execute(
                    "SET session_replication_role = replica; SET pgcapture.replaying = on",
                )
                .await?;
            // Use one transaction. Once the position table is visible, the catalog sync for dumps could
            // run the same grant concurrently.
            connection.batch_execute("BEGIN").await?;
            position::prepare(&mut connection).await?;
            let grant = grant_to_owner_sql(&["sources", "copies", "copied_pieces"]);
            connection
                .batch_execute(&format!("{CREATE_PROGRESS_TABLES}; {grant}; COMMIT"))
                .await
        };
        prepared
            .await
            .map_err(CopyError::on_target("create the schema pgcapture"))?;
        Ok(Self { connection })
    }

    /// Returns the applied position of change log `id`. If there is one, an earlier copy finished
    /// but its completion was never reported.
    pub async fn position(&mut self, id: &str) -> Result<Option<Position>, CopyError> {
        let position = position::read(&mut self.connection, id).await;
        position.map_err(CopyError::on_target("read the applied position"))
    }

    /// Keeps untrusted roles from changing the copied objects while this session holds the lock.
    pub async fn guard_ddl(&mut self, is_whole: bool) -> Result<(), CopyError> {
        let ddl = GuardedDdl::of_replica(is_whole);
        let installed = ddl_guard::install_for_copy(&mut self.connection, ddl).await;
        installed.map_err(CopyError::on_target("block the DDL of other roles"))
    }

    /// Returns whether an earlier copy has created objects and has not finished.
    pub async fn has_unfinished_copy(&mut self) -> Result<bool, CopyError> {
        let sql = "SELECT EXISTS (TABLE pgcapture.copies)";
        let found = self.connection.query_value(sql, &[]).await;
        found.map_err(CopyError::on_target("look for an unfinished copy"))
    }

    /// Drops the objects that an unfinished copy created.
    ///
    /// # Errors
    ///
    /// Fails if other objects now depend on them.
    pub async fn clear(&mut self) -> Result<(), CopyError> {
        let doing = "drop the objects left by an unfinished copy";
        let drops = drop_leftovers_sql(&mut self.connection).await;
        let drops = drops.map_err(CopyError::on_target(doing))?;
        let sql = format!("BEGIN; {drops}{CLEAR_PROGRESS}; COMMIT");
        self.run(&sql).await.map_err(CopyError::on_target(doing))
    }

    /// Adds the objects to the plan that later DDL may need, and that the replica accepts.
    pub async fn add_unused(
        &mut self,
        source: &mut Connection,
        plan: &mut Plan,
    ) -> Result<(), CopyError> {
        // The preflight checks have warned of the omitted objects.
        plan.add_unused(source, &mut self.connection)
            .await
            .map(drop)
    }

    /// Checks that the replica has no conflicting objects and has everything that the schema
    /// requires.
    ///
    /// # Errors
    ///
    /// For example [`codes::NOT_EMPTY`], with the conflicting names.
    pub async fn check(&mut self, source: &mut Connection, plan: &Plan) -> Result<(), CopyError> {
        let obstacles = whole::obstacles(source, &mut self.connection, plan).await?;
        if let Some(error) = obstacles.errors.into_iter().next() {
            return Err(error);
        }
        let found = conflicting_relations(&mut self.connection, plan).await;
        let found = found.map_err(CopyError::on_target("check for existing objects"))?;
        match found {
            None => Ok(()),
            Some(names) => Err(CopyError::check(&codes::NOT_EMPTY, names)),
        }
    }

    /// Adapts the plan and this session to the differences between the two servers.
    pub async fn adapt(
        &mut self,
        source: &mut Connection,
        plan: &mut Plan,
    ) -> Result<(), CopyError> {
        plan.adapt(source, &mut self.connection).await
    }

    /// Creates the tables and the marker row in one transaction. On error, nothing is created.
    pub async fn create_tables(
        &mut self,
        id: &str,
        snapshot: &Snapshot,
        at: Lsn,
        plan: &Plan,
        sql: &str,
    ) -> Result<(), CopyError> {
        let schemas = plan.schemas.iter().filter(|_| !plan.is_whole).map(|name| {
            let name = quote_ident(name);
            format!("CREATE SCHEMA IF NOT EXISTS {name};\n")
        });
        let schemas: String = schemas.collect();
        let earlier_schemas = "SELECT quote_literal(array_agg(oid)) FROM pg_namespace";
        let earlier_schemas = self.connection.query_value(earlier_schemas, &[]).await;
        let earlier_schemas: String =
            earlier_schemas.map_err(CopyError::on_target("list the schemas"))?;
        let each = |write: fn(&CopyTable) -> String, between| {
            plan.tables
                .iter()
                .map(write)
                .collect::<Vec<_>>()
                .join(between)
        };
        let sql = format!(
            "{SETTINGS}BEGIN;\n{schemas}{sql}\n; {}; INSERT INTO pgcapture.copies \
             SELECT {}, coalesce(array_agg(classid), '{{}}'), coalesce(array_agg(objid), '{{}}'), \
             {}, sha256(convert_to({}, 'UTF8')), {}, '{at}', '{{{}}}', '{{{}}}' \
             FROM ({}) made; {}; {}; COMMIT",
            empty_sql(plan),
            quote_literal(id),
            plan.is_whole,
            quote_literal(&signature_text(plan, sql)),
            quote_literal(snapshot.name()),
            each(|table| table.size.pages.to_string(), ","),
            each(|table| table.size.bytes.to_string(), ","),
            created_objects_sql(plan.is_whole, &earlier_schemas),
            if plan.is_whole {
                String::new()
            } else {
                close_definers_sql()
            },
            ddl_guard::set_copying_sql(true),
        );
        self.run(&sql)
            .await
            .map_err(schema_error("create the tables"))
    }

    /// Transfers the copied objects to the stand-ins of their owners. This is done only if the
    /// replica's role can use stand-ins, and if DDL will be replayed, a table contains
    /// code chosen by such a role, or the restore `has_guarded_entries`. The check for code runs on the
    /// source, because the replica has no indexes yet.
    ///
    /// Returns the source's statistics, which do not exist on the replica yet. [`Self::finish`] transfers them.
    pub async fn transfer_to_stand_ins(
        &mut self,
        id: &str,
        source: &mut Connection,
        plan: &Plan,
        has_guarded_entries: bool,
    ) -> Result<Vec<OwnedObject>, CopyError> {
        let doing = "transfer the tables to unprivileged roles";
        if plan.is_whole {
            return Ok(Vec::new());
        }
        // An earlier attempt at this copy may have recorded a handover of objects that have been dropped since.
        let reset = format!(
            "{CREATE_HANDOVERS}; {}; DELETE FROM pgcapture.handovers WHERE source = {}",
            grant_to_owner_sql(&["handovers"]),
            quote_literal(id)
        );
        self.run(&reset)
            .await
            .map_err(CopyError::on_target(doing))?;
        if !self.can_use_stand_ins().await? {
            return Ok(Vec::new());
        }
        if !plan.replays_ddl && !has_guarded_entries && !has_code(source, &plan.tables).await? {
            return Ok(Vec::new());
        }
        // Transfer all objects, because a function may call others by name, and those may be
        // SECURITY DEFINER. The schema of an extension keeps its owner if it has objects of the replica's own.
        let made = format!(
            "SELECT o.* FROM pgcapture.copies, unnest(catalogs, objects) o (classid, objid) \
             WHERE classid <> 'pg_extension'::regclass \
             UNION SELECT 'pg_namespace'::regclass, extnamespace FROM pg_extension WHERE oid IN ({UNFINISHED_OBJECTS}) \
             AND extnamespace >= 16384 AND NOT EXISTS (SELECT FROM pg_depend WHERE refclassid = 'pg_namespace'::regclass \
              AND refobjid = extnamespace AND objid NOT IN ({UNFINISHED_OBJECTS}))"
        );
        let transferred = async {
            let mut statements = transfer_ownership_sql(&mut self.connection, &made, &[]).await?;
            statements.push(record_handover_sql(id));
            self.run_together(&statements).await?;
            let roles = role_names(source).await?;
            let statements = align_owners_sql(source, &mut self.connection, &roles, &[]).await?;
            self.run_together(&statements).await?;
            let statements = align_privileges_sql(source, &mut self.connection, roles, &[]).await?;
            self.run_together(&statements).await
        };
        transferred.await.map_err(CopyError::on_target(doing))?;
        let objects = owned_objects(source, None).await;
        let mut objects = objects.map_err(CopyError::on_source("list the owners"))?;
        objects.retain(|it| it.keyword == "STATISTICS" && plan.needs_statistics(it.oid));
        Ok(objects)
    }

    async fn run_together(&mut self, statements: &[String]) -> Result<(), PgError> {
        self.run(&format!("BEGIN; {}; COMMIT", statements.join("; ")))
            .await
    }

    /// Completes the copy: creates the post-data objects and stores the position, in one
    /// transaction. On error, nothing is changed. `statistics` is the result of [`Self::transfer_to_stand_ins`].
    pub async fn finish(
        &mut self,
        id: &str,
        sql: &str,
        position: &Position,
        statistics: &[OwnedObject],
    ) -> Result<(), CopyError> {
        let finished = async {
            self.run(&format!("{SETTINGS}BEGIN;\n{sql}")).await?;
            let transfers = hand_over_sql(&mut self.connection, statistics).await?;
            self.run(&format!(
                "{}; {}; {}; {}; {CLEAR_PROGRESS}; {DURABLE_COMMIT}",
                transfers.join("; "),
                remember_new_hooks_sql(),
                ddl_guard::set_copying_sql(false),
                position::write_sql(id, position)
            ))
            .await
        };
        let doing = "create the indexes and finish the copy";
        finished.await.map_err(schema_error(doing))
    }

    pub(super) async fn can_use_stand_ins(&mut self) -> Result<bool, CopyError> {
        let is_usable = obstacle(&mut self.connection).await.map(|it| it.is_none());
        is_usable.map_err(CopyError::on_target("check the role's privileges"))
    }

    async fn run(&mut self, sql: &str) -> Result<(), PgError> {
        let done = self.connection.batch_execute(sql).await;
        if matches!(done, Err(PgError::Server(_))) {
            self.connection.batch_execute("ROLLBACK").await?;
        }
        done
    }
}

/// Returns a statement that empties the tables that an extension has populated, because their rows
/// are also copied from the source. Empty tables are skipped, because planning a DELETE can run
/// code of the table's owner.
fn empty_sql(plan: &Plan) -> String {
    let names = plan
        .tables
        .iter()
        .map(|it| quote_literal(&sql_name(&it.name)));
    let body = format!(
        "DECLARE filled regclass; BEGIN FOR filled IN SELECT relation FROM unnest(ARRAY[{}]::regclass[]) relation \
         WHERE pg_relation_size(relation) > 0 LOOP EXECUTE format('DELETE FROM ONLY %s', filled); END LOOP; END",
        Vec::from_iter(names).join(", ")
    );
    format!("DO {}", quote_literal(&body))
}

/// Returns the text whose hash identifies a copy: its tables and the `schema` statements that
/// create them.
pub(super) fn signature_text(plan: &Plan, schema: &str) -> String {
    let tables: String = plan.tables.iter().map(CopyTable::signature).collect();
    tables + schema
}

/// Returns a query for the objects that the open transaction created, found through their
/// dependency on a schema. Excludes extension members and internal parts of other objects.
///
/// `earlier_schemas` is an array literal of OIDs. A `GRANT` makes such a schema look new.
fn created_objects_sql(is_whole: bool, earlier_schemas: &str) -> String {
    let is_new = "xmin = pg_current_xact_id()::xid";
    let others = OUTSIDE_SCHEMAS.iter().filter(|_| is_whole).map(|catalog| {
        format!(
            " UNION SELECT tableoid, oid FROM {catalog} WHERE {is_new} AND oid >= 16384 \
             AND oid NOT IN (SELECT oid FROM pg_namespace WHERE nspname ~ '^(public$|pg_)' OR oid = ANY ({earlier_schemas}))"
        )
    });
    format!(
        "SELECT * FROM (SELECT classid, objid FROM pg_depend WHERE {is_new} AND deptype = 'n' \
         AND refclassid = 'pg_namespace'::regclass AND classid <> 'pg_extension'::regclass{} \
         UNION SELECT tableoid, oid FROM pg_extension WHERE {is_new}) d \
         WHERE NOT EXISTS (SELECT FROM pg_depend o WHERE o.classid = d.classid AND o.objid = d.objid \
         AND o.objsubid = 0 AND o.deptype IN ('e', 'i'))",
        others.collect::<String>()
    )
}

/// Returns the statements that drop the objects of unfinished copies.
async fn drop_leftovers_sql(replica: &mut Connection) -> Result<String, PgError> {
    let mut objects: Vec<(String, String)> = Vec::new();
    let mut is_whole = false;
    for row in replica.query(LEFTOVER_OBJECTS, &[]).await? {
        objects.push((row.get("kind")?, row.get("identity")?));
        is_whole |= row.get::<bool>("is_whole")?;
    }
    // Tables and functions may depend on each other, which needs CASCADE. If other objects depend on
    // the copy's, omit CASCADE, so that PostgreSQL fails and names them.
    let is_contained = is_whole || !replica.query_value::<bool>(HAS_DEPENDENTS, &[]).await?;
    let cascade = if is_contained { " CASCADE" } else { "" };
    // Drop all tables in one statement, because they may reference each other.
    let tables = objects.iter().filter(|(kind, _)| kind == "table");
    let tables: Vec<_> = tables.map(|(_, name)| name.as_str()).collect();
    let together =
        (!tables.is_empty()).then(|| format!("DROP TABLE {}{cascade}; ", tables.join(", ")));
    let each = objects
        .iter()
        .map(|(kind, name)| format!("DROP {kind} IF EXISTS {name}{cascade}; "));
    Ok(together.into_iter().chain(each).collect())
}

/// Connects to the replica.
pub(super) async fn connect(config: &Config) -> Result<Connection, CopyError> {
    let connected = super::session::connect(config).await;
    connected.map_err(CopyError::on_target("connect"))
}

/// Returns [`UNFINISHED_OBJECTS`], or a query that finds no object if no copy has ever started.
pub(super) async fn unfinished_objects_sql(
    connection: &mut Connection,
) -> Result<&'static str, PgError> {
    let has_marks = "SELECT to_regclass('pgcapture.copies') IS NOT NULL";
    let has_marks: bool = connection.query_value(has_marks, &[]).await?;
    Ok(if has_marks {
        UNFINISHED_OBJECTS
    } else {
        "SELECT 0::oid"
    })
}

/// Returns a message that names the plan's relations that already exist. Ignores the objects of an unfinished copy,
/// which are recreated, and the members of an installed extension unless the copy would replace their rows.
pub(super) async fn conflicting_relations(
    connection: &mut Connection,
    plan: &Plan,
) -> Result<Option<String>, PgError> {
    let ours = unfinished_objects_sql(connection).await?;
    let names: Vec<String> = plan.created.iter().map(sql_name).collect();
    let copied = Vec::from_iter(plan.tables.iter().map(|it| sql_name(&it.name)));
    let sql = format!(
        "SELECT name FROM unnest($1) name \
         WHERE to_regclass(name) IS NOT NULL AND to_regclass(name)::oid NOT IN ({ours}) \
         AND (name = ANY ($2) OR NOT EXISTS (SELECT FROM pg_class c JOIN pg_depend ON deptype = 'e' \
           AND (classid, objid) IN ((c.tableoid, c.oid), ('pg_type'::regclass, reltype)) WHERE c.oid = to_regclass(name)))"
    );
    let existing: Vec<String> = connection.query_column(&sql, &[&names, &copied]).await?;
    let named = short_list(&existing, REPORTED_MAX, ", ");
    Ok((!existing.is_empty()).then(|| format!("the replica already has {named}")))
}

/// Maps a server error from a schema statement to an error code.
fn schema_error(doing: &'static str) -> impl FnOnce(PgError) -> CopyError {
    move |error| {
        let error = without_row(error);
        let Some(server) = error.server_error() else {
            return CopyError::on_target(doing)(error);
        };
        let error_code = match server.sqlstate.as_str() {
            // A relation, function, type or other object already exists.
            "42P07" | "42723" | "42710" | "42P06" => &codes::NOT_EMPTY,
            "42501" | "25006" => &codes::NOT_WRITABLE,
            "0A000" | "58P01" if server.message.contains("extension") => &codes::EXTENSION_MISSING,
            _ if server.sqlstate.starts_with("57") || server.sqlstate.starts_with("53") => {
                return CopyError::on_target(doing)(error);
            }
            _ => &codes::SCHEMA_REJECTED,
        };
        CopyError::check(error_code, format!("cannot {doing}: {server}"))
    }
}

/// Returns whether copying any of the tables runs code of its owner.
async fn has_code(source: &mut Connection, tables: &[CopyTable]) -> Result<bool, CopyError> {
    let names: Vec<_> = tables.iter().map(|table| &table.name).collect();
    let found = guard::inspect(source, &names, guard::GuardOptions::exclusive(false)).await;
    let found = found.map_err(CopyError::on_source("look for code in the tables"))?;
    let found: HashMap<_, _> = found.into_iter().map(|it| (it.oid, it.exposure)).collect();
    Ok(tables.iter().any(|table| {
        let exposure = found.get(&table.oid);
        exposure.is_some_and(|exposure| exposure.has_code(|it| table.omits(it)))
    }))
}
