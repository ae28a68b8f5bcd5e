//! Keeps the code of a table's owner from running with our privileges when we read the table.
//!
//! To plan any query, PostgreSQL simplifies the table's index expressions, statistics and partition
//! keys, and calls the immutable functions that have constant arguments. `read_guard/inspect.sql` and
//! `read_guard/calls.rs` find out whether that can reach untrusted code. Most tables have none, and
//! are read directly. The others are read through the temporary function of `read_guard/install.sql`,
//! or not at all. Check constraints are never simplified, because sessions disable
//! `constraint_exclusion`.
//!
//! The planner uses the current catalog, so the inspection must not use an old snapshot. No lock that
//! a reader may take keeps an owner from adding code between the inspection and the query.

mod calls;

use pgcapture_engine::{
    codes::dump_source::OWNER_CODE, dump::TableName, tables::coverage::sql_name,
};

use super::{
    Connection, PgError, Row, connection::wire::Wire, private_function::make_private_sql,
    quote_literal,
};

const INSPECT: &str = include_str!("read_guard/inspect.sql");
const INSTALL: &str = include_str!("read_guard/install.sql");

/// The function's name in [`INSTALL`]. Each owner gets a function with its OID as a suffix.
const FUNCTION: &str = "pg_temp.pgcapture_read";

/// Settings for creating the temporary function. The commit does not wait for standbys, and event
/// triggers are suppressed if the role has the privilege.
const BEFORE_INSTALL: &str = "SET LOCAL synchronous_commit = off; SET LOCAL pgcapture.replaying = on; \
     DO $$ BEGIN SET LOCAL session_replication_role = replica; EXCEPTION WHEN insufficient_privilege THEN NULL; END $$";

/// Untrusted code that planning a query on a table may run.
#[derive(Debug)]
pub(super) struct PlannedCode {
    owner: u32,
    /// The index, statistics object or partition key that has the code.
    object: String,
    /// Why the table cannot be read as its owner.
    obstacle: Option<String>,
    /// Whether the inspecting session has the owner's function.
    pub(super) is_installed: bool,
}

impl PlannedCode {
    /// Returns the first untrusted code that an inspection found. Ignores the rows of other queries.
    pub(super) fn find(rows: &[Row]) -> Result<Option<Self>, PgError> {
        Ok(Self::all(rows)?.into_iter().next())
    }

    fn all(rows: &[Row]) -> Result<Vec<Self>, PgError> {
        let mut found = Vec::new();
        for row in rows.iter().filter(|row| row.has("untrusted_calls")) {
            let tree: String = row.get("tree")?;
            let functions: Option<String> = row.get("untrusted_calls")?;
            let functions = Vec::from_iter(functions.iter().flat_map(|it| it.split(' ')));
            if row.get::<bool>("is_opaque")? || calls::may_evaluate(&tree, &functions) {
                found.push(Self {
                    owner: row.get("subject_owner")?,
                    object: row.get("object")?,
                    obstacle: row.get("obstacle")?,
                    is_installed: row.get("is_installed")?,
                });
            }
        }
        Ok(found)
    }

    /// Returns the reader for `table`, or an error if the table cannot be read safely.
    pub(super) fn reader(&self, table: &TableName) -> Result<OwnerReader, PgError> {
        let Some(obstacle) = &self.obstacle else {
            return Ok(OwnerReader { owner: self.owner });
        };
        let object = &self.object;
        let what = format!(
            "a query on table {table} may run another role's code in {object}, and {obstacle}"
        );
        Err(PgError::check(&OWNER_CODE, what))
    }
}

/// Wraps queries so that they are planned and run as a table's owner. The server stores a query's
/// whole result before it returns the first row. The transaction must be read-only.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct OwnerReader {
    owner: u32,
}

impl OwnerReader {
    fn function(self) -> String {
        format!("{FUNCTION}_{}", self.owner)
    }

