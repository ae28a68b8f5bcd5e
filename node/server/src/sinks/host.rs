//! The node's services for one running sink: its session, its progress and its dumps.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use pgcapture_actors::{
    causes::with_causes,
    dump::{DumpRequest, TableRequest},
    gateway::{CaptureError, LocalSession},
    log::{LogError, routed::UNREACHABLE_TIMEOUT},
};
use pgcapture_cluster::{owners::OwnerGuard, resolver::uri_of};
use pgcapture_engine::{
    cluster::{Dump, DumpOptions, OptionChanges, SecretRef},
    codes::{self, ErrorCode, sink},
    delivery::ledger::{Ack, Capacity},
    dump::{DumpId, TableName},
    lsn::Lsn,
    sink::{
        allow::Destination,
        error::SinkError,
        progress::{PROGRESS_KIND, Progress},
        request::PublishedName,
        settings::Settings,
    },
    tables::pattern::literal,
};
use pgcapture_proto::{
    admin::v1::TypeLayout,
    pgcapture::{CaptureInit, TableSchema},
};
use pgcapture_sinks::host::{Access, Host, Subscription};
use tokio::time::timeout;

use super::{
    catalog, resync,
    services::{Services, failure},
    spec::{self, StoredSink},
};
use crate::{jobs::NamedLocks, sources::SourceError};

/// Maximum time to plan a dump. The sink writes no changes meanwhile.
const START_DUMP_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a session that has ended gets to report its reason.
const END_REASON_TIMEOUT: Duration = Duration::from_secs(1);

const RETENTION_REASON: &str = "retention removed changes before the sink had written them";

#[derive(Debug)]
pub(super) struct NodeHost {
    pub(super) services: Arc<Services>,
    pub(super) sink: Arc<StoredSink>,
    pub(super) settings: Settings,
    /// Held while a sink's progress is committed.
    pub(super) saves: Arc<NamedLocks>,
    /// Set by a session whose position is no longer in the change log.
    pub(super) is_position_removed: Arc<AtomicBool>,
    /// A clone of [`Services::running`].
    pub(super) running: Arc<()>,
}

/// Wraps another component's error, with its code and its advice.
fn quote(code: &'static ErrorCode, error: &SourceError) -> SinkError {
    let (cause, next) = (error.error_code().code, error.next());
    SinkError::new(code, format!("{cause}: {error}; next: {next}"))
}

fn no_stream(error: SourceError) -> SinkError {
    quote(&sink::NO_STREAM, &error)
}

fn session_error(error: &CaptureError) -> SinkError {
    if matches!(error, CaptureError::Evicted) {
        let message = format!(
            "{}: the node needed the memory of the sink's unwritten rows, which are read again; next: if \
             this recurs, lower the sink's flush_interval or raise `limits.memory`",
            error.error_code().code
        );
        return SinkError::new(&sink::NO_STREAM, message);
    }
    let mut quoted = no_stream(failure(error.error_code(), with_causes(error)));
    if matches!(error, CaptureError::Log(LogError::Unreachable { .. })) {
        quoted.detection_time = UNREACHABLE_TIMEOUT;
    }
    quoted
}

/// Fails if the sink was changed, moved or removed since this instance started, so that the outdated instance does not
/// interfere with its replacement.
fn check_current(services: &Services, sink: &StoredSink) -> Result<(), SinkError> {
    if sink.is_current(&services.state()) {
        return Ok(());
    }
    let message = "the sink was changed, moved or removed, and is stopping";
    Err(SinkError::new(&sink::NO_STREAM, message))
}

impl NodeHost {
    /// Fails if the target's position is in an incarnation that the source has not reached. The sink
    /// would skip every new change. The error is retried, because an agent that is starting may
    /// still take that incarnation from its change log.
    fn check_incarnation(&self) -> Result<(), SinkError> {
        let (state, source) = (self.services.state(), &self.sink.source);
        let history = state
            .history(&source.name)
            .filter(|_| source.has_database());
        match (history, self.progress().written) {
            (Some(history), Some(written)) if written.lsn.incarnation() > history.incarnation() => {
                let message = format!(
                    "the target's position {written} is from a server history that the cluster state \
                     lacks, as after a restore of an older backup; next: resume the source if it is \
                     paused, or else repeat the restore with --declare-gap"
                );
                Err(SinkError::new(&sink::NO_STREAM, message))
            }
            _ => Ok(()),
        }
    }

