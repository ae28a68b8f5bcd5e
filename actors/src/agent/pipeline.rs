//! One run of an agent's pipeline: fence the change log, take over the slot, and read until a
//! component ends.
//!
//! Safety depends on this order:
//!
//! 1. Open the change log's writer under the epoch. Writers with older epochs are rejected from
//!    then on.
//! 2. Read the tail of the change log.
//! 3. Take over the slot from its current holder.
//! 4. Start reading at the tail.
//!
//! Everything built here is torn down when the run ends, for any reason. Only the change log
//! carries over to the next run.

use std::{
    sync::{Arc, PoisonError},
    time::Duration,
};

use futures_util::future::BoxFuture;
use pgcapture_engine::{
    cluster::CutoverPoint,
    decode::{
        cache_guard::CacheGuard,
        decoder::{Decoder as PgoutputDecoder, DecoderOptions},
        pglogical::Translated,
        plugin::Plugin,
        value_format::RequestedFormat,
    },
    log::batch::Batch,
    lsn::Lsn,
    slot::{
        mode::{SlotMode, SlotModeOptions, SlotModeSwitch},
        progress::Progress,
        reader_choice::{ReaderChoice, ReaderMode},
        synchronous::SyncRole,
        undecodable::Undecodable,
        wal_guard::WalForecast,
    },
};
use tokio::{sync::watch, time::Instant};
use tracing::info;

use super::{
    confirmer::{Confirmer, confirmation},
    error::AgentError,
    lost::{self, Lost},
    parts::PipelineParts,
    slot_watch::{SlotWatch, WatchOutcome},
    table_poller::TablePoller,
    take_over::{TakeOver, TakenSlot},
};
use crate::{
    decoder::{
        actor::Decoder,
        meter::DecodeMeter,
        old_rows::OldRows,
        pglogical::Pglogical,
        progress_requests::ProgressRequests,
        slot_reader::{Keys, Probe, SlotReader},
    },
    log::Tail,
    postgres::{Config, Connection, Replication},
    publisher::{Publisher, PublisherHandle},
    supervise::{Alive, TaskKind, spawn},
};

/// Runs the pipeline once. `Ok` means that it was drained: all decoded changes are durable and
/// confirmed.
pub(super) async fn run(parts: &Arc<PipelineParts>) -> Result<(), AgentError> {
    let spec = &parts.spec;
    let (publisher, publisher_failure, mut started) = tokio::select! {
        biased;
        () = spec.lease.lost() => return Err(AgentError::LeaseLost(spec.epoch)),
        () = parts.drain.cancelled() => return Ok(()),
        result = begin(parts) => result?,
    };
    info!(
        source = %spec.source, slot = %spec.slot, epoch = %spec.epoch,
        resume = %started.taken.resume_lsn, took = ?started.since.elapsed(), "reading the slot"
    );
    parts.status.send_modify(|status| {
        status.diagnostic = None;
        // The previous run may have seen WAL that a failover has since discarded.
        status.server_end_lsn = status.server_end_lsn.min(started.taken.server_end_lsn);
    });
    lost::init_counters(&spec.source);
    match read(parts, &publisher, publisher_failure, &mut started).await {
        Ok(ReadOutcome::Drained) => Ok(()),
        Ok(ReadOutcome::Lost(lost)) => Err(lost::declare_open(parts, &publisher, lost).await),
        Ok(ReadOutcome::GuardReached(forecast)) => {
            Err(lost::protect_source(parts, &started.config, &publisher, forecast).await)
        }
        Err(error) if error.is_undecodable() => {
            // Flush first. Changes missing from the change log would be skipped along with the undecodable transaction.
            publisher.flush().await?;
            Err(error)
        }
        Err(AgentError::Postgres(error)) => Err(match Lost::of(spec, &error) {
            Some(lost) => lost::declare_open(parts, &publisher, lost).await,
            None => error.into(),
        }),
        // Without the lease the publisher rejects writes, so report the lost lease instead of the
        // resulting error.
        Err(error) if spec.lease.is_held() => Err(error),
        Err(_) => Err(AgentError::LeaseLost(spec.epoch)),
    }
}

