//! Conversions between dump range types and their protobuf messages in the peer API. Does no I/O.

use bytes::Bytes;
use pgcapture_actors::dump::{DumpError, GiveUpReason, RangeRetryPolicy, RangeTicket, RowBatch};
use pgcapture_engine::{
    cluster::DumpOptions,
    codes::{self, dump as dump_codes},
    dump::{DumpId, Extent, Heap, KeyRange, PageRange, TableName},
    lsn::Lsn,
};
use pgcapture_proto::peer::v1::{
    HeapName, RangeFailure, RangeFailureRemedy, Ticket,
    give_up_range::{Disconnected, Reason, Stalled, TooOld},
    open_range_answer::Rows,
    ticket::{self, Pages},
};

/// The error text for an incomplete message from another node.
pub const MALFORMED: &str = "received a malformed message from the leader";

/// Returns a transient error, after which the range is retried.
#[must_use]
pub fn unavailable(what: impl Into<String>) -> DumpError {
    DumpError {
        error_code: &dump_codes::CONTROLLER_UNAVAILABLE,
        message: what.into(),
        retry_policy: RangeRetryPolicy::Retry,
    }
}

/// Returns the error for when the node that reads a range is unreachable. The range is retried on
/// another node.
#[must_use]
pub fn reader_unavailable(node: &str, why: &str) -> DumpError {
    DumpError {
        error_code: &dump_codes::READER_UNAVAILABLE,
        message: format!("node {node} stopped reading the range: {why}"),
        retry_policy: RangeRetryPolicy::OtherNode,
    }
}

/// Encodes an error.
#[must_use]
pub fn failure(error: &DumpError) -> RangeFailure {
    let remedy = match error.retry_policy {
        RangeRetryPolicy::Retry => RangeFailureRemedy::Retry,
        RangeRetryPolicy::OtherNode => RangeFailureRemedy::Elsewhere,
        RangeRetryPolicy::Replan => RangeFailureRemedy::Replan,
        RangeRetryPolicy::Fail => RangeFailureRemedy::Fail,
    };
    RangeFailure {
        code: error.error_code.code.to_owned(),
        what: error.message.clone(),
        remedy: remedy.into(),
    }
}

/// Decodes an error. A code that this version does not know is replaced with `RANGE_FAILED`.
#[must_use]
pub fn to_error(sent: &RangeFailure) -> DumpError {
    DumpError {
        error_code: codes::find(&sent.code).unwrap_or(&dump_codes::RANGE_FAILED),
        message: sent.what.clone(),
        retry_policy: match sent.remedy() {
            RangeFailureRemedy::Retry => RangeRetryPolicy::Retry,
            RangeFailureRemedy::Elsewhere => RangeRetryPolicy::OtherNode,
            RangeFailureRemedy::Replan => RangeRetryPolicy::Replan,
            RangeFailureRemedy::Fail => RangeRetryPolicy::Fail,
        },
    }
}

fn heap_name(name: &TableName) -> HeapName {
    HeapName {
        schema: name.schema.clone(),
        table: name.table.clone(),
    }
}

fn to_table_name(sent: HeapName) -> TableName {
    TableName {
        schema: sent.schema,
        table: sent.table,
    }
}

/// Encodes a ticket.
#[must_use]
pub fn ticket(ticket: &RangeTicket) -> Ticket {
    let heap = &ticket.heap;
    let extent = match ticket.extent {
        Extent::Pages(PageRange { first, last }) => ticket::Extent::Pages(Pages { first, last }),
        Extent::Sweep { since_xid } => ticket::Extent::SweepSinceXid(since_xid),
    };
    Ticket {
        number: ticket.number,
        dump: ticket.dump.0,
        source: ticket.source.clone(),
        name: Some(heap_name(&heap.name)),
        label: Some(heap_name(&heap.label)),
        oid: heap.oid,
        filenode: heap.filenode,
        extent: Some(extent),
        replica: ticket.replica.clone(),
        node: ticket.node.clone(),
        address: ticket.address.clone(),
        at_least: ticket.at_least.0,
        bytes_per_second: ticket.rate_bytes_per_second.unwrap_or(0),
        parallel: ticket.parallel,
        needs_updates: ticket.needs_updates,
        keys: ticket.keys.as_ref().map(|keys| ticket::Keys {
            columns: keys.columns.clone(),
            first: keys.first.into(),
            last: keys.last.into(),
        }),
    }
}

/// Decodes a ticket. Returns `None` if it is incomplete.
#[must_use]
pub fn to_ticket(sent: Ticket) -> Option<RangeTicket> {
    Some(RangeTicket {
        number: sent.number,
        dump: DumpId(sent.dump),
        source: sent.source,
        heap: Heap {
            name: to_table_name(sent.name?),
            label: to_table_name(sent.label?),
            oid: sent.oid,
            filenode: sent.filenode,
        },
        extent: match sent.extent? {
            ticket::Extent::Pages(Pages { first, last }) => {
                Extent::Pages(PageRange { first, last })
            }
            ticket::Extent::SweepSinceXid(since_xid) => Extent::Sweep { since_xid },
        },
        keys: match sent.keys {
            Some(keys) => Some(KeyRange {
                columns: keys.columns,
                first: keys.first.try_into().ok()?,
                last: keys.last.try_into().ok()?,
            }),
            None => None,
        },
        replica: sent.replica,
        node: sent.node,
        address: sent.address,
        at_least: Lsn(sent.at_least),
        rate_bytes_per_second: (sent.bytes_per_second > 0).then_some(sent.bytes_per_second),
        parallel: match sent.parallel {
            0 => DumpOptions::DEFAULT_PARALLEL,
            parallel => parallel,
        },
        needs_updates: sent.needs_updates,
    })
}