    /// Moves the subscription to the start of the change log, and requests a resync for the changes
    /// that the sink has missed. Operators cannot seek a sink's subscription themselves.
    async fn skip_removed_changes(&self) -> Result<(), SinkError> {
        let id = self.sink.subscription();
        // Request the resync before the seek, so that a crash cannot lose it. Then repeat it with the new position.
        self.request_resync(Lsn::ZERO).await?;
        let moved = self.services.gateway.skip_removed(&id).await;
        moved.map_err(|error| no_stream(error.into()))?;
        let cursor = self.services.cursor(&id).await.map_err(no_stream)?;
        self.request_resync(cursor.unwrap_or_default().low_watermark.lsn)
            .await?;
        let (name, code) = (&self.sink.name, sink::STALE.code);
        tracing::warn!(sink = name, code, "resync needed: {RETENTION_REASON}");
        Ok(())
    }

    async fn request_resync(&self, after: Lsn) -> Result<(), SinkError> {
        let is_approved = self.settings.resyncs_automatically;
        let requests = resync::requests(vec![None], RETENTION_REASON, after, is_approved);
        self.save(self.progress().add_automatic(requests, rand::random()))
            .await
    }

    async fn replace_dump(
        &self,
        wanted: Option<&[TableName]>,
    ) -> Result<Option<DumpId>, SourceError> {
        let Services { sources, dumps, .. } = &*self.services;
        let (source, subscription) = (&self.sink.source, self.sink.subscription());
        resync::check_dump_source(&self.services.state(), source)?;
        let mut tables = catalog::selected_tables(sources, source, &self.settings.rules).await?;
        if let Some(wanted) = wanted.map(BTreeSet::from_iter) {
            tables.retain(|table| wanted.contains(table));
        }
        check_current(&self.services, &self.sink)?;
        dumps.stop(&subscription).await?;
        if tables.is_empty() {
            return Ok(None);
        }
        let tables = tables.iter().map(|name| TableRequest {
            pattern: literal(&name.schema, &name.table),
            pages: Vec::new(),
        });
        let request = DumpRequest {
            uri: uri_of(&subscription),
            subscription,
            tables: tables.collect(),
            options: DumpOptions::default(),
        };
        let dump = dumps.create(request).await?;
        tracing::info!(sink = self.sink.name, %dump, "started a dump for a sink");
        Ok(Some(dump))
    }
}

#[async_trait]
impl Access for NodeHost {
    async fn allow(&self, destination: &Destination) -> Result<(), SinkError> {
        self.services.access().allow(destination).await
    }

    async fn secret(&self, reference: &SecretRef) -> Result<String, SinkError> {
        self.services.access().secret(reference).await
    }
}

#[async_trait]
impl Host for NodeHost {
    fn batch_bytes_max(&self) -> usize {
        let sinks = Arc::strong_count(&self.running) - 1;
        self.services.memory_limit.sink_batch(sinks)
    }

    async fn subscribe(
        &self,
        parameters: prost_types::Struct,
        window: Capacity,
    ) -> Result<Box<dyn Subscription>, SinkError> {
        let id = self.sink.subscription();
        let cursor = self.services.cursor(&id).await.map_err(no_stream)?;
        check_current(&self.services, &self.sink)?;
        self.check_incarnation()?;
        // Fail if the subscription is missing: a session would recreate it and silently skip all changes so far.
        if cursor.is_none() {
            let message = format!(
                "consumer {} was removed, possibly through a node of an older release; remove the \
                 sink, and add it again with --dump",
                uri_of(&id)
            );
            return Err(SinkError::new(&sink::SUBSCRIPTION_RESERVED, message));
        }
        let held = self.services.own(&id).await.map_err(no_stream)?;
        if self.is_position_removed.load(Ordering::Relaxed) {
            self.skip_removed_changes().await?;
            self.is_position_removed.store(false, Ordering::Relaxed);
        }
        let init = CaptureInit {
            uri: uri_of(&id),
            parameters: Some(parameters),
        };
        let session = self.services.gateway.subscribe_with_window(init, window);
        Ok(Box::new(Session {
            session: session.await.map_err(|error| session_error(&error))?,
            is_position_removed: Arc::clone(&self.is_position_removed),
            _held: held,
        }))
    }

