//! Runs statements on a replica's table as the table's owner, if they can run code that the owner has chosen.
//!
//! [`pgcapture_engine::apply::guard`] decides which tables are guarded, from the result of `guard/inspect.sql`.
//! `guard/install.sql` has the functions that change the role. Everything that this module creates is temporary.

pub(super) mod replay_role;

use pgcapture_engine::{
    apply::{
        guard::{Exposure, Guard, Owner, WriteMode},
        muting::Muting,
    },
    dump::TableName,
    tables::coverage::sql_name,
};

use super::{
    PgError,
    connection::wire::Wire,
    quote_ident, quote_literal,
    row::{Row, first_column, first_flag, flag, owned, parsed, text},
};

const INSPECT: &str = include_str!("guard/inspect.sql");
const INSTALL: &str = include_str!("guard/install.sql");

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

/// A table as `guard/inspect.sql` describes it.
#[derive(Debug)]
pub(super) struct InspectedTable {
    pub(super) oid: u32,
    pub(super) exposure: Exposure,
    owner: u32,
    owner_name: String,
    /// The owner lacks a privilege on the table or its schema, or is subject to its row security.
    is_owner_restricted: bool,
    is_partitioned: bool,
    column_count: u32,
}

impl InspectedTable {
    fn of(row: &Row) -> Result<Self, PgError> {
        let malformed = || PgError::Protocol("a malformed table description".to_owned());
        let owner = match text(row, 5) {
            Some("session superuser") => Owner::SessionSuperuser,
            Some("trusted") => Owner::Trusted,
            Some("other") => Owner::Other,
            Some("unreachable") => Owner::Unreachable,
            _ => return Err(malformed()),
        };
        let unsafe_defaults =
            serde_json::from_str(text(row, 2).unwrap_or("[]")).map_err(|error| {
                PgError::Protocol(format!("cannot parse a list of columns: {error}"))
            })?;
        Ok(Self {
            oid: parsed(row, 0).ok_or_else(malformed)?,
            exposure: Exposure {
                runs_code: flag(row, 1),
                unsafe_defaults,
                owner,
            },
            owner: parsed(row, 3).ok_or_else(malformed)?,
            owner_name: owned(row, 4),
            is_owner_restricted: flag(row, 6),
            is_partitioned: flag(row, 7),
            column_count: parsed(row, 8).ok_or_else(malformed)?,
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
    wire: &mut Wire,
    tables: &[&TableName],
) -> Result<Vec<InspectedTable>, PgError> {
    let names = tables.iter().map(|name| quote_literal(&sql_name(name)));
    let names = format!("ARRAY[{}]", Vec::from_iter(names).join(", "));
    let sql = format!(
        "SET LOCAL jit = off; {}",
        INSPECT.replace("$tables", &names)
    );
    wire.query(&sql)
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
    /// Columns that are not omitted now, but would require a guard if they were.
    pub(super) unsafe_defaults: Vec<String>,
}

/// Determines whether a table needs a guard, and creates the objects that its statements need.
/// `is_omitted` selects the columns that inserted rows lack. If `has_owners` is false and the
/// session is a superuser's, a guarded table is first transferred to the `pgcapture_replay` role.
///
/// The guard is valid until a rollback or [`drops`].
pub(super) async fn prepare(
    wire: &mut Wire,
    muting: &Muting,
    name: &TableName,
    is_omitted: impl Fn(&str) -> bool,
    mut has_owners: bool,
) -> Result<PreparedGuard, PgError> {
    loop {
        let Some(table) = inspect(wire, &[name]).await?.pop() else {
            return Ok(PreparedGuard::default());
        };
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
                let root = format!("SELECT 'pg_class'::regclass::oid, {}::oid", table.oid);
                let statements = replay_role::transfer_ownership_sql(wire, &root).await?;
                run_ddl(wire, muting, statements).await?;
                has_owners = true;
            }
            WriteMode::AsOwner => {
                return Ok(PreparedGuard {
                    guard: Some(install_guard(wire, muting, name, &table).await?),
                    unsafe_defaults: Vec::new(),
                });
            }
        }
    }
}

async fn install_guard(
    wire: &mut Wire,
    muting: &Muting,
    name: &TableName,
    table: &InspectedTable,
) -> Result<Guard, PgError> {
    let is_installed = "SELECT to_regclass('pg_temp.pgcapture_row_count') IS NOT NULL";
    let mut statements = Vec::new();
    if !first_flag(&wire.query(is_installed).await?, 0) {
        statements.push(INSTALL.to_owned());
    }
    let (owner, mut relation) = (table.owner, sql_name(name));
    statements.push(format!("SELECT pg_temp.pgcapture_admit({owner}::oid)"));
    if table.is_owner_restricted {
        let (view, create) = table.view(&relation);
        statements.push(create);
        relation = view;
    }
    run_ddl(wire, muting, statements).await?;
    Ok(Guard { owner, relation })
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
    wire: &mut Wire,
    muting: &Muting,
    types: &[u32],
) -> Result<Vec<BoundType>, PgError> {
    let types = Vec::from_iter(types.iter().map(u32::to_string)).join(",");
    let shadow = "pg_temp.pgcapture_shadow(id)";
    let each = format!("unnest('{{{types}}}'::oid[]) WITH ORDINALITY u (id, place)");
    let create = format!("SELECT {shadow} FROM {each}");
    run_ddl(wire, muting, vec![create]).await?;
    let sql = format!(
        "SELECT t.oid, typarray, typreceive = 0 FROM {each}, {shadow} shadow JOIN pg_type t ON t.oid = shadow \
         ORDER BY place"
    );
    let rows = wire.query(&sql).await?;
    let bound = rows.iter().map(|row| BoundType {
        oid: parsed(row, 0).unwrap_or_default(),
        array_oid: parsed(row, 1).unwrap_or_default(),
        is_text_only: flag(row, 2),
    });
    Ok(bound.collect())
}

/// Returns the statements that drop the temporary objects that would block DDL or outlive an
/// owner's privileges.
pub(super) async fn drops(wire: &mut Wire) -> Result<Vec<String>, PgError> {
    Ok(first_column(&wire.query(DROPS).await?))
}

/// Returns a statement that deletes the rows of a table without partitions.
pub(super) fn delete_sql(guard: Option<&Guard>, name: &TableName) -> String {
    match guard {
        Some(guard) => guard.run_sql(&format!("DELETE FROM ONLY {}", guard.relation)),
        None => format!("DELETE FROM ONLY {}", sql_name(name)),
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

async fn run_ddl(wire: &mut Wire, muting: &Muting, statements: Vec<String>) -> Result<(), PgError> {
    let sql = format!(
        "{SUPPRESS_EVENT_TRIGGERS}; {}",
        muting.around_ddl(statements).join("; ")
    );
    wire.query(&sql).await.map(drop)
}
