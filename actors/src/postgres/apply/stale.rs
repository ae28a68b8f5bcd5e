//! Tracks and re-copies stale tables: replica tables whose rows differ from the source's.
//!
//! `pgcapture.stale_tables` lists them by OID, which survives a rename, and is written in the same
//! transaction as the position. A table that the source does not publish stays listed, but is not
//! due for copying.

use pgcapture_engine::{
    apply::ddl::Context, dump::TableName, lsn::Lsn, tables::coverage::sql_name,
};

use super::Session;
use crate::postgres::{
    Config, Connection, PgError,
    copy::{ALL_PAGES, CopyError, Plan, Snapshot, copy_pages},
    guard::delete_sql,
    quote_literal,
    row::{Row, first_column, flag, owned, parsed, text},
};

const TABLE: &str = "CREATE TABLE IF NOT EXISTS pgcapture.stale_tables (relid oid PRIMARY KEY, is_due boolean NOT NULL)";

/// Removes dropped tables from the list, then selects the tables that are due for copying.
const DUE: &str = "DELETE FROM pgcapture.stale_tables WHERE NOT EXISTS (SELECT FROM pg_class WHERE oid = relid); \
     SELECT relid, nspname, relname FROM pgcapture.stale_tables JOIN pg_class c ON c.oid = relid \
     JOIN pg_namespace n ON n.oid = relnamespace WHERE is_due";

/// A snapshot of the source from which stale tables are copied.
#[derive(Debug)]
pub struct Refill {
    snapshot: Snapshot,
    source: Connection,
    plan: Plan,
}

impl Refill {
    /// Takes a snapshot and then commits a marker transaction. The marker tells readers of the
    /// change log that they have every change before the snapshot.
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

    /// Returns the snapshot's server LSN. The snapshot contains every commit before this LSN.
    #[must_use]
    pub const fn at(&self) -> Lsn {
        self.snapshot.at()
    }
}

/// Returns a query for the heaps that store a table's rows: the table itself or its leaf
/// partitions.
fn heaps_sql(table: &TableName) -> String {
    let table = format!("to_regclass({})", quote_literal(&sql_name(table)));
    format!(
        "SELECT oid FROM pg_class WHERE oid = {table} AND relkind = 'r' \
         UNION SELECT relid FROM pg_partition_tree({table}) WHERE isleaf"
    )
}

/// Returns a statement that marks a table as stale and returns one row per heap. A table that is
/// already due for copying stays due.
pub(super) fn mark_sql(table: &TableName, is_due: bool) -> String {
    format!(
        "INSERT INTO pgcapture.stale_tables AS s SELECT oid, {is_due} FROM ({}) heaps \
         ON CONFLICT (relid) DO UPDATE SET is_due = s.is_due OR excluded.is_due RETURNING relid",
        heaps_sql(table)
    )
}

