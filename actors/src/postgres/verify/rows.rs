//! The rows that differ, one after another. The servers sort; only a page of each is held here.

use std::collections::{BTreeMap, VecDeque};

use pgcapture_engine::verify::{Difference, RowHash, merge};

use super::side::Side;
use crate::postgres::{
    copy::CopyError,
    quote_literal,
    row::{Row, owned, parsed},
};

/// Rows that are fetched, deleted or copied by one statement.
const PAGE_ROWS: usize = 5_000;

/// The cursor on each side.
pub(super) const CURSOR: &str = "pgcapture_rows";

/// A row of one side.
#[derive(Debug)]
pub(super) struct Located {
    hash: RowHash,
    /// The table or partition that holds it.
    heap: u32,
    ctid: String,
    pub(super) key: String,
}

impl Located {
    fn of(row: &Row) -> Option<Self> {
        Some(Self {
            hash: RowHash {
                key: parsed(row, 0)?,
                row: parsed(row, 1)?,
            },
            heap: parsed(row, 2)?,
            ctid: owned(row, 3),
            key: owned(row, 4),
        })
    }
}

/// A row that is wrong, as each side has it.
#[derive(Debug)]
pub(super) struct Wrong {
    pub(super) difference: Difference,
    pub(super) source: Option<Located>,
    pub(super) replica: Option<Located>,
}

#[derive(Debug, Default)]
struct Page {
    rows: VecDeque<Located>,
    is_last: bool,
}

impl Page {
    async fn peek(&mut self, side: &mut Side) -> Result<Option<RowHash>, CopyError> {
        if self.rows.is_empty() && !self.is_last {
            let fetch = format!("FETCH {PAGE_ROWS} FROM {CURSOR}");
            let rows = side.ask("read its rows", &fetch).await?;
            self.is_last = rows.len() < PAGE_ROWS;
            let rows: Option<_> = rows.iter().map(Located::of).collect();
            self.rows = rows.ok_or_else(|| side.malformed())?;
        }
        Ok(self.rows.front().map(|row| row.hash))
    }

    fn take_if(&mut self, is_used: bool) -> Option<Located> {
        is_used.then(|| self.rows.pop_front()).flatten()
    }
}

/// One walk over the cursors of both sides.
#[derive(Debug, Default)]
pub(super) struct Merge {
    source: Page,
    replica: Page,
}

impl Merge {
    /// Returns the next rows that are wrong; `None` after the last.
    pub(super) async fn next(
        &mut self,
        source: &mut Side,
        replica: &mut Side,
    ) -> Result<Option<Vec<Wrong>>, CopyError> {
        let mut wrong = Vec::new();
        while wrong.len() < PAGE_ROWS {
            // Not `try_join`: a session whose answer is left unread cannot be used again.
            let first = tokio::join!(self.source.peek(source), self.replica.peek(replica));
            let difference = match (first.0?, first.1?) {
                (None, None) => break,
                (source, replica) => merge(source, replica),
            };
            let source = self.source.take_if(difference != Some(Difference::Extra));
            let replica = self
                .replica
                .take_if(difference != Some(Difference::Missing));
            wrong.extend(difference.map(|difference| Wrong {
                difference,
                source,
                replica,
            }));
        }
        Ok((!wrong.is_empty()).then_some(wrong))
    }
}

/// Returns conditions that together select exactly these rows, one for each heap.
pub(super) fn conditions(rows: impl Iterator<Item = Located>) -> Vec<String> {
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
