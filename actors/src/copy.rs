//! Initial copy of a logical replica: schema, rows, indexes, and the position from which the
//! applier continues.
//!
//! The copy takes no lock that blocks the application, misses no changes, and retains no WAL on the
//! source. Changes after the snapshot are in the source's change log, which the caller must retain
//! before the copy starts. An interrupted copy keeps the pieces that have not changed since.
//!
//! A copy is finished only when the change log has reached its snapshot. A failover of the source that
//! undoes a copied transaction then also undoes a captured one, which the applier sees as a gap.

mod schema;

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use futures_util::future::try_join_all;
use pgcapture_engine::{
    apply::initial_copy::{CopyProgress, CopyStep, PieceQueue, QueuedTable, cut},
    codes::initial_copy as codes,
    lsn::Lsn,
};
use tokio::{sync::watch, time::timeout};

use self::schema::SchemaStep;
pub use crate::postgres::copy::{CopyError, Scope};
use crate::{
    log::ChangeLog,
    postgres::{
        Config,
        apply::position::Position,
        copy::{Plan, ServerRun, Snapshot, Stream, Target},
    },
};

/// Default number of pieces copied concurrently. Each piece uses one session on each side, and
/// reads as fast as one disk and one core allow.
pub const STREAMS_MAX: u32 = 4;

/// How often a copy that waits for capture checks that the source's server has not been replaced.
const SERVER_CHECK_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Clone, Debug)]
pub struct CopyOptions {
    pub source: Config,
    /// The logical replica.
    pub target: Config,
    /// The part of the source to copy.
    pub scope: Scope,
    /// Name of the source's change log in the replica: `pgcapture.sources.id`.
    pub id: String,
    /// Maximum number of pieces copied concurrently.
    pub streams_max: u32,
    pub piece_bytes: u64,
    /// The source's change log. With `None`, the copy does not wait for capture.
    pub log: Option<Arc<dyn ChangeLog>>,
}

/// Runs the initial copy and returns the position from which to apply the change log. Does nothing
/// if a completed copy already exists.
///
/// The copy lacks exactly the transactions that commit at or after the snapshot's LSN. `position`
/// converts that server LSN to a change log position, and is called before any row is copied.
///
/// After an error, the next call resumes and keeps the work that is still valid.
pub async fn copy(
    options: &CopyOptions,
    progress: &watch::Sender<CopyProgress>,
    position: impl AsyncFnOnce(Lsn) -> Result<Lsn, CopyError>,
) -> Result<Position, CopyError> {
    progress.send_replace(CopyProgress::default());
    let mut target = Target::open(&options.target).await?;
    if let Some(position) = target.position(&options.id).await? {
        return Ok(position);
    }
    target.guard_ddl(options.scope.is_whole).await?;
    let snapshot = Snapshot::take(&options.source).await?;
    let at = position(snapshot.at()).await?;
    let position = Position::before(at);
    tracing::info!(replica = options.id, at = %snapshot.at(), "starting the replica's initial copy");

    set_step(progress, CopyStep::Schema);
    let mut source = snapshot.join(&options.source).await?;
    let server = ServerRun::of(&mut source).await?;
    let plan = Plan::of(&mut source, &options.scope).await?;
    if plan.tables.is_empty() && !plan.is_whole {
        let publication = &options.scope.publication;
        return Err(CopyError::Check {
            error_code: &codes::NOTHING_TO_COPY,
            what: format!("publication {publication} contains none of the selected tables"),
        });
    }
    let mut step = SchemaStep {
        id: &options.id,
        source_config: &options.source,
        piece_bytes: options.piece_bytes,
        target: &mut target,
        source: &mut source,
        snapshot: &snapshot,
        at,
        timeline: server.timeline.unwrap_or_default(),
    };
    let (schema, sizes) = Box::pin(step.run(plan)).await?;
    let (id, plan) = (&options.id, schema.plan);
    let statistics = target
        .transfer_to_stand_ins(id, &mut source, &plan, schema.is_guarded)
        .await?;
    let pieces = cut(&sizes, options.piece_bytes);
    let missing = target
        .missing(&mut source, &snapshot, &plan, &pieces)
        .await?;
    let queue = PieceQueue::new(queued_tables(&plan), &pieces, missing);
    copy_rows(options, &snapshot, &plan, queue, progress).await?;

    let sequences = plan.sequences_sql(&mut source).await?;
    let views = plan.views_sql(&mut source).await?;
    let public = plan.public_schema_sql(&mut source).await?;
    let last = format!("{public}\n{}\n{sequences}\n{views}", schema.indexes_sql);
    // The remaining steps can take long, and need no lock on the source.
    drop((source, snapshot));
    set_step(progress, CopyStep::Capture);
    until_captured(options, &server, at).await?;
    set_step(progress, CopyStep::Indexes);
    target.finish(id, &last, &position, &statistics).await?;
    tracing::info!(replica = options.id, "the replica's initial copy finished");
    Ok(position)
}

