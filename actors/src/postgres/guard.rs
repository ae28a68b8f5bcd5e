//! Runs statements on a replica's table as the table's owner, if they can run code that the owner has chosen.
//!
//! [`pgcapture_engine::apply::guard`] decides which tables are guarded, from the result of `guard/inspect.sql`.
//! `guard/install.sql` has the functions that change the role. Everything that this module creates is temporary.

pub(super) mod replay_role;

use pgcapture_engine::{
    apply::{
        guard::{Exposure, Guard, Owner, WriteMode},
        muting::Muting,
        stand_ins::{REPLAY_ROLE, SUPERUSER_COMMENT},
    },
    dump::TableName,
    tables::coverage::sql_name,
};

use super::{Connection, PgError, Row, quote_ident, quote_literal};

const INSPECT: &str = include_str!("guard/inspect.sql");
pub(super) const INSTALL: &str = include_str!("guard/install.sql");
/// The subquery that replaces `$unsafe` in a query.
pub(super) const UNSAFE: &str = include_str!("guard/unsafe.sql");

/// Hides the temporary objects from ordinary event triggers and from DDL capture.
const SUPPRESS_EVENT_TRIGGERS: &str =
    "SET LOCAL session_replication_role = replica; SET LOCAL pgcapture.replaying = on";

/// PostgreSQL's column limit for a view.
const COLUMNS_MAX: u32 = 1_600;

/// Generates the statements that drop our temporary objects that depend on a user's tables, types
/// or roles.
const DROPS: &str = "SELECT format('DROP %s IF EXISTS %s CASCADE', type, identity) \
     FROM pg_depend, pg_identify_object(classid, objid, 0) WHERE refclassid = 'pg_namespace'::regclass \
     AND refobjid = pg_my_temp_schema() AND name ~ '^pgcapture_(owner|view|shadow)_'";

/// Stages the rows for a guarded table, each as a record in text form. Staging is needed because
/// COPY cannot run inside a function.
pub(super) const COPY_TO_STAGE: &str = "COPY pg_temp.pgcapture_stage FROM STDIN";

/// Pins the only setting that affects a value's text format and is not fixed at login.
pub(super) const PORTABLE_TEXT: &str = "SET LOCAL lc_monetary = 'C'";

/// What the catalog of a replica does not say about its tables.
#[derive(Clone, Copy, Debug)]
pub(super) struct GuardOptions {
    /// False if the session's role owns tables that other roles control on the source. If the session is a superuser's,
    /// [`prepare`] then transfers a guarded table to the `pgcapture_replay` role.
    pub(super) has_owners: bool,
    pub(super) concurrent_ddl: ConcurrentDdl,
}

/// The owners that can add code to their tables after the inspection. Their tables are guarded even if they have no code yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConcurrentDdl {
    None,
    /// Owners can log in and run DDL, unless they are stand-ins. This is ignored unless the session is a superuser's.
    ByLogins,
    /// The applier may replay the DDL of any owner.
    Replayed,
}

impl ConcurrentDdl {
    /// For a session that excludes the applier's DDL. On a whole schema, [`super::ddl_guard`] rejects all other DDL.
    pub(super) const fn on_replica(is_whole: bool) -> Self {
        if is_whole { Self::None } else { Self::ByLogins }
    }

    /// Returns the condition for such an owner `o`.
    const fn owners_sql(self) -> &'static str {
        match self {
            Self::None => "false",
            Self::ByLogins => {
                "current_setting('is_superuser')::boolean AND NOT starts_with(o.rolname, 'pgcapture_')"
            }
            Self::Replayed => "true",
        }
    }
}

impl GuardOptions {
    /// For a session beside which no DDL runs.
    pub(super) const fn exclusive(has_owners: bool) -> Self {
        Self {
            has_owners,
            concurrent_ddl: ConcurrentDdl::None,
        }
    }
}

/// A table as `guard/inspect.sql` describes it.
#[derive(Debug)]
pub(super) struct InspectedTable {
    pub(super) oid: u32,
    pub(super) exposure: Exposure,
    /// The role that runs the table's code. It is the owner, unless that is a superuser and another
    /// role controls the code. `None` if the role is `pgcapture_replay` and does not exist yet.
    owner: Option<u32>,
    owner_name: String,
    /// The owner lacks a privilege on the table or its schema, or is subject to its row security.
    is_owner_restricted: bool,
    is_partitioned: bool,
    column_count: u32,
}

