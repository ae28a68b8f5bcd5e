//! Tracks and re-copies stale tables: replica tables whose rows differ from the source's.
//!
//! `pgcapture.stale_tables` lists them by OID, which survives a rename, and is written in the same
//! transaction as the position. A table that the source does not publish stays listed, but is not
//! due for copying.

use pgcapture_engine::{
    apply::ddl::Context,
    codes::{apply::RECOPY_REJECTED, initial_copy::SUPERUSER_CODE},
    dump::TableName,
    lsn::Lsn,
    tables::coverage::sql_name,
};

use super::{Session, views::mark_readers_sql};
use crate::postgres::{
    Config, Connection, PgError, Row,
    copy::{ALL_PAGES, CopyError, CopyTable, Plan, Snapshot, copy_pages, database_search_path},
    event_triggers::create_missing_sql,
    former_source::{FORMER_PUBLICATION, replica_origin},
    guard::{UNSAFE, delete_sql},
};

const TABLE: &str = "CREATE TABLE IF NOT EXISTS pgcapture.stale_tables (relid oid PRIMARY KEY, is_due boolean NOT NULL)";

/// Removes dropped tables from the list, and selects the tables that are due for copying.
const DUE: &str = "WITH dropped AS (\
      DELETE FROM pgcapture.stale_tables WHERE NOT EXISTS (SELECT FROM pg_class WHERE oid = relid)) \
     SELECT relid, nspname, relname, relkind = 'p' AS is_partitioned, relkind = 'm' AS is_view \
     FROM pgcapture.stale_tables JOIN pg_class c ON c.oid = relid JOIN pg_namespace n ON n.oid = relnamespace WHERE is_due";

/// A snapshot of the source from which stale tables are copied.
#[derive(Debug)]
pub struct Refill {
    snapshot: Snapshot,
    source: Connection,
    tables: Vec<CopyTable>,
    /// The source database's setting, which the functions of a materialized view may rely on.
    search_path: String,
}

impl Refill {
    /// Takes a snapshot and then commits a marker transaction. The marker tells readers of the
    /// change log that they have every change before the snapshot.
    pub async fn take(config: &Config, publication: &str) -> Result<Self, CopyError> {
        let snapshot = Snapshot::take(config).await?;
        let mut source = snapshot.join(config).await?;
        let tables = Plan::heaps(&mut source, publication).await?;
        let search_path = database_search_path(&mut source).await;
        let search_path = search_path.map_err(CopyError::on_source("read the search path"))?;
        let mark = "COMMIT; SELECT pg_logical_emit_message(true, 'pgcapture.snapshot', '')";
        source
            .batch_execute(mark)
            .await
            .map_err(CopyError::on_source("mark a snapshot"))?;
        Ok(Self {
            snapshot,
            source,
            tables,
            search_path,
        })
    }

    /// Returns the snapshot's server LSN. The snapshot contains every commit before this LSN.
    #[must_use]
    pub const fn at(&self) -> Lsn {
        self.snapshot.at()
    }
}

/// Selects the heaps that store the rows of the table named `$1`: the table itself or its leaf
/// partitions. Unlogged and foreign partitions are left out, because they are never published.
const HEAPS: &str = "SELECT oid FROM pg_class WHERE oid = to_regclass($1) AND relkind = 'r' \
     UNION SELECT relid FROM pg_partition_tree(to_regclass($1)) JOIN pg_class ON oid = relid \
     WHERE relkind = 'r' AND relpersistence = 'p'";

/// Marks a table as stale, and returns whether it exists. A table that is already due for copying stays due.
///
/// A partitioned table is marked along with its partitions, because the source may have more partitions.
pub(super) async fn mark(
    connection: &mut Connection,
    table: &TableName,
    is_due: bool,
) -> Result<bool, PgError> {
    let sql = format!(
        "INSERT INTO pgcapture.stale_tables AS s SELECT oid, $2 FROM ({HEAPS} \
          UNION SELECT oid FROM pg_class WHERE oid = to_regclass($1) AND relkind = 'p' AND $2) marked \
         ON CONFLICT (relid) DO UPDATE SET is_due = s.is_due OR excluded.is_due RETURNING relid"
    );
    let marked = connection.query(&sql, &[&sql_name(table), &is_due]).await?;
    Ok(!marked.is_empty())
}

