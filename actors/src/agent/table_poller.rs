//! Compares a source's tables with its table selection whenever tables or publications change.
//!
//! Newly matching tables are added to a publication that pgcapture owns. Every other mismatch is
//! reported with the statement that fixes it. [`pgcapture_engine::tables::coverage`] and
//! [`pgcapture_engine::tables::watch`] make the decisions. This module never publishes a table if
//! that would make the application's UPDATE and DELETE fail.

use std::{
    collections::BTreeSet,
    sync::{Arc, PoisonError},
    time::Duration,
};

use pgcapture_engine::{
    codes::source as codes,
    dump::TableName,
    tables::{
        coverage::{Coverage, Publication, Table, evaluate},
        schedule::ComparisonSchedule,
        watch::{Outcome, PublicationSnapshot, TableWatch, add_statement},
    },
};
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};
use tracing::{debug, info};

use super::{
    ddl_maintenance,
    host::CaptureSpec,
    keyless_tables::identify_rows,
    partition_watch::attached_with_rows,
    parts::PipelineParts,
    probes::ServerProbe,
    status::{Diagnostic, TableLeftOut, TableList, raise_warning},
    table_warnings::{self, abbreviated_list},
    warnings,
};
use crate::postgres::{
    Config, Connection, PgError, Replication, catalog,
    ddl::{DdlCapture, DdlRecorder, ddl_capture, report_stale_sql, waiting_tables},
};

/// Timeout of one comparison, including the tables that it adds. Other agents are waiting for their
/// turn.
const COMPARE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum tables added per transaction, because the server locks each of them.
const ADDED_MAX: usize = 100;

/// Lock timeout for adding tables. A table that another session has locked is added later.
///
/// The application's DDL queues behind this lock request. A wait as long as `deadlock_timeout`
/// could make that DDL the victim of a deadlock.
const LOCK_TIMEOUT: &str = "100ms";

#[derive(Debug)]
pub(super) struct TablePoller {
    parts: Arc<PipelineParts>,
    config: Config,
    server_probe: Arc<ServerProbe>,
    /// The fingerprint and the table selection of the last completed comparison.
    compared: Option<(Arc<str>, CaptureSpec)>,
    schedule: ComparisonSchedule,
    /// The instant from which the times passed to `schedule` are measured.
    created: Instant,
}

impl TablePoller {
    pub(super) fn new(parts: Arc<PipelineParts>, config: Config) -> Self {
        Self {
            server_probe: parts.host.probes().of(&config),
            parts,
            config,
            compared: None,
            schedule: ComparisonSchedule::default(),
            created: Instant::now(),
        }
    }

    /// Compares whenever the table fingerprint or the table selection changes. Never returns.
    pub(super) async fn run(mut self, mut marks: watch::Receiver<Option<Arc<str>>>) {
        while marks.changed().await.is_ok() {
            let mark = marks.borrow_and_update().clone();
            // No fingerprint means that the probe failed. If failures persist, compare anyway, so that the warning can
            // report the cause.
            if mark.is_none() {
                let now = self.created.elapsed();
                self.schedule.record_failure(now);
                if !self.schedule.has_failed_long(now) {
                    continue;
                }
            }
            if let Some(wanted) = self.parts.host.capture_spec() {
                self.poll(mark.unwrap_or_default(), wanted).await;
            }
        }
        // The slot watch has ended and reports the reason itself.
        std::future::pending::<()>().await;
    }

    async fn poll(&mut self, fingerprint: Arc<str>, wanted: CaptureSpec) {
        let current = (fingerprint, wanted);
        let is_changed = self.compared.as_ref() != Some(&current);
        if !self.schedule.is_due(is_changed, self.created.elapsed()) {
            return;
        }
        let turn = self.server_probe.turn(self.compared.is_some()).await;
        let began = self.created.elapsed();
        let compared = timeout(COMPARE_TIMEOUT, self.compare(&current.1)).await;
        drop(turn);
        self.schedule.record_run(began, self.created.elapsed());
        let warning = match compared {
            Ok(Ok(is_done)) => {
                self.compared = is_done.then_some(current);
                self.schedule.record_success();
                None
            }
            Ok(Err(error)) => self.note_failure(&error.to_string()),
            Err(_) => self.note_failure(&format!("no result within {COMPARE_TIMEOUT:?}")),
        };
        warnings::update(
            &self.parts,
            &[codes::TABLES_UNCHECKED.code],
            Vec::from_iter(warning),
        );
    }