/// Returns a query that generates statements to drop and restore the `NOT VALID` constraints that a
/// table's old rows may violate. The second column is true for the drop statements. An inherited
/// constraint is dropped on the table that defines it. If `relid` is `None`, the query covers the
/// constraints of all domains.
///
/// The third column names the role to run a statement as, if the statement evaluates the constraint
/// and the owner is not the current role. It is NULL if no owner could run the statement: in a
/// table hierarchy with several owners, or in a schema that the owner may not use.
fn not_valid_constraints_sql(relid: Option<u32>) -> String {
    let relid = relid.map_or_else(|| "NULL".to_owned(), |oid| oid.to_string());
    format!(
        "WITH RECURSIVE above (relid, depth) AS (SELECT {relid}::oid, 0 \
          UNION SELECT inhparent, depth + 1 FROM above JOIN pg_inherits ON inhrelid = relid), \
         names AS (SELECT conname FROM pg_constraint WHERE conrelid = {relid} AND contype IN ('c', 'n') \
          AND NOT convalidated), \
         lax AS (SELECT k.oid, conname, 'TABLE ' || conrelid::regclass AS target, max(depth) AS depth, \
           min((SELECT relowner FROM pg_class WHERE oid = conrelid)) AS owner \
           FROM pg_constraint k JOIN above ON conrelid = relid \
           WHERE conislocal AND conname IN (TABLE names) GROUP BY 1, 2, 3 \
          UNION ALL SELECT oid, conname, 'DOMAIN ' || contypid::regtype, 0, \
           (SELECT typowner FROM pg_type WHERE oid = contypid) FROM pg_constraint \
           WHERE contypid <> 0 AND NOT convalidated \
           AND ({relid} IS NULL OR EXISTS (SELECT FROM pg_attribute WHERE attrelid = {relid} AND atttypid >= 16384))), \
         below (relid) AS (SELECT relid FROM above \
          UNION SELECT inhrelid FROM below JOIN pg_inherits ON inhparent = relid), \
         kin AS (SELECT oid, conname, conrelid::regclass AS relation, convalidated FROM pg_constraint \
          WHERE conrelid IN (TABLE below) AND conname IN (TABLE names)) \
         SELECT statement, step = 1, CASE WHEN statement ^@ 'ALTER DOMAIN ' \
           OR true = ALL (SELECT relowner = owner AND has_schema_privilege(owner, relnamespace, 'USAGE') \
            FROM below JOIN pg_class ON oid = relid) \
          THEN nullif(pg_get_userbyid(owner), current_user) END FROM (\
          SELECT 1, -depth, format('ALTER %s DROP CONSTRAINT %I', target, conname), NULL::oid FROM lax \
          UNION ALL SELECT 2, depth, format('ALTER %s ADD CONSTRAINT %I %s', target, conname, \
           pg_get_constraintdef(oid)), owner FROM lax \
          UNION ALL SELECT 3, 0, format('ALTER TABLE %s VALIDATE CONSTRAINT %I', relation, conname), \
           (SELECT relowner FROM pg_class WHERE oid = relation) FROM kin WHERE convalidated \
          UNION ALL SELECT 4, 0, format('COMMENT ON CONSTRAINT %I ON %s IS %L', conname, target, description), NULL \
           FROM (SELECT oid, conname, relation::text FROM kin \
            UNION ALL SELECT oid, conname, target FROM lax WHERE target ^@ 'DOMAIN ') k (oid, conname, target) \
           JOIN pg_description ON classoid = 'pg_constraint'::regclass AND objoid = k.oid\
         ) steps (step, depth, statement, owner) ORDER BY step, depth"
    )
}

/// These methods require a session with no statements in flight.
impl Session {
    /// Creates `pgcapture.stale_tables` if it is missing.
    pub(crate) async fn prepare_stale(&mut self) -> Result<(), PgError> {
        self.wire.query(TABLE).await.map(drop)
    }

    /// Returns whether any table is due for copying.
    pub(crate) async fn has_stale(&mut self) -> Result<bool, PgError> {
        Ok(!self.wire.query(DUE).await?.is_empty())
    }

    /// Marks a table as stale, if it exists. `is_due` is false for a table that the source does not
    /// publish, which is not copied.
    pub(crate) async fn mark_stale(
        &mut self,
        table: &TableName,
        is_due: bool,
    ) -> Result<(), PgError> {
        self.wire.query(&mark_sql(table, is_due)).await.map(drop)
    }

    /// Returns whether a table is partitioned or is a partition.
    pub(crate) async fn is_in_partition_tree(
        &mut self,
        table: &TableName,
    ) -> Result<bool, PgError> {
        let table = quote_literal(&sql_name(table));
        let sql = format!("SELECT 1 FROM pg_partition_tree(to_regclass({table})) LIMIT 1");
        Ok(!self.wire.query(&sql).await?.is_empty())
    }

    /// Returns the `relfilenode` of every partition.
    pub(crate) async fn partition_files(&mut self) -> Result<Vec<String>, PgError> {
        let sql = "SELECT relfilenode FROM pg_class WHERE relispartition AND relkind = 'r'";
        Ok(first_column(&self.wire.query(sql).await?))
    }

    /// Returns the non-empty partitions whose `relfilenode` is not in `known`.
    pub(crate) async fn filled_partitions(
        &mut self,
        known: &[String],
    ) -> Result<Vec<TableName>, PgError> {
        let sql = format!(
            "SELECT nspname, relname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
             WHERE CASE WHEN relispartition AND relkind = 'r' AND relpersistence = 'p' \
              AND relfilenode <> ALL ('{{{}}}'::oid[]) THEN pg_relation_size(c.oid) > 0 END",
            known.join(",")
        );
        let rows = self.wire.query(&sql).await?;
        let names = rows.iter().map(|row| TableName {
            schema: owned(row, 0),
            table: owned(row, 1),
        });
        Ok(names.collect())
    }

