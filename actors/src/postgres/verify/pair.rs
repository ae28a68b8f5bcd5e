//! Compares or repairs tables, using snapshots of the source and the replica at the same position.
//!
//! Each table uses a savepoint. Rolling back to it releases the table's lock, and lets the
//! remaining tables proceed after an error.

use std::{collections::BTreeSet, mem::take};

use bytes::BytesMut;
use pgcapture_engine::{
    apply::{
        former_source::{ColumnNames, ReplicaOrigin},
        muting::Muting,
        verify::{Checksums, SchemaDifference, TableReport, VerifyResult},
    },
    dump::TableName,
    lsn::Lsn,
    tables::coverage::{OWN_SCHEMA, TableSpec, evaluate, sql_name},
};
use postgres_protocol::message::frontend;

use super::{
    rows::{CURSOR, Merge, conditions},
    side::Side,
    stop::{BEGIN, Stop, UNDO},
    table::{CHECKSUM_COLUMNS, HASH_PROBE, Hash, IS_UNALTERED, RELATION, Relation, Table, list},
    waiters::BackendPids,
};
use crate::postgres::{
    FromField, Parameter, PgError, Row,
    apply::hooks::read_hooks,
    catalog,
    copy::CopyError,
    former_source::replica_origin,
    guard::{self, COPY_TO_STAGE, ConcurrentDdl, GuardOptions, staging_sql},
    read_guard::OwnerReader,
    schema::{self, Scope},
};

/// The step that errors name if a statement fails on either side.
const READING: &str = "read a table";

/// Rows are forwarded in batches of this size.
const SEND_BYTES: usize = 256 << 10;

/// Tag of `CopyInResponse`: the server is ready for rows.
const COPY_IN_RESPONSE: u8 = b'G';

/// The result columns of [`Relation::rows_sql`].
const ROW_COLUMNS: &str = "key_hash int8, row_hash int8, tableoid oid, ctid tid, key text";

const MATERIALIZED_VIEWS: &str = "SELECT ARRAY(SELECT oid::regclass::text FROM pg_class WHERE relkind = 'm' AND relispopulated = $1)";

/// The result of comparing a table.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) table: Table,
    pub(crate) report: TableReport,
    /// The ranges that differ.
    pub(crate) ranges: BTreeSet<i64>,
    /// The table was altered concurrently, so the comparison can be retried in a newer snapshot.
    pub(crate) is_altered: bool,
}

/// Sessions on the source and the replica at the same position.
#[derive(Debug)]
pub(crate) struct Pair {
    source: Side,
    replica: Side,
    at: Lsn,
    hash: Hash,
    compares_generated: bool,
    origin: ReplicaOrigin,
    /// The source's triggers and rules on the replica. Empty until a repair starts, because a
    /// comparison is always rolled back.
    muting: Muting,
    guard_options: GuardOptions,
    /// Set if the source's locked table must be read as its owner.
    owner_reader: Option<OwnerReader>,
}

impl Pair {
    /// Both sessions' snapshots must contain the transactions committed before `at`.
    pub(crate) async fn new(
        source: Side,
        mut replica: Side,
        at: Lsn,
        compares_generated: bool,
    ) -> Result<Self, CopyError> {
        let found = replica_origin(&mut replica.connection).await;
        let origin = found.map_err(replica.failed(READING))?;
        let mut pair = Self {
            source,
            replica,
            at,
            hash: Hash::Portable,
            compares_generated,
            origin,
            muting: Muting::default(),
            guard_options: GuardOptions {
                has_owners: true,
                concurrent_ddl: ConcurrentDdl::Replayed,
            },
            owner_reader: None,
        };
        let (one, other) = pair.value_of_both::<String>(HASH_PROBE, &[], &[]).await?;
        if one == other {
            pair.hash = Hash::Native;
        }
        Ok(pair)
    }

    pub(crate) const fn at(&self) -> Lsn {
        self.at
    }

    pub(crate) fn backend_pids(&self) -> BackendPids {
        BackendPids {
            source: self.source.connection.backend_pid(),
            replica: self.replica.connection.backend_pid(),
        }
    }

    /// Lists the tables of a publication.
    pub(crate) async fn tables(&mut self, publication: &str) -> Result<Vec<Table>, CopyError> {
        self.source.tables(publication).await
    }

