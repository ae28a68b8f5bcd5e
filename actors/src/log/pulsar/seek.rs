//! Finds the position of a change log entry in a topic.
//!
//! A broker can seek by publish time, but not by key. The search therefore goes back in time in
//! doubling steps, then bisects between the last two steps. The resulting cursor starts at or
//! before the entry, and the reader skips the earlier entries.

use std::time::Duration;

use pgcapture_engine::checkpoint::Checkpoint;

use super::{
    claim::Claim,
    cursor::{Cursor, From},
    entry::key_of,
    error::PulsarError,
    service::Service,
};
use crate::clock::now;

/// Opens a cursor that starts at or before the entry after `wanted`. `idle` is the time since the
/// last entry was published.
pub(super) async fn seek(
    service: &Service,
    wanted: Checkpoint,
    idle: Duration,
) -> Result<Cursor, PulsarError> {
    let mut earliest = Cursor::open(service, &From::Earliest).await?;
    if !is_before(&mut earliest, wanted).await? {
        return Ok(earliest);
    }
    // Allow 2 s of clock skew between nodes and brokers. A larger skew only makes the search take
    // another step.
    let idle = idle.as_secs() + 2;
    let first = earliest.peek().await?;
    let published = first.map_or(0, |first| first.metadata.publish_time / 1_000);
    let age = (now().unix_micros().unsigned_abs() / 1_000_000).saturating_sub(published);
    let (mut near, mut far) = (0, 1);
    let mut found = loop {
        if idle + far > age {
            break earliest;
        }
        if let Some(cursor) = probe(service, idle + far, wanted).await? {
            break cursor;
        }
        (near, far) = (far, 2 * far);
    };
    while far - near > 1 + far / 16 {
        let middle = near.midpoint(far);
        match probe(service, idle + middle, wanted).await? {
            Some(cursor) => (far, found) = (middle, cursor),
            None => near = middle,
        }
    }
    Ok(found)
}

/// Returns a cursor at the messages published `seconds` ago, unless they start after `wanted`.
async fn probe(
    service: &Service,
    seconds: u64,
    wanted: Checkpoint,
) -> Result<Option<Cursor>, PulsarError> {
    let mut cursor = Cursor::open(service, &From::Ago(seconds)).await?;
    while is_before(&mut cursor, wanted).await? {
        let next = cursor.peek().await?;
        if next.is_some_and(|next| Claim::of(&next.metadata).is_none()) {
            return Ok(Some(cursor));
        }
        // A claim's key may be older than the entries before it, so check the next entry instead.
        cursor.next_stored().await?;
    }
    Ok(None)
}

/// Returns whether the next topic entry starts at or before `wanted`.
async fn is_before(cursor: &mut Cursor, wanted: Checkpoint) -> Result<bool, PulsarError> {
    let key = cursor.peek().await?.and_then(|next| key_of(&next.metadata));
    Ok(key.is_some_and(|key| key <= wanted))
}