pub(super) fn table_name(row: &Row) -> Result<TableName, PgError> {
    Ok(TableName {
        schema: row.get("nspname")?,
        table: row.get("relname")?,
    })
}

/// A statement that restores a dropped `NOT VALID` constraint.
#[derive(Debug)]
pub(crate) struct ConstraintRestore {
    statement: String,
    /// The role to run the statement as; `None` for the session's role.
    role: Option<String>,
}

const NOT_VALID_CONSTRAINTS: &str = include_str!("not_valid.sql");

/// These methods require a session with no statements in flight.
impl Session {
    /// Creates `pgcapture.stale_tables` if it is missing.
    pub(crate) async fn prepare_stale(&mut self) -> Result<(), PgError> {
        self.connection
            .batch_execute(&create_missing_sql("stale_tables", TABLE))
            .await
    }

    /// Returns whether any table is due for copying.
    pub(crate) async fn has_stale(&mut self) -> Result<bool, PgError> {
        Ok(!self.connection.query(DUE, &[]).await?.is_empty())
    }

    /// Marks a table as stale, if it exists. `is_due` is false for a table that the source does not
    /// publish, which is not copied.
    pub(crate) async fn mark_stale(
        &mut self,
        table: &TableName,
        is_due: bool,
    ) -> Result<(), PgError> {
        mark(&mut self.connection, table, is_due).await.map(drop)
    }

    /// Returns whether a table is partitioned or is a partition.
    pub(crate) async fn is_in_partition_tree(
        &mut self,
        table: &TableName,
    ) -> Result<bool, PgError> {
        let sql = "SELECT EXISTS (SELECT FROM pg_partition_tree(to_regclass($1)))";
        self.connection.query_value(sql, &[&sql_name(table)]).await
    }

    /// Returns the `relfilenode` of every partition.
    pub(crate) async fn partition_files(&mut self) -> Result<Vec<u32>, PgError> {
        let sql = "SELECT relfilenode FROM pg_class WHERE relispartition AND relkind = 'r'";
        self.connection.query_column(sql, &[]).await
    }

    /// Returns the non-empty partitions whose `relfilenode` is not in `known`.
    pub(crate) async fn filled_partitions(
        &mut self,
        known: &[u32],
    ) -> Result<Vec<TableName>, PgError> {
        // The session uses generic plans, which hash a subquery but not an array parameter.
        let sql = "SELECT nspname, relname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
             WHERE CASE WHEN relispartition AND relkind = 'r' AND relpersistence = 'p' \
              AND relfilenode NOT IN (SELECT unnest($1)) THEN pg_relation_size(c.oid) > 0 END";
        let rows = self.connection.query(sql, &[&known]).await?;
        rows.iter().map(table_name).collect()
    }

    /// Deletes the rows of all stale tables and marks the tables as due for copying. No trigger or
    /// rule may be muted when this is called. A former source keeps the rows of its partially published tables.
    pub(crate) async fn empty_stale_tables(&mut self) -> Result<(), PgError> {
        let stale = format!(
            "SELECT nspname, relname FROM pgcapture.stale_tables JOIN pg_class c ON c.oid = relid \
             JOIN pg_namespace n ON n.oid = relnamespace WHERE relkind = 'r' AND NOT EXISTS (\
              SELECT FROM pg_publication_rel p JOIN pg_publication b ON b.oid = prpubid AND pubname = {FORMER_PUBLICATION} \
              WHERE prrelid IN (SELECT c.oid UNION SELECT pg_partition_ancestors(c.oid)) \
              AND coalesce(to_jsonb(p) ->> 'prqual', to_jsonb(p) ->> 'prattrs') IS NOT NULL)"
        );
        let mut muting = self.muting.clone();
        let mark = "UPDATE pgcapture.stale_tables SET is_due = true FROM pg_class c WHERE c.oid = relid AND relkind <> 'm'";
        let mut statements = vec![mark.to_owned()];
        for row in self.connection.query(&stale, &[]).await? {
            let name = table_name(&row)?;
            let guard = self.prepare_guard(&name, |_| false).await?.guard;
            statements.extend(muting.before_write(&name.schema, &name.table));
            statements.push(delete_sql(guard.as_ref(), &name, None));
        }
        statements.extend(muting.restore());
        self.run_all(&statements).await
    }

