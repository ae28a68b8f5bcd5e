//! Acknowledgements and requeues: what consumers say about messages, and what that does.

use std::time::Duration;

use super::{Ledger, SessionId, UnknownCheckpoint, find_open};
use crate::checkpoint::Checkpoint;

/// What a consumer said about one message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ack {
    /// Which message.
    pub checkpoint: Checkpoint,
    /// What about it.
    pub kind: AckKind,
}

/// What a consumer may say.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AckKind {
    /// Done with it.
    Done,
    /// Done with it and everything this session got before it.
    UpTo,
    /// Rows of a dump: done with this many from the first one on, and with everything this session
    /// got before; [`ALL_ROWS`] when the last row says so.
    UpToRow(u32),
    /// To be delivered again.
    Requeue,
}

/// Every row of a range, the last one included.
pub const ALL_ROWS: u32 = u32::MAX;

/// What a run of acknowledgements did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// Messages that are done now.
    pub acked_count: u64,
    /// Acknowledgements of what was done already.
    pub repeated_count: u64,
    /// Messages that will be delivered again.
    pub requeued_count: u64,
}

impl Ledger {
    /// Applies acknowledgements of one session, in order.
    ///
    /// # Errors
    ///
    /// [`UnknownCheckpoint`] at the first one that names what was never delivered; those before
    /// it count.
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
        let hint = self.sessions.get(&session).map_or(0, |books| books.hint);
        match find_open(&mut self.spans, checkpoint, hint) {
            Some((key, _, index)) => {
                if let Some(books) = self.sessions.get_mut(&session) {
                    books.hint = index + 1;
                }
                if self.finish_slot(key, index) {
                    applied.acked_count += 1;
                } else {
                    applied.repeated_count += 1;
                }
                Ok(())
            }
            None => {
                if !self.is_past(checkpoint) {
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
        let Some(books) = self.sessions.get(&session) else {
            return Ok(());
        };
        let keys: Vec<Checkpoint> = books.held.range(..=checkpoint).map(|(k, _)| *k).collect();
        let acked_before = applied.acked_count;
        for key in keys {
            for index in self.held_slots(key, session, |slot| slot <= checkpoint) {
                applied.acked_count += u64::from(self.finish_slot(key, index));
            }
        }
        applied.repeated_count += u64::from(applied.acked_count == acked_before);
        Ok(())
    }
}
