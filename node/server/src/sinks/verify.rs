//! `sink verify`: compares a sink's target with its source at one position, while both take writes.
//!
//! The source's snapshot comes from a temporary slot, so it contains exactly the transactions that
//! commit before the slot's position. A gate holds the sink at that position until the target has a
//! snapshot too. The sink then continues, and the two snapshots are compared.

use std::{collections::HashMap, time::Duration};

use pgcapture_actors::{
    causes::with_causes,
    log::{ChangeLog as _, gate::GateGuard, reach::has_all_before},
    postgres::{
        Config,
        copy::{CopyError, Snapshot},
        verify::{Scanner, Stop, Table},
    },
};
use pgcapture_engine::{
    apply::verify::{TableReport, Verification, VerifyOptions, VerifyProgress, VerifyResult},
    codes::{self, sink},
    lsn::Lsn,
    sink::{
        collector::Collector,
        error::SinkError,
        progress::{PROGRESS_KIND, Progress},
        rules::Rules,
    },
};
use pgcapture_proto::admin::v1::VerifySinkRequest;
use pgcapture_sinks::{runner::Status, verify::Inspector};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    catalog,
    compare::{Interrupted, SourceRows},
    hosted::Sinks,
    resync,
    services::{Services, failure},
    spec::{self, StoredSink},
};
use crate::sources::SourceError;

/// Maximum number of snapshots in which to try a table that keeps being altered or truncated.
const PASSES_MAX: u32 = 4;

/// How long the gate may hold back a resync while the snapshot waits for other transactions.
const RESYNC_HOLD_MAX: Duration = Duration::from_secs(3);

/// Maximum number of snapshots to take if each of them holds back a resync for too long.
const SNAPSHOT_ATTEMPTS_MAX: u32 = 3;

/// How often the sink's position is checked while it approaches the gate.
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Limits the removal of the target's snapshots, for which a shutdown waits.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

fn not_verified(sink: &str, reason: impl std::fmt::Display) -> SourceError {
    SourceError::Checks {
        error_code: &sink::NOT_VERIFIED,
        text: format!("cannot verify sink {sink}: {reason}"),
        next: sink::NOT_VERIFIED.next.replace("NAME", sink),
    }
}

fn source_error(error: CopyError) -> SourceError {
    let code = match error.error_code() {
        code if code == &codes::initial_copy::SNAPSHOT_WAITS => &codes::verify::NO_SNAPSHOT,
        code => code,
    };
    failure(code, with_causes(&error))
}

impl Sinks {
    /// Compares a sink that runs on this node with its source. Differences are not an error.
    pub(crate) async fn verify(
        &self,
        request: VerifySinkRequest,
        progress: watch::Sender<VerifyProgress>,
        cancel: CancellationToken,
    ) -> Result<Verification, SourceError> {
        let (services, name) = (&*self.services, request.name.as_str());
        let (state, access) = (services.state(), services.access());
        let stored = StoredSink::get(&state, name)?;
        let definition = stored.parse(&stored.user_options(), &state)?;
        let Some(mut inspector) = definition.inspector(&access).await? else {
            let kind = definition.kind.name;
            return Err(SourceError::Checks {
                error_code: &codes::node::BAD_REQUEST,
                text: format!(
                    "sink {name} is a {kind} sink, and only ClickHouse sinks can be verified"
                ),
                next: format!(
                    "if you doubt the target, write its rows again: pgcapture sink resync {name}"
                ),
            });
        };
        let Some((gate, status)) = self.instance(&stored, &state).await else {
            let why = if stored.is_paused() {
                "it is paused"
            } else {
                "it is not running"
            };
            return Err(not_verified(name, why));
        };
        let gate = gate.try_acquire();
        let verifier = Verifier {
            services,
            rules: &definition.settings.rules,
            request: &request,
            gate: gate.ok_or_else(|| not_verified(name, "it is already being verified"))?,
            stored,
            status,
            progress,
        };
        let mut previewer = definition.previewer(&access).await?;
        // Use the largest batch limit, which the sink had if it was ever the only sink on its node.
        previewer.limit_batch_bytes(services.memory_limit.sink_batch(1));
        let run = Box::pin(verifier.run(&mut *inspector, &mut previewer));
        let found = cancel.run_until_cancelled(run).await;
        verifier.gate.open();
        let released = timeout(RELEASE_TIMEOUT, inspector.release()).await;
        let timed_out = |_| SinkError::new(&sink::UNAVAILABLE, "the target did not respond");
        if let Err(error) = released.map_err(timed_out).flatten() {
            tracing::warn!(sink = name, %error, "a verification's snapshots remain until the next one");
        }
        let found = found.ok_or_else(|| not_verified(name, "the comparison was cancelled"))??;
        let (summary, code) = (found.summary(), sink::DIFFERENT.code);
        match found.is_equal() {
            true => tracing::info!(sink = name, summary, "verified a sink"),
            false => tracing::warn!(sink = name, code, summary, "a sink failed its verification"),
        }
        self.record(&verifier.stored, &spec::progress(&state, name), &found)
            .await?;
        Ok(found)
    }

