//! Implements [`RowReader`] for PostgreSQL on top of [`crate::postgres::dump`].
//!
//! Keeps one connection pool per dump source for as long as its definition is unchanged.

use std::{
    collections::BTreeMap,
    fmt::Debug,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use async_trait::async_trait;
use pgcapture_engine::{
    cluster::{self, ReplicaKind, TableLayout},
    codes,
    dump::{ReplicaFacts, incomplete_plan::IncompletePlan, older_writers::KnownWriters},
    lsn::Lsn,
    slot::history::{History, Server},
};
use tokio::time::{Instant, sleep, timeout};

use super::{
    DumpError, OpenedRows, RangeRetryPolicy, RangeSpec, ReadTarget, ResolvedTable, ResolvedTables,
    RowBatch, RowReader, RowSource, former::is_of_former_source,
};
use crate::{
    memory::RangeQuota,
    postgres::{
        Config, Connection, PgError, Replication,
        catalog::OpenTransaction,
        dump::{
            self as postgres, AppliedLog, OlderWriters, RangeReader, RangeRequest, ReadLimits,
            ReplicaOptions, SourceHeaps,
        },
    },
};

/// How long a plan waits for the source's list of heaps. Dumps must also work while the source is unreachable.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(5);

/// How often a dump source that lacks a heap is queried again.
const REPLAN_INTERVAL: Duration = Duration::from_millis(250);

/// How long a plan waits for a standby to replay the rows of older writers, and how often it checks.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(2);
const REPLAY_INTERVAL: Duration = Duration::from_millis(25);

/// Resolves the connection settings of a dump source, including the secret that its definition
/// refers to.
pub trait ReplicaConfigs: Debug + Send + Sync {
    /// Returns the connection settings, including the password.
    ///
    /// # Errors
    ///
    /// A description of the problem with the URL or the secret. It never contains the secret.
    fn config(&self, replica: &cluster::Replica) -> Result<Config, String>;

    /// Returns the connection settings of the source, if the dump source gets its tables from there. The error is like that of [`Self::config`].
    fn upstream(&self, target: &ReadTarget) -> Option<Result<Config, String>>;

    /// Returns the source's history, which maps server LSNs to change log positions.
    fn history(&self, source: &str) -> History;

    /// Returns how a logical replica relates to its source.
    fn applied(&self, target: &ReadTarget) -> AppliedLog;
}

/// Reads rows from PostgreSQL.
#[derive(Debug)]
pub struct PostgresReader {
    configs: Arc<dyn ReplicaConfigs>,
    limits: ReadLimits,
    /// Connection pools by dump source name, at most one per dump source.
    cache: Mutex<BTreeMap<String, CachedReplica>>,
    /// By dump source name.
    writers: Mutex<BTreeMap<String, KnownWriters>>,
}

#[derive(Debug)]
struct CachedReplica {
    target: ReadTarget,
    replica: postgres::Replica,
    server: Option<Server>,
}

impl PostgresReader {
    /// Creates a reader that connects on first use.
    #[must_use]
    pub fn new(configs: Arc<dyn ReplicaConfigs>, limits: ReadLimits) -> Self {
        Self {
            configs,
            limits,
            cache: Mutex::default(),
            writers: Mutex::default(),
        }
    }

    /// Returns the mapping from a dump source's LSNs to change log positions. A logical replica
    /// has none, because it already reports change log positions.
    fn history(&self, target: &ReadTarget) -> Option<History> {
        let is_physical = !target.replica.is_logical();
        is_physical.then(|| self.configs.history(&target.source.name))
    }

    fn replica(&self, target: &ReadTarget) -> Result<postgres::Replica, DumpError> {
        let name = &target.replica.name;
        let history = self.history(target).filter(|it| *it != History::default());
        if history
            .as_ref()
            .is_some_and(|it| is_of_former_source(&target.replica, &target.source, it))
        {
            return Err(DumpError {
                error_code: &codes::dump_source::OTHER_SYSTEM,
                message: format!("replica \"{name}\" belongs to the source's previous database"),
                retry_policy: RangeRetryPolicy::Retry,
            });
        }
        let server = history.map(|it| it.server);
        let applied = target
            .replica
            .is_logical()
            .then(|| self.configs.applied(target));
        let is_applied_alike = |known: &&CachedReplica| {
            let both = known
                .replica
                .options()
                .applied
                .as_ref()
                .zip(applied.as_ref());
            both.is_none_or(|(known, now)| known.is_same(now))
        };
        let mut known = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(known) = known
            .get(name)
            .filter(|known| is_same(&known.target, target) && known.server == server)
            .filter(is_applied_alike)
        {
            return Ok(known.replica.clone());
        }
        let config = self.configs.config(&target.replica);
        let config = config.map_err(|what| DumpError {
            error_code: &codes::dump_source::REPLICA_UNREACHABLE,
            message: format!("replica \"{name}\": {what}"),
            retry_policy: RangeRetryPolicy::Retry,
        })?;
        let replica = postgres::Replica::new(ReplicaOptions {
            config,
            kind: target.replica.kind,
            system_identifier: target.replica.system_identifier,
            server: server.clone(),
            publication: target.source.publication.clone(),
            binary: true,
            connections_max: target.replica.ranges_max,
            limits: self.limits,
            applied,
        });
        let target = target.clone();
        let entry = CachedReplica {
            target,
            replica: replica.clone(),
            server,
        };
        known.insert(name.clone(), entry);
        Ok(replica)
    }

    /// Returns `None` if the source is unreachable and the dump can do without it.
    async fn query_source(
        &self,
        target: &ReadTarget,
        tables: &[String],
    ) -> Result<Option<(SourceHeaps, OlderWriters)>, DumpError> {
        let Some(config) = self.configs.upstream(target) else {
            return Ok(None);
        };
        let source = &target.source;
        let read = async {
            let config = config.map_err(|cause| source_unchecked(&cause))?;
            within(SOURCE_TIMEOUT, async {
                let mut connection = Connection::connect(&config, Replication::Off).await?;
                let heaps = SourceHeaps::read(&mut connection, &source.publication, tables).await?;
                Ok((connection, heaps))
            })
            .await
        };
        let (mut connection, heaps) = match read.await {
            Err(error) if !target.needs_source => {
                tracing::warn!(
                    source = source.name,
                    code = error.error_code.code,
                    "{}",
                    error.message
                );
                return Ok(None);
            }
            read => read?,
        };
        // A follower copies such a table itself, and serves no range until then.
        if target.replica.is_logical() {
            return Ok(Some((heaps, OlderWriters::None)));
        }
        let oids = Vec::from_iter(heaps.heaps.iter().map(|it| it.oid));
        let narrow = |changes: &_, open| {
            let mut known = self.writers.lock().unwrap_or_else(PoisonError::into_inner);
            let known = known.entry(target.replica.name.clone()).or_default();
            known.narrow(changes, open)
        };
        let (slot, publication) = (&source.slot, &source.publication);
        let wait = OlderWriters::wait(&mut connection, slot, publication, &oids, narrow);
        let writers = within(OlderWriters::TIMEOUT + SOURCE_TIMEOUT, wait).await?;
        Ok(Some((heaps, writers)))
    }

    /// Resolves tables once the dump source has all of `heaps`.
    async fn resolve_with_heaps(
        &self,
        target: &ReadTarget,
        tables: &[String],
        heaps: &SourceHeaps,
    ) -> Result<ResolvedTables, DumpError> {
        let deadline = Instant::now() + self.limits.catch_up_timeout;
        let wanted = self.configs.history(&target.source.name).position(heaps.at);
        loop {
            let found = self.resolve_tables(target, tables).await?;
            let replica = target
                .replica
                .is_logical()
                .then_some(target.replica.name.as_str());
            let missing = found
                .lookup(replica)
                .first_missing(&heaps.heaps)
                .map(|it| &it.name);
            let plan = IncompletePlan {
                is_logical: target.replica.is_logical(),
                planned_at: found.tables.iter().map(|it| it.layout.planned_at).max(),
                problems: found.problems.iter().map(|it| it.error_code).collect(),
            };
            let Some(missing) = missing.filter(|_| plan.may_be_lag(wanted)) else {
                return Ok(found);
            };
            if Instant::now() >= deadline {
                return Err(DumpError {
                    error_code: &codes::dump_source::REPLICA_LAGGING,
                    message: format!("it lags behind the source, and does not have {missing} yet"),
                    retry_policy: RangeRetryPolicy::Retry,
                });
            }
            if let Some(applied) = &self.replica(target)?.options().applied {
                applied.request_progress(wanted);
            }
            sleep(REPLAN_INTERVAL).await;
        }
    }

    /// Waits briefly for a standby to replay the WAL before `lsn`, and returns whether it has.
    async fn has_replayed(&self, target: &ReadTarget, lsn: Lsn) -> Result<bool, DumpError> {
        if target.replica.kind == ReplicaKind::Source {
            return Ok(true);
        }
        let (replica, deadline) = (self.replica(target)?, Instant::now() + REPLAY_TIMEOUT);
        loop {
            let health = replica.health().await.map_err(DumpError::from);
            let health = health.inspect_err(|error| self.forget(target, error))?;
            if health.replayed >= lsn || Instant::now() >= deadline {
                return Ok(health.replayed >= lsn);
            }
            sleep(REPLAY_INTERVAL).await;
        }
    }

    /// Drops the pool of an unreachable dump source, so that the next attempt reads the secret
    /// again.
    fn forget(&self, target: &ReadTarget, error: &DumpError) {
        if error.error_code.code == codes::dump_source::REPLICA_UNREACHABLE.code {
            self.release(&target.replica.name);
        }
    }
}

/// Runs queries on the source within a time limit.
async fn within<T>(
    limit: Duration,
    queries: impl Future<Output = Result<T, PgError>>,
) -> Result<T, DumpError> {
    let cause = match timeout(limit, queries).await {
        Ok(Ok(answer)) => return Ok(answer),
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no response within {limit:?}"),
    };
    Err(source_unchecked(&cause))
}

fn source_unchecked(cause: &str) -> DumpError {
    DumpError {
        error_code: &codes::dump_source::SOURCE_UNCHECKED,
        message: format!(
            "cannot check that a dump source has the source's latest tables and rows: {cause}"
        ),
        retry_policy: RangeRetryPolicy::Retry,
    }
}

fn older_writer_error(writer: &OpenTransaction) -> DumpError {
    DumpError {
        error_code: &codes::dump_source::OLDER_WRITER,
        message: format!(
            "{writer} has been writing to a requested table, possibly since before the table was captured or one \
             of its types changed"
        ),
        retry_policy: RangeRetryPolicy::Retry,
    }
}

fn to_position(history: Option<&History>, at: Lsn) -> Lsn {
    history.map_or(at, |history| history.position(at))
}

/// Compares only the fields that affect the pool. The source's epoch, pause state and similar
/// fields are ignored.
fn is_same(known: &ReadTarget, target: &ReadTarget) -> bool {
    known.replica == target.replica && known.source.publication == target.source.publication
}

#[async_trait]
impl RowReader for PostgresReader {
    async fn resolve_tables(
        &self,
        target: &ReadTarget,
        tables: &[String],
    ) -> Result<ResolvedTables, DumpError> {
        let replica = self.replica(target)?;
        let planned = replica.plan(tables).await.map_err(DumpError::from);
        let plan = planned.inspect_err(|error| self.forget(target, error))?;
        let position = plan.position;
        let history = self.history(target);
        let table = |table: postgres::DumpTable| ResolvedTable {
            layout: TableLayout {
                filenode: table.heap.filenode,
                pages_end: table.page_count,
                bytes: table.byte_count,
                row_estimate: table.row_estimate.unwrap_or_default(),
                since_xid: position.since_xid,
                planned_at: to_position(history.as_ref(), position.at),
            },
            heap: table.heap,
            needs_sweep: table.needs_sweep,
            sharing: table.sharing,
        };
        let problems = plan.problems.into_iter();
        Ok(ResolvedTables {
            tables: plan.tables.into_iter().map(table).collect(),
            problems: problems.map(|problem| problem.error.into()).collect(),
        })
    }

    async fn resolve_current_tables(
        &self,
        target: &ReadTarget,
        tables: &[String],
    ) -> Result<ResolvedTables, DumpError> {
        let Some((heaps, writers)) = self.query_source(target, tables).await? else {
            return self.resolve_tables(target, tables).await;
        };
        let mut unreplayed = None;
        match writers {
            OlderWriters::Open(writer) => return Err(older_writer_error(&writer)),
            OlderWriters::EndedBefore(lsn) if !self.has_replayed(target, lsn).await? => {
                unreplayed = Some(to_position(self.history(target).as_ref(), lsn));
            }
            OlderWriters::EndedBefore(_) | OlderWriters::None => {}
        }
        let mut found = self.resolve_with_heaps(target, tables, &heaps).await?;
        if let Some(position) = unreplayed {
            // The ranges wait for the older writers' rows, and the sweep finds those beyond the planned pages.
            for table in &mut found.tables {
                table.layout.planned_at = table.layout.planned_at.max(position);
                table.needs_sweep = true;
            }
        }
        Ok(found)
    }

    async fn open(&self, target: &ReadTarget, order: &RangeSpec) -> Result<OpenedRows, DumpError> {
        let replica = self.replica(target)?;
        let history = self.history(target);
        let request = RangeRequest {
            dump: order.dump,
            heap: order.heap.clone(),
            extent: order.extent,
            at_least: history
                .as_ref()
                .map_or(order.at_least, |it| it.lsn(order.at_least)),
            bytes_per_second: order.bytes_per_second,
            keys: order.keys.clone(),
        };
        let opened = replica.open(request).await.map_err(DumpError::from);
        let reader = opened.inspect_err(|error| self.forget(target, error))?;
        Ok(OpenedRows {
            at: to_position(history.as_ref(), reader.at()),
            rows: Box::new(Rows(reader)),
        })
    }

    fn release(&self, replica: &str) {
        let mut known = self.cache.lock().unwrap_or_else(PoisonError::into_inner);
        known.remove(replica);
        let mut writers = self.writers.lock().unwrap_or_else(PoisonError::into_inner);
        writers.remove(replica);
    }

    async fn health(&self, target: &ReadTarget) -> Result<ReplicaFacts, DumpError> {
        let replica = self.replica(target)?;
        let response = replica.health().await.map_err(DumpError::from);
        let health = response.inspect_err(|error| self.forget(target, error))?;
        Ok(ReplicaFacts {
            lag: health.replay_delay.unwrap_or_default(),
            is_replay_paused: health.is_replay_paused,
            waiting_count: health.waiting_count,
        })
    }
}

/// The rows of one range.
#[derive(Debug)]
pub(super) struct Rows(pub(super) RangeReader);

#[async_trait]
impl RowSource for Rows {
    fn limit_rows(&mut self, quota: RangeQuota) {
        self.0.limit_rows(quota);
    }

    async fn next(&mut self) -> Result<Option<RowBatch>, DumpError> {
        Ok(self.0.next().await?)
    }
}