/// Fences the change log, reads its tail and takes over the slot.
///
/// The connection to PostgreSQL is opened concurrently with fencing. Connecting neither proves nor
/// changes anything, and the overlap keeps the takeover short.
async fn begin(
    parts: &PipelineParts,
) -> Result<(PublisherHandle, PublisherFailure, Started), AgentError> {
    let since = Instant::now();
    let config = parts.host.connection().await?;
    // Require a primary. An address that temporarily leads to a standby must not look like a server
    // without the slot.
    let config = config
        .with_application_name(parts.name.to_string())
        .on_primary();
    let fence = async {
        let writer = parts.log.open_writer(parts.spec.epoch).await?;
        let (alive, dropped) = Alive::pair();
        let failure = writer.failure();
        let failure: PublisherFailure = Box::pin(async move {
            tokio::select! {
                biased;
                _ = dropped => AgentError::ActorGone("publisher"),
                error = failure => error.into(),
            }
        });
        let lease = parts.spec.lease.clone();
        let publisher = Publisher::start(&parts.arbiter, writer, lease, alive);
        let committed = (
            parts.host.attested().await?,
            parts.host.slot_context().await?,
        );
        let tail = cross_cutover(&publisher, committed.1.cutover_point).await?;
        let known = (parts.host.publication().await?, parts.host.history().await?);
        Ok::<_, AgentError>((publisher, failure, tail, committed, known))
    };
    let connect = Connection::connect(&config, Replication::Off);
    let (fenced, connection) = tokio::join!(fence, connect);
    let (publisher, publisher_failure, tail, (attested, slot_context), (publication, history)) =
        fenced?;
    let connection = connection?;
    let take_over = TakeOver {
        parts,
        config: &config,
        publisher: &publisher,
        connection,
        tail,
        attested,
        slot_context,
        publication,
        history,
        is_history_saved: false,
        is_promoted: false,
        is_behind: false,
        began: since,
    };
    let taken = take_over.take_slot().await?;
    let at = publisher.flush().await?;
    let pglogical = match taken.plugin {
        Some(Plugin::Pglogical) => Pglogical::open(&parts.spec, &config).await?,
        Some(Plugin::Pgoutput) | None => None,
    };
    let started = Started {
        pglogical,
        config,
        tail: at,
        taken,
        since,
    };
    Ok((publisher, publisher_failure, started))
}

/// Returns the tail of the change log. If the log has all changes from before a switchover, first
/// advances it to the start of the new database's slot.
async fn cross_cutover(
    publisher: &PublisherHandle,
    cutover_point: Option<CutoverPoint>,
) -> Result<Tail, AgentError> {
    let tail = publisher.flush().await?;
    let Some(cutover_point) =
        cutover_point.filter(|cutover_point| cutover_point.is_next_for(tail.resume_lsn))
    else {
        return Ok(tail);
    };
    let progress = Batch::progress(cutover_point.to, tail.commit_time);
    publisher.publish(progress).await?;
    Ok(publisher.flush().await?)
}

/// Completes when the publisher or its writer has ended.
type PublisherFailure = BoxFuture<'static, AgentError>;

/// The result of starting a pipeline run.
struct Started {
    config: Config,
    /// The durable end of the change log.
    tail: Tail,
    taken: TakenSlot,
    pglogical: Option<Box<Pglogical>>,
    since: Instant,
}

/// How reading ended without an error.
enum ReadOutcome {
    Drained,
    Lost(Lost),
    /// The source retains too much WAL.
    GuardReached(WalForecast),
}

/// Reads until the agent is drained or a component ends. All components have stopped when this
/// returns.
async fn read(
    parts: &Arc<PipelineParts>,
    publisher: &PublisherHandle,
    publisher_failure: PublisherFailure,
    started: &mut Started,
) -> Result<ReadOutcome, AgentError> {
    let source = parts.spec.source.as_str();
    let (forced_advance_tx, forced_advance) = watch::channel(Lsn::ZERO);
    let mut confirmation = confirmation(&parts.spec, &started.taken);
    let first = confirmation.advance(started.tail.origin(), *parts.spec.low_watermark.borrow());
    let application_name = parts.name.to_string();
    let (sync_tx, sync) = watch::channel(started.taken.standbys.part(&application_name));
    let (decoder, mut reader) = build_reader(parts, started, publisher, first, sync).start();
    let confirmer = Confirmer {
        parts: Arc::clone(parts),
        tail: parts.log.tail(),
        decoder: decoder.clone(),
        confirmation,
        forced_advance,
    };
    let mut confirmer = spawn(TaskKind::DurableTail, source, confirmer.run());
    let (marks_tx, marks) = watch::channel(None);
    // Dropping the handle ends the task, so keep it until this function returns.
    let tables = table_poller(parts, started).run(marks);
    let _tables = spawn(TaskKind::SlotWatch, source, tables);
    let watch = SlotWatch {
        parts: Arc::clone(parts),
        tail: parts.log.tail(),
        forced_advance: forced_advance_tx,
        application_name,
        sync: sync_tx,
        config: started.config.clone(),
        tables: marks_tx,
        server_probe: parts.host.probes().of(&started.config),
        publication_oid: started.taken.publication_oid,
        is_publication_saved: started.taken.is_publication_saved,
        connected_at: started.taken.server_end_lsn,
        history: started.taken.history.clone(),
        is_history_saved: started.taken.is_history_saved,
    };
    let mut watcher = spawn(TaskKind::SlotWatch, source, watch.run());
    // Check the reader's result first, because the errors of other components may be secondary.
    let ended = tokio::select! {
        biased;
        ended = reader.join() => match ended {
            Ok(result) => result.map(|()| ReadOutcome::Drained),
            Err(end) => Err(AgentError::TaskEnded("slot reader", end)),
        },
        error = publisher_failure => Err(error),
        () = parts.spec.lease.lost() => Err(AgentError::LeaseLost(parts.spec.epoch)),
        reported = confirmer.join() => Err(match reported {
            Ok(error) => error,
            Err(end) => AgentError::TaskEnded("confirmer", end),
        }),
        watched = watcher.join() => match watched {
            Ok(WatchOutcome::Lost(lost)) => Ok(ReadOutcome::Lost(lost)),
            Ok(WatchOutcome::GuardReached(forecast)) => Ok(ReadOutcome::GuardReached(forecast)),
            Err(end) => Err(AgentError::TaskEnded("slot watch", end)),
        },
    };
    decoder.stop().await;
    ended
}

