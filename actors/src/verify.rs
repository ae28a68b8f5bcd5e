//! Compares a logical replica with its source at one position, while both take writes.
//!
//! `snapshots` brings both databases to that position. `row_check` is the periodic form of the comparison.
//!
//! A repair takes new snapshots and keeps the gate closed until it commits, so that later changes
//! find the rows that they were made against. The repaired tables are then compared again.

mod row_check;
mod snapshots;

use std::{collections::BTreeSet, time::Duration};

use pgcapture_engine::{
    apply::verify::{
        SchemaDifference, SchemaReport, TableReport, Verification, VerifyOptions, VerifyProgress,
    },
    codes::verify as codes,
    dump::TableName,
    tables::{coverage::TableSpec, pattern::TablePattern},
};
use tokio::time::sleep;

pub use self::{
    row_check::compare_slice,
    snapshots::{ReplicaContext, Snapshots},
};
use crate::postgres::{
    copy::CopyError,
    verify::{Outcome, Pair, Table},
};

/// Maximum number of snapshots in which to try a table that keeps being altered or truncated.
const PASSES_MAX: u32 = 4;

/// Delay before a retry when a lock or concurrent DDL has prevented reading the schema.
const SCHEMA_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// One comparison. Dropping it cancels the comparison, resumes the replica and discards an
/// uncommitted repair.
pub struct Verifier<'a> {
    pub snapshots: Snapshots<'a>,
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
    pub options: VerifyOptions,
}

impl Verifier<'_> {
    /// Compares the databases, and repairs the replica if requested.
    ///
    /// # Errors
    ///
    /// Fails if a connection is lost, or if the two sides cannot be brought to the same position.
    /// Differences and problems with individual tables are returned in the result.
    pub async fn run(self) -> Result<Verification, CopyError> {
        let mut pair = self.snapshots.take(&self.options).await?;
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
                self.snapshots.progress.send_replace(VerifyProgress {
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
        let mut pair = self.snapshots.take(&self.options).await?;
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
        Err(CopyError::check(&codes::NO_TABLE, what))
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
            self.snapshots
                .report_progress("comparing the schemas".to_owned());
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
            pair = self.snapshots.take(&self.options).await?;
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
        let mut pair = self.snapshots.take_and_hold(&self.options).await?;
        pair.begin_repair(&self.snapshots.id, self.is_whole).await?;
        let mut tables = Vec::new();
        for table in pair.tables(&self.publication).await? {
            if let Some(outcome) = wrong.iter_mut().find(|it| it.table.is_same_table(&table)) {
                self.snapshots
                    .report_progress(format!("repairing {}", table.name));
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
}

fn matches(pattern: &TablePattern, name: &TableName) -> bool {
    pattern.matches(&name.schema, &name.table)
}
