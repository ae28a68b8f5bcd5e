//! Determines the position up to which a reader has every change of a change log.
//!
//! A reader's position is that of its last entry. On a quiet source that may be hours of WAL in the
//! past, and only the change log shows that no transaction has followed.

use pgcapture_engine::{checkpoint::Checkpoint, log::batch::EntryKind, lsn::Lsn};

use super::{ChangeLog, LogError, Start};

/// Returns the highest position such that a replica whose last transaction ends at `applied`
/// contains every earlier commit. That is the position of the change log's next transaction, or the
/// end of the change log.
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
                    // Changes are missing before this entry, starting at an unknown position.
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

/// Returns whether a reader that has every entry up to `read` has every change that commits before
/// `limit`. Unlike the position of a replica, `read` may be inside a transaction.
pub async fn has_all_before(
    log: &dyn ChangeLog,
    read: Checkpoint,
    limit: Lsn,
) -> Result<bool, LogError> {
    let tail = *log.tail().borrow();
    if let Some(last) = tail.last.filter(|last| *last > read) {
        let mut reader = log.open_reader(Start::After(read)).await?;
        let mut seen = read;
        while seen < last {
            for entry in &reader.next().await? {
                let entry = entry.map_err(|error| LogError::Closed {
                    reason: error.to_string(),
                })?;
                seen = entry.checkpoint;
                match entry.kind {
                    _ if seen <= read => {}
                    // The changes that are missing in a gap may have committed before `limit`.
                    EntryKind::Gap => return Ok(false),
                    _ if seen.lsn >= limit => return Ok(true),
                    EntryKind::KeepAlive | EntryKind::Begin | EntryKind::Commit => {}
                    EntryKind::Change | EntryKind::Truncate | EntryKind::Logical => {
                        return Ok(false);
                    }
                }
            }
        }
    }
    Ok(tail.resume_lsn >= limit)
}