/// Waits until the change log has every transaction that `server` committed before `at`.
async fn until_captured(
    options: &CopyOptions,
    server: &ServerRun,
    at: Lsn,
) -> Result<(), CopyError> {
    let Some(log) = &options.log else {
        return Ok(());
    };
    let mut tail = log.tail();
    loop {
        log.request_progress(at);
        let reached = async { tail.wait_for(|tail| tail.resume_lsn >= at).await.is_ok() };
        let reached = timeout(SERVER_CHECK_INTERVAL, reached).await;
        // An idle server that was promoted before `at` may never reach it.
        server.check_current(&options.source).await?;
        match reached {
            Ok(true) => return Ok(()),
            Ok(false) => {
                return Err(CopyError::Check {
                    error_code: &codes::LOG_STARTS_TOO_LATE,
                    what: "the change log was closed before it reached the snapshot".to_owned(),
                });
            }
            Err(_elapsed) => {}
        }
    }
}

fn set_step(progress: &watch::Sender<CopyProgress>, step: CopyStep) {
    progress.send_modify(|progress| progress.step = step);
}

fn queued_tables(plan: &Plan) -> Vec<QueuedTable> {
    let tables = plan.tables.iter().map(|it| QueuedTable {
        name: it.name.to_string(),
        is_in_extension: it.is_in_extension,
    });
    tables.collect()
}

/// Copies the missing pieces concurrently. Each stream takes the next piece when it finishes the
/// previous one.
async fn copy_rows(
    options: &CopyOptions,
    snapshot: &Snapshot,
    plan: &Plan,
    queue: PieceQueue,
    progress: &watch::Sender<CopyProgress>,
) -> Result<(), CopyError> {
    let (queue, started) = (
        &SharedQueue {
            queue: Mutex::new(queue),
            progress,
        },
        Instant::now(),
    );
    let run_stream = || async move {
        let mut stream = Stream::open(&options.source, &options.target).await?;
        while let Some(piece) = queue.update(PieceQueue::take) {
            if let Some(table) = plan.tables.get(piece.table) {
                stream.copy_piece(snapshot, table, &piece).await?;
                queue.update(|queue| queue.finish(&piece, started.elapsed()));
            }
        }
        Ok::<_, CopyError>(())
    };
    while let Some(piece_count) = queue.update(PieceQueue::begin_phase) {
        let stream_count = piece_count.min(options.streams_max.max(1) as usize);
        try_join_all((0..stream_count).map(|_| run_stream())).await?;
    }
    Ok(())
}

struct SharedQueue<'a> {
    queue: Mutex<PieceQueue>,
    progress: &'a watch::Sender<CopyProgress>,
}

impl SharedQueue<'_> {
    /// Changes the queue, and publishes its progress.
    fn update<T>(&self, change: impl FnOnce(&mut PieceQueue) -> T) -> T {
        let mut queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        let result = change(&mut queue);
        self.progress.send_replace(queue.progress().clone());
        result
    }
}