    /// Updates the stale tables of a sink, unless it was removed during its verification.
    async fn record(
        &self,
        sink: &StoredSink,
        at_start: &Progress,
        found: &Verification,
    ) -> Result<(), SourceError> {
        let _turn = self.commands.lock(&sink.name).await;
        let state = self.services.state();
        let current = StoredSink::find(&state, &sink.name);
        let exists = current.is_some_and(|it| it.created_at() == sink.created_at());
        let progress = spec::progress(&state, &sink.name);
        let changes = progress.after_verification(at_start, &found.tables, rand::random());
        if exists && !changes.is_empty() {
            self.services.commit(PROGRESS_KIND, sink, changes).await?;
        }
        Ok(())
    }
}

struct Verifier<'a> {
    services: &'a Services,
    rules: &'a Rules,
    request: &'a VerifySinkRequest,
    stored: StoredSink,
    gate: GateGuard,
    /// The status of the running sink instance that the gate controls. The channel closes when that instance ends.
    status: watch::Receiver<Status>,
    progress: watch::Sender<VerifyProgress>,
}

impl Verifier<'_> {
    async fn run(
        &self,
        inspector: &mut dyn Inspector,
        rules: &mut Collector,
    ) -> Result<Verification, SourceError> {
        let (mut reports, mut altered) = (Vec::new(), Vec::new());
        for pass in 1..=PASSES_MAX {
            let (mut scanner, at) = self.snapshot_source().await?;
            let tables = self.choose(&mut scanner, &altered).await?;
            self.snapshot_target(inspector, &tables, at).await?;
            rules.add_types(catalog::user_types(scanner.connection()).await?);
            let mut source = SourceRows { scanner, rules };
            let (bytes, mut bytes_done) = (tables.iter().map(|table| table.bytes).sum(), 0);
            altered.clear();
            for table in tables {
                let step = format!("comparing {}", table.name);
                self.progress.send_replace(VerifyProgress {
                    step,
                    bytes,
                    bytes_done,
                });
                bytes_done += table.bytes;
                let mut report = TableReport::new(table.name.clone(), at);
                match source.compare(&table, inspector, &mut report).await {
                    Ok(()) => reports.push((table.oid, self.with_resync_note(report))),
                    Err(Interrupted::Sink(error)) => return Err(error.into()),
                    Err(Interrupted::Source(Stop::Altered)) if pass < PASSES_MAX => {
                        altered.push(table);
                    }
                    Err(Interrupted::Source(stop)) => {
                        report.problem = Some(stop.problem().map_err(source_error)?);
                        reports.push((table.oid, report));
                    }
                }
                source.scanner.unlock().await.map_err(source_error)?;
            }
            if altered.is_empty() {
                break;
            }
        }
        match reports.is_empty() {
            true => Err(not_verified(
                &self.stored.name,
                "no captured table is left to compare",
            )),
            false => Ok(Verification::new(self.follow_renames(reports).await, None)),
        }
    }

    /// Gives the tables that differ their current names, because a resync of a former name would repair nothing.
    async fn follow_renames(&self, reports: Vec<(u32, TableReport)>) -> Vec<TableReport> {
        let different = reports
            .iter()
            .filter(|(_, it)| it.result == VerifyResult::Different);
        let oids: Vec<u32> = different.map(|(oid, _)| *oid).collect();
        let mut names = HashMap::new();
        if !oids.is_empty() {
            match catalog::current_names(&self.services.sources, &self.stored.source, &oids).await {
                Ok(current) => names = current,
                Err(error) => {
                    tracing::warn!(sink = self.stored.name, %error, "cannot check whether a table that differs was renamed");
                }
            }
        }
        let renamed = reports
            .into_iter()
            .map(|(oid, report)| match names.remove(&oid) {
                Some(name) => TableReport { name, ..report },
                None => report,
            });
        renamed.collect()
    }

    /// Takes a snapshot of the source, and leaves the gate closed at its position.
    async fn snapshot_source(&self) -> Result<(Scanner, Lsn), SourceError> {
        self.check_running()?;
        let source = &self.stored.source;
        let config = self.services.sources.connection_of(source)?;
        let config = config.with_owner(self.stored.session_owner());
        self.report_step("waiting for a snapshot of the source".to_owned());
        let snapshot = self.take_snapshot(&config).await?;
        let history = self.services.state().history(&source.name).cloned();
        let at = history.unwrap_or_default().position(snapshot.at());
        self.gate.close_at(at);
        let scanner = Box::pin(Scanner::join(&config, &snapshot)).await;
        Ok((scanner.map_err(source_error)?, at))
    }

    /// Closes the gate and takes a snapshot of the source, so that the sink cannot pass the snapshot's position.
    ///
    /// The snapshot may wait for a migration, which waits for the lock of a dump range, which waits for the gate.
    /// PostgreSQL cannot detect that deadlock. If a resync is held up, the gate is therefore opened, and the snapshot
    /// is discarded and retried.
    async fn take_snapshot(&self, config: &Config) -> Result<Snapshot, SourceError> {
        let log = self.services.routes.log(&self.stored.source.name);
        for _ in 0..SNAPSHOT_ATTEMPTS_MAX {
            // The snapshot's position is not known yet, but the end of the change log precedes it.
            let end = log.tail().borrow().resume_lsn;
            self.gate.close_at(end);
            let mut snapshot = Box::pin(Snapshot::take(config));
            tokio::select! {
                taken = &mut snapshot => return taken.map_err(source_error),
                () = self.until_resync_is_held() => self.gate.open(),
            }
            snapshot.await.map_err(source_error)?;
        }
        let why =
            "long transactions delay the snapshot during a resync; try again after the resync";
        Err(not_verified(&self.stored.name, why))
    }

    async fn until_resync_is_held(&self) {
        loop {
            sleep(RESYNC_HOLD_MAX).await;
            if spec::progress(&self.services.state(), &self.stored.name)
                .claim
                .is_some()
            {
                return;
            }
        }
    }

    /// Returns the requested tables. If an earlier pass has found `altered` tables, returns those.
    async fn choose(
        &self,
        scanner: &mut Scanner,
        altered: &[Table],
    ) -> Result<Vec<Table>, SourceError> {
        let tables = scanner.tables(&self.stored.source.publication).await;
        let mut tables = tables.map_err(source_error)?;
        tables.retain(|table| self.rules.selects(&table.name));
        if !altered.is_empty() {
            tables.retain(|table| altered.iter().any(|it| it.is_same_table(table)));
            return Ok(tables);
        }
        let names: Vec<_> = tables.iter().map(|table| table.name.clone()).collect();
        let matching = |patterns| resync::matching(&self.stored.name, &names, patterns);
        let (wanted, excluded) = (
            matching(&self.request.tables)?,
            matching(&self.request.exclude_tables)?,
        );
        tables.retain(|it| {
            (wanted.is_empty() || wanted.contains(&it.name)) && !excluded.contains(&it.name)
        });
        Ok(tables)
    }

    /// Waits until the sink has written every change before `at`, takes a snapshot of the target,
    /// and opens the gate.
    async fn snapshot_target(
        &self,
        inspector: &mut dyn Inspector,
        tables: &[Table],
        at: Lsn,
    ) -> Result<(), SourceError> {
        self.report_step(format!("waiting for the sink to reach {at}"));
        let wait_max = match self.request.wait_micros {
            0 => VerifyOptions::default().wait_max,
            micros => Duration::from_micros(micros),
        };
        timeout(wait_max, self.wait_for_sink(at))
            .await
            .map_err(|_| {
                let error = self.status.borrow().error.clone();
                let cause = error
                    .map(|it| format!("; it is retrying after: {it}"))
                    .unwrap_or_default();
                not_verified(
                    &self.stored.name,
                    format!("it has not reached {at} within {wait_max:?}{cause}"),
                )
            })??;
        self.report_step("taking a snapshot of the target".to_owned());
        let names: Vec<_> = tables.iter().map(|table| table.name.clone()).collect();
        inspector.freeze(&names, at).await?;
        // A restarted sink has a new gate and may have passed `at`. It starts only after this instance has ended.
        self.check_running()?;
        self.gate.open();
        Ok(())
    }

    /// The sink acknowledges a change only after it has written it.
    async fn wait_for_sink(&self, at: Lsn) -> Result<(), SourceError> {
        let log = self.services.routes.log(&self.stored.source.name);
        loop {
            log.request_progress(at);
            if let Some(written) = self
                .services
                .gateway
                .low_watermark(&self.stored.subscription())
            {
                let has_all = has_all_before(&*log, written, at).await;
                if has_all.map_err(|error| not_verified(&self.stored.name, error))? {
                    return Ok(());
                }
            }
            self.check_running()?;
            sleep(POLL_INTERVAL).await;
        }
    }

    fn check_running(&self) -> Result<(), SourceError> {
        let state = self.services.state();
        let why = if self.status.has_changed().is_err() {
            "it has halted, or was stopped or restarted"
        } else if state.source(&self.stored.source.name)?.paused {
            "its source is paused"
        } else {
            return Ok(());
        };
        Err(not_verified(&self.stored.name, why))
    }

    /// Explains a difference that the sink already knows about.
    fn with_resync_note(&self, mut report: TableReport) -> TableReport {
        let progress = spec::progress(&self.services.state(), &self.stored.name);
        let mut requests = progress.requests.into_values();
        let request = requests.find(|it| it.table.as_ref().is_none_or(|it| *it == report.name));
        if let Some(request) = request.filter(|_| report.result == VerifyResult::Different) {
            let note = format!("the table awaits a resync: {}", request.description());
            let notes: Vec<_> = report.problem.take().into_iter().chain([note]).collect();
            report.problem = Some(notes.join("; "));
        }
        report
    }

    fn report_step(&self, step: String) {
        self.progress.send_modify(|progress| progress.step = step);
    }
}
