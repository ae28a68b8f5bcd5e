//! Compares a logical replica with its source at one position, while both take writes.
//!
//! The source's snapshot comes from a temporary slot, so it contains exactly the transactions
//! committed before the slot's position. A gate pauses the applier at that position until the
//! replica has a snapshot too. The applier then resumes, and the tables are read in the two
//! snapshots. Correctness does not rely on the gate: the position stored in the replica's snapshot
//! and the change log prove that the replica is at that position.
//!
//! A repair takes new snapshots and keeps the gate closed until it commits, so that later changes
//! find the rows that they were made against. The repaired tables are then compared again.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use pgcapture_engine::{
    apply::verify::{
        SchemaDifference, SchemaReport, TableReport, Verification, VerifyOptions, VerifyProgress,
    },
    backoff::Backoff,
    checkpoint::Checkpoint,
    codes::{ErrorCode, initial_copy::SNAPSHOT_WAITS, verify as codes},
    dump::TableName,
    lsn::Lsn,
    tables::{coverage::TableSpec, pattern::TablePattern},
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use crate::{
    log::{ChangeLog, gate::GateGuard, reach::complete_before},
    postgres::{
        Config,
        copy::{CopyError, Snapshot},
        verify::{Outcome, Pair, Side, Table},
    },
};

/// Maximum number of snapshots in which to try a table that keeps being altered or truncated.
const PASSES_MAX: u32 = 4;

/// Delay before a retry when a lock or concurrent DDL has prevented reading the schema.
const SCHEMA_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Initial interval for polling the replica's position.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(2);
/// Maximum poll interval, which bounds how long the replica is paused unnecessarily.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(200);

/// Information about a replica that only the node has.
pub trait ReplicaContext: Send + Sync {
    /// Converts an LSN of the source's server to a change log position.
    fn position(&self, lsn: Lsn) -> Lsn;

    /// Returns why the replica cannot advance without intervention, or `None` if it can.
    fn stall_reason(&self) -> Option<String>;

    /// Returns whether tables of the replica are being copied again.
    fn is_recopying(&self) -> bool;
}

/// One comparison. Dropping it cancels the comparison, resumes the replica and discards an
/// uncommitted repair.
pub struct Verifier<'a> {
    pub source: Config,
    /// Connection settings for the replica.
    pub target: Config,
    /// The source's publication.
    pub publication: String,
    /// The tables that the source should capture.
    pub table_spec: TableSpec,
    /// Whether the replica also needs the tables that `table_spec` does not select.
    pub needs_all_tables: bool,
    /// Whether the replica has the source's whole schema.
    pub is_whole: bool,
    /// The tables that the replica holds. Empty means all.
    pub held: Vec<TablePattern>,
    /// The change log's ID in the replica: `pgcapture.sources.id`.
    pub id: String,
    /// The source's change log.
    pub log: Arc<dyn ChangeLog>,
    /// Controls the gate that pauses the replica's applier.
    pub gate: GateGuard,
    pub context: &'a dyn ReplicaContext,
    pub options: VerifyOptions,
    /// Publishes the comparison's progress.
    pub progress: watch::Sender<VerifyProgress>,
}

