//! Copies a log into another one, of any kind, entry for entry: checkpoints, and so cursors, hold in both.
//!
//! Keeps nothing but what the target says of its own end, so a copy that broke off is gone on with. Where the source no
//! longer has what follows that end, the target is started anew at the next place that it has.
//!
//! # Invariants
//!
//! - The target never lacks an entry between its beginning and its end.

use std::{collections::BTreeSet, future::Future, time::Duration};

use pgcapture_engine::{batch::Batch, checkpoint::Checkpoint, confirm::Origin, ledger::before};
use tokio::time::timeout;

use super::{ChangeLog, LogError, LogWriter, Start, Tail};

/// A log that gives or takes nothing for so long ends the copy: a full disk and a broker's quota wait for ever.
const STALL_MAX: Duration = Duration::from_secs(30);

/// Waits for one step of a copy.
///
/// # Errors
///
/// That of the step; [`LogError::Closed`] when it does not end in time.
pub async fn step<T>(work: impl Future<Output = Result<T, LogError>>) -> Result<T, LogError> {
    timeout(STALL_MAX, work).await.unwrap_or_else(|_| {
        let reason = format!("it did not answer for {} s", STALL_MAX.as_secs());
        Err(LogError::Closed { reason })
    })
}

/// Appends what `source` has up to `end` at least, durably, and returns the target's end. `cursors` are the places
/// after which consumers go on.
///
/// # Errors
///
/// What either log says.
pub async fn copy(
    source: &dyn ChangeLog,
    target: &mut dyn LogWriter,
    end: Tail,
    cursors: &BTreeSet<Checkpoint>,
) -> Result<Tail, LogError> {
    let mut after = step(target.flush()).await?.last.unwrap_or_default();
    let last = end.last.unwrap_or_default();
    // A log that is read elsewhere shows its end a moment later, and is read up to what it shows.
    let mut shown = source.tail();
    step(async {
        let is_shown = shown.wait_for(|shown| shown.last >= end.last).await;
        is_shown.map(drop).map_err(|error| LogError::Closed {
            reason: error.to_string(),
        })
    })
    .await?;
    while after < last {
        match copy_after(source, target, &mut after, last).await {
            Err(LogError::Removed { earliest, .. }) => {
                // A cursor may stand right at what was removed, and lack nothing.
                let places = cursors.iter().copied().chain([before(earliest)]);
                after = places
                    .filter(|place| *place > after)
                    .fold(last, Checkpoint::min);
            }
            Err(error) => return Err(error),
            Ok(()) => break,
        }
    }
    let tail = go_on_after(target, after).await?;
    if tail.resume_lsn < end.resume_lsn {
        step(target.append(Batch::progress(end.resume_lsn, end.commit_time))).await?;
    }
    step(target.flush()).await
}

/// Copies from behind `after`, which moves along, through `last`.
async fn copy_after(
    source: &dyn ChangeLog,
    target: &mut dyn LogWriter,
    after: &mut Checkpoint,
    last: Checkpoint,
) -> Result<(), LogError> {
    let mut reader = step(source.open_reader(Start::After(*after))).await?;
    // Not before the source is known to have what follows.
    let mut next = step(reader.try_next()).await?;
    go_on_after(target, *after).await?;
    while let Some(batch) = next {
        *after = batch.span.map_or(*after, |(_, last)| last);
        step(target.append(batch)).await?;
        if *after >= last {
            return Ok(());
        }
        next = step(reader.try_next()).await?;
    }
    // The last entry stands for a hole, and is not passed on: nothing is missing before it.
    Ok(())
}

/// Starts the target anew unless it ends at `after`.
async fn go_on_after(target: &mut dyn LogWriter, after: Checkpoint) -> Result<Tail, LogError> {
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

/// Returns a cursor from which `source` can be read and `target` cannot, whatever is appended to it.
///
/// # Errors
///
/// What either log says.
pub async fn left_behind(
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