    /// Returns whether a table or one of its partitions is stale. If so, marks it as due for
    /// copying, because receiving its changes proves that it is published.
    pub(crate) async fn confirm_stale(&mut self, table: &TableName) -> Result<bool, PgError> {
        let sql = format!(
            "WITH confirmed AS (UPDATE pgcapture.stale_tables SET is_due = true WHERE NOT is_due AND relid IN ({HEAPS})) \
             SELECT EXISTS (SELECT FROM pgcapture.stale_tables WHERE relid IN ({HEAPS}))"
        );
        self.connection.query_value(&sql, &[&sql_name(table)]).await
    }

    /// Replaces each partitioned table that is due with the partitions that it has on the source. Stops
    /// at a table whose rows cannot be copied heap by heap, and describes the difference.
    async fn mark_partitions(&mut self, heaps: &[CopyTable]) -> Result<Option<String>, PgError> {
        for row in self.connection.query(DUE, &[]).await? {
            if !row.get::<bool>("is_partitioned")? {
                continue;
            }
            let (relid, name) = (row.get::<u32>("relid")?, table_name(&row)?);
            let published = heaps
                .iter()
                .filter(|it| it.published_as == name || it.name == name);
            let published = Vec::from_iter(published.map(|it| &it.name));
            for heap in &published {
                let kind = "SELECT relkind = 'p' FROM pg_class WHERE oid = to_regclass($1)";
                let is_partitioned: Vec<bool> = self
                    .connection
                    .query_column(kind, &[&sql_name(heap)])
                    .await?;
                if is_partitioned == [true] {
                    return Ok(Some(format!("{heap} is partitioned only on the replica")));
                } else if !mark(&mut self.connection, heap, true).await? {
                    return Ok(Some(format!(
                        "the replica lacks the partition {heap} of {name}"
                    )));
                }
            }
            // Unmark the partitions that only the replica has. They are never copied, and while they
            // are marked as stale, the table's conflicts are ignored.
            let sql = format!(
                "DELETE FROM pgcapture.stale_tables WHERE relid = $2 OR cardinality($3::text[]) > 0 \
                 AND relid IN (({HEAPS}) EXCEPT SELECT to_regclass(heap) FROM unnest($3::text[]) heap)"
            );
            let published = Vec::from_iter(published.into_iter().map(sql_name));
            self.connection
                .execute(&sql, &[&sql_name(&name), &relid, &published.as_slice()])
                .await?;
        }
        Ok(None)
    }

    /// Replaces the rows of every table that is due, using one transaction per table. The database
    /// must contain exactly the transactions committed before the snapshot. Invalidates every
    /// table's guard.
    pub(crate) async fn refill(&mut self, mut from: Refill) -> Result<(), CopyError> {
        let writing = || CopyError::on_target("copy a table again");
        if let Some(what) = self
            .mark_partitions(&from.tables)
            .await
            .map_err(writing())?
        {
            let error_code = &RECOPY_REJECTED;
            return Err(CopyError::Check { error_code, what });
        }
        for row in self.connection.query(DUE, &[]).await.map_err(writing())? {
            if row.get("is_view").map_err(writing())? {
                continue;
            }
            let relid: u32 = row.get("relid").map_err(writing())?;
            let name = table_name(&row).map_err(writing())?;
            let Some(table) = from.tables.iter().find(|table| table.name == name) else {
                let sql = "UPDATE pgcapture.stale_tables SET is_due = false WHERE relid = $1";
                let postponed = self.connection.execute(sql, &[&relid]).await;
                postponed.map_err(writing())?;
                continue;
            };
            tracing::info!(table = %name, "copying a table to a replica again");
            let table = &table
                .for_replica(&mut from.source, &mut self.connection)
                .await?;
            let filter = self.replaced_rows(table, relid).await?;
            self.connection
                .batch_execute("BEGIN")
                .await
                .map_err(writing())?;
            let prepared = self.prepare_guard(&name, |it| table.omits(it)).await;
            let guard = prepared.map_err(writing())?.guard;
            let dropped = self.drop_not_valid_constraints(Some(relid)).await;
            let restores = dropped.map_err(writing())?;
            let mut muting = self.muting.clone();
            let mut statements = muting.before_write(&name.schema, &name.table);
            if guard.is_some() {
                statements.extend(muting.before_ddl());
            }
            // Use DELETE, not TRUNCATE: concurrent readers must still see the old rows, and other
            // tables may reference this one.
            statements.push(delete_sql(guard.as_ref(), &name, filter));
            statements.push(format!(
                "DELETE FROM pgcapture.stale_tables WHERE relid = {relid}"
            ));
            statements.push(mark_readers_sql(relid));
            self.run_all(&statements).await.map_err(writing())?;
            copy_pages(
                &mut from.source,
                &mut self.connection.wire,
                &from.snapshot,
                table,
                guard.as_ref(),
                ALL_PAGES,
            )
            .await?;
            self.run_all(&muting.restore()).await.map_err(writing())?;
            let restored = self.restore_constraints(&restores).await;
            restored.map_err(writing())?;
            self.connection
                .batch_execute("COMMIT")
                .await
                .map_err(writing())?;
        }
        let refreshed = self.refresh_due_views(&from.search_path).await;
        refreshed.map_err(CopyError::on_target("refresh a materialized view"))
    }