    /// Lets the source's next agent find the changes that are made while no node polls. Returns `false` if this must be retried.
    async fn save_baseline(&self, ddl: DdlCapture) -> bool {
        let has_triggers = ddl.captured_by() == DdlRecorder::Triggers;
        let Some(baseline) = self.table_watch().baseline_to_store(has_triggers) else {
            return true;
        };
        let saved = self.parts.host.save_baseline(&baseline).await;
        if let Err(error) = &saved {
            tracing::warn!(
                source = self.parts.spec.source,
                code = error.error_code.code,
                "{error}"
            );
        }
        saved.is_ok()
    }

    /// Records a failed comparison, and returns a warning if comparisons have been failing for long.
    fn note_failure(&mut self, cause: &str) -> Option<Diagnostic> {
        debug!(
            source = self.parts.spec.source,
            cause, "table comparison failed"
        );
        let (problem, now) = (&codes::TABLES_UNCHECKED, self.created.elapsed());
        self.schedule.record_failure(now);
        self.schedule.has_failed_long(now).then(|| Diagnostic {
            code: problem.code,
            text: format!("{}: {cause}", problem.title),
            next: problem.next.to_owned(),
        })
    }

    /// Runs one comparison. Returns `false` if work remains for a later one.
    async fn compare(&self, wanted: &CaptureSpec) -> Result<bool, PgError> {
        let mut connection = Connection::connect(&self.config, Replication::Off).await?;
        let mut ddl = ddl_capture(&mut connection, &self.parts.spec.publication).await?;
        let is_ddl_maintained =
            ddl_maintenance::run(&self.parts, &mut connection, wanted, &mut ddl).await?;
        let Some((coverage, mut outcome)) = self.find(&mut connection, wanted, ddl).await? else {
            return Ok(true);
        };
        // Event triggers do this in the statement that drops the key. The Go extension would record our statement for replicas.
        let is_identified = ddl.recorder != DdlRecorder::Disabled
            || identify_rows(&self.parts, &mut connection, &outcome.keyless).await?;
        let is_maintained = is_ddl_maintained && is_identified;
        if outcome.add.is_empty() {
            let is_mirrored = self.mirror(&mut connection).await?;
            let is_settled = self
                .report(&mut connection, wanted, ddl, &coverage, &outcome)
                .await?;
            return Ok(is_mirrored && is_maintained && is_settled);
        }
        let add = std::mem::take(&mut outcome.add);
        for tables in add.chunks(ADDED_MAX) {
            self.add(&mut connection, wanted, tables).await?;
        }
        let is_mirrored = self.mirror(&mut connection).await?;
        // Read the state again to report the added tables and those that could not be added.
        let Some((coverage, outcome)) = self.find(&mut connection, wanted, ddl).await? else {
            return Ok(true);
        };
        let is_settled = self
            .report(&mut connection, wanted, ddl, &coverage, &outcome)
            .await?;
        Ok(outcome.add.is_empty() && is_mirrored && is_maintained && is_settled)
    }

    /// For a pglogical slot, makes the replication set match the publication and warns about tables
    /// that it does not accept. Returns `false` if this must be retried.
    async fn mirror(&self, connection: &mut Connection) -> Result<bool, PgError> {
        let (spec, problem) = (&self.parts.spec, &codes::PGLOGICAL_TABLES);
        let mirrored = catalog::pglogical::mirror(connection, &spec.slot, &spec.publication).await;
        let is_settled = mirrored.is_ok();
        let lacks = match mirrored {
            Ok(tables) => {
                if let Some(names) = abbreviated_list(tables.incomplete.into_iter()) {
                    let text = format!("the stream lacks the earlier rows of {names}");
                    raise_warning(
                        &spec.source,
                        &self.parts.status,
                        &codes::PGLOGICAL_LATE,
                        text,
                    );
                }
                abbreviated_list(tables.rejected.into_iter())
            }
            Err(PgError::Server(error)) => Some(error.message),
            Err(error) => return Err(error),
        };
        let warning = lacks.map(|lacks| Diagnostic {
            code: problem.code,
            text: format!(
                "published tables are not captured because they cannot be added to the replication \
                           set: {lacks}"
            ),
            next: problem.next.to_owned(),
        });
        warnings::update(&self.parts, &[problem.code], Vec::from_iter(warning));
        Ok(is_settled)
    }