    /// Creates the owner's function. The session must not be in a transaction: a snapshot's
    /// transaction that has written would block the creation of slots.
    pub(super) async fn install(self, wire: &mut Wire) -> Result<(), PgError> {
        let (function, owner) = (self.function(), self.owner);
        let create = INSTALL.replace(FUNCTION, &function);
        // No other role may read as the owner.
        let revoke = make_private_sql(&function);
        let sql = format!(
            "{BEFORE_INSTALL}; DROP FUNCTION IF EXISTS {function};\n{create}\n{revoke}; \
             DO $$ BEGIN EXECUTE 'ALTER FUNCTION {function} OWNER TO ' || {owner}::regrole; END $$"
        );
        wire.query(&sql).await.map(drop)
    }

    /// Returns a `FROM` item with the columns of `table`. `rows` is the SQL after `FROM` that selects
    /// its rows.
    pub(super) fn rows_sql(self, table: &TableName, rows: &str) -> String {
        let query = quote_literal(&format!("SELECT * FROM {rows}"));
        format!("{}(NULL::{}, {query})", self.function(), sql_name(table))
    }

    /// Returns a query with the result of `query`. `columns` lists its names and types.
    pub(super) fn query_sql(self, query: &str, columns: &str) -> String {
        let (function, query) = (self.function(), quote_literal(query));
        format!("SELECT * FROM {function}(NULL::record, {query}) AS result ({columns})")
    }
}

/// Returns the statement that prepares [`execute_sql`] in a session.
pub(super) fn prepare_sql() -> String {
    let query = INSPECT.replace("$tables", "ARRAY[$1]");
    format!("PREPARE pgcapture_inspect (oid) AS\n{query}; ")
}

/// Returns the statement whose rows [`PlannedCode::find`] parses. Run it with the table locked, in a
/// snapshot that has just been taken.
pub(super) fn execute_sql(table: u32) -> String {
    format!("EXECUTE pgcapture_inspect ({table})")
}

/// Inspects a table in the current catalog. The session must not be in a transaction.
pub(super) async fn inspect(wire: &mut Wire, table: u32) -> Result<Option<PlannedCode>, PgError> {
    // Rule out most tables with a cheap query first, because planning the full inspection takes many times longer.
    let has_expressions = format!(
        "SELECT FROM pg_class c WHERE oid = {table} AND (relkind = 'p' \
         OR EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND (indexprs IS NOT NULL OR indpred IS NOT NULL)) \
         OR EXISTS (SELECT FROM pg_statistic_ext WHERE stxrelid = c.oid))"
    );
    if wire.query(&has_expressions).await?.is_empty() {
        return Ok(None);
    }
    PlannedCode::find(&inspect_tables(wire, &format!("ARRAY[{table}::oid]")).await?)
}

async fn inspect_tables(wire: &mut Wire, tables: &str) -> Result<Vec<Row>, PgError> {
    let query = INSPECT.replace("$tables", tables);
    wire.query(&query).await
}

/// Installs the readers that any table of the database needs now, and returns them. This is for a
/// new session that will read many tables in one transaction.
pub(super) async fn install_all(wire: &mut Wire) -> Result<Vec<OwnerReader>, PgError> {
    let tables = "ARRAY(SELECT oid FROM pg_class WHERE relkind IN ('r', 'p') AND relpersistence = 'p' AND oid >= 16384)";
    let found = PlannedCode::all(&inspect_tables(wire, tables).await?)?;
    let readable = found.iter().filter(|it| it.obstacle.is_none());
    let mut readers = Vec::from_iter(readable.map(|it| OwnerReader { owner: it.owner }));
    readers.sort_unstable();
    readers.dedup();
    for reader in &readers {
        reader.install(wire).await?;
    }
    Ok(readers)
}

/// Returns whether planning a query on a table may run untrusted code. The session must not be in a
/// transaction.
pub(crate) async fn has_planned_code(
    connection: &mut Connection,
    table: u32,
) -> Result<bool, PgError> {
    Ok(inspect(&mut connection.wire, table).await?.is_some())
}