    async fn types(&self, incarnation: u16) -> Result<Vec<TypeLayout>, SinkError> {
        let types = catalog::types(&self.services.metadata, &self.sink.source, incarnation);
        types.await.map_err(no_stream)
    }

    async fn schemas(&self, tables: &BTreeSet<TableName>) -> Result<Vec<TableSchema>, SinkError> {
        let read = catalog::read(&self.services.sources, &self.sink.source, |it| {
            tables.contains(it)
        });
        Ok(read.await.map_err(no_stream)?.schemas)
    }

    async fn published_name(&self, table: &TableName) -> Result<PublishedName, SinkError> {
        let name = catalog::published_name(&self.services.sources, &self.sink.source, table);
        name.await.map_err(no_stream)
    }

    fn progress(&self) -> Progress {
        spec::progress(&self.services.state(), &self.sink.name)
    }

    /// The commit runs in a task that holds the lock until the outcome is known. A command that has
    /// stopped the sink can therefore wait for the sink's last commit.
    async fn save(&self, changes: OptionChanges) -> Result<(), SinkError> {
        let turn = self.saves.lock(&self.sink.name).await;
        check_current(&self.services, &self.sink)?;
        let (services, stored) = (Arc::clone(&self.services), Arc::clone(&self.sink));
        let saved = self.services.operations.spawn(async move {
            let _turn = turn;
            services.commit(PROGRESS_KIND, &stored, changes).await?;
            // Another node may have considered this node down and removed the sink. Remove the progress again.
            if StoredSink::find(&services.state(), &stored.name).is_none() {
                services.clear(PROGRESS_KIND, &stored.name).await?;
            }
            Ok(())
        });
        let saved = saved.await.map_err(|error| {
            SinkError::new(
                &sink::NO_STREAM,
                format!("cannot save the progress: {error}"),
            )
        })?;
        saved.map_err(no_stream)
    }

    async fn start_dump(&self, tables: Option<&[TableName]>) -> Result<Option<DumpId>, SinkError> {
        let started = timeout(START_DUMP_TIMEOUT, Box::pin(self.replace_dump(tables))).await;
        let started = started.unwrap_or_else(|_| {
            let text = format!("the dump was not planned within {START_DUMP_TIMEOUT:?}");
            Err(failure(&codes::dump_source::REPLICA_UNREACHABLE, text))
        });
        started.map_err(|error| quote(&sink::STALE, &error))
    }

    fn dump(&self, id: DumpId) -> Option<Arc<Dump>> {
        self.services.state().dumps.get(&id).cloned()
    }
}

struct Session {
    session: LocalSession,
    is_position_removed: Arc<AtomicBool>,
    _held: OwnerGuard,
}

impl Session {
    /// Returns why the session has ended. Discards the batches that are still queued, which will be redelivered.
    async fn end_reason(&mut self) -> SinkError {
        let reason = timeout(END_REASON_TIMEOUT, async {
            loop {
                if let Err(error) = self.next().await {
                    return error;
                }
            }
        });
        reason.await.unwrap_or_else(|_| ended())
    }
}

fn ended() -> SinkError {
    SinkError::new(&sink::NO_STREAM, "the sink's session has ended")
}

#[async_trait]
impl Subscription for Session {
    async fn next(&mut self) -> Result<Bytes, SinkError> {
        let frames = self.session.next_frames().await.map_err(|error| {
            if error.error_code().code == codes::gateway::POSITION_REMOVED.code {
                self.is_position_removed.store(true, Ordering::Relaxed);
            }
            session_error(&error)
        })?;
        frames.ok_or_else(ended)
    }

    fn mark_heavy(&self) {
        self.session.mark_heavy();
    }

    fn take_permit(&mut self) -> Option<BoxFuture<'static, ()>> {
        Some(Box::pin(self.session.take_permit()?.hold()))
    }

    async fn ack(&mut self, ack: Ack) -> Result<(), SinkError> {
        match self.session.send_ack(ack).await {
            Ok(()) => Ok(()),
            Err(_) => Err(self.end_reason().await),
        }
    }

    async fn requeue(&mut self, range: u32, reason: &str) -> Result<(), SinkError> {
        match self.session.requeue_range(range, reason).await {
            Ok(()) => Ok(()),
            Err(_) => Err(self.end_reason().await),
        }
    }
}