    async fn find(
        &self,
        connection: &mut Connection,
        wanted: &CaptureSpec,
        ddl: DdlCapture,
    ) -> Result<Option<(Coverage, Outcome)>, PgError> {
        let name = &self.parts.spec.publication;
        // The slot watch handles a missing publication.
        let (Some(publication), tables) = catalog::published_tables(connection, name).await? else {
            return Ok(None);
        };
        let filtered = catalog::filtered_tables(connection, name).await?;
        let entries = catalog::publication_entries(connection, name).await?;
        let waiting = match ddl.is_current() {
            true => waiting_tables(connection, name).await?,
            false => Vec::new(),
        };
        if self.table_watch().is_unpolled() {
            let renamed = catalog::recently_renamed(connection, &self.parts.spec.slot).await?;
            self.table_watch()
                .resume(BTreeSet::from_iter(renamed), self.parts.host.baseline());
        }
        let coverage = coverage_with_all_operations(&publication, wanted, &tables);
        let outcome = self.table_watch().poll(&PublicationSnapshot {
            publication: &publication,
            filtered: &filtered,
            entries: &entries,
            waiting: &waiting.into_iter().collect(),
            tables: &tables,
            selection: &wanted.selection,
            coverage: &coverage,
            is_ours: wanted.owns_publication,
        });
        let mut stale = outcome.relabelled.clone();
        // Event triggers report a table in the statement that publishes or attaches it.
        if ddl.captured_by() != DdlRecorder::Triggers {
            stale.extend_from_slice(&outcome.joined);
            stale.extend(attached_with_rows(connection, &outcome.new_partitions).await?);
        }
        if !stale.is_empty() {
            self.report_stale(connection, &stale).await?;
        }
        self.table_watch().mark_reported();
        Ok(Some((coverage, outcome)))
    }

    /// Notifies consumers, through the stream, that the earlier rows of `tables` are not in it. After an error, the
    /// next comparison reports the tables again.
    async fn report_stale(
        &self,
        connection: &mut Connection,
        tables: &[TableName],
    ) -> Result<(), PgError> {
        let sql = report_stale_sql(tables, &self.parts.spec.publication);
        match connection.batch_execute(&sql).await {
            // A retry would not help, and would keep the comparison from publishing new tables.
            Err(error) if error.is_insufficient_privilege() => {
                let names = abbreviated_list(tables.iter().map(ToString::to_string));
                tracing::warn!(
                    source = self.parts.spec.source,
                    code = codes::TABLES_MISSING.code,
                    %error,
                    "the stream lacks the earlier rows of {}, and cannot report that",
                    names.unwrap_or_default()
                );
                Ok(())
            }
            result => result,
        }
    }

    /// Adds the tables together. If that fails, adds them one by one.
    async fn add(
        &self,
        connection: &mut Connection,
        wanted: &CaptureSpec,
        tables: &[TableName],
    ) -> Result<(), PgError> {
        if self.try_add(connection, wanted, tables).await? {
            return Ok(());
        }
        for table in tables.iter().filter(|_| tables.len() > 1) {
            self.try_add(connection, wanted, std::slice::from_ref(table))
                .await?;
        }
        Ok(())
    }

    /// Adds the tables in one transaction. Returns whether they are now captured.
    async fn try_add(
        &self,
        connection: &mut Connection,
        wanted: &CaptureSpec,
        tables: &[TableName],
    ) -> Result<bool, PgError> {
        let source = self.parts.spec.source.as_str();
        let name = &self.parts.spec.publication;
        let statement = add_statement(name, tables);
        let begin = format!("BEGIN; SET LOCAL lock_timeout = '{LOCK_TIMEOUT}'");
        connection.batch_execute(&begin).await?;
        let added = connection.batch_execute(&statement).await;
        let judged = match added {
            // The tables are now locked, so their keys cannot be dropped before the commit.
            Ok(()) => catalog::published_tables(connection, name).await,
            Err(error) => Err(error),
        };
        let is_harmless = match &judged {
            Ok((publication, all)) => is_harmless(publication.as_ref(), all, wanted, tables),
            Err(_) => false,
        };
        if is_harmless && ddl_capture(connection, name).await?.recorder != DdlRecorder::Triggers {
            connection
                .batch_execute(&report_stale_sql(tables, name))
                .await?;
        }
        connection
            .batch_execute(if is_harmless { "COMMIT" } else { "ROLLBACK" })
            .await?;
        if is_harmless {
            let text = captured_text(wanted, tables);
            info!(source, sql = statement, "{text}");
            self.parts.host.report_tables(text);
        } else if let Err(error) = judged {
            debug!(source, sql = statement, %error, "tables were not added to the publication");
            // A permanent error is not retried. The table is reported with the statement, for a
            // user who has the privileges to run it.
            let passes = TRANSIENT.iter().any(|state| error.has_sqlstate(state));
            if !passes && tables.len() == 1 {
                let (_, all) = catalog::published_tables(connection, name).await?;
                self.table_watch().refused(tables, &all);
            }
        }
        Ok(is_harmless)
    }

