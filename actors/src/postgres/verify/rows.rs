//! Streams the rows that differ by merging two cursors. The servers sort the rows, and only one
//! page per side is held in memory.

use std::collections::{BTreeMap, VecDeque};

use pgcapture_engine::apply::verify::{Difference, RowHash, merge};

use super::side::Side;
use crate::postgres::{PgError, Row, copy::CopyError, quote_literal};

/// Rows fetched, deleted or copied per statement.
const PAGE_ROWS: usize = 5_000;

/// The cursor's name on both sides.
pub(super) const CURSOR: &str = "pgcapture_rows";

/// The hash, physical location and key of a row on one side.
#[derive(Debug)]
pub(super) struct LocatedRow {
    hash: RowHash,
    /// The table or partition that holds it.
    heap: u32,
    ctid: String,
    pub(super) key: String,
}

impl LocatedRow {
    fn of(row: &Row) -> Result<Self, PgError> {
        Ok(Self {
            hash: RowHash {
                key: row.get("key_hash")?,
                row: row.get("row_hash")?,
            },
            heap: row.get("tableoid")?,
            ctid: row.get("ctid")?,
            key: row.get("key")?,
        })
    }
}

/// A mismatched row, with its version on each side.
#[derive(Debug)]
pub(super) struct RowMismatch {
    pub(super) difference: Difference,
    pub(super) source: Option<LocatedRow>,
    pub(super) replica: Option<LocatedRow>,
}

#[derive(Debug, Default)]
struct Page {
    rows: VecDeque<LocatedRow>,
    is_last: bool,
}

impl Page {
    async fn peek(&mut self, side: &mut Side) -> Result<Option<RowHash>, CopyError> {
        if self.rows.is_empty() && !self.is_last {
            let fetch = format!("FETCH {PAGE_ROWS} FROM {CURSOR}");
            // A simple query returns `ctid` as text, so the server does not convert it before sorting.
            let rows = side.simple_query("read rows", &fetch).await?;
            self.is_last = rows.len() < PAGE_ROWS;
            let rows: Result<_, _> = rows.iter().map(LocatedRow::of).collect();
            self.rows = rows.map_err(side.failed("read hashes"))?;
        }
        Ok(self.rows.front().map(|row| row.hash))
    }

    fn take_if(&mut self, is_used: bool) -> Option<LocatedRow> {
        is_used.then(|| self.rows.pop_front()).flatten()
    }
}

/// One merge pass over the cursors of both sides.
#[derive(Debug, Default)]
pub(super) struct Merge {
    source: Page,
    replica: Page,
}

impl Merge {
    /// Returns the next mismatched rows, or `None` at the end.
    pub(super) async fn next(
        &mut self,
        source: &mut Side,
        replica: &mut Side,
    ) -> Result<Option<Vec<RowMismatch>>, CopyError> {
        let mut wrong = Vec::new();
        while wrong.len() < PAGE_ROWS {
            // Avoid `try_join`: a session with an unread response cannot be used again.
            let first = tokio::join!(self.source.peek(source), self.replica.peek(replica));
            let difference = match (first.0?, first.1?) {
                (None, None) => break,
                (source, replica) => merge(source, replica),
            };
            let source = self.source.take_if(difference != Some(Difference::Extra));
            let replica = self
                .replica
                .take_if(difference != Some(Difference::Missing));
            wrong.extend(difference.map(|difference| RowMismatch {
                difference,
                source,
                replica,
            }));
        }
        Ok((!wrong.is_empty()).then_some(wrong))
    }
}

/// Returns conditions that together select exactly these rows, one for each heap.
pub(super) fn conditions(rows: impl Iterator<Item = LocatedRow>) -> Vec<String> {
    let mut heaps: BTreeMap<u32, Vec<String>> = BTreeMap::new();
    for row in rows {
        let ctid = quote_literal(&row.ctid);
        heaps.entry(row.heap).or_default().push(ctid);
    }
    let condition = |(heap, ctids): (u32, Vec<String>)| {
        let ctids = ctids.join(",");
        format!("tableoid = {heap}::oid AND ctid = ANY (ARRAY[{ctids}]::tid[])")
    };
    heaps.into_iter().map(condition).collect()
}
