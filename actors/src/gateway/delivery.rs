//! Delivers the rows of one dump range to one session.
//!
//! Owns the channel from the reader, and dropping it cancels the read. All rows of a range belong
//! to one table, so the session's filter is evaluated once per batch.
//!
//! The last row of a range is marked, so the newest row is held back until it is known whether
//! another follows. At most one of the reader's batches is held, and it is released once it has
//! been sent.

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use pgcapture_engine::{
    codes::gateway as codes,
    delivery::{
        filter::Filter,
        ledger::Capacity,
        splice::{RangeNumber, RowsSent},
    },
    dump::{DumpId, TableName},
    log::batch::MalformedBatch,
    lsn::Lsn,
};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use crate::dump::{DumpError, RangeRetryPolicy, RowBatch, RowEvent};

/// The dump and the snapshot that a range's rows come from.
#[derive(Debug)]
pub(super) struct RangeOrigin {
    pub(super) dump: DumpId,
    /// The table name that the delivered rows carry.
    pub(super) table: TableName,
    /// The snapshot's position.
    pub(super) at: Lsn,
}

/// A range that is being sent to a session.
#[derive(Debug)]
pub(super) struct Delivery {
    pub(super) number: RangeNumber,
    origin: Arc<RangeOrigin>,
    rows: mpsc::Receiver<RowEvent>,
    batch: Arc<RowBatch>,
    /// Number of rows of `batch` that have been processed.
    batch_offset: usize,
    held: Option<Bytes>,
    is_ended: bool,
    /// Number of rows returned so far.
    row_count: u32,
    /// Cancelled when the range has ended.
    stop: CancellationToken,
}

/// Rows that are sent together.
#[derive(Debug)]
pub(super) struct DumpRows {
    pub(super) number: RangeNumber,
    pub(super) origin: Arc<RangeOrigin>,
    /// Number of the range's rows that were sent before these.
    pub(super) rows_before: u32,
    /// Whether these rows complete the range. If so, there may be zero rows.
    pub(super) is_last: bool,
    head: Option<Bytes>,
    batch: Arc<RowBatch>,
    /// The rows of `batch` that follow `head`.
    picked: Range<usize>,
    bytes: usize,
}

impl DumpRows {
    /// The encoded messages.
    pub(super) fn payloads(&self) -> impl Iterator<Item = &[u8]> {
        let picked = self.batch.rows.get(self.picked.clone());
        let picked = picked.unwrap_or_default().iter();
        let picked = picked.map(|span| payload(&self.batch, *span).unwrap_or_default());
        self.head.as_deref().into_iter().chain(picked)
    }

    pub(super) fn len(&self) -> usize {
        usize::from(self.head.is_some()) + self.picked.len()
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn sent(&self) -> RowsSent {
        RowsSent {
            row_count: self.len() as u64,
            bytes: self.bytes as u64,
        }
    }
}

impl Delivery {
    pub(super) fn new(
        number: RangeNumber,
        origin: RangeOrigin,
        rows: mpsc::Receiver<RowEvent>,
        stop: CancellationToken,
    ) -> Self {
        Self {
            stop,
            number,
            origin: Arc::new(origin),
            rows,
            batch: Arc::default(),
            batch_offset: 0,
            held: None,
            is_ended: false,
            row_count: 0,
        }
    }

    /// Waits until the range has ended.
    pub(super) async fn ended(&self) {
        self.stop.cancelled().await;
    }

    /// Waits for the reader and returns as many rows as fit in `room`. The final result has
    /// `is_last` set. Do not call this again after that.
    ///
    /// Cancellation-safe: a dropped call loses nothing.
    ///
    /// # Errors
    ///
    /// [`DumpError`] if the range could not be read to its end.
    pub(super) async fn next(
        &mut self,
        filter: &mut Filter,
        room: Capacity,
    ) -> Result<DumpRows, DumpError> {
        loop {
            let rows = self.cut(room).map_err(|error| malformed(&error))?;
            if rows.len() > 0 || rows.is_last {
                self.row_count = self
                    .row_count
                    .saturating_add(u32::try_from(rows.len()).unwrap_or(u32::MAX));
                return Ok(rows);
            }
            match self.rows.recv().await {
                Some(RowEvent::Rows(batch)) => {
                    let wanted = is_wanted(filter, &batch).map_err(|error| malformed(&error))?;
                    if wanted {
                        self.batch = Arc::new(batch);
                        self.batch_offset = 0;
                    }
                }
                Some(RowEvent::End) => self.is_ended = true,
                Some(RowEvent::Failed(error)) => return Err(error),
                None => return Err(lost()),
            }
        }
    }