    /// Returns whether the source still has a table.
    pub(crate) async fn has_table(&mut self, table: &Table) -> Result<bool, CopyError> {
        let sql = "SELECT FROM pg_class WHERE oid = $1";
        Ok(!self
            .source
            .query("look up a table", sql, &[&table.oid])
            .await?
            .is_empty())
    }

    /// Reports the tables that the publication does not include: those that `spec` selects, and the others too if
    /// `needs_all_tables`.
    pub(crate) async fn uncaptured(
        &mut self,
        publication: &str,
        spec: &TableSpec,
        needs_all_tables: bool,
    ) -> Result<Vec<TableReport>, CopyError> {
        let failed = self.source.failed("list the tables");
        let listed = catalog::published_tables(&mut self.source.connection, publication).await;
        let (publication, tables) = listed.map_err(failed)?;
        let publication = publication.as_ref();
        let missing = evaluate(publication, spec, &tables).missing.into_iter();
        let of_users = missing.filter(|it| it.table.schema != OWN_SCHEMA);
        let mut reports =
            Vec::from_iter(of_users.filter_map(|it| TableReport::uncaptured(it, self.at)));
        if needs_all_tables {
            let failed = self.source.failed("list the tables");
            let connection = &mut self.source.connection;
            let found = catalog::unselected_tables(connection, publication, spec, &tables).await;
            let found = found.map_err(failed)?.into_iter();
            reports.extend(found.map(|it| TableReport::unselected(it, self.at)));
        }
        Ok(reports)
    }

    /// Compares the definitions of `tables`, or the whole schemas if it is `None`. The inner error
    /// is one that a concurrent schema change can cause.
    pub(crate) async fn compare_schemas(
        mut self,
        tables: Option<&[TableName]>,
    ) -> Result<Result<BTreeSet<SchemaDifference>, String>, CopyError> {
        match self.schema_differences(tables).await {
            Ok(found) => Ok(Ok(found)),
            Err(stop) => stop.problem().map(Err),
        }
    }

    async fn schema_differences(
        &mut self,
        tables: Option<&[TableName]>,
    ) -> Result<BTreeSet<SchemaDifference>, Stop> {
        let (scope, doing) = (
            tables.map_or(Scope::Whole, Scope::Tables),
            "read the schema",
        );
        let (populated, unpopulated) = self
            .value_of_both::<Vec<String>>(MATERIALIZED_VIEWS, &[&true], &[&false])
            .await?;
        let (source, replica) = tokio::join!(
            schema::read(&mut self.source.connection, scope),
            schema::read(&mut self.replica.connection, scope)
        );
        let source = source.map_err(self.source.failed(doing))?;
        let replica = replica.map_err(self.replica.failed(doing))?;
        // Release the locks taken while reading.
        self.source.commit().await?;
        self.replica.commit().await?;
        let found = schema::compare(&source, &replica, &mut self.replica.connection).await;
        let found = found.map_err(self.replica.failed(doing))?;
        let mut found = SchemaDifference::classify(&found, tables);
        found.extend(SchemaDifference::unpopulated(&populated, &unpopulated));
        Ok(found)
    }

    /// Runs statements on both sides concurrently, and reads both responses even if one fails.
    async fn execute_both(&mut self, source: &str, replica: &str) -> Result<(), CopyError> {
        let both = tokio::join!(
            self.source.batch_execute(READING, source),
            self.replica.batch_execute(READING, replica)
        );
        both.0.and(both.1)
    }

    /// Like [`Self::execute_both`], for a query that returns one value. Each side has its own
    /// parameters.
    async fn value_of_both<T: FromField>(
        &mut self,
        sql: &str,
        source: &[&dyn Parameter],
        replica: &[&dyn Parameter],
    ) -> Result<(T, T), CopyError> {
        let both = tokio::join!(
            self.source.connection.query_value::<T>(sql, source),
            self.replica.connection.query_value::<T>(sql, replica)
        );
        Ok((
            both.0.map_err(self.source.failed(READING))?,
            both.1.map_err(self.replica.failed(READING))?,
        ))
    }

