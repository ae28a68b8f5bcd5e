//! Determines the position up to which a logical replica contains every change of a change log.
//!
//! A replica's position is that of its last transaction. On a quiet source that may be hours of WAL
//! in the past, and only the change log shows that no transaction has followed.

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
