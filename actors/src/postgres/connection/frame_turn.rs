//! Keeps the receive buffer of a source within its share of the node's memory.

use std::{fmt, pin::Pin};

use super::framing::Inbound;
use crate::{
    memory::{CaptureShare, CaptureTurn},
    postgres::error::PgError,
};

/// Makes a source wait for its turn before it receives a frame that is larger than its share of the memory.
pub(in crate::postgres) struct FrameTurn {
    share: CaptureShare,
    state: State,
}

enum State {
    Idle,
    /// Kept across cancelled calls, so that the source keeps its place in the queue.
    Waiting(Pin<Box<dyn Future<Output = CaptureTurn> + Send + Sync>>),
    Held {
        _turn: CaptureTurn,
    },
}

impl fmt::Debug for FrameTurn {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FrameTurn").finish_non_exhaustive()
    }
}

impl FrameTurn {
    pub(in crate::postgres) const fn new(share: CaptureShare) -> Self {
        Self {
            share,
            state: State::Idle,
        }
    }

    pub(in crate::postgres) const fn is_waiting(&self) -> bool {
        matches!(self.state, State::Waiting(_))
    }

    /// Waits until the first frame of `inbound` may be read, and ends the turn of the previous frame.
    /// Returns whether a new turn has begun. Cancellation-safe.
    pub(super) async fn admit(&mut self, inbound: &mut Inbound) -> Result<bool, PgError> {
        let (bytes, share) = (inbound.first_frame_bytes()?, self.share.receive_bytes());
        inbound.limit_buffer(share);
        if bytes <= share {
            inbound.shrink();
            self.state = State::Idle;
        } else if matches!(self.state, State::Idle) {
            self.state = State::Waiting(Box::pin(self.share.message_turn(bytes)));
        }
        let State::Waiting(turn) = &mut self.state else {
            return Ok(false);
        };
        self.state = State::Held { _turn: turn.await };
        Ok(true)
    }
}
