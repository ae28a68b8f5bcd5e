//! A scripted `RangeSource` for testing code that pulls ranges.
//!
//! It holds no rows. The test schedules ranges, is notified when one is opened, responds with a
//! position, sends any rows it likes, and observes how the range ended.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use async_trait::async_trait;
use pgcapture_engine::{
    cluster::DumpOptions,
    codes::gateway::ROWS_LOST,
    dump::{DumpId, Extent, Heap, PageRange, TableName},
    lsn::Lsn,
};
use tokio::sync::{mpsc, oneshot, watch};

use super::{
    Delivered, DumpError, GiveUpReason, OpenedRange, ROW_BATCHES_WAITING_MAX, RangeReader,
    RangeRetryPolicy, RangeSource, RangeTicket, ReadRequest, RowEvent,
};
use crate::{
    cursors::SubscriptionId,
    supervise::{Task, TaskKind, spawn},
};

/// Maximum number of events that a test may leave unread.
const EVENTS_WAITING_MAX: usize = 64;

#[derive(Debug)]
pub struct ScriptedRanges {
    changes: watch::Sender<u64>,
    due: Mutex<VecDeque<(SubscriptionId, RangeTicket)>>,
    opens: mpsc::Sender<Opening>,
    ends: mpsc::Sender<RangeOutcome>,
    /// Tasks that forward rows. Each ends when its rows end.
    forwarders: Mutex<Vec<Task<()>>>,
}

/// The test's side of a scripted range source.
#[derive(Debug)]
pub struct Script {
    pub ranges: Arc<ScriptedRanges>,
    opens: mpsc::Receiver<Opening>,
    ends: mpsc::Receiver<RangeOutcome>,
    last: u64,
    /// The `parallel` value for the tickets of scheduled ranges.
    pub parallel: u32,
    /// The `needs_updates` value for the tickets of scheduled ranges.
    pub needs_updates: bool,
}

/// A pending request to open a range.
#[derive(Debug)]
pub struct Opening {
    pub ticket: RangeTicket,
    /// The snapshot must contain every transaction that commits before this position.
    pub at_least: Lsn,
    response: oneshot::Sender<Result<OpenedRange, DumpError>>,
}

/// How a range ended. The `u64` is the ticket number.
#[derive(Debug)]
pub enum RangeOutcome {
    Finished(u64, Delivered),
    GivenUp(u64, GiveUpReason),
    /// Read completely. Reported only by callers that read the range on another node.
    Read(u64),
}

/// Creates a range source and the script that drives it.
#[must_use]
pub fn script() -> Script {
    let (opens_tx, opens) = mpsc::channel(EVENTS_WAITING_MAX);
    let (ends_tx, ends) = mpsc::channel(EVENTS_WAITING_MAX);
    let ranges = Arc::new(ScriptedRanges {
        changes: watch::Sender::new(0),
        due: Mutex::default(),
        opens: opens_tx,
        ends: ends_tx,
        forwarders: Mutex::default(),
    });
    Script {
        ranges,
        opens,
        ends,
        last: 0,
        parallel: DumpOptions::DEFAULT_PARALLEL,
        needs_updates: false,
    }
}

impl Script {
    /// Schedules a range for a subscription and returns its ticket number.
    pub fn schedule(&mut self, id: &SubscriptionId) -> u64 {
        self.schedule_on(id, "", "")
    }

    /// Like `schedule`, for a range that the node at `address` must read.
    pub fn schedule_on(&mut self, id: &SubscriptionId, node: &str, address: &str) -> u64 {
        self.last += 1;
        let name = TableName {
            schema: "public".to_owned(),
            table: "t".to_owned(),
        };
        let ticket = RangeTicket {
            number: self.last,
            dump: DumpId(1),
            source: id.stream.clone(),
            heap: Heap {
                name: name.clone(),
                label: name,
                oid: 1,
                filenode: 1,
            },
            extent: Extent::Pages(PageRange::ALL),
            replica: "scripted".to_owned(),
            node: node.to_owned(),
            address: address.to_owned(),
            at_least: Lsn::ZERO,
            rate_bytes_per_second: None,
            parallel: self.parallel,
            needs_updates: self.needs_updates,
            keys: None,
        };
        self.ranges.due().push_back((id.clone(), ticket));
        self.ranges.changes.send_modify(|number| *number += 1);
        self.last
    }

