//! Initial copy of a logical replica: schema, rows, indexes, and the position from which the
//! applier continues.
//!
//! The copy takes no lock that blocks the application, misses no changes, and retains no WAL on the
//! source. Changes after the snapshot are in the source's change log, which the caller must retain
//! before the copy starts. An interrupted copy keeps the pieces that have not changed since.
//!
//! A copy is finished only when the change log has reached its snapshot. A failover of the source that
//! undoes a copied transaction then also undoes a captured one, which the applier sees as a gap.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use futures_util::future::try_join_all;
use pgcapture_engine::{
    apply::initial_copy::{CopyProgress, CopyStep, Piece, TableCopy, cut},
    codes::initial_copy as codes,
    lsn::Lsn,
};
use tokio::{sync::watch, time::timeout};

pub use crate::postgres::copy::{CopyError, Scope};
use crate::{
    log::ChangeLog,
    postgres::{
        Config,
        apply::position::Position,
        copy::{Archive, Plan, Programs, ServerRun, Snapshot, Stream, Target},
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
    let snapshot = Snapshot::take(&options.source).await?;
    let at = position(snapshot.at()).await?;
    let position = Position::before(at);
    tracing::info!(replica = options.id, at = %snapshot.at(), "starting the replica's initial copy");

    set_step(progress, CopyStep::Schema);
    let mut source = snapshot.join(&options.source).await?;
    let server = ServerRun::of(&mut source).await?;
    let programs = Programs::find(source.server_version()).await?;
    let mut plan = Plan::of(&mut source, &options.scope).await?;
    if plan.tables.is_empty() && !plan.is_whole {
        let publication = &options.scope.publication;
        return Err(CopyError::Check {
            error_code: &codes::NOTHING_TO_COPY,
            what: format!("publication {publication} contains none of the selected tables"),
        });
    }
    target.check(&mut source, &plan).await?;
    target.adapt(&mut source, &mut plan).await?;
    let config = &options.source;
    let archive = Archive::read(programs, config, &mut source, snapshot.name(), &plan).await?;
    let guarded = target.guarded_entries(&mut source, &plan).await?;
    let templates = target.column_templates(&mut source).await?;
    let tables = archive.section("pre-data", &guarded, &templates).await?;
    let indexes = archive.section("post-data", &guarded, &templates).await?;
    let is_guarded = tables.is_guarded || indexes.is_guarded;
    let corrections = plan.corrections(&mut source).await?;
    // Pieces cannot be reused if they were cut at another size, or if a failover may have undone their rows.
    let (piece_bytes, timeline) = (options.piece_bytes, server.timeline.unwrap_or_default());
    let tables = format!("-- {piece_bytes} {timeline}\n{}{corrections}", tables.sql);
    let id = &options.id;
    let sizes = match target.take_over(id, &snapshot, at, &plan, &tables).await? {
        Some(unfinished) => unfinished.sizes,
        None => {
            target.clear().await?;
            target
                .create_tables(id, &snapshot, at, &plan, &tables)
                .await?;
            plan.tables.iter().map(|table| table.size).collect()
        }
    };
    target
        .transfer_to_stand_ins(id, &mut source, &plan, is_guarded)
        .await?;
    let pieces = cut(&sizes, options.piece_bytes);
    let missing = target
        .missing(&mut source, &snapshot, &plan, &pieces)
        .await?;
    copy_rows(options, &snapshot, &plan, &pieces, missing, progress).await?;

    let sequences = plan.sequences_sql(&mut source).await?;
    let views = plan.views_sql(&mut source).await?;
    let public = plan.public_schema_sql(&mut source).await?;
    let last = format!("{public}\n{}\n{sequences}\n{views}", indexes.sql);
    // The remaining steps can take long, and need no lock on the source.
    drop((source, snapshot));
    set_step(progress, CopyStep::Capture);
    until_captured(options, &server, at).await?;
    set_step(progress, CopyStep::Indexes);
    target.finish(&options.id, &last, &position).await?;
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

/// The pieces that remain to be copied.
struct Queue {
    pieces: Mutex<VecDeque<Piece>>,
    /// Number of pieces not yet copied, per table.
    left: Vec<AtomicU64>,
}

impl Queue {
    fn new(table_count: usize, pieces: Vec<Piece>) -> Self {
        let left: Vec<_> = (0..table_count).map(|_| AtomicU64::new(0)).collect();
        for piece in &pieces {
            if let Some(left) = left.get(piece.table) {
                left.fetch_add(1, Ordering::Relaxed);
            }
        }
        let pieces = Mutex::new(pieces.into());
        Self { pieces, left }
    }

    fn next_if(&self, is_due: impl Fn(&Piece) -> bool) -> Option<Piece> {
        let pieces = self.pieces.lock();
        pieces
            .unwrap_or_else(PoisonError::into_inner)
            .pop_front_if(|piece| is_due(piece))
    }

    /// Marks a piece as copied. Returns whether its table is now complete.
    fn done(&self, piece: &Piece) -> bool {
        let left = self.left.get(piece.table);
        left.is_some_and(|left| left.fetch_sub(1, Ordering::Relaxed) == 1)
    }
}

fn bytes_by_table(pieces: &[Piece]) -> BTreeMap<usize, u64> {
    let mut sums = BTreeMap::new();
    for piece in pieces {
        *sums.entry(piece.table).or_default() += piece.bytes;
    }
    sums
}

/// Copies the missing pieces concurrently. Each stream takes the next piece when it finishes the
/// previous one.
///
/// The tables of extensions are committed first. PostGIS, for example, checks the rows of other tables against `spatial_ref_sys`.
async fn copy_rows(
    options: &CopyOptions,
    snapshot: &Snapshot,
    plan: &Plan,
    all: &[Piece],
    mut missing: Vec<Piece>,
    progress: &watch::Sender<CopyProgress>,
) -> Result<(), CopyError> {
    let bytes = |pieces: &[Piece]| pieces.iter().map(|piece| piece.bytes).sum::<u64>();
    let (resumed_bytes, started) = (bytes(all) - bytes(&missing), Instant::now());
    let is_early = |piece: &Piece| {
        plan.tables
            .get(piece.table)
            .is_some_and(|it| it.is_in_extension)
    };
    missing.sort_by_key(|piece| !is_early(piece));
    let early_count = missing.partition_point(is_early);
    let phases = [(true, early_count), (false, missing.len() - early_count)];
    let (total_bytes, missing_bytes) = (bytes_by_table(all), bytes_by_table(&missing));
    let queue = Queue::new(plan.tables.len(), missing);
    let tables_done = queue
        .left
        .iter()
        .filter(|left| left.load(Ordering::Relaxed) == 0)
        .count();
    progress.send_replace(CopyProgress {
        step: CopyStep::Rows,
        tables: plan.tables.len() as u64,
        tables_done: tables_done as u64,
        bytes: bytes(all),
        bytes_done: resumed_bytes,
        ..CopyProgress::default()
    });
    let (queue, total_bytes, missing_bytes) = (&queue, &total_bytes, &missing_bytes);
    let run_stream = |is_early_phase: bool| async move {
        let mut stream = Stream::open(&options.source, &options.target).await?;
        while let Some(piece) = queue.next_if(|it| is_early(it) == is_early_phase) {
            let Some(table) = plan.tables.get(piece.table) else {
                continue;
            };
            let of_table = |sums: &BTreeMap<usize, u64>| sums.get(&piece.table).map_or(0, |it| *it);
            progress.send_modify(|progress| {
                progress
                    .running
                    .entry(piece.table)
                    .or_insert_with(|| TableCopy {
                        name: table.name.to_string(),
                        bytes: of_table(total_bytes),
                        bytes_done: of_table(total_bytes) - of_table(missing_bytes),
                    });
            });
            stream.copy_piece(snapshot, table, &piece).await?;
            let is_whole = queue.done(&piece);
            progress.send_modify(|progress| {
                progress.copied(piece.table, piece.bytes, is_whole);
                progress.estimate(resumed_bytes, started.elapsed());
            });
        }
        Ok::<_, CopyError>(())
    };
    for (is_early_phase, piece_count) in phases {
        let stream_count = piece_count.min(options.streams_max.max(1) as usize);
        try_join_all((0..stream_count).map(|_| run_stream(is_early_phase))).await?;
    }
    Ok(())
}
