//! Finds the place in a topic that an entry of the log has.
//!
//! A broker finds messages by the time they were published, not by their key: so the place is searched in time,
//! first backwards in growing steps, then between the last two. What is found begins at or before the entry; the
//! reader leaves out the rest.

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

/// Opens a cursor that begins at or before the entry after `wanted`. `idle` is how long ago the last entry was
/// published.
pub(super) async fn seek(
    service: &Service,
    wanted: Checkpoint,
    idle: Duration,
) -> Result<Cursor, PulsarError> {
    let mut earliest = Cursor::open(service, &From::Earliest).await?;
    if !is_before(&mut earliest, wanted).await? {
        return Ok(earliest);
    }
    // The clocks of nodes and brokers differ by less than that, or one more step is taken.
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

/// Returns a cursor at what was published so many seconds ago, if that is not behind `wanted`.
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
        // The key of a claim may be older than the entries before it: the next one tells.
        cursor.next_stored().await?;
    }
    Ok(None)
}

/// Tells whether the next entry of the topic begins at or before `wanted`.
async fn is_before(cursor: &mut Cursor, wanted: Checkpoint) -> Result<bool, PulsarError> {
    let key = cursor.peek().await?.and_then(|next| key_of(&next.metadata));
    Ok(key.is_some_and(|key| key <= wanted))
}