    pub(crate) async fn compare(&mut self, table: Table) -> Result<Outcome, CopyError> {
        let mut report = TableReport::new(table.name.clone(), self.at);
        let compared = self.differing(&table, &mut report).await;
        let is_altered = matches!(compared, Err(Stop::Altered));
        let ranges = match compared {
            Ok(ranges) => ranges,
            Err(stop) => {
                report.problem = Some(stop.problem()?);
                BTreeSet::new()
            }
        };
        self.execute_both(UNDO, UNDO).await?;
        Ok(Outcome {
            table,
            report,
            ranges,
            is_altered,
        })
    }

    async fn checksums(&mut self, relations: &[Relation<'_>; 2]) -> Result<[Checksums; 2], Stop> {
        let [source, replica] = relations.each_ref().map(Relation::checksums_sql);
        let source = self.source_query(source, CHECKSUM_COLUMNS);
        // Simple queries, because a guarded table needs several statements.
        let both = tokio::join!(
            self.source.simple_query(READING, &source),
            self.replica.simple_query(READING, &replica)
        );
        let source = checksums(&both.0?).map_err(self.source.failed("read hashes"))?;
        let replica = checksums(&both.1?).map_err(self.replica.failed("read hashes"))?;
        Ok([source, replica])
    }

    async fn differing(
        &mut self,
        table: &Table,
        report: &mut TableReport,
    ) -> Result<BTreeSet<i64>, Stop> {
        let relations = self.lock(table, false).await?;
        let [source, replica] = self.checksums(&relations).await?;
        (report.source_rows, report.replica_rows) = (source.row_count(), replica.row_count());
        let ranges = source.differing(&replica);
        if ranges.is_empty() {
            report.result = VerifyResult::Equal;
            return Ok(ranges);
        }
        report.result = VerifyResult::Different;
        let mut merge = self.declare(&relations, &ranges).await?;
        while let Some(rows) = merge.next(&mut self.source, &mut self.replica).await? {
            for wrong in rows {
                let key = wrong.source.or(wrong.replica).map(|row| row.key);
                report.record(wrong.difference, || {
                    table.key_text(&key.unwrap_or_default())
                });
            }
        }
        report.problem = self.generated_problem(relations).await?;
        Ok(ranges)
    }

    /// Returns an explanation if a table differs only in its generated columns. Call this for a table that differs.
    async fn generated_problem(
        &mut self,
        mut relations: [Relation<'_>; 2],
    ) -> Result<Option<String>, Stop> {
        let [generated, _] = relations.each_mut().map(|it| take(&mut it.generated));
        if generated.is_empty() {
            return Ok(None);
        }
        let [source, replica] = self.checksums(&relations).await?;
        Ok(source.differing(&replica).is_empty().then(|| {
            format!(
                "only generated columns differ (among {}); compare the functions and settings that they \
                 use on both databases, or leave these columns out with --rows-only",
                list(&generated)
            )
        }))
    }

    /// Sets the savepoint and locks the table on both sides. `inserts` is true if rows will be
    /// written.
    async fn lock<'a>(
        &mut self,
        table: &'a Table,
        inserts: bool,
    ) -> Result<[Relation<'a>; 2], Stop> {
        self.execute_both(BEGIN, BEGIN).await?;
        let names: [&dyn Parameter; 2] = [&table.name.schema, &table.name.table];
        let both = tokio::join!(
            self.source.query(READING, RELATION, &names),
            self.replica.query(READING, RELATION, &names)
        );
        let (source, replica) = (both.0?, both.1?);
        let filter = table.row_filter.as_deref();
        let source = Relation::of(table, self.hash, filter, &source);
        let source = source.map_err(self.source.failed(READING))?;
        let mut source = source.ok_or(Stop::Altered)?;
        let filter = self.origin.row_filter(filter);
        let replica = Relation::of(table, self.hash, filter, &replica);
        let Some(mut replica) = replica.map_err(self.replica.failed(READING))? else {
            return Err(Stop::Problem("the replica has no such table".to_owned()));
        };
        if let Some(name) = table
            .columns
            .iter()
            .find(|it| !replica.columns.contains(it))
        {
            return Err(Stop::Problem(format!("the replica has no column {name}")));
        }
        // With a column list, the replica may lack the inputs of a generated column.
        let is_compared = self.compares_generated && source.columns.len() == table.columns.len();
        source
            .generated
            .retain(|it| is_compared && replica.generated.contains(it));
        replica.generated.clone_from(&source.generated);
        self.execute_both(&source.lock_sql(), &replica.lock_sql())
            .await?;
        let name = sql_name(&table.name);
        let is_unaltered = self
            .value_of_both::<bool>(IS_UNALTERED, &[&source.oid, &name], &[&replica.oid, &name])
            .await?;
        if is_unaltered != (true, true) {
            return Err(Stop::Altered);
        }
        self.owner_reader = self.source.owner_reader(table).await?;
        let failed = self.replica.failed("look for code in a table");
        let connection = &mut self.replica.connection;
        let is_omitted = |name: &str| inserts && table.columns.iter().all(|it| it != name);
        let prepared = guard::prepare(
            connection,
            &self.muting,
            &table.name,
            is_omitted,
            self.guard_options,
        );
        if let Some(guard) = prepared.await.map_err(failed)?.guard {
            replica.set_guard(guard);
        }
        Ok([source, replica])
    }

    /// Makes a query on the source's locked table run as its owner, if necessary.
    fn source_query(&self, query: String, columns: &str) -> String {
        match self.owner_reader {
            Some(reader) => reader.query_sql(&query, columns),
            None => query,
        }
    }

    async fn declare(
        &mut self,
        relations: &[Relation<'_>; 2],
        ranges: &BTreeSet<i64>,
    ) -> Result<Merge, CopyError> {
        let declare = |query: String| format!("DECLARE {CURSOR} SCROLL CURSOR FOR {query}");
        let [source, replica] = relations;
        let source = declare(self.source_query(source.rows_sql(ranges), ROW_COLUMNS));
        let replica = replica.run_sql(declare(replica.rows_sql(ranges)));
        self.execute_both(&source, &replica).await?;
        Ok(Merge::default())
    }

    /// Configures the replica's transaction to write as an applier does, and locks the position row
    /// of change log `id`. The lock fails if the position has advanced since the snapshot. It also
    /// blocks every applier's commit, including on other nodes.
    pub(crate) async fn begin_repair(
        &mut self,
        id: &str,
        has_owners: bool,
    ) -> Result<(), CopyError> {
        let doing = "begin a repair";
        let settings =
            "SET LOCAL session_replication_role = replica; SET LOCAL pgcapture.replaying = on";
        self.replica.batch_execute(doing, settings).await?;
        let lock = "SELECT 1 FROM pgcapture.sources WHERE id = $1 FOR UPDATE";
        self.replica.query(doing, lock, &[&id]).await?;
        let muting = read_hooks(&mut self.replica.connection).await;
        self.muting = muting.map_err(self.replica.failed(doing))?;
        self.guard_options = GuardOptions {
            has_owners,
            concurrent_ddl: ConcurrentDdl::on_replica(has_owners),
        };
        Ok(())
    }

    /// Replaces the replica's rows in `ranges` with the source's. Returns the reason if the rows
    /// were left unchanged.
    pub(crate) async fn repair(
        &mut self,
        table: &Table,
        ranges: &BTreeSet<i64>,
    ) -> Result<Option<String>, CopyError> {
        let (problem, end) = match self.replace(table, ranges).await {
            Ok(()) => (None, "RELEASE one_table"),
            Err(stop) => (Some(stop.problem()?), UNDO),
        };
        self.execute_both(UNDO, end).await?;
        Ok(problem.map(|problem| format!("not repaired: {problem}")))
    }

    /// Commits all repairs at once.
    pub(crate) async fn commit(mut self) -> Result<(), CopyError> {
        self.replica.commit().await
    }

    /// Deletes all mismatched rows before inserting any, because a mismatched row may hold a unique
    /// value that a correct row needs.
    async fn replace(&mut self, table: &Table, ranges: &BTreeSet<i64>) -> Result<(), Stop> {
        let relations = self.lock(table, true).await?;
        let [source, replica] = &relations;
        // Disable the triggers before opening the cursor, because `ALTER TABLE` fails once the table is in use.
        let mut muting = self.muting.clone();
        let mut mute = muting.before_write(&table.name.schema, &table.name.table);
        if replica.guard.is_some() {
            mute.extend(muting.before_ddl());
        }
        let doing = "disable the source's triggers";
        self.replica.batch_execute(doing, &mute.join("; ")).await?;
        let columns = ColumnNames {
            published: &table.columns,
            source: &source.columns,
            replica: &replica.columns,
        };
        let mut merge = self.declare(&relations, ranges).await?;
        while let Some(rows) = merge.next(&mut self.source, &mut self.replica).await? {
            let differences = rows.iter().map(|it| it.difference);
            if let Some(obstacle) = self.origin.repair_obstacle(columns, differences) {
                return Err(Stop::Problem(obstacle));
            }
            let conditions = conditions(rows.into_iter().filter_map(|wrong| wrong.replica));
            for condition in conditions {
                let sql = format!("DELETE FROM {} WHERE {condition}", replica.from);
                self.replica
                    .batch_execute("delete rows", &replica.run_sql(sql))
                    .await?;
            }
        }
        let rewind = format!("MOVE ABSOLUTE 0 IN {CURSOR}");
        self.execute_both(&rewind, &rewind).await?;
        let mut merge = Merge::default();
        while let Some(rows) = merge.next(&mut self.source, &mut self.replica).await? {
            let conditions = conditions(rows.into_iter().filter_map(|wrong| wrong.source));
            for condition in conditions {
                let mut rows = format!("{} WHERE {condition}", source.from);
                if let Some(reader) = self.owner_reader {
                    rows = reader.rows_sql(&table.name, &rows);
                }
                self.insert(table, replica, &rows).await?;
            }
        }
        let end = format!("CLOSE {CURSOR}; {}", muting.restore().join("; "));
        self.replica
            .batch_execute("enable the source's triggers", &end)
            .await?;
        Ok(())
    }

    /// Inserts source rows into the replica. `rows` is the SQL after `FROM` that selects them.
    async fn insert(
        &mut self,
        table: &Table,
        replica: &Relation<'_>,
        rows: &str,
    ) -> Result<(), Stop> {
        let (name, columns) = (sql_name(&table.name), list(&table.columns));
        let Some(guard) = &replica.guard else {
            let write = match columns.is_empty() {
                true => format!("COPY {name} FROM STDIN"),
                false => format!("COPY {name} ({columns}) FROM STDIN"),
            };
            let read = format!("COPY (SELECT {columns} FROM {rows}) TO STDOUT");
            return self.pipe_copy(&read, &write).await;
        };
        let (before, after) = staging_sql(guard, &columns);
        self.replica.batch_execute("insert rows", &before).await?;
        let read = format!("COPY (SELECT ROW({columns})::text FROM {rows}) TO STDOUT");
        self.pipe_copy(&read, COPY_TO_STAGE).await?;
        self.replica.batch_execute("insert rows", &after).await?;
        Ok(())
    }

    /// Pipes the rows of one COPY into another.
    async fn pipe_copy(&mut self, read: &str, write: &str) -> Result<(), Stop> {
        let writing = self.replica.failed("insert rows");
        let failed = self.source.failed("read rows");
        // A read error is fatal, because it leaves the replica's session in the middle of a COPY.
        let reading = |error| Stop::Failed(failed(error));
        let wire = &mut self.replica.connection.wire;
        wire.send_query(write).await.map_err(&writing)?;
        if wire.peek_tag().await.map_err(&writing)? != COPY_IN_RESPONSE {
            let rejection = wire.read_response().await.err();
            return Err(writing(rejection.unwrap_or(PgError::Closed)).into());
        }
        wire.frame().await.map_err(&writing)?;
        let rows = self.source.connection.copy_out(read).await;
        let (mut rows, mut piece) = (rows.map_err(reading)?, BytesMut::new());
        while let Some(row) = rows.next().await.map_err(reading)? {
            let data = frontend::CopyData::new(row).map_err(PgError::Io);
            data.map_err(reading)?.write(&mut piece);
            if piece.len() >= SEND_BYTES {
                wire.send(&piece.split()).await.map_err(&writing)?;
            }
        }
        frontend::copy_done(&mut piece);
        wire.send(&piece).await.map_err(&writing)?;
        wire.read_response().await.map_err(&writing)?;
        Ok(())
    }
}

fn checksums(rows: &[Row]) -> Result<Checksums, PgError> {
    let range = |row: &Row| {
        // The sum is a `numeric` that can exceed 64 bits.
        let sum = row.get::<String>("hash_sum")?.parse();
        let sum = sum.map_err(|_| PgError::Protocol("a row without a hash".to_owned()))?;
        Ok((row.get("range")?, (row.get("row_count")?, sum)))
    };
    rows.iter()
        .map(range)
        .collect::<Result<_, PgError>>()
        .map(Checksums)
}