    fn cut(&mut self, room: Capacity) -> Result<DumpRows, MalformedBatch> {
        let batch = Arc::clone(&self.batch);
        let mut rows = DumpRows {
            number: self.number,
            origin: Arc::clone(&self.origin),
            rows_before: self.row_count,
            is_last: false,
            head: None,
            picked: self.batch_offset..self.batch_offset,
            bytes: 0,
            batch: Arc::clone(&batch),
        };
        // The newest row of this batch. The row that was held back earlier is sent as the head.
        let mut newest: Option<(u32, u32)> = None;
        for span in batch.rows.iter().skip(self.batch_offset) {
            if rows.len() >= room.messages || rows.bytes >= room.bytes {
                break;
            }
            self.batch_offset += 1;
            if payload(&batch, *span).is_none() {
                return Err(MalformedBatch);
            }
            if let Some((_, length)) = newest.replace(*span) {
                rows.bytes += length as usize;
                rows.picked.end += 1;
            } else if let Some(held) = self.held.take() {
                rows.bytes += held.len();
                rows.head = Some(held);
            }
        }
        if let Some((offset, length)) = newest {
            let start = offset as usize;
            self.held = Some(batch.bytes.slice(start..start + length as usize));
        }
        if self.batch_offset >= batch.rows.len() {
            self.batch = Arc::default();
            self.batch_offset = 0;
            if self.is_ended && rows.len() == 0 {
                rows.is_last = true;
                rows.head = self.held.take();
                rows.bytes = rows.head.as_ref().map_or(0, Bytes::len);
            }
        }
        Ok(rows)
    }
}

/// Returns whether the session's filter accepts a batch, based on its first row.
fn is_wanted(filter: &mut Filter, batch: &RowBatch) -> Result<bool, MalformedBatch> {
    match batch.rows.first() {
        Some(first) => filter.wants_row(payload(batch, *first).ok_or(MalformedBatch)?),
        None => Ok(false),
    }
}

fn payload(batch: &RowBatch, (offset, length): (u32, u32)) -> Option<&[u8]> {
    let start = offset as usize;
    batch.bytes.get(start..start.checked_add(length as usize)?)
}

fn malformed(error: &MalformedBatch) -> DumpError {
    DumpError {
        error_code: &codes::ROWS_LOST,
        message: format!("the reader of a range sent a malformed row: {error}"),
        retry_policy: RangeRetryPolicy::Fail,
    }
}

fn lost() -> DumpError {
    DumpError {
        error_code: &codes::ROWS_LOST,
        message: "the reader of a range ended without a result".to_owned(),
        retry_policy: RangeRetryPolicy::Retry,
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_engine::delivery::capture_options::CaptureOptions;
    use pgcapture_proto::pgcapture::{Change, Message, message};
    use prost::Message as _;

    use super::*;

    const ALL: Capacity = Capacity {
        messages: 100,
        bytes: 1 << 20,
    };

    fn batch(tables: &[&str]) -> RowEvent {
        let (mut bytes, mut rows) = (Vec::new(), Vec::new());
        for table in tables {
            let change = Change {
                op: 1,
                schema: "public".to_owned(),
                table: (*table).to_owned(),
                ..Change::default()
            };
            let row = Message {
                r#type: Some(message::Type::Change(change)),
            }
            .encode_to_vec();
            let offset = u32::try_from(bytes.len()).unwrap();
            rows.push((offset, u32::try_from(row.len()).unwrap()));
            bytes.extend(row);
        }
        RowEvent::Rows(RowBatch {
            bytes: bytes.into(),
            rows,
        })
    }

    /// Delivers a whole range. Returns the row count and the `is_last` flag of each result.
    async fn deliver(
        events: Vec<RowEvent>,
        room: Capacity,
        regex: &str,
    ) -> Result<Vec<(usize, bool)>, DumpError> {
        let (sender, rows) = mpsc::channel(events.len().max(1));
        for event in events {
            sender.send(event).await.unwrap();
        }
        drop(sender);
        let options = CaptureOptions {
            table_regex: Some(
                pgcapture_engine::delivery::filter::go_regex::compile(regex).unwrap(),
            ),
            ..CaptureOptions::default()
        };
        let mut filter = Filter::new(options);
        let origin = RangeOrigin {
            dump: DumpId(1),
            table: TableName {
                schema: "public".to_owned(),
                table: "a".to_owned(),
            },
            at: Lsn(1),
        };
        let mut delivery = Delivery::new(RangeNumber(7), origin, rows, CancellationToken::new());
        let (mut counts, mut rows_before) = (Vec::new(), 0);
        loop {
            let rows = delivery.next(&mut filter, room).await?;
            assert_eq!(rows.rows_before, rows_before);
            rows_before += u32::try_from(rows.len()).unwrap();
            let bytes: usize = rows.payloads().map(<[u8]>::len).sum();
            assert_eq!(bytes, rows.bytes());
            counts.push((rows.len(), rows.is_last));
            if rows.is_last {
                return Ok(counts);
            }
        }
    }

    #[tokio::test]
    async fn the_last_row_is_marked_for_any_batch_layout() {
        let end = || RowEvent::End;
        let one = || batch(&["a"]);
        let cases = [
            (vec![end()], vec![(0, true)]),
            (vec![batch(&[]), end()], vec![(0, true)]),
            (vec![one(), end()], vec![(1, true)]),
            (vec![batch(&["a"; 3]), end()], vec![(2, false), (1, true)]),
            (vec![one(), one(), end()], vec![(1, false), (1, true)]),
            (vec![one(), batch(&["x", "x"]), end()], vec![(1, true)]),
            (vec![batch(&["x", "x"]), end()], vec![(0, true)]),
            (
                vec![batch(&["a", "a"]), batch(&["x"]), batch(&["a"; 3]), end()],
                vec![(1, false), (3, false), (1, true)],
            ),
        ];
        for (events, expected) in cases {
            let reported = format!("{events:?}");
            assert_eq!(
                deliver(events, ALL, "a").await.unwrap(),
                expected,
                "{reported}"
            );
        }
    }

    #[tokio::test]
    async fn delivery_never_exceeds_the_session_capacity() {
        let events = vec![batch(&["a"; 5]), batch(&["a"; 4]), RowEvent::End];
        let two = Capacity { messages: 2, ..ALL };
        let counts = deliver(events, two, "a").await.unwrap();
        assert_eq!(counts.iter().map(|(count, _)| count).sum::<usize>(), 9);
        assert!(counts.iter().all(|(count, _)| *count <= 2), "{counts:?}");
        let events = vec![batch(&["a"; 5]), RowEvent::End];
        let narrow = Capacity { bytes: 1, ..ALL };
        let counts = deliver(events, narrow, "a").await.unwrap();
        assert_eq!(counts.len(), 5, "each delivery must hold one row");
    }

    #[tokio::test]
    async fn a_reader_that_dies_or_sends_malformed_rows_is_an_error() {
        let error = deliver(vec![batch(&["a"; 3])], ALL, "a").await.unwrap_err();
        assert_eq!(error.retry_policy, RangeRetryPolicy::Retry);
        let beyond = RowBatch {
            bytes: Bytes::from_static(b"x"),
            rows: vec![(0, 2)],
        };
        let no_row = RowBatch {
            bytes: Bytes::from_static(b"xyz"),
            rows: vec![(0, 3)],
        };
        for malformed in [beyond, no_row] {
            let error = deliver(vec![RowEvent::Rows(malformed)], ALL, "a").await;
            assert_eq!(error.unwrap_err().retry_policy, RangeRetryPolicy::Fail);
        }
    }
}
