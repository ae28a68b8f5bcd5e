//! Finds the newest changes of a stream that match a query.
//!
//! A change log can only be read forwards. The search therefore reads *windows*, each older and usually
//! larger than the one before, until it has a page of changes or its time is up. It reads with `Peek`,
//! so it does not affect consumers.

mod query;
mod row;
mod types;
mod window;

use std::time::Duration;

use futures_util::future::BoxFuture;
use http::StatusCode;
use pgcapture_engine::{
    checkpoint::Checkpoint,
    codes::{config::NO_ROLE, node::CONFLICT},
    delivery::ledger::before,
    excerpt::excerpt,
    lsn::Lsn,
};
use pgcapture_proto::admin::v1::{GetStreamRequest, Position};
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout},
};

pub(crate) use self::{
    query::{OPERATIONS, Query},
    row::{Cell, Row},
    window::Closest,
};
use self::{types::TypeCache, window::Window};
use crate::{backend::Access, error::Error};

/// Maximum number of changes in one result.
const ROWS_MAX: usize = 50;

/// Maximum number of concurrent searches on a node. Another search waits up to [`QUEUE_TIMEOUT`] for its turn.
const SEARCHES_MAX: usize = 2;
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);

/// Time budget of a search. Once it is used up, the search reads no further window of the change log.
const SEARCH_TIME: Duration = Duration::from_secs(2);
/// Time budget of one poll of the live tail, which repeats every two seconds.
const LIVE_TIME: Duration = Duration::from_millis(20);

/// Size of the first window: `WINDOW_BYTES` of WAL, or `WINDOW_CHANGES` changes within a large transaction.
const WINDOW_BYTES: u64 = 16 * 1024;
const WINDOW_CHANGES: u64 = 128;

#[derive(Debug)]
pub(crate) struct Searcher {
    permits: Semaphore,
    types: TypeCache,
}

impl Default for Searcher {
    fn default() -> Self {
        Self {
            permits: Semaphore::new(SEARCHES_MAX),
            types: TypeCache::default(),
        }
    }
}

/// The part of the change log to search. Without limits, it is the whole change log.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Range {
    pub(crate) after: Option<Checkpoint>,
    pub(crate) up_to: Option<Checkpoint>,
}

#[derive(Debug, Default)]
pub(crate) struct Matches {
    /// The matching changes, newest first.
    pub(crate) rows: Vec<Row>,
    /// The end of the searched range.
    pub(crate) newest: Checkpoint,
    /// The checkpoint from which to continue searching backwards. `None` if the whole range was searched.
    pub(crate) older: Option<Checkpoint>,
    /// A window that could not be read, with the reason. It lies between `rows` and `older`.
    pub(crate) unread: Option<(Window, Error)>,
    pub(crate) closest: Closest,
}

impl Searcher {
    pub(crate) fn search<'a>(
        &'a self,
        access: &'a Access,
        query: &'a Query,
        range: Range,
    ) -> BoxFuture<'a, Result<Matches, Error>> {
        Box::pin(async move {
            let Some(uri) = access.readable_uri(&query.stream) else {
                let text = format!(
                    "row data needs the role read for the stream \"{}\"",
                    excerpt(&query.stream)
                );
                let next = "add \"read\" and the stream to this token or certificate in the node's roles file";
                return Err(Error::new(&NO_ROLE, text, next));
            };
            let name = query.stream.clone();
            let stream = access
                .api
                .admin()
                .get_stream(GetStreamRequest {
                    name,
                    omit_consumer_count: true,
                })
                .await?
                .into_inner();
            let checkpoint = |it: Position| Checkpoint::new(Lsn(it.lsn), it.seq);
            let (Some(earliest), Some(last)) =
                (stream.earliest.map(checkpoint), stream.last.map(checkpoint))
            else {
                return Ok(Matches::default());
            };
            let _permit = timeout(QUEUE_TIMEOUT, self.permits.acquire())
                .await
                .map_err(|_| {
                    let busy = Error::new(
                        &CONFLICT,
                        "this node is busy with other searches",
                        "try again in a moment",
                    );
                    busy.with_status(StatusCode::TOO_MANY_REQUESTS)
                })?;
            let whole = Window {
                after: range.after.unwrap_or_default().max(before(earliest)),
                up_to: range.up_to.unwrap_or(last).min(last),
            };
            let time = if range.after.is_some() {
                LIVE_TIME
            } else {
                SEARCH_TIME
            };
            let reader = window::Reader::new(&access.api, uri, query, &self.types);
            let mut matches = backwards(reader, whole, time).await?;
            if query.operation.is_empty() {
                row::fill_earlier_values(&mut matches.rows);
            }
            Ok(matches)
        })
    }
}

async fn backwards(
    mut reader: window::Reader<'_>,
    whole: Window,
    time: Duration,
) -> Result<Matches, Error> {
    let started = Instant::now();
    let (mut matches, mut up_to, mut scale) = (Matches::default(), whole.up_to, 1_u64);
    matches.newest = whole.up_to.max(whole.after);
    while up_to > whole.after {
        let window = Window {
            after: step_back(up_to, scale).max(whole.after),
            up_to,
        };
        let (began, room) = (Instant::now(), ROWS_MAX - matches.rows.len());
        up_to = window.after;
        match reader.read(window, room).await {
            Ok(rows) => matches.rows.extend(rows.into_iter().rev()),
            Err(error) if error.status.is_client_error() && !error.diagnostic.code.is_empty() => {
                return Err(error);
            }
            Err(error) => {
                matches.unread = Some((window, error));
                break;
            }
        }
        if let Some(oldest) = matches.rows.get(ROWS_MAX - 1) {
            up_to = before(oldest.checkpoint);
            break;
        }
        if started.elapsed() >= time {
            break;
        }
        scale = scale.saturating_mul(growth(began.elapsed()));
    }
    matches.closest = reader.closest;
    matches.older = (up_to > whole.after).then_some(up_to);
    Ok(matches)
}

/// Returns the factor by which the next window grows, given how long the last one took to read. Windows
/// grow quickly over WAL with few changes, and stop growing when reads are slow.
const fn growth(took: Duration) -> u64 {
    match took.as_millis() {
        0..50 => 8,
        50..400 => 2,
        _ => 1,
    }
}

/// Returns the start of the window that ends at `from`. Within a large transaction it steps back by
/// sequence number, because all changes of a transaction share its commit LSN.
fn step_back(from: Checkpoint, scale: u64) -> Checkpoint {
    let changes = u32::try_from(WINDOW_CHANGES.saturating_mul(scale)).unwrap_or(u32::MAX);
    if from.seq != u32::MAX && from.seq > changes {
        return Checkpoint::new(from.lsn, from.seq - changes);
    }
    Checkpoint::new(
        Lsn(from
            .lsn
            .0
            .saturating_sub(WINDOW_BYTES.saturating_mul(scale))),
        u32::MAX,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_window_is_a_part_of_a_large_transaction_or_a_span_of_wal() {
        let at = |lsn, seq| Checkpoint::new(Lsn(lsn), seq);
        assert_eq!(step_back(at(1 << 20, 1_000), 1), at(1 << 20, 872));
        assert_eq!(step_back(at(1 << 20, 1_000), 8), at(7 << 17, u32::MAX));
        assert_eq!(step_back(at(1 << 20, u32::MAX), u64::MAX), at(0, u32::MAX));
    }
}