impl Verifier<'_> {
    /// Compares the databases, and repairs the replica if requested.
    ///
    /// # Errors
    ///
    /// Fails if a connection is lost, or if the two sides cannot be brought to the same position.
    /// Differences and problems with individual tables are returned in the result.
    pub async fn run(self) -> Result<Verification, CopyError> {
        let mut pair = self.take_snapshots().await?;
        self.gate.open();
        let (tables, uncaptured) = self.choose(&mut pair).await?;
        let (mut outcomes, pair) = self.compare(pair, tables).await?;
        let schema = self.compare_schemas(pair).await?;
        if self.options.repair {
            let wrong = outcomes.iter_mut().filter(|it| !it.ranges.is_empty());
            let wrong: Vec<_> = wrong.collect();
            self.repair(wrong).await?;
        }
        let reports = outcomes.into_iter().map(|outcome| outcome.report);
        Ok(Verification::new(
            reports.chain(uncaptured).collect(),
            schema,
        ))
    }

    /// Compares tables, starting in the snapshots of `pair`. Also returns the snapshots of the last pass.
    async fn compare(
        &self,
        mut pair: Pair,
        mut tables: Vec<Table>,
    ) -> Result<(Vec<Outcome>, Pair), CopyError> {
        let mut outcomes = Vec::new();
        for pass in 1..=PASSES_MAX {
            let bytes = tables.iter().map(|table| table.bytes).sum();
            let (mut altered, mut bytes_done) = (Vec::new(), 0);
            for table in tables {
                self.progress.send_replace(VerifyProgress {
                    step: format!("comparing {}", table.name),
                    bytes,
                    bytes_done,
                });
                bytes_done += table.bytes;
                let outcome = pair.compare(table).await?;
                match outcome.is_altered && pass < PASSES_MAX {
                    true => altered.push(outcome),
                    false => outcomes.push(outcome),
                }
            }
            if altered.is_empty() {
                break;
            }
            drop(pair);
            let wanted = Vec::from_iter(altered.iter().map(|it| it.table.clone()));
            (pair, tables) = self.retake_snapshots(&wanted).await?;
            // A table that has left the publication keeps its inconclusive outcome, unless it was dropped.
            for outcome in altered {
                let is_published = tables.iter().any(|it| it.is_same_table(&outcome.table));
                if !is_published && pair.has_table(&outcome.table).await? {
                    outcomes.push(outcome);
                }
            }
        }
        Ok((outcomes, pair))
    }

    /// Takes new snapshots and looks up the `wanted` tables in them.
    async fn retake_snapshots(&self, wanted: &[Table]) -> Result<(Pair, Vec<Table>), CopyError> {
        let mut pair = self.take_snapshots().await?;
        self.gate.open();
        let mut tables = pair.tables(&self.publication).await?;
        tables.retain(|table| wanted.iter().any(|it| it.is_same_table(table)));
        Ok((pair, tables))
    }

    /// Returns the tables to compare, and reports for those that are not captured. Fails if a
    /// pattern matches nothing, so that the result is not mistaken for "all equal".
    async fn choose(&self, pair: &mut Pair) -> Result<(Vec<Table>, Vec<TableReport>), CopyError> {
        let (publication, spec) = (&self.publication, &self.table_spec);
        let mut uncaptured = match self.options.reports_uncaptured {
            true => {
                pair.uncaptured(publication, spec, self.needs_all_tables)
                    .await?
            }
            false => Vec::new(),
        };
        uncaptured.retain(|report| self.is_wanted(&report.name));
        let mut tables = pair.tables(&self.publication).await?;
        // The uncaptured list can include a table that was published after the snapshot.
        let is_captured = |name: &TableName| uncaptured.iter().all(|it| it.name != *name);
        tables.retain(|table| self.is_wanted(&table.name) && is_captured(&table.name));
        let names = tables.iter().map(|table| &table.name);
        let names: Vec<_> = names.chain(uncaptured.iter().map(|it| &it.name)).collect();
        let mut wanted = self.options.tables.iter();
        let what = match wanted.find(|it| !names.iter().any(|name| matches(it, name))) {
            Some(pattern) => format!("the replica replicates no table that matches {pattern}"),
            None if names.is_empty() => "the replica replicates no tables".to_owned(),
            None => return Ok((tables, uncaptured)),
        };
        Err(check_error(&codes::NO_TABLE, what))
    }

    fn is_wanted(&self, name: &TableName) -> bool {
        [&self.held, &self.options.tables]
            .iter()
            .all(|patterns| patterns.is_empty() || patterns.iter().any(|it| matches(it, name)))
    }

    /// PostgreSQL prints definitions from the current catalog, not from the snapshot, so concurrent DDL can look like a
    /// difference. A difference therefore counts only when it is found again in newer snapshots.
    async fn compare_schemas(&self, mut pair: Pair) -> Result<Option<SchemaReport>, CopyError> {
        if !self.options.compares_schema {
            return Ok(None);
        }
        let mut earlier: Option<BTreeSet<SchemaDifference>> = None;
        let mut problem = None;
        for pass in 1..=PASSES_MAX {
            self.report_progress("comparing the schemas".to_owned());
            match self.schema_differences(pair).await? {
                Ok(found) => match &earlier {
                    Some(earlier) => return Ok(Some(SchemaReport::new(&found & earlier))),
                    None if found.iter().all(|it| it.is_allowed) => {
                        return Ok(Some(SchemaReport::new(found)));
                    }
                    None => earlier = Some(found),
                },
                Err(why) => {
                    problem = Some(why);
                    sleep(SCHEMA_RETRY_INTERVAL).await;
                }
            }
            if pass == PASSES_MAX {
                break;
            }
            pair = self.take_snapshots().await?;
            self.gate.open();
        }
        Ok(Some(SchemaReport {
            problem,
            ..SchemaReport::default()
        }))
    }

    async fn schema_differences(
        &self,
        mut pair: Pair,
    ) -> Result<Result<BTreeSet<SchemaDifference>, String>, CopyError> {
        if self.is_whole && self.options.tables.is_empty() {
            return pair.compare_schemas(None).await;
        }
        let tables = pair.tables(&self.publication).await?.into_iter();
        let names = tables.map(|table| table.name);
        let names: Vec<_> = names.filter(|name| self.is_wanted(name)).collect();
        pair.compare_schemas(Some(&names)).await
    }

    async fn repair(&self, mut wrong: Vec<&mut Outcome>) -> Result<(), CopyError> {
        if wrong.is_empty() {
            return Ok(());
        }
        let mut pair = self.take_snapshots().await?;
        pair.begin_repair(&self.id, self.is_whole).await?;
        let mut tables = Vec::new();
        for table in pair.tables(&self.publication).await? {
            if let Some(outcome) = wrong.iter_mut().find(|it| it.table.is_same_table(&table)) {
                self.report_progress(format!("repairing {}", table.name));
                outcome.report.problem = pair.repair(&table, &outcome.ranges).await?;
                tables.push(table);
            }
        }
        pair.commit().await?;
        let (pair, tables) = self.retake_snapshots(&tables).await?;
        let (outcomes, _) = self.compare(pair, tables).await?;
        for again in outcomes {
            if let Some(outcome) = wrong
                .iter_mut()
                .find(|it| it.table.is_same_table(&again.table))
            {
                outcome.report.confirm(&again.report);
            }
        }
        Ok(())
    }

    /// Takes a snapshot of each side at the same position, and leaves the gate closed at that
    /// position. Waits for tables that are being copied again.
    async fn take_snapshots(&self) -> Result<Pair, CopyError> {
        let (started, wait_max) = (Instant::now(), self.options.wait_max);
        loop {
            if let Some(pair) = self.try_take_snapshots().await? {
                return Ok(pair);
            }
            // A recopy ends only when the applier reaches the position of its rows.
            self.gate.open();
            if started.elapsed() >= wait_max {
                let what = format!("a table is still being copied again after {wait_max:?}");
                return Err(check_error(&codes::POSITION_NOT_REACHED, what));
            }
            self.report_progress("waiting for a table that is being copied again".to_owned());
            sleep(POLL_INTERVAL_MAX).await;
        }
    }

    /// Returns `None` if a table is being copied again.
    async fn try_take_snapshots(&self) -> Result<Option<Pair>, CopyError> {
        self.check_moving()?;
        if self.context.is_recopying() {
            return Ok(None);
        }
        let VerifyOptions {
            parallel, wait_max, ..
        } = self.options;
        let mut replica = Side::replica(&self.target, parallel).await?;
        self.report_progress("waiting for a snapshot of the source".to_owned());
        // The snapshot's position is not known yet, so close the gate at the current end of the
        // change log, which precedes it.
        let end = self.log.tail().borrow().resume_lsn;
        self.gate.close_at(end);
        let snapshot = Snapshot::take(&self.source).await.map_err(|error| {
            match error.error_code() == &SNAPSHOT_WAITS {
                true => check_error(&codes::NO_SNAPSHOT, error.to_string()),
                false => error,
            }
        })?;
        let at = self.context.position(snapshot.at());
        self.gate.close_at(at);
        let source = Side::source(&self.source, &snapshot, parallel).await?;
        self.report_progress(format!("waiting for the replica to reach {at}"));
        let arrived = timeout(wait_max, self.wait_for_replica(&mut replica, at)).await;
        let has_arrived = arrived.map_err(|_elapsed| {
            let what = format!("the replica has not reached {at} within {wait_max:?}");
            check_error(&codes::POSITION_NOT_REACHED, what)
        })??;
        if !has_arrived || replica.has_stale_tables().await? {
            return Ok(None);
        }
        let pair = Pair::new(source, replica, at, self.options.compares_schema);
        pair.await.map(Some)
    }

    /// Takes snapshots of the replica until one contains exactly the transactions committed before
    /// `at`. Returns `false` if a recopy starts first.
    async fn wait_for_replica(&self, replica: &mut Side, at: Lsn) -> Result<bool, CopyError> {
        let mut backoff = Backoff::new(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX);
        loop {
            self.log.request_progress(at);
            let applied = replica.snapshot(&self.id).await?;
            let is_there = self.is_at(applied, at).await;
            if is_there.map_err(|what| check_error(&codes::POSITION_NOT_REACHED, what))? {
                return Ok(true);
            }
            replica.commit().await?;
            self.check_moving()?;
            if self.context.is_recopying() {
                return Ok(false);
            }
            sleep(backoff.next_delay(rand::random())).await;
        }
    }

    async fn is_at(&self, applied: Option<Checkpoint>, at: Lsn) -> Result<bool, String> {
        let applied = applied.ok_or("the replica has no position in pgcapture.sources")?;
        if applied.lsn >= at {
            return Err(format!("the replica is at {applied}, past {at}"));
        }
        let complete = complete_before(&*self.log, applied).await;
        Ok(complete.map_err(|error| error.to_string())? >= at)
    }

    fn check_moving(&self) -> Result<(), CopyError> {
        let why = self.context.stall_reason();
        why.map_or(Ok(()), |why| {
            Err(check_error(&codes::POSITION_NOT_REACHED, why))
        })
    }

    fn report_progress(&self, doing: String) {
        self.progress.send_modify(|progress| progress.step = doing);
    }
}

fn matches(pattern: &TablePattern, name: &TableName) -> bool {
    pattern.matches(&name.schema, &name.table)
}

const fn check_error(error_code: &'static ErrorCode, what: String) -> CopyError {
    CopyError::Check { error_code, what }
}