    /// Returns the filter for the rows that a recopy may replace, or `None` for all rows. Fails if a former source
    /// would lose the values of an unpublished column.
    async fn replaced_rows<'a>(
        &mut self,
        table: &'a CopyTable,
        relid: u32,
    ) -> Result<Option<&'a str>, CopyError> {
        let failed = || CopyError::on_target("look for unpublished columns");
        let origin = replica_origin(&mut self.connection)
            .await
            .map_err(failed())?;
        let sql = "SELECT attname FROM pg_attribute \
             WHERE attrelid = $1 AND attnum > 0 AND NOT attisdropped AND attgenerated = '' ORDER BY attnum";
        let columns = self.connection.query_column::<String>(sql, &[&relid]).await;
        let mut omitted = columns.map_err(failed())?;
        omitted.retain(|it| table.omits(it));
        match origin.lost_by_recopy(&omitted) {
            None => Ok(origin.row_filter(table.row_filter.as_deref())),
            Some(column) => Err(CopyError::Check {
                error_code: &RECOPY_REJECTED,
                what: format!(
                    "a recopy of {} would lose the values of column {column}, which the source does not publish; \
                     copy them to the source and publish the column, or drop it on the replica",
                    table.name
                ),
            }),
        }
    }

    /// Drops the `NOT VALID` constraints of all domains, and returns the statements to pass to
    /// [`Self::restore_constraints`]. No trigger or rule may be muted when this is called.
    pub(crate) async fn drop_not_valid_domain_checks(
        &mut self,
    ) -> Result<Vec<ConstraintRestore>, PgError> {
        self.drop_not_valid_constraints(None).await
    }

    /// Drops the constraints that [`NOT_VALID_CONSTRAINTS`] finds for `relid`.
    async fn drop_not_valid_constraints(
        &mut self,
        relid: Option<u32>,
    ) -> Result<Vec<ConstraintRestore>, PgError> {
        let (mut drops, mut restores) = (Vec::new(), Vec::new());
        let sql = NOT_VALID_CONSTRAINTS.replace("$unsafe", UNSAFE);
        for row in self.connection.query(&sql, &[&relid]).await? {
            if let Some(constraint) = row.get::<Option<String>>("unguarded")? {
                let what = format!(
                    "restoring the NOT VALID constraint {constraint} would run its code as a superuser; on the \
                     replica, give the table and its partitions one owner that is not a superuser and may use \
                     their schemas"
                );
                return Err(PgError::check(&SUPERUSER_CODE, what));
            }
            let statement: String = row.get("statement")?;
            if row.get::<bool>("is_drop")? {
                drops.push(statement);
            } else {
                let role = row.get("role")?;
                restores.push(ConstraintRestore { statement, role });
            }
        }
        self.run_own_ddl(drops).await?;
        Ok(restores)
    }

    /// Restores dropped constraints, running each statement as its role.
    pub(crate) async fn restore_constraints(
        &mut self,
        restores: &[ConstraintRestore],
    ) -> Result<(), PgError> {
        for ConstraintRestore { statement, role } in restores {
            let Some(role) = role else {
                self.run_own_ddl(vec![statement.clone()]).await?;
                continue;
            };
            let context = Context {
                search_path: "pg_catalog, pg_temp".to_owned(),
                role: Some(role.clone()),
                settings: None,
            };
            self.run_ddl(statement, Some(&context)).await?;
        }
        Ok(())
    }
}
