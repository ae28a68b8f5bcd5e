//! Tables of a replica whose rows are not those of the source, and how they are copied again.
//!
//! `pgcapture.stale_tables` names them by OID, which outlives a new name, and is written with the position. One that
//! the source does not publish stays there and is not due.

use pgcapture_engine::{coverage::sql_name, dump::TableName, lsn::Lsn};

use super::Session;
use crate::postgres::{
    Config, Connection, PgError,
    copy::{ALL_PAGES, CopyError, Plan, Snapshot, pour},
    quote_literal,
    row::{owned, parsed},
};

const TABLE: &str = "CREATE TABLE IF NOT EXISTS pgcapture.stale_tables (relid oid PRIMARY KEY, is_due boolean NOT NULL)";

/// Forgets those that were dropped, and lists those that wait.
const DUE: &str = "DELETE FROM pgcapture.stale_tables WHERE NOT EXISTS (SELECT FROM pg_class WHERE oid = relid); \
     SELECT relid, nspname, relname FROM pgcapture.stale_tables JOIN pg_class c ON c.oid = relid \
     JOIN pg_namespace n ON n.oid = relnamespace WHERE is_due";

/// A moment of the source that stale tables are to be copied from.
#[derive(Debug)]
pub struct Refill {
    snapshot: Snapshot,
    source: Connection,
    plan: Plan,
}

impl Refill {
    /// Takes a snapshot, and commits a transaction after it: that tells whoever reads the log that nothing before the
    /// snapshot is missing.
    ///
    /// # Errors
    ///
    /// What the source refuses.
    pub async fn take(config: &Config, publication: &str) -> Result<Self, CopyError> {
        let snapshot = Snapshot::take(config).await?;
        let mut source = snapshot.join(config).await?;
        let plan = Plan::read(&mut source, publication, &[]).await?;
        let mark = "COMMIT; SELECT pg_logical_emit_message(true, 'pgcapture.snapshot', '')";
        source
            .query(mark)
            .await
            .map_err(CopyError::on_source("mark a snapshot"))?;
        Ok(Self {
            snapshot,
            source,
            plan,
        })
    }

    /// Returns the server's LSN before which it holds every commit.
    #[must_use]
    pub const fn at(&self) -> Lsn {
        self.snapshot.at()
    }
}

/// Returns a query for the tables that hold the rows of one.
fn heaps_sql(table: &TableName) -> String {
    let table = format!("to_regclass({})", quote_literal(&sql_name(table)));
    format!(
        "SELECT oid FROM pg_class WHERE oid = {table} AND relkind = 'r' \
         UNION SELECT relid FROM pg_partition_tree({table}) WHERE isleaf"
    )
}

/// For all of these the session must be settled.
impl Session {
    /// Makes the list where it is not.
    pub(crate) async fn prepare_stale(&mut self) -> Result<(), PgError> {
        self.wire.query(TABLE).await.map(drop)
    }

    /// Tells whether a table waits to be copied.
    pub(crate) async fn has_stale(&mut self) -> Result<bool, PgError> {
        Ok(!self.wire.query(DUE).await?.is_empty())
    }

    /// Has a table wait, if there is one of that name.
    pub(crate) async fn mark_stale(&mut self, table: &TableName) -> Result<(), PgError> {
        let sql = format!(
            "INSERT INTO pgcapture.stale_tables SELECT oid, true FROM ({}) heaps \
             ON CONFLICT (relid) DO UPDATE SET is_due = true",
            heaps_sql(table)
        );
        self.wire.query(&sql).await.map(drop)
    }

    /// Tells whether a table, or a partition of it, is stale.
    pub(crate) async fn is_stale(&mut self, table: &TableName) -> Result<bool, PgError> {
        let sql = format!(
            "SELECT 1 FROM pgcapture.stale_tables WHERE relid IN ({}) LIMIT 1",
            heaps_sql(table)
        );
        Ok(!self.wire.query(&sql).await?.is_empty())
    }

    /// Replaces the rows of every table that waits, each in a transaction of its own. The database must have exactly
    /// the transactions before the snapshot.
    pub(crate) async fn refill(&mut self, mut from: Refill) -> Result<(), CopyError> {
        let writing = || CopyError::on_target("copy a table again");
        for row in self.wire.query(DUE).await.map_err(writing())? {
            let relid: u32 = parsed(&row, 0).unwrap_or_default();
            let name = TableName {
                schema: owned(&row, 1),
                table: owned(&row, 2),
            };
            let Some(table) = from.plan.tables.iter().find(|table| table.name == name) else {
                let sql = format!(
                    "UPDATE pgcapture.stale_tables SET is_due = false WHERE relid = {relid}"
                );
                self.wire.query(&sql).await.map_err(writing())?;
                continue;
            };
            tracing::info!(table = %name, "copying a table to a replica again");
            // Not TRUNCATE: readers keep their rows, and other tables may refer to this one.
            let sql = format!(
                "BEGIN; DELETE FROM ONLY {}; DELETE FROM pgcapture.stale_tables WHERE relid = {relid}",
                sql_name(&name)
            );
            self.wire.query(&sql).await.map_err(writing())?;
            pour(
                &mut from.source,
                &mut self.wire,
                &from.snapshot,
                table,
                ALL_PAGES,
            )
            .await?;
            self.wire.query("COMMIT").await.map_err(writing())?;
        }
        Ok(())
    }
}
