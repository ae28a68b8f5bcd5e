//! Combines the acknowledgements of an ordered session into cumulative ones.
//!
//! An out-of-order acknowledgement is sent individually. It is also covered by a cumulative one once all
//! earlier deliveries are acknowledged. A slow change therefore causes individual acknowledgements only
//! while it is outstanding.
//!
//! An individual acknowledgement of a dumped row only increments a count in the gateway. A later cumulative
//! acknowledgement identifies the row by the row index in its checkpoint. A dumped row whose checkpoint has no
//! index is always acknowledged individually.
//!
//! Invariant: a cumulative acknowledgement is sent for a change only if that change and all earlier
//! deliveries were acknowledged.

use std::collections::BTreeMap;

use pgcapture_proto::pgcapture::{
    CaptureAck, CaptureRequest, capture_request::Type as RequestType,
};

use crate::checkpoint::Checkpoint;

/// Capacity of the queue of outgoing acknowledgements. It exceeds a gateway's default in-flight
/// limit per session, so a consumer waits only if the gateway reads slowly.
pub(super) const ACK_QUEUE: usize = 8_192;

/// Maximum number of acknowledgements combined into one. This bounds how many stay unsent while the
/// consumer works on a slow change.
const COMBINED_ACKS_MAX: u64 = 64;

/// Maximum number of out-of-order acknowledgements to remember, equal to the queue's capacity.
/// Beyond it, the outstanding change is assumed to be abandoned and combining stops for the
/// session.
const EARLY_ACKS_MAX: usize = ACK_QUEUE;

/// A message's position in its session's delivery order.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DeliveryPosition {
    pub(super) index: u64,
    pub(super) ends_batch: bool,
}

/// Combines acknowledgements that arrive in delivery order.
#[derive(Debug, Default)]
pub(super) struct AckCombiner {
    /// The index of the next delivery.
    delivered: u64,
    /// All deliveries before this index are acknowledged.
    acked: u64,
    /// The number of in-order acknowledgements that are not sent yet. `last` is the latest of them.
    waiting: u64,
    last: Option<Checkpoint>,
    highest: Option<Checkpoint>,
    /// Out-of-order acknowledgements that were already sent, by index.
    early: BTreeMap<u64, Checkpoint>,
    /// Once set, every acknowledgement is sent individually.
    is_disabled: bool,
}

impl AckCombiner {
    pub(super) fn deliver(&mut self, checkpoint: &Checkpoint) -> u64 {
        let ascends = self
            .highest
            .as_ref()
            .is_none_or(|highest| checkpoint > highest);
        // Dumped rows are interleaved with changes, but their checkpoints are not part of the
        // change order.
        if !checkpoint.is_dump() {
            self.is_disabled |= !ascends;
            self.highest = Some(checkpoint.clone());
        }
        let index = self.delivered;
        self.delivered += 1;
        index
    }

    pub(super) fn acknowledge(
        &mut self,
        checkpoint: &Checkpoint,
        position: DeliveryPosition,
    ) -> [Option<CaptureRequest>; 2] {
        if self.is_disabled || position.index != self.acked {
            if !self.is_disabled && position.index > self.acked {
                self.early.insert(position.index, checkpoint.clone());
                self.is_disabled = self.early.len() > EARLY_ACKS_MAX;
            }
            return [self.flush(), Some(ack(checkpoint, false))];
        }
        self.acked += 1;
        let caught_up = self.catch_up();
        if is_counted(checkpoint) {
            return [self.flush(), Some(ack(checkpoint, false))];
        }
        self.waiting += 1;
        // Also flush after catching up, because the end of the batch may have been acknowledged out
        // of order.
        let due = position.ends_batch || self.waiting >= COMBINED_ACKS_MAX || caught_up.is_some();
        self.last = caught_up.or_else(|| Some(checkpoint.clone()));
        [if due { self.flush() } else { None }, None]
    }

    /// Advances `acked` past the out-of-order acknowledgements that are now contiguous. Returns the last of
    /// their checkpoints that is usable in a cumulative acknowledgement.
    fn catch_up(&mut self) -> Option<Checkpoint> {
        let mut last = None;
        while let Some(next) = self.early.remove(&self.acked) {
            self.acked += 1;
            last = Some(next).filter(|next| !is_counted(next)).or(last);
        }
        last
    }