fn table_poller(parts: &Arc<PipelineParts>, started: &Started) -> TablePoller {
    if started.taken.is_new {
        let mut tables = parts.tables.lock().unwrap_or_else(PoisonError::into_inner);
        tables.begin_new();
    }
    TablePoller::new(Arc::clone(parts), started.config.clone())
}

fn build_reader(
    parts: &PipelineParts,
    started: &mut Started,
    publisher: &PublisherHandle,
    first_confirmable: Lsn,
    sync: watch::Receiver<SyncRole>,
) -> SlotReader {
    let (confirmable_tx, confirmable) = watch::channel(first_confirmable);
    let walsender = started.taken.walsender.take();
    let Started {
        config,
        tail,
        taken,
        ..
    } = started;
    let limits = &parts.spec.limits;
    let (reader, catch_up_above) = match *parts.undecodable() {
        Undecodable::No => (limits.reader, limits.catch_up_above),
        Undecodable::Suspected | Undecodable::Confirmed => (ReaderMode::Slot, u64::MAX),
    };
    let options = DecoderOptions {
        row_bytes_max: limits.row_bytes_max,
    };
    let history = taken.history.clone();
    let decoder = PgoutputDecoder::new(options, tail.last, taken.resume_lsn).with_history(history);
    let decoder = match tail.is_written_by_go() {
        true => decoder.after_legacy_log(),
        false => decoder,
    };
    let mut mode = SlotModeSwitch::new(SlotModeOptions {
        catch_up_above,
        follow_below: limits.follow_below,
        chunk_bytes: limits.catch_up_chunk,
        ..SlotModeOptions::default()
    });
    let form = RequestedFormat {
        is_binary: parts.spec.is_binary,
        is_converted: true,
    };
    let backlog = taken.server_end_lsn.bytes_since(taken.resume_lsn);
    let is_followed = mode.decide(backlog, true, Duration::ZERO) == SlotMode::Follow;
    SlotReader {
        host: Arc::clone(&parts.host),
        name: Arc::clone(&parts.name),
        walsender: walsender.filter(|_| is_followed),
        probe: Probe::default(),
        progress_requests: ProgressRequests::new(parts.log.requested_progress()),
        meter: DecodeMeter::new(&parts.spec.source, *decoder.counters()),
        decoder: Arc::new(Decoder::start(&parts.spec.slot, decoder, confirmable_tx)),
        keys: Keys::default(),
        guard: CacheGuard::default(),
        old_rows: OldRows::default(),
        stale_before: parts.partitions.stale_before.subscribe(),
        progress: Progress::new(tail.last, tail.resume_lsn, tail.commit_time),
        mode,
        choice: ReaderChoice::new(reader, limits.read_log_above),
        publisher: publisher.clone(),
        tail: parts.log.tail(),
        confirmable,
        sync,
        status: Arc::clone(&parts.status),
        drain: parts.drain.clone(),
        started: Instant::now(),
        server_end: taken.server_end_lsn,
        takeover_lsn: taken.confirmed_lsn,
        first_start: Some(first_start(tail, taken)),
        started_at: Lsn::ZERO,
        history: taken.history.clone(),
        spec: Arc::clone(&parts.spec),
        form,
        pglogical: started.pglogical.take(),
        translated: Translated::default(),
        must_copy_until: Lsn::ZERO,
        config: config.clone(),
        memory: limits.memory.captures().share(),
    }
}

/// Returns the LSN at which the server starts sending: right after the last entry, or at the slot's
/// position if that is later.
///
/// WAL that the change log has recorded as containing no changes is thus read again. That costs
/// nothing if it really has none.
fn first_start(at: &Tail, taken: &TakenSlot) -> Lsn {
    let after = at.last.filter(|last| last.seq != u32::MAX);
    let after = after.map_or(taken.resume_lsn, |last| Lsn(last.lsn.0 + 1));
    after.max(taken.confirmed_lsn).min(taken.resume_lsn)
}
