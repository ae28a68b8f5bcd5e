//! The ranges that external controllers have sent for one subscription, at most one per stream.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
};

use pgcapture_actors::dump::{DumpError, RangeRetryPolicy, RangeTicket};
use pgcapture_engine::{
    codes::dump_source::EXTERNAL_FAILED,
    dump::{DumpId, Extent, Heap, PageRange, TableName},
    lsn::Lsn,
};
use pgcapture_proto::pgcapture::DumpInfoResponse;
use tokio::sync::{oneshot, watch};

use super::agent::Agent;

/// The dump ID of external tickets. The node's own dump IDs start at 1.
const EXTERNAL: DumpId = DumpId(0);

pub(super) fn is_external(ticket: &RangeTicket) -> bool {
    ticket.dump == EXTERNAL
}

#[derive(Debug, Default)]
pub(super) struct Offers {
    changes: watch::Sender<u64>,
    open: Mutex<Open>,
}

#[derive(Debug, Default)]
struct Open {
    last_number: u64,
    by_number: BTreeMap<u64, Offer>,
}

#[derive(Debug)]
struct Offer {
    range: DumpInfoResponse,
    agent: Agent,
    is_taken: bool,
    ended: oneshot::Sender<String>,
}

impl Offers {
    pub(super) fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Makes the gateway pull again.
    pub(super) fn notify(&self) {
        self.changes.send_modify(|count| *count += 1);
    }

    /// Adds a range. Returns its number, and a receiver for its requeue reason, which is empty on success.
    pub(super) fn add(
        &self,
        range: DumpInfoResponse,
        agent: Agent,
    ) -> (u64, oneshot::Receiver<String>) {
        let (ended, reason) = oneshot::channel();
        let offer = Offer {
            range,
            agent,
            is_taken: false,
            ended,
        };
        let mut open = self.lock();
        open.last_number += 1;
        let number = open.last_number;
        open.by_number.insert(number, offer);
        drop(open);
        self.notify();
        (number, reason)
    }

    /// Returns a ticket for a range that has not been taken yet.
    pub(super) fn take(&self) -> Option<RangeTicket> {
        let mut open = self.lock();
        let (number, offer) = open.by_number.iter_mut().find(|(_, it)| !it.is_taken)?;
        offer.is_taken = true;
        Some(ticket(*number, &offer.range))
    }

    /// Returns the agent and the range for a ticket.
    pub(super) fn range(
        &self,
        ticket: &RangeTicket,
    ) -> Result<(Agent, DumpInfoResponse), DumpError> {
        let open = self.lock();
        let offer = open
            .by_number
            .get(&ticket.number)
            .ok_or_else(|| DumpError {
                error_code: &EXTERNAL_FAILED,
                message: "the connection to the controller was lost".to_owned(),
                retry_policy: RangeRetryPolicy::Retry,
            })?;
        Ok((offer.agent.clone(), offer.range.clone()))
    }

    /// Removes a range and reports its requeue reason.
    pub(super) fn end(&self, number: u64, reason: String) {
        if let Some(offer) = self.lock().by_number.remove(&number) {
            // Without a receiver the stream has ended, and the controller has taken the range back.
            drop(offer.ended.send(reason));
        }
    }

    fn lock(&self) -> MutexGuard<'_, Open> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Builds a ticket for an external range. The gateway only logs its table and pages. The fields
/// used by the node's own readers stay empty.
fn ticket(number: u64, range: &DumpInfoResponse) -> RangeTicket {
    let name = TableName {
        schema: range.schema.clone(),
        table: range.table.clone(),
    };
    RangeTicket {
        number,
        dump: EXTERNAL,
        source: String::new(),
        heap: Heap {
            label: name.clone(),
            name,
            oid: 0,
            filenode: 0,
        },
        extent: Extent::Pages(PageRange {
            first: range.page_begin,
            last: range.page_end,
        }),
        keys: None,
        replica: String::new(),
        node: String::new(),
        address: String::new(),
        at_least: Lsn::ZERO,
        rate_bytes_per_second: None,
        parallel: 1,
        needs_updates: false,
    }
}