    /// Returns the pending cumulative acknowledgement. It ends before the first unacknowledged
    /// change, so it never covers a change that is requeued later.
    fn flush(&mut self) -> Option<CaptureRequest> {
        self.waiting = 0;
        self.last.take().map(|last| ack(&last, true))
    }

    pub(super) fn disable(&mut self) -> Option<CaptureRequest> {
        self.is_disabled = true;
        self.early.clear();
        self.flush()
    }
}

/// Whether this is a dumped row without an index, whose acknowledgements the gateway can only
/// count.
fn is_counted(checkpoint: &Checkpoint) -> bool {
    checkpoint.is_dump() && checkpoint.data().is_empty()
}

/// Builds an acknowledgement request.
pub(super) fn ack(checkpoint: &Checkpoint, cumulative: bool) -> CaptureRequest {
    let ack = CaptureAck {
        checkpoint: Some(checkpoint.to_proto()),
        requeue_reason: String::new(),
        cumulative,
    };
    CaptureRequest {
        r#type: Some(RequestType::Ack(ack)),
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::lsn::Lsn;

    fn at(seq: u32) -> Checkpoint {
        Checkpoint::new(Lsn::new(7), seq, Bytes::new())
    }

    fn sent(requests: [Option<CaptureRequest>; 2]) -> Vec<(u32, bool)> {
        let ack = |request: CaptureRequest| match request.r#type {
            Some(RequestType::Ack(ack)) => (ack.checkpoint.unwrap().seq, ack.cumulative),
            other => panic!("not an acknowledgement: {other:?}"),
        };
        requests.into_iter().flatten().map(ack).collect()
    }

    fn line_of(count: u32) -> AckCombiner {
        let mut line = AckCombiner::default();
        for seq in 0..count {
            assert_eq!(line.deliver(&at(seq)), u64::from(seq));
        }
        line
    }

    fn acknowledge(line: &mut AckCombiner, seq: u32, ends_batch: bool) -> Vec<(u32, bool)> {
        sent(line.acknowledge(
            &at(seq),
            DeliveryPosition {
                index: u64::from(seq),
                ends_batch,
            },
        ))
    }

    #[test]
    fn in_order_acks_are_combined_at_the_end_of_the_batch() {
        let mut line = line_of(3);
        assert!(acknowledge(&mut line, 0, false).is_empty());
        assert!(acknowledge(&mut line, 1, false).is_empty());
        assert_eq!(acknowledge(&mut line, 2, true), [(2, true)]);
    }

    #[test]
    fn a_cumulative_ack_never_passes_an_unacknowledged_change() {
        let mut line = line_of(4);
        assert!(acknowledge(&mut line, 0, false).is_empty());
        assert_eq!(acknowledge(&mut line, 2, false), [(0, true), (2, false)]);
        assert_eq!(acknowledge(&mut line, 3, true), [(3, false)]);
    }

    #[test]
    fn early_acks_are_combined_once_all_earlier_acks_arrive() {
        let mut line = line_of(6);
        assert_eq!(acknowledge(&mut line, 3, true), [(3, false)]);
        assert_eq!(acknowledge(&mut line, 1, false), [(1, false)]);
        assert_eq!(acknowledge(&mut line, 0, false), [(1, true)]);
        assert_eq!(acknowledge(&mut line, 2, false), [(3, true)]);
        assert!(acknowledge(&mut line, 4, false).is_empty());
        assert_eq!(acknowledge(&mut line, 5, true), [(5, true)]);
        assert!(line.early.is_empty());
    }

    #[test]
    fn waiting_for_an_unacknowledged_change_uses_bounded_memory() {
        let count = u32::try_from(EARLY_ACKS_MAX).unwrap() + 3;
        let mut line = line_of(count);
        for seq in 1..count {
            assert_eq!(acknowledge(&mut line, seq, true), [(seq, false)]);
        }
        assert!(line.early.len() <= EARLY_ACKS_MAX + 1);
        assert_eq!(acknowledge(&mut line, 0, true), [(0, false)]);
    }

    #[test]
    fn after_a_nack_each_ack_is_sent_individually() {
        let mut line = line_of(4);
        assert!(acknowledge(&mut line, 0, false).is_empty());
        assert_eq!(sent([line.disable(), None]), [(0, true)]);
        assert_eq!(acknowledge(&mut line, 2, false), [(2, false)]);
        assert_eq!(acknowledge(&mut line, 3, true), [(3, false)]);
    }

    #[test]
    fn a_redelivered_change_stops_ack_combining() {
        let mut line = line_of(3);
        line.deliver(&at(1));
        assert_eq!(acknowledge(&mut line, 0, false), [(0, false)]);
    }

    /// Returns the checkpoint of a dumped row of range 9.
    fn existing(data: &'static [u8]) -> Checkpoint {
        Checkpoint::new(Lsn::default(), 9, Bytes::from_static(data))
    }

    fn acknowledged_in_order(messages: &[Checkpoint]) -> Vec<(u32, bool)> {
        let mut line = AckCombiner::default();
        for (index, message) in (0..).zip(messages) {
            assert_eq!(line.deliver(message), index);
        }
        let mut all = Vec::new();
        for (index, message) in (0..).zip(messages) {
            let ends_batch = index + 1 == messages.len() as u64;
            all.extend(sent(
                line.acknowledge(message, DeliveryPosition { index, ends_batch }),
            ));
        }
        all
    }

    #[test]
    fn rows_without_a_position_are_acked_singly_and_nearby_changes_combined() {
        let rows = [existing(&[]), existing(&[])];
        let messages = [&[at(0), at(1)][..], &rows, &[at(2), at(3)]].concat();
        let expected = [(1, true), (9, false), (9, false), (3, true)];
        assert_eq!(acknowledged_in_order(&messages), expected);
    }

    #[test]
    fn acks_of_rows_with_a_position_are_combined_with_their_neighbors() {
        let rows = [existing(&[0, 0, 0, 1]), existing(&[1])];
        let messages = [&[at(0)][..], &rows, &[at(2)]].concat();
        assert_eq!(acknowledged_in_order(&messages), [(2, true)]);
        assert_eq!(acknowledged_in_order(&rows), [(9, true)]);
    }

    /// For dumped rows, the gateway only counts individual acknowledgements. A later cumulative
    /// acknowledgement carries a row's index, and so identifies the acknowledged rows exactly.
    #[test]
    fn out_of_order_row_acks_end_in_a_cumulative_ack_by_position() {
        let rows = [existing(&[0, 0, 0, 1]), existing(&[0, 0, 0, 2]), at(0)];
        let mut line = AckCombiner::default();
        for message in &rows {
            line.deliver(message);
        }
        let mut response = |index: usize| {
            let position = DeliveryPosition {
                index: index as u64,
                ends_batch: index == 2,
            };
            sent(line.acknowledge(&rows[index], position))
        };
        assert_eq!(response(1), [(9, false)]);
        assert_eq!(response(0), [(9, true)]);
        assert_eq!(response(2), [(0, true)]);
    }

    #[test]
    fn out_of_order_rows_without_a_position_are_acked_singly_and_changes_combined() {
        let messages = [existing(&[]), existing(&[]), at(0), at(1)];
        let mut line = AckCombiner::default();
        for message in &messages {
            line.deliver(message);
        }
        let mut response = |index: usize| {
            let position = DeliveryPosition {
                index: index as u64,
                ends_batch: index == 3,
            };
            sent(line.acknowledge(&messages[index], position))
        };
        assert_eq!(response(1), [(9, false)]);
        assert_eq!(response(0), [(9, false)]);
        assert!(response(2).is_empty());
        assert_eq!(response(3), [(1, true)]);
    }

    #[test]
    fn a_change_after_an_unacknowledged_dump_row_is_acked_individually() {
        let messages = [at(0), existing(&[1]), at(1)];
        let mut line = AckCombiner::default();
        for message in &messages {
            line.deliver(message);
        }
        let position = |index| DeliveryPosition {
            index,
            ends_batch: true,
        };
        assert_eq!(sent(line.acknowledge(&at(0), position(0))), [(0, true)]);
        assert_eq!(sent(line.acknowledge(&at(1), position(2))), [(1, false)]);
    }
}