/// Encodes rows without copying their bytes.
#[must_use]
pub fn rows(batch: RowBatch) -> Rows {
    let places = batch.rows.iter();
    Rows {
        places: places
            .flat_map(|(offset, length)| [*offset, *length])
            .collect(),
        bytes: batch.bytes,
    }
}

/// Decodes rows. Returns `None` if a row's offset and length point outside the bytes.
#[must_use]
pub fn to_rows(sent: Rows) -> Option<RowBatch> {
    let Rows { bytes, places } = sent;
    let (pairs, rest) = places.as_chunks::<2>();
    let is_inside = |[offset, length]: &[u32; 2]| {
        u64::from(*offset) + u64::from(*length) <= Bytes::len(&bytes) as u64
    };
    if !rest.is_empty() || !pairs.iter().all(is_inside) {
        return None;
    }
    let rows = pairs
        .iter()
        .map(|[offset, length]| (*offset, *length))
        .collect();
    Some(RowBatch { bytes, rows })
}

/// Encodes the reason for giving up a range.
#[must_use]
pub fn reason(reason: GiveUpReason) -> Reason {
    match reason {
        GiveUpReason::Disconnected => Reason::Disconnected(Disconnected {}),
        GiveUpReason::Requeued(why) => Reason::Requeued(why),
        GiveUpReason::Stalled => Reason::Stalled(Stalled {}),
        GiveUpReason::TooOld => Reason::TooOld(TooOld {}),
        GiveUpReason::Failed(error) => Reason::Failed(failure(&error)),
    }
}

/// Decodes the reason for giving up a range.
#[must_use]
pub fn to_reason(sent: Option<Reason>) -> GiveUpReason {
    match sent {
        Some(Reason::Disconnected(_)) | None => GiveUpReason::Disconnected,
        Some(Reason::Requeued(why)) => GiveUpReason::Requeued(why),
        Some(Reason::Stalled(_)) => GiveUpReason::Stalled,
        Some(Reason::TooOld(_)) => GiveUpReason::TooOld,
        Some(Reason::Failed(error)) => GiveUpReason::Failed(to_error(&error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(table: &str) -> TableName {
        TableName {
            schema: "public".to_owned(),
            table: table.to_owned(),
        }
    }

    #[test]
    fn tickets_round_trip() {
        for extent in [
            Extent::Pages(PageRange::ALL),
            Extent::Sweep { since_xid: 9 },
        ] {
            let sent = RangeTicket {
                number: 7,
                dump: DumpId(41),
                source: "shop".to_owned(),
                heap: Heap {
                    name: name("leaf"),
                    label: name("root"),
                    oid: 1,
                    filenode: 2,
                },
                extent,
                replica: "r".to_owned(),
                node: "n2".to_owned(),
                address: "n2:1".to_owned(),
                at_least: Lsn(40),
                rate_bytes_per_second: Some(9),
                parallel: 5,
                needs_updates: true,
                keys: KeyRange::cut(&["id".to_owned()], 1_000, 2).pop(),
            };
            assert_eq!(to_ticket(ticket(&sent)), Some(sent));
        }
        assert_eq!(to_ticket(Ticket::default()), None);
    }

    #[test]
    fn rows_round_trip_without_copying_and_are_bounds_checked() {
        let sent = RowBatch {
            bytes: Bytes::from_static(b"abcdef"),
            rows: vec![(0, 2), (2, 4)],
        };
        let memory = sent.bytes.as_ptr();
        let arrived = to_rows(rows(sent.clone())).unwrap();
        assert_eq!((&arrived.bytes, &arrived.rows), (&sent.bytes, &sent.rows));
        assert_eq!(arrived.bytes.as_ptr(), memory);
        for places in [vec![0], vec![0, 7], vec![u32::MAX, u32::MAX]] {
            let bytes = sent.bytes.clone();
            assert!(to_rows(Rows { bytes, places }).is_none());
        }
    }

    #[test]
    fn errors_and_reasons_round_trip() {
        for retry_policy in [
            RangeRetryPolicy::Retry,
            RangeRetryPolicy::OtherNode,
            RangeRetryPolicy::Replan,
            RangeRetryPolicy::Fail,
        ] {
            let sent = DumpError {
                error_code: &dump_codes::PAGES_MOVED,
                message: "moved".to_owned(),
                retry_policy,
            };
            let arrived = to_error(&failure(&sent));
            assert_eq!(arrived.error_code, sent.error_code);
            assert_eq!(
                (arrived.message, arrived.retry_policy),
                (sent.message, retry_policy)
            );
        }
        let foreign = to_error(&RangeFailure::default());
        assert_eq!(foreign.error_code, &dump_codes::RANGE_FAILED);
        for sent in [
            GiveUpReason::Disconnected,
            GiveUpReason::Requeued("why".to_owned()),
            GiveUpReason::Stalled,
            GiveUpReason::TooOld,
            GiveUpReason::Failed(unavailable("away")),
        ] {
            let reported = format!("{sent:?}");
            assert_eq!(format!("{:?}", to_reason(Some(reason(sent)))), reported);
        }
        assert!(matches!(to_reason(None), GiveUpReason::Disconnected));
    }
}
