//! Reads page ranges from the database that `pulsar2pg` writes, which is not registered as a source
//! or a replica.

use std::{sync::Arc, time::Duration};

use pgcapture_engine::{
    cluster::{DEFAULT_RANGES_MAX, ReplicaKind},
    codes,
    dump::{DumpId, Extent, PageRange, TableName},
    lsn::Lsn,
    tables::pattern,
};

use super::{DumpError, OpenedRows, RangeRetryPolicy, postgres_reader::Rows};
use crate::{
    log::ChangeLog,
    postgres::{
        Config,
        dump::{
            AppliedLog, PublishedTables, RangeRequest, ReadError, ReadLimits, Replica,
            ReplicaOptions,
        },
    },
};

/// A database to which a change log is applied. Every logged table in it can be read.
#[derive(Debug)]
pub struct AppliedDatabase {
    id: String,
    replica: Replica,
}

impl AppliedDatabase {
    /// `id` is the applier's row in `pgcapture.sources`. Connects on first use.
    #[must_use]
    pub fn new(config: Config, id: String, log: Arc<dyn ChangeLog>) -> Self {
        let all_tables = PublishedTables::Matching {
            tables: Vec::new(),
            exclude: Vec::new(),
            via_root: false,
        };
        let replica = Replica::new(ReplicaOptions {
            config,
            kind: ReplicaKind::Logical,
            system_identifier: 0,
            server: None,
            publication: id.clone(),
            binary: true,
            connections_max: DEFAULT_RANGES_MAX,
            limits: ReadLimits::default(),
            applied: Some(AppliedLog::new(vec![id.clone()], all_tables, log)),
        });
        Self { id, replica }
    }

    /// Returns the applier's id, which is derived from the topic's name.
    #[must_use]
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Opens a page range of a table in a snapshot that contains every commit before `at_least`.
    ///
    /// # Errors
    ///
    /// [`DumpError`] if the database is unreachable or lags, or the table cannot be dumped.
    pub async fn open(
        &self,
        table: &TableName,
        pages: PageRange,
        at_least: Lsn,
    ) -> Result<OpenedRows, DumpError> {
        let name = pattern::literal(&table.schema, &table.table);
        let mut plan = self.replica.plan(&[name]).await?;
        if let Some(problem) = plan.problems.pop() {
            // Report lag instead of a missing table. A gateway skips the ranges of a missing table,
            // but its CREATE TABLE may not have been applied yet.
            if matches!(problem.error, ReadError::Missing { .. }) && plan.position.at < at_least {
                let behind = ReadError::Lagging {
                    replayed: plan.position.at,
                    wanted: at_least,
                    waited: Duration::ZERO,
                };
                return Err(behind.into());
            }
            return Err(problem.error.into());
        }
        let mut heaps = plan.tables.into_iter().map(|found| found.heap);
        let heap = heaps.find(|heap| heap.name == *table);
        let heap = heap.ok_or_else(|| DumpError {
            error_code: &codes::dump::BAD_REQUEST,
            message: format!("{table} is partitioned: specify a leaf partition to dump pages"),
            retry_policy: RangeRetryPolicy::Fail,
        })?;
        let request = RangeRequest {
            dump: DumpId::default(),
            heap,
            extent: Extent::Pages(pages),
            keys: None,
            at_least,
            bytes_per_second: None,
        };
        let reader = self.replica.open(request).await?;
        Ok(OpenedRows {
            at: reader.at(),
            rows: Box::new(Rows(reader)),
        })
    }
}
