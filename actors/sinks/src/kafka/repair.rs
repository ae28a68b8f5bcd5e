//! Scans a topic at the end of a resync, for the keys whose rows no longer exist.

use pgcapture_engine::sink::error::SinkError;
use rdkafka::{
    Message as _,
    message::{BorrowedMessage, Headers as _},
};

use super::{
    reader::{Ranges, Reader},
    records::{VERSION_HEADER, row_identity},
    stale::{Location, Pass, State},
};

/// The most keys that one pass tracks. They take about 130 MB.
const PASS_KEYS_MAX: usize = 2_000_000;

/// The limits of the keys that one transaction deletes.
const CHUNK_KEYS_MAX: usize = 10_000;
const CHUNK_BYTES_MAX: usize = 4 << 20;

/// A key, and the partition that has its record.
pub(super) type StaleKey = (i32, Vec<u8>);

/// Calls `delete` with the keys whose latest record is a row from before `version`.
pub(super) fn for_stale_keys(
    reader: &Reader,
    topic: &str,
    ranges: &Ranges,
    version: &str,
    mut delete: impl FnMut(&[StaleKey]) -> Result<(), SinkError>,
) -> Result<(), SinkError> {
    let mut next = Some(Pass::first(PASS_KEYS_MAX));
    while let Some(mut pass) = next {
        reader.scan(topic, ranges, |record| {
            if let Some(key) = record.key().and_then(row_identity) {
                pass.observe(key, location(record), state(record, version));
            }
            Ok(())
        })?;
        let stale;
        (stale, next) = pass.finish();
        // A pass holds only hashes, so the keys themselves must be read again.
        let (mut chunk, mut bytes) = (Vec::new(), 0);
        reader.scan(topic, &covering(&stale), |record| {
            if let Some(key) = record.key()
                && stale.binary_search(&location(record)).is_ok()
            {
                chunk.push((record.partition(), key.to_vec()));
                bytes += key.len();
            }
            if chunk.len() >= CHUNK_KEYS_MAX || bytes >= CHUNK_BYTES_MAX {
                delete(&chunk)?;
                chunk.clear();
                bytes = 0;
            }
            Ok(())
        })?;
        if !chunk.is_empty() {
            delete(&chunk)?;
        }
    }
    Ok(())
}

fn location(record: &BorrowedMessage<'_>) -> Location {
    (record.partition(), record.offset())
}

fn state(record: &BorrowedMessage<'_>, version: &str) -> State {
    if record.payload().is_none() {
        return State::Deleted;
    }
    let mut headers = record.headers().into_iter().flat_map(|it| it.iter());
    let written = headers.find(|header| header.key == VERSION_HEADER);
    // Versions have a fixed length, and sort as text.
    match written.and_then(|header| header.value) >= Some(version.as_bytes()) {
        true => State::Current,
        false => State::Stale,
    }
}

/// Returns the smallest ranges that contain the sorted `locations`.
fn covering(locations: &[Location]) -> Ranges {
    let mut ranges = Ranges::new();
    for &(partition, offset) in locations {
        ranges.entry(partition).or_insert(offset..offset).end = offset + 1;
    }
    ranges
}
