//! A scripted dump source whose responses the test controls.

use std::sync::{
    Mutex,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use async_trait::async_trait;
use pgcapture_actors::dump::{
    DumpError, OpenedRows, RangeRetryPolicy, RangeSpec, ReadTarget, ResolvedTable, ResolvedTables,
    RowBatch, RowReader, RowSource,
};
use pgcapture_engine::{
    cluster::TableLayout,
    codes::{ErrorCode, dump_source},
    dump::{Extent, Heap, PageRange, ReplicaFacts, TableName},
    lsn::Lsn,
};
use pgcapture_proto::pgcapture::{Change, Field, Message, change::Operation, field, message};
use prost::Message as _;

/// Number of pages in the table.
pub(crate) const PAGES: u32 = 100;

pub(crate) const ROWS_PER_PAGE: u32 = 2;

/// Has the table `public.orders`, in which a row's id is its ordinal position. `public.parts`
/// resolves to two leaf partitions.
#[derive(Debug, Default)]
pub(crate) struct ScriptedReader {
    /// The LSN of its snapshots.
    pub(crate) at: AtomicU64,
    /// Errors that the next `open` calls return, in order.
    pub(crate) failures: Mutex<Vec<&'static ErrorCode>>,
    /// Whether the table has TOASTed values, so that a dump ends with a sweep.
    pub(crate) needs_sweep: AtomicBool,
    /// Sources that lack the `orders` table.
    pub(crate) without_orders: Mutex<Vec<String>>,
    /// Records each `open` call.
    pub(crate) opened: Mutex<Vec<(Extent, Lsn)>>,
}

pub(crate) fn failure(error_code: &'static ErrorCode) -> DumpError {
    DumpError {
        error_code,
        message: format!("scripted: {}", error_code.title),
        retry_policy: RangeRetryPolicy::Retry,
    }
}

pub(crate) fn name(table: &str) -> TableName {
    TableName {
        schema: "public".to_owned(),
        table: table.to_owned(),
    }
}

fn table(heap: &str, label: &str, needs_sweep: bool) -> ResolvedTable {
    ResolvedTable {
        heap: Heap {
            name: name(heap),
            label: name(label),
            oid: 16_384,
            filenode: 16_384,
        },
        layout: TableLayout {
            filenode: 16_384,
            pages_end: PAGES,
            bytes: u64::from(PAGES) << 13,
            row_estimate: u64::from(PAGES * ROWS_PER_PAGE),
            since_xid: 700,
            planned_at: Lsn(1),
        },
        needs_sweep,
        sharing: Default::default(),
    }
}

#[async_trait]
impl RowReader for ScriptedReader {
    async fn resolve_tables(
        &self,
        at: &ReadTarget,
        tables: &[String],
    ) -> Result<ResolvedTables, DumpError> {
        let has_orders = {
            let without = self.without_orders.lock().unwrap();
            !without.contains(&at.source.name)
        };
        let mut found = ResolvedTables::default();
        let needs_sweep = self.needs_sweep.load(Ordering::SeqCst);
        let table = |heap, label| table(heap, label, needs_sweep);
        for requested in tables {
            match requested.as_str() {
                "public.orders" | "public.*" if has_orders => {
                    found.tables.push(table("orders", "orders"));
                }
                "public.parts" => {
                    found.tables.push(table("parts_1", "parts"));
                    found.tables.push(table("parts_2", "parts"));
                }
                "public.v" => found.problems.push(failure(&dump_source::NO_HEAP)),
                _ => found.problems.push(failure(&dump_source::TABLE_MISSING)),
            }
        }
        Ok(found)
    }

    async fn open(&self, _: &ReadTarget, order: &RangeSpec) -> Result<OpenedRows, DumpError> {
        self.opened
            .lock()
            .unwrap()
            .push((order.extent, order.at_least));
        let scripted = self.failures.lock().unwrap().pop();
        if let Some(error_code) = scripted {
            return Err(failure(error_code));
        }
        let at = Lsn(self.at.load(Ordering::SeqCst));
        if at < order.at_least {
            return Err(failure(&dump_source::REPLICA_LAGGING));
        }
        let pages = match order.extent {
            Extent::Pages(pages) => pages,
            Extent::Sweep { .. } => PageRange { first: 1, last: 0 },
        };
        let pages = pages.first..=pages.last.min(PAGES - 1);
        let rows = pages.map(batch).collect();
        Ok(OpenedRows {
            at,
            rows: Box::new(Rows(rows)),
        })
    }

    async fn health(&self, _: &ReadTarget) -> Result<ReplicaFacts, DumpError> {
        Ok(ReplicaFacts::default())
    }
}

#[derive(Debug)]
struct Rows(std::collections::VecDeque<RowBatch>);

#[async_trait]
impl RowSource for Rows {
    async fn next(&mut self) -> Result<Option<RowBatch>, DumpError> {
        Ok(self.0.pop_front())
    }
}

/// Returns the rows of a page.
fn batch(page: u32) -> RowBatch {
    let mut bytes = Vec::new();
    let mut rows = Vec::new();
    for row in 0..ROWS_PER_PAGE {
        let id = i64::from(page * ROWS_PER_PAGE + row);
        let message = Message {
            r#type: Some(message::Type::Change(Change {
                op: Operation::Update.into(),
                schema: "public".to_owned(),
                table: "orders".to_owned(),
                new: vec![Field {
                    name: "id".to_owned(),
                    oid: 20,
                    value: Some(field::Value::Binary(id.to_be_bytes().to_vec().into())),
                    ..Field::default()
                }],
                ..Change::default()
            })),
        };
        let encoded = message.encode_to_vec();
        rows.push((bytes.len() as u32, encoded.len() as u32));
        bytes.extend(encoded);
    }
    RowBatch {
        bytes: bytes.into(),
        rows,
    }
}

/// Returns the `id` column of a change.
pub(crate) fn id(change: &Change) -> i64 {
    let Some(field::Value::Binary(bytes)) = &change.new[0].value else {
        panic!("a binary id: {change:?}")
    };
    i64::from_be_bytes(bytes.as_ref().try_into().unwrap())
}
