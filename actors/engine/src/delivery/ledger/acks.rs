//! Applies consumers' acknowledgements and requeue requests to the ledger.

use std::time::Duration;

use super::{Ledger, SessionId, UnknownCheckpoint, find_open};
use crate::checkpoint::Checkpoint;

/// A consumer's acknowledgement or requeue request for one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ack {
    pub checkpoint: Checkpoint,
    pub kind: AckKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckKind {
    /// Acknowledges this message only.
    Done,
    /// Acknowledges this message and all earlier messages that the session received.
    UpTo,
    /// Acknowledges this many leading rows of a dump range, and all earlier messages that the
    /// session received. The count is [`ALL_ROWS`] when the last row is acknowledged.
    UpToRow(u32),
    /// Requests redelivery of this message.
    Requeue,
}

/// The row count that stands for all rows of a dump range, including the last.
pub const ALL_ROWS: u32 = u32::MAX;

/// Counts from applying a batch of acknowledgements.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// Newly acknowledged messages.
    pub acked_count: u64,
    /// Acknowledgements of messages that were already acknowledged.
    pub repeated_count: u64,
    /// Messages queued for redelivery.
    pub requeued_count: u64,
}

impl Ledger {
    /// Applies one session's acknowledgements in order.
    ///
    /// # Errors
    ///
    /// Returns [`UnknownCheckpoint`] at the first acknowledgement of a message that was never
    /// delivered. The acknowledgements before it remain applied.
    pub fn apply(
        &mut self,
        session: SessionId,
        acks: &[Ack],
        now: Duration,
    ) -> Result<Applied, UnknownCheckpoint> {
        let mut applied = Applied::default();
        for ack in acks {
            match ack.kind {
                AckKind::Done => self.finish(session, ack.checkpoint, &mut applied)?,
                AckKind::UpTo | AckKind::UpToRow(_) => {
                    self.finish_up_to(session, ack.checkpoint, &mut applied)?;
                }
                AckKind::Requeue => {
                    applied.requeued_count += self.requeue(session, ack.checkpoint, now)?;
                }
            }
        }
        Ok(applied)
    }

    fn finish(
        &mut self,
        session: SessionId,
        checkpoint: Checkpoint,
        applied: &mut Applied,
    ) -> Result<(), UnknownCheckpoint> {
        let hint = self
            .sessions
            .get(&session)
            .map_or(0, |in_flight| in_flight.hint);
        match find_open(&mut self.spans, checkpoint, hint) {
            Some((key, _, index)) => {
                if let Some(in_flight) = self.sessions.get_mut(&session) {
                    in_flight.hint = index + 1;
                }
                if self.finish_slot(key, index) {
                    applied.acked_count += 1;
                } else {
                    applied.repeated_count += 1;
                }
                Ok(())
            }
            None => {
                if !self.is_acked(checkpoint) {
                    return Err(UnknownCheckpoint(checkpoint));
                }
                applied.repeated_count += 1;
                Ok(())
            }
        }
    }

    fn finish_up_to(
        &mut self,
        session: SessionId,
        checkpoint: Checkpoint,
        applied: &mut Applied,
    ) -> Result<(), UnknownCheckpoint> {
        if checkpoint > self.admitted {
            return Err(UnknownCheckpoint(checkpoint));
        }
        let Some(in_flight) = self.sessions.get(&session) else {
            return Ok(());
        };
        let keys: Vec<Checkpoint> = in_flight
            .held
            .range(..=checkpoint)
            .map(|(k, _)| *k)
            .collect();
        let acked_before = applied.acked_count;
        for key in keys {
            if let Some(count) = self.finish_batch(key, session, checkpoint) {
                applied.acked_count += count as u64;
                continue;
            }
            for index in self.held_slots(key, session, |slot| slot <= checkpoint) {
                applied.acked_count += u64::from(self.finish_slot(key, index));
            }
        }
        applied.repeated_count += u64::from(applied.acked_count == acked_before);
        Ok(())
    }
}