impl InspectedTable {
    fn of(row: &Row) -> Result<Self, PgError> {
        let owner = match row.get::<String>("owner_kind")?.as_str() {
            "session superuser" => Owner::SessionSuperuser,
            "trusted" => Owner::Trusted,
            "other" => Owner::Other,
            "unreachable" => Owner::Unreachable,
            _ => {
                return Err(PgError::Protocol(
                    "a malformed table description".to_owned(),
                ));
            }
        };
        let unsafe_defaults: Option<String> = row.get("unsafe_defaults")?;
        let unsafe_defaults = serde_json::from_str(unsafe_defaults.as_deref().unwrap_or("[]"))
            .map_err(|error| {
                PgError::Protocol(format!("cannot parse a list of columns: {error}"))
            })?;
        // The privilege checks return NULL for a concurrently dropped schema.
        let is_owner_restricted: Option<bool> = row.get("is_owner_restricted")?;
        Ok(Self {
            oid: row.get("oid")?,
            exposure: Exposure {
                runs_code: row.get("runs_code")?,
                unsafe_defaults,
                owner,
            },
            owner: row.get("role_id")?,
            owner_name: row.get("role_name")?,
            is_owner_restricted: is_owner_restricted.unwrap_or(false),
            is_partitioned: row.get("is_partitioned")?,
            column_count: row.get("column_count")?,
        })
    }

    /// Returns the name of a view for a restricted owner, and the statements that create it.
    /// PostgreSQL checks privileges and row security against the view's owner, which is the
    /// session's role, but still runs functions as the caller.
    fn view(&self, table: &str) -> (String, String) {
        let view = format!("pg_temp.pgcapture_view_{}", self.oid);
        let only = if self.is_partitioned { "" } else { "ONLY " };
        let address = match self.column_count + 2 <= COLUMNS_MAX {
            true => ", tableoid, ctid",
            false => "",
        };
        let sql = format!(
            "DROP VIEW IF EXISTS {view}; CREATE VIEW {view} AS SELECT *{address} FROM {only}{table}; \
             GRANT SELECT, INSERT, UPDATE, DELETE ON {view} TO {}",
            quote_ident(&self.owner_name)
        );
        (view, sql)
    }
}

/// Describes the given tables, skipping any that do not exist.
pub(super) async fn inspect(
    connection: &mut Connection,
    tables: &[&TableName],
    options: GuardOptions,
) -> Result<Vec<InspectedTable>, PgError> {
    let names = tables.iter().map(|name| quote_literal(&sql_name(name)));
    let names = format!("ARRAY[{}]", Vec::from_iter(names).join(", "));
    let sql = INSPECT
        .replace("$unsafe", UNSAFE)
        .replace("$has_owners", &options.has_owners.to_string())
        .replace("$may_run_ddl", options.concurrent_ddl.owners_sql())
        .replace("$stand_in", &quote_literal(REPLAY_ROLE))
        .replace("$superuser_comment", &quote_literal(SUPERUSER_COMMENT))
        .replace("$tables", &names);
    connection
        .simple_query(&sql)
        .await?
        .iter()
        .map(InspectedTable::of)
        .collect()
}

/// The outcome of [`prepare`].
#[derive(Debug, Default)]
pub(super) struct PreparedGuard {
    /// `None` if the table is written directly.
    pub(super) guard: Option<Guard>,
    /// Columns whose defaults would require a guard, if an inserted row omitted the column.
    pub(super) unsafe_defaults: Vec<String>,
}

/// Determines whether a table needs a guard, and creates the objects that its statements need.
/// `is_omitted` selects the columns that inserted rows lack.
///
/// The guard is valid until a rollback or [`drops`].
pub(super) async fn prepare(
    connection: &mut Connection,
    muting: &Muting,
    name: &TableName,
    is_omitted: impl Fn(&str) -> bool,
    mut options: GuardOptions,
) -> Result<PreparedGuard, PgError> {
    loop {
        let Some(table) = inspect(connection, &[name], options).await?.pop() else {
            return Ok(PreparedGuard::default());
        };
        let has_owners = options.has_owners;
        match table.exposure.write_mode(&is_omitted, has_owners) {
            WriteMode::Directly => {
                let exposure = &table.exposure;
                let mut unsafe_defaults = exposure.unsafe_defaults.clone();
                unsafe_defaults.retain(|column| {
                    exposure.write_mode(|it| it == column.as_str(), has_owners)
                        != WriteMode::Directly
                });
                return Ok(PreparedGuard {
                    guard: None,
                    unsafe_defaults,
                });
            }
            WriteMode::Unguarded => {
                tracing::warn!(
                    table = %name,
                    owner = table.owner_name,
                    "the replica's role cannot act as the table's owner, so the table's functions run with \
                     the privileges of the replica's role"
                );
                return Ok(PreparedGuard::default());
            }
            WriteMode::AsStandIn => {
                let root = "SELECT 'pg_class'::regclass::oid, $1";
                let statements =
                    replay_role::transfer_ownership_sql(connection, root, &[&table.oid]).await?;
                run_ddl(connection, muting, statements).await?;
                options.has_owners = true;
            }
            WriteMode::AsOwner => {
                let Some(owner) = table.owner else {
                    let create = format!("CREATE ROLE {REPLAY_ROLE} NOLOGIN");
                    run_ddl(connection, muting, vec![create]).await?;
                    continue;
                };
                return Ok(PreparedGuard {
                    guard: Some(install_guard(connection, muting, name, &table, owner).await?),
                    unsafe_defaults: Vec::new(),
                });
            }
        }
    }
}

