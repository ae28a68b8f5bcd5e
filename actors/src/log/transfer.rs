//! Copies a change log into another one of any backend, entry for entry. Checkpoints, and therefore
//! cursors, are valid in both.
//!
//! The only state is the target's own tail, so an interrupted copy can be resumed. If the source no
//! longer has the entries after that tail, the target is reset to the next position that the source
//! has.
//!
//! # Invariants
//!
//! - The target never lacks an entry between its start and its end.

use std::{collections::BTreeSet, future::Future, time::Duration};

use pgcapture_engine::{
    checkpoint::Checkpoint, delivery::ledger::before, log::batch::Batch, slot::confirm::Origin,
};
use tokio::time::timeout;

use super::{ChangeLog, LogError, LogWriter, Start, Tail};

/// The copy fails if either change log makes no progress for this long. Otherwise a full disk or a
/// broker quota would block it forever.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Awaits one step of a copy. Fails with [`LogError::Closed`] if the step times out.
pub async fn step<T>(work: impl Future<Output = Result<T, LogError>>) -> Result<T, LogError> {
    timeout(STALL_TIMEOUT, work).await.unwrap_or_else(|_| {
        let reason = format!("it did not respond for {} s", STALL_TIMEOUT.as_secs());
        Err(LogError::Closed { reason })
    })
}

/// Durably appends the entries of `source` up to at least `end`, and returns the target's tail.
/// `cursors` are the consumers' committed positions.
pub async fn copy(
    source: &dyn ChangeLog,
    target: &mut dyn LogWriter,
    end: Tail,
    cursors: &BTreeSet<Checkpoint>,
) -> Result<Tail, LogError> {
    let mut after = step(target.flush()).await?.last.unwrap_or_default();
    let last = end.last.unwrap_or_default();
    // A remote change log publishes its tail with a short delay, and is read only up to the
    // published tail. Wait until that reaches `end`.
    let mut published = source.tail();
    step(async {
        let reached = published
            .wait_for(|published| published.last >= end.last)
            .await;
        reached.map(drop).map_err(|error| LogError::Closed {
            reason: error.to_string(),
        })
    })
    .await?;
    while after < last {
        match copy_after(source, target, &mut after, last).await {
            Err(LogError::Removed { earliest, .. }) => {
                // A cursor may be exactly at the last removed entry, in which case it has missed
                // nothing.
                let positions = cursors.iter().copied().chain([before(earliest)]);
                after = positions
                    .filter(|position| *position > after)
                    .fold(last, Checkpoint::min);
            }
            Err(error) => return Err(error),
            Ok(()) => break,
        }
    }
    let tail = resume_after(target, after).await?;
    if tail.resume_lsn < end.resume_lsn {
        step(target.append(Batch::progress(end.resume_lsn, end.commit_time))).await?;
    }
    step(target.flush()).await
}

/// Copies the entries after `after`, up to and including `last`. Advances `after` as it goes.
async fn copy_after(
    source: &dyn ChangeLog,
    target: &mut dyn LogWriter,
    after: &mut Checkpoint,
    last: Checkpoint,
) -> Result<(), LogError> {
    let mut reader = step(source.open_reader(Start::After(*after))).await?;
    // Read first, so that the target is reset only once the source is known to have the following
    // entries.
    let mut next = step(reader.try_next()).await?;
    resume_after(target, *after).await?;
    while let Some(batch) = next {
        *after = batch.span.map_or(*after, |(_, last)| last);
        step(target.append(batch)).await?;
        if *after >= last {
            return Ok(());
        }
        next = step(reader.try_next()).await?;
    }
    // The last entry is the placeholder for a missing range, and the reader does not return it.
    // Nothing is missing before it.
    Ok(())
}

/// Resets the target to continue after `after`, unless it already extends that far.
async fn resume_after(target: &mut dyn LogWriter, after: Checkpoint) -> Result<Tail, LogError> {
    let tail = step(target.flush()).await?;
    if tail.last.unwrap_or_default() >= after {
        return Ok(tail);
    }
    let origin = Origin {
        previous: Some(after),
        resume_lsn: after.lsn.max(tail.resume_lsn),
    };
    step(target.reset(origin)).await
}

/// Returns a committed position that is readable in `source` but not in `target`, and that appending to `target` cannot
/// make readable.
pub async fn stranded_cursor(
    source: &dyn ChangeLog,
    target: &dyn ChangeLog,
    cursors: &BTreeSet<Checkpoint>,
) -> Result<Option<Checkpoint>, LogError> {
    for cursor in cursors {
        if serves(target, *cursor).await? {
            break;
        }
        if serves(source, *cursor).await? {
            return Ok(Some(*cursor));
        }
    }
    Ok(None)
}

async fn serves(log: &dyn ChangeLog, cursor: Checkpoint) -> Result<bool, LogError> {
    let read = async {
        log.open_reader(Start::After(cursor))
            .await?
            .try_next()
            .await
    };
    match step(read).await {
        Err(LogError::Removed { earliest, .. }) if earliest > cursor => {
            Ok(before(earliest) <= cursor)
        }
        Err(LogError::Removed { .. }) => Ok(false),
        read => read.map(|_| true),
    }
}