    /// Waits for the next request to open a range.
    pub async fn opening(&mut self) -> Option<Opening> {
        self.opens.recv().await
    }

    /// Waits until a range has ended.
    pub async fn ended(&mut self) -> Option<RangeOutcome> {
        self.ends.recv().await
    }
}

impl Opening {
    /// Opens the range at position `at`. Returns the sender for its rows.
    #[must_use]
    pub fn at(self, at: Lsn) -> mpsc::Sender<RowEvent> {
        let (sender, rows) = mpsc::channel(ROW_BATCHES_WAITING_MAX);
        // The requester may have left. The returned sender then reports a closed channel.
        drop(self.response.send(Ok(OpenedRange { at, rows })));
        sender
    }

    /// Fails the request to open the range.
    pub fn fail(self, what: &str) {
        drop(self.response.send(Err(failure(what))));
    }

    /// Waits until the requester stops waiting for the response.
    pub async fn cancelled(&mut self) {
        self.response.closed().await;
    }
}

/// Returns a retryable error.
#[must_use]
pub fn failure(what: &str) -> DumpError {
    DumpError {
        error_code: &ROWS_LOST,
        message: what.to_owned(),
        retry_policy: RangeRetryPolicy::Retry,
    }
}

impl ScriptedRanges {
    fn due(&self) -> MutexGuard<'_, VecDeque<(SubscriptionId, RangeTicket)>> {
        self.due.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[async_trait]
impl RangeSource for ScriptedRanges {
    fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    async fn pull(&self, id: &SubscriptionId) -> Result<Option<RangeTicket>, DumpError> {
        let mut due = self.due();
        let found = due.iter().position(|(owner, _)| owner == id);
        let found = found.and_then(|index| due.remove(index));
        Ok(found.map(|(_, ticket)| ticket))
    }

    async fn open(&self, ticket: &RangeTicket, at_least: Lsn) -> Result<OpenedRange, DumpError> {
        let (response, opened) = oneshot::channel();
        let opening = Opening {
            ticket: ticket.clone(),
            at_least,
            response,
        };
        let test_ended = |_| failure("the test has ended");
        self.opens.send(opening).await.map_err(|_| test_ended(()))?;
        opened.await.map_err(|_| test_ended(()))?
    }

    async fn finish(&self, ticket: RangeTicket, delivered: Delivered) -> Result<(), DumpError> {
        let reported = self
            .ends
            .send(RangeOutcome::Finished(ticket.number, delivered));
        reported.await.map_err(|_| failure("the test has ended"))
    }

    async fn mark_read(&self, ticket: &RangeTicket) {
        // The send fails only if the test has already ended.
        drop(self.ends.send(RangeOutcome::Read(ticket.number)).await);
    }

    async fn give_up(&self, ticket: RangeTicket, reason: GiveUpReason) {
        // The send fails only if the test has already ended.
        drop(
            self.ends
                .send(RangeOutcome::GivenUp(ticket.number, reason))
                .await,
        );
    }
}

#[async_trait]
impl RangeReader for ScriptedRanges {
    async fn read(&self, order: ReadRequest) -> Result<OpenedRange, DumpError> {
        let ReadRequest {
            ticket,
            at_least,
            stop,
            on_read,
        } = order;
        let mut opened = self.open(&ticket, at_least).await?;
        let at = opened.at;
        let (passed_on, rows) = mpsc::channel(ROW_BATCHES_WAITING_MAX);
        let task = spawn(TaskKind::Dumper, "scripted", async move {
            let passing = async {
                while let Some(event) = opened.rows.recv().await {
                    let is_end = matches!(event, RowEvent::End);
                    if passed_on.send(event).await.is_err() {
                        return;
                    }
                    if is_end {
                        return on_read.await;
                    }
                }
            };
            tokio::select! {
                () = passing => {}
                () = passed_on.closed() => {}
                () = stop.cancelled() => {}
            }
        });
        let mut passing = self
            .forwarders
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        passing.push(task);
        drop(passing);
        Ok(OpenedRange { at, rows })
    }
}