async fn install_guard(
    connection: &mut Connection,
    muting: &Muting,
    name: &TableName,
    table: &InspectedTable,
    owner: u32,
) -> Result<Guard, PgError> {
    let is_installed = "SELECT to_regclass('pg_temp.pgcapture_row_count') IS NOT NULL";
    let mut statements = Vec::new();
    if !connection.query_value::<bool>(is_installed, &[]).await? {
        statements.push(INSTALL.to_owned());
    }
    let mut relation = sql_name(name);
    statements.push(format!("SELECT pg_temp.pgcapture_admit({owner}::oid)"));
    if table.is_owner_restricted {
        let (view, create) = table.view(&relation);
        statements.push(create);
        relation = view;
    }
    run_ddl(connection, muting, statements).await?;
    Ok(Guard {
        owner,
        table: table.oid,
        relation,
    })
}

/// The type used to bind the values of a guarded table's column.
#[derive(Debug)]
pub(super) struct BoundType {
    pub(super) oid: u32,
    pub(super) array_oid: u32,
    pub(super) is_text_only: bool,
}

/// For each type, returns a type that accepts the same values without running domain checks.
/// Requires that a table's guard has already been prepared.
pub(super) async fn bound_types(
    connection: &mut Connection,
    muting: &Muting,
    types: &[u32],
) -> Result<Vec<BoundType>, PgError> {
    let list = Vec::from_iter(types.iter().map(u32::to_string)).join(",");
    let create = format!("SELECT pg_temp.pgcapture_shadow(id) FROM unnest('{{{list}}}'::oid[]) id");
    run_ddl(connection, muting, vec![create]).await?;
    let sql = "SELECT t.oid, typarray AS array_oid, typreceive = 0 AS is_text_only \
         FROM unnest($1) WITH ORDINALITY u (id, place), pg_temp.pgcapture_shadow(id) shadow \
         JOIN pg_type t ON t.oid = shadow ORDER BY place";
    let rows = connection.query(sql, &[&types]).await?;
    let bound = rows.iter().map(|row| {
        Ok(BoundType {
            oid: row.get("oid")?,
            array_oid: row.get("array_oid")?,
            is_text_only: row.get("is_text_only")?,
        })
    });
    bound.collect()
}

/// Returns the statements that drop the temporary objects that would block DDL or outlive an
/// owner's privileges.
pub(super) async fn drops(connection: &mut Connection) -> Result<Vec<String>, PgError> {
    connection.query_column(DROPS, &[]).await
}

/// Returns the SQL that deletes the rows of a table without partitions, or only those that match a
/// publication's row filter.
pub(super) fn delete_sql(guard: Option<&Guard>, name: &TableName, filter: Option<&str>) -> String {
    let condition = filter.unwrap_or("true");
    let delete = match guard {
        Some(guard) => guard.run_sql(&format!(
            "DELETE FROM ONLY {} WHERE {condition}",
            guard.relation
        )),
        None => format!("DELETE FROM ONLY {} WHERE {condition}", sql_name(name)),
    };
    match filter {
        Some(_) => format!("{PORTABLE_TEXT}; {delete}; SET LOCAL lc_monetary TO DEFAULT"),
        None => delete,
    }
}

/// Returns the statements to run before and after [`COPY_TO_STAGE`]. `columns` is a quoted,
/// comma-separated list. The statements are DDL, and must run in a transaction.
///
/// The text is cast to the row type of a view, because a cast from text to a column's type could be
/// user-defined.
pub(super) fn staging_sql(guard: &Guard, columns: &str) -> (String, String) {
    let relation = &guard.relation;
    let before = format!(
        "{PORTABLE_TEXT}; CREATE VIEW pg_temp.pgcapture_row AS SELECT {columns} FROM {relation}; \
         CREATE TABLE pg_temp.pgcapture_stage (line text); GRANT SELECT ON pg_temp.pgcapture_stage TO PUBLIC"
    );
    let names = match columns.is_empty() {
        true => String::new(),
        false => format!("({columns})"),
    };
    // OFFSET keeps the planner from repeating the cast for each column.
    let insert = guard.run_sql(&format!(
        "INSERT INTO {relation} {names} OVERRIDING SYSTEM VALUE SELECT (r).* \
         FROM (SELECT line::pg_temp.pgcapture_row AS r FROM pg_temp.pgcapture_stage OFFSET 0) staged"
    ));
    let after =
        format!("{insert}; DROP VIEW pg_temp.pgcapture_row; DROP TABLE pg_temp.pgcapture_stage");
    (before, after)
}

async fn run_ddl(
    connection: &mut Connection,
    muting: &Muting,
    statements: Vec<String>,
) -> Result<(), PgError> {
    let sql = format!(
        "{SUPPRESS_EVENT_TRIGGERS}; {}",
        muting.around_ddl(statements).join("; ")
    );
    connection.batch_execute(&sql).await
}