    /// A panic under the lock leaves the state usable, so ignore poisoning.
    fn table_watch(&self) -> std::sync::MutexGuard<'_, TableWatch> {
        self.parts
            .tables
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Updates the stored baseline, the status and the warnings. Returns `false` if another poll is needed.
    async fn report(
        &self,
        connection: &mut Connection,
        wanted: &CaptureSpec,
        ddl: DdlCapture,
        coverage: &Coverage,
        outcome: &Outcome,
    ) -> Result<bool, PgError> {
        let is_saved = self.save_baseline(ddl).await;
        let captured = coverage.captured.iter().map(|it| &it.table);
        let captured: BTreeSet<_> = captured.chain(&coverage.unrequested).collect();
        let left_out = outcome.missing.iter().map(|missing| TableLeftOut {
            table: missing.table.to_string(),
            reason: missing.reason.to_string(),
            next: missing.help.clone().unwrap_or_default(),
        });
        let list = Arc::new(TableList {
            captured: captured.into_iter().map(ToString::to_string).collect(),
            left_out: left_out.collect(),
            ddl: ddl.captured_by(),
            selection: wanted.selection.clone(),
        });
        self.parts
            .status
            .send_modify(|status| status.tables = Some(list));
        let detaches = match wanted.has_replicas {
            true => catalog::unfinished_detaches(connection).await?,
            false => Vec::new(),
        };
        let mismatched = catalog::mismatched_identities(connection).await?;
        let publication = &self.parts.spec.publication;
        let mut found = table_warnings::all(publication, coverage, outcome, &detaches, &mismatched);
        found.extend(table_warnings::generated_keys(
            coverage,
            &catalog::generated_keys(connection).await?,
        ));
        warnings::update(&self.parts, &table_warnings::CODES, found);
        let parts = &self.parts;
        let poll = parts
            .partitions
            .poll(connection, &parts.spec, &parts.status, ddl.captured_by());
        Ok(poll.await? && is_saved)
    }
}

/// SQLSTATEs of transient errors: lock timeout, deadlock, table dropped in the meantime, and table
/// already added by another session.
const TRANSIENT: [&str; 4] = ["55P03", "40P01", "42P01", "42710"];

/// Returns whether the application can still UPDATE and DELETE in all `added` tables.
fn is_harmless(
    publication: Option<&Publication>,
    all: &[Table],
    wanted: &CaptureSpec,
    added: &[TableName],
) -> bool {
    let coverage =
        publication.map(|publication| coverage_with_all_operations(publication, wanted, all));
    let captured = coverage.iter().flat_map(|coverage| &coverage.captured);
    let mut added = captured.filter(|it| added.contains(&it.table));
    added.all(|it| it.write_blocked.is_empty())
}

/// Evaluates a pgcapture-owned publication as if it published all operations, as it did at
/// creation. A table that is safe only with fewer operations would break the application once they
/// are restored.
fn coverage_with_all_operations(
    publication: &Publication,
    wanted: &CaptureSpec,
    tables: &[Table],
) -> Coverage {
    let whole = Publication {
        updates: true,
        deletes: true,
        ..publication.clone()
    };
    let judged = if wanted.owns_publication {
        &whole
    } else {
        publication
    };
    evaluate(Some(judged), &wanted.selection, tables)
}

fn captured_text(wanted: &CaptureSpec, tables: &[TableName]) -> String {
    let names: Vec<_> = tables.iter().map(ToString::to_string).collect();
    let quoted: Vec<_> = names
        .iter()
        .map(|name| format!("'{}'", name.replace('\'', "'\\''")))
        .collect();
    let (stream, dumped) = (&wanted.stream, quoted.join(" --table "));
    format!(
        "now capturing: {}; rows written earlier are not in the stream. To deliver them, run `pgcapture dump \
         start {stream} --table {dumped}`",
        names.join(", ")
    )
}
