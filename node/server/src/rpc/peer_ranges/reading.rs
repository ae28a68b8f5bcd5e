//! Reads a range for another node, within the credit that the node grants.

use pgcapture_actors::dump::{
    DumpError, OpenedRange, RangeRetryPolicy, ReadRequest, RowBatch, RowEvent,
};
use pgcapture_cluster::{peer_log::credit::Allowance, peer_ranges::wire};
use pgcapture_engine::{codes, lsn::Lsn};
use pgcapture_proto::peer::v1::{
    OpenRange, OpenRangeRequest,
    open_range_answer::{End, Kind},
    open_range_request,
};
use tokio_util::sync::CancellationToken;
use tonic::Streaming;

use super::controller::Controller;

/// A range being read for another node.
pub(super) struct Reading {
    rows: OpenedRange,
    requests: Streaming<OpenRangeRequest>,
    allowance: Allowance,
    stop: CancellationToken,
}

/// The next item from a range reader.
pub(super) enum RangeItem {
    Rows(RowBatch),
    /// The final message: the end of the range or a failure.
    Last(Kind),
}

impl Reading {
    /// Opens the range named in the first request.
    pub(super) async fn open(
        controller: &Controller,
        mut requests: Streaming<OpenRangeRequest>,
    ) -> Result<Self, DumpError> {
        let first = requests.message().await.ok().flatten();
        let Some(open_range_request::Kind::Open(open)) = first.and_then(|first| first.kind) else {
            return Err(wire::unavailable(
                "the first request must be an open request",
            ));
        };
        let OpenRange {
            cluster,
            ticket,
            at_least,
            credit,
        } = open;
        if cluster != controller.cluster {
            return Err(wire::unavailable(
                "this node belongs to a different cluster",
            ));
        }
        let ticket = ticket.and_then(wire::to_ticket);
        let order = ReadRequest {
            ticket: ticket.ok_or_else(|| wire::unavailable(wire::MALFORMED))?,
            at_least: Lsn(at_least),
            stop: controller.stop.child_token(),
            // Nothing to do here: the node that receives the rows notifies the leader that they were read.
            on_read: Box::pin(std::future::ready(())),
        };
        let opened = controller.reader.read(order).await;
        let opened = opened.map_err(|error| {
            if error.retry_policy == RangeRetryPolicy::Retry && is_node_unavailable(&error) {
                let retry_policy = RangeRetryPolicy::OtherNode;
                return DumpError {
                    retry_policy,
                    ..error
                };
            }
            error
        });
        Ok(Self {
            rows: opened?,
            requests,
            allowance: Allowance::new(credit),
            stop: controller.stop.clone(),
        })
    }

    /// The LSN of the snapshot in which the range is read.
    pub(super) const fn at(&self) -> Lsn {
        self.rows.at
    }

    /// Returns the next item, or `None` when the stream ends.
    pub(super) async fn next(&mut self) -> Option<RangeItem> {
        loop {
            let is_open = self.allowance.is_open();
            let event = tokio::select! {
                biased;
                request = self.requests.message() => {
                    match request.ok().flatten()?.kind {
                        Some(open_range_request::Kind::Credit(bytes)) => self.allowance.grant(bytes),
                        Some(open_range_request::Kind::Open(_)) | None => return None,
                    }
                    continue;
                }
                () = self.stop.cancelled() => return None,
                event = self.rows.rows.recv(), if is_open => event,
            };
            // If the channel closes without a final event, the reader has failed, so end the stream
            // too.
            return Some(match event? {
                RowEvent::Rows(batch) => {
                    self.allowance.spend(batch.bytes.len());
                    RangeItem::Rows(batch)
                }
                RowEvent::End => RangeItem::Last(Kind::End(End {})),
                RowEvent::Failed(error) => RangeItem::Last(failure(&error)),
            });
        }
    }
}

fn failure(error: &DumpError) -> Kind {
    Kind::Failure(wire::failure(error))
}

/// Returns whether the error means that this node cannot read any range at the moment.
fn is_node_unavailable(error: &DumpError) -> bool {
    error.error_code.code == codes::dump::CONTROLLER_UNAVAILABLE.code
}