    /// Deletes the rows of all stale tables and marks the tables as due for copying. No trigger or
    /// rule may be muted when this is called.
    pub(crate) async fn empty_stale_tables(&mut self) -> Result<(), PgError> {
        let stale = "SELECT nspname, relname FROM pgcapture.stale_tables JOIN pg_class c ON c.oid = relid \
                     JOIN pg_namespace n ON n.oid = relnamespace WHERE relkind = 'r'";
        let mut muting = self.muting.clone();
        let mut statements = vec!["UPDATE pgcapture.stale_tables SET is_due = true".to_owned()];
        for row in self.wire.query(stale).await? {
            let name = TableName {
                schema: owned(&row, 0),
                table: owned(&row, 1),
            };
            let guard = self.prepare_guard(&name, |_| false).await?.guard;
            statements.extend(muting.before_write(&name.schema, &name.table));
            statements.push(delete_sql(guard.as_ref(), &name));
        }
        statements.extend(muting.restore());
        self.run_all(&statements).await
    }

    /// Returns whether a table or one of its partitions is stale. If so, marks it as due for
    /// copying, because receiving its changes proves that it is published.
    pub(crate) async fn confirm_stale(&mut self, table: &TableName) -> Result<bool, PgError> {
        let listed = format!("relid IN ({})", heaps_sql(table));
        let sql = format!(
            "UPDATE pgcapture.stale_tables SET is_due = true WHERE NOT is_due AND {listed}; \
             SELECT 1 FROM pgcapture.stale_tables WHERE {listed} LIMIT 1"
        );
        Ok(!self.wire.query(&sql).await?.is_empty())
    }

    /// Replaces the rows of every table that is due, using one transaction per table. The database
    /// must contain exactly the transactions committed before the snapshot. Invalidates every
    /// table's guard.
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
            let table = &table.for_replica(&mut from.source, &mut self.wire).await?;
            self.wire.query("BEGIN").await.map_err(writing())?;
            let prepared = self.prepare_guard(&name, |it| table.omits(it)).await;
            let guard = prepared.map_err(writing())?.guard;
            let lax = self
                .wire
                .query(&not_valid_constraints_sql(Some(relid)))
                .await;
            let (drops, restores): (Vec<_>, Vec<_>) = lax
                .map_err(writing())?
                .into_iter()
                .partition(|row| flag(row, 1));
            self.run_own_ddl(first_column(&drops))
                .await
                .map_err(writing())?;
            let mut muting = self.muting.clone();
            let mut statements = muting.before_write(&name.schema, &name.table);
            if guard.is_some() {
                statements.extend(muting.before_ddl());
            }
            // Use DELETE, not TRUNCATE: concurrent readers must still see the old rows, and other
            // tables may reference this one.
            statements.push(delete_sql(guard.as_ref(), &name));
            statements.push(format!(
                "DELETE FROM pgcapture.stale_tables WHERE relid = {relid}"
            ));
            self.run_all(&statements).await.map_err(writing())?;
            copy_pages(
                &mut from.source,
                &mut self.wire,
                &from.snapshot,
                (table, guard.as_ref()),
                ALL_PAGES,
            )
            .await?;
            self.run_all(&muting.restore()).await.map_err(writing())?;
            let restored = self.restore_constraints(&restores).await;
            restored.map_err(writing())?;
            self.wire.query("COMMIT").await.map_err(writing())?;
        }
        Ok(())
    }

    /// Drops the `NOT VALID` constraints of all domains, and returns the rows to pass to
    /// [`Self::restore_constraints`]. No trigger or rule may be muted when this is called.
    pub(crate) async fn drop_not_valid_domain_checks(&mut self) -> Result<Vec<Row>, PgError> {
        let lax = self.wire.query(&not_valid_constraints_sql(None)).await?;
        let (drops, restores): (Vec<_>, Vec<_>) = lax.into_iter().partition(|row| flag(row, 1));
        self.run_own_ddl(first_column(&drops)).await?;
        Ok(restores)
    }

    /// Runs the statements generated by [`not_valid_constraints_sql`], each as the role that its row
    /// names.
    pub(crate) async fn restore_constraints(&mut self, rows: &[Row]) -> Result<(), PgError> {
        for row in rows {
            let Some(role) = text(row, 2) else {
                self.run_own_ddl(vec![owned(row, 0)]).await?;
                continue;
            };
            let context = Context {
                search_path: "pg_catalog, pg_temp".to_owned(),
                role: Some(role.to_owned()),
                settings: None,
            };
            self.run_ddl(&owned(row, 0), Some(&context)).await?;
        }
        Ok(())
    }
}
