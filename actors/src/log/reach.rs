//! Up to where a replica lacks nothing of a log.
//!
//! A replica's position is that of its last transaction. On a quiet source that may be hours of WAL ago, and only
//! the log knows that nothing has come since.

use pgcapture_engine::{batch::EntryKind, checkpoint::Checkpoint, lsn::Lsn};

use super::{ChangeLog, LogError, Start};

/// Returns the furthest position before which every commit is in a replica whose last transaction ends at `applied`:
/// that of the log's next transaction, or the log's end.
///
/// # Errors
///
/// When the log cannot be read from there.
pub async fn complete_before(log: &dyn ChangeLog, applied: Checkpoint) -> Result<Lsn, LogError> {
    let own = Lsn(applied.lsn.0.saturating_add(1));
    let tail = *log.tail().borrow();
    if let Some(last) = tail.last.filter(|last| last.lsn >= own) {
        let mut reader = log.open_reader(Start::After(applied)).await?;
        let mut seen = applied;
        while seen < last {
            for entry in &reader.next().await? {
                let entry = entry.map_err(|error| LogError::Closed {
                    reason: error.to_string(),
                })?;
                seen = entry.checkpoint;
                match entry.kind {
                    _ if seen.lsn < own => {}
                    EntryKind::KeepAlive | EntryKind::Logical => {}
                    EntryKind::Begin => return Ok(seen.lsn),
                    // Something is missing before it, nobody knows from where on.
                    EntryKind::Gap
                    | EntryKind::Change
                    | EntryKind::Truncate
                    | EntryKind::Commit => {
                        return Ok(own);
                    }
                }
            }
        }
    }
    Ok(own.max(tail.resume_lsn))
}
